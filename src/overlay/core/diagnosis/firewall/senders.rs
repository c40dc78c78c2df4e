//! Rules for single senders: the diagnosis must neither cause a ban nor advise a rule that lifts one.

use std::{cmp::Reverse, collections::BTreeSet, slice};

use super::{
    CheckedPacket, DEPTH_MAX, Firewall, FirewallOwner, FirewallRule, IncomingPacket, Opening,
    PacketField, RuleAction, RuleTable, UFW_USER_CHAINS, front_end,
};
use crate::diagnosis::{packets::PacketHook, quote};

/// A chain, and the [position](FirewallRule::position) of a rule in it.
type RulePlace<'a> = (&'a str, u64);

impl Firewall {
    /// Returns whether a rule may count a packet for a limit of its sender, as `ufw limit` does, or for a slow limit of all senders.
    #[doc(hidden)]
    pub fn counts_sender(&self, packet: &IncomingPacket) -> bool {
        !self.counting(packet).is_empty()
    }

    /// Returns the owners and hooks of the chains with such a rule.
    pub(crate) fn counting(&self, packet: &IncomingPacket) -> Vec<(FirewallOwner, PacketHook)> {
        let mut found = Vec::new();
        for table in self.tables_of(packet.family) {
            for (hook, chains) in [
                (PacketHook::Prerouting, &table.preroutings),
                (PacketHook::Input, &table.inputs),
            ] {
                for (chain, owner, _) in chains {
                    let mut visited = BTreeSet::new();
                    if table.may_count(chain, packet.into(), &mut visited, 0) {
                        found.push((
                            front_end(visited.into_iter()).unwrap_or_else(|| owner.clone()),
                            hook,
                        ));
                    }
                }
            }
        }
        found
    }

    /// Returns the command that accepts dropped packets, each with its opening. A rule for all senders comes just before the one that
    /// drops them all, so that earlier bans stay. `None` if there is no such command.
    #[doc(hidden)]
    pub fn opening_command(
        &self,
        owner: &FirewallOwner,
        dropped: &[(Opening, &IncomingPacket)],
    ) -> Option<String> {
        let mut commands = Vec::new();
        for (opening, packet) in dropped {
            let first = || owner.command_for(PacketHook::Input, slice::from_ref(opening));
            if !opening.peers.is_empty() {
                commands.push((0, first()));
                continue;
            }
            let (rules, base, place) = self.rule_for_all(owner, packet)?;
            let (chain, position) = place.unwrap_or((base, u64::MAX));
            let command = match owner {
                FirewallOwner::Ufw if UFW_USER_CHAINS.contains(&chain) => return None,
                FirewallOwner::Ufw | FirewallOwner::Firewalld { .. } => first(),
                // Behind a trap for port scans, an opening would get the clients banned.
                _ if rules.may_count(base, (*packet).into(), &mut BTreeSet::new(), 0) => {
                    return None;
                }
                _ if place.is_some_and(|place| rules.has_later_ban(place, packet)) => return None,
                FirewallOwner::Iptables { program, table } => {
                    let place = match place {
                        Some(_) => format!("-I {} {position}", quote(chain)),
                        None => format!("-A {}", quote(chain)),
                    };
                    let rule = opening.for_iptables(PacketHook::Input);
                    format!("{program} -t {} {place}{rule}", quote(table))
                }
                FirewallOwner::Nftables {
                    chain: [family, table, _],
                } => {
                    let chain = [family, table, chain].map(quote).join(" ");
                    let rule = opening.for_nftables(PacketHook::Input);
                    match place {
                        Some(_) => format!("nft insert rule {chain} position {position}{rule}"),
                        None => format!("nft add rule {chain}{rule}"),
                    }
                }
            };
            commands.push((position, command));
        }
        // An insertion changes the numbers of later rules.
        commands.sort_by_key(|(position, _)| Reverse(*position));
        let commands = commands.into_iter().map(|(_, command)| command);
        Some(Vec::from_iter(commands).join(" && "))
    }

    /// Returns the table and the input chain of an owner that drops a packet of any sender, and the rule that does it unless the policy does.
    fn rule_for_all(
        &self,
        owner: &FirewallOwner,
        packet: &IncomingPacket,
    ) -> Option<(&RuleTable, &str, Option<RulePlace<'_>>)> {
        let of_any = IncomingPacket {
            source: None,
            ..packet.clone()
        };
        let mut dropping = self.dropping_chains(&of_any).into_iter();
        let (table, chain, _) = dropping.find(|(.., found)| found == owner)?;
        Some((table, chain, table.last_rule(chain, (&of_any).into(), 0)))
    }
}

impl RuleTable {
    fn may_count<'a>(
        &'a self,
        chain: &'a str,
        packet: CheckedPacket<'_>,
        visited: &mut BTreeSet<&'a str>,
        depth: usize,
    ) -> bool {
        if depth > DEPTH_MAX || !visited.insert(chain) {
            return false;
        }
        for rule in self.chains.get(chain).into_iter().flatten() {
            let matches = rule.matches(packet);
            match &rule.action {
                _ if matches == Some(false) => {}
                RuleAction::Count => return true,
                RuleAction::Jump(target) | RuleAction::Goto(target)
                    if self.may_count(target, packet, visited, depth + 1) =>
                {
                    return true;
                }
                RuleAction::Jump(_) => {}
                RuleAction::Accept
                | RuleAction::Drop
                | RuleAction::Return
                | RuleAction::Goto(_) => {
                    if matches.is_some() {
                        break;
                    }
                }
            }
        }
        false
    }

    /// Returns whether a later rule of a chain drops such packets of some senders, by itself or in a chain that it calls.
    fn has_later_ban(&self, (chain, position): RulePlace<'_>, packet: &IncomingPacket) -> bool {
        let of_any = IncomingPacket {
            source: None,
            ..packet.clone()
        };
        let applies = |rule: &&FirewallRule| rule.matches((&of_any).into()) != Some(false);
        let rules_of = |chain: &str| self.chains.get(chain).into_iter().flatten().filter(applies);
        let later = rules_of(chain)
            .skip_while(|rule| rule.position != position)
            .skip(1);
        let mut with_called = later.flat_map(|rule| {
            rule.action
                .target()
                .into_iter()
                .flat_map(rules_of)
                .chain([rule])
        });
        with_called.any(|rule| {
            let mut conditions = rule.conditions.iter();
            matches!(rule.action, RuleAction::Drop)
                && conditions.any(|condition| condition.field == PacketField::Source)
        })
    }

    /// Returns the rule at which the way of a dropped packet certainly ends. A chain that other rules use too is not entered.
    fn last_rule<'a>(
        &'a self,
        chain: &'a str,
        packet: CheckedPacket<'_>,
        depth: usize,
    ) -> Option<RulePlace<'a>> {
        let rules = self.chains.get(chain).into_iter().flatten();
        let mut certain = rules.filter(|rule| rule.matches(packet) == Some(true));
        let last = certain.find(|rule| match &rule.action {
            RuleAction::Count => false,
            RuleAction::Jump(target) => {
                let outcomes = self.run(target, packet, &mut Default::default(), 0);
                !outcomes.returns
            }
            RuleAction::Accept | RuleAction::Drop | RuleAction::Return | RuleAction::Goto(_) => {
                true
            }
        })?;
        let callers = |target| {
            let rules = self.chains.values().flatten();
            rules
                .filter(|rule| rule.action.target() == Some(target))
                .count()
        };
        let called = last.action.target();
        let called = called.filter(|target| depth < DEPTH_MAX && callers(*target) == 1);
        let inner = called.and_then(|target| self.last_rule(target, packet, depth + 1));
        inner.or(Some((chain, last.position)))
    }
}

impl RuleAction {
    fn target(&self) -> Option<&str> {
        match self {
            Self::Jump(target) | Self::Goto(target) => Some(target),
            Self::Accept | Self::Drop | Self::Return | Self::Count => None,
        }
    }
}
