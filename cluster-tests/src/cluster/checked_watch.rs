//! A watch that checks its events as they arrive.

use anyhow::{Context, bail, ensure};
use tokio::time::timeout;
use weft::api::{
    client::{Client, WatchStream},
    http::types::{Change, Entry, WatchEvent, WatchQuery},
};

use super::DEADLINE;

/// A watch of one network on one node that has received the initial entries and waits for changes.
#[derive(Debug)]
pub struct CheckedWatch {
    watch: WatchStream,
    /// The initial entries.
    pub there: Vec<Entry>,
}

impl CheckedWatch {
    /// Starts to watch all tables of a network.
    pub async fn begin(client: &Client, network: &str) -> anyhow::Result<Self> {
        let query = WatchQuery {
            network: network.to_owned(),
            ..WatchQuery::default()
        };
        let mut begun = Self {
            watch: client.watch(&query).await?,
            there: Vec::new(),
        };
        loop {
            match begun.event().await? {
                WatchEvent::Entry(entry) => begun.there.push(entry),
                WatchEvent::Synced { .. } => return Ok(begun),
                other @ (WatchEvent::Change(_) | WatchEvent::State { .. } | WatchEvent::Lagged) => {
                    bail!("unexpected first event of a watch: {other:?}")
                }
            }
        }
    }

    /// Waits for the next change.
    pub async fn change(&mut self) -> anyhow::Result<Change> {
        loop {
            match self.event().await? {
                WatchEvent::Change(change) => return Ok(change),
                WatchEvent::State { .. } => {}
                other @ (WatchEvent::Entry(_) | WatchEvent::Synced { .. } | WatchEvent::Lagged) => {
                    bail!("expected a change, got {other:?}")
                }
            }
        }
    }

    /// Waits for a change of this key. Returns it with all earlier changes.
    pub async fn until_key(&mut self, key: &str) -> anyhow::Result<(Vec<Change>, Change)> {
        let mut before = Vec::new();
        loop {
            let change = self.change().await?;
            if change.key.as_text() == Some(key) {
                return Ok((before, change));
            }
            before.push(change);
            ensure!(
                before.len() < 10_000,
                "no change of {key} arrived, only {before:?}"
            );
        }
    }

    async fn event(&mut self) -> anyhow::Result<WatchEvent> {
        let next = timeout(DEADLINE, self.watch.next()).await;
        let event = next.context("timeout: the watch sent no event")?;
        Ok(event.context("the watch has ended")??)
    }
}
