//! Embedded nodes of Weft, without data directories.

use std::sync::Arc;

use anyhow::Context;
use tokio::task::JoinSet;
use weft_node::{Change, Node, Table, Watch};

use super::{Cluster, Settings};
use crate::{arrivals::Arrivals, payload};

/// The nodes.
#[derive(Debug, Default)]
pub struct WeftCluster {
    nodes: Vec<(Node, Table)>,
    watches: JoinSet<()>,
}

impl Cluster for WeftCluster {
    async fn start(
        _settings: Settings,
        nodes: usize,
        arrivals: &Arc<Arrivals>,
    ) -> anyhow::Result<Self> {
        let mut cluster = Self::default();
        for number in 0..nodes {
            let mut builder = Node::builder().listen("127.0.0.1:0");
            if let Some((first, _)) = cluster.nodes.first() {
                builder = builder.join(first.address(), first.token().await?);
            }
            let node = builder.start().await?;
            let table = node.network("bench").await?.table("bench")?;
            table.put(key(number), "").await?;
            cluster
                .watches
                .spawn(record_arrivals(table.watch(), number, arrivals.clone()));
            cluster.nodes.push((node, table));
        }
        Ok(cluster)
    }

    async fn has_converged(&self) -> anyhow::Result<bool> {
        for (_, table) in &self.nodes {
            if table.list("").await?.len() < self.nodes.len() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn write(&self, node: usize, payload: String) -> anyhow::Result<()> {
        Ok(self.nodes[node].1.put(key(node), payload).await?)
    }

    async fn sent(&self) -> anyhow::Result<u64> {
        let mut sent = 0;
        for (node, _) in &self.nodes {
            let metrics = node.metrics().await?;
            for name in [
                "weft_datagram_sent_bytes_total ",
                "weft_stream_sent_bytes_total ",
            ] {
                sent += metrics
                    .lines()
                    .find_map(|line| line.strip_prefix(name))
                    .context(name)?
                    .parse::<u64>()?;
            }
        }
        Ok(sent)
    }

    async fn stop(self) -> anyhow::Result<()> {
        for (node, _) in self.nodes.iter().rev() {
            node.stop().await?;
        }
        Ok(())
    }
}

/// A node can only write its own entries, so each has its own key. It has 16 bytes, like an endpoint id.
fn key(node: usize) -> String {
    format!("update-of-{node:06}")
}

async fn record_arrivals(mut changes: Watch<Change>, node: usize, arrivals: Arc<Arrivals>) {
    while let Some(change) = changes.next().await {
        if let Change::Put(entry) = change
            && let Some(round) = payload::round(entry.value())
        {
            arrivals.arrived(node, round);
        }
    }
}
