//! What has happened to packets in one network namespace, from the events of nftables' tracing.
//!
//! A trace has a chain before and after all others in each hook. So a packet that enters a hook and does not leave it was dropped
//! there, also by a program that sends no events, such as iptables-legacy.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
};

use crate::model::{Family, Port, PortProtocol};

/// The targets of iptables that translate addresses.
const TRANSLATING: [&str; 5] = ["DNAT", "MASQUERADE", "NETMAP", "REDIRECT", "SNAT"];

/// A point on the path of a packet at which rules run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PacketHook {
    Ingress,
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
    Egress,
}

/// The headers of a packet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TracedPacket {
    pub protocol: PortProtocol,
    pub source: SocketAddr,
    pub destination: SocketAddr,
    /// Whether it is large enough for a fault of the MTU.
    pub is_large: bool,
}

/// Selects the packets from and to an address that have one of these ports at either end.
#[derive(Clone, Debug)]
pub struct PacketFilter {
    pub address: IpAddr,
    pub ports: Vec<Port>,
    /// If not empty, it also selects the packets to these ports from all other senders than these: NAT may have changed the source.
    pub known_senders: Vec<IpAddr>,
}

/// A rule, or the policy of a chain.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct TracedRule {
    /// As in `nft`.
    pub family: String,
    pub table: String,
    pub chain: String,
    /// The chain at the hook, from which the packet has jumped to `chain`.
    pub base_chain: String,
    /// `None` for a policy, and for a rule of iptables-legacy.
    pub handle: Option<u64>,
    /// `None` for a policy, and if no program can list the rule.
    pub text: Option<String>,
    /// Its position in its chain, from 1, if its text is known.
    pub number: Option<usize>,
    pub is_legacy: bool,
}

/// An event of the tracing.
#[derive(Clone, Debug)]
pub struct PacketEvent {
    /// The same in all events of a packet.
    pub id: u32,
    /// Whether the chain belongs to a bridge. The hooks of IP can run within those of a bridge.
    pub is_bridged: bool,
    pub packet: TracedPacket,
    pub step: PacketStep,
}

/// What a packet has reached.
#[derive(Clone, Debug)]
pub enum PacketStep {
    Enters(PacketHook),
    Leaves,
    /// A rule after which the packet stays in its base chain.
    Continues(TracedRule),
    Accepted(TracedRule),
    Dropped(TracedRule),
}

/// The way of a packet through one hook.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Passage {
    pub hook: PacketHook,
    pub is_bridged: bool,
    /// The packet at the start.
    pub packet: TracedPacket,
    /// The packet after a change of its addresses or ports, and the last rule before that.
    pub translated: Option<(TracedPacket, Option<TracedRule>)>,
    pub end: PassageEnd,
}

/// How a packet has left a hook.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PassageEnd {
    Passed,
    Dropped(TracedRule),
    /// Without an event.
    Lost,
}

/// A passage that has not ended.
struct OpenPassage {
    passage: Passage,
    base_chain: Option<String>,
    last_rule: Option<TracedRule>,
}

impl PacketHook {
    /// Returns whether its packets come from another namespace or host.
    pub fn is_incoming(self) -> bool {
        self <= Self::Forward
    }
}

impl TracedPacket {
    /// Returns whether either end has a port.
    pub fn has_port(&self, port: Port) -> bool {
        let numbers = [self.source.port(), self.destination.port()];
        port.protocol == self.protocol && numbers.contains(&port.number)
    }

    fn has_ends_of(&self, other: &Self) -> bool {
        (self.source, self.destination) == (other.source, other.destination)
    }
}

impl PacketFilter {
    /// Returns whether a packet is from or to the address.
    pub fn has_address(&self, packet: &TracedPacket) -> bool {
        [packet.source.ip(), packet.destination.ip()].contains(&self.address)
    }

    fn selects(&self, packet: &TracedPacket) -> bool {
        let known = &self.known_senders;
        let is_stranger = !known.is_empty() && !known.contains(&packet.source.ip());
        (is_stranger || self.has_address(packet))
            && self.ports.iter().any(|port| packet.has_port(*port))
    }
}

impl TracedRule {
    /// Returns whether Weft has written it.
    pub fn is_own(&self) -> bool {
        self.table == "weft" || self.table.starts_with("weft-")
    }

    /// Returns the program of iptables that lists it; `None` for a rule of `nft`.
    pub fn iptables(&self) -> Option<String> {
        let is_table = ["filter", "mangle", "nat", "raw", "security"].contains(&&*self.table);
        let is_chain = self
            .base_chain
            .bytes()
            .all(|byte| byte.is_ascii_uppercase());
        let backend = if self.is_legacy { "legacy" } else { "nft" };
        let family = self.address_family().filter(|_| is_table && is_chain)?;
        let six = if family == Family::V6 { "6" } else { "" };
        Some(format!("ip{six}tables-{backend}"))
    }

    /// Returns `None` if its table sees both families.
    pub fn address_family(&self) -> Option<Family> {
        match self.family.as_str() {
            "ip" => Some(Family::V4),
            "ip6" => Some(Family::V6),
            _ => None,
        }
    }

    /// Returns whether it is a rule of iptables-legacy that translates addresses.
    pub fn translates(&self) -> bool {
        let mut words = self.text.iter().flat_map(|text| text.split(' '));
        words.any(|word| TRANSLATING.contains(&word))
    }
}

/// Returns the passages of the selected packets, each with the number of its packets.
pub fn passages(filter: &PacketFilter, events: Vec<PacketEvent>) -> BTreeMap<Passage, usize> {
    let mut open = BTreeMap::<(u32, bool), OpenPassage>::new();
    let mut ended = Vec::new();
    for event in events {
        let key = (event.id, event.is_bridged);
        if let PacketStep::Enters(hook) = event.step {
            let former = open.insert(key, OpenPassage::new(hook, &event));
            ended.extend(former.map(|former| former.passage));
            continue;
        }
        let Some(mut current) = open.remove(&key) else {
            // This hook follows the last chain of the trace.
            if let PacketStep::Dropped(rule) = &event.step {
                let mut egress = OpenPassage::new(PacketHook::Egress, &event);
                egress.passage.end = PassageEnd::Dropped(egress.with_base_chain(rule.clone()));
                ended.push(egress.passage);
            }
            continue;
        };
        current.handle_event(event);
        if current.passage.end == PassageEnd::Lost {
            open.insert(key, current);
        } else {
            ended.push(current.passage);
        }
    }
    ended.extend(open.into_values().map(|current| current.passage));
    let mut counts = BTreeMap::new();
    for passage in ended {
        if filter.selects(&passage.packet) {
            *counts.entry(passage).or_default() += 1;
        }
    }
    counts
}

impl OpenPassage {
    fn new(hook: PacketHook, event: &PacketEvent) -> Self {
        Self {
            passage: Passage {
                hook,
                is_bridged: event.is_bridged,
                packet: event.packet,
                translated: None,
                end: PassageEnd::Lost,
            },
            base_chain: None,
            last_rule: None,
        }
    }

    fn handle_event(&mut self, event: PacketEvent) {
        let passage = &mut self.passage;
        if passage.translated.is_none() && !event.packet.has_ends_of(&passage.packet) {
            passage.translated = Some((event.packet, self.last_rule.take()));
        }
        match event.step {
            PacketStep::Enters(_) => {}
            PacketStep::Leaves => passage.end = PassageEnd::Passed,
            PacketStep::Dropped(rule) => {
                self.passage.end = PassageEnd::Dropped(self.with_base_chain(rule));
            }
            PacketStep::Continues(rule) => self.note_rule(rule),
            PacketStep::Accepted(rule) => {
                self.note_rule(rule);
                self.base_chain = None;
            }
        }
    }

    fn note_rule(&mut self, rule: TracedRule) {
        let rule = self.with_base_chain(rule);
        if rule.handle.is_some() {
            self.last_rule = Some(rule);
        }
    }

    fn with_base_chain(&mut self, rule: TracedRule) -> TracedRule {
        let base_chain = self.base_chain.get_or_insert_with(|| rule.chain.clone());
        TracedRule {
            base_chain: base_chain.clone(),
            ..rule
        }
    }
}

/// Returns the rules and policies of iptables-legacy that have dropped or translated a packet between two outputs of
/// `iptables-legacy-save -c`. Their base chain is unknown, unless it is their own.
pub fn counted_rules(family: Family, before: &str, after: &str) -> Vec<TracedRule> {
    let mut rules = Vec::new();
    let mut table = "";
    let mut lengths = BTreeMap::<(&str, &str), usize>::new();
    for (former, line) in before.lines().zip(after.lines()) {
        table = line.strip_prefix('*').unwrap_or(table);
        let words: Vec<&str> = line.split(' ').collect();
        let mut number = None;
        if let [_counters, "-A", chain, ..] = words.as_slice() {
            let length = lengths.entry((table, chain)).or_default();
            *length += 1;
            number = Some(*length);
        }
        let ends = |word: &&str| ["DROP", "REJECT"].contains(word) || TRANSLATING.contains(word);
        let (chain, text) = match words.as_slice() {
            _ if line == former => continue,
            [chain, "DROP", _counters] => (chain.trim_start_matches(':'), None),
            [_counters, "-A", chain, rest @ ..] if rest.iter().any(ends) => {
                (*chain, Some(rest.join(" ")))
            }
            _ => continue,
        };
        rules.push(TracedRule {
            family: if family == Family::V4 { "ip" } else { "ip6" }.to_owned(),
            table: table.to_owned(),
            chain: chain.to_owned(),
            text,
            number,
            is_legacy: true,
            ..TracedRule::default()
        });
    }
    rules
}

impl fmt::Display for PacketHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_ascii_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_after_a_jump_names_the_chain_at_the_hook() {
        let steps = [
            PacketStep::Enters(PacketHook::Input),
            PacketStep::Accepted(rule("earlier")),
            PacketStep::Continues(rule("base")),
            PacketStep::Dropped(rule("called")),
        ];

        let found = passages(&filter(), steps.map(|step| event(step, 1)).into());

        let dropping = TracedRule {
            base_chain: "base".to_owned(),
            ..rule("called")
        };
        let ends: Vec<_> = found.into_keys().map(|passage| passage.end).collect();
        assert_eq!(ends, [PassageEnd::Dropped(dropping)]);
    }

    #[test]
    fn changed_source_names_the_last_rule_and_a_missing_end_is_a_loss() {
        let events = vec![
            event(PacketStep::Enters(PacketHook::Postrouting), 1),
            event(PacketStep::Accepted(rule("nat")), 1),
            event(PacketStep::Leaves, 9),
            event(PacketStep::Enters(PacketHook::Input), 1),
        ];

        let found: Vec<_> = passages(&filter(), events).into_keys().collect();

        assert_eq!(found[0].end, PassageEnd::Lost);
        let (changed, by) = found[1].translated.clone().unwrap();
        assert_eq!(changed.source.to_string(), "192.0.2.9:5000");
        assert_eq!(by.unwrap().chain, "nat");
    }

    #[test]
    fn only_legacy_rules_with_new_packets_are_counted() {
        let saved = |count: u8| {
            format!(
                "*raw\n:OUTPUT DROP [{count}:0]\n[7:0] -A OUTPUT -p tcp -j DROP\n[{count}:0] -A OUTPUT -j ACCEPT\n[{count}:0] -A own -p udp -j REJECT\n"
            )
        };

        let counted = counted_rules(Family::V4, &saved(1), &saved(2));

        let texts: Vec<_> = counted.iter().map(|rule| rule.text.as_deref()).collect();
        assert_eq!(texts, [None, Some("-p udp -j REJECT")]);
    }

    fn filter() -> PacketFilter {
        PacketFilter {
            address: [192, 0, 2, 2].into(),
            ports: vec!["4789/udp".parse().unwrap()],
            known_senders: Vec::new(),
        }
    }

    fn rule(chain: &str) -> TracedRule {
        TracedRule {
            chain: chain.to_owned(),
            handle: Some(3),
            ..TracedRule::default()
        }
    }

    fn event(step: PacketStep, source: u8) -> PacketEvent {
        PacketEvent {
            id: 7,
            is_bridged: false,
            packet: TracedPacket {
                protocol: PortProtocol::Udp,
                source: ([192, 0, 2, source], 5_000).into(),
                destination: ([192, 0, 2, 2], 4_789).into(),
                is_large: false,
            },
            step,
        }
    }
}
