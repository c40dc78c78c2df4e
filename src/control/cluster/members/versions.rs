//! The versions of Raft actions that the members can read, and the report of the members to Raft.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use weft_state::{
    allocator::ACTIONS_VERSION,
    model::{Name, NodeId},
    tables::{CAPABILITIES, LABELS, PATHS},
};
use weft_transport::{Stopped, clock::next_tick};

use super::MemberDirectory;
use crate::ControllerError;

/// Label of nodes that can fail together. The voters are distributed over zones.
const ZONE: &str = "zone";
/// Interval at which Raft receives the list of live members.
const MEMBERS_EVERY: Duration = Duration::from_millis(500);
/// The version of actions that release 0.1.0 reads. It is assumed for voters that have been down since this node started.
const OLDEST_ACTIONS: u8 = 4;
/// Prefix of the capability with the newest supported version of [actions](weft_state::allocator::Action::version).
const READS_ACTIONS: &str = "actions.";

/// Returns the capability to read all actions of this version.
pub fn reads_actions() -> Name {
    let word = format!("{READS_ACTIONS}{ACTIONS_VERSION}");
    Name::new(&word).expect("letters and a number are a name")
}

/// Returns the release that a node runs. Release 0.2.0 publishes the version 0.1.0, but reads newer actions.
pub(super) fn release(published: &str, capabilities: &[Name]) -> String {
    match published == "0.1.0" && actions_version(capabilities) > OLDEST_ACTIONS {
        true => "0.2.0".to_owned(),
        false => published.to_owned(),
    }
}

/// Returns the newest version of actions that a node can decode. Nodes without this capability support version 3.
pub(crate) fn actions_version(capabilities: &[Name]) -> u8 {
    let mut names = capabilities.iter();
    let version = names.find_map(|name| name.as_str().strip_prefix(READS_ACTIONS)?.parse().ok());
    version.unwrap_or(3)
}

impl MemberDirectory {
    /// Returns an error if a live node does not read actions of this version.
    #[doc(hidden)]
    pub async fn check_versions(&self, version: u8) -> Result<(), ControllerError> {
        let versions = self.actions_versions().await?;
        match versions.into_iter().find(|(_, reads)| *reads < version) {
            Some((node, _)) => Err(ControllerError::Older(node.into())),
            None => Ok(()),
        }
    }

    /// Returns an error if a live node lacks a capability.
    #[doc(hidden)]
    pub async fn check_capability(&self, capability: &str) -> Result<(), ControllerError> {
        let mut nodes = self.context.node_capabilities().await?.into_iter();
        match nodes.find(|(_, has)| has.iter().all(|name| name.as_str() != capability)) {
            Some((node, _)) => Err(ControllerError::Older(node.into())),
            None => Ok(()),
        }
    }

    /// Returns the newest version of actions that each live node can decode.
    pub(crate) async fn actions_versions(&self) -> Result<BTreeMap<NodeId, u8>, ControllerError> {
        let announced = self.context.node_capabilities().await?.into_iter();
        Ok(announced
            .map(|(node, capabilities)| (node, actions_version(&capabilities)))
            .collect())
    }

    /// Sends Raft the live members, with their zones, paths and versions.
    pub(crate) async fn report_members(self) -> Result<(), Stopped> {
        let mut changed = self.handle.members_changed();
        changed.mark_changed();
        let mut labels = self.handle.watch_table(LABELS);
        let mut capabilities = self.handle.watch_table(CAPABILITIES);
        let mut paths = self.handle.watch_table(PATHS);
        let mut behind_nat = BTreeMap::new();
        let (mut zones, mut published) = (BTreeMap::new(), BTreeMap::new());
        let (mut alive, mut versions) = (Vec::new(), BTreeMap::new());
        let mut tick = pin!(next_tick(MEMBERS_EVERY));
        let mut leadership = self.raft.leadership();
        loop {
            // Most nodes of a large cluster have never received the Raft log, and need only the live members.
            let has_log = leadership.borrow_and_update().term > 0;
            tokio::select! {
                biased;
                () = &mut tick, if has_log => tick.set(next_tick(MEMBERS_EVERY)),
                Ok(()) = leadership.changed(), if !has_log => continue,
                event = labels.next() => {
                    event?.apply(&mut zones, |it| Some(it.labels.get(ZONE)?.to_owned()));
                    continue;
                }
                event = paths.next() => {
                    event?.apply(&mut behind_nat, |record| (!record.is_reached_by_all).then_some(()));
                    self.raft.set_behind_nat(behind_nat.keys().copied());
                    continue;
                }
                event = capabilities.next() => {
                    event?.apply(&mut published, |it| Some(actions_version(&it.capabilities)));
                    // Until its version is known, a voter counts as the oldest: a leader that has just started would reject requests.
                    let is_new = |it| published.get(it).is_some_and(|new| versions.get(it) != Some(new));
                    if !self.raft.status().voters.iter().any(is_new) {
                        continue;
                    }
                }
                seen = changed.changed() => {
                    seen.map_err(|_closed| Stopped)?;
                    let members = self.handle.live_members().await?.into_iter();
                    alive = members.map(|(node, _)| node).collect();
                }
            }
            // Use the admitted members: a leader that has just started has not discovered the others yet.
            let raft = &self.raft;
            let all: Vec<NodeId> = raft.read(|state| state.members().keys().copied().collect());
            // With a shared secret, a member without a disk never receives the Raft log.
            let may_vote = |node: &&NodeId| self.context.has_tokens() || !node.is_ephemeral();
            let candidates: Vec<NodeId> = all.iter().filter(may_vote).copied().collect();
            raft.set_members(&alive, &candidates, &zones);
            // A voter that is down may return with the program that it had before.
            versions.extend(&published);
            // A node that starts the allocator votes before it is a member.
            versions
                .retain(|node, _| *node == self.context.node() || all.binary_search(node).is_ok());
            for voter in raft.status().voters {
                versions.entry(voter).or_insert(OLDEST_ACTIONS);
            }
            raft.set_versions(versions.clone());
        }
    }
}
