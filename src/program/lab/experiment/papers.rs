//! Published results that an experiment in the simulator repeats: what each paper predicts, and what corresponds to that in Weft.

use std::f64::consts::E;

use serde::{Deserialize, Serialize};

use super::{plan::WorkloadKind, result::Sample};
use crate::comparison::MeanEstimate;

/// The false reports of Lifeguard as a share of those of SWIM, in table IV of its paper.
const LIFEGUARD_SHARE: f64 = 0.0153;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Paper {
    Swim,
    Epidemic,
    Lifeguard,
}

/// The parameters of a cell that the papers refer to.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct PaperParameters {
    pub(super) nodes: usize,
    pub(super) probe_period_ms: f64,
    /// The mean delay of a datagram.
    pub(super) link_delay_ms: f64,
    /// The number of nodes to which a node forwards an entry.
    pub(super) fan_out: usize,
    /// Whether entries go only to random nodes, and whether failures are found only by the probes of SWIM.
    pub(super) pushes_randomly: bool,
    pub(super) only_probes: bool,
}

/// A quantity that is measured in each repetition.
pub(super) struct PaperMeasure {
    pub(super) name: &'static str,
    pub(super) caption: &'static str,
    of_sample: fn(&Sample, PaperParameters) -> Option<f64>,
    /// Gets the mean of the same cell without protection, if that is another cell.
    published: fn(PaperParameters, Option<f64>) -> Option<f64>,
}

/// The result of a cell for one measure.
#[derive(Clone, Debug, Serialize)]
pub(super) struct PaperFigure {
    measure: &'static str,
    /// The mean of the repetitions, and half the width of its 95 % confidence interval.
    pub(super) mean: Option<f64>,
    pub(super) margin: Option<f64>,
    pub(super) published: Option<f64>,
}

const SWIM: [PaperMeasure; 2] = [
    PaperMeasure {
        name: "periods until the first detection",
        caption: "Mean time from a crash until the first member suspects the node, in probe periods. Published: e / (e − 1).",
        of_sample: |sample, cell| {
            let times: Option<Vec<f64>> = sample.first_suspicions_ms.iter().copied().collect();
            Some(mean(&times?)? / cell.probe_period_ms)
        },
        published: |_, _| Some(E / (E - 1.0)),
    },
    PaperMeasure {
        name: "messages per member and period",
        caption: "Messages that a member sends in a probe period without failures. Published: one ping and one ack.",
        of_sample: |sample, cell| {
            Some(sample.idle_messages_per_second? * cell.probe_period_ms / 1e3)
        },
        published: |_, _| Some(2.0),
    },
];

const EPIDEMIC: [PaperMeasure; 2] = [
    PaperMeasure {
        name: "rounds until all nodes have it",
        caption: "Mean time until all nodes have an entry, in delays of a link. Published for the fan-out f = 1: log₂ n + ln n, apart from a \
                  constant. For other fan-outs the line extends its two phases: log n / log (1 + f) + (ln n) / f.",
        of_sample: |sample, cell| Some(mean(&sample.until_all_in_order())? / cell.link_delay_ms),
        published: |cell, _| {
            let (nodes, fan_out) = (cell.nodes as f64, cell.fan_out as f64);
            (cell.fan_out > 0).then(|| nodes.log(1.0 + fan_out) + nodes.ln() / fan_out)
        },
    },
    PaperMeasure {
        name: "messages per node and change",
        caption: "Messages that a node sends for a change, without idle traffic. Published: m pushes per node miss a share of exp(−m), so \
                  reaching all nodes needs at least ln n.",
        of_sample: |sample, _| sample.messages,
        published: |cell, _| Some((cell.nodes as f64).ln()),
    },
];

const LIFEGUARD: [PaperMeasure; 3] = [
    PaperMeasure {
        name: "false reports of healthy members",
        caption: "How often any member has marked a healthy member as down. Published: Lifeguard leaves 1.53 % of these reports; the line \
                  applies that share to the result without protection.",
        of_sample: |sample, _| Some(sample.false_reports?.of_healthy as f64),
        published: |_, unprotected| Some(unprotected? * LIFEGUARD_SHARE),
    },
    PaperMeasure {
        name: "reports of slow members",
        caption: "How often any member has marked a slow member as down. The paper does not count these as false.",
        of_sample: |sample, _| Some(sample.false_reports?.of_slow as f64),
        published: |_, _| None,
    },
    PaperMeasure {
        name: "seconds until a crash is known",
        caption: "Time from a real crash until all healthy members have marked the node as down.",
        of_sample: |sample, _| Some(mean(&sample.until_all_in_order())? / 1e3),
        published: |_, _| None,
    },
];

impl Paper {
    pub(super) fn workload(self) -> WorkloadKind {
        match self {
            Self::Swim => WorkloadKind::Detection,
            Self::Epidemic => WorkloadKind::Convergence,
            Self::Lifeguard => WorkloadKind::SlowMembers,
        }
    }

    pub(super) fn measures(self) -> &'static [PaperMeasure] {
        match self {
            Self::Swim => &SWIM,
            Self::Epidemic => &EPIDEMIC,
            Self::Lifeguard => &LIFEGUARD,
        }
    }

    pub(super) fn source(self) -> &'static str {
        match self {
            Self::Swim => {
                "A. Das, I. Gupta, A. Motivala: SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol. \
                 DSN 2002, sections 3.1 and 5."
            }
            Self::Epidemic => {
                "A. Demers et al.: Epidemic Algorithms for Replicated Database Maintenance. Xerox PARC, CSL-89-1, 1989, sections 1.3 \
                 and 1.4. It credits the number of rounds to B. Pittel."
            }
            Self::Lifeguard => {
                "A. Dadgar, J. Phillips, J. Currey: Lifeguard: Local Health Awareness for More Accurate Failure Detection. \
                 arXiv:1707.00788, table IV."
            }
        }
    }

    /// Returns a warning if the settings of a cell turn on mechanisms that the paper does not have.
    pub(super) fn other_protocol(self, cell: PaperParameters) -> Option<String> {
        let (example, reason) = match self {
            Self::Swim if !cell.only_probes => {
                ("swim", "the ring check, stream pings or copies are on")
            }
            Self::Epidemic if !cell.pushes_randomly => {
                ("epidemic", "entries are sent directly or along the ring")
            }
            Self::Swim | Self::Epidemic | Self::Lifeguard => return None,
        };
        Some(format!(
            "this is another protocol than that of the paper, because {reason}: see `weft experiment example {example}`"
        ))
    }

    /// Returns how Weft differs from the model of the paper.
    pub(super) fn differences(self) -> &'static str {
        match self {
            Self::Swim => {
                "The paper counts periods that begin on all members at the moment of the crash. Here the periods are not synchronised: \
                 the first probe of the crashed node comes after about one period, and fails at the end of another, which gives up to 2 \
                 instead of 1.58. Besides pings and acks, a member asks for a member list every 30 s, and compares its entries at \
                 the interval of anti-entropy."
            }
            Self::Epidemic => {
                "In the paper, a node that has an entry pushes it in every round. In Weft it pushes once, and then announces what it \
                 has. A node that the pushes have missed must request the entry, which adds rounds. The announcements add messages, \
                 above all if a round trip is longer than the timers of the profile (5 to 20 ms with lan). The published number of \
                 messages is a lower bound for pushes alone."
            }
            Self::Lifeguard => {
                "Compare only the trend: false reports grow with the number of slow members, and protection removes most of them. \
                 Lifeguard infers that a node is slow from missing responses, and shortens a suspicion when others confirm it. Weft \
                 extends its timeouts when its own timers are late, and those of a member that was slow to refute. The paper blocks \
                 members at intervals, and sums over many lengths of these; here they are always late."
            }
        }
    }
}

impl PaperMeasure {
    /// `unprotected` has the repetitions of the same cell without protection, if that is another cell.
    pub(super) fn evaluate(
        &self,
        samples: &[Sample],
        cell: PaperParameters,
        unprotected: Option<&[Sample]>,
    ) -> PaperFigure {
        let values = |samples: &[Sample]| -> Vec<f64> {
            let values = samples.iter().map(|sample| (self.of_sample)(sample, cell));
            values.collect::<Option<_>>().unwrap_or_default()
        };
        let own = values(samples);
        let unprotected = unprotected.and_then(|samples| mean(&values(samples)));
        PaperFigure {
            measure: self.name,
            mean: mean(&own),
            margin: MeanEstimate::of(&own).margin(),
            published: (self.published)(cell, unprotected),
        }
    }
}

/// `None` without values, or if one is infinite.
fn mean(values: &[f64]) -> Option<f64> {
    Some(MeanEstimate::of(values).mean).filter(|mean| mean.is_finite())
}
