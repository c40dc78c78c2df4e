//! A light node of Weft. Each has one entry, and watches those of all others.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use tokio::task::JoinSet;
use weft_gossip::{Change, Member, MemberState, Node, NodeBuilder, Table, Watch};

use super::{FIRST_VALUE, Peer, Settings, address};
use crate::{arrivals::Arrivals, payload};

/// The nodes reach only each other.
const SECRET: &str = "3c9e71b4d0a85f26e7c13b98f4602da5b71e8c4f09d36a27e5b8c1f07d94a362";
/// One in this many nodes also watches the members. That shows a false report about a member whose entry has not arrived yet.
const MEMBERS_WATCHED_BY: u16 = 50;
/// The metrics with the traffic, and their titles.
const COUNTS: [(&str, &str); 2] = [
    ("weft_datagrams_sent_total", "datagrams"),
    ("weft_stream_connections_dialed_total", "TLS connections"),
];

/// A node.
#[derive(Debug)]
pub struct WeftPeer {
    node: Node,
    table: Table,
    key: String,
    seen: Arc<SeenEntries>,
    _watches: JoinSet<()>,
}

#[derive(Debug, Default)]
struct SeenEntries {
    visible: AtomicUsize,
    removals: AtomicUsize,
}

impl Peer for WeftPeer {
    async fn start(
        _: Settings,
        number: u16,
        seeds: u16,
        arrivals: &Arc<Arrivals>,
    ) -> anyhow::Result<Self> {
        let builder = Node::builder()
            .secret(SECRET)
            .name(format!("node-{number}"));
        let builder = (0..seeds)
            .map(address)
            .fold(builder.listen(address(number)), NodeBuilder::seed);
        let node = builder.start().await?;
        let table = node.table("bench")?;
        // A node can only write its own entries, so each has its own key.
        let key = format!("update-of-{number:06}");
        table.put(&key, FIRST_VALUE).await?;
        let seen = Arc::<SeenEntries>::default();
        let entries = follow_entries(table.watch(), number, seen.clone(), arrivals.clone());
        let mut watches = JoinSet::new();
        watches.spawn(entries);
        if number.is_multiple_of(MEMBERS_WATCHED_BY) {
            watches.spawn(follow_members(node.watch_members(), seen.clone()));
        }
        Ok(Self {
            node,
            table,
            key,
            seen,
            _watches: watches,
        })
    }

    async fn known(&self) -> usize {
        self.seen.visible.load(Relaxed)
    }

    async fn write(&self, payload: String) -> anyhow::Result<()> {
        Ok(self.table.put(&self.key, payload).await?)
    }

    fn removals(&self) -> Option<usize> {
        Some(self.seen.removals.load(Relaxed))
    }

    async fn counts(&self) -> anyhow::Result<Vec<(String, f64)>> {
        let metrics = self.node.metrics().await?;
        let counts = metrics.lines().filter_map(|line| {
            let (name, count) = line.split_once(' ')?;
            let title = match name.strip_prefix("weft_gossip_sent_bytes_total{kind=\"") {
                Some(kind) => format!("bytes of {}", kind.trim_end_matches("\"}")),
                None => COUNTS
                    .iter()
                    .find(|(known, _)| *known == name)?
                    .1
                    .to_owned(),
            };
            Some((title, count.parse().ok()?))
        });
        Ok(counts.collect())
    }
}

async fn follow_entries(
    mut changes: Watch<Change>,
    node: u16,
    seen: Arc<SeenEntries>,
    arrivals: Arc<Arrivals>,
) {
    while let Some(change) = changes.next().await {
        match change {
            Change::Put(entry) => match payload::round(entry.value()) {
                Some(round) => arrivals.arrived(node.into(), round),
                None => drop(seen.visible.fetch_add(1, Relaxed)),
            },
            Change::Removed(_) => {
                seen.visible.fetch_sub(1, Relaxed);
                seen.removals.fetch_add(1, Relaxed);
            }
            Change::Synced => {}
        }
    }
}

async fn follow_members(mut members: Watch<Member>, seen: Arc<SeenEntries>) {
    while let Some(member) = members.next().await {
        if member.state != MemberState::Alive {
            seen.removals.fetch_add(1, Relaxed);
        }
    }
}
