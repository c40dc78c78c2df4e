//! Forced removal of another node: its messages are ignored, and the keys that it knows are replaced.
//!
//! The leader commits the removal. Every node reads it from the cluster log, and from then on drops the node's entries, streams and
//! datagrams. Then the datagram keys are replaced and the old ones retired: with them, the removed node could send datagrams in
//! another node's name. The join token is replaced too, unless the caller keeps it: the removed node knows it.
//! With a shared secret, neither changes.

use std::{future::pending, sync::Arc, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use weft_raft::Raft;
use weft_state::{
    allocator::{Action, NodeAdmission},
    model::{Name, NodeId},
    tables::{BLOCKS, CLAIMS, REMOVED},
    wire::key_rotation::KeyRotationGoal,
};
use weft_store::Store;
use weft_transport::{Backoff, Handle, Stopped};

use crate::{
    AuthorityRotation, Context, ControllerError, DatagramKeys, Dependencies, KeyRotationReport,
    context::{local_store::LocalStore, propose},
};

/// How long a leaving node repeats the proposal of its removal, and the delays between the proposals.
const LEAVE_DEADLINE: Duration = Duration::from_secs(45);
const LEAVE_RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));
/// How long a removal waits for the current leases.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);

/// A node that was removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RemovedMember {
    /// Its id, which is rejected from now on.
    pub node: NodeId,
    /// Its name, which is available again.
    pub name: Option<Name>,
    /// Result of the key rotation.
    pub keys: KeyRotationReport,
    /// Whether the join token was replaced.
    pub token_rotated: bool,
}

/// Removes nodes from the cluster, and follows removals by other nodes.
#[derive(Clone)]
pub struct NodeRemoval {
    context: Context,
    handle: Handle,
    raft: Raft,
    store: LocalStore,
    authorities: Arc<AuthorityRotation>,
    keys: Arc<DatagramKeys>,
    /// Locked while this node tries to leave.
    leave_attempt: Arc<Mutex<()>>,
    /// Cancelled when the leave of this node is final.
    leaving: CancellationToken,
    /// Cancelled when this node learns that it is no longer a member.
    own_removal: CancellationToken,
}

impl NodeRemoval {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        authorities: &AuthorityRotation,
        keys: &DatagramKeys,
        own_removal: CancellationToken,
    ) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            store: LocalStore::new(&parts.store),
            authorities: Arc::new(authorities.clone()),
            keys: Arc::new(keys.clone()),
            leave_attempt: Arc::default(),
            leaving: CancellationToken::new(),
            own_removal,
        }
    }

    /// Removes another node, alive or not. Rejects the removal of the only voter: other nodes would ignore it, so it could not
    /// transfer its vote.
    pub async fn remove(
        &self,
        which: &str,
        keep_token: bool,
    ) -> Result<RemovedMember, ControllerError> {
        self.remove_as(which, keep_token, false).await
    }

    /// As [`Self::remove`]. If the node's host `is_powered_off`, its addresses are free at once.
    #[doc(hidden)]
    pub async fn remove_as(
        &self,
        which: &str,
        keep_token: bool,
        is_powered_off: bool,
    ) -> Result<RemovedMember, ControllerError> {
        self.context.require_member_table().await?;
        let keep_token = keep_token || !self.context.has_tokens();
        let this = self.clone();
        let which = which.to_owned();
        self.context
            .run_to_completion(
                async move { this.remove_now(&which, keep_token, is_powered_off).await },
            )
            .await
    }

    async fn remove_now(
        &self,
        which: &str,
        keep_token: bool,
        is_powered_off: bool,
    ) -> Result<RemovedMember, ControllerError> {
        let (node, name) = self.find_member(which).await?;
        if node == self.context.node() {
            return Err(ControllerError::CannotRemoveSelf(
                self.context.own_name().clone(),
            ));
        }
        if self.raft.status().voters == [node] {
            let name = name.map_or_else(|| node.to_string(), |name| name.to_string());
            return Err(ControllerError::OnlyVoter(name));
        }
        if is_powered_off {
            self.check_powered_off(node, which).await?;
        }
        if !self.is_removed(node) {
            // All nodes ignore a removed node, so another node must lead, and the cluster should not need its vote.
            let raft = &self.raft;
            if raft.leader().is_some()
                && let Err(wait) = raft.release_vote(node).await
            {
                tracing::warn!(%node, ?wait, "removing a node whose vote no other node can replace yet");
            }
            if !raft.transfer_leadership(node).await {
                return Err(ControllerError::NoLeader);
            }
            if !keep_token && node.is_ephemeral() {
                // It joins again as soon as it learns of its removal. The second token is one that it cannot have requested.
                self.authorities.rotate_token().await?;
            }
            if is_powered_off {
                self.return_leases_of(node).await?;
            }
            propose(&self.raft, Action::RemoveMember { node }).await?;
            tracing::info!(%node, "node removed from the cluster");
            self.exclude_node(node).await?;
        }
        if !keep_token {
            self.authorities.rotate_token().await?;
        }
        Ok(RemovedMember {
            node,
            name,
            keys: self.replace_keys().await?,
            token_rotated: !keep_token,
        })
    }

    /// Fails if a node is alive, or if it is too late to return its leases.
    async fn check_powered_off(&self, node: NodeId, which: &str) -> Result<(), ControllerError> {
        let live = self.handle.live_members().await?;
        let text = if self.is_removed(node) {
            format!(
                "node {which} is already removed, so its addresses are free five minutes after that: omit --powered-off"
            )
        } else if live.iter().any(|(live, _)| *live == node) {
            format!(
                "node {which} is not down: power its host off, and repeat the command when `weft members` shows that"
            )
        } else {
            return Ok(());
        };
        Err(refused_as_powered_off(which, text))
    }

    /// Does what a node does before it leaves. The leases that its removal finds are blocked for five minutes instead.
    async fn return_leases_of(&self, node: NodeId) -> Result<(), ControllerError> {
        if !self.context.confirm(CONFIRM_WITHIN).await?.is_confirmed() {
            return Err(ControllerError::NoLeader);
        }
        if let Some(recovered) = self.handle.record(CLAIMS, node).await? {
            let report = Action::ReportLeases {
                node,
                recovered,
                owned: Vec::new(),
            };
            propose(&self.raft, report).await?;
        }
        let blocks = self.handle.rows(BLOCKS).await?.into_iter();
        for block in blocks.filter(|row| row.record.node == node) {
            let action = Action::ReturnBlock {
                network: block.record.network,
                node,
                prefix: block.record.prefix,
            };
            match propose(&self.raft, action).await {
                // Its network may have been removed meanwhile.
                Ok(_) | Err(ControllerError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// With a shared secret, the keys stay: the node could derive the next ones too.
    async fn replace_keys(&self) -> Result<KeyRotationReport, ControllerError> {
        if self.context.has_tokens() {
            return self.keys.rotate_now(KeyRotationGoal::Replace).await;
        }
        Ok(KeyRotationReport {
            primary: self.keys.ring().await?.primary,
            retired: false,
            behind: Vec::new(),
        })
    }

    #[doc(hidden)]
    pub async fn find_member(
        &self,
        which: &str,
    ) -> Result<(NodeId, Option<Name>), ControllerError> {
        let registered = self.context.registered_names().await?;
        let live = self.context.node_names().await?;
        let id: Option<NodeId> = which.parse().ok();
        // An interrupted removal can be repeated with the node's id. This replaces the token and the keys.
        if let Some(node) = id.filter(|node| self.is_removed(*node)) {
            return Ok((node, None));
        }
        // A node without a disk is registered under its id.
        let mut named = registered.iter().chain(&live);
        let Some((node, name)) =
            named.find(|(node, name)| Some(**node) == id || name.as_str() == which)
        else {
            return Err(ControllerError::NoSuchMember(which.to_owned()));
        };
        if !registered.contains_key(node) {
            return Err(ControllerError::Named {
                text: format!(
                    "{which} is not registered with the allocator, so it has no addresses and no vote: stop it, and it disappears by itself"
                ),
                error: Box::new(ControllerError::NoSuchMember(which.to_owned())),
            });
        }
        if Some(*node) != id && registered.get(node) != Some(name) {
            // The name may also be that of its predecessor.
            return Err(ControllerError::Named {
                text: format!(
                    "the running node {which} has no data directory, and is registered under its id {node}: pass that id; the leader removes such a node by itself when it is down"
                ),
                error: Box::new(ControllerError::NoSuchMember(which.to_owned())),
            });
        }
        Ok((*node, Some(name.clone())))
    }

    /// Starts an attempt of this node to leave, which may be rejected. It ends when the guard is dropped.
    pub async fn begin_leave(&self) -> OwnedMutexGuard<()> {
        self.leave_attempt.clone().lock_owned().await
    }

    /// Removes this node from the member list. Unless `once` is set, waits for a leader: the node has already returned its
    /// addresses, so it cannot stay a member.
    pub(crate) async fn remove_self(&self, once: bool) -> Result<(), ControllerError> {
        let node = self.context.node();
        let deadline = Instant::now() + LEAVE_DEADLINE;
        let mut backoff = Backoff::new(LEAVE_RETRY);
        loop {
            match propose(&self.raft, Action::RemoveMember { node }).await {
                // If the response to a proposal was lost, the leader rejects the next one, or the connection.
                Ok(_) | Err(ControllerError::Refused(_)) => return Ok(()),
                Err(_) if self.own_removal.is_cancelled() => return Ok(()),
                Err(error) if once || Instant::now() >= deadline => return Err(error),
                Err(_) => backoff.wait().await,
            }
        }
    }

    /// Waits until this node does not try to leave. Returns `None` if it has left.
    pub async fn until_not_leaving(&self) -> Option<OwnedMutexGuard<()>> {
        let guard = self.begin_leave().await;
        (!self.leaving.is_cancelled()).then_some(guard)
    }

    /// Returns whether this node knows that a node was removed.
    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.context.agent().removed_nodes.contains(node)
    }

    /// Follows removals in the cluster log, and stores them: a backup may lack them. If another node has removed this one, the daemon
    /// stops.
    pub(crate) async fn follow_removed(self) -> Result<(), Stopped> {
        let stored = self.store.access(Store::removed_nodes).await;
        let mut stored = stored.unwrap_or_default();
        for node in &stored {
            self.exclude_node(*node).await?;
        }
        let mut watcher = self.handle.watch_table(REMOVED);
        loop {
            let mut new = Vec::new();
            for row in watcher.next().await?.into_rows() {
                self.exclude_node(row.key).await?;
                // The daemon stores its own removal when it stops.
                new.extend(
                    (row.key != self.context.node() && stored.insert(row.key)).then_some(row.key),
                );
            }
            if new.is_empty() {
                continue;
            }
            let written = self
                .store
                .access(move |store| store.add_removed_nodes(&new));
            if let Err(error) = written.await {
                tracing::warn!(%error, "cannot store the removal of a node; it is stored after the next start");
            }
        }
    }

    /// Repeats the removals that this node knows and the cluster has lost in a recovery.
    pub(crate) async fn repeat_removals(&self) -> Result<(), ControllerError> {
        let mut lost = self.store.access(Store::removed_nodes).await?;
        for row in self.handle.rows(REMOVED).await? {
            lost.remove(&row.key);
        }
        let mut has_removed = false;
        for node in lost {
            // Only a member can be removed. The action skips a node that is one.
            let name = Name::new(&node.to_string()).expect("hexadecimal digits are a name");
            let key = [0; 32];
            let admission = NodeAdmission { node, name, key };
            propose(&self.raft, Action::AdmitNodes(vec![admission])).await?;
            match propose(&self.raft, Action::RemoveMember { node }).await {
                Ok(_) => has_removed = true,
                // Another member has repeated the removal.
                Err(ControllerError::Refused(_)) => continue,
                Err(error) => return Err(error),
            }
            tracing::info!(%node, "removed a node again: the recovered state lacked its removal");
        }
        if has_removed && self.context.has_tokens() {
            // The node may have requested them since the recovery.
            self.authorities.rotate_token().await?;
            self.keys.rotate_now(KeyRotationGoal::Replace).await?;
        }
        Ok(())
    }

    /// Handles a rejection by another node because of this node's removal. A node that was offline may learn of it only in this
    /// way.
    pub async fn follow_rejections(self, error: CancellationToken) {
        error.cancelled().await;
        self.own_removal.cancel();
    }

    /// Ignores all messages of a node from now on.
    pub(super) async fn exclude_node(&self, node: NodeId) -> Result<(), Stopped> {
        if node == self.context.node() {
            self.own_removal.cancel();
            return Ok(());
        }
        self.context.agent().removed_nodes.exclude(node).await
    }

    /// Waits until another node has removed this one.
    pub async fn until_removed(&self) {
        self.own_removal.cancelled().await;
        if self.leaving.is_cancelled() {
            pending::<()>().await;
        }
    }

    /// Called when the leave of this node is final.
    pub(crate) fn mark_leaving(&self) {
        self.leaving.cancel();
    }
}

/// Returns the error for a node that cannot be removed as powered off.
pub fn refused_as_powered_off(which: &str, text: String) -> ControllerError {
    ControllerError::Named {
        text,
        // Only its code counts.
        error: Box::new(ControllerError::OnlyVoter(which.to_owned())),
    }
}
