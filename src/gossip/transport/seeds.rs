//! The requests of the search for members, in a cluster with a shared secret.

use std::net::SocketAddr;

use tokio::sync::watch;

use super::handle::{Handle, PutError, Stopped};
use crate::core::{
    model::{NetworkId, NodeId},
    node::SeedList,
};

impl Handle {
    /// Prepares the node of a cluster with a shared secret: it carries the built-in network, and begins its search.
    #[doc(hidden)]
    pub async fn start_without_admission(&self) -> Result<(), PutError> {
        self.begin_search().await?;
        self.attach_listed(NetworkId::BUILT_IN).await
    }

    /// See [`Node::begin_search`](crate::core::node::Node::begin_search).
    #[doc(hidden)]
    pub async fn begin_search(&self) -> Result<(), Stopped> {
        self.ask(|node, now| node.begin_search(now)).await
    }

    /// See [`Node::end_search`](crate::core::node::Node::end_search).
    #[doc(hidden)]
    pub async fn end_search(&self) -> Result<(), Stopped> {
        self.ask(|node, now| node.end_search(now)).await
    }

    /// See [`Node::meet`](crate::core::node::Node::meet).
    #[doc(hidden)]
    pub async fn meet(&self, seed: NodeId, list: SeedList) -> Result<(), Stopped> {
        self.ask(move |node, now| node.meet(now, seed, list)).await
    }

    /// Returns whether many nodes are starting.
    #[doc(hidden)]
    pub async fn has_start_burst(&self) -> Result<bool, Stopped> {
        self.ask(|node, _| node.netdb().has_start_burst()).await
    }

    /// See [`Node::keep_listed`](crate::core::node::Node::keep_listed).
    #[doc(hidden)]
    pub async fn keep_listed(
        &self,
        released: Vec<NodeId>,
        kept: Vec<NodeId>,
    ) -> Result<(), Stopped> {
        self.ask(move |node, _| {
            for member in released {
                node.keep_listed(member, false);
            }
            for member in kept {
                node.keep_listed(member, true);
            }
        })
        .await
    }

    /// Returns a receiver that is notified each time that gossip shows another node with the id of this one, with its address.
    #[doc(hidden)]
    pub fn duplicates(&self) -> watch::Receiver<Option<SocketAddr>> {
        self.duplicates.clone()
    }

    /// Returns whether another member with this address is alive.
    #[doc(hidden)]
    pub async fn has_live_member_at(&self, address: SocketAddr) -> Result<bool, Stopped> {
        self.ask(move |node, _| {
            let mut members = node.membership().members();
            members.any(|member| member.identity.addr == address && member.state.is_alive())
        })
        .await
    }

    /// Returns whether another member is alive.
    #[doc(hidden)]
    pub async fn is_alive(&self, member: NodeId) -> Result<bool, Stopped> {
        self.ask(move |node, _| node.membership().is_alive(member))
            .await
    }
}
