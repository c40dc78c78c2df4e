//! Recovery of the Raft state in a data directory that no Raft node uses.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Context;
use rand::RngExt;
use weft_cluster::Backup;
use weft_raft::{RecoverError, Recovery};
use weft_state::{
    allocator::{NodeAdmission, TokenSecret},
    membership::MemberUpdate,
    model::{Hlc, NodeId, UnixMillis},
    wire::keyring::{ClusterKey, CommittedKeyring, KeyId, Keyring},
};
use weft_store::{NodeIdentity, Store};
use weft_transport::{
    clock,
    trust::{Ca, NodeKey, key_digest},
};

use super::{DaemonError, founding};

/// Creates a node that replaces the one that made the backup. Returns its identity, and the members that it contacts.
pub fn successor(
    backup: Backup,
    life: Duration,
) -> anyhow::Result<(Recovery, NodeIdentity, Vec<MemberUpdate>)> {
    let Backup {
        header,
        raft,
        secret_cluster,
    } = backup;
    let state = raft.state();
    let node = NodeId::generate(&mut clock::entropy(), false);
    let cluster = secret_cluster
        .or(state.cluster())
        .context("it contains no cluster")?;
    // With a shared secret, the start derives these.
    let mut key_hash = [0; 32];
    let mut credentials = Vec::new();
    let mut ring = CommittedKeyring {
        version: 0,
        keys: Keyring::new(KeyId(0), ClusterKey::random(&mut clock::entropy())),
    };
    if secret_cluster.is_none() {
        let ((cert_der, key_der), committed) = state
            .ca()
            .zip(state.ring())
            .context("it contains no keys")?;
        let ca = Ca {
            cert_der: cert_der.to_vec(),
            key_der: key_der.0.clone().into(),
        };
        let key = NodeKey::generate()?;
        key_hash = key_digest(&key.csr(node)?)?;
        credentials = founding::certify(key, &ca, (node, cluster), life)?;
        ring = committed;
    }
    let admission = NodeAdmission {
        node,
        name: header.name.clone(),
        key: key_hash,
    };
    let identity = NodeIdentity {
        node,
        name: header.name,
        cluster,
        credentials,
        ring,
    };
    let recovery =
        Recovery::from_backup(raft, header.node, &admission, request_id(Hlc::default()))?;
    let mut members = header.members;
    members.retain(|member| member.identity.node != header.node);
    Ok((recovery, identity, members))
}

/// Makes a node the only voter, and replaces the join token. The lost decisions were made until `lost_until`, if that is known.
pub fn recover(
    mut found: Recovery,
    store: &Store,
    keep: &BTreeSet<NodeId>,
    lost_until: Hlc,
) -> Result<(), RecoverError> {
    found.replace_token(
        TokenSecret(clock::entropy().random()),
        request_id(lost_until),
    );
    found.perform(store, keep, request_id(lost_until))?;
    Ok(store.mark_as_original()?)
}

/// Recovers the state if this node is the only voter. With other voters, the leader sends it the missing decisions.
pub(super) fn recover_only_voter(
    store: &Store,
    node: NodeId,
    lost_until: Hlc,
) -> Result<(), DaemonError> {
    let recovered = match Recovery::inspect(store, node) {
        Ok(found) if found.is_done() => {
            tracing::warn!(
                "the data of the only voter was copied or restored: the cluster is recovered; if it has join tokens, `weft token` shows the new one"
            );
            recover(found, store, &BTreeSet::new(), lost_until)
        }
        Ok(_) | Err(RecoverError::NoLog | RecoverError::NoVoter(_) | RecoverError::Removed) => {
            Ok(())
        }
        Err(error) => Err(error),
    };
    Ok(recovered.map_err(anyhow::Error::from)?)
}

/// Returns the time and a random id for commands that are applied without Raft.
fn request_id(after: Hlc) -> (Hlc, u128) {
    let at = Hlc::default().tick(clock::wall().max(UnixMillis(after.wall().0 + 1)));
    (at, clock::entropy().random::<u128>() >> 1)
}
