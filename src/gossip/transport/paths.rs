//! Access to the [paths](crate::core::paths) of the node.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use tokio::sync::watch;

use super::{
    event_loop::EventLoop,
    handle::{Handle, LoopCommand, Stopped},
};
use crate::core::{
    model::NodeId,
    paths::WireguardRecord,
    paths::{PathHistory, PathPlan, PathSettings, PathsView},
};

#[doc(hidden)]
impl Handle {
    /// Lets the node use tunnels. Returns the first plan, which continues the `earlier` one.
    pub async fn enable_paths(
        &self,
        settings: PathSettings,
        earlier: PathPlan,
    ) -> Result<PathPlan, Stopped> {
        self.send(LoopCommand::ServePaths(EventLoop::flush_paths))
            .await?;
        self.ask(move |node, now| {
            node.enable_paths(now, settings, earlier);
            node.paths().plan()
        })
        .await
    }

    /// Returns the current plan, and its later changes.
    pub fn path_plan(&self) -> watch::Receiver<Arc<PathPlan>> {
        self.plan.clone()
    }

    /// Returns the paths to the members.
    pub async fn paths(&self) -> Result<PathsView, Stopped> {
        self.ask(|node, now| node.paths().view(now.instant, node.membership()))
            .await
    }

    /// Continues with what earlier runs have learnt about the pairs.
    pub async fn restore_path_history(&self, history: PathHistory) -> Result<(), Stopped> {
        self.send(LoopCommand::ServePaths(EventLoop::flush_paths))
            .await?;
        self.ask(move |node, _| node.restore_path_history(&history))
            .await
    }

    /// Returns the lasting results of the pairs, and their later changes.
    pub fn path_history(&self) -> watch::Receiver<PathHistory> {
        self.path_history.clone()
    }

    /// Returns the addresses at which members have called or seen this node, and their later changes.
    pub fn observed_addresses(&self) -> watch::Receiver<BTreeSet<SocketAddr>> {
        self.observed.clone()
    }

    /// Replaces the public addresses that a member lists.
    pub async fn set_listed_addresses(
        &self,
        of: NodeId,
        addresses: Vec<SocketAddr>,
    ) -> Result<(), Stopped> {
        self.ask(move |node, now| node.set_listed_addresses(now, of, addresses))
            .await
    }

    /// Reports a member whose connections to this node a firewall refuses.
    pub async fn report_firewall(&self, member: NodeId) -> Result<(), Stopped> {
        self.ask(move |node, now| node.handle_firewall(now, member))
            .await
    }

    /// Replaces the public keys that the node sends to the members with a tunnel.
    pub async fn set_wireguard_keys(&self, keys: WireguardRecord) -> Result<(), Stopped> {
        self.ask(move |node, now| node.set_wireguard_keys(now, keys))
            .await
    }

    /// Adds an address at which a member was reached, although it may advertise another one.
    pub async fn add_member_address(&self, of: NodeId, address: SocketAddr) -> Result<(), Stopped> {
        self.ask(move |node, now| node.add_member_address(now, of, address))
            .await
    }

    /// Finds a path to a member that does not reach this node.
    pub async fn check_path(&self, to: NodeId) -> Result<(), Stopped> {
        self.ask(move |node, now| node.check_path(now, to)).await
    }

    /// Reports a connection to a member that has failed.
    pub fn report_unreachable(&self, member: NodeId) {
        let report = LoopCommand::Do(Box::new(move |node, now| {
            node.handle_unreachable(now, member);
        }));
        // If the queue is full, the next failure is reported.
        let _ = self.commands.try_send(report);
    }

    /// Answers the call with which a member checks its path. `None` if the request is none, or if the node cannot use tunnels.
    pub async fn answer_path_call(
        &self,
        from: NodeId,
        source: SocketAddr,
        request: Bytes,
    ) -> Result<Option<Vec<u8>>, Stopped> {
        self.ask(move |node, now| node.answer_path_call(now, from, source, &request))
            .await
    }
}
