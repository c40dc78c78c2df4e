//! Counting and dropping the packets that arrive in a namespace.

use std::{
    path::PathBuf,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::Context;

use super::{Namespace, Observation, inside, until};

/// A rule of nftables that precedes connection tracking and routing. It stays until [`Self::remove`].
#[derive(Debug)]
pub struct PacketRule {
    namespace: PathBuf,
    table: String,
}

impl PacketRule {
    /// Counts the packets that match an expression.
    pub fn counting(namespace: &Namespace, packets: &str) -> anyhow::Result<Self> {
        Self::add(namespace, packets, "accept")
    }

    /// Counts and drops the packets that match an expression.
    pub fn dropping(namespace: &Namespace, packets: &str) -> anyhow::Result<Self> {
        Self::add(namespace, packets, "drop")
    }

    /// Returns the number of packets that have matched.
    pub fn packets(&self) -> anyhow::Result<u64> {
        let listed = inside(&self.namespace, &["nft", "list", &self.table])?;
        let mut words = listed
            .split_whitespace()
            .skip_while(|word| *word != "packets");
        Ok(words.nth(1).context("no counter")?.parse()?)
    }

    /// Waits until this number of packets has matched.
    pub async fn until_packets(&self, count: u64) -> anyhow::Result<()> {
        until(&format!("{count} packets match the rule"), async || {
            let packets = self.packets()?;
            Ok(Observation::when(packets >= count, || packets.to_string()))
        })
        .await
    }

    /// Removes the rule.
    pub fn remove(self) -> anyhow::Result<()> {
        inside(&self.namespace, &["nft", "delete", &self.table]).map(drop)
    }

    fn add(namespace: &Namespace, packets: &str, verdict: &str) -> anyhow::Result<Self> {
        static RULES: AtomicU32 = AtomicU32::new(0);
        let table = format!("table inet test{}", RULES.fetch_add(1, Ordering::Relaxed));
        namespace.shell(&format!(
            "nft '{table} {{ chain arriving {{ type filter hook prerouting priority -500; {packets} counter {verdict}; }}; }}'"
        ))?;
        Ok(Self {
            namespace: namespace.path(),
            table,
        })
    }
}
