//! Cluster members: list, history with reasons, and a stream of changes.

mod firewall;
mod former;
mod labels;
mod leader;
pub(super) mod namesakes;
pub(super) mod paths;
pub(super) mod reachability;
pub(super) mod versions;
pub(super) mod voters;
pub(super) mod watch;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use weft_core::{
    membership::{MemberStatus, TransitionCause},
    model::{Labels, Name, NetworkId, NodeId},
    tables::{MEMBERS, NODES},
};
use weft_raft::Raft;
use weft_transport as runtime;
use weft_transport::{Handle, MembershipView};

use super::{
    Context, ControllerError, Dependencies, NamedMember, context::local_store::LocalStore,
    view::NamedTransition,
};

/// Interval of the check while a request waits for the records of a member.
const CHECK_EVERY: Duration = Duration::from_millis(20);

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

/// The members, their labels and their votes.
#[derive(Clone)]
pub struct MemberDirectory {
    context: Context,
    handle: Handle,
    raft: Raft,
    store: LocalStore,
    /// The labels from the start options.
    configured_labels: Labels,
    capabilities: Arc<[Name]>,
    /// This node's labels after they were read from disk. Changes need this lock.
    labels: Arc<tokio::sync::Mutex<Option<Labels>>>,
    former: tokio::sync::watch::Sender<former::FormerRecords>,
    pub(super) namesakes: Arc<namesakes::Namesakes>,
    _path_faults: Arc<paths::PathFaults>,
}

impl MemberDirectory {
    pub(super) fn new(parts: &Dependencies, context: &Context) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            store: LocalStore::new(&parts.store),
            configured_labels: parts.labels.clone(),
            capabilities: parts.capabilities.as_slice().into(),
            labels: Arc::default(),
            former: tokio::sync::watch::Sender::default(),
            namesakes: context.faults().register(namesakes::Namesakes::new(parts)),
            _path_faults: (context.faults()).register(paths::PathFaults {
                handle: parts.handle.clone(),
            }),
        }
    }

    /// Lists the members, this node included.
    pub async fn list(&self) -> Result<Vec<NamedMember>, ControllerError> {
        Ok(self.list_at().await?.0)
    }

    /// As [`Self::list`]. During the start, it waits until the names and labels of the live members have arrived.
    #[doc(hidden)]
    pub async fn synced_list(&self) -> Result<Vec<NamedMember>, ControllerError> {
        Ok(self.synced_list_at().await?.0)
    }

    async fn synced_list_at(&self) -> Result<(Vec<NamedMember>, u64), ControllerError> {
        let lacks_record = |named: &NamedMember| {
            named.version.is_none() && named.member.state.is_alive() && !named.member.ours
        };
        loop {
            let readiness = self.context.readiness();
            let is_starting = readiness.is_starting(NetworkId::CLUSTER).await?;
            let (members, revision) = self.list_at().await?;
            // Without an admission, a new node knows no member before its first sync.
            if !is_starting || (self.context.has_tokens() && !members.iter().any(lacks_record)) {
                return Ok((members, revision));
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    async fn list_at(&self) -> Result<(Vec<NamedMember>, u64), ControllerError> {
        let (mut members, revision) = self.handle.members_at().await?;
        members.retain(|member| {
            member.ours || member.state != MemberStatus::Left || !member.node.is_ephemeral()
        });
        let records = self.context.node_records().await?;
        let mut labels = self.node_labels().await?;
        if !records.contains_key(&self.context.node()) {
            labels.insert(self.context.node(), self.labels().await?);
        }
        let mut capabilities = self.node_capabilities().await?;
        let names = self.member_names().await?;
        let away = self.handle.away_members().await?.into_iter();
        let away = away.filter(|it| it.endpoints > 0).map(|it| (it.node, it));
        let away: BTreeMap<NodeId, _> = away.collect();
        let (leader, raft) = (self.raft.leader(), self.raft.status());
        let views = members.into_iter().map(|member| NamedMember {
            name: (names.get(&member.node).cloned()).or_else(|| self.last_name(member.node)),
            version: records.get(&member.node).map(|record| {
                let capabilities = capabilities.get(&member.node);
                versions::release(&record.version, capabilities.map_or(&[], Vec::as_slice))
            }),
            labels: labels.remove(&member.node).unwrap_or_default(),
            capabilities: capabilities.remove(&member.node).unwrap_or_default(),
            is_leader: leader == Some(member.node),
            is_voter: raft.voters.contains(&member.node),
            last: member.last.map(|last| self.with_name(last, &names)),
            away: away.get(&member.node).copied(),
            member,
        });
        Ok((views.collect(), revision))
    }

    /// Returns a member and its state changes.
    pub async fn history(&self, which: &str) -> Result<MemberWithHistory, ControllerError> {
        let id: Option<NodeId> = which.parse().ok();
        let is_it = |view: &NamedMember| {
            let name = view.name.as_ref();
            name.is_some_and(|name| name.as_str() == which) || Some(view.member.node) == id
        };
        let unknown = || ControllerError::NoSuchMember(which.to_owned());
        let members = self.list().await?;
        // If a name was reused, prefer the current member, and else the one that was removed last.
        let current = self.member_names().await?;
        let rank =
            |view: &&NamedMember| (current.contains_key(&view.member.node), view.member.since);
        let found = members.iter().filter(|view| is_it(view)).max_by_key(rank);
        let member = found.cloned().ok_or_else(unknown)?;
        let trail = self.handle.member_history(member.member.node).await?;
        let (transitions, dropped) = trail.ok_or_else(unknown)?;
        Ok(MemberWithHistory {
            member,
            transitions: self.named(transitions).await?,
            dropped,
        })
    }

    /// Returns the settings and statistics of the failure detector.
    pub async fn settings(&self) -> Result<MembershipView, ControllerError> {
        Ok(self.handle.membership().await?)
    }

    /// Returns the names of the members. The record of a down node is hidden, so its name comes from its admission.
    async fn member_names(&self) -> Result<BTreeMap<NodeId, Name>, ControllerError> {
        let mut names = self.context.registered_names().await?;
        // With a shared secret, a node without a disk is registered under its id.
        names.retain(|node, _| self.context.has_tokens() || !node.is_ephemeral());
        names.extend(self.context.node_names().await?);
        Ok(names)
    }

    async fn named(
        &self,
        transitions: Vec<runtime::TransitionView>,
    ) -> Result<Vec<NamedTransition>, ControllerError> {
        let nodes = transitions.iter().flat_map(|view| {
            let node = view.transition.identity.node;
            self.reporter(view).into_iter().chain([node])
        });
        let mut nodes: Vec<NodeId> = nodes.collect();
        let published = self.handle.records(NODES, &nodes).await?.into_iter();
        let mut names: BTreeMap<_, _> = published.map(|(node, it)| (node, it.name)).collect();
        nodes.retain(|node| !names.contains_key(node));
        if !nodes.is_empty() {
            let admitted = self.handle.records(MEMBERS, &nodes).await?.into_iter();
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

    fn with_name(
        &self,
        view: runtime::TransitionView,
        names: &BTreeMap<NodeId, Name>,
    ) -> NamedTransition {
        let (node, by) = (view.transition.identity.node, self.reporter(&view));
        NamedTransition {
            view,
            name: names.get(&node).cloned(),
            by,
            by_name: by.and_then(|by| names.get(&by).cloned()),
        }
    }

    /// Returns the node that reported or detected a change.
    fn reporter(&self, view: &runtime::TransitionView) -> Option<NodeId> {
        match view.transition.cause {
            TransitionCause::SelfReport => Some(view.transition.identity.node),
            TransitionCause::Update(by) => Some(by),
            TransitionCause::DownClaim(by) | TransitionCause::PeerReport(by) => by,
            TransitionCause::ProbeFailed { .. } | TransitionCause::NotRefuted => {
                Some(self.context.node())
            }
            TransitionCause::Started
            | TransitionCause::MemberList
            | TransitionCause::Removed
            | TransitionCause::Expired => None,
        }
    }
}
