//! Cluster members: list, history with reasons, and a stream of changes.

pub mod firewall;
mod leader;
pub mod paths;
pub mod versions;
pub mod voters;
pub mod watch;

use std::{collections::BTreeMap, sync::Arc};

use weft_agent::members::{MemberWithHistory, Members};
use weft_raft::Raft;
use weft_state::model::{LabelChange, Labels, Name, NodeId};
use weft_transport::{Handle, MembershipView};

use super::{
    Context, ControllerError, Dependencies, NamedMember, context::local_store::LocalStore,
};

/// The members, their labels and their votes.
#[derive(Clone)]
pub struct MemberDirectory {
    context: Context,
    handle: Handle,
    raft: Raft,
    store: LocalStore,
    members: Members,
    capabilities: Arc<[Name]>,
    _path_faults: Arc<paths::PathFaults>,
}

impl MemberDirectory {
    pub(super) fn new(parts: &Dependencies, context: &Context) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            store: LocalStore::new(&parts.store),
            members: Members::new(
                context.agent(),
                Arc::new(LocalStore::new(&parts.store)),
                parts.labels.clone(),
            ),
            capabilities: parts.capabilities.as_slice().into(),
            _path_faults: (context.faults()).register(paths::PathFaults {
                handle: parts.handle.clone(),
            }),
        }
    }

    /// Returns the part that all kinds of nodes share.
    #[doc(hidden)]
    pub fn shared(&self) -> &Members {
        &self.members
    }

    /// Lists the members, this node included.
    pub async fn list(&self) -> Result<Vec<NamedMember>, ControllerError> {
        Ok(self.with_roles(self.members.list().await?))
    }

    /// As [`Self::list`]. During the start, it waits until the names and labels of the live members have arrived.
    #[doc(hidden)]
    pub async fn synced_list(&self) -> Result<Vec<NamedMember>, ControllerError> {
        Ok(self.with_roles(self.members.synced_list().await?))
    }

    /// Adds what only Raft knows of the members.
    fn with_roles(&self, mut members: Vec<NamedMember>) -> Vec<NamedMember> {
        let leader = self.raft.leader();
        let voters = self.raft.status().voters;
        for named in &mut members {
            named.is_leader = leader == Some(named.member.node);
            named.is_voter = voters.contains(&named.member.node);
            if let Some(version) = &mut named.version {
                *version = versions::release(version, &named.capabilities);
            }
        }
        members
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
        let current = self.members.names().await?;
        let rank =
            |view: &&NamedMember| (current.contains_key(&view.member.node), view.member.since);
        let found = members.iter().filter(|view| is_it(view)).max_by_key(rank);
        let member = found.cloned().ok_or_else(unknown)?;
        let trail = self.handle.member_history(member.member.node).await?;
        let (transitions, dropped) = trail.ok_or_else(unknown)?;
        Ok(MemberWithHistory {
            member,
            transitions: self.members.named(transitions).await?,
            dropped,
        })
    }

    /// Returns the settings and statistics of the failure detector.
    pub async fn settings(&self) -> Result<MembershipView, ControllerError> {
        Ok(self.handle.membership().await?)
    }

    /// Returns the labels of this node.
    pub async fn labels(&self) -> Result<Labels, ControllerError> {
        Ok(self.members.labels().await?)
    }

    /// Returns the labels of all live nodes that have any, including this one.
    pub async fn node_labels(&self) -> Result<BTreeMap<NodeId, Labels>, ControllerError> {
        Ok(self.members.node_labels().await?)
    }

    /// Changes labels of this node in the given order, all or none. Returns the new labels.
    pub async fn change_labels(
        &self,
        changes: Vec<LabelChange>,
    ) -> Result<Labels, ControllerError> {
        Ok(self.members.change_labels(changes).await?)
    }

    /// Publishes the name, the labels and the capabilities of this node, which makes it ready.
    pub(crate) async fn publish_start(&self) -> Result<(), ControllerError> {
        Ok(self
            .members
            .publish_start(self.capabilities.to_vec())
            .await?)
    }
}
