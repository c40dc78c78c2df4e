//! Failed probes with their causes. One node measures a failure, and often another one has its cause.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Check, Finding, Severity, evidence::Cause, list};
use crate::model::NodeId;

/// A probe that has failed twice.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProbeFailure {
    pub severity: Severity,
    /// What does not work, as a sentence.
    pub effect: String,
    pub cause: Cause,
    /// The checks of the node with the cause that fail because of it.
    pub explains: Vec<Check>,
}

/// Returns one finding for each cause, with the node that has it.
pub fn group(failures: impl IntoIterator<Item = ProbeFailure>) -> Vec<(NodeId, Finding)> {
    let mut groups = BTreeMap::<_, Vec<ProbeFailure>>::new();
    for failure in failures {
        let key = (failure.cause.node, failure.cause.text.clone());
        groups.entry(key).or_default().push(failure);
    }
    let findings = groups.into_iter().filter_map(|((node, cause), failures)| {
        let severity = failures.iter().map(|failure| failure.severity).min()?;
        let worst = failures
            .iter()
            .filter(|failure| failure.severity == severity);
        let effects: BTreeSet<&String> = worst.clone().map(|failure| &failure.effect).collect();
        let explains = worst.clone().flat_map(|failure| failure.explains.clone());
        let commands = worst
            .clone()
            .filter_map(|failure| failure.cause.command.as_deref());
        let mut steps: Vec<&str> = Vec::new();
        for step in commands.flat_map(|command| command.split(" && ")) {
            // The last occurrence counts, because the commands of release 0.4.0 end with a reload.
            steps.retain(|earlier| *earlier != step);
            steps.push(step);
        }
        let check = worst.clone().next()?.cause.check;
        let mut explains: BTreeSet<Check> = explains.collect();
        explains.remove(&check);
        let finding = Finding {
            severity,
            check,
            text: format!("{}: {cause}", list(effects)),
            // A note must not advise to open what may be closed on purpose.
            command: (severity == Severity::Problem && !steps.is_empty())
                .then(|| steps.join(" && ")),
            explains: explains.into_iter().collect(),
        };
        Some((node, finding))
    });
    findings.collect()
}

/// Returns at most `limit` pairs of the indexes of two lists. The first pairs have each index of both lists, and `start` selects
/// another sample.
pub fn sample_pairs(
    sources: usize,
    targets: usize,
    limit: usize,
    start: u32,
) -> impl Iterator<Item = (usize, usize)> {
    let shorter = sources.min(targets).max(1);
    let longer = sources.max(targets).max(1);
    let start = start as usize;
    (0..limit.min(sources.saturating_mul(targets))).map(move |number| {
        let of_longer = (start + number) % longer;
        let of_shorter = (start / longer + of_longer + number / longer) % shorter;
        if sources >= targets {
            (of_longer, of_shorter)
        } else {
            (of_shorter, of_longer)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::evidence::CauseKind;

    #[test]
    fn sample_has_each_pair_once_and_each_endpoint_early() {
        for (sources, targets) in [(0, 3), (1, 1), (4, 6), (6, 4), (5, 5)] {
            let all: Vec<_> = sample_pairs(sources, targets, usize::MAX, 77).collect();
            let first = all.iter().take(sources.max(targets));

            assert_eq!(BTreeSet::from_iter(&all).len(), sources * targets);
            let covered: (BTreeSet<_>, BTreeSet<_>) = first.copied().unzip();
            assert!(all.is_empty() || (covered.0.len(), covered.1.len()) == (sources, targets));
        }
    }

    #[test]
    fn failures_with_one_cause_are_one_finding_with_all_commands() {
        let failure = |effect: &str, command: &str| ProbeFailure {
            severity: Severity::Problem,
            effect: effect.to_owned(),
            cause: Cause {
                command: Some(command.to_owned()),
                ..Cause::new(CauseKind::Rule, Check::Firewall, NodeId(2), "why".into())
            },
            explains: Vec::new(),
        };

        let found = group([failure("a", "one && reload"), failure("b", "two && reload")]);

        let expected = Check::Firewall
            .problem("a, b: why")
            .fixed_by("one && two && reload");
        assert_eq!(found, [(NodeId(2), expected)]);
    }
}
