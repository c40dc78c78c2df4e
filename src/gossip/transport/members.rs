//! Queries about cluster members: their current state and their state transitions.

use std::{net::SocketAddr, time::Duration};

use tokio::sync::watch;

use super::{
    handle::{Handle, Stopped},
    tables::published_labels,
};
use crate::core::{
    membership::{
        ClusterSizeTuning, MemberHealth, MemberStatus, MemberTransition, Membership,
        MembershipConfig, TransitionsDropped,
    },
    model::{Boot, Hlc, Instant, Labels, Name, NetworkId, NodeId, Now, UnixMillis},
    node::Node,
    tables::NODES,
};

/// A member as this node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberView {
    /// The node.
    pub node: NodeId,
    /// Its address.
    pub addr: SocketAddr,
    /// Its state.
    pub state: MemberStatus,
    /// Whether it is down only according to this node, which was partitioned from the cluster at the time.
    pub doubted: bool,
    /// When the state began, on this node's current wall clock.
    pub since: UnixMillis,
    /// Number of the current start of its program.
    pub boot: Boot,
    /// How often it rejoined during this start because other members had wrongly marked it as down.
    pub rejoin: u16,
    /// How often it has refuted a suspicion since then.
    pub incarnation: u16,
    /// Its responses to this node's probes.
    pub health: MemberHealth,
    /// Its last state transition.
    pub last: Option<TransitionView>,
    /// Whether it is this node.
    pub ours: bool,
}

/// A state transition of a member, with wall-clock time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransitionView {
    /// Its revision in the history of all members. Only set for watchers.
    pub revision: Option<u64>,
    /// The transition.
    pub transition: MemberTransition,
    /// When it happened.
    pub at: UnixMillis,
}

/// The settings of the failure detector.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MembershipView {
    /// The configured values.
    pub config: MembershipConfig,
    /// The values that are derived from the cluster size.
    pub tuned: ClusterSizeTuning,
}

impl Handle {
    /// Returns all known members including this node, sorted by id, and the revision from which to request transitions.
    pub async fn members_at(&self) -> Result<(Vec<MemberView>, u64), Stopped> {
        self.ask(|node, now| {
            let membership = node.membership();
            let ours = membership.as_member().identity.node;
            let others = membership.members();
            let mut members: Vec<MemberView> = others
                .filter(|member| member.identity.node != ours)
                .map(|member| view(membership, member.identity.node, now))
                .chain([view(membership, ours, now)])
                .flatten()
                .collect();
            members.sort_by_key(|member| member.node);
            (members, membership.history().revision())
        })
        .await
    }

    /// Returns all known members including this node, sorted by id.
    pub async fn members(&self) -> Result<Vec<MemberView>, Stopped> {
        Ok(self.members_at().await?.0)
    }

    /// Returns one member.
    #[doc(hidden)]
    pub async fn member(&self, of: NodeId) -> Result<Option<MemberView>, Stopped> {
        self.ask(move |node, now| view(node.membership(), of, now))
            .await
    }

    /// Returns when each of these members has published its name, which is at the end of its start.
    #[doc(hidden)]
    pub async fn name_times(&self, members: Vec<NodeId>) -> Result<Vec<Option<Hlc>>, Stopped> {
        self.ask(move |node, _| {
            members
                .iter()
                .map(|member| named_at(node, *member))
                .collect()
        })
        .await
    }

    /// Returns the live members whose name and labels have arrived, including this node, with the time of each name.
    #[doc(hidden)]
    pub async fn published_members(&self) -> Result<Vec<(MemberView, Name, Labels, Hlc)>, Stopped> {
        self.ask(|node, now| {
            let membership = node.membership();
            let alive = membership
                .alive()
                .chain([membership.as_member().identity.node]);
            let published = alive.filter_map(|member| {
                let (name, labels) = published_labels(node, member)?;
                Some((
                    view(membership, member, now)?,
                    name,
                    labels,
                    named_at(node, member)?,
                ))
            });
            published.collect()
        })
        .await
    }

    /// Returns the live members with their addresses, including this node, sorted by id. Much cheaper than [`Self::members`].
    pub async fn live_members(&self) -> Result<Vec<(NodeId, SocketAddr)>, Stopped> {
        self.ask(|node, _| {
            let states = node.membership().list().into_iter();
            let alive = states.filter(|member| member.state.is_alive());
            let mut alive: Vec<_> = alive
                .map(|member| (member.identity.node, member.identity.addr))
                .collect();
            alive.sort_unstable();
            alive
        })
        .await
    }

    /// Returns the state transitions of a member, oldest first, and the number of older ones that were dropped. `None`
    /// if the member is not known.
    pub async fn member_history(
        &self,
        of: NodeId,
    ) -> Result<Option<(Vec<TransitionView>, u64)>, Stopped> {
        self.ask(move |node, now| {
            let trail = node.membership().history().of(of)?;
            let transitions = trail
                .transitions
                .into_iter()
                .map(|one| with_wall_time(one, now));
            Some((transitions.collect(), trail.dropped))
        })
        .await
    }

    /// Returns at most `limit` state transitions after a revision.
    pub async fn transitions(
        &self,
        after: u64,
        limit: usize,
    ) -> Result<Result<Vec<TransitionView>, TransitionsDropped>, Stopped> {
        self.ask(move |node, now| {
            let revised = node.membership().history().after(after, limit)?.into_iter();
            let views = revised.map(|revised| TransitionView {
                revision: Some(revised.revision),
                ..with_wall_time(revised.transition, now)
            });
            Ok(views.collect())
        })
        .await
    }

    /// Returns a receiver that is notified of each state transition.
    pub fn transitions_changed(&self) -> watch::Receiver<u64> {
        self.transitions.clone()
    }

    /// Returns the settings of the failure detector.
    pub async fn membership(&self) -> Result<MembershipView, Stopped> {
        let view = |node: &mut Node, _| MembershipView {
            config: node.membership().config().clone(),
            tuned: node.membership().size_tuning(),
        };
        self.ask(view).await
    }
}

fn named_at(node: &Node, member: NodeId) -> Option<Hlc> {
    let key = NODES.key(&member);
    let entry = node
        .netdb()
        .get(NetworkId::CLUSTER, NODES.as_str(), key.as_bytes());
    Some(entry?.written)
}

fn view(membership: &Membership, node: NodeId, now: Now) -> Option<MemberView> {
    let us = membership.as_member();
    let ours = us.identity.node == node;
    let (reported, since) = match membership.member(node).filter(|_| !ours) {
        Some(member) => (member.to_update(), member.since),
        None if ours => (us, Instant::default()),
        None => return None,
    };
    Some(MemberView {
        node,
        addr: reported.identity.addr,
        state: reported.state,
        doubted: membership.is_unconfirmed(node),
        since: wall(since, now),
        boot: reported.identity.boot,
        rejoin: reported.identity.rejoin,
        incarnation: reported.incarnation,
        health: membership.health(node),
        last: membership
            .history()
            .last(node)
            .map(|last| with_wall_time(last, now)),
        ours,
    })
}

fn with_wall_time(transition: MemberTransition, now: Now) -> TransitionView {
    TransitionView {
        revision: None,
        transition,
        at: wall(transition.at, now),
    }
}

/// Converts an instant to the wall clock, based on the clock's current setting.
fn wall(at: Instant, now: Now) -> UnixMillis {
    let ago: Duration = now.instant.saturating_duration_since(at);
    let ago = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
    UnixMillis(now.wall.0.saturating_sub(ago))
}
