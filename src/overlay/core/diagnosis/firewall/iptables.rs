//! Reads the output of `iptables-save`.

use std::collections::BTreeMap;

use super::{Condition, Firewall, FirewallOwner, FirewallRule, PacketField, RuleAction, RuleTable};
use crate::model::Family;

/// Targets after which the packet continues with the next rule.
const CONTINUING: [&str; 8] = [
    "AUDIT", "CONNMARK", "CT", "LOG", "MARK", "NFLOG", "TCPMSS", "TRACE",
];
/// Matches that have no condition apart from their options.
const KNOWN_MATCHES: [&str; 9] = [
    "addrtype",
    "comment",
    "conntrack",
    "iprange",
    "multiport",
    "owner",
    "state",
    "tcp",
    "udp",
];

impl Firewall {
    /// Adds the tables that `PROGRAM-save` has printed.
    pub fn add_iptables(&mut self, program: &str, family: Family, saved: &str) {
        let mut tables: Vec<(&str, RuleTable)> = Vec::new();
        let mut numbers = BTreeMap::<_, u64>::new();
        for line in saved.lines() {
            if let Some(name) = line.strip_prefix('*') {
                let table = RuleTable {
                    family: Some(family),
                    inputs: Vec::new(),
                    preroutings: Vec::new(),
                    outputs: Vec::new(),
                    chains: BTreeMap::new(),
                };
                tables.push((name, table));
            }
            let Some((name, table)) = tables.last_mut() else {
                continue;
            };
            match words(line).as_slice() {
                [chain, policy, ..] if chain.starts_with(':') => {
                    table.chains.insert(chain[1..].to_owned(), Vec::new());
                    let hooked = match *chain {
                        ":INPUT" => &mut table.inputs,
                        ":PREROUTING" => &mut table.preroutings,
                        ":OUTPUT" => &mut table.outputs,
                        _ => continue,
                    };
                    let (program, name) = (program.to_owned(), (*name).to_owned());
                    let owner = FirewallOwner::Iptables {
                        program,
                        table: name,
                    };
                    hooked.push((chain[1..].to_owned(), owner, *policy == "ACCEPT"));
                }
                ["-A", chain, options @ ..] => {
                    let number = numbers.entry((*name, *chain)).or_default();
                    *number += 1;
                    let mut read = Vec::new();
                    let verdict = read_rule(options, table, *number, &mut read);
                    let rules = table.chains.entry((*chain).to_owned()).or_default();
                    rules.extend(read.into_iter().chain(verdict));
                }
                _ => {}
            }
        }
        (self.tables).extend(tables.into_iter().map(|(_, table)| table));
    }
}

/// Splits a line at spaces. A quoted text, which only comments and log prefixes have, becomes an empty word.
fn words(line: &str) -> Vec<&str> {
    let (mut words, mut rest) = (Vec::new(), line.trim());
    while !rest.is_empty() {
        let mut is_escaped = false;
        let is_end = |c| {
            let was_escaped = is_escaped;
            is_escaped = c == '\\' && !was_escaped;
            c == '"' && !was_escaped
        };
        let (word, after) = match rest.strip_prefix('"') {
            Some(quoted) => ("", quoted.split_once(is_end).unwrap_or_default().1),
            None => rest.split_once(' ').unwrap_or((rest, "")),
        };
        words.push(word);
        rest = after.trim_start();
    }
    words
}

/// Returns `None` for a rule without a verdict. Adds the parts that count packets for their sender to `counting`.
fn read_rule(
    options: &[&str],
    table: &RuleTable,
    position: u64,
    counting: &mut Vec<FirewallRule>,
) -> Option<FirewallRule> {
    let mut count = |conditions: &Vec<Condition>| {
        counting.push(FirewallRule {
            conditions: conditions.clone(),
            action: RuleAction::Count,
            position,
        });
    };
    let (mut conditions, mut is_negated) = (Vec::new(), false);
    let mut before_slow_limit = None;
    let mut options = options.iter().copied();
    let action = loop {
        let field = match options.next()? {
            "!" => {
                is_negated = true;
                continue;
            }
            "-g" => break RuleAction::Goto(options.next()?.to_owned()),
            "-j" => match options.next()? {
                "DROP" | "REJECT" => break RuleAction::Drop,
                "RETURN" => break RuleAction::Return,
                chain if table.chains.contains_key(chain) => {
                    break RuleAction::Jump(chain.to_owned());
                }
                "SET" => {
                    count(&conditions);
                    return None;
                }
                target if CONTINUING.contains(&target) => return None,
                _ => break RuleAction::Accept,
            },
            "-m" if KNOWN_MATCHES.contains(&options.next()?) => continue,
            "--comment" => {
                options.next();
                continue;
            }
            "--limit" => {
                // A limit per second has recovered before the next client arrives.
                if !options.next()?.ends_with("/sec") {
                    before_slow_limit = Some(conditions.clone());
                }
                conditions.push(Condition::unknown());
                continue;
            }
            "-p" => PacketField::Protocol,
            "-i" => PacketField::Interface,
            "-o" => PacketField::OutputInterface,
            "--uid-owner" | "--gid-owner" => PacketField::SocketOwner,
            "--sport" | "--sports" => PacketField::SourcePort,
            "-s" | "--src-range" => PacketField::Source,
            "-d" | "--dst-range" => PacketField::Destination,
            "--dport" | "--dports" => PacketField::Port,
            "--state" | "--ctstate" | "--dst-type" => PacketField::Kind,
            option => {
                // These belong to the matches `recent` and `hashlimit`.
                if ["--set", "--hashlimit-name"].contains(&option) {
                    count(&conditions);
                }
                is_negated = false;
                conditions.push(Condition::unknown());
                continue;
            }
        };
        let mut values = options.next()?.to_owned();
        if matches!(field, PacketField::Port | PacketField::SourcePort) {
            values = values.replace(':', "-");
        }
        conditions.push(Condition {
            is_negated: std::mem::take(&mut is_negated),
            ..Condition::new(field, values.split(','))
        });
    };
    // With other targets, it usually limits a log.
    if let (Some(conditions), RuleAction::Accept | RuleAction::Drop) = (before_slow_limit, &action)
    {
        count(&conditions);
    }
    Some(FirewallRule {
        conditions,
        action,
        position,
    })
}
