//! Identity of this node: read from disk, or created by initialising or joining a cluster.

use std::{
    fs,
    io::{self, Write},
    net::SocketAddr,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::time::Instant;
use weft_agent::{address::OwnAddress, search};
use weft_cluster::{Code, Failure, refusal_code};
use weft_state::{
    membership::MemberUpdate,
    model::NodeId,
    wire::{codec, keyring::CommittedKeyring, renewal::CertificateStatus},
};
use weft_store::{NodeIdentity, Store};
use weft_transport::{
    RetryLog, Sockets, clock,
    host_address::is_own,
    join::{self, Admission, JoinError, JoinRefusal, JoiningNode},
    streams::Tls,
    trust::{self, Credentials, JoinToken, NodeKey, PrivateKey},
};
use zeroize::Zeroizing;

use crate::{
    DaemonError, MemberSettings, StartProgress, addresses, first_contact::without_tunnel, founding,
    last_error, read_text,
};

/// Time for one attempt to join through the seeds; then a warning is logged and the next attempt begins.
const LOG_EVERY: Duration = Duration::from_secs(10);
/// The least time that a new node waits until the members have noticed the end of its predecessor with the same name.
const NAME_FREE_WITHIN: Duration = Duration::from_secs(15);
/// Limit of the members that a node adds to its seeds when it joins again.
pub(super) const ADDED_SEEDS_MAX: usize = 16;
/// Time limit for the handshake that shows the id of a seed.
const IDENTIFIED_WITHIN: Duration = Duration::from_secs(5);
/// Interval between checks for a missing token file.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// This node as a member of its cluster.
#[derive(Debug)]
pub struct LocalMember {
    /// The identity on disk.
    pub identity: NodeIdentity,
    /// Certificate and private key.
    pub(super) credentials: Credentials,
}

impl LocalMember {
    /// Loads the identity of this node. If there is none, initialises or joins a cluster.
    pub async fn find(
        settings: &MemberSettings,
        store: &Store,
        sockets: &Sockets,
        may_found: bool,
        progress: &StartProgress,
    ) -> Result<Self, DaemonError> {
        crate::secret_member::check_has_no_secret(settings, store)?;
        let identity = match store.identity()? {
            Some(identity) => {
                log_ignored_name(settings, &identity);
                let node = StoredIdentity {
                    credentials: credentials(&identity)?,
                    identity,
                };
                match token_to_join_again(settings, &node)? {
                    Some(token) => {
                        progress.begin_wait(joining(settings));
                        node.join_again(settings, store, (sockets.addr, token))
                            .await?
                    }
                    None => node.identity,
                }
            }
            None if may_found => {
                let terms = (settings.lifetimes.certificate, Vec::new());
                let (mut identity, token) =
                    founding::init_cluster(store, settings.name.clone(), terms).await?;
                founding::ignore_configured_token(store, settings, &mut identity)?;
                tracing::info!(cluster = %identity.cluster, "initialised a new cluster");
                founding::write_token_or_clear(store, settings.token_file.as_deref(), &token)?;
                identity
            }
            None if may_join(settings) => {
                let joined = join_through(settings, store, sockets, progress).await;
                joined
                    .inspect_err(|error| last_error::write(store.directory(), &error.to_string()))?
            }
            None => {
                let error = no_cluster_error(settings);
                if store.left()?.is_none() {
                    last_error::write(store.directory(), &error.to_string());
                }
                return Err(error);
            }
        };
        let credentials = credentials(&identity)?;
        Ok(Self {
            identity,
            credentials,
        })
    }
}

/// Returns whether the settings make a node without a cluster join one, or wait for an invitation.
pub fn may_join(settings: &MemberSettings) -> bool {
    !settings.address.seeds.is_empty() || settings.token.is_some() || settings.token_file.is_some()
}

/// Returns an error if this node has left its cluster, and the settings would make it join or initialise one now. Otherwise a
/// restart of the host or of the service would undo `weft leave`.
pub fn refuse_return(settings: &MemberSettings, store: &Store) -> Result<(), DaemonError> {
    let None = store.identity()? else {
        return Ok(());
    };
    let Some(cluster) = store.left()? else {
        return Ok(());
    };
    let message = format!(
        "this node has left cluster {cluster}, and does not join again by itself. To use it again, delete {} and start the service, or run `weft init`, or `weft up --join HOST:PORT --token TOKEN`, or `weft up --secret-file FILE`",
        settings.data_dir.display()
    );
    Err(Failure::new(Code::Removed, message).into())
}

fn no_cluster_error(settings: &MemberSettings) -> DaemonError {
    DaemonError::Usage(format!(
        "{} does not belong to a cluster yet. To initialise one: weft up --init. To join one: weft up --join HOST:PORT --token TOKEN (`weft token` on a member shows the token). For a cluster of equal nodes: weft up --secret-file FILE --join HOST",
        settings.data_dir.display()
    ))
}

fn credentials(identity: &NodeIdentity) -> Result<Credentials, DaemonError> {
    Credentials::from_bytes(&identity.credentials).map_err(|malformed| {
        anyhow::anyhow!("cannot read the credentials in the data directory: {malformed}").into()
    })
}

pub(super) fn log_ignored_name(settings: &MemberSettings, identity: &NodeIdentity) {
    if settings.is_name_chosen && identity.name != settings.name {
        tracing::warn!(
            name = %identity.name, asked = %settings.name,
            "--name is ignored: a node keeps the name with which it joined"
        );
    }
}

/// The stored identity of a member.
struct StoredIdentity {
    identity: NodeIdentity,
    credentials: Credentials,
}

impl StoredIdentity {
    fn has_expired(&self) -> bool {
        let valid = trust::validity(&self.credentials.cert_der);
        valid.is_ok_and(|valid| valid.status(clock::wall()) == CertificateStatus::Expired)
    }

    /// Returns whether the token contains the fingerprint of a CA that this node trusts, or that issued its certificate.
    fn trusts_token_ca(&self, token: &JoinToken) -> bool {
        let mut trusted = self.credentials.trusted().into_iter();
        let own = trust::digest(&self.credentials.ca_cert_der);
        token.ca_digest == own || trusted.any(|cert| trust::digest(cert) == token.ca_digest)
    }

    /// Returns the CAs that this node no longer trusts once another CA has issued its certificate.
    fn former(&self) -> Vec<[u8; 32]> {
        let trusted = self.credentials.trusted().into_iter().map(trust::digest);
        let former = self.credentials.anchors.former.iter().copied();
        former.chain(trusted).collect()
    }

    /// Requests a new certificate for the same identity and key. If that fails, the node keeps its old one.
    async fn join_again(
        self,
        settings: &MemberSettings,
        store: &Store,
        (listening, token): (SocketAddr, JoinToken),
    ) -> Result<NodeIdentity, DaemonError> {
        let newcomer = returning(&self.identity, advertised(settings, listening))?;
        let seeds = resolve(settings, &RetryLog::default()).await;
        let joined = join::join(&seeds, &token, &newcomer, LOG_EVERY, &mut clock::entropy()).await;
        match joined {
            Ok(mut admission) => {
                tracing::info!(through = %admission.seed, "joined again, with a new certificate");
                admission.credentials.anchors.former = self.former();
                joined_as(store, newcomer, admission)
            }
            // Neither this node nor the members at the seeds know the CA of the token.
            Err(JoinError::ForeignSeed { .. }) if !self.trusts_token_ca(&token) => {
                Err(foreign_token(settings, &self.identity))
            }
            // All nodes may have been down until their certificates expired: voters then renew their own.
            Err(error) if self.has_expired() => {
                tracing::warn!(%error, "the certificate has expired and could not be renewed");
                Ok(self.identity)
            }
            Err(error) => Err(refused(&error, settings)),
        }
    }
}

/// Returns a member as it joins again, with its id and its key.
pub(super) fn returning(
    identity: &NodeIdentity,
    listen: SocketAddr,
) -> Result<JoiningNode, DaemonError> {
    Ok(JoiningNode {
        node: identity.node,
        name: identity.name.clone(),
        listen,
        member_of: Some(identity.cluster),
        replaces: false,
        key: NodeKey::from(credentials(identity)?.key_der.clone()),
    })
}

/// Returns the token to join again with. That is needed if the certificate has expired, or if the token belongs to an unknown CA: the
/// node may have missed a CA rotation. The token of another cluster is always rejected, and one of a previous CA is ignored.
fn token_to_join_again(
    settings: &MemberSettings,
    node: &StoredIdentity,
) -> Result<Option<JoinToken>, DaemonError> {
    let token = match &settings.token {
        Some(token) => Some(parse_token(token)?),
        None => (settings.token_file.as_ref())
            .filter(|_| node.has_expired())
            .and_then(|path| read_text(path).ok()?.parse().ok()),
    };
    let Some(token) = token else {
        return Ok(None);
    };
    if node.credentials.anchors.former.contains(&token.ca_digest) {
        tracing::warn!(
            "the token belongs to a previous CA or cluster, and is ignored; `weft token` on a member shows the current one"
        );
        return Ok(None);
    }
    let is_known = node.trusts_token_ca(&token);
    if !is_known && settings.address.seeds.is_empty() {
        return Err(foreign_token(settings, &node.identity));
    }
    let joins_again = (node.has_expired() || !is_known) && !settings.address.seeds.is_empty();
    Ok(Some(token).filter(|_| joins_again))
}

fn foreign_token(settings: &MemberSettings, identity: &NodeIdentity) -> DaemonError {
    let remedy = if settings.front_end().is_daemon {
        "remove the settings `token` and `join`, or pass --join and the token that `weft token` shows on a member. To join the other one, start without them and run `weft leave` first, or choose another --data-dir"
    } else {
        "remove `join`, or give it the current token of a member. To join the other one, start without it and call `leave` first, or choose another `data_dir`"
    };
    let message = format!(
        "{} belongs to cluster {}, but the token belongs to another cluster or to a previous CA. To stay in this cluster, {remedy}",
        settings.data_dir.display(),
        identity.cluster
    );
    Failure::new(Code::Founded, message).into()
}

fn parse_token(text: &str) -> Result<JoinToken, DaemonError> {
    text.parse()
        .map_err(|refused: trust::TokenError| DaemonError::Usage(refused.to_string()))
}

/// Returns the configured token, or waits for the token file and reads it.
async fn token(
    settings: &MemberSettings,
    progress: &StartProgress,
) -> Result<JoinToken, DaemonError> {
    if let Some(token) = &settings.token {
        return parse_token(token);
    }
    let Some(path) = &settings.token_file else {
        return Err(DaemonError::Usage(
            "joining needs a token: pass the one that `weft token` shows on a member with --token or --token-file. In a cluster with a secret, pass --secret-file".to_owned(),
        ));
    };
    let log = progress.begin_wait(format!("waiting for the join token in {}", path.display()));
    loop {
        let state = match read_text(path) {
            Ok(text) if !text.trim().is_empty() => return parse_token(&text),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let what = format!("cannot read the token in {}: {error}", path.display());
                return Err(anyhow::anyhow!(what).into());
            }
            Ok(_) => "the file is empty",
            Err(_) => "the file does not exist",
        };
        if log.is_new(state) {
            tracing::info!(file = %path.display(), state, "waiting for the token in this file");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn joining(settings: &MemberSettings) -> String {
    let seeds = Vec::from_iter(settings.address.seeds.iter().map(ToString::to_string));
    format!("joining through {}", seeds.join(", "))
}

/// Joins through the seeds, or without any through the first member that invites this node.
async fn join_through(
    settings: &MemberSettings,
    store: &Store,
    sockets: &Sockets,
    progress: &StartProgress,
) -> Result<NodeIdentity, DaemonError> {
    if let Some(data_dir) = store.directory() {
        last_error::clear(data_dir);
    }
    let token = token(settings, progress).await?;
    let (node, key) = newcomer_id(store.directory())?;
    let newcomer = JoiningNode {
        node,
        name: settings.name.clone(),
        listen: advertised(settings, sockets.addr),
        member_of: None,
        replaces: settings.replace,
        key,
    };
    let admission = if settings.address.seeds.is_empty() {
        let port = sockets.addr.port();
        let log = progress.begin_wait("waiting for `weft node add` on a member".to_owned());
        tracing::info!(
            port,
            "no --join: waiting until a member runs `weft node add` with the address of this host"
        );
        let joined = join::until_invited(&sockets.tcp, &newcomer, &token, &log).await;
        joined.map_err(|error| refused(&error, settings))?
    } else {
        let admission = join_seeds(settings, &newcomer, &token, progress).await?;
        if let Some(data_dir) = store.directory() {
            store_seed(data_dir, &admission).await?;
        }
        admission
    };
    let through = admission.seed;
    if store.directory().is_some() {
        // An interrupted leave may have left decisions of another cluster.
        store.clear()?;
    }
    let identity = joined_as(store, newcomer, admission)?;
    if let Some(data_dir) = store.directory() {
        // The file is only needed to repeat an interrupted join.
        let _ = fs::remove_file(id_file(data_dir));
    }
    tracing::info!(cluster = %identity.cluster, %through, "joined");
    Ok(identity)
}

/// Retries until the join succeeds or is rejected.
async fn join_seeds(
    settings: &MemberSettings,
    newcomer: &JoiningNode,
    token: &JoinToken,
    progress: &StartProgress,
) -> Result<Admission, DaemonError> {
    let log = progress.begin_wait(joining(settings));
    let mut rng = clock::entropy();
    let started = Instant::now();
    let name_free_within = NAME_FREE_WITHIN.max(settings.membership.suspect_for * 4);
    // A replica starts directly after the end of its predecessor.
    let may_pass = |refusal: &JoinRefusal| {
        matches!(refusal, JoinRefusal::NotDown { .. })
            || (matches!(refusal, JoinRefusal::NameTaken { .. }) && newcomer.node.is_ephemeral())
    };
    loop {
        let seeds = resolve(settings, &log).await;
        let joined = join::join_logged(&seeds, (newcomer, token), LOG_EVERY, &mut rng, &log);
        match joined.await {
            Ok(admission) => return Ok(admission),
            Err(JoinError::GaveUp { .. } | JoinError::NoSeeds) if seeds.is_empty() => {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            Err(error @ JoinError::GaveUp { .. }) => {
                if log.is_new(&error) {
                    tracing::warn!(%error, "join failed, retrying");
                }
            }
            Err(JoinError::Refused(refusal))
                if may_pass(&refusal) && started.elapsed() < name_free_within =>
            {
                log.set_last(refusal.text_for(settings.front_end()));
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            // The cause that the member names would not help a node that has no tunnels itself.
            Err(JoinError::Refused(refusal)) if refusal.is_behind_nat() && !settings.may_tunnel => {
                let message = format!(
                    "this host is behind NAT, and {}",
                    without_tunnel(settings.front_end())
                );
                return Err(Failure::new(refusal_code(&refusal), message).into());
            }
            Err(error) => return Err(refused(&error, settings)),
        }
    }
}

/// Stores the address of a seed that advertises another one, which this host may not reach.
async fn store_seed(data_dir: &Path, admission: &Admission) -> Result<(), DaemonError> {
    let seed = admission.seed;
    let members: Vec<MemberUpdate> = codec::decode(&admission.members).unwrap_or_default();
    if is_own(seed.ip()) || members.iter().any(|member| member.identity.addr == seed) {
        return Ok(());
    }
    let tls = Tls::new(&admission.credentials).map_err(anyhow::Error::from)?;
    // Otherwise the search for members asks the seed again.
    if let Ok(node) = tls.node_at(seed, IDENTIFIED_WITHIN).await {
        addresses::write(data_dir, &[(node, seed)].into())?;
    }
    Ok(())
}

/// Stores the result of a join. The identity is written last, because it makes this node a member.
fn joined_as(
    store: &Store,
    newcomer: JoiningNode,
    admission: Admission,
) -> Result<NodeIdentity, DaemonError> {
    let identity = NodeIdentity {
        node: newcomer.node,
        name: newcomer.name,
        cluster: admission.credentials.cluster,
        credentials: admission.credentials.to_bytes(),
        // Version 0, because the seed is not trusted for the version: a keyring from a voter replaces this one.
        ring: CommittedKeyring {
            version: 0,
            ..admission.ring
        },
    };
    store.set_members(&admission.members)?;
    store.set_identity(&identity)?;
    Ok(identity)
}

fn refused(error: &JoinError, settings: &MemberSettings) -> DaemonError {
    let code = match error {
        JoinError::Refused(refusal) => refusal_code(refusal),
        JoinError::ForeignSeed { .. } => Code::WrongToken,
        JoinError::NoSeeds
        | JoinError::BadAdmission { .. }
        | JoinError::CannotReplace { .. }
        | JoinError::Trust(_)
        | JoinError::GaveUp { .. } => Code::Failed,
    };
    Failure::new(code, error.text_for(settings.front_end())).into()
}

/// Returns the addresses of the seeds: see [`search::resolve`].
pub(super) async fn resolve(settings: &MemberSettings, log: &RetryLog) -> Vec<SocketAddr> {
    search::resolve(&*settings.address.host, &settings.address.seeds, log).await
}

fn id_file(data_dir: &Path) -> PathBuf {
    data_dir.join("joining")
}

/// Returns the id and key to join with. They are those of an interrupted join, which the cluster may already know, or new ones.
fn newcomer_id(data_dir: Option<&Path>) -> Result<(NodeId, NodeKey), DaemonError> {
    let node = NodeId::generate(&mut clock::entropy(), data_dir.is_none());
    let key = NodeKey::generate().map_err(anyhow::Error::from)?;
    let Some(path) = data_dir.map(id_file) else {
        return Ok((node, key));
    };
    let kept = fs::read(&path).ok();
    if let Some((node, key)) = kept.and_then(|bytes| codec::decode(&bytes).ok()) {
        let key: PrivateKey = key;
        return Ok((node, key.into()));
    }
    let bytes = Zeroizing::new(codec::encode(&(node, key.der())));
    let write = || -> io::Result<()> {
        let mut file = fs::File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(&bytes)?;
        file.sync_all()
    };
    write().map_err(|error| anyhow::anyhow!("cannot write {}: {error}", path.display()))?;
    Ok((node, key))
}

/// Returns the address to advertise. If it is unspecified, the seed replaces it with the source address of the connection.
fn advertised(settings: &MemberSettings, listening: SocketAddr) -> SocketAddr {
    match settings.address.advertise {
        Some(OwnAddress::Fixed { ip, port }) => {
            SocketAddr::new(ip, port.unwrap_or(listening.port()))
        }
        Some(OwnAddress::Name(_)) | None => listening,
    }
}

/// Lets a node without a data directory start with a new id after its removal. Returns `false` if it has endpoints, which have lost
/// their addresses.
pub fn renew_id(store: &Store) -> Result<bool, DaemonError> {
    if !store.endpoints()?.is_empty() {
        return Ok(false);
    }
    tracing::warn!("this node was removed from the cluster, joining again with a new id");
    store.clear_membership()?;
    Ok(true)
}
