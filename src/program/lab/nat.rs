//! Which nodes of a cluster are behind NAT, and which pairs then have a path.

use std::fmt;

use serde::{Serialize, Serializer};
use weft_daemon::config::DataplaneMode;

use crate::local::settings::NodeSettings;

/// The nodes that are each behind a NAT of their own. The default has none.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct NatLayout {
    /// Their indices, in ascending order. JSON has their numbers, from 1.
    #[serde(serialize_with = "as_numbers")]
    pub(crate) nodes: Vec<usize>,
    /// Whether the NATs choose a random port for each flow, which prevents hole punching.
    pub(crate) has_random_ports: bool,
}

/// A cluster cannot have these nodes behind NAT.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NatLayoutError {
    #[error("there is no node {number}: the cluster has nodes 1 to {count}")]
    NoSuchNode { number: i64, count: usize },
    #[error("node 1 cannot be behind NAT: the others join through it")]
    FirstNode,
    #[error("nodes behind NAT need the kernel data plane: remove the setting `dataplane`")]
    NoDataplane,
}

impl NatLayout {
    /// Converts the numbers of nodes, from 1, in a cluster of `count` nodes.
    pub(crate) fn new(
        numbers: impl IntoIterator<Item = i64>,
        has_random_ports: bool,
        count: usize,
        settings: Option<&NodeSettings>,
    ) -> Result<Self, NatLayoutError> {
        let index = |number: i64| match usize::try_from(number) {
            Ok(1) => Err(NatLayoutError::FirstNode),
            Ok(valid) if (2..=count).contains(&valid) => Ok(valid - 1),
            Ok(_) | Err(_) => Err(NatLayoutError::NoSuchNode { number, count }),
        };
        let mut nodes: Vec<usize> = numbers.into_iter().map(index).collect::<Result<_, _>>()?;
        nodes.sort_unstable();
        nodes.dedup();
        let dataplane = settings.and_then(|settings| settings.config.dataplane);
        if !nodes.is_empty() && dataplane == Some(DataplaneMode::None) {
            return Err(NatLayoutError::NoDataplane);
        }
        Ok(Self {
            has_random_ports: has_random_ports && !nodes.is_empty(),
            nodes,
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub(crate) fn is_public(&self, node: usize) -> bool {
        !self.nodes.contains(&node)
    }

    /// Returns whether two of `count` nodes reach each other or a common relay, if `is_cut` selects the pairs that exchange no packets.
    /// A punched path does not count, because it may not exist.
    pub(crate) fn has_path(
        &self,
        count: usize,
        [one, other]: [usize; 2],
        is_cut: impl Fn(usize, usize) -> bool,
    ) -> bool {
        let connects = |from, to| (self.is_public(from) || self.is_public(to)) && !is_cut(from, to);
        let relays = |relay| connects(one, relay) && connects(relay, other);
        let mut others = (0..count).filter(|node| ![one, other].contains(node));
        connects(one, other) || others.any(relays)
    }

    /// Returns the numbers of the nodes, such as `3,4,5`.
    pub(crate) fn numbers(&self) -> String {
        Vec::from_iter(self.nodes.iter().map(|node| (node + 1).to_string())).join(",")
    }

    /// Returns a text for a report; `None` without NAT.
    pub(crate) fn describe(&self) -> Option<String> {
        (!self.is_empty()).then(|| self.to_string())
    }
}

impl fmt::Display for NatLayout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.nodes.iter().map(|node| format!("n{}", node + 1)));
        write!(f, "{} behind NAT", names.join(" "))?;
        if self.has_random_ports {
            f.write_str(" with random ports")?;
        }
        Ok(())
    }
}

/// Serialises the indices of nodes as their numbers, from 1.
pub(crate) fn as_numbers<S: Serializer>(nodes: &[usize], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(nodes.iter().map(|node| node + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_behind_nat_need_a_public_node_that_both_reach() {
        let nat = NatLayout::new([3, 4], false, 4, None).unwrap();
        let has_path = |cuts: &[[usize; 2]]| {
            let is_cut = |one, other| cuts.contains(&[one, other]) || cuts.contains(&[other, one]);
            nat.has_path(4, [2, 3], is_cut)
        };

        assert!(has_path(&[[2, 3], [0, 2]]));
        assert!(!has_path(&[[0, 2], [1, 3]]));
    }
}
