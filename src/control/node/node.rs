//! A running node.

use std::{fmt, net::SocketAddr, ops::Deref};

use weft_cluster::{AllocatorSettings, Failure};
use weft_gossip::extension::Call;

use crate::{
    Error, Member, MemberList, Network, NetworkOptions, NodeBuilder, NodeId, Table, Watch,
    calls::call,
};

/// A member of a cluster that runs in this process. Code for the light [`weft_gossip::Node`] accepts a reference to it.
///
/// Dropping it has the effect of [`Self::stop`], but blocks the thread meanwhile. Its networks, tables and watches do not keep it running.
///
/// ```no_run
/// # async fn example() -> Result<(), weft_node::Error> {
/// use weft_node::Node;
///
/// let first = Node::builder().listen("127.0.0.1:0").start().await?;
/// let joining = Node::builder().join(first.address(), first.token().await?);
/// let second = joining.listen("127.0.0.1:0").start().await?;
/// second.network("app").await?.table("workers")?.put("second", "idle").await?;
/// # Ok(()) }
/// ```
#[must_use = "a node stops when it is dropped"]
pub struct Node(pub(crate) weft_gossip::Node);

// The methods of the light node are repeated, so that paths such as `Node::id` work.
impl Node {
    /// Returns the default settings.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::new()
    }

    /// See [`weft_gossip::Node::id`].
    pub fn id(&self) -> NodeId {
        self.0.id()
    }

    /// See [`weft_gossip::Node::name`].
    pub fn name(&self) -> String {
        self.0.name()
    }

    /// See [`weft_gossip::Node::address`].
    pub fn address(&self) -> SocketAddr {
        self.0.address()
    }

    /// See [`weft_gossip::Node::table`]. It needs no leader.
    ///
    /// # Errors
    ///
    /// As there.
    pub fn table(&self, name: &str) -> Result<Table, Error> {
        self.0.table(name)
    }

    /// See [`weft_gossip::Node::set_seeds`].
    ///
    /// # Errors
    ///
    /// As there.
    pub async fn set_seeds(
        &self,
        seeds: impl IntoIterator<Item = impl fmt::Display>,
    ) -> Result<(), Error> {
        self.0.set_seeds(seeds).await
    }

    /// See [`weft_gossip::Node::settled`]. In a cluster with tokens, it only waits for the entries.
    ///
    /// # Errors
    ///
    /// As there.
    pub async fn settled(&self) -> Result<(), Error> {
        self.0.settled().await
    }

    /// See [`weft_gossip::Node::members`].
    ///
    /// # Errors
    ///
    /// As there.
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        self.0.members().await
    }

    /// See [`weft_gossip::Node::watch_members`].
    pub fn watch_members(&self) -> Watch<Member> {
        self.0.watch_members()
    }

    /// See [`weft_gossip::Node::watch_member_lists`].
    pub fn watch_member_lists(&self) -> Watch<MemberList> {
        self.0.watch_member_lists()
    }

    /// See [`weft_gossip::Node::set_label`].
    ///
    /// # Errors
    ///
    /// As there.
    pub async fn set_label(&self, key: &str, value: &str) -> Result<(), Error> {
        self.0.set_label(key, value).await
    }

    /// See [`weft_gossip::Node::remove_label`].
    ///
    /// # Errors
    ///
    /// As there.
    pub async fn remove_label(&self, key: &str) -> Result<(), Error> {
        self.0.remove_label(key).await
    }

    /// See [`weft_gossip::Node::problems`]. It has the verdict of `weft status --check`.
    ///
    /// It asks the leader, if the cluster has one, so it can take some seconds while that does not answer.
    ///
    /// # Errors
    ///
    /// As there.
    pub async fn problems(&self) -> Result<Vec<String>, Error> {
        self.0.problems().await
    }

    /// See [`weft_gossip::Node::metrics`].
    ///
    /// # Errors
    ///
    /// As there.
    pub async fn metrics(&self) -> Result<String, Error> {
        self.0.metrics().await
    }

    /// Returns the token with which other nodes [join](NodeBuilder::join).
    ///
    /// # Errors
    ///
    /// [`NoAllocator`](crate::ErrorKind::NoAllocator) in a cluster with a secret, and [`Unavailable`](crate::ErrorKind::Unavailable)
    /// if this node must ask a leader, and there is none.
    pub async fn token(&self) -> Result<String, Error> {
        self.request_token().await
    }

    /// Starts the allocator in a cluster with a secret, which then has networks and addresses. Call it on one node with a data
    /// directory. If the cluster has an allocator, it only waits for the leader.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) while a seed or a member with a data directory does not answer. That node may
    /// have an allocator, and the nodes of two allocators stay apart. [`Invalid`](crate::ErrorKind::Invalid) without a data directory.
    pub async fn start_allocator(&self) -> Result<(), Error> {
        self.request_allocator(false).await
    }

    /// As [`Self::start_allocator`], also if seeds or members do not answer.
    ///
    /// # Errors
    ///
    /// [`Invalid`](crate::ErrorKind::Invalid) without a data directory.
    pub async fn force_start_allocator(&self) -> Result<(), Error> {
        self.request_allocator(true).await
    }

    /// Returns a network, and creates it if the cluster has none with this name. Only its creation needs a leader.
    ///
    /// # Errors
    ///
    /// - [`NoAllocator`](crate::ErrorKind::NoAllocator) in a cluster with a secret, until the allocator [is started](Self::start_allocator).
    /// - [`Invalid`](crate::ErrorKind::Invalid) for an invalid name.
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) without a leader or a free subnet, and before the node has synced.
    pub async fn network(&self, name: &str) -> Result<Network, Error> {
        Network::open(self.0.runtime(), name, None)?.await
    }

    /// As [`Self::network`], with these options.
    ///
    /// # Errors
    ///
    /// As [`Self::network`], and [`AlreadyExists`](crate::ErrorKind::AlreadyExists) if the network exists with other options.
    pub async fn network_with(
        &self,
        name: &str,
        options: NetworkOptions,
    ) -> Result<Network, Error> {
        Network::open(self.0.runtime(), name, Some(options))?.await
    }

    /// Lists the networks of the cluster.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if the node has not received the list within 8 s.
    pub async fn networks(&self) -> Result<Vec<Network>, Error> {
        self.list_networks().await
    }

    /// Stops the node, and releases its threads, its port and its data directory. With a data directory it remains a member, which is
    /// down until its next start. Without one it leaves the cluster.
    ///
    /// # Errors
    ///
    /// As [`Self::stopped`].
    pub async fn stop(&self) -> Result<(), Error> {
        self.0.stop().await
    }

    /// Leaves the cluster for good, deletes the node's data, and stops.
    ///
    /// # Errors
    ///
    /// If the node has a data directory and no leader can confirm the leave. It then keeps running.
    pub async fn leave(&self) -> Result<(), Error> {
        if self.id().is_ephemeral() {
            return self.stop().await;
        }
        let is_only_member = self.members().await?.len() == 1;
        self.request_leave(is_only_member).await?;
        self.stopped().await
    }

    /// Waits until the node has ended.
    ///
    /// # Errors
    ///
    /// The cause, if the node has ended by itself, such as [`Removed`](crate::ErrorKind::Removed).
    pub async fn stopped(&self) -> Result<(), Error> {
        self.0.stopped().await
    }

    fn request_token(&self) -> Call<String> {
        call(self.0.runtime(), async |cluster| {
            let token = cluster.trust.joins.token(false);
            Ok(token.await?.to_string())
        })
    }

    fn request_allocator(&self, force: bool) -> Call<()> {
        call(self.0.runtime(), async move |cluster| {
            let started = cluster
                .allocator_start
                .start(AllocatorSettings::default(), force)
                .await;
            Ok(started.map(drop).map_err(Failure::from)?)
        })
    }

    fn request_leave(&self, force: bool) -> Call<()> {
        call(self.0.runtime(), async move |cluster| {
            cluster.request_leave(force).await.map_err(Failure::from)?;
            Ok(())
        })
    }

    fn list_networks(&self) -> Call<Vec<Network>> {
        let runtime = self.0.runtime().clone();
        call(self.0.runtime(), async move |cluster| {
            let context = &cluster.context;
            context.require_network_list().await?;
            let records = context.network_list().await?.into_iter();
            Ok(records
                .map(|record| Network::new(&runtime, record.name.as_str()))
                .collect())
        })
    }
}

impl Deref for Node {
    type Target = weft_gossip::Node;

    fn deref(&self) -> &weft_gossip::Node {
        &self.0
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
