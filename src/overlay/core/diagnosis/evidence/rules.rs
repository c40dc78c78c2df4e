//! Causes in the rules of a namespace, and the commands that let the packets pass.

use std::collections::BTreeSet;

use super::{Cause, CauseKind, HostRole, PlaceFacts, PlaceKind};
use crate::{
    diagnosis::{
        Check,
        firewall::{FirewallOwner, Opening, command_before},
        packets::{PacketHook, Passage, PassageEnd, TracedRule},
        quote,
    },
    model::Family,
    paths,
};

/// Number of packets that must end in a hook without an event. The last one may only have outlived the trace.
const LOST_MIN: usize = 2;
/// Parts of the text of a rule that selects packets by their source, and by their destination.
const SOURCE_MATCHES: [&str; 3] = ["saddr", "-s", "--match-set"];
const DESTINATION_MATCHES: [&str; 3] = ["daddr", "-d", "--match-set"];

impl PlaceFacts {
    pub(super) fn rule_cause(&self) -> Option<Cause> {
        let mut passages = self.own_passages().map(|(passage, _)| passage);
        let dropped = passages.find_map(|passage| Some((passage.hook, self.dropping(passage)?)));
        let predicted = self.host().and_then(|host| host.predicted.first());
        let is_input = dropped
            .as_ref()
            .map_or(self.passages.is_err(), |(hook, _)| {
                let has_own_commands = |owner: &FirewallOwner| {
                    matches!(owner, FirewallOwner::Ufw | FirewallOwner::Firewalld { .. })
                };
                *hook == PacketHook::Input
                    && predicted.is_some_and(|(owner, _)| has_own_commands(owner))
            });
        let may_accept_others = self.host().is_some_and(|host| host.may_accept_others);
        if let Some((_, finding)) = predicted.filter(|_| is_input) {
            let cause = self.cause(CauseKind::Rule, Check::Firewall, finding.text.clone());
            return Some(Cause {
                selects_peers: may_accept_others,
                ..cause.fixed_by(finding.command.clone())
            });
        }
        let Some((hook, rule)) = dropped else {
            return self.loss_cause();
        };
        let text = format!("{} drops them{}", self.describe(&rule), quoted(&rule));
        let command = match &self.kind {
            PlaceKind::Container(..) => None,
            PlaceKind::Network => self.removal(&rule),
            PlaceKind::Host(host) => self
                .opening(host, hook, &rule)
                .map(|first| with_later_chains(first, host, hook, &rule)),
        };
        let of_peer = if hook.is_incoming() {
            SOURCE_MATCHES
        } else {
            DESTINATION_MATCHES
        };
        let mut words = rule.text.iter().flat_map(|text| text.split(' '));
        Some(Cause {
            is_of_container: matches!(self.kind, PlaceKind::Container(..)),
            selects_peers: (may_accept_others && hook == PacketHook::Input)
                || words.any(|word| of_peer.contains(&word)),
            ..(self.cause(CauseKind::Rule, Check::Firewall, text)).fixed_by(command)
        })
    }

    /// It has no command on a host, because the kernel keeps the translation of each flow after a change of the rules.
    pub(super) fn translation_cause(&self) -> Option<Cause> {
        let is_host = self.host().is_some();
        let mut passages: Vec<_> = self.own_passages().map(|(passage, _)| passage).collect();
        // Only the first packet of a flow passes the rule.
        passages.sort_by_key(|passage| matches!(passage.translated, Some((_, None))));
        passages.into_iter().find_map(|passage| {
            let (changed, rule) = passage.translated.as_ref()?;
            // The redirect of a relayed or punched pair, which the trace shows without its rule.
            let port = passage.packet.destination.port();
            if paths::PORTS.contains(&port) && changed.source.port() == port {
                return None;
            }
            let rule = rule
                .clone()
                .or_else(|| self.legacy_rule(passage.hook, true));
            let change = if changed.source.ip() != passage.packet.source.ip() {
                format!("source address to {}", changed.source.ip())
            } else if changed.destination.ip() != passage.packet.destination.ip() {
                format!("destination to {}", changed.destination.ip())
            } else if changed.destination != passage.packet.destination {
                "destination port".to_owned()
            } else {
                return None;
            };
            let (text, command) = match rule {
                Some(rule) if rule.is_own() => return None,
                Some(rule) => (
                    format!(
                        "{} changes their {change}{}",
                        self.describe(&rule),
                        quoted(&rule)
                    ),
                    self.removal(&rule),
                ),
                // Elsewhere, these are the replies of services.
                None if is_host && !passage.hook.is_incoming() => {
                    (format!("NAT on {} changes their {change}", self.name), None)
                }
                None => return None,
            };
            Some(Cause {
                is_of_container: matches!(self.kind, PlaceKind::Container(..)),
                ..(self.cause(CauseKind::Translation, Check::Firewall, text)).fixed_by(command)
            })
        })
    }

    fn loss_cause(&self) -> Option<Cause> {
        let lost = self.own_passages();
        let lost = lost.filter(|(passage, _)| passage.end == PassageEnd::Lost);
        if lost.clone().map(|(_, count)| count).sum::<usize>() < LOST_MIN {
            return None;
        }
        let hook = lost.clone().next()?.0.hook;
        if let Some(rule) = self.legacy_rule(hook, true) {
            let text = format!(
                "{} leads them to an address without a route{}",
                self.describe(&rule),
                quoted(&rule)
            );
            return Some(self.cause(CauseKind::Translation, Check::Firewall, text));
        }
        let text = format!(
            "they are dropped in the hook {hook} of {}, but not by a rule of nftables",
            self.name
        );
        Some(self.cause(CauseKind::UnknownRule, Check::Firewall, text))
    }

    /// Returns the rule of another program that has dropped a packet.
    fn dropping(&self, passage: &Passage) -> Option<TracedRule> {
        match &passage.end {
            PassageEnd::Passed => None,
            PassageEnd::Dropped(rule) => Some(rule.clone()).filter(|rule| !rule.is_own()),
            PassageEnd::Lost if passage.is_bridged => None,
            PassageEnd::Lost => self.legacy_rule(passage.hook, false),
        }
    }

    fn legacy_rule(&self, hook: PacketHook, translates: bool) -> Option<TracedRule> {
        let base_chain = hook.to_string().to_ascii_uppercase();
        let built_in = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];
        let mut rules = self
            .legacy_rules
            .iter()
            .filter(|rule| rule.translates() == translates);
        let rule = rules.find(|rule| rule.chain == base_chain || !built_in.contains(&&*rule.chain));
        Some(TracedRule {
            base_chain,
            ..rule?.clone()
        })
    }

    fn host(&self) -> Option<&HostRole> {
        match &self.kind {
            PlaceKind::Host(host) => Some(host),
            PlaceKind::Container(..) | PlaceKind::Network => None,
        }
    }

    fn describe(&self, rule: &TracedRule) -> String {
        let TracedRule {
            family,
            table,
            chain,
            ..
        } = rule;
        let owner = match rule.iptables() {
            Some(program) => format!("{program} (table {table}, chain {chain})"),
            None => format!("nftables (table {family} {table}, chain {chain})"),
        };
        let preposition = if self.path.is_some() { "in" } else { "on" };
        format!("{owner} {preposition} {}", self.name)
    }

    /// Returns the command that deletes a rule in the namespace of a network, in which no other program has any.
    fn removal(&self, rule: &TracedRule) -> Option<String> {
        if !matches!(self.kind, PlaceKind::Network) {
            return None;
        }
        let table = quote(&rule.table);
        let command = match rule.iptables().filter(|_| rule.is_legacy) {
            Some(_) if rule.text.is_none() => return None,
            Some(program) => format!("{program} -t {table} -F"),
            None => format!("nft delete table {} {table}", rule.family),
        };
        Some(self.enter(&command))
    }

    /// Returns the command that accepts the packets of all ports that a rule of a host has dropped.
    fn opening(&self, host: &HostRole, hook: PacketHook, rule: &TracedRule) -> Option<String> {
        let is_dropped = |port| {
            self.all_passages().any(|(passage, _)| {
                passage.packet.has_port(port) && self.dropping(passage).as_ref() == Some(rule)
            })
        };
        let dropped = host.openings.iter().filter(|(port, ..)| is_dropped(*port));
        let openings = dropped.flat_map(|(_, incoming, outgoing)| {
            if hook.is_incoming() {
                incoming
            } else {
                outgoing
            }
        });
        let has_family = |opening: &&Opening| {
            let family = opening.peers.first().map(|peer| Family::of(peer.addr()));
            family
                .zip(rule.address_family())
                .is_none_or(|(one, other)| one == other)
        };
        let openings: BTreeSet<Opening> = openings.filter(has_family).cloned().collect();
        let is_of_ip =
            ["ip", "ip6", "inet"].contains(&&*rule.family) && hook != PacketHook::Ingress;
        let stays_closed = |opening: &Opening| host.closed.contains(&opening.port);
        // Other frames, such as those of ARP, may need a rule too.
        let drops_discovery = self.route.as_ref().is_some_and(|route| {
            route.destination.is_ipv6() && route.neighbour == super::NextHop::Unresolved
        });
        if !is_of_ip || drops_discovery || openings.is_empty() || openings.iter().any(stays_closed)
        {
            return None;
        }
        let openings = Vec::from_iter(openings);
        // An opening for all senders must not precede the rules that ban some.
        if openings.iter().all(|opening| opening.peers.is_empty()) {
            let has_no_place = hook == PacketHook::Input
                && host
                    .predicted
                    .iter()
                    .any(|(owner, finding)| *owner == owner_of(rule) && finding.command.is_none());
            return command_before(rule, hook, &openings).filter(|_| !has_no_place);
        }
        Some(owner_of(rule).command_for(hook, &openings))
    }
}

fn owner_of(rule: &TracedRule) -> FirewallOwner {
    match rule.iptables() {
        Some(program) => FirewallOwner::Iptables {
            program,
            table: rule.table.clone(),
        },
        None => FirewallOwner::Nftables {
            chain: [&rule.family, &rule.table, &rule.base_chain].map(String::clone),
        },
    }
}

/// Adds the commands for the other input chains that drop the packets according to their rules. A trace ends at the first one.
fn with_later_chains(
    first: String,
    host: &HostRole,
    hook: PacketHook,
    rule: &TracedRule,
) -> String {
    let others = host.predicted.iter();
    let others = others.filter(|(owner, _)| hook != PacketHook::Input || *owner != owner_of(rule));
    let commands = others.filter_map(|(_, finding)| finding.command.clone());
    Vec::from_iter([first].into_iter().chain(commands)).join(" && ")
}

fn quoted(rule: &TracedRule) -> String {
    match (&rule.text, rule.handle) {
        (Some(text), _) => format!(", with the rule `{text}`"),
        (None, Some(handle)) => format!(", with the rule that has the handle {handle}"),
        (None, None) => ", with its policy".to_owned(),
    }
}
