//! Three hosts with four containers, a service with a published port, and a client outside of the cluster.

use std::{net::IpAddr, path::PathBuf};

use cluster_tests::cluster::{Cluster, Namespace, Observation, Underlay, until};
use rand::{RngExt, rngs::StdRng};
use tokio::task::JoinSet;

use super::prober;
use crate::{
    WEFT,
    servers::{Backend, addresses, create_network, serve, weft},
};

/// The client has the host with this number.
pub(super) const NODES: usize = 3;
pub(super) const PUBLISHED_PORT: u16 = 8080;

pub(super) struct Lab {
    pub(super) description: String,
    pub(super) containers: Vec<Container>,
    pub(super) service: Vec<IpAddr>,
    pub(super) cluster: Cluster,
    _servers: Vec<JoinSet<()>>,
}

/// A sandbox with a server on port 80.
pub(super) struct Container {
    pub(super) name: &'static str,
    pub(super) node: usize,
    pub(super) sandbox: Namespace,
}

impl Lab {
    pub(super) async fn start(rng: &mut StdRng) -> anyhow::Result<Self> {
        let underlay = if rng.random_ratio(1, 4) {
            Underlay::create_v6(NODES as u8 + 1)?
        } else {
            Underlay::create(NODES as u8 + 1)?
        };
        let mut options = Vec::new();
        options.extend(rng.random_ratio(1, 3).then_some("--encrypted"));
        options.extend(rng.random_ratio(1, 3).then_some("--ipv6"));
        let ports = if rng.random() { " --port 80" } else { "" };
        let description = format!("hosts like {}, {options:?}{ports}", underlay.address(0));
        let cluster = Cluster::start_on(WEFT, underlay, NODES).await?;
        create_network(&cluster, &options.join(" ")).await?;

        let mut containers = Vec::new();
        let mut servers = Vec::new();
        for (name, node) in [("front", 0), ("side", 1)] {
            let sandbox = Namespace::create()?;
            servers.push(serve(&sandbox, name, 80)?);
            let path = sandbox.path().display().to_string();
            let line = format!("endpoint create app {name} --join --netns {path}");
            weft(&cluster[node], &line).await?;
            containers.push(Container {
                name,
                node,
                sandbox,
            });
        }
        for (name, node) in [("one", 1), ("two", 2)] {
            let backend = Backend::start(&cluster[node], name).await?;
            servers.push(backend.server);
            containers.push(Container {
                name,
                node,
                sandbox: backend.sandbox,
            });
        }
        let line = format!("service create app web --publish {PUBLISHED_PORT}:80{ports}");
        let lab = Self {
            description,
            containers,
            service: addresses(&weft(&cluster[0], &line).await?)?,
            cluster,
            _servers: servers,
        };
        until("all works, with three voters", async || {
            let voters = lab.cluster[0].client().status().await?.raft.voters.len();
            let failures = prober::traffic(&lab).await?;
            let is_ready = voters == NODES && failures.is_empty();
            Ok(Observation::when(is_ready, || format!("{failures:?}")))
        })
        .await?;
        Ok(lab)
    }

    pub(super) fn host(&self, at: usize) -> anyhow::Result<&Namespace> {
        Ok(self.cluster.underlay()?.host(at))
    }

    /// Returns the namespace of the network on a node.
    pub(super) fn network(&self, at: usize) -> PathBuf {
        self.cluster[at].namespaces().join("1")
    }
}

impl Container {
    /// Returns the addresses that its interface has now.
    pub(super) fn addresses(&self) -> anyhow::Result<Vec<IpAddr>> {
        global_addresses(&self.sandbox)
    }
}

/// Returns the addresses of a sandbox in the network.
pub(super) fn global_addresses(sandbox: &Namespace) -> anyhow::Result<Vec<IpAddr>> {
    let listed = sandbox.ip(&["-brief", "address", "show", "scope", "global"])?;
    let lines = listed.lines().filter(|line| !line.starts_with("out"));
    let words = lines.flat_map(str::split_whitespace);
    let addresses = words.filter_map(|word| word.split_once('/')?.0.parse().ok());
    let is_of_network = |address: &IpAddr| !address.to_string().starts_with("198");
    Ok(addresses.filter(is_of_network).collect())
}
