//! The texts of the rules that have stopped a probe, from the programs that write them.

use std::collections::BTreeMap;

use weft_core::{
    diagnosis::packets::{Passage, PassageEnd, TracedRule, counted_rules},
    model::Family,
};
use weft_dataplane::Inspector;

use super::firewall::run_words;

/// Number of chains that are listed. The rules of further ones keep only their handle.
const CHAINS_MAX: usize = 3;
/// Number of characters of a rule that a finding quotes.
const QUOTED_MAX: usize = 200;

/// The counters of iptables-legacy, which sends no events.
pub(super) struct LegacyCounters {
    family: Family,
    /// `None` without such rules.
    saved: Option<String>,
}

impl LegacyCounters {
    pub(super) async fn read(inspector: &Inspector, family: Family) -> Self {
        let program = match family {
            Family::V4 => "iptables-legacy-save",
            Family::V6 => "ip6tables-legacy-save",
        };
        let mut saved = None;
        if inspector.has_legacy_tables(family).await {
            saved = run_words(Some(inspector), &[program, "--counters"])
                .await
                .ok();
        }
        Self { family, saved }
    }

    /// Returns the rules that have dropped or translated a packet since these counters were read.
    pub(super) async fn counted_since(self, inspector: &Inspector) -> Vec<TracedRule> {
        let Some(before) = self.saved else {
            return Vec::new();
        };
        let after = Self::read(inspector, self.family).await.saved;
        counted_rules(self.family, &before, &after.unwrap_or_default())
    }
}

/// Adds the texts of the rules of other programs that have dropped or translated a packet.
pub(super) async fn add(
    inspector: &Inspector,
    passages: BTreeMap<Passage, usize>,
) -> BTreeMap<Passage, usize> {
    let mut chains = BTreeMap::<[String; 3], String>::new();
    let mut described = BTreeMap::new();
    for (mut passage, count) in passages {
        let dropping = match &mut passage.end {
            PassageEnd::Dropped(rule) => Some(rule),
            PassageEnd::Passed | PassageEnd::Lost => None,
        };
        let translating = passage
            .translated
            .as_mut()
            .and_then(|(_, rule)| rule.as_mut());
        for rule in dropping.into_iter().chain(translating) {
            let Some(handle) = rule.handle.filter(|_| !rule.is_own()) else {
                continue;
            };
            let key = [&rule.family, &rule.table, &rule.chain].map(String::clone);
            if !chains.contains_key(&key) && chains.len() < CHAINS_MAX {
                chains.insert(key.clone(), list_chain(inspector, &key).await);
            }
            let suffix = format!(" # handle {handle}");
            let lines = chains
                .get(&key)
                .into_iter()
                .flat_map(|listed| listed.lines());
            let listed =
                lines.filter(|line| line.contains(" # handle ") && !line.contains("{ # handle "));
            let mut listed = listed.zip(1..);
            let found = listed
                .find_map(|(line, number)| Some((line.trim().strip_suffix(&suffix)?, number)));
            let (text, number) = found.unzip();
            rule.number = number;
            rule.text = text.map(|text| {
                text.replace("counter ", "")
                    .chars()
                    .take(QUOTED_MAX)
                    .collect()
            });
        }
        described.insert(passage, count);
    }
    described
}

/// Returns an empty text if it fails. `nft` reads its arguments as a script, and a container chooses the names in its namespace.
async fn list_chain(inspector: &Inspector, [family, table, chain]: &[String; 3]) -> String {
    let is_plain = |name: &String| {
        name.starts_with(|first: char| first.is_ascii_alphabetic())
            && name
                .chars()
                .all(|letter| letter.is_ascii_alphanumeric() || "_-.".contains(letter))
    };
    if !is_plain(table) || !is_plain(chain) {
        return String::new();
    }
    let words = [
        "nft",
        "--handle",
        "--stateless",
        "list",
        "chain",
        family,
        table,
        chain,
    ];
    run_words(Some(inspector), &words).await.unwrap_or_default()
}
