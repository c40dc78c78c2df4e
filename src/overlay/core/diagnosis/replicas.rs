//! Compares the replicas of the network database: first a digest of each table, then the entries of those that differ.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use weft_state::diagnosis::ReplicaSummary;

use super::cluster::SilentMember;
use crate::model::{Name, NodeId, TableName};
#[doc(inline)]
pub use crate::netdb::fingerprints::{EntryHashes, TableId, digests, hashes};

/// Something that differs on one node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Difference {
    /// The node.
    pub node: Name,
    /// The network; `null` for the tables of the cluster.
    pub network: Option<Name>,
    /// The table; `null` for the kernel.
    pub table: Option<TableName>,
    /// The key of the entry, in hexadecimal digits unless it is text; `null` for the kernel.
    pub key: Option<String>,
    /// How it differs from most nodes, or from the desired state.
    pub text: String,
}

/// `GET /v1/cluster/verification`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Verification {
    /// The number of compared nodes.
    pub nodes: u64,
    /// The number of entries on the node with the most.
    pub entries: u64,
    /// The differences that all comparisons have shown.
    pub differences: Vec<Difference>,
    /// The members that were not compared.
    pub silent: Vec<SilentMember>,
}

/// Returns the tables that differ, each with the groups of nodes that agree. The largest group is the first.
pub fn differing_tables(
    summaries: &BTreeMap<NodeId, ReplicaSummary>,
) -> Vec<(TableId, Vec<Vec<NodeId>>)> {
    let mut digests = BTreeMap::<&TableId, BTreeMap<NodeId, u64>>::new();
    for (node, summary) in summaries {
        for (table, digest) in &summary.digests {
            digests.entry(table).or_default().insert(*node, *digest);
        }
    }
    let grouped = digests.into_iter().filter_map(|(table, digests)| {
        let mut groups = BTreeMap::<_, Vec<NodeId>>::new();
        let carrying = summaries.iter();
        for (node, _) in carrying.filter(|(_, it)| it.networks.contains(&table.0)) {
            groups.entry(digests.get(node)).or_default().push(*node);
        }
        let mut groups: Vec<_> = groups.into_values().collect();
        groups.sort_by_key(|group| (std::cmp::Reverse(group.len()), group.first().copied()));
        (groups.len() > 1).then(|| (table.clone(), groups))
    });
    grouped.collect()
}

/// Returns the keys that differ from those of most nodes, with the difference and the own hash. An entry that changes has
/// another hash in the next comparison.
pub fn differing_entries<'a>(
    own: &'a EntryHashes,
    usual: &'a EntryHashes,
) -> impl Iterator<Item = (&'a String, &'static str, Option<u64>)> {
    let keys: BTreeSet<&String> = own.keys().chain(usual.keys()).collect();
    keys.into_iter().filter_map(|key| {
        let text = match (own.get(key), usual.get(key)) {
            (None, _) => "is missing",
            (_, None) => "is not on the other nodes",
            (own, usual) if own != usual => "has another value or owner",
            _ => return None,
        };
        Some((key, text, own.get(key).copied()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{Hlc, Key, NetworkId, Value},
        netdb::EntryView,
    };

    #[test]
    fn minority_is_compared_with_the_majority_of_the_nodes_that_carry_the_network() {
        let (usual, odd) = (entries(&["a=1", "b=1"]), entries(&["b=2", "\n=1"]));
        let summary = |entries: &[EntryView], network| ReplicaSummary {
            networks: [NetworkId(network)].into(),
            digests: digests(entries),
            ..ReplicaSummary::default()
        };
        let all = [
            summary(&odd, 1),
            summary(&usual, 1),
            summary(&usual, 1),
            summary(&[], 2),
        ];

        let tables = differing_tables(&(1..).map(NodeId).zip(all).collect());

        assert_eq!(tables[0].1, [vec![NodeId(2), NodeId(3)], vec![NodeId(1)]]);
        let (odd, usual) = (hashes(&odd), hashes(&usual));
        let found = differing_entries(&odd, &usual).map(|(key, text, _)| format!("{key} {text}"));
        assert_eq!(
            found.collect::<Vec<_>>(),
            [
                "0a is not on the other nodes",
                "a is missing",
                "b has another value or owner"
            ]
        );
    }

    fn entries(written: &[&str]) -> Vec<EntryView> {
        let entry = |(key, value)| EntryView {
            network: NetworkId(1),
            table: TableName::new("t").unwrap(),
            key: Key::new(key).unwrap(),
            value: Value::new(value).unwrap(),
            owner: NodeId(1),
            written: Hlc::default(),
            ours: false,
        };
        let pairs = written.iter().filter_map(|it| it.split_once('='));
        pairs.map(entry).collect()
    }
}
