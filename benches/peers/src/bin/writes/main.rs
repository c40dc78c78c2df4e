//! Durable writes: their rate in Weft and in etcd, and their cost beside many entries.
#![expect(clippy::print_stdout, reason = "it is a command line tool")]

mod etcd;
mod large_table;
mod weft;

use std::{path::PathBuf, time::Duration};

use anyhow::Context;
use clap::Parser;
use futures_util::{Stream, StreamExt, future::try_join_all};
use tokio::time::{Instant, sleep};

use self::{etcd::EtcdCluster, weft::WeftCluster};

const NODES: usize = 3;
const CLIENTS: u64 = 16;
const WRITES: u64 = 16_000;
const TURNS: usize = 3;
const VALUE_BYTES: usize = 200;
const STARTED_WITHIN: Duration = Duration::from_secs(60);

/// Measures durable writes. The data directories are in TMPDIR, which must be on a disk
#[derive(Parser)]
enum Args {
    /// Writes per second from 16 clients on one of three nodes, until a watch on another node has them
    Rate {
        /// The program weft
        weft: PathBuf,
        /// The program etcd
        etcd: PathBuf,
    },
    /// The cost of writes and lists beside 1,000 and 1,000,000 entries
    Size {
        /// The program weft
        weft: PathBuf,
    },
}

/// A running cluster.
trait Store {
    /// Writes these keys on one connection, each after the response to the previous one.
    async fn write(&self, keys: impl Iterator<Item = String>) -> anyhow::Result<()>;

    /// Starts a watch on another node. Each item is a number of new entries.
    async fn watch(&self) -> anyhow::Result<impl Stream<Item = anyhow::Result<u64>>>;
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    match Args::parse() {
        Args::Size { weft } => large_table::measure(&weft).await,
        Args::Rate { weft, etcd } => {
            for turn in 1..=TURNS {
                let of_weft = rate(WeftCluster::start(&weft, NODES).await?).await?;
                let of_etcd = rate(EtcdCluster::start(&etcd).await?).await?;
                println!("turn {turn}: weft {of_weft:.0}, etcd {of_etcd:.0} writes per second");
            }
            Ok(())
        }
    }
}

async fn rate(store: impl Store) -> anyhow::Result<f64> {
    let mut watch = Box::pin(store.watch().await?);
    let start = Instant::now();
    let clients =
        (0..CLIENTS).map(|client| store.write((client..WRITES).step_by(CLIENTS as usize).map(key)));
    let received = async {
        let mut count = 0;
        while count < WRITES {
            count += watch.next().await.context("the watch has ended")??;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(try_join_all(clients), received)?;
    Ok(WRITES as f64 / start.elapsed().as_secs_f64())
}

/// Returns a key of 16 bytes. Consecutive ones are spread over the whole table.
fn key(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn value() -> String {
    "v".repeat(VALUE_BYTES)
}

/// Repeats a request to a server that is starting.
async fn until_up<T>(mut request: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        match request().await {
            Err(_) if start.elapsed() < STARTED_WITHIN => sleep(Duration::from_millis(100)).await,
            result => return result,
        }
    }
}
