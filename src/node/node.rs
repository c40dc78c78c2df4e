//! A running node.

use std::{fmt, net::SocketAddr};

use tokio::sync::watch;
use weft_api::http::LocalApi;
use weft_controller::ControllerError;
use weft_core::model::{Label, LabelChange, NetworkId, NodeId};
use weft_daemon::config::Seed;

use crate::{
    Error, ErrorKind, Member, Network, NetworkOptions, NodeBuilder, Table, Watch, members,
    runtime::{NodeRuntime, NodeThread},
};

/// A member of a cluster that runs in this process.
///
/// Dropping it has the effect of [`Self::stop`], but blocks the thread meanwhile. Its networks, tables and watches do not keep it running.
#[must_use = "a node stops when it is dropped"]
pub struct Node {
    pub(crate) runtime: NodeRuntime,
    pub(crate) thread: NodeThread,
    pub(crate) seeds: watch::Sender<Vec<Seed>>,
}

impl Node {
    /// Returns the default settings.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::new()
    }

    /// Returns its id. Without a data directory, that changes if the node joins again after a long partition.
    pub fn id(&self) -> NodeId {
        self.runtime.state().node
    }

    /// Returns its name.
    pub fn name(&self) -> String {
        self.runtime.state().name.to_string()
    }

    /// Returns the address at which other nodes reach it.
    pub fn address(&self) -> SocketAddr {
        self.runtime.state().address
    }

    /// Returns a table of the built-in network `_cluster`, which needs no leader. A table exists while it has entries.
    pub fn table(&self, name: &str) -> Result<Table, Error> {
        Network::new(&self.runtime, NetworkId::BUILT_IN_NAME).table(name)
    }

    /// Replaces the [seeds](NodeBuilder::seed), for a program with a discovery of its own. Members stay members.
    ///
    /// If the node has started without seeds, call this before its first read, which then waits for them.
    pub async fn set_seeds(
        &self,
        seeds: impl IntoIterator<Item = impl fmt::Display>,
    ) -> Result<(), Error> {
        let parsed = seeds
            .into_iter()
            .map(|seed| seed.to_string().parse::<Seed>());
        let mut seeds = parsed
            .collect::<Result<Vec<_>, _>>()
            .map_err(Error::invalid)?;
        // Another order of the same seeds causes no requests.
        seeds.sort_by(|one, other| (&one.host, one.port).cmp(&(&other.host, other.port)));
        let runtime = self.runtime.clone();
        let known = self.seeds.clone();
        self.runtime
            .call(async move |_| {
                match runtime.state().search {
                    Some(search) => search
                        .set_seeds(seeds)
                        .await
                        .map_err(ControllerError::from)?,
                    None => drop(known.send_replace(seeds)),
                }
                Ok(())
            })
            .await
    }

    /// Waits until each address of the seeds belongs to a member or has refused the connection, and this node has the entries of
    /// these members. A name without addresses counts as refused.
    ///
    /// After about 6 s, it fails with [`ErrorKind::TimedOut`], and names the silent addresses: members there may have entries that
    /// this node lacks. In a cluster with tokens, it only waits for the entries.
    pub async fn settled(&self) -> Result<(), Error> {
        let runtime = self.runtime.clone();
        self.runtime
            .call(async move |api| {
                if let Some(search) = runtime.state().search {
                    let silent = search.silent_seeds().await.map_err(ControllerError::from)?;
                    if !silent.is_empty() {
                        return Err(Error::new(
                            ErrorKind::TimedOut,
                            format_args!("these seeds do not answer: {}", silent.join(", ")),
                        ));
                    }
                }
                Ok(api
                    .controller()
                    .tables
                    .list(NetworkId::BUILT_IN_NAME)
                    .await
                    .map(drop)?)
            })
            .await
    }

    /// Returns the token with which other nodes [join](NodeBuilder::join). A cluster with a secret has none.
    pub async fn token(&self) -> Result<String, Error> {
        self.runtime
            .call(async |api| {
                let token = api.controller().trust.joins.token(false);
                Ok(token.await?.to_string())
            })
            .await
    }

    /// Lists the members that are alive or down, including this node.
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        self.runtime.call(members::list).await
    }

    /// Watches the members: it yields each of them, and again whenever its state, its address or its labels change.
    pub fn watch_members(&self) -> Watch<Member> {
        Watch::start(&self.runtime, members::follow)
    }

    /// Sets a label of this node.
    pub async fn set_label(&self, key: &str, value: &str) -> Result<(), Error> {
        self.change_label(LabelChange::Set(
            Label::new(key, value).map_err(Error::invalid)?,
        ))
        .await
    }

    /// Removes a label of this node.
    pub async fn remove_label(&self, key: &str) -> Result<(), Error> {
        self.change_label(LabelChange::Remove(key.to_owned())).await
    }

    async fn change_label(&self, change: LabelChange) -> Result<(), Error> {
        self.runtime
            .call(async |api| {
                Ok(api
                    .controller()
                    .members
                    .change_labels(vec![change])
                    .await
                    .map(drop)?)
            })
            .await
    }

    /// Starts the allocator in a cluster with a secret, which then has networks and addresses. Call it on one node with a data
    /// directory. If the cluster has an allocator, it only waits for the leader.
    ///
    /// It fails with [`ErrorKind::Unavailable`] while a seed or a member with a data directory does not answer. That node may have
    /// an allocator, and the nodes of two allocators stay apart.
    pub async fn start_allocator(&self) -> Result<(), Error> {
        let started = self
            .runtime
            .call(async |api| Ok(api.start_allocator(false).await?));
        started.await.map_err(Error::without_flags)
    }

    /// As [`Self::start_allocator`], also if seeds or members do not answer.
    pub async fn force_start_allocator(&self) -> Result<(), Error> {
        self.runtime
            .call(async |api| Ok(api.start_allocator(true).await?))
            .await
    }

    /// Returns a network, and creates it if the cluster has none with this name. Only its creation needs a leader. In a
    /// cluster with a secret, it fails with [`ErrorKind::NoAllocator`] until the allocator [is started](Self::start_allocator).
    pub async fn network(&self, name: &str) -> Result<Network, Error> {
        Network::open(&self.runtime, name, None).await
    }

    /// As [`Self::network`], with these options. Fails with [`AlreadyExists`](crate::ErrorKind::AlreadyExists) if the network exists
    /// with others.
    pub async fn network_with(
        &self,
        name: &str,
        options: NetworkOptions,
    ) -> Result<Network, Error> {
        Network::open(&self.runtime, name, Some(options)).await
    }

    /// Lists the networks of the cluster.
    pub async fn networks(&self) -> Result<Vec<Network>, Error> {
        let records = self.runtime.call(async |api| {
            let context = &api.controller().context;
            context.require_network_list().await?;
            Ok(context.network_list().await?)
        });
        Ok(records
            .await?
            .into_iter()
            .map(|record| Network::new(&self.runtime, record.name.as_str()))
            .collect())
    }

    /// Returns why this node cannot do its job, as `weft status --check` does. The list is empty for a healthy node.
    ///
    /// It asks the leader, if the cluster has one, so it can take some seconds while that does not answer.
    pub async fn problems(&self) -> Result<Vec<String>, Error> {
        self.runtime
            .call(async |api| {
                let obstacles = api.obstacles().await?.into_iter();
                Ok(obstacles
                    .map(|obstacle| Error::from(obstacle).without_flags().to_string())
                    .collect())
            })
            .await
    }

    /// Returns its metrics in the text format of Prometheus.
    pub async fn metrics(&self) -> Result<String, Error> {
        self.runtime
            .call(async |api| Ok(api.metrics().await?))
            .await
    }

    /// Stops the node, and releases its threads, its port and its data directory. With a data directory it remains a member, which is
    /// down until its next start. Without one it leaves the cluster.
    ///
    /// If the node had ended by itself, this returns the cause.
    pub async fn stop(&self) -> Result<(), Error> {
        self.thread.request_stop();
        self.stopped().await
    }

    /// Leaves the cluster for good, deletes the node's data, and stops. If no leader can confirm that, a node with a data directory
    /// returns an error and keeps running.
    pub async fn leave(&self) -> Result<(), Error> {
        if self.id().is_ephemeral() {
            return self.stop().await;
        }
        self.runtime
            .call(leave)
            .await
            .map_err(Error::without_flags)?;
        self.stopped().await
    }

    /// Waits until the node has ended. The error is the cause, such as its removal from the cluster.
    pub async fn stopped(&self) -> Result<(), Error> {
        let result = self.runtime.until_ended().await;
        self.thread.join();
        result
    }
}

async fn leave(api: LocalApi) -> Result<(), Error> {
    let is_only_member = members::list(api.clone()).await?.len() == 1;
    Ok(api.leave(is_only_member).await?)
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("name", &self.name())
            .field("address", &self.address())
            .finish_non_exhaustive()
    }
}
