//! Streams between members: complete member lists, which gossip alone spreads slowly, and stream pings.

use std::time::Duration;

use super::{MEMBERS, MEMBERS_IN_BURST, Node, NodeStreamError};
use crate::{
    membership::MemberUpdate,
    model::{Instant, Mutation, NodeId, Now, nearest_first},
    netdb::{CallId, StreamCall},
    wire::codec,
};

/// Timeout of a member list request. Then another member is asked.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay until the next request. Nodes that join at the same time are missing in the first lists.
const LIST_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum number of lists. If a thousand nodes join at once, one in a few hundred nodes would miss a member after
/// two lists, and learn of it from a random probe about a second later.
const LISTS_MIN: u64 = 3;
/// How long the members of two groups may need to learn of each other.
const MERGED_WITHIN: Duration = Duration::from_secs(10);

/// The requests for complete member lists.
#[derive(Debug)]
pub(super) struct MemberListRequests {
    /// Time of the next request; `None` when the list is complete.
    pub(super) next: Option<Instant>,
    sent: u64,
    /// Number of received lists.
    received: u64,
    /// Number of lists after which one without new members is the last.
    wanted: u64,
    /// The end of the time in which a lasting difference causes a request, and the number of such differences so far.
    merging: Option<(Instant, u64)>,
    /// Whether the requests were postponed, because many nodes were starting.
    is_postponed: bool,
}

impl MemberListRequests {
    /// The first request is sent at `first`.
    pub(super) fn new(first: Instant) -> Self {
        Self {
            next: Some(first),
            sent: 0,
            received: 0,
            wanted: LISTS_MIN,
            merging: None,
            is_postponed: false,
        }
    }

    /// Schedules requests, because the node has met members that may know further ones.
    pub(super) fn begin_merge(&mut self, now: Instant, repairs: u64) {
        self.wanted = self.received + LISTS_MIN;
        self.merging = Some((now + MERGED_WITHIN, repairs));
        self.request_soon(now);
    }

    /// Schedules a request if the members still differ after a merge. The datagram of a repair has only some of them.
    pub(super) fn follow_repairs(&mut self, now: Instant, repairs: u64) {
        if let Some((until, known)) = &mut self.merging
            && std::mem::replace(known, repairs) != repairs
            && now < *until
        {
            self.request_soon(now);
        }
    }

    fn request_soon(&mut self, now: Instant) {
        if self.is_postponed {
            return;
        }
        let soon = now + LIST_INTERVAL;
        self.next = Some(self.next.map_or(soon, |next| next.min(soon)));
    }
}

impl Node {
    /// Applies a member list, and schedules a request to another member while lists still add members.
    pub(super) fn apply_member_list(
        &mut self,
        now: Instant,
        asked: Instant,
        mut members: Vec<MemberUpdate>,
    ) {
        let before = self.membership.alive().count();
        members.retain(|claim| !self.is_outdated(asked, claim));
        self.membership.apply(now, members);
        let new = self.membership.alive().count().saturating_sub(before);
        self.member_lists.received += 1;
        let again = self.member_lists.received < self.member_lists.wanted || new > 0;
        if !self.member_lists.is_postponed {
            self.member_lists.next = again.then_some(now + LIST_INTERVAL);
        }
    }

    /// Handles the answer to a stream ping.
    pub(super) fn handle_pong(
        &mut self,
        now: Instant,
        asked: Instant,
        from: NodeId,
        member: &[u8],
    ) -> Result<(), NodeStreamError> {
        let member: MemberUpdate = codec::decode(member).map_err(NodeStreamError::Members)?;
        if member.identity.node != from {
            return Err(NodeStreamError::Unknown);
        }
        if member.state.is_alive() {
            // It may have been asked because a ping was not acknowledged.
            self.udp_paths.start_check(now, asked, from);
        }
        if !self.is_outdated(asked, &member) {
            self.membership.handle_stream_pong(now, member);
        }
        Ok(())
    }

    /// Returns whether a member failed or left after the request was sent. The answer may then be older than that;
    /// with packet loss, a reply can take many seconds.
    fn is_outdated(&self, asked: Instant, claim: &MemberUpdate) -> bool {
        let known = self.membership.member(claim.identity.node);
        known.is_some_and(|known| {
            let is_gone = !known.state.is_alive() && known.since >= asked;
            is_gone && !claim.identity.is_newer_than(&known.identity)
        })
    }

    /// Requests the member list from the nearest live members in turn, and from one further after each missing answer.
    pub(super) fn request_member_list(&mut self, now: Instant) {
        let mutated = self.membership.config().mutated;
        if mutated.has(Mutation::SkipListRequest) {
            self.member_lists.next = None;
            return;
        }
        if self.netdb.has_start_burst() {
            let (source, again_after) = self.netdb.member_list_source();
            self.calls.extend(source.map(|to| list_request(to, now)));
            self.member_lists.is_postponed = true;
            self.member_lists.next = Some(now + again_after);
            return;
        }
        if std::mem::take(&mut self.member_lists.is_postponed) && self.membership.is_agreed() {
            self.member_lists.next = None;
            return;
        }
        let ours = self.membership.as_member().identity.node;
        let alive = nearest_first(ours, self.membership.alive(), |node| *node);
        let MemberListRequests { sent, received, .. } = self.member_lists;
        let pick =
            (sent.saturating_sub(received) + received % LISTS_MIN) % alive.len().max(1) as u64;
        if let Some(&to) = usize::try_from(pick).ok().and_then(|pick| alive.get(pick)) {
            self.member_lists.sent += 1;
            self.calls.push_back(list_request(to, now));
        }
        self.member_lists.next = Some(now + LIST_TIMEOUT);
    }

    /// Adds the members and marks all networks as synced. For the first node of a cluster.
    pub fn mark_synced(&mut self, now: Now, members: Vec<MemberUpdate>) {
        self.apply_final_member_list(now.instant, members);
        self.process_outputs(now);
        self.netdb.mark_synced();
        self.process_outputs(now);
    }

    /// Adds the members and copies the state of another node, as after a complete sync. The other node must be
    /// synced, have all logs of this node, and know the same members.
    pub fn clone_state_from(&mut self, now: Now, members: Vec<MemberUpdate>, other: &Self) {
        self.apply_final_member_list(now.instant, members);
        self.process_outputs(now);
        self.netdb.clone_state_from(&other.netdb);
        self.process_outputs(now);
    }

    /// Applies a member list without requesting another.
    fn apply_final_member_list(&mut self, now: Instant, members: Vec<MemberUpdate>) {
        self.apply_member_list(now, now, members);
        self.member_lists.next = None;
    }
}

fn list_request(to: NodeId, now: Instant) -> StreamCall {
    StreamCall {
        id: CallId::external(to, now),
        request: vec![MEMBERS],
    }
}

/// The reply of a seed to [`super::MEMBERS_REQUEST`].
#[derive(Clone, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub struct SeedList {
    /// The members that it knows, and itself.
    pub members: Vec<MemberUpdate>,
    pub(super) has_start_burst: bool,
}

impl SeedList {
    /// Decodes it.
    pub fn decode(reply: &[u8]) -> Result<Self, NodeStreamError> {
        match reply.split_first() {
            Some((&kind @ (MEMBERS | MEMBERS_IN_BURST), list)) => Ok(Self {
                members: codec::decode(list)?,
                has_start_burst: kind == MEMBERS_IN_BURST,
            }),
            Some(_) | None => Err(NodeStreamError::Unknown),
        }
    }
}

/// Decodes the reply to [`super::MEMBERS_REQUEST`].
pub fn decode_member_list(reply: &[u8]) -> Result<Vec<MemberUpdate>, NodeStreamError> {
    Ok(SeedList::decode(reply)?.members)
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;
    use crate::{
        membership::{Identity, MemberStatus, MembershipConfig},
        model::{Boot, ClusterId, Generation, Now, UnixMillis},
        netdb,
        node::{MEMBERS_REQUEST, NodeConfig, PING},
        wire::{
            keyring::{ClusterKey, KeyId, Keyring},
            versions::NEWEST,
        },
    };

    #[test]
    fn starting_node_requests_lists_until_no_new_member() {
        assert_eq!(count_list_requests(0), 3);
        assert_eq!(count_list_requests(2), 3);
        assert_eq!(count_list_requests(3), 4);
        assert_eq!(
            count_list_requests(4),
            3,
            "the fourth list is not requested"
        );
    }

    /// Starts a node that gets another member from the list with number `new_member_from` on. Returns the number of lists
    /// that it requests.
    fn count_list_requests(new_member_from: usize) -> usize {
        let mut node = node();
        let mut taken = 0;
        for ms in (0..1_500).step_by(50) {
            node.handle_timeout(at(ms));
            while let Some(call) = node.poll_stream() {
                if call.request != MEMBERS_REQUEST {
                    node.handle_stream_failed(at(ms), call.id);
                    continue;
                }
                taken += 1;
                let last = if taken >= new_member_from { 3 } else { 2 };
                let list: Vec<MemberUpdate> = (2..=last).map(member).collect();
                let reply = [&[MEMBERS], &codec::encode(&list)[..]].concat();
                node.handle_stream_reply(at(ms), call.id, &reply).unwrap();
            }
        }
        taken
    }

    #[test]
    fn requested_list_begins_a_burst_only_with_a_secret() {
        let list = codec::encode(&vec![member(2)]);
        for (has_secret, kind) in [
            (true, MEMBERS_IN_BURST),
            (true, MEMBERS),
            (false, MEMBERS_IN_BURST),
        ] {
            let mut node = node();
            if has_secret {
                node.netdb.use_shared_secret();
            }

            let call = CallId::external(NodeId(2), at(0).instant);
            node.handle_stream_reply(at(0), call, &[&[kind], &list[..]].concat())
                .unwrap();

            assert_eq!(
                node.netdb().has_start_burst(),
                has_secret && kind == MEMBERS_IN_BURST
            );
        }
    }

    #[test]
    fn outdated_reply_does_not_revive_failed_member() {
        let mut node = node();
        let mut asked = Vec::new();
        for ms in (0..4_000).step_by(50) {
            node.handle_timeout(at(ms));
            asked.extend(std::iter::from_fn(|| node.poll_stream()));
        }
        assert_eq!(node.membership().alive().count(), 0);
        let list = [&[MEMBERS], &codec::encode(&vec![member(2)])[..]].concat();
        let pong = [&[PING], &codec::encode(&member(2))[..]].concat();
        let replies = asked.iter().filter_map(|call| match call.request[..] {
            [MEMBERS] => Some((call.id, &list)),
            [PING] => Some((call.id, &pong)),
            _ => None,
        });
        let replies: Vec<_> = replies.collect();
        assert!(
            [&list, &pong]
                .iter()
                .all(|reply| replies.iter().any(|(_, it)| it == reply))
        );

        for (call, reply) in &replies {
            node.handle_stream_reply(at(4_000), *call, reply).unwrap();
            assert_eq!(node.membership().alive().count(), 0);
        }

        // The answer to a later request is up to date.
        let call = CallId::external(NodeId(2), at(4_000).instant);
        node.handle_stream_reply(at(4_000), call, &pong).unwrap();
        assert_eq!(node.membership().alive().count(), 1);
    }

    /// Creates a node that knows one member.
    fn node() -> Node {
        let us = member(1).identity;
        let config = NodeConfig {
            cluster: ClusterId(1),
            node: us.node,
            addr: us.addr,
            boot: us.boot,
            generation: Generation(1),
            keyring: Keyring::new(KeyId(1), ClusterKey::random(&mut StdRng::seed_from_u64(1))),
            signer: std::sync::Arc::new(crate::wire::signature::Unsigned),
            newest: NEWEST,
            membership: MembershipConfig::lan(),
            netdb: netdb::NetDbConfig::lan(),
            seed: 1,
        };
        let mut node = Node::new(config, at(0));
        node.apply_members(at(0), vec![member(2)]);
        node
    }

    fn at(ms: u64) -> Now {
        let since = Duration::from_millis(ms);
        Now {
            instant: Instant::from_start(Duration::from_secs(1) + since),
            wall: UnixMillis(1_000 + ms),
        }
    }

    fn member(id: u8) -> MemberUpdate {
        MemberUpdate {
            identity: Identity {
                node: NodeId(id.into()),
                addr: ([192, 0, 2, id], 9_338).into(),
                boot: Boot(1),
                rejoin: 0,
            },
            incarnation: 0,
            state: MemberStatus::Alive,
        }
    }
}
