//! Many nodes that start at once, each with all addresses as seeds.

use std::future::pending;

use super::{next, wait};
use crate::{Change, Error, Node, Simulation};

const NODES: usize = 24;

#[test]
fn nodes_ask_few_seeds_push_little_and_know_the_name_of_each_owner() {
    async fn worker(node: Node) -> Result<(), Error> {
        let table = node.table("t")?;
        table.put(node.name(), "v").await?;
        let mut changes = table.watch();
        let mut owners = 0;
        while owners < NODES {
            if let Change::Put(entry) = next(&mut changes).await {
                assert_eq!(entry.owner_name().map(str::as_bytes), Some(entry.key()));
                owners += 1;
            }
        }
        node.table("done")?.put(node.name(), "").await?;
        pending().await
    }

    Simulation::new(0)
        .nodes(NODES, worker)
        .run(async |cluster| {
            let done = cluster.node(0).await.table("done").unwrap();
            let mut metrics = String::new();
            for number in 0..NODES {
                metrics += &cluster.node(number).await.metrics().await.unwrap();
            }
            wait(3).await;

            assert_eq!(done.list("").await.unwrap().len(), NODES);
            for (kind, limit) in [("member_list", 250), ("push", 400), ("sync", 1_500)] {
                let prefix = format!("weft_gossip_sent_bytes_total{{kind=\"{kind}\"}} ");
                let counts = metrics
                    .lines()
                    .filter_map(|line| line.strip_prefix(&prefix));
                let bytes: usize = counts.map(|bytes| bytes.parse::<usize>().unwrap()).sum();
                let per_pair = bytes / (NODES * (NODES - 1));
                assert!((1..limit).contains(&per_pair), "{kind}: {per_pair}");
            }
        });
}
