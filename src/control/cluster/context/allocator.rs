//! Whether the cluster has an allocator, and whether this node is registered with it.
//!
//! A cluster that was formed from a secret has members and the built-in network, and an allocator once that is started. Gossip never
//! depends on the registration: only endpoints and votes do. With tokens, the allocator exists, and has admitted each member.

use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use weft_state::{
    allocator::AllocatorError,
    model::{ClusterId, Name, NetworkId},
    tables::MEMBERS,
    wire::founding::{Founding, FoundingId},
};
use weft_transport::Stopped;

use crate::{Context, ControllerError};

const WITHOUT_ALLOCATOR: &str = "this cluster has no allocator";
const ONCE: &str = "once, on one member with a data directory";
/// How long an endpoint waits for the registration of this node.
const REGISTERED_WITHIN: Duration = Duration::from_secs(10);
/// Interval at which a request looks for a leader.
const ASK_EVERY: Duration = Duration::from_millis(50);

impl Context {
    /// Returns whether a leader admits the members, and manages their keys.
    #[doc(hidden)]
    pub fn has_tokens(&self) -> bool {
        self.founding.is_none()
    }

    /// Returns whether the cluster has a Raft leader, unless that has failed.
    #[doc(hidden)]
    pub fn has_allocator(&self) -> bool {
        self.has_tokens() || self.founding_id().is_some()
    }

    pub(crate) fn founding_id(&self) -> Option<FoundingId> {
        self.founding.as_ref().and_then(Founding::id)
    }

    /// Returns the cluster id in the state of the allocator.
    pub(crate) fn state_id(&self) -> ClusterId {
        self.founding_id()
            .map_or(self.cluster, FoundingId::state_id)
    }

    /// As [`Self::has_allocator`]. A node that has just started waits for its members first.
    pub(crate) async fn finds_allocator(&self) -> Result<bool, Stopped> {
        if !self.has_allocator() {
            self.agent
                .readiness
                .wait_during_start(NetworkId::CLUSTER)
                .await?;
        }
        Ok(self.has_allocator())
    }

    /// Waits until the cluster has an allocator.
    pub(crate) async fn until_allocator(&self) -> Result<(), Stopped> {
        if self.has_allocator() {
            return Ok(());
        }
        let mut members = self.handle.watch_table(MEMBERS);
        let has_members = async {
            while members.next().await?.into_rows().is_empty() {}
            Ok(())
        };
        self.started_allocator
            .run_until_cancelled(has_members)
            .await
            .unwrap_or(Ok(()))
    }

    /// Called when this node has stored the start of the allocator.
    pub(crate) fn mark_allocator_started(&self) {
        self.started_allocator.cancel();
    }

    /// Fails unless the cluster has an allocator.
    #[doc(hidden)]
    pub async fn require_allocator(&self) -> Result<(), ControllerError> {
        if self.finds_allocator().await? {
            return Ok(());
        }
        let start = self.agent.front_end().start_allocator;
        Err(refusal(format!(
            "{WITHOUT_ALLOCATOR}, so it has no leader, networks or addresses: {start} {ONCE}"
        )))
    }

    /// Fails unless a leader admits the members, and manages their keys.
    pub(crate) fn require_tokens(&self) -> Result<(), ControllerError> {
        if self.has_tokens() {
            return Ok(());
        }
        Err(refusal(
            "this cluster was formed from a secret: each node with the secret is a member, and derives its keys from it. To exclude a node or to renew the keys, replace the secret: restart each node with the secrets OLD,NEW, then with NEW,OLD, then with NEW".to_owned()
        ))
    }

    /// Fails unless a node can be removed.
    #[doc(hidden)]
    pub async fn require_member_table(&self) -> Result<(), ControllerError> {
        if self.finds_allocator().await? {
            return Ok(());
        }
        Err(refusal(format!(
            "{WITHOUT_ALLOCATOR}: a member that stays down disappears by itself. To exclude a node, replace the secret: restart each other node with the secrets OLD,NEW, then with NEW,OLD, then with NEW"
        )))
    }

    /// Fails if no network can exist.
    pub(super) async fn check_has_networks(&self, wanted: &str) -> Result<(), ControllerError> {
        if self.finds_allocator().await? {
            return Ok(());
        }
        let start = self.agent.front_end().start_allocator;
        Err(ControllerError::Named {
            text: format!(
                "there is no network {wanted}, because {WITHOUT_ALLOCATOR}: use the tables of `_cluster`, or {start} {ONCE}"
            ),
            error: Box::new(ControllerError::NoSuchNetwork(wanted.to_owned())),
        })
    }

    /// Waits until this node has all decisions that a leader has committed.
    pub(crate) async fn until_confirmed(&self, limit: Duration) -> Result<(), ControllerError> {
        let deadline = Instant::now() + limit;
        while !self
            .confirm(deadline.saturating_duration_since(Instant::now()))
            .await?
            .is_confirmed()
        {
            if Instant::now() >= deadline {
                return Err(ControllerError::NoLeader);
            }
            sleep(ASK_EVERY).await;
        }
        Ok(())
    }

    /// Returns whether the allocator has this node as a member. A node with a disk that lacks that list assumes so.
    #[doc(hidden)]
    pub async fn is_registered(&self) -> Result<bool, Stopped> {
        if self.has_tokens() || self.handle.record(MEMBERS, self.node).await?.is_some() {
            return Ok(true);
        }
        Ok(self.has_allocator()
            && !self.node.is_ephemeral()
            && self.handle.cluster_log_position().await? == 0)
    }

    /// Follows whether this node should be registered. One without a disk registers only for its first endpoint.
    pub(crate) fn needs_registration(&self) -> watch::Receiver<bool> {
        self.needs_registration.subscribe()
    }

    /// Returns the name of this node in the allocator. Nodes without a disk often share their name with a predecessor.
    pub(crate) fn registered_name(&self) -> Name {
        if self.has_tokens() || !self.node.is_ephemeral() {
            return self.name.clone();
        }
        Name::new(&self.node.to_string()).expect("hexadecimal digits are a name")
    }

    /// Requests the registration of this node, and waits for it. The caller must have no lock.
    #[doc(hidden)]
    pub async fn until_registered(&self) -> Result<(), ControllerError> {
        if self.has_tokens() {
            return Ok(());
        }
        self.needs_registration
            .send_if_modified(|is_needed| !std::mem::replace(is_needed, true));
        let mut changes = self.handle.revision();
        let registered = async {
            while !self.is_registered().await? {
                changes.changed().await.map_err(|_closed| Stopped)?;
            }
            Ok(())
        };
        if let Ok(registered) = timeout(REGISTERED_WITHIN, registered).await {
            return registered;
        }
        Err(ControllerError::Named {
            text: "this node is not registered with the allocator, so it gets no endpoints: `weft status` shows the reason".to_owned(),
            error: Box::new(ControllerError::NoLeader),
        })
    }
}

impl ControllerError {
    /// Returns whether the operation has failed because the cluster has no allocator, or no tokens.
    #[doc(hidden)]
    pub fn needs_allocator(&self) -> bool {
        matches!(self, Self::Refused(AllocatorError::NotInitialised))
            || matches!(self, Self::Named { error, .. } if error.needs_allocator())
    }
}

fn refusal(text: String) -> ControllerError {
    ControllerError::Named {
        text,
        error: Box::new(ControllerError::Refused(AllocatorError::NotInitialised)),
    }
}
