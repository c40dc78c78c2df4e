//! Creates endpoints through the plugin socket, without containers.

use anyhow::Context;
use cluster_tests::cluster::EngineHost;
use serde_json::{Value, json};
use weft::plugin;

/// The calls of an engine for one container, in their order.
const STEPS: [&str; 6] = [
    "IpamDriver.RequestAddress",
    "NetworkDriver.CreateEndpoint",
    "NetworkDriver.Join",
    "NetworkDriver.Leave",
    "NetworkDriver.DeleteEndpoint",
    "IpamDriver.ReleaseAddress",
];
/// Number of calls that create and join an endpoint; the rest remove it.
const CREATE_AND_JOIN: usize = 3;

/// A client of a host's plugin socket that makes the calls of an engine for one network.
pub(crate) struct PluginClient {
    plugin: plugin::Client,
    network: String,
    pool: Value,
}

/// An endpoint that is created with these calls.
pub(crate) struct RequestedEndpoint<'a> {
    plugin_client: &'a PluginClient,
    request: Value,
}

impl PluginClient {
    pub(crate) async fn open(host: &EngineHost, network: &str) -> anyhow::Result<Self> {
        let inspect = ["network", "inspect", "--format", "{{.Id}}", network];
        let id = host.docker(&inspect).await?.done()?.trim().to_owned();
        let option = json!({ "Options": { "weft.network": network } });
        let plugin = host.plugin();
        let pool = plugin.call("IpamDriver.RequestPool", &option).await?;
        Ok(Self {
            plugin,
            network: id,
            pool,
        })
    }

    pub(crate) fn ask(&self, number: usize) -> RequestedEndpoint<'_> {
        let request = json!({
            "PoolID": self.pool["PoolID"],
            "Address": "",
            "NetworkID": self.network,
            // The first 12 characters are the name of an endpoint without a known container, and part of the link's name.
            "EndpointID": format!("{:08x}{:056x}", number + 1, 0),
        });
        RequestedEndpoint {
            plugin_client: self,
            request,
        }
    }
}

impl RequestedEndpoint<'_> {
    async fn call(&mut self, step: &str) -> anyhow::Result<()> {
        let answer: Value = self.plugin_client.plugin.call(step, &self.request).await?;
        if let Some(address) = answer["Address"].as_str() {
            let (bare, _length) = address.split_once('/').context("no length")?;
            self.request["Interface"] = json!({ "Address": address });
            self.request["Address"] = bare.into();
        }
        Ok(())
    }

    pub(crate) async fn create_and_join(&mut self) -> anyhow::Result<()> {
        for step in &STEPS[..CREATE_AND_JOIN] {
            self.call(step).await?;
        }
        Ok(())
    }

    pub(crate) async fn leave_and_delete(&mut self) -> anyhow::Result<()> {
        for step in &STEPS[CREATE_AND_JOIN..] {
            self.call(step).await?;
        }
        Ok(())
    }
}
