//! Measured traffic, memory and latency of an idle cluster with three nodes. The limits are higher for debug builds.

use std::time::Duration;

use cluster_tests::cluster::{CheckedWatch, Cluster, Observation, until};
use tokio::time::Instant;
use weft::api::http::types::Status;

use crate::WEFT;

/// Number of latency measurements.
const PUTS: usize = 200;
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(5);

#[tokio::test]
#[expect(clippy::print_stdout, reason = "the figures are the report")]
async fn put_latency_and_idle_cost_are_within_limits() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 3).await?;
    cluster.create_network(0, "app").await?;
    let mut watch = CheckedWatch::begin(cluster[2].client(), "app").await?;

    let mut took = Vec::with_capacity(PUTS);
    for round in 0..PUTS {
        let (key, began) = (format!("k{round}"), Instant::now());
        cluster[0]
            .client()
            .put("app", "figures", &key.as_str().into(), "v".into())
            .await?;
        watch.until_key(&key).await?;
        took.push(began.elapsed());
    }
    took.sort_unstable();
    let (median, most) = (took[PUTS / 2], took[PUTS - 1]);
    let (before, sent_before) = counted(&cluster).await?;
    let (after, sent_after) = until("some seconds have passed", async || {
        let (status, sent) = counted(&cluster).await?;
        let passed = Duration::from_millis(status.uptime_ms - before.uptime_ms);
        Ok(match passed >= IDLE {
            true => Observation::Satisfied((status, sent)),
            false => Observation::NotYet(format!("{passed:?}")),
        })
    })
    .await?;
    let seconds = (after.uptime_ms - before.uptime_ms) as f64 / 1_000.0;
    let rate = (sent_after - sent_before) as f64 / seconds;
    let (resident, allocated) = (cluster[0].resident()?, cluster[0].allocated()?);

    println!(
        "put on one node until a watch on another receives it: median {median:.1?}, maximum {most:.1?}"
    );
    println!(
        "an idle node sends {rate:.0} B/s and uses {resident} bytes, {allocated} without the program"
    );
    // The targets apply to a release build on an idle machine.
    let (at_most, bytes) = if cfg!(debug_assertions) {
        (Duration::from_millis(250), 1_500.0)
    } else {
        assert!(resident <= 25_000_000, "{resident} bytes");
        (Duration::from_millis(2), 1_000.0)
    };
    assert!(median <= at_most, "{median:?}");
    assert!(allocated <= 12_000_000, "{allocated} bytes");
    assert!(rate <= bytes, "{rate} B/s");
    cluster.end().await
}

/// Returns the status of a node and the number of bytes that it has sent.
async fn counted(cluster: &Cluster) -> anyhow::Result<(Status, u64)> {
    let status = cluster[0].client().status().await?;
    let sent = ["datagram_bytes_sent_total", "stream_bytes_sent_total"];
    let sent = sent.iter().map(|name| status.counters[*name]).sum();
    Ok((status, sent))
}
