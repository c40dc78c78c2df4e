//! The members of the cluster with their names and labels: a list, and a stream of changes.

pub mod capabilities;
mod former;
pub mod labels;
pub(crate) mod namesakes;
pub mod removed;
mod watch;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout, timeout_at};
use weft_protocol::{
    membership::{MemberStatus, TransitionCause},
    model::{Labels, Name, NetworkId, NodeId, inserted},
    stale::AwayMember,
    tables::{MEMBERS, NODES},
};
use weft_transport::{MemberView, Stopped, TransitionView};

pub use self::watch::{MemberChanges, MemberLabels, MemberWatchEvent, StateOrLabels};
use crate::{Agent, AgentError, tables::Reply};

/// For how long after a member has come up its entries wait for its name.
const OWNER_NAMED_WITHIN: Duration = Duration::from_secs(1);
/// The same while many nodes start. Their logs then arrive in rounds.
const NAMED_IN_BURST_WITHIN: Duration = Duration::from_secs(30);

/// A member, with the data that it publishes.
#[derive(Clone, Debug)]
pub struct NamedMember {
    /// Its state in the failure detector.
    pub member: MemberView,
    /// Its name; `None` until its record arrives.
    pub name: Option<Name>,
    /// The version of its program.
    pub version: Option<String>,
    /// Its labels, set by its operator.
    pub labels: Labels,
    /// Its optional features.
    pub capabilities: Vec<Name>,
    /// Whether it is the leader.
    pub is_leader: bool,
    /// Whether it is a voter, as far as this node knows.
    pub is_voter: bool,
    /// Its last state change.
    pub last: Option<NamedTransition>,
    /// Its stale entries, if its daemon is away and its endpoints answer.
    pub away: Option<AwayMember>,
}

/// A state change of a member, with node names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedTransition {
    /// The change, its time and its cause.
    pub view: TransitionView,
    /// The member's name, if known.
    pub name: Option<Name>,
    /// The node that reported or detected the change.
    pub by: Option<NodeId>,
    /// The name of that node.
    pub by_name: Option<Name>,
}

/// A member and its recorded state changes.
#[derive(Clone, Debug)]
pub struct MemberWithHistory {
    /// The member.
    pub member: NamedMember,
    /// The recorded state changes, oldest first.
    pub transitions: Vec<NamedTransition>,
    /// Number of older state changes that are no longer recorded.
    pub dropped: u64,
}

/// Keeps what a node knows of itself and of former members, for its next start.
pub trait MemberStore: Send + Sync {
    /// Returns the labels that were set while the node was running.
    fn labels(&self) -> Reply<'_, Labels>;

    fn set_labels(&self, labels: Labels) -> Reply<'_, ()>;

    /// Returns the names of removed members, oldest first. Only a cluster with tokens keeps them.
    fn former_names(&self) -> Reply<'_, Vec<(NodeId, Name)>>;

    fn set_former_names(&self, names: Vec<(NodeId, Name)>) -> Reply<'_, ()>;
}

/// The members and their labels. Clones are cheap.
#[derive(Clone)]
pub struct Members {
    agent: Arc<Agent>,
    store: Arc<dyn MemberStore>,
    /// The labels from the start options.
    configured_labels: Labels,
    /// This node's labels after they were read from the store. Changes need this lock.
    labels: Arc<tokio::sync::Mutex<Option<Labels>>>,
    former: tokio::sync::watch::Sender<former::FormerRecords>,
}

impl Members {
    pub fn new(agent: &Agent, store: Arc<dyn MemberStore>, configured_labels: Labels) -> Self {
        Self {
            agent: Arc::new(agent.clone()),
            store,
            configured_labels,
            labels: Arc::default(),
            former: tokio::sync::watch::Sender::default(),
        }
    }

    /// Lists the members, this node included. None is marked as a leader or a voter.
    pub async fn list(&self) -> Result<Vec<NamedMember>, AgentError> {
        Ok(self.list_at().await?.0)
    }

    /// As [`Self::list`]. During the start, it waits until the names and labels of the live members have arrived.
    pub async fn synced_list(&self) -> Result<Vec<NamedMember>, AgentError> {
        Ok(self.synced_list_at().await?.0)
    }

    async fn synced_list_at(&self) -> Result<(Vec<NamedMember>, u64), AgentError> {
        let handle = &self.agent.handle;
        let deadline = self.agent.readiness.end_of_start();
        if self.agent.has_secret() && Instant::now() < deadline {
            // Without an admission, a new node knows no member before its first sync.
            let synced = timeout_at(deadline, handle.until_complete(NetworkId::CLUSTER));
            synced.await.unwrap_or(Ok(()))?;
        }
        loop {
            let is_starting =
                Instant::now() < deadline && !handle.is_complete(NetworkId::CLUSTER).await?;
            let (members, revision) = self.list_at().await?;
            let unnamed = members.iter().find(|named| {
                is_starting
                    && named.version.is_none()
                    && named.member.state.is_alive()
                    && !named.member.ours
            });
            let Some(member) = unnamed.map(|named| named.member.node) else {
                return Ok((members, revision));
            };
            let arrived = handle.until_record(NODES, member, move |node, now| {
                node.is_complete(now, NetworkId::CLUSTER) || !node.membership().is_alive(member)
            });
            timeout_at(deadline, arrived).await.unwrap_or(Ok(()))?;
        }
    }

    fn list_at(&self) -> BoxFuture<'_, Result<(Vec<NamedMember>, u64), AgentError>> {
        Box::pin(async move {
            let handle = &self.agent.handle;
            let (mut members, revision) = handle.members_at().await?;
            members.retain(|member| {
                member.ours || member.state != MemberStatus::Left || !member.node.is_ephemeral()
            });
            let records = handle.rows(NODES).await?.into_iter();
            let mut versions: BTreeMap<_, _> =
                inserted(records.map(|row| (row.key, row.record.version)));
            let mut labels = self.node_labels().await?;
            if !versions.contains_key(&self.agent.node) {
                labels.insert(self.agent.node, self.labels().await?);
            }
            let mut capabilities = capabilities::of_live_nodes(handle).await?;
            let names = self.names().await?;
            let away = handle.away_members().await?.into_iter();
            let away = away.filter(|member| member.endpoints > 0);
            let away: BTreeMap<_, _> = inserted(away.map(|member| (member.node, member)));
            let views = members.into_iter().map(|member| NamedMember {
                name: (names.get(&member.node).cloned()).or_else(|| self.last_name(member.node)),
                version: versions.remove(&member.node),
                labels: labels.remove(&member.node).unwrap_or_default(),
                capabilities: capabilities.remove(&member.node).unwrap_or_default(),
                is_leader: false,
                is_voter: false,
                last: member.last.map(|last| self.with_name(last, &names)),
                away: away.get(&member.node).copied(),
                member,
            });
            Ok((views.collect(), revision))
        })
    }

    /// Returns the names of the members. The record of a down node is hidden, so its name comes from its admission.
    pub fn names(&self) -> BoxFuture<'_, Result<BTreeMap<NodeId, Name>, Stopped>> {
        Box::pin(async move {
            let mut names = self.agent.registered_names().await?;
            // With a shared secret, a node without a disk is registered under its id.
            names.retain(|node, _| !self.agent.has_secret() || !node.is_ephemeral());
            names.extend(self.agent.node_names().await?);
            Ok(names)
        })
    }

    /// Returns the name of the owner of an entry. It is in another log, so that of a new member may arrive a moment later.
    pub async fn owner_name(&self, owner: NodeId) -> Result<Option<Name>, Stopped> {
        match self.admitted_name(owner) {
            Some(name) => Ok(Some(name)),
            None => self.arriving_name(owner).await,
        }
    }

    fn arriving_name(&self, owner: NodeId) -> BoxFuture<'_, Result<Option<Name>, Stopped>> {
        Box::pin(async move {
            let handle = &self.agent.handle;
            if let Some(member) = handle.member(owner).await? {
                let age = self.agent.clock.now().wall.0.saturating_sub(member.since.0);
                let age = Duration::from_millis(age);
                for (limit, only_in_burst) in
                    [(OWNER_NAMED_WITHIN, false), (NAMED_IN_BURST_WITHIN, true)]
                {
                    if age < limit {
                        let arrived = handle.until_record(NODES, owner, move |node, _| {
                            !node.membership().is_alive(owner)
                                || (only_in_burst && !node.netdb().has_start_burst())
                        });
                        timeout(limit - age, arrived).await.unwrap_or(Ok(()))?;
                    }
                }
            }
            let published = handle.record(NODES, owner).await?;
            Ok(published
                .map(|record| record.name)
                .or_else(|| self.last_name(owner)))
        })
    }

    /// Adds the names of their members and reporters to state changes.
    pub async fn named(
        &self,
        transitions: Vec<TransitionView>,
    ) -> Result<Vec<NamedTransition>, Stopped> {
        let nodes = transitions.iter().flat_map(|view| {
            let node = view.transition.identity.node;
            self.reporter(view).into_iter().chain([node])
        });
        let mut nodes: Vec<NodeId> = nodes.collect();
        let published = self.agent.handle.records(NODES, &nodes).await?.into_iter();
        let mut names: BTreeMap<_, _> = published.map(|(node, it)| (node, it.name)).collect();
        nodes.retain(|node| !names.contains_key(node));
        if !nodes.is_empty() {
            let admitted = self
                .agent
                .handle
                .records(MEMBERS, &nodes)
                .await?
                .into_iter();
            names.extend(admitted.map(|(node, it)| (node, it.name)));
        }
        nodes.retain(|node| !names.contains_key(node));
        names.extend(
            nodes
                .iter()
                .filter_map(|node| Some((*node, self.last_name(*node)?))),
        );
        let named = transitions.into_iter();
        Ok(named.map(|view| self.with_name(view, &names)).collect())
    }

    fn with_name(&self, view: TransitionView, names: &BTreeMap<NodeId, Name>) -> NamedTransition {
        let (node, by) = (view.transition.identity.node, self.reporter(&view));
        NamedTransition {
            view,
            name: names.get(&node).cloned(),
            by,
            by_name: by.and_then(|by| names.get(&by).cloned()),
        }
    }

    /// Returns the node that reported or detected a change.
    fn reporter(&self, view: &TransitionView) -> Option<NodeId> {
        match view.transition.cause {
            TransitionCause::SelfReport => Some(view.transition.identity.node),
            TransitionCause::Update(by) => Some(by),
            TransitionCause::DownClaim(by) | TransitionCause::PeerReport(by) => by,
            TransitionCause::ProbeFailed { .. } | TransitionCause::NotRefuted => {
                Some(self.agent.node)
            }
            TransitionCause::Started
            | TransitionCause::MemberList
            | TransitionCause::Removed
            | TransitionCause::Expired => None,
        }
    }
}
