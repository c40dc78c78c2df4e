//! What the nodes have used and counted. Counts carry over to real hosts better than times on shared cores do.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    hosts::{self, Host, Hosts, Usage},
    system::{call, call_for_text},
};

/// Names of counters in the status of Weft.
pub(crate) const DATAGRAMS: &str = "datagrams_opened_total";
pub(crate) const SYNCS: &str = "syncs_total";
pub(crate) const CONNECTIONS: &str = "stream_connections_dialed_total";
/// Releases before 0.4.0 lack it.
pub(crate) const SIGNATURE_CHECKS: &str = "signature_checks_total";

/// The counters at the start of a workload.
pub(crate) struct Mark {
    pub(crate) at: Instant,
    usage: Usage,
    sent: Vec<u64>,
    counters: BTreeMap<String, f64>,
}

/// The cost of all nodes since a [`Mark`].
pub(crate) struct Cost {
    pub(crate) took: Duration,
    pub(crate) processor: Duration,
    pub(crate) wake_ups: f64,
    /// The bytes of each host.
    pub(crate) sent: Vec<u64>,
    counters: BTreeMap<String, f64>,
}

impl Mark {
    /// Reads the status first, so that the cost does not include that.
    pub(crate) async fn now(hosts: &mut Hosts) -> anyhow::Result<Self> {
        Ok(Self {
            counters: counters(hosts).await,
            usage: hosts.usage()?,
            sent: hosts::sent()?,
            at: Instant::now(),
        })
    }

    pub(crate) async fn cost(&self, hosts: &mut Hosts) -> anyhow::Result<Cost> {
        let took = self.at.elapsed();
        let usage = hosts.usage()?;
        let sent = hosts::sent()?.into_iter().zip(&self.sent);
        let sent = sent.map(|(now, then)| now - then).collect();
        let mut counters = counters(hosts).await;
        for (name, count) in &mut counters {
            *count -= self.counters.get(name).unwrap_or(&0.0);
        }
        Ok(Cost {
            took,
            processor: usage.processor - self.usage.processor,
            wake_ups: (usage.wake_ups - self.usage.wake_ups) as f64,
            sent,
            counters,
        })
    }
}

impl Cost {
    /// Returns the sum of a counter; `None` if the system does not have it.
    pub(crate) fn counter(&self, name: &str) -> Option<f64> {
        self.counters.get(name).copied()
    }
}

/// Returns what all running daemons of Weft have sent since their start, by its kind. Releases before 0.6.0 do not count that.
pub(crate) async fn sent_by_kind(hosts: &Hosts) -> BTreeMap<String, f64> {
    let requests = hosts
        .all()
        .map(|host| call_for_text(host, "GET", "metrics", Value::Null));
    let mut sums = BTreeMap::new();
    for metrics in join_all(requests).await.into_iter().flatten() {
        let samples = metrics.lines().filter_map(|line| {
            line.strip_prefix("weft_gossip_sent_bytes_total{kind=\"")?
                .split_once("\"} ")
        });
        for (kind, bytes) in samples {
            *sums.entry(kind.to_owned()).or_default() += bytes.parse::<f64>().unwrap_or(f64::NAN);
        }
    }
    sums
}

/// Returns the sums of the counters of all running daemons of Weft.
async fn counters(hosts: &Hosts) -> BTreeMap<String, f64> {
    let requests = hosts
        .all()
        .map(|host: Host| call(host, "GET", "status", Value::Null));
    let mut sums = BTreeMap::new();
    for status in join_all(requests).await.into_iter().flatten() {
        for (name, count) in status["counters"].as_object().into_iter().flatten() {
            *sums.entry(name.clone()).or_default() += count.as_f64().unwrap_or_default();
        }
    }
    sums
}
