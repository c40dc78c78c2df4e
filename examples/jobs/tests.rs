//! The distributor under random faults: `cargo test --example jobs`.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use tokio::time::sleep;
use weft_gossip::{Error, Node, Simulation, Table};

use super::{SHARDS, claim, distribute};

const NODES: usize = 5;

#[test]
fn each_shard_has_one_worker_when_the_cluster_is_calm() {
    for seed in 0..100 {
        check(seed, claim);
    }
}

/// The entry of the former worker blocks the next one.
#[test]
#[should_panic(expected = "has 0 workers")]
fn distributor_with_put_leaves_shards_idle() {
    for seed in 0..100 {
        check(seed, async |table, shard| table.put(shard, "").await);
    }
}

fn check(seed: u64, take: impl AsyncFn(&Table, &str) -> Result<(), Error> + Copy + 'static) {
    let shards_by_node = Rc::<RefCell<BTreeMap<String, BTreeSet<String>>>>::default();
    let recorded = shards_by_node.clone();
    let program = move |node: Node| {
        let recorded = recorded.clone();
        async move {
            let record = |shards: &BTreeSet<String>| {
                drop(recorded.borrow_mut().insert(node.name(), shards.clone()));
            };
            record(&BTreeSet::new());
            distribute(&node, take, record).await
        }
    };

    Simulation::new(seed)
        .nodes(NODES, program)
        .run(async |cluster| {
            cluster.random_faults(Duration::from_secs(20)).await;
            sleep(Duration::from_secs(15)).await;

            let table = cluster.node(0).await.table("shards")?;
            for shard in (0..SHARDS).map(|shard| shard.to_string()) {
                let mut workers = shards_by_node.borrow().clone();
                workers.retain(|_, shards| shards.contains(&shard));
                assert!(
                    workers.len() == 1,
                    "shard {shard} has {} workers",
                    workers.len()
                );
                let entry = table.get(&shard).await?;
                let owner = entry.as_ref().and_then(|entry| entry.owner_name());
                assert_eq!(
                    owner,
                    workers.keys().next().map(String::as_str),
                    "shard {shard}"
                );
            }
            Ok::<_, Error>(())
        });
}
