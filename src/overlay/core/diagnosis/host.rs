//! The checks of a host that need no daemon.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;

pub use weft_state::diagnosis::UNREACHABLE;

use super::{
    Check, Finding,
    firewall::{Firewall, FirewallOwner, IncomingPacket, Opening},
    list, quote,
};
use crate::{
    model::{Family, Port, PortProtocol},
    overlay::{TunnelSettings, Underlay, WIREGUARD_PREFIX},
};

/// Free space below which the data file may soon be unable to grow.
const FREE_MIN: u64 = 32 << 20;

/// The measured state of a host.
#[derive(Debug, Default)]
pub struct HostFacts {
    /// The firewall.
    pub firewall: Firewall,
    /// The packets that it must accept.
    pub packets: Vec<IncomingPacket>,
    /// The port of gossip and streams. The others belong to tunnels.
    pub own_port: u16,
    /// The interface with the address of the node.
    pub underlay: Option<UnderlayFacts>,
    /// The limited tables.
    pub tables: Vec<TableUsage>,
    /// The disk with the data directory.
    pub disk: Option<DiskFacts>,
}

/// The interface that carries the tunnels.
#[derive(Debug)]
pub struct UnderlayFacts {
    /// Its name.
    pub interface: String,
    /// Its address and MTU.
    pub underlay: Underlay,
    /// Whether its reverse path filter is strict, and the host has dropped a packet for that reason.
    pub has_filtered: bool,
    /// The other nodes to which the host routes through another interface, with its name.
    pub routed_elsewhere: Vec<(IpAddr, String)>,
}

/// A table of the kernel with a limited size.
#[derive(Clone, Copy, Debug)]
pub struct TableUsage {
    /// The table.
    pub table: LimitedTable,
    /// The number of entries.
    pub used: u64,
    /// The maximum.
    pub limit: u64,
}

/// The tables that drop packets or fail operations when they are full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LimitedTable {
    /// The neighbours of all network namespaces, after the kernel has refused an entry.
    Neighbours(Family),
    /// The tracked connections.
    Connections,
    /// The open files of this process.
    Files {
        /// Its id.
        process: u32,
    },
}

/// A file system.
#[derive(Debug)]
pub struct DiskFacts {
    /// An existing directory in it.
    pub directory: String,
    /// Its free space in bytes.
    pub free: u64,
    /// Whether it is mounted read-only.
    pub is_read_only: bool,
}

impl HostFacts {
    /// Returns the faults.
    pub fn findings(&self) -> Vec<Finding> {
        self.findings_with(&[])
    }

    /// The same without commands that open one of the ports in `closed`.
    #[doc(hidden)]
    pub fn findings_with(&self, closed: &[Port]) -> Vec<Finding> {
        let dropped = self.dropped_ports(closed).into_iter();
        let mut findings: Vec<_> = dropped.map(|(_, finding)| finding).collect();
        findings.extend(self.limited_members());
        findings.extend(self.underlay.iter().flat_map(UnderlayFacts::findings));
        findings.extend(self.tables.iter().filter_map(TableUsage::finding));
        findings.extend(self.disk.as_ref().and_then(DiskFacts::finding));
        findings
    }

    /// Warns of rate limits on the streams of members, which open several connections at once.
    fn limited_members(&self) -> impl Iterator<Item = Finding> {
        let port = Port {
            protocol: PortProtocol::Tcp,
            number: self.own_port,
        };
        let mut limited = BTreeMap::<_, Vec<IpNet>>::new();
        for packet in self.packets.iter().filter(|packet| packet.port == port) {
            if let Some(source) = packet.source {
                let peer = if is_inside_wireguard(packet) {
                    WIREGUARD_PREFIX.into()
                } else {
                    source.into()
                };
                for (owner, hook) in self.firewall.counting(packet) {
                    limited
                        .entry((owner, hook, packet.family))
                        .or_default()
                        .push(peer);
                }
            }
        }
        limited.into_iter().map(move |((owner, hook, _), peers)| {
            let text = format!(
                "{} limits the connections of other nodes to {port}, and can ban them; exempt the members",
                owner.describe()
            );
            let opening = Opening { port, peers, is_reply: false };
            Check::Firewall.warning(text).fixed_by(owner.command_for(hook, &[opening]))
        })
    }

    /// Returns the chains that drop the packets of other nodes, according to their rules.
    #[doc(hidden)]
    pub fn dropped_ports(&self, closed: &[Port]) -> Vec<(FirewallOwner, Finding)> {
        let mut dropped = BTreeMap::<_, Vec<&IncomingPacket>>::new();
        for packet in &self.packets {
            for owner in self.firewall.dropping(packet) {
                dropped.entry(owner).or_default().push(packet);
            }
        }
        let finding = |(owner, packets): (FirewallOwner, Vec<&IncomingPacket>)| {
            let ports: BTreeSet<Port> = packets.iter().map(|it| it.port).collect();
            let sources: BTreeSet<IpAddr> = packets.iter().filter_map(|it| it.source).collect();
            let to_ports = self.packets.iter().filter(|it| ports.contains(&it.port));
            let from = match to_ports.count() > packets.len() && !sources.is_empty() {
                true => format!(" from {}", list(sources)),
                false => String::new(),
            };
            let named: Vec<String> = ports.iter().map(Port::to_string).collect();
            let (firewall, named) = (owner.describe(), named.join(", "));
            let text = format!("{firewall} drops the packets of other nodes to {named}{from}");
            let mut flows = BTreeMap::<_, Vec<&IncomingPacket>>::new();
            for packet in &packets {
                let flow = (packet.port, is_inside_wireguard(packet));
                flows.entry(flow).or_default().push(packet);
            }
            let allowed = flows
                .iter()
                .filter(|((port, is_inside), _)| *is_inside || !closed.contains(port));
            let openings: Vec<_> = allowed
                .filter_map(|(_, dropped)| Some((self.opening(dropped)?, *dropped.first()?)))
                .collect();
            let mut finding = Check::Firewall.problem(text);
            if openings.len() < flows.len() {
                finding.text += if closed.iter().any(|port| ports.contains(port)) {
                    "; VXLAN is not encrypted and must not cross NAT, so use encrypted networks"
                } else {
                    "; open the port of VXLAN only for the addresses of the other nodes"
                };
            }
            if !openings.is_empty() {
                finding = finding.opened_by(self.firewall.opening_command(&owner, &openings));
            }
            let finding = ports.iter().fold(finding, |finding, port| {
                finding.explaining(match port.protocol {
                    _ if port.number != self.own_port => &[Check::Tunnels],
                    PortProtocol::Udp => &[Check::Gossip],
                    PortProtocol::Tcp => &[Check::Address, Check::Members, Check::Leader],
                })
            });
            (owner, finding)
        };
        dropped.into_iter().map(finding).collect()
    }

    /// Returns the senders of the dropped packets to a port; `None` if they are unknown. Only the port of gossip, at which new
    /// nodes join, is opened for all, unless the firewall already selects its senders.
    fn opening(&self, dropped: &[&IncomingPacket]) -> Option<Opening> {
        let first = *dropped.first()?;
        let sources = dropped.iter().filter_map(|packet| packet.source);
        let mut peers: Vec<IpNet> = sources.map(IpNet::from).collect();
        if is_inside_wireguard(first) {
            peers = vec![WIREGUARD_PREFIX.into()];
        } else if first.port.number == self.own_port {
            let of_any = IncomingPacket {
                source: None,
                ..first.clone()
            };
            if !self.firewall.dropping(&of_any).is_empty() {
                peers.clear();
            }
        } else if peers.is_empty() {
            return None;
        }
        Some(Opening {
            port: first.port,
            peers,
            is_reply: false,
        })
    }
}

fn is_inside_wireguard(packet: &IncomingPacket) -> bool {
    packet
        .source
        .is_some_and(|source| IpNet::from(WIREGUARD_PREFIX).contains(&source))
}

impl UnderlayFacts {
    fn findings(&self) -> impl Iterator<Item = Finding> {
        let (name, mtu) = (&self.interface, self.underlay.mtu);
        let elsewhere = self.routed_elsewhere.first().filter(|_| self.has_filtered);
        let filtered = elsewhere.map(|(_, other)| {
            let nodes = list(self.routed_elsewhere.iter().map(|(node, _)| node));
            let setting = quote(&format!("net/ipv4/conf/{name}/rp_filter"));
            let text = format!(
                "the strict reverse path filter of {name} drops the packets of {nodes}, because the route to them leads through {other}"
            );
            (Check::RpFilter.problem(text))
                .fixed_by(format!("sysctl -w {setting}=2"))
                .explaining(&UNREACHABLE)
        });
        let left = self.underlay.settings().mtu;
        let small = (left < TunnelSettings::MTU_MIN).then(|| {
            let text = format!(
                "{name} has MTU {mtu}, which leaves {left} for networks: too little for IPv6"
            );
            Check::Mtu.warning(text)
        });
        filtered.into_iter().chain(small)
    }
}

/// Returns the problem if the interface with the address of a node has no link.
#[doc(hidden)]
pub fn link_finding(name: &str, is_up: bool, has_carrier: bool) -> Option<Finding> {
    let state = match (is_up, has_carrier) {
        (false, _) => "is down",
        (true, false) => "has no carrier: check its cable and the port of the switch",
        (true, true) => return None,
    };
    let text = format!("{name}, the interface with the address of this node, {state}");
    Some(Check::Address.problem(text).explaining(&UNREACHABLE))
}

impl TableUsage {
    fn finding(&self) -> Option<Finding> {
        let Self { table, used, limit } = *self;
        if used < limit - limit / 20 {
            return None;
        }
        let raised = limit.saturating_mul(4).max(65_536);
        let (name, effect, command) = match table {
            LimitedTable::Neighbours(family) => {
                let family = if family == Family::V4 { 4 } else { 6 };
                let setting = format!("net.ipv{family}.neigh.default.gc_thresh3");
                let command = format!("sysctl -w {setting}={raised}");
                ("neighbour table", "packets are dropped", command)
            }
            LimitedTable::Connections => {
                let command = format!("sysctl -w net.netfilter.nf_conntrack_max={raised}");
                ("conntrack table", "new connections are dropped", command)
            }
            LimitedTable::Files { process } => {
                let command = format!("prlimit --pid {process} --nofile={raised}");
                ("table of open files", "containers cannot start", command)
            }
        };
        let text = format!("the {name} is full, with {used} of {limit} entries: {effect}");
        let finding = Check::Limits.problem(text).fixed_by(command);
        Some(match table {
            // A probe cannot observe these drops, so it would suggest another cause.
            LimitedTable::Neighbours(_) | LimitedTable::Connections => {
                finding.explaining(&[Check::Dataplane, Check::Names, Check::Routes])
            }
            LimitedTable::Files { .. } => finding,
        })
    }
}

impl DiskFacts {
    fn finding(&self) -> Option<Finding> {
        let directory = &self.directory;
        let mount = format!("\"$(findmnt -no TARGET --target {})\"", quote(directory));
        if self.is_read_only {
            let text = format!("the file system of {directory} is read-only");
            let command = format!("mount -o remount,rw {mount}");
            return Some(Check::Disk.problem(text).fixed_by(command));
        }
        (self.free < FREE_MIN).then(|| {
            let free = self.free >> 20;
            Check::Disk.warning(format!(
                "the file system of {directory} has only {free} MiB free: delete files there; `du -xhd1 {mount}` lists their sizes"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_table_is_reported() {
        let usage = |used| TableUsage {
            table: LimitedTable::Neighbours(Family::V6),
            used,
            limit: 1_024,
        };

        assert_eq!(usage(900).finding(), None);
        assert_eq!(
            usage(1_024).finding().unwrap().command.unwrap(),
            "sysctl -w net.ipv6.neigh.default.gc_thresh3=65536"
        );
    }

    #[test]
    fn table_that_drops_packets_explains_failed_probes() {
        let explains = |table| {
            let (used, limit) = (1_024, 1_024);
            let finding = TableUsage { table, used, limit }.finding().unwrap();
            finding.explains.contains(&Check::Dataplane)
        };

        assert!(explains(LimitedTable::Neighbours(Family::V4)));
        assert!(explains(LimitedTable::Connections));
        assert!(!explains(LimitedTable::Files { process: 1 }));
    }

    #[test]
    fn firewall_that_drops_one_node_names_it_and_explains_only_its_port() {
        let packet = |port: &str, source: u8| IncomingPacket {
            port: port.parse().unwrap(),
            family: Family::V4,
            interface: None,
            source: Some([192, 0, 2, source].into()),
            destination: None,
        };
        let mut facts = HostFacts {
            packets: vec![
                packet("9338", 2),
                packet("4789/udp", 2),
                packet("4789/udp", 3),
            ],
            own_port: 9338,
            ..HostFacts::default()
        };
        let saved = "*filter\n:INPUT ACCEPT\n-A INPUT -s 192.0.2.3/32 -p udp -j DROP";
        facts.firewall.add_iptables("iptables", Family::V4, saved);

        let findings = facts.findings();

        assert!(findings[0].text.ends_with("to 4789/udp from 192.0.2.3"));
        assert_eq!(findings[0].explains, [Check::Tunnels]);
        let command = findings[0].command.as_deref().unwrap();
        assert!(command.contains("INPUT -s 192.0.2.3 -p udp"), "{command}");
        let behind_nat = facts.findings_with(&["4789/udp".parse().unwrap()]);
        assert_eq!(behind_nat[0].command, None);
    }
}
