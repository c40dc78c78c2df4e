//! A node of a cluster with a shared secret. No leader admits or removes its members: the program finds them at the addresses of its
//! seeds, and the node forgets those that stay away.

use super::{Node, SeedList};
use crate::{
    model::{NodeId, Now},
    paths::PathInput,
    wire::{
        founding::{Founding, FoundingId},
        versions::OLDEST_WITH_SECRET,
    },
};

/// Number of members that come up in one message when two groups meet.
const MERGED_MIN: usize = 4;

impl Node {
    /// States that the cluster has a shared secret. Call it before any other input.
    #[doc(hidden)]
    pub fn use_shared_secret(&mut self, founding: &Founding) {
        self.sealer.set_founding(founding.clone());
        self.opener.set_founding(founding.clone());
        self.versions.set_oldest(OLDEST_WITH_SECRET);
        self.membership.use_shared_secret();
        self.netdb.use_shared_secret();
    }

    /// Returns the founding id of the last datagram, if it differs from that of this node.
    #[doc(hidden)]
    pub fn foreign_allocator(&self) -> Option<FoundingId> {
        self.opener.foreign_allocator()
    }

    /// Sets whether a member stays listed however long it is down, because an operator must remove it.
    #[doc(hidden)]
    pub fn keep_listed(&mut self, member: NodeId, is_kept: bool) {
        self.membership.keep_listed(member, is_kept);
    }

    /// Called before the program asks its seeds. Until [`Self::end_search`], only a synced member completes the tables of a node that
    /// has never met a peer.
    #[doc(hidden)]
    pub fn begin_search(&mut self, now: Now) {
        self.netdb.begin_search(now.instant);
        self.process_outputs(now);
    }

    /// Called when each seed address is a member, or has had its time to answer.
    #[doc(hidden)]
    pub fn end_search(&mut self, now: Now) {
        self.netdb.end_search(now.instant);
        self.process_outputs(now);
    }

    /// Applies the member list of the node at a seed address, and fetches its entries.
    #[doc(hidden)]
    pub fn meet(&mut self, now: Now, seed: NodeId, list: SeedList) {
        self.membership.merge(now.instant, seed, list.members);
        if list.has_start_burst {
            self.netdb.begin_start_burst(now.instant);
        }
        self.member_lists
            .begin_merge(now.instant, self.membership.stats().repairs);
        self.process_outputs(now);
        self.netdb.sync_with_seed(now.instant, seed);
    }

    /// Requests member lists if two groups seem to meet. Gossip alone would leave some of so many members out for long.
    pub(super) fn follow_merge(&mut self, now: Now, new_members: usize) {
        let repairs = self.membership.stats().repairs;
        if new_members >= MERGED_MIN && self.membership.has_shared_secret() {
            self.member_lists.begin_merge(now.instant, repairs);
        }
        self.member_lists.follow_repairs(now.instant, repairs);
    }

    /// Releases the state of the members that are no longer listed.
    pub(super) fn forget_departed(&mut self, now: Now) {
        while let Some(node) = self.membership.poll_forgotten() {
            self.opener.forget(node);
            self.versions.forget(node);
            self.udp_paths.forget(node);
            self.netdb.forget_owner(node);
            self.inform_paths(now.instant, PathInput::Removed(node));
        }
    }
}
