//! Decides whether the output chains of a relay drop the packets that its kernel copies.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use super::{CheckedPacket, Firewall, FirewallOwner, IncomingPacket};
use crate::{
    diagnosis::{Check, Finding, quote},
    model::{Family, Port, PortProtocol},
};

impl Firewall {
    /// Returns a problem for each chain that drops the packets that are relayed from `port` to one of the `receivers`.
    #[doc(hidden)]
    pub fn relay_findings(&self, port: u16, receivers: &[SocketAddr]) -> Vec<Finding> {
        let mut owners = BTreeSet::new();
        for receiver in receivers {
            let headers = IncomingPacket {
                port: Port {
                    protocol: PortProtocol::Udp,
                    number: receiver.port(),
                },
                family: Family::of(receiver.ip()),
                interface: None,
                source: None,
                destination: Some(receiver.ip()),
            };
            let packet = CheckedPacket {
                headers: &headers,
                relay_port: Some(port),
            };
            for table in self.tables_of(headers.family) {
                for (chain, owner, policy_accepts) in &table.outputs {
                    let outcomes = table.run(chain, packet, &mut BTreeMap::new(), 0);
                    if !outcomes.may_pass(*policy_accepts) {
                        owners.insert(owner);
                    }
                }
            }
        }
        let owners = owners.into_iter();
        owners.filter_map(|owner| finding(owner, port)).collect()
    }
}

fn finding(owner: &FirewallOwner, port: u16) -> Option<Finding> {
    let (chain, command) = match owner {
        FirewallOwner::Iptables { program, table } => (
            format!("{program} (table {table}, chain OUTPUT)"),
            format!(
                "{program} -t {} -I OUTPUT -p udp --sport {port} -j ACCEPT",
                quote(table)
            ),
        ),
        FirewallOwner::Nftables { chain } => {
            let chain = chain.each_ref().map(|word| quote(word)).join(" ");
            (
                owner.describe(),
                format!("nft insert rule {chain} udp sport {port} accept"),
            )
        }
        // Only input chains are attributed to these programs.
        FirewallOwner::Ufw | FirewallOwner::Firewalld { .. } => return None,
    };
    let text =
        format!("{chain} drops the packets that this node relays for other nodes from {port}/udp");
    Some(Check::Firewall.problem(text).fixed_by(command))
}
