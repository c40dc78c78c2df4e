//! Decides whether a node may report that an entry does not exist.

use std::time::Duration;

use super::Node;
use crate::{
    membership::{MemberStatus, TransitionCause},
    model::{Instant, NetworkId, NodeId},
    netdb::ACCEPT_UNSYNCED_AFTER,
};

/// For this long after the start, the member list from disk may be outdated.
const LIST_UPDATED_WITHIN: Duration = Duration::from_secs(6);

impl Node {
    /// Returns whether this node shows all entries of a network that it can get: it has synced, or no peer is reachable.
    #[doc(hidden)]
    pub fn is_complete(&self, now: Instant, network: NetworkId) -> bool {
        let Some(is_synced) = self.netdb.is_synced(network) else {
            return false;
        };
        if is_synced && self.netdb.is_synced(NetworkId::CLUSTER) == Some(true) {
            return now >= self.started + LIST_UPDATED_WITHIN || !self.hides_unchecked_owner();
        }
        if now < self.started + ACCEPT_UNSYNCED_AFTER {
            // A member that was down may answer, and Raft may still deliver the cluster log.
            return network != NetworkId::CLUSTER && self.is_only_member();
        }
        // In a large cluster, it takes long to declare each silent member down.
        self.opener.opened() == 0 || self.membership.alive().next().is_none()
    }

    fn is_only_member(&self) -> bool {
        let me = self.membership.as_member().identity.node;
        let mut members = self.membership.members();
        members.all(|member| member.identity.node == me || member.state == MemberStatus::Left)
    }

    /// Returns whether a peer has sent the log of an owner that is unknown here, or down only according to a member list. That owner
    /// has probably started while this node was stopped.
    fn hides_unchecked_owner(&self) -> bool {
        let me = self.membership.as_member().identity.node;
        let history = self.membership.history();
        let owners = self.netdb.logs().map(|(log, ..)| log.owner);
        owners
            .filter(|owner| ![me, NodeId::CLUSTER].contains(owner))
            .filter(|owner| !self.membership.is_alive(*owner))
            .map(|owner| history.last(owner))
            .any(|last| last.is_none_or(|last| last.cause == TransitionCause::MemberList))
    }
}
