//! Networks and their endpoints.

use std::{collections::BTreeMap, fmt, net::IpAddr, sync::Arc, time::Duration};

use weft_cluster::{
    Cluster, ControllerError, CreateIpam, CreateNetwork, EndpointState, EndpointView, SubnetRequest,
};
use weft_gossip::extension::{Call, NodeRuntime, replicated};
use weft_state::model::{Name, NetworkRecord, NodeId, Prefix};

use crate::{
    Error, ErrorKind, Table,
    calls::{CallError, call},
};

/// A named group of tables and endpoints, which all nodes have. Clones are cheap.
///
/// ```no_run
/// # async fn example(node: weft_node::Node) -> Result<(), weft_node::Error> {
/// let network = node.network("app").await?;
/// network.join("web").await?;
/// network.table("ports")?.with_endpoint("web").put("web", "80").await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Network {
    runtime: NodeRuntime,
    name: NetworkName,
}

type NetworkName = Arc<str>;

/// The definition of a network. The default is that of `weft network create`: the driver `overlay`, with a free subnet.
///
/// ```no_run
/// # async fn example(node: weft_node::Node) -> Result<(), weft_node::Error> {
/// let options = weft_node::NetworkOptions::default().subnet("10.7.0.0/24");
/// let network = node.network_with("app", options).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Default, Debug)]
#[must_use]
pub struct NetworkOptions {
    driver: Option<String>,
    ipam_driver: Option<String>,
    options: BTreeMap<String, String>,
    subnets: Vec<String>,
}

/// A participant of a network, such as a container or one service of a program.
///
/// ```no_run
/// # async fn example(node: weft_node::Node) -> Result<(), weft_node::Error> {
/// for endpoint in node.network("app").await?.endpoints().await? {
///     println!("{} has {:?}", endpoint.name, endpoint.addresses);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Endpoint {
    /// Its name. Endpoints of several nodes may have the same one.
    pub name: String,
    /// Its node.
    pub node: NodeId,
    /// Its addresses in the subnets of the network.
    pub addresses: Vec<IpAddr>,
}

impl NetworkOptions {
    /// Selects a [registered](crate::NodeBuilder::driver) driver, or `null` for a network without addresses.
    pub fn driver(mut self, name: &str) -> Self {
        self.driver = Some(name.to_owned());
        self
    }

    /// Selects a [registered](crate::NodeBuilder::ipam_driver) IPAM driver.
    pub fn ipam_driver(mut self, name: &str) -> Self {
        self.ipam_driver = Some(name.to_owned());
        self
    }

    /// Adds an option of the driver.
    pub fn option(mut self, name: &str, value: &str) -> Self {
        self.options.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Adds a subnet, such as `10.7.0.0/24`.
    pub fn subnet(mut self, prefix: impl fmt::Display) -> Self {
        self.subnets.push(prefix.to_string());
        self
    }

    fn into_request(self, name: Name) -> Result<CreateNetwork, Error> {
        let mut request = CreateNetwork {
            options: self.options,
            ..CreateNetwork::overlay(name)
        };
        if let Some(driver) = self.driver {
            request.driver = Name::new(&driver)?;
        }
        if let Some(driver) = self.ipam_driver {
            request.ipam = Some(CreateIpam {
                driver: Name::new(&driver)?,
                options: BTreeMap::new(),
            });
        }
        for text in self.subnets {
            let prefix = text
                .parse()
                .map_err(|error| Error::invalid(format_args!("subnet {text:?}: {error}")))?;
            request.subnets.push(SubnetRequest {
                prefix: Some(Prefix(prefix)),
                ..SubnetRequest::default()
            });
        }
        Ok(request)
    }
}

impl Network {
    pub(crate) fn new(runtime: &NodeRuntime, name: &str) -> Self {
        Self {
            runtime: runtime.clone(),
            name: name.into(),
        }
    }

    pub(crate) fn open(
        runtime: &NodeRuntime,
        name: &str,
        options: Option<NetworkOptions>,
    ) -> Result<Call<Self>, Error> {
        let is_compared = options.is_some();
        let request = options.unwrap_or_default().into_request(Name::new(name)?)?;
        let shared = runtime.clone();
        Ok(call(runtime, async move |cluster| {
            cluster.context.require_allocator().await?;
            let record = find_or_create(&cluster, &request).await?;
            if is_compared && !request.is_fulfilled_by(&record) {
                let message = format!(
                    "network {} exists already with other drivers, options or subnets",
                    record.name
                );
                return Err(Error::new(ErrorKind::AlreadyExists, message).into());
            }
            Ok(Self::new(&shared, record.name.as_str()))
        }))
    }

    /// Returns its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a table. It need not be created: a table exists while it has entries.
    ///
    /// # Errors
    ///
    /// As [`Node::table`](crate::Node::table).
    pub fn table(&self, name: &str) -> Result<Table, Error> {
        Table::new(&self.runtime, &self.name, name)
    }

    /// Joins an endpoint of this node, and creates it if necessary. The driver publishes its entries, and programs can
    /// [add their own](Table::with_endpoint).
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] if the network was removed.
    /// - [`ErrorKind::Invalid`] for an invalid name.
    /// - [`ErrorKind::Unavailable`] while the driver has not set up the network, or the node gets no address.
    /// - The error of the driver. A new endpoint is then removed again.
    pub async fn join(&self, endpoint: &str) -> Result<Endpoint, Error> {
        self.join_endpoint(Name::new(endpoint)?).await
    }

    /// Removes an endpoint of this node. Its entries vanish on all nodes, and its addresses are free again.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if it does not exist, and [`ErrorKind::NotOwner`] if it belongs to another node.
    pub async fn leave(&self, endpoint: &str) -> Result<(), Error> {
        self.remove_endpoint(endpoint.to_owned()).await
    }

    /// Lists the joined endpoints of all live nodes.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NotFound`] if the network was removed, and [`ErrorKind::Unavailable`] if the node has not synced it within 8 s.
    pub async fn endpoints(&self) -> Result<Vec<Endpoint>, Error> {
        self.list_endpoints().await
    }

    /// Waits until all other live nodes, and at least `min_nodes`, have this node's writes in the network. Returns their number. Light
    /// nodes have no networks, and do not count.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] after `limit`. The writes still spread.
    pub async fn replicated(&self, min_nodes: usize, limit: Duration) -> Result<usize, Error> {
        replicated(&self.runtime, &self.name, min_nodes, limit).await
    }

    /// Removes the network with its tables from the cluster.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Conflict`] while it has endpoints, and [`ErrorKind::Unavailable`] without a leader.
    pub async fn remove(&self) -> Result<(), Error> {
        self.remove_network().await
    }

    fn join_endpoint(&self, name: Name) -> Call<Endpoint> {
        self.call(async move |cluster, network| {
            // The task also completes or reverts the join if the caller stops waiting.
            #[expect(
                clippy::disallowed_methods,
                reason = "it ends with the runtime of the node"
            )]
            let joined = tokio::spawn(create_and_join(cluster, network, name)).await;
            Ok(Endpoint::of(&joined??))
        })
    }

    fn remove_endpoint(&self, name: String) -> Call<()> {
        self.call(async move |cluster, network| {
            Ok(cluster.endpoints.remove(&network, &name).await?)
        })
    }

    fn list_endpoints(&self) -> Call<Vec<Endpoint>> {
        self.call(async |cluster, network| {
            cluster.context.require_entries(Some(&network)).await?;
            let all = cluster.endpoints.list(Some(&network)).await?;
            let joined = all
                .iter()
                .filter(|view| view.state == EndpointState::Joined);
            Ok(joined.map(Endpoint::of).collect())
        })
    }

    fn remove_network(&self) -> Call<()> {
        self.call(async |cluster, network| Ok(cluster.networks.remove(&network).await?))
    }

    /// Runs an operation with the name of this network.
    fn call<T, F>(
        &self,
        work: impl FnOnce(Arc<Cluster>, NetworkName) -> F + Send + 'static,
    ) -> Call<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, CallError>> + Send + 'static,
    {
        let name = self.name.clone();
        call(&self.runtime, move |cluster| work(cluster, name))
    }
}

async fn create_and_join(
    cluster: Arc<Cluster>,
    network: NetworkName,
    name: Name,
) -> Result<EndpointView, ControllerError> {
    let endpoints = &cluster.endpoints;
    let is_new = match endpoints.create(&network, name.clone(), None).await {
        Err(ControllerError::EndpointExists { .. }) => false,
        created => created.map(|_| true)?,
    };
    let joined = endpoints.join(&network, name.as_str()).await;
    if joined.is_err() && is_new {
        endpoints.remove(&network, name.as_str()).await?;
    }
    joined
}

async fn find_or_create(
    cluster: &Cluster,
    request: &CreateNetwork,
) -> Result<NetworkRecord, ControllerError> {
    let find = || async {
        let found = cluster
            .context
            .network_or_stored(request.name.as_str())
            .await?;
        // A name of digits also matches the id of another network.
        Some(found)
            .filter(|found| found.name == request.name)
            .ok_or_else(|| ControllerError::NoSuchNetwork(request.name.to_string()))
    };
    match find().await {
        Err(ControllerError::NoSuchNetwork(_)) => {}
        found => return found,
    }
    match cluster.networks.create(request.clone()).await {
        Ok(_) | Err(ControllerError::NetworkExists(_)) => {
            cluster.context.until_network_arrives(&request.name).await?;
            find().await
        }
        Err(error) => Err(error),
    }
}

impl Endpoint {
    fn of(view: &EndpointView) -> Self {
        Self {
            name: view.record.name.to_string(),
            node: view.node,
            addresses: view
                .record
                .addresses()
                .map(|prefix| prefix.0.addr())
                .collect(),
        }
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Network").field(&self.name).finish()
    }
}
