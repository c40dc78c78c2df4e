//! A job distributor: each of 32 shards has one worker, and only the shards of a failed or a new node move.
//!
//! The member list decides which node should have a shard. That node claims it, so the table shows where each shard runs, and the former
//! worker need not cooperate. During a partition, each side works on all shards.
#![expect(clippy::print_stdout, reason = "an example shows its results")]

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use tokio::signal::unix::{SignalKind, signal};
use weft_gossip::{Change, Error, ErrorKind, Node, Table};

const SHARDS: usize = 32;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let secret = std::env::var("WEFT_SECRET").or(Err("set WEFT_SECRET"))?;
    let node = Node::builder()
        .secret(secret)
        .listen("127.0.0.1:0")
        .start()
        .await?;
    node.set_seeds(std::env::args().skip(1)).await?;
    println!("listening at {}", node.address());

    let work_on = |shards: &BTreeSet<String>| println!("working on {} shards", shards.len());
    tokio::select! {
        ended = distribute(&node, claim, work_on) => ended?,
        _ = terminate.recv() => {}
    }
    Ok(node.stop().await?)
}

async fn claim(table: &Table, shard: &str) -> Result<(), Error> {
    table.claim(shard, "").await
}

/// Calls `work_on` whenever the shards of this node change. `take` is a parameter because the test also tries `put`.
async fn distribute(
    node: &Node,
    take: impl AsyncFn(&Table, &str) -> Result<(), Error>,
    mut work_on: impl FnMut(&BTreeSet<String>),
) -> Result<(), Error> {
    let table = node.table("shards")?;
    let (mut lists, mut changes) = (node.watch_member_lists(), table.watch());
    let (mut assigned, mut working) = (BTreeSet::new(), BTreeSet::new());
    loop {
        let before = working.clone();
        tokio::select! {
            biased;
            Some(members) = lists.next() => {
                let shards = (0..SHARDS).map(|shard| shard.to_string());
                assigned = shards.filter(|shard| members.owners(shard, 1)[0].id == node.id()).collect();
                working.retain(|shard| assigned.contains(shard));
            }
            change = changes.next() => match change {
                Some(Change::Put(entry)) if entry.owner() == node.id() => {}
                // If the shard is still assigned to this node, it is taken again.
                Some(Change::Put(entry) | Change::Removed(entry)) => drop(working.remove(&*entry.key_text())),
                Some(Change::Synced) => {}
                None => return node.stopped().await,
            },
            () = tokio::time::sleep(Duration::from_secs(1)), if working != assigned => {}
        }
        for shard in &assigned - &working {
            match take(&table, &shard).await {
                Ok(()) => drop(working.insert(shard)),
                // The node has not synced yet. The timer retries.
                Err(error) if error.kind() == ErrorKind::Unavailable => break,
                // Only a put is refused.
                Err(error) if error.kind() == ErrorKind::NotOwner => {}
                Err(error) => return Err(error),
            }
        }
        if working != before {
            work_on(&working);
        }
    }
}
