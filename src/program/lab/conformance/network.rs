//! The network of one rule: its endpoints, and the comparison of the plugins with them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use anyhow::{Context, bail, ensure};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use serde_json::Value;
use weft_api::{
    client::{Client, ClientError},
    http::types::{
        Code, CreateEndpoint, CreateIpam, CreateNetwork, CreateSubnet, JoinQuery, Setup,
    },
};
use weft_core::{
    model::{Name, Prefix},
    tables::ENDPOINTS,
};
use weft_dataplane::VirtualHost;

use super::{
    NODES,
    checks::PluginCheck,
    kernel,
    plugin::{RecordedCall, field},
};
use crate::{cluster::recovery::until, demo::traffic::Pinger, error::ToolFailure};

pub(super) struct CheckedNetwork {
    pub(super) name: String,
    /// Its id in calls; `null` if the plugin is only an IPAM driver.
    pub(super) id: Value,
    /// The tables that the plugin has requested.
    tables: Vec<String>,
    /// The joined endpoints.
    pub(super) endpoints: Vec<CheckedEndpoint>,
}

pub(super) struct CheckedEndpoint {
    pub(super) node: usize,
    name: String,
    pub(super) address: Option<Ipv4Addr>,
    container: Option<VirtualHost>,
}

impl PluginCheck<'_> {
    /// Creates a network with two endpoints on the first node, and one on each other node that the plugin can connect.
    pub(super) async fn create_network(&mut self) -> anyhow::Result<CheckedNetwork> {
        let mut network = self.create_empty_network(0).await?;
        self.until_ready(&network, 0..NODES).await?;
        let others = if self.features.spans_nodes() {
            1..NODES
        } else {
            0..0
        };
        for node in [0, 0].into_iter().chain(others) {
            self.add_endpoint(&mut network, node).await?;
        }
        Ok(network)
    }

    pub(super) async fn create_empty_network(
        &mut self,
        through: usize,
    ) -> anyhow::Result<CheckedNetwork> {
        self.created += 1;
        let name = format!("check-{}", self.created);
        let own = self.features.is_ipam.then(|| self.command.name.clone());
        let ipam = self.options.ipam_driver.clone().or(own);
        let subnet = CreateSubnet {
            prefix: Some(Prefix(format!("198.19.{}.0/24", self.created).parse()?)),
            ..CreateSubnet::default()
        };
        let requested = CreateNetwork {
            driver: if self.features.is_network {
                self.command.name.clone()
            } else {
                Name::new("null")?
            },
            options: self.options.options.clone(),
            subnets: Vec::from_iter(ipam.is_none().then_some(subnet)),
            ipam: ipam.map(|driver| CreateIpam {
                driver,
                options: BTreeMap::new(),
            }),
            ..CreateNetwork::overlay(Name::new(&name)?)
        };
        let known = self.plugins[through].calls();
        self.client(through)
            .network_create(&requested)
            .await
            .context("cannot create a network")?;
        let mut network = CheckedNetwork {
            name,
            id: Value::Null,
            tables: Vec::new(),
            endpoints: Vec::new(),
        };
        self.until_ready(&network, through..through + 1).await?;
        let is_creation = |call: &RecordedCall| call.method == "CreateNetwork";
        let is_new = |call: &RecordedCall| {
            !known.iter().any(|old| {
                is_creation(old) && old.request["NetworkID"] == call.request["NetworkID"]
            })
        };
        if let Some(call) = self.plugins[through]
            .calls()
            .into_iter()
            .find(|call| is_creation(call) && call.is_done() && is_new(call))
        {
            let tables = call
                .answer("Tables")
                .and_then(Value::as_array)
                .filter(|_| self.features.exchanges_entries())
                .into_iter()
                .flatten();
            network.tables = tables
                .filter_map(|table| Some(field(table, "Name")?.as_str()?.to_owned()))
                .collect();
            network.id = call.request["NetworkID"].clone();
        }
        Ok(network)
    }

    /// Joins a new endpoint, in a namespace of its own if the plugin creates interfaces.
    pub(super) async fn add_endpoint(
        &mut self,
        network: &mut CheckedNetwork,
        node: usize,
    ) -> anyhow::Result<()> {
        self.created_endpoints += 1;
        let name = format!("e{}", self.created_endpoints);
        let mut container = None;
        if self.has_interfaces {
            let created = self.cluster.as_local()?.create_container(&name).await;
            container = Some(created.context(ToolFailure("cannot create a namespace".to_owned()))?);
        }
        let client = self.client(node);
        let requested = CreateEndpoint::new(Name::new(&name)?);
        // A daemon needs a moment to notice that its plugin has restarted.
        let created = until(self.options.timeout, async || {
            match client.endpoint_create(&network.name, &requested).await {
                Err(ClientError::Refused(failure))
                    if failure.code.exit() != weft_api::http::Exit::Unavailable =>
                {
                    Err(failure.into())
                }
                other => Ok(other.map_err(Into::into)),
            }
        });
        let endpoint = created.await.context("cannot create an endpoint")?;
        let sandbox = JoinQuery {
            netns: container
                .as_ref()
                .map(|container| container.path().display().to_string()),
            ..JoinQuery::default()
        };
        client
            .endpoint_enter(&network.name, &name, &sandbox)
            .await
            .context("cannot join an endpoint")?;
        let address = endpoint.address.and_then(|address| match address.0.addr() {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        });
        if let Some(address) = address.filter(|_| {
            network
                .endpoints
                .iter()
                .any(|other| other.address == address)
        }) {
            bail!("two endpoints have the address {address}");
        }
        network.endpoints.push(CheckedEndpoint {
            node,
            name,
            address,
            container,
        });
        Ok(())
    }

    /// Lets the last endpoint leave, and returns it.
    pub(super) async fn leave_last(
        &self,
        network: &mut CheckedNetwork,
    ) -> anyhow::Result<CheckedEndpoint> {
        let endpoint = network.endpoints.pop().context("no endpoint")?;
        let left = self
            .client(endpoint.node)
            .endpoint_leave(&network.name, &endpoint.name)
            .await;
        left.context("an endpoint cannot leave")?;
        Ok(endpoint)
    }

    /// Removes a network and its endpoints, and waits until all nodes have done that.
    pub(super) async fn remove_network(&self, name: &str) -> anyhow::Result<()> {
        for slot in &self.cluster.slots {
            let node = slot.client.status().await?.node;
            for endpoint in slot
                .client
                .endpoints(Some(name))
                .await?
                .iter()
                .filter(|endpoint| endpoint.node == node)
            {
                let removed = slot
                    .client
                    .endpoint_remove(name, endpoint.name.as_str())
                    .await;
                removed.context("cannot remove an endpoint")?;
            }
        }
        let removed = until(self.options.timeout, async || {
            Ok(match self.client(0).network_remove(name).await {
                Err(ClientError::Refused(failure)) if failure.code == Code::NoSuchNetwork => Ok(()),
                removed => removed.map_err(Into::into),
            })
        });
        removed.await.context("cannot remove a network")?;
        for slot in &self.cluster.slots {
            let is_gone = async || {
                let is_listed = slot
                    .client
                    .networks()
                    .await?
                    .iter()
                    .any(|network| network.name.as_str() == name);
                ensure!(
                    !is_listed && slot.client.status().await?.networks.removing == 0,
                    "{} cannot remove the network",
                    slot.name
                );
                Ok(())
            };
            until(self.options.timeout, async || Ok(is_gone().await)).await?;
        }
        Ok(())
    }

    /// Waits until the network works on all nodes: it is ready, the plugins have the entries, and packets arrive.
    pub(super) async fn until_working(&self, network: &CheckedNetwork) -> anyhow::Result<()> {
        self.until_ready(network, 0..NODES).await?;
        self.until_delivered(network, 0..NODES).await?;
        if self.checks_traffic {
            self.until_connected(network).await?;
        }
        Ok(())
    }

    async fn until_ready(
        &self,
        network: &CheckedNetwork,
        nodes: std::ops::Range<usize>,
    ) -> anyhow::Result<()> {
        for slot in &self.cluster.slots[nodes] {
            let is_ready = async || match slot.client.network(&network.name).await?.setup {
                Setup::Ready => Ok(()),
                Setup::Pending {
                    reason: Some(reason),
                } => bail!("{reason}"),
                Setup::Pending { reason: None } | Setup::Removing => {
                    bail!("its setup has not ended")
                }
            };
            let ready = until(self.options.timeout, async || Ok(is_ready().await)).await;
            ready.with_context(|| format!("the network is not ready on {}", slot.name))?;
        }
        Ok(())
    }

    /// Waits until these nodes see exactly the endpoints of these nodes, and their plugins have acknowledged the entries.
    pub(super) async fn until_delivered(
        &self,
        network: &CheckedNetwork,
        nodes: std::ops::Range<usize>,
    ) -> anyhow::Result<()> {
        let joined = network
            .endpoints
            .iter()
            .filter(|endpoint| nodes.contains(&endpoint.node))
            .count();
        for slot in &self.cluster.slots[nodes] {
            let compare = async || {
                let listed = slot
                    .client
                    .entries(&network.name, ENDPOINTS.as_str())
                    .await?
                    .len();
                ensure!(
                    listed == joined,
                    "{} lists {listed} endpoints, not {joined}",
                    slot.name
                );
                let mut expected = BTreeSet::new();
                for table in &network.tables {
                    let entries = slot.client.entries(&network.name, table).await?.into_iter();
                    expected.extend(
                        entries
                            .filter(|entry| !entry.ours)
                            .map(|entry| (table.clone(), BASE64.encode(&entry.key.0))),
                    );
                }
                let acknowledged = self.acknowledged(network, slot.node);
                ensure!(
                    acknowledged == expected,
                    "by the events that it has acknowledged, the plugin of {} has {} entries of other nodes, not {}",
                    slot.name,
                    acknowledged.len(),
                    expected.len()
                );
                Ok(())
            };
            until(self.options.timeout, async || Ok(compare().await)).await?;
        }
        Ok(())
    }

    /// Returns the table and the key of each entry that the plugin of a node has acknowledged.
    pub(super) fn acknowledged(
        &self,
        network: &CheckedNetwork,
        node: usize,
    ) -> BTreeSet<(String, String)> {
        let mut entries = BTreeSet::new();
        for call in self
            .batches(&network.id, node)
            .into_iter()
            .filter(RecordedCall::is_done)
        {
            if call.request["After"] == 0 {
                entries.clear();
            }
            let through = call
                .answer("Revision")
                .and_then(Value::as_u64)
                .unwrap_or(u64::MAX);
            let events = call.request["Events"].as_array().into_iter().flatten();
            for event in events.filter(|event| event["Revision"].as_u64() <= Some(through)) {
                let text = |name: &str| event[name].as_str().unwrap_or_default().to_owned();
                let place = (text("TableName"), text("Key"));
                if event["Value"].is_null() {
                    entries.remove(&place);
                } else {
                    entries.insert(place);
                }
            }
        }
        entries
    }

    /// Returns the calls of EventNotify for a network.
    pub(super) fn batches(&self, id: &Value, node: usize) -> Vec<RecordedCall> {
        let mut calls = self.plugins[node].calls();
        calls.retain(|call| call.method == "EventNotify" && call.request["NetworkID"] == *id);
        calls
    }

    /// Waits until each endpoint has answered a ping of each other one.
    pub(super) async fn until_connected(&self, network: &CheckedNetwork) -> anyhow::Result<()> {
        for from in &network.endpoints {
            for to in network.endpoints.iter().filter(|to| to.name != from.name) {
                let container = from
                    .container
                    .as_ref()
                    .context("an endpoint has no interface")?;
                let address = to.address.context("an endpoint has no IPv4 address")?;
                let ping =
                    async || anyhow::Ok(Pinger::open(container, address).await?.ping().await?);
                let answered = until(self.options.timeout, async || Ok(ping().await)).await;
                answered.with_context(|| {
                    format!(
                        "an endpoint on n{} does not reach {address} on n{}",
                        from.node + 1,
                        to.node + 1
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Waits until no other node has a route or an ARP entry for an endpoint that is gone.
    pub(super) async fn until_unrouted(&self, endpoint: &CheckedEndpoint) -> anyhow::Result<()> {
        let Some(address) = endpoint.address else {
            return Ok(());
        };
        for slot in self
            .cluster
            .slots
            .iter()
            .filter(|slot| slot.node != endpoint.node)
        {
            let host = self.cluster.host(slot.node)?;
            let unrouted = until(self.options.timeout, async || {
                let found = kernel::objects(&host)
                    .await?
                    .into_iter()
                    .find(|object| object.leads_to(address));
                Ok(found.map_or(Ok(()), |object| {
                    Err(anyhow::anyhow!("{} still has {object}", slot.name))
                }))
            });
            unrouted.await?;
        }
        Ok(())
    }

    pub(super) fn client(&self, node: usize) -> &Client {
        &self.cluster.slots[node].client
    }
}
