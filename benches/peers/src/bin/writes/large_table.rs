//! Two single nodes with a small and a large table take turns.

use std::{path::Path, time::Duration};

use anyhow::ensure;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use weft_api::{
    client::Client,
    http::types::{Blob, PutEntries},
};

use crate::{
    Store, TURNS, key, value,
    weft::{NETWORK, TABLE, WeftCluster},
};

const SIZES: [u64; 2] = [1_000, 1_000_000];
/// The number of entries in a request, of writes in a turn, and of entries in a page.
const COUNT: u32 = 1_000;

pub(crate) async fn measure(program: &Path) -> anyhow::Result<()> {
    let mut nodes = Vec::new();
    for size in SIZES {
        let node = WeftCluster::start(program, 1).await?;
        let start = Instant::now();
        let mut keys = Vec::from_iter((0..size).map(key));
        keys.sort();
        let value = Blob::from(value().to_uppercase().as_str());
        for part in keys.chunks(COUNT as usize) {
            let entries =
                PutEntries::new(part.iter().map(|key| (key.as_str().into(), value.clone())));
            node.clients[0].put_all(NETWORK, TABLE, &entries).await?;
        }
        println!("{size} entries: loaded in {:.2?}", start.elapsed());
        nodes.push((size, node));
    }
    for turn in 0..TURNS as u64 {
        for (size, node) in &nodes {
            let before = node.processor_time()?;
            let start = Instant::now();
            node.write(
                (turn * u64::from(COUNT)..)
                    .take(COUNT as usize)
                    .map(|number| key(number % size)),
            )
            .await?;
            let took = start.elapsed() / COUNT;
            println!(
                "{size} entries: a write takes {took:.2?}, and {:.2?} of processor time",
                (node.processor_time()? - before) / COUNT
            );
        }
    }
    for (size, node) in &nodes {
        let client = &node.clients[0];
        let start = Instant::now();
        client
            .entries_page(
                NETWORK,
                TABLE,
                &Blob::default(),
                &"0".into(),
                Some(COUNT as usize),
            )
            .await?;
        println!("{size} entries: a page takes {:.1?}", start.elapsed());
        println!(
            "{size} entries: during a complete list, a get takes at most {:.1?}",
            slowest_get_during_list(client).await?
        );
    }
    Ok(())
}

/// A get passes through the event loop, so its delay is an upper bound for that of the failure detector.
async fn slowest_get_during_list(client: &Client) -> anyhow::Result<Duration> {
    let other = client.clone();
    let mut tasks = JoinSet::new();
    let list = tasks.spawn(async move {
        other
            .get_stream(&format!("/v1/networks/{NETWORK}/tables/{TABLE}"))
            .await
    });
    let mut slowest = Duration::ZERO;
    while !list.is_finished() {
        let start = Instant::now();
        client
            .entry(NETWORK, TABLE, &key(0).as_str().into())
            .await?;
        slowest = slowest.max(start.elapsed());
        sleep(Duration::from_millis(1)).await;
    }
    for response in tasks.join_all().await {
        ensure!(response?.status().is_success(), "the list has failed");
    }
    Ok(slowest)
}
