//! The traffic and the memory of an idle cluster with three nodes.

use std::time::Duration;

use cluster_tests::cluster::{CheckedWatch, Cluster, Observation, until};
use weft::api::http::types::Status;

use crate::WEFT;

/// Number of writes before the measurement.
const PUTS: usize = 200;
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(5);

#[tokio::test]
async fn idle_traffic_and_memory_are_within_limits() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 3).await?;
    cluster.create_network(0, "app").await?;
    let mut watch = CheckedWatch::begin(cluster[2].client(), "app").await?;

    for round in 0..PUTS {
        let key = format!("k{round}");
        cluster[0]
            .client()
            .put("app", "figures", &key.as_str().into(), "v".into())
            .await?;
        watch.until_key(&key).await?;
    }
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
    let allocated = cluster[0].allocated()?;

    assert!(allocated <= 10_000_000, "{allocated} bytes");
    assert!(rate <= 1_500.0, "{rate} B/s");
    cluster.end().await
}

/// Returns the status of a node and the number of bytes that it has sent.
async fn counted(cluster: &Cluster) -> anyhow::Result<(Status, u64)> {
    let status = cluster[0].client().status().await?;
    let sent = ["datagram_bytes_sent_total", "stream_bytes_sent_total"];
    let sent = sent.iter().map(|name| status.counters[*name]).sum();
    Ok((status, sent))
}
