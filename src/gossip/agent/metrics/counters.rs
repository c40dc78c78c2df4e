//! Counters of a node, with one list of names for both `weft status` and the metrics.

use std::{borrow::Cow, collections::BTreeMap};

use weft_protocol::{model::NodeId, netdb::RejectReason};
use weft_transport::{
    NodeStatus,
    streams::{CloseReason, StreamStats},
};

const REFUSED_MESSAGES: &str = "netdb_messages_refused_total";
const REFUSED_STREAMS: &str = "streams_refused_total";

/// Number of invalid messages by sender.
const FAULTY_MESSAGES: &str = "netdb_faulty_messages_total";

/// Number of nodes by the wire protocol version that is used with them.
const NEGOTIATED: &str = "wire_peers";

/// Counters of release 0.1.0, and their names with the unit at the end. Both are exported.
const RENAMED: [(&str, &str); 3] = [
    ("datagram_bytes_sent_total", "datagram_sent_bytes_total"),
    ("stream_bytes_sent_total", "stream_sent_bytes_total"),
    ("stream_bytes_received_total", "stream_received_bytes_total"),
];

/// A counter or gauge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CounterSample {
    /// Its name. Counters end in `_total`.
    pub name: &'static str,
    /// Value of its label, if it has one.
    pub reason: Option<Cow<'static, str>>,
    /// Its value.
    pub value: u64,
}

impl CounterSample {
    fn new(name: &'static str, value: u64) -> Self {
        Self {
            name,
            reason: None,
            value,
        }
    }

    pub fn of(name: &'static str, reason: impl Into<Cow<'static, str>>, value: u64) -> Self {
        Self {
            name,
            reason: Some(reason.into()),
            value,
        }
    }

    /// Returns name and label value as one string.
    pub fn key(&self) -> String {
        match &self.reason {
            Some(reason) => format!("{}.{reason}", self.name),
            None => self.name.to_owned(),
        }
    }

    /// Returns the name of the label for this metric.
    pub fn label(name: &str) -> &'static str {
        match name {
            FAULTY_MESSAGES => "node",
            NEGOTIATED => "version",
            _ => "reason",
        }
    }

    /// Parses the result of [`Self::key`].
    pub fn split(key: &str) -> (&str, Option<&str>) {
        match key.split_once('.') {
            Some((name, reason)) => (name, Some(reason)),
            None => (key, None),
        }
    }
}

/// Returns all counters and gauges.
pub fn of(node: &NodeStatus, streams: &StreamStats) -> Vec<CounterSample> {
    let stats = &node.stats;
    let (netdb, membership) = (&stats.netdb, &stats.membership);
    let mut counts = vec![
        CounterSample::new("datagrams_sent_total", stats.datagrams_sent),
        CounterSample::new("datagram_bytes_sent_total", stats.datagram_bytes_sent),
        CounterSample::new("datagrams_opened_total", stats.datagrams_opened),
        CounterSample::new("datagrams_of_removed_total", stats.from_removed),
        CounterSample::new("unknown_records_total", stats.unknown_records),
        CounterSample::new("former_start_records_total", stats.for_former_start),
        CounterSample::new("stream_bytes_sent_total", streams.bytes_sent),
        CounterSample::new("stream_bytes_received_total", streams.bytes_received),
        CounterSample::new("stream_connections_accepted_total", streams.accepted),
        CounterSample::new("stream_connections_dialed_total", streams.dialed),
        CounterSample::new("stream_connections", streams.open),
        CounterSample::new("stream_calls_answered_total", streams.answered),
        CounterSample::new("entries", node.stored as u64),
        CounterSample::new("dots_applied_total", netdb.applied),
        CounterSample::new("dots_duplicate_total", netdb.duplicates),
        CounterSample::new("syncs_total", netdb.syncs),
        CounterSample::new(
            "signature_checks_total",
            weft_transport::trust::signature_checks(),
        ),
        CounterSample::new("netdb_overflows_total", netdb.overflows),
        CounterSample::new("swim_packets_total", membership.packets),
        CounterSample::new("swim_stream_pings_total", membership.stream_pings),
        CounterSample::new("swim_stream_pongs_total", membership.stream_pongs),
        CounterSample::new("swim_suspected_total", membership.suspected),
        CounterSample::new("swim_refuted_total", membership.refuted),
        CounterSample::new("swim_hearings_total", membership.unconfirmed_claims),
        CounterSample::new("swim_stalls_total", membership.stalls),
        CounterSample::new("swim_overflows_total", membership.overflows),
    ];
    let negotiated = stats.negotiated.iter();
    counts.extend(
        negotiated.map(|(version, nodes)| {
            CounterSample::of(NEGOTIATED, version.to_string(), *nodes as u64)
        }),
    );
    counts.extend(rejected(stats));
    let refused = netdb.refused.iter();
    counts.extend(
        refused.map(|(why, count)| CounterSample::of(REFUSED_MESSAGES, why.as_str(), *count)),
    );
    let faulty = netdb.faulty.iter();
    counts.extend(
        faulty.map(|(node, count)| CounterSample::of(FAULTY_MESSAGES, node.to_string(), *count)),
    );
    let refused = streams.refused.iter();
    counts.extend(
        refused.map(|(why, count)| CounterSample::of(REFUSED_STREAMS, why.as_str(), *count)),
    );
    counts
}

/// Completes counters, which are indexed by [`CounterSample::key`], for a scrape.
pub fn for_export(mut counts: BTreeMap<String, u64>, own: NodeId) -> BTreeMap<String, u64> {
    for zero in initial(own) {
        counts.entry(zero.key()).or_insert(zero.value);
    }
    for (former, name) in RENAMED {
        let value = counts.get(former).copied().unwrap_or_default();
        counts.insert(name.to_owned(), value);
    }
    counts
}

/// Returns the counters that [`of`] omits while they are zero. Prometheus needs the zero to detect the first increase.
fn initial(own: NodeId) -> impl Iterator<Item = CounterSample> {
    let messages =
        RejectReason::ALL.map(|why| CounterSample::of(REFUSED_MESSAGES, why.as_str(), 0));
    let streams = CloseReason::ALL.map(|why| CounterSample::of(REFUSED_STREAMS, why.as_str(), 0));
    // A series for each member would be too many in a large cluster.
    let faulty = CounterSample::of(FAULTY_MESSAGES, own.to_string(), 0);
    messages.into_iter().chain(streams).chain([faulty])
}

fn rejected(stats: &weft_protocol::node::NodeStats) -> [CounterSample; 8] {
    let rejected = &stats.rejections;
    [
        ("too_short", rejected.too_short),
        ("too_long", rejected.too_long),
        ("version", rejected.version),
        ("unknown_key", rejected.unknown_key),
        ("forged", rejected.forged),
        ("replayed", rejected.replayed),
        ("old_boot", rejected.old_boot),
        ("from_ourselves", rejected.from_ourselves),
    ]
    .map(|(why, count)| CounterSample::of("datagrams_rejected_total", why, count))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weft_protocol::node::NodeStats;

    use super::*;
    use crate::metrics::HELP;

    #[test]
    fn help_describes_every_counter_and_reason() {
        let mut stats = NodeStats::default();
        stats.negotiated.insert(1, 1);
        stats.netdb.faulty.insert(NodeId(1), 1);
        stats.netdb.refused = RejectReason::ALL.map(|reason| (reason, 1)).into();
        let node = NodeStatus {
            stats,
            networks: Vec::new(),
            stored: 0,
            alive: 1,
            uptime: Duration::ZERO,
        };
        let streams = StreamStats {
            refused: CloseReason::ALL.map(|reason| (reason, 1)).into(),
            ..StreamStats::default()
        };

        for count in of(&node, &streams) {
            let help = HELP.iter().find(|(name, _)| *name == count.name);
            let (name, text) = help.expect(count.name);
            let reason = count
                .reason
                .filter(|_| CounterSample::label(count.name) == "reason");
            if let Some(reason) = reason {
                let mut words = text.split([' ', ',']);
                assert!(words.any(|word| word == reason), "{name} lacks {reason}");
            }
        }
    }
}
