//! Initialisation of a cluster in a data directory, before any node runs.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use weft_raft::{
    ProposeError, Raft, RaftConfig, RaftService, RaftTimings, RaftTransport, TransportError,
};
use weft_state::{
    allocator::{Action, Secret, TokenSecret},
    front_end::FrontEnd,
    model::{ClusterId, Name, NodeId},
    wire::keyring::{ClusterKey, CommittedKeyring, KeyId, Keyring},
};
use weft_store::{NodeIdentity, Store};
use weft_transport::{
    clock,
    trust::{Ca, CertifiedName, Credentials, JoinToken, NodeKey},
};

use super::DaemonError;
use crate::{MemberSettings, write_secret};

/// Target number of Raft voters.
pub(crate) const VOTERS: usize = 3;

/// Opens the data file on a blocking thread.
pub async fn open(directory: &Path) -> Result<Store, DaemonError> {
    open_for(directory, FrontEnd::PROGRAM).await
}

pub(crate) async fn open_for(directory: &Path, front: &FrontEnd) -> Result<Store, DaemonError> {
    let directory = directory.to_owned();
    let opened = tokio::task::spawn_blocking(move || Store::open(&directory)).await;
    opened
        .map_err(anyhow::Error::from)?
        .map_err(|error| DaemonError::of_store(error, front))
}

/// Initialises a cluster with this node as its only member. The identity is written last, so an interrupted initialisation
/// can be repeated.
pub async fn init_cluster(
    store: &Store,
    name: Name,
    (life, settings): (Duration, Vec<Action>),
) -> Result<(NodeIdentity, JoinToken), DaemonError> {
    store.clear()?;
    if let Some(data) = store.directory() {
        crate::last_error::clear(data);
    }
    let mut rng = clock::entropy();
    let node = NodeId::generate(&mut rng, store.directory().is_none());
    let cluster = ClusterId::random(&mut rng);
    let failed = anyhow::Error::from;
    let ca = Ca::create(cluster).map_err(failed)?;
    let key = NodeKey::generate().map_err(failed)?;
    let credentials = certify(key, &ca, (node, cluster), life)?;
    let token = JoinToken::random(ca.digest(), &mut rng);
    let keyring = Keyring::new(KeyId(0), ClusterKey::random(&mut rng));
    let genesis = Action::Genesis {
        cluster,
        ca_cert_der: ca.cert_der.clone(),
        ca_key_der: Secret(ca.key_der.to_vec()),
        keyring: keyring.clone(),
        token_secret: TokenSecret(token.secret),
        founder: node,
        name: name.clone(),
    };
    commit_genesis(store, node, genesis, settings).await?;
    let identity = NodeIdentity {
        node,
        name,
        cluster,
        credentials,
        ring: CommittedKeyring {
            version: 0,
            keys: keyring,
        },
    };
    store.mark_as_original()?;
    store.set_identity(&identity)?;
    Ok((identity, token))
}

/// Makes later starts of a new cluster's first node ignore the configured token. A host that has left a cluster keeps its token in
/// the settings, and would otherwise refuse to start.
#[doc(hidden)]
pub fn ignore_configured_token(
    store: &Store,
    settings: &MemberSettings,
    identity: &mut NodeIdentity,
) -> Result<(), DaemonError> {
    let configured = settings.token.as_ref();
    let Some(token) = configured.and_then(|token| token.parse::<JoinToken>().ok()) else {
        return Ok(());
    };
    let mut credentials =
        Credentials::from_bytes(&identity.credentials).map_err(anyhow::Error::from)?;
    credentials.anchors.former.push(token.ca_digest);
    identity.credentials = credentials.to_bytes();
    Ok(store.set_identity(identity)?)
}

/// Issues the certificate of this node, and returns its credentials as they are stored.
pub(super) fn certify(
    key: NodeKey,
    ca: &Ca,
    (node, cluster): (NodeId, ClusterId),
    life: Duration,
) -> anyhow::Result<Vec<u8>> {
    let name = CertifiedName { node, cluster };
    let cert = ca.sign(&key.csr(node)?, name, (clock::wall(), life))?;
    Ok(key.certified(ca.cert_der.clone(), cert)?.to_bytes())
}

/// Commits the genesis and the settings of the cluster, with this node as the only voter.
async fn commit_genesis(
    store: &Store,
    node: NodeId,
    genesis: Action,
    settings: Vec<Action>,
) -> Result<(), DaemonError> {
    let config = RaftConfig {
        node,
        store: store.clone(),
        transport: Arc::new(NoPeersTransport),
        clock: Arc::new(clock::wall),
        seed: clock::seed(),
        timings: RaftTimings::default(),
        voters: VOTERS,
    };
    let (raft, _cluster_log) = Raft::start(config).await.map_err(anyhow::Error::from)?;
    let agreed = async {
        raft.bootstrap(genesis).await?;
        for setting in settings {
            raft.propose(setting).await?;
        }
        Ok::<(), ProposeError>(())
    };
    let agreed = agreed.await;
    raft.shutdown().await;
    agreed.map_err(anyhow::Error::from)?;
    Ok(())
}

/// Transport of a cluster without other nodes.
struct NoPeersTransport;

impl RaftTransport for NoPeersTransport {
    fn call(
        &self,
        to: NodeId,
        _: RaftService,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'_, Result<Bytes, TransportError>> {
        Box::pin(async move { Err(TransportError::NoAddress(to)) })
    }
}

/// Writes the join token of a new cluster. If that fails, the cluster is removed again.
pub fn write_token_or_clear(
    store: &Store,
    path: Option<&Path>,
    token: &JoinToken,
) -> Result<(), DaemonError> {
    let Some(path) = path else { return Ok(()) };
    let written = write_token(path, token);
    if written.is_err() {
        store.clear()?;
    }
    written
}

/// Writes the token atomically to a file that only its owner can read.
pub fn write_token(path: &Path, token: &JoinToken) -> Result<(), DaemonError> {
    let what = |error| anyhow::anyhow!("cannot write the token to {}: {error}", path.display());
    Ok(write_secret(path, format!("{token}\n").as_bytes()).map_err(what)?)
}

#[cfg(test)]
mod tests {
    use weft_raft::Recovery;
    use weft_state::{
        ipam::{DefaultPools, SubnetPool},
        model::Prefix,
    };
    use weft_transport::trust::VALID_FOR;

    use super::*;

    #[tokio::test]
    async fn initialised_node_has_an_identity_that_matches_the_token() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path()).await.unwrap();

        let (identity, token) =
            init_cluster(&store, Name::new("n1").unwrap(), (VALID_FOR, Vec::new()))
                .await
                .unwrap();

        assert_eq!(store.identity().unwrap(), Some(identity.clone()));
        let credentials = Credentials::from_bytes(&identity.credentials).unwrap();
        assert_eq!(
            (credentials.node, credentials.cluster),
            (identity.node, identity.cluster)
        );
        let digest = weft_transport::trust::digest(&credentials.ca_cert_der);
        assert_eq!(digest, token.ca_digest);
    }

    #[tokio::test]
    async fn cluster_is_initialised_with_the_requested_default_pools() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path()).await.unwrap();
        let (base, length) = (Prefix("10.10.0.0/16".parse().unwrap()), 24);
        let pools = DefaultPools {
            global: vec![SubnetPool { base, length }],
            ..DefaultPools::default()
        };

        let (identity, _token) = init_cluster(
            &store,
            Name::new("n1").unwrap(),
            (VALID_FOR, vec![Action::SetPools(pools.clone())]),
        )
        .await
        .unwrap();

        let found = Recovery::inspect(&store, identity.node).unwrap();
        assert_eq!(found.state().pools(), &pools);
    }

    #[tokio::test]
    async fn token_that_cannot_be_written_leaves_no_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path()).await.unwrap();
        let terms = (VALID_FOR, Vec::new());
        let founded = init_cluster(&store, Name::new("n1").unwrap(), terms).await;
        let path = directory.path().join("no/such/directory");

        let refused = write_token_or_clear(&store, Some(&path), &founded.unwrap().1);

        assert!(refused.is_err());
        assert_eq!(store.identity().unwrap(), None);
    }

    #[test]
    fn token_file_is_readable_only_by_its_owner() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let token = JoinToken::random([1; 32], &mut clock::entropy());

        write_token(&path, &token).unwrap();

        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text.parse(), Ok(token));
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
