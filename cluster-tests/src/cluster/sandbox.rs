//! Endpoints in network namespaces, and the traffic between two of them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, bail, ensure};
use weft::{
    api::http::types::{CreateEndpoint, JoinQuery},
    core::model::Name,
};

use super::{Load, LoadEndpoint, Namespace, Node, resolve};

/// The name server of the sandboxes. It does not exist, so only Weft answers.
const RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53)), 53);

/// An endpoint with a network namespace of its own.
#[derive(Debug)]
pub struct Sandbox {
    name: String,
    endpoint: LoadEndpoint,
    namespace: Option<Namespace>,
}

impl Sandbox {
    /// Joins an endpoint in a new namespace. Creates the endpoint, unless the node has it from an earlier attempt or boot.
    pub async fn join(node: &Node, network: &str, name: &str) -> anyhow::Result<Self> {
        let client = node.client();
        if client.endpoint_leave(network, name).await.is_err() {
            let requested = CreateEndpoint::new(Name::new(name)?);
            client.endpoint_create(network, &requested).await?;
        }
        let namespace = Namespace::create()?;
        let query = JoinQuery {
            netns: Some(namespace.path().to_string_lossy().into_owned()),
            ..JoinQuery::default()
        };
        let joined = client.endpoint_enter(network, name, &query).await?;
        let IpAddr::V4(address) = joined.address.context("no address")?.0.addr() else {
            bail!("{name} has no IPv4 address");
        };
        Ok(Self {
            name: name.to_owned(),
            endpoint: LoadEndpoint {
                label: format!("{name}.{network}"),
                namespace: namespace.path(),
                address,
            },
            namespace: Some(namespace),
        })
    }

    /// Returns its namespace and its address.
    pub fn endpoint(&self) -> &LoadEndpoint {
        &self.endpoint
    }

    /// Removes the namespace without a call to the daemon, as when a container ends.
    pub fn remove_namespace(&mut self) {
        self.namespace = None;
    }

    /// Returns whether the name of the other endpoint has its address.
    pub async fn resolves(&self, other: &Self) -> anyhow::Result<bool> {
        let names = [other.name.clone()].into();
        let answers = resolve(&self.endpoint.namespace, RESOLVER, &names).await?;
        let found = answers.into_values().flatten().next();
        Ok(found.context("no answer")? == [other.endpoint.address].into())
    }

    /// Succeeds if both endpoints resolve and reach each other.
    pub async fn check(&self, other: &Self) -> anyhow::Result<()> {
        for (from, to) in [(self, other), (other, self)] {
            let what = format!("{} cannot resolve {}", from.endpoint.label, to.name);
            ensure!(from.resolves(to).await.context(what.clone())?, what);
        }
        self.endpoint.reach(&other.endpoint).await
    }

    /// Succeeds if packets of full size pass in both directions.
    pub async fn transfer(&self, other: &Self) -> anyhow::Result<()> {
        self.endpoint.transfer(&other.endpoint).await
    }

    /// Adds a connection between both endpoints, and their queries for each other.
    pub async fn add_load(&self, other: &Self, load: &mut Load) -> anyhow::Result<()> {
        load.connect(&self.endpoint, &other.endpoint).await?;
        for (from, to) in [(self, other), (other, self)] {
            load.query_one(&from.endpoint, RESOLVER, (&to.name, to.endpoint.address));
        }
        Ok(())
    }
}
