//! What a node needs for its next job: a leader, a free address, its data file and its sockets.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::timeout;
use weft_cluster::{BlockUsage, ControllerError, SubnetUsage, ipam::NetworkIpam};
use weft_core::{
    diagnosis::{Check, Finding, absence},
    model::Name,
};

use super::{calls::AskedMembers, node::NodeDoctor};
use crate::StatusView;

/// Time limit for the answer of the leader. Overload extends it.
const LEADER_WITHIN: Duration = Duration::from_secs(3);

impl NodeDoctor {
    /// Returns the problem if this node knows a leader that does not confirm its majority.
    pub(super) async fn leader_finding(&self) -> Result<Option<Finding>, ControllerError> {
        let limit = LEADER_WITHIN * self.handle.slowdown().await?;
        let late = |_elapsed| Ok(Some("the leader does not answer in time".to_owned()));
        let problem = timeout(limit, self.health.check_leader())
            .await
            .unwrap_or_else(late)?;
        Ok(problem.map(|text| Check::Leader.problem(text)))
    }

    /// Returns the networks in which no endpoint can be created.
    pub(super) async fn address_findings(
        &self,
        members: &AskedMembers,
    ) -> Result<Vec<Finding>, ControllerError> {
        let mut networks = self.context.network_list().await?;
        networks.retain(|network| NetworkIpam::of(network).is_none());
        let mut free = BTreeMap::<(Name, bool), u64>::new();
        for usage in self.networks.ipam().await? {
            if networks.iter().any(|network| network.id == usage.network) {
                let sum = free
                    .entry((usage.name.clone(), usage.subnet.0.addr().is_ipv6()))
                    .or_default();
                *sum = sum.saturating_add(free_addresses(&usage, members));
            }
        }
        let full = free.into_iter().filter(|(_, free)| *free == 0);
        let findings = full.map(|((network, is_v6), _)| {
            let version = if is_v6 { 6 } else { 4 };
            Check::Limits.problem(format!(
                "network {network} has no free IPv{version} address, so no container can start in it: remove endpoints, or use a network with a larger subnet; `weft ipam status` shows the usage"
            ))
        });
        Ok(findings.collect())
    }

    /// Returns the files that another program has removed or replaced.
    pub(super) async fn file_findings(&self) -> Result<Vec<Finding>, ControllerError> {
        let sockets = self.sockets.get().cloned().unwrap_or_default();
        let checked = self.store.access(move |store| {
            let file = store.path().display();
            let is_lost = matches!(store.path().try_exists(), Ok(false)) || store.is_copy()?;
            let data = (is_lost && store.directory().is_some()).then(|| {
                Check::Disk.problem(format!(
                    "the data file {file} was removed or replaced, so the next start loses the state of this node: run `weft leave`, and join again"
                ))
            });
            let missing = sockets.iter().filter(|socket| matches!(socket.try_exists(), Ok(false)));
            let missing = missing.map(|socket| {
                let socket = socket.display();
                Check::State.problem(format!("the socket {socket} was removed, so no container can start: restart the daemon"))
            });
            Ok(data.into_iter().chain(missing).collect())
        });
        checked.await
    }
}

/// Returns the problem of a node without a leader.
pub(super) fn missing_leader(view: &StatusView, members: &AskedMembers) -> Finding {
    let others = view.raft.voters.iter().filter(|voter| **voter != view.node);
    let missing = others
        .filter_map(|voter| members.get(voter))
        .filter(|voter| !voter.is_alive());
    let missing: Vec<Name> = missing.map(|voter| voter.name.clone()).collect();
    absence::without_leader(view.raft.voters.len(), &missing)
}

/// The addresses of services, and those that are leased to a node that is down, are not available.
fn free_addresses(usage: &SubnetUsage, members: &AskedMembers) -> u64 {
    let is_available = |block: &&BlockUsage| {
        block
            .node
            .and_then(|node| members.get(&node))
            .is_some_and(|member| member.is_alive())
    };
    let blocked = usage.blocks.iter().filter(|block| !is_available(block));
    let unused = blocked.map(|block| block.capacity.saturating_sub(block.in_use));
    unused.fold(
        usage.capacity.saturating_sub(usage.in_use),
        u64::saturating_sub,
    )
}
