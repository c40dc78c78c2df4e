//! Routers that put nodes behind NAT. Each takes the place and the address of its node on the bridge.

use std::net::Ipv4Addr;

use anyhow::Context;
use ipnet::Ipv4Net;
use weft_dataplane::VirtualHost;

use super::{LocalCluster, NAMESPACES, UNDERLAY, address};
use crate::nat::NatLayout;

/// The addresses of the bridge and of all private networks. With a default route instead, a query to the machine's DNS server would time
/// out, and not fail at once.
const ROUTED: Ipv4Net = Ipv4Net::new_assert(UNDERLAY, 16);
/// The gateway on the bridge, above the addresses of all nodes.
const GATEWAY: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 254), 24);
/// The last byte of the private addresses of a router and of its node.
const ROUTER: u8 = 1;
const NODE: u8 = 2;

impl LocalCluster {
    /// Moves nodes to further namespaces behind routers. Call it after [`Self::connect`], and before the nodes start.
    pub(crate) async fn put_behind_nat(&mut self, nat: &NatLayout) -> anyhow::Result<()> {
        if nat.is_empty() {
            return Ok(());
        }
        let checked = self.hosts[0].check_header_changes().await;
        checked.context("nodes behind NAT need root on this kernel; use sudo")?;
        VirtualHost::add_gateway(&self.hosts, GATEWAY, ROUTED).await?;
        for index in nat.nodes.iter().copied() {
            let name = &self.nodes[index].name;
            let created = self.hosts[index].create_behind_nat(
                self.directory
                    .join(NAMESPACES)
                    .join(format!("{name}-private")),
                private_address(index, ROUTER),
                private_address(index, NODE),
                ROUTED,
                nat.has_random_ports,
            );
            let created = created.await;
            // The mount of the router keeps its namespace.
            self.hosts[index] = created.with_context(|| format!("cannot put {name} behind NAT"))?;
        }
        self.nat = nat.clone();
        Ok(())
    }

    pub(crate) fn nat(&self) -> &NatLayout {
        &self.nat
    }

    /// Returns the address of a node in its network namespace.
    pub(super) fn own_address(&self, index: usize) -> Ipv4Addr {
        if self.nat.is_public(index) {
            address(UNDERLAY, index)
        } else {
            private_address(index, NODE).addr()
        }
    }
}

/// Returns an address in the private network of a node: 198.18.3.0/24 for `n3`.
fn private_address(index: usize, last: u8) -> Ipv4Net {
    let [a, b, _, number] = address(UNDERLAY, index).octets();
    Ipv4Net::new_assert(Ipv4Addr::new(a, b, number, last), 24)
}
