//! The members of the cluster, and their watch.

use std::{collections::BTreeMap, convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use tokio::time::{Instant, timeout_at};
use weft_agent::{
    AgentError, RunningNode,
    members::{MemberWatchEvent, NamedMember, NamedTransition, StateOrLabels},
};
use weft_protocol::{
    membership::MemberStatus,
    model::{Hlc, Labels, Name, NodeId},
    tables::NODES,
};
use weft_transport::MemberView;

use crate::{retries::WatchRetries, runtime::NodeRuntime, watch::WatchSender};

/// How long a list or a watch waits for the labels of a member that has just come up.
const LABELS_WITHIN: Duration = Duration::from_secs(2);

/// A node of the cluster.
///
/// ```no_run
/// # async fn example(node: weft_gossip::Node) -> Result<(), weft_gossip::Error> {
/// for member in node.members().await? {
///     println!("{} at {}, zone {:?}", member.name, member.address, member.labels.get("zone"));
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Eq, Debug)]
#[non_exhaustive]
pub struct Member {
    /// Its id, which no other node ever has.
    pub id: NodeId,
    /// Its name, or its id as text while the name has not arrived.
    pub name: String,
    /// The address of its gossip.
    pub address: SocketAddr,
    /// Its state, as this node sees it.
    pub state: MemberState,
    /// Its labels, which arrive with its name. For a member that is not alive, a watch has the last ones and a list has none.
    pub labels: BTreeMap<String, String>,
    /// The smoothed round-trip time of this node's probes, when the member was listed or reported. It is `None` for this node, and until
    /// the first probe, which takes up to a second for each member of the cluster. Comparisons ignore it, so its change is no event.
    pub rtt: Option<Duration>,
    /// Orders the members that have one name.
    pub(crate) named_at: Option<Hlc>,
}

impl PartialEq for Member {
    fn eq(&self, other: &Self) -> bool {
        (self.id, &self.name, self.address, self.state, &self.labels)
            == (
                other.id,
                &other.name,
                other.address,
                other.state,
                &other.labels,
            )
    }
}

/// Whether a member works.
///
/// ```no_run
/// # async fn example(node: weft_gossip::Node) -> Result<(), weft_gossip::Error> {
/// let mut members = node.members().await?;
/// members.retain(|member| member.state == weft_gossip::MemberState::Alive);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberState {
    /// It answers, and its entries are visible.
    Alive,
    /// It has failed or is unreachable, and may return.
    Down,
    /// It has left, was removed, or was down for ten minutes. Only a watch reports this. It is the last state, unless a member that
    /// was cut off for so long returns.
    Left,
}

impl Member {
    fn new(
        id: NodeId,
        name: Option<Name>,
        address: SocketAddr,
        state: Option<MemberStatus>,
    ) -> Self {
        let state = match state {
            Some(MemberStatus::Alive | MemberStatus::Suspect) => MemberState::Alive,
            Some(MemberStatus::Down) => MemberState::Down,
            Some(MemberStatus::Left) | None => MemberState::Left,
        };
        let name = name.map_or_else(|| id.to_string(), |name| name.to_string());
        Self {
            id,
            name,
            address,
            state,
            labels: BTreeMap::new(),
            rtt: None,
            named_at: None,
        }
    }

    pub(crate) fn of(view: &MemberView, name: Option<Name>, labels: &Labels) -> Self {
        Self {
            labels: to_map(labels),
            rtt: view.health.rtt,
            ..Self::new(view.node, name, view.addr, Some(view.state))
        }
    }

    fn with_record(self, name: &Name, labels: &Labels) -> Self {
        Self {
            name: name.to_string(),
            labels: to_map(labels),
            ..self
        }
    }

    /// Adds what comparisons ignore.
    async fn with_details(self, node: &RunningNode) -> Result<Self, AgentError> {
        let handle = &node.agent.handle;
        let view = handle.member(self.id).await?;
        Ok(Self {
            named_at: handle.name_times(vec![self.id]).await?.pop().flatten(),
            rtt: view.and_then(|view| view.health.rtt),
            ..self
        })
    }

    /// Adds the labels of a live member, which arrive shortly after its first datagram.
    async fn complete(self, node: &RunningNode, deadline: Instant) -> Result<Self, AgentError> {
        let handle = &node.agent.handle;
        let id = self.id;
        let mut published = handle.published_labels(id).await?;
        if published.is_none() && self.state == MemberState::Alive {
            let arrived =
                handle.until_record(NODES, id, move |own, _| !own.membership().is_alive(id));
            timeout_at(deadline, arrived).await.unwrap_or(Ok(()))?;
            published = handle.published_labels(id).await?;
        }
        Ok(match published {
            Some((name, labels)) => self.with_record(&name, &labels),
            None => self,
        })
    }
}

fn to_map(labels: &Labels) -> BTreeMap<String, String> {
    labels
        .iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

pub(crate) async fn list(node: Arc<RunningNode>) -> Result<Vec<Member>, AgentError> {
    convert(&node, node.members.synced_list().await?).await
}

async fn convert(node: &RunningNode, listed: Vec<NamedMember>) -> Result<Vec<Member>, AgentError> {
    let deadline = Instant::now() + LABELS_WITHIN;
    let mut members = Vec::new();
    for named in listed
        .into_iter()
        .filter(|named| named.member.state != MemberStatus::Left)
    {
        let mut member = Member::of(&named.member, named.name, &named.labels);
        if named.version.is_none() {
            member = member.complete(node, deadline).await?;
        }
        members.push(member);
    }
    let times = node
        .agent
        .handle
        .name_times(members.iter().map(|member| member.id).collect())
        .await?;
    for (member, named_at) in members.iter_mut().zip(times) {
        member.named_at = named_at;
    }
    Ok(members)
}

/// Feeds a watch, also across restarts of the node.
pub(crate) async fn follow(runtime: NodeRuntime, sender: WatchSender<Member>) {
    let mut reported = ReportedMembers {
        members: BTreeMap::new(),
        sender,
    };
    let mut retries = WatchRetries::new("the members".to_owned());
    loop {
        let node = runtime.until_running().await;
        let Err(error) = reported.follow(&node, &mut retries).await;
        retries.wait(&runtime, node, &error).await;
    }
}

/// The members as the reader of a watch knows them.
struct ReportedMembers {
    members: BTreeMap<NodeId, Member>,
    sender: WatchSender<Member>,
}

impl ReportedMembers {
    async fn follow(
        &mut self,
        node: &RunningNode,
        retries: &mut WatchRetries,
    ) -> Result<Infallible, AgentError> {
        if !self.members.is_empty() {
            // After a new start of the node, a member that is still missing in the list would be reported as left.
            node.members.synced_list().await?;
        }
        let mut watch = node.members.watch(None);
        watch.request_labels();
        loop {
            match watch.next().await? {
                StateOrLabels::State(event) => match *event {
                    MemberWatchEvent::Members { members, .. } => {
                        let members = convert(node, members).await?;
                        retries.reset();
                        self.replace(members).await;
                    }
                    MemberWatchEvent::Transition(named) => {
                        self.handle_transition(node, named).await?;
                    }
                    // A list follows.
                    MemberWatchEvent::Lagged => {}
                },
                StateOrLabels::Labels(changed) => {
                    if let Some(known) = self.members.get(&changed.node) {
                        let member = known.clone().with_record(&changed.name, &changed.labels);
                        self.report(member.with_details(node).await?).await;
                    }
                }
            }
        }
    }

    async fn handle_transition(
        &mut self,
        node: &RunningNode,
        named: NamedTransition,
    ) -> Result<(), AgentError> {
        let transition = named.view.transition;
        let mut member = Member::new(
            transition.identity.node,
            named.name,
            transition.identity.addr,
            transition.state,
        );
        if let Some(known) = self.members.get(&member.id) {
            member.labels.clone_from(&known.labels);
        }
        // A slow reader does not wait for members that have gone again.
        let age = Duration::from_millis(
            node.agent
                .clock
                .now()
                .wall
                .0
                .saturating_sub(named.view.at.0),
        );
        let deadline = Instant::now() + LABELS_WITHIN.saturating_sub(age);
        let member = member.complete(node, deadline).await?;
        self.report(member.with_details(node).await?).await;
        Ok(())
    }

    async fn replace(&mut self, members: Vec<Member>) {
        let mut gone = self.members.clone();
        for member in &members {
            gone.remove(&member.id);
        }
        let gone = Vec::from_iter(gone.into_values().map(|member| Member {
            state: MemberState::Left,
            ..member
        }));
        for member in gone.into_iter().chain(members) {
            self.report(member).await;
        }
    }

    async fn report(&mut self, mut member: Member) {
        let known = self.members.remove(&member.id);
        if let Some(known) = known.clone().filter(|_| member.state != MemberState::Alive) {
            member = Member {
                state: member.state,
                ..known
            };
        }
        if member.state != MemberState::Left {
            self.members.insert(member.id, member.clone());
        }
        if known.as_ref() != self.members.get(&member.id) {
            self.sender.send(member).await;
        }
    }
}
