//! Reads the output of `nft --json list ruleset` (libnftables-json(5)).

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{Condition, Firewall, FirewallOwner, FirewallRule, PacketField, RuleAction, RuleTable};
use crate::model::Family;

/// The elements of the sets of a table, by name.
type NamedSets<'a> = BTreeMap<&'a str, &'a Value>;

impl Firewall {
    /// Adds the tables of a rule set, except Weft's own. The chains of iptables are left out if [`Self::add_iptables`] has added them.
    pub fn add_nftables(&mut self, listed: &str) -> Result<(), serde_json::Error> {
        let listed: Value = serde_json::from_str(listed)?;
        let mut objects = BTreeMap::<_, Vec<_>>::new();
        for (kind, object) in items(&listed["nftables"]).filter_map(tagged) {
            let table = (text(&object["family"]), text(&object["table"]));
            objects.entry(table).or_default().push((kind, object));
        }
        for ((family, name), objects) in objects {
            let only = match family {
                _ if name.starts_with("weft") => continue,
                "ip" => Some(Family::V4),
                "ip6" => Some(Family::V6),
                "inet" => None,
                _ => continue,
            };
            let of_kind = |kind| objects.iter().filter(move |it| it.0 == kind).map(|it| it.1);
            let sets = of_kind("set").map(|set| (text(&set["name"]), &set["elem"]));
            let (sets, mut chains) = (sets.collect(), BTreeMap::<_, Vec<_>>::new());
            let statements = of_kind("rule").flat_map(|rule| items(&rule["expr"]));
            let matched = statements
                .map(|statement| text(&statement["match"]["right"]))
                .collect();
            for rule in of_kind("rule") {
                let rules = chains.entry(text(&rule["chain"]).to_owned()).or_default();
                rules.extend(read_rule(rule, &sets, &matched));
            }
            let mut known = self
                .tables
                .iter()
                .flat_map(|table| table.inputs.iter().chain(&table.outputs));
            let is_of_iptables = only.is_some()
                && known.any(|(_, owner, _)| {
                    matches!(owner, FirewallOwner::Iptables { table, .. } if table == name)
                });
            let [inputs, preroutings, outputs] = ["input", "prerouting", "output"].map(|hook| {
                of_kind("chain")
                    .filter(|listed| listed["hook"] == hook)
                    .filter(|listed| !is_of_iptables || listed["name"] != hook.to_uppercase())
                    .map(|listed| {
                        let chain = [family, name, text(&listed["name"])].map(str::to_owned);
                        let accepts = listed["policy"] != "drop";
                        (chain[2].clone(), FirewallOwner::Nftables { chain }, accepts)
                    })
                    .collect::<Vec<_>>()
            });
            self.tables.push(RuleTable {
                family: only,
                inputs,
                preroutings,
                outputs,
                chains,
            });
        }
        Ok(())
    }
}

/// Returns one rule for each verdict, and for each statement that counts packets for their sender.
fn read_rule(listed: &Value, sets: &NamedSets<'_>, matched: &BTreeSet<&str>) -> Vec<FirewallRule> {
    let position = listed["handle"].as_u64().unwrap_or_default();
    let rule = |conditions, action| FirewallRule {
        conditions,
        action,
        position,
    };
    let (mut rules, mut conditions) = (Vec::new(), Vec::new());
    for statement in items(&listed["expr"]) {
        if let Some(action) = read_verdict(statement) {
            rules.push(rule(conditions, action));
            break;
        }
        if counts_sender(statement, listed, matched) {
            rules.push(rule(conditions.clone(), RuleAction::Count));
        }
        match tagged(statement) {
            Some(("match", test)) => {
                let mut read = read_match(&test["left"], &test["right"], sets);
                match (text(&test["op"]), read.last_mut()) {
                    ("==" | "in", _) | (_, None) => {}
                    // Without a socket, every comparison of its owner is false.
                    (_, Some(last)) if last.field == PacketField::SocketOwner => {}
                    ("!=", Some(last)) => last.is_negated = true,
                    (_, Some(last)) => *last = Condition::unknown(),
                }
                conditions.extend(read);
            }
            Some(("vmap", map)) if map["data"]["set"].is_array() => {
                rules.extend(items(&map["data"]["set"]).filter_map(|pair| {
                    let conditions = [conditions.clone(), read_match(&map["key"], &pair[0], sets)];
                    Some(rule(conditions.concat(), read_verdict(&pair[1])?))
                }));
                break;
            }
            // Their verdict is not known.
            Some(("vmap" | "queue" | "xt", _)) => {
                rules.push(rule(conditions, RuleAction::Accept));
                break;
            }
            Some(("counter" | "log", _)) => {}
            _ => conditions.push(Condition::unknown()),
        }
    }
    rules
}

/// Returns whether a statement of a rule counts for a limit. A set only keeps statistics if its rule has no verdict, and it is not among
/// the `matched` values of any rule.
fn counts_sender(statement: &Value, rule: &Value, matched: &BTreeSet<&str>) -> bool {
    match tagged(statement) {
        Some(("meter" | "set", update)) => {
            update["set"]
                .as_str()
                .is_some_and(|set| matched.contains(set))
                || items(&rule["expr"]).any(|part| read_verdict(part).is_some())
        }
        // A limit per second has recovered before the next client arrives, and one without such a verdict only limits a log.
        Some(("limit", limit)) => {
            let mut verdicts = items(&rule["expr"]).filter_map(read_verdict);
            limit["per"] != "second"
                && verdicts.any(|verdict| matches!(verdict, RuleAction::Accept | RuleAction::Drop))
        }
        Some(("xt", extension)) => ["recent", "hashlimit"].contains(&text(&extension["name"])),
        Some(_) | None => false,
    }
}

fn read_verdict(statement: &Value) -> Option<RuleAction> {
    let (kind, argument) = tagged(statement)?;
    let target = || text(&argument["target"]).to_owned();
    match kind {
        "accept" => Some(RuleAction::Accept),
        "drop" | "reject" => Some(RuleAction::Drop),
        "return" => Some(RuleAction::Return),
        "jump" => Some(RuleAction::Jump(target())),
        "goto" => Some(RuleAction::Goto(target())),
        _ => None,
    }
}

/// Returns the condition, after the one for the header that it needs.
fn read_match(left: &Value, right: &Value, sets: &NamedSets<'_>) -> Vec<Condition> {
    let (kind, source) = tagged(left).unwrap_or(("", left));
    let name = ["field", "key", "result"].map(|key| text(&source[key]));
    let field = match (kind, name.concat().as_str()) {
        ("meta", "nfproto" | "protocol") => PacketField::Family,
        ("meta", "l4proto") | ("payload", "protocol" | "nexthdr") => PacketField::Protocol,
        ("meta", "iif" | "iifname") => PacketField::Interface,
        ("meta", "oif" | "oifname") => PacketField::OutputInterface,
        ("meta", "skuid" | "skgid") => PacketField::SocketOwner,
        ("payload", "sport") => PacketField::SourcePort,
        ("payload", "dport") => PacketField::Port,
        ("payload", "saddr") => PacketField::Source,
        ("payload", "daddr") => PacketField::Destination,
        ("ct", "state" | "status" | "helper") | ("meta", "pkttype") => PacketField::Kind,
        ("fib", "type") if source["flags"][0] == "daddr" => PacketField::Kind,
        _ => PacketField::Unknown,
    };
    let header = match text(&source["protocol"]) {
        "" | "ether" => None,
        family @ ("ip" | "ip6") => Some(Condition::new(PacketField::Family, [family])),
        protocol => Some(Condition::new(PacketField::Protocol, [protocol])),
    };
    let values = values(right, sets).filter(|_| field != PacketField::Unknown);
    let condition = values.map_or_else(Condition::unknown, |it| Condition::new(field, it));
    header.into_iter().chain([condition]).collect()
}

/// Returns `None` if a value has another form.
fn values(value: &Value, sets: &NamedSets<'_>) -> Option<Vec<String>> {
    let one = |value| values(value, &NamedSets::new())?.pop();
    let written = match value {
        Value::Null => return Some(Vec::new()),
        Value::Array(all) => {
            let all: Option<Vec<_>> = all.iter().map(|it| values(it, sets)).collect();
            return Some(all?.concat());
        }
        Value::String(word) => match word.strip_prefix('@') {
            Some(name) => return values(sets.get(name)?, &NamedSets::new()),
            None => word.clone(),
        },
        Value::Number(_) | Value::Bool(_) => value.to_string(),
        Value::Object(_) => match tagged(value)? {
            ("set", elements) => return values(elements, sets),
            ("elem", element) => one(&element["val"])?,
            ("range", ends) => format!("{}-{}", one(&ends[0])?, one(&ends[1])?),
            ("prefix", prefix) => format!("{}/{}", one(&prefix["addr"])?, prefix["len"]),
            _ => return None,
        },
    };
    Some(vec![written])
}

/// Returns the only key of an object, and its value.
fn tagged(object: &Value) -> Option<(&str, &Value)> {
    let (key, value) = object.as_object()?.iter().next()?;
    Some((key, value))
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
