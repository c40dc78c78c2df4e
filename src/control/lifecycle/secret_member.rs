//! Identity of a node in a cluster with a shared secret. No other node admits it.

use weft_cluster::{Code, Failure};
use weft_state::{model::NodeId, wire::keyring::CommittedKeyring};
use weft_store::{NodeIdentity, Store};
use weft_transport::{clock, trust::SharedSecrets};

use crate::{
    DaemonError, MemberSettings, known_members,
    member::{LocalMember, log_ignored_name},
};

impl LocalMember {
    /// Loads or creates the id of this node. Its keys are derived again at each start, because the secret may be another one.
    pub fn with_secret(
        settings: &MemberSettings,
        store: &Store,
        secrets: &SharedSecrets,
    ) -> Result<Self, DaemonError> {
        let stored = store.identity()?;
        if let Some(identity) = &stored {
            check_cluster(settings, store, identity, secrets)?;
            log_ignored_name(settings, identity);
        } else if store.directory().is_some() {
            // An interrupted leave may have left data of another cluster.
            store.clear()?;
        }
        let new_id = || NodeId::generate(&mut clock::entropy(), store.directory().is_none());
        let node = stored
            .as_ref()
            .map_or_else(new_id, |identity| identity.node);
        let credentials = secrets.credentials(node).map_err(anyhow::Error::from)?;
        let identity = NodeIdentity {
            node,
            name: stored.map_or_else(|| settings.name.clone(), |identity| identity.name),
            cluster: secrets.cluster(),
            credentials: credentials.to_bytes(),
            ring: CommittedKeyring {
                version: 0,
                keys: secrets.keyring(),
            },
        };
        store.set_identity_with_secret(&identity)?;
        Ok(Self {
            identity,
            credentials,
        })
    }
}

/// Refuses a start without the secret.
pub(super) fn check_has_no_secret(
    settings: &MemberSettings,
    store: &Store,
) -> Result<(), DaemonError> {
    if store.has_shared_secret()? {
        return Err(other_cluster(
            settings,
            "a cluster with a secret: start the node with that secret",
        ));
    }
    Ok(())
}

fn check_cluster(
    settings: &MemberSettings,
    store: &Store,
    identity: &NodeIdentity,
    secrets: &SharedSecrets,
) -> Result<(), DaemonError> {
    if !store.has_shared_secret()? {
        return Err(other_cluster(
            settings,
            "a cluster with join tokens: start the node without a secret",
        ));
    }
    // A mistyped name can be corrected until the node has met a member, or has an allocator.
    let has_met_members = known_members::remembered(store)?
        .iter()
        .any(|member| member.identity.node != identity.node);
    if identity.cluster != secrets.cluster() && (has_met_members || store.founding().id().is_some())
    {
        return Err(other_cluster(
            settings,
            "a cluster with another name: start the node with its former setting `cluster`",
        ));
    }
    Ok(())
}

fn other_cluster(settings: &MemberSettings, cluster: &str) -> DaemonError {
    let message = format!(
        "{} belongs to {cluster}, or choose another {}",
        settings.data_dir.display(),
        settings.front_end().data_dir
    );
    Failure::new(Code::Founded, message).into()
}
