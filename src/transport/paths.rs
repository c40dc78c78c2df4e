//! Access to the [paths](crate::core::paths) of the node.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use tokio::sync::watch;

use super::handle::{Handle, LoopCommand, Stopped};
use crate::core::{
    model::NodeId,
    overlay::WireguardRecord,
    paths::{DirectPairs, PathPlan, PathSettings, PathsView},
};

#[doc(hidden)]
impl Handle {
    /// Lets the node use tunnels. Returns the first plan, which continues the `earlier` one.
    pub async fn enable_paths(
        &self,
        settings: PathSettings,
        earlier: PathPlan,
    ) -> Result<PathPlan, Stopped> {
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

    /// Returns the members that plain VXLAN cannot reach because of a NAT.
    pub async fn members_beyond_nat(
        &self,
        earlier: DirectPairs,
    ) -> Result<BTreeSet<NodeId>, Stopped> {
        self.ask(move |node, _| node.paths().members_beyond_nat(&earlier))
            .await
    }

    /// Returns the pairs that were found direct since the start, and their later changes.
    pub fn direct_pairs(&self) -> watch::Receiver<DirectPairs> {
        self.direct_pairs.clone()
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
