//! Outgoing IPv6 for the containers of Weft's IPv6 networks.
//!
//! IPv6 on the gateway bridge would also apply to the containers of IPv4 networks, and lead the IPv6 clients of their published ports to
//! an address at which they do not listen. So the engine gets another bridge, for which it installs its usual firewall and NAT rules, and
//! Weft connects only the containers that need it.

use std::{io, net::Ipv6Addr};

use ipnet::Ipv6Net;
use serde::de::IgnoredAny;
use serde_json::json;
use weft_core::model::Prefix;
use weft_dataplane::Ipv6Uplink;
use weft_plugin::CallError;

use super::{ContainerUplinks, UplinkError, open};
use crate::engine::{
    descriptions::EngineInventory,
    listing::{EngineNetwork, short_id},
};

/// The subnet of the bridge. It is masqueraded, so all hosts have the same.
const SUBNET: Ipv6Net =
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd77, 0x6566, 0x7436, 0, 0, 0, 0, 0), 64);
const GATEWAY: Ipv6Addr = Ipv6Addr::from_bits(SUBNET.addr().to_bits() + 1);
/// The beginning of the names of Weft's ports in the bridge.
const PORT_PREFIX: &str = "w6";

/// Returns the name of the bridge in the engine.
pub(crate) fn ipv6_bridge_name(driver: &str) -> String {
    format!("{driver}-ipv6")
}

/// Removes the uplink of a sandbox, if it has one.
pub(super) async fn detach(sandbox: &str) -> io::Result<()> {
    match port_name(sandbox) {
        Some(port) => Ipv6Uplink::detach(&port).await,
        None => Ok(()),
    }
}

impl ContainerUplinks {
    /// Attaches a container before its start. Before Docker 28, its sandbox does not exist yet, so only the bridge is created.
    pub(in crate::engine) async fn handle_request(
        &self,
        known: &mut EngineInventory,
        network: &str,
        sandbox: &str,
    ) {
        let is_routed = known
            .networks
            .listed
            .get(network)
            .is_some_and(|network| !network.internal);
        if is_routed && let Err(error) = self.attach_ipv6(known, sandbox, Ipv6Addr::LOCALHOST).await
        {
            tracing::debug!(%error, "cannot give a container its IPv6 uplink before its start, retrying after it");
        }
    }

    /// Removes the uplinks of containers that have left their networks while no daemon ran. Returns whether that is complete.
    pub(in crate::engine) async fn prune(&mut self, known: &EngineInventory) -> bool {
        let bridge = self
            .listed_ipv6_bridge(known)
            .and_then(EngineNetwork::bridge_interface);
        let Some(bridge) = bridge.filter(|_| !self.is_pruned) else {
            self.is_pruned = true;
            return true;
        };
        if known.containers.is_inspecting() {
            return false;
        }
        let used: Vec<String> = self
            .sandboxes
            .values()
            .filter_map(|sandbox| port_name(sandbox))
            .collect();
        let pruned = async {
            let ports = Ipv6Uplink::ports(&bridge).await?;
            for port in ports
                .iter()
                .filter(|port| port.starts_with(PORT_PREFIX) && !used.contains(port))
            {
                Ipv6Uplink::detach(port).await?;
            }
            io::Result::Ok(())
        };
        match pruned.await {
            Ok(()) => self.is_pruned = true,
            Err(error) => self.engine.warn(&bridge, &error.to_string()),
        }
        self.is_pruned
    }

    /// Attaches a sandbox if it has the address `expected`. Otherwise it has disabled IPv6.
    pub(super) async fn attach_ipv6(
        &self,
        known: &mut EngineInventory,
        sandbox: &str,
        expected: Ipv6Addr,
    ) -> Result<(), UplinkError> {
        let Some(bridge) = self.ipv6_bridge(known).await? else {
            return Ok(());
        };
        if !open(sandbox)?.addresses().await?.contains(&expected.into()) {
            return Ok(detach(sandbox).await?);
        }
        let number = key(sandbox).and_then(|key| u128::from_str_radix(key, 16).ok());
        let (port, number) = port_name(sandbox)
            .zip(number)
            .ok_or(UplinkError::NoSandbox)?;
        let own = Ipv6Addr::from_bits(SUBNET.addr().to_bits() | 1 << 48 | number);
        let address = Prefix(Ipv6Net::new_assert(own, SUBNET.prefix_len()).into());
        let uplink = Ipv6Uplink {
            bridge,
            port,
            address,
            gateway: GATEWAY,
        };
        Ok(uplink.attach(&open(sandbox)?).await?)
    }

    /// Returns the interface of the bridge. Creates it unless a bridge would lead nowhere, because the engine then turns on forwarding.
    async fn ipv6_bridge(&self, known: &mut EngineInventory) -> Result<Option<String>, CallError> {
        if self.listed_ipv6_bridge(known).is_none()
            && known.version.masquerades_ipv6()
            && Ipv6Uplink::is_useful()
        {
            let name = ipv6_bridge_name(&self.engine.driver);
            let request = json!({
                "Name": name,
                "CheckDuplicate": true,
                "Driver": "bridge",
                "EnableIPv4": false,
                "EnableIPv6": true,
                "IPAM": {"Config": [{"Subnet": SUBNET.to_string(), "Gateway": GATEWAY}]},
                "Options": {"com.docker.network.bridge.enable_icc": "false"},
            });
            self.engine
                .client
                .post::<IgnoredAny>("/networks/create", &request)
                .await?;
            let created: EngineNetwork =
                self.engine.client.get(&format!("/networks/{name}")).await?;
            known.networks.listed.insert(created.id.clone(), created);
        }
        Ok(self
            .listed_ipv6_bridge(known)
            .and_then(EngineNetwork::bridge_interface))
    }

    fn listed_ipv6_bridge<'a>(&self, known: &'a EngineInventory) -> Option<&'a EngineNetwork> {
        let name = ipv6_bridge_name(&self.engine.driver);
        known
            .networks
            .listed
            .values()
            .find(|network| network.name == name)
    }
}

/// Returns 12 hexadecimal digits that are new for each start of a container.
fn key(sandbox: &str) -> Option<&str> {
    sandbox.rsplit('/').next().and_then(short_id)
}

fn port_name(sandbox: &str) -> Option<String> {
    Some(format!("{PORT_PREFIX}{}", key(sandbox)?))
}
