//! The checks of a host that need no daemon.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    Check, Finding,
    firewall::{Firewall, IncomingPacket},
    list, quote,
};
use crate::{
    model::{Family, Port, PortProtocol},
    overlay::{TunnelSettings, Underlay},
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
        let mut findings = self.dropped_ports();
        findings.extend(self.underlay.iter().flat_map(UnderlayFacts::findings));
        findings.extend(self.tables.iter().filter_map(TableUsage::finding));
        findings.extend(self.disk.as_ref().and_then(DiskFacts::finding));
        findings
    }

    fn dropped_ports(&self) -> Vec<Finding> {
        let mut dropped = BTreeMap::<_, Vec<&IncomingPacket>>::new();
        for packet in &self.packets {
            for owner in self.firewall.dropping(packet) {
                dropped.entry(owner).or_default().push(packet);
            }
        }
        let finding = |(owner, packets): (super::firewall::FirewallOwner, Vec<&IncomingPacket>)| {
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
            let finding = Check::Firewall.problem(text);
            let finding = finding.fixed_by(owner.command(ports.iter().copied()));
            ports.iter().fold(finding, |finding, port| {
                finding.explaining(match port.protocol {
                    _ if port.number != self.own_port => &[Check::Tunnels],
                    PortProtocol::Udp => &[Check::Gossip],
                    PortProtocol::Tcp => &[Check::Address, Check::Members, Check::Leader],
                })
            })
        };
        dropped.into_iter().map(finding).collect()
    }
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
            let command = format!("ip link set {} mtu {}", quote(name), Underlay::MTU);
            Check::Mtu.warning(text).fixed_by(command)
        });
        filtered.into_iter().chain(small)
    }
}

/// The checks that fail on a host that gets no packets from other nodes.
pub const UNREACHABLE: [Check; 4] = [Check::Gossip, Check::Members, Check::Leader, Check::Tunnels];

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
        Some(Check::Limits.problem(text).fixed_by(command))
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
    }
}
