//! Decides whether the input chains of a host's firewall drop the first packet of a connection.
//!
//! ufw and firewalld write rules of iptables and nftables, so those two formats cover all four. A condition that depends on more than
//! the packet may be true or false. A packet counts as dropped only if it is dropped in both cases.

mod commands;
mod iptables;
mod nftables;
mod relay;
mod senders;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

#[doc(hidden)]
pub use self::commands::Opening;
pub(super) use self::commands::command_before;
use crate::model::{Family, Port};

/// Maximum depth of jumps; the kernel has a lower one. A deeper chain counts as accepting.
const DEPTH_MAX: usize = 32;
/// The chains with the rules of ufw's users.
const UFW_USER_CHAINS: [&str; 2] = ["ufw-user-input", "ufw6-user-input"];

/// The first packet of a connection to a host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IncomingPacket {
    /// Its destination port.
    pub port: Port,
    /// Its address family.
    pub family: Family,
    /// The interface at which it arrives, if known.
    pub interface: Option<String>,
    /// Its source, if known.
    pub source: Option<IpAddr>,
    /// Its destination, if known.
    pub destination: Option<IpAddr>,
}

/// The packet for which a chain is evaluated.
#[derive(Clone, Copy)]
struct CheckedPacket<'a> {
    headers: &'a IncomingPacket,
    /// The source port of a relayed packet, which leaves the host as a reply without a socket. `None` for an incoming packet.
    relay_port: Option<u16>,
}

impl<'a> From<&'a IncomingPacket> for CheckedPacket<'a> {
    fn from(headers: &'a IncomingPacket) -> Self {
        Self {
            headers,
            relay_port: None,
        }
    }
}

/// The tables of one network namespace.
#[derive(Debug, Default)]
pub struct Firewall {
    tables: Vec<RuleTable>,
}

/// The program that has written a rule, with the words that its commands need.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FirewallOwner {
    /// ufw.
    Ufw,
    /// firewalld.
    Firewalld {
        /// The zone of the interface.
        zone: Option<String>,
    },
    /// iptables.
    Iptables {
        /// The program for this family and backend.
        program: String,
        /// The table.
        table: String,
    },
    /// nftables.
    Nftables {
        /// The family, the table and the chain.
        chain: [String; 3],
    },
}

#[derive(Debug)]
struct RuleTable {
    /// `None` for both.
    family: Option<Family>,
    /// The chains at the input hook, each with its owner and whether its policy accepts.
    inputs: Vec<(String, FirewallOwner, bool)>,
    /// The same for the prerouting and output hooks.
    preroutings: Vec<(String, FirewallOwner, bool)>,
    outputs: Vec<(String, FirewallOwner, bool)>,
    chains: BTreeMap<String, Vec<FirewallRule>>,
}

#[derive(Clone, Debug)]
struct FirewallRule {
    conditions: Vec<Condition>,
    action: RuleAction,
    /// Its number in a chain of iptables, or its handle in nftables.
    position: u64,
}

#[derive(Clone, Debug)]
enum RuleAction {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
    /// Counts the packet for a limit that probes could use up, and continues.
    Count,
}

/// Whether a field has one of the values.
#[derive(Clone, Debug)]
struct Condition {
    field: PacketField,
    /// Names, numbers, prefixes, and ranges with a hyphen.
    values: Vec<String>,
    is_negated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PacketField {
    Family,
    Protocol,
    Port,
    SourcePort,
    Interface,
    OutputInterface,
    /// The user or the group of the sending socket.
    SocketOwner,
    Source,
    Destination,
    /// The state of the connection, the type of the destination, or the type of the packet.
    Kind,
    Unknown,
}

/// The possible results of a chain. If there is none, it drops the packet.
#[derive(Clone, Copy, Default)]
struct Outcomes {
    accepts: bool,
    returns: bool,
}

impl Outcomes {
    fn may_pass(self, policy_accepts: bool) -> bool {
        self.accepts || (self.returns && policy_accepts)
    }
}

impl Firewall {
    /// Returns the owners of the chains that drop a packet.
    pub fn dropping(&self, packet: &IncomingPacket) -> Vec<FirewallOwner> {
        let chains = self.dropping_chains(packet).into_iter();
        chains.map(|(.., owner)| owner).collect()
    }

    fn dropping_chains(&self, packet: &IncomingPacket) -> Vec<(&RuleTable, &str, FirewallOwner)> {
        let mut chains = Vec::new();
        let packet = CheckedPacket::from(packet);
        for table in self.tables_of(packet.headers.family) {
            for (chain, owner, policy_accepts) in &table.inputs {
                let mut visited = BTreeMap::new();
                let outcomes = table.run(chain, packet, &mut visited, 0);
                if outcomes.may_pass(*policy_accepts) {
                    continue;
                }
                let owner = front_end(visited.into_keys()).unwrap_or_else(|| owner.clone());
                chains.push((table, chain.as_str(), owner));
            }
        }
        chains
    }

    fn tables_of(&self, family: Family) -> impl Iterator<Item = &RuleTable> {
        let tables = self.tables.iter();
        tables.filter(move |table| table.family.is_none_or(|only| only == family))
    }
}

/// Returns the program that manages the chains that a packet has visited.
fn front_end<'a>(chains: impl Iterator<Item = &'a str>) -> Option<FirewallOwner> {
    let chains: Vec<&str> = chains.map(|it| it.trim_start_matches("filter_")).collect();
    // `ufw disable` leaves its other chains behind.
    if UFW_USER_CHAINS.iter().any(|chain| chains.contains(chain)) {
        return Some(FirewallOwner::Ufw);
    }
    let zones = chains.iter().filter_map(|it| it.strip_prefix("IN_"));
    let zone = zones
        .filter(|it| !it.starts_with("policy_"))
        .min_by_key(|it| it.len());
    let is_firewalld = chains.contains(&"INPUT_ZONES") || chains.contains(&"INPUT_POLICIES");
    is_firewalld.then(|| FirewallOwner::Firewalld {
        zone: zone.map(str::to_owned),
    })
}

impl FirewallOwner {
    /// Returns its name for a message.
    pub fn describe(&self) -> String {
        match self {
            Self::Ufw => "ufw".to_owned(),
            Self::Firewalld { .. } => "firewalld".to_owned(),
            Self::Iptables { program, table } => format!("{program} (table {table}, chain INPUT)"),
            Self::Nftables {
                chain: [family, table, chain],
            } => format!("nftables (table {family} {table}, chain {chain})"),
        }
    }
}

impl RuleTable {
    fn run<'a>(
        &'a self,
        chain: &'a str,
        packet: CheckedPacket<'_>,
        visited: &mut BTreeMap<&'a str, Outcomes>,
        depth: usize,
    ) -> Outcomes {
        if let Some(known) = visited.get(chain) {
            return *known;
        }
        let mut outcomes = Outcomes {
            accepts: depth > DEPTH_MAX,
            returns: false,
        };
        let mut rules = self.chains.get(chain).into_iter().flatten();
        while !outcomes.accepts {
            let Some(rule) = rules.next() else {
                outcomes.returns = true;
                break;
            };
            let matches = rule.matches(packet);
            if matches == Some(false) {
                continue;
            }
            match &rule.action {
                RuleAction::Count => continue,
                RuleAction::Accept => outcomes.accepts = true,
                RuleAction::Drop => {}
                RuleAction::Return => outcomes.returns = true,
                RuleAction::Jump(target) => {
                    let called = self.run(target, packet, visited, depth + 1);
                    outcomes.accepts |= called.accepts;
                    if called.returns {
                        continue;
                    }
                }
                RuleAction::Goto(target) => {
                    let called = self.run(target, packet, visited, depth + 1);
                    outcomes.accepts |= called.accepts;
                    outcomes.returns |= called.returns;
                }
            }
            if matches.is_some() {
                break;
            }
        }
        visited.insert(chain, outcomes);
        outcomes
    }
}

impl FirewallRule {
    /// Returns `None` if it depends on more than the packet.
    fn matches(&self, packet: CheckedPacket<'_>) -> Option<bool> {
        let mut result = Some(true);
        for condition in &self.conditions {
            match condition.holds(packet) {
                Some(true) => {}
                Some(false) => return Some(false),
                None => result = None,
            }
        }
        result
    }
}

impl Condition {
    fn new(field: PacketField, values: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            field,
            values: values.into_iter().map(Into::into).collect(),
            is_negated: false,
        }
    }

    fn unknown() -> Self {
        Self::new(PacketField::Unknown, [""])
    }

    /// Returns `None` if it depends on more than the packet.
    fn holds(&self, packet: CheckedPacket<'_>) -> Option<bool> {
        let mut result = Some(false);
        for value in &self.values {
            match self.field.has(value, packet) {
                Some(true) => return Some(!self.is_negated),
                Some(false) => {}
                None => result = None,
            }
        }
        result.map(|_| self.is_negated)
    }
}

impl PacketField {
    fn has(self, value: &str, checked: CheckedPacket<'_>) -> Option<bool> {
        let packet = checked.headers;
        let is_relayed = checked.relay_port.is_some();
        let is = |names: &[&str]| Some(names.iter().any(|it| it.eq_ignore_ascii_case(value)));
        match self {
            Self::Family if packet.family == Family::V4 => is(&["ip", "ipv4"]),
            Self::Family => is(&["ip6", "ipv6"]),
            Self::Protocol => match packet.port.protocol.to_string().as_str() {
                "tcp" => is(&["tcp", "6", "all", "th"]),
                _ => is(&["udp", "17", "all", "th"]),
            },
            Self::Port => is_in_range(value, packet.port.number),
            Self::SourcePort => is_in_range(value, checked.relay_port?),
            Self::OutputInterface => (is_relayed && value == "lo").then_some(false),
            Self::SocketOwner => is_relayed.then_some(false),
            Self::Interface => {
                let Some(name) = &packet.interface else {
                    // The packet comes from another host.
                    return (value == "lo").then_some(false);
                };
                let prefix = value.strip_suffix(['*', '+']);
                Some(prefix.map_or(name == value, |prefix| name.starts_with(prefix)))
            }
            Self::Source => has_address(value, packet.source?),
            Self::Destination => has_address(value, packet.destination?),
            Self::Kind if is_relayed => is(&[
                "established",
                "confirmed",
                "assured",
                "seen-reply",
                "unicast",
                "host",
            ]),
            Self::Kind => is(&["new", "local", "host"]),
            Self::Unknown => None,
        }
    }
}

fn has_address(value: &str, address: IpAddr) -> Option<bool> {
    let prefix = value.parse::<IpNet>().map(|it| it.contains(&address));
    prefix.ok().or_else(|| is_in_range(value, address))
}

fn is_in_range<T: std::str::FromStr + Ord>(range: &str, value: T) -> Option<bool> {
    let (low, high) = range.split_once('-').unwrap_or((range, range));
    Some((low.parse::<T>().ok()?..=high.parse().ok()?).contains(&value))
}
