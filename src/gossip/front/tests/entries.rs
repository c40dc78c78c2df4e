//! What an entry tells beside its value.

use std::{future::pending, time::Duration};

use super::{idle, next, table_of, wait};
use crate::{Change, Node, RemovalCause, Simulation};

#[test]
fn removal_has_its_cause_and_equals_the_entry() {
    idle(0, 4).run(async |cluster| {
        let mut changes = table_of(cluster, 0).await.watch();
        assert_eq!(next(&mut changes).await, Change::Synced);
        let causes = [
            RemovalCause::Removed,
            RemovalCause::OwnerLeft,
            RemovalCause::OwnerDown,
        ];

        for (number, cause) in (1..).zip(causes) {
            let table = table_of(cluster, number).await;
            table.put("k", "v").await.unwrap();
            let Change::Put(put) = next(&mut changes).await else {
                panic!("no put")
            };
            match number {
                1 => drop(table.remove("k").await.unwrap()),
                2 => cluster.restart(number),
                _ => cluster.kill(number),
            }
            let Change::Removed(removed) = next(&mut changes).await else {
                panic!("no removal")
            };

            assert_eq!(
                (put.removal_cause(), removed.removal_cause()),
                (None, Some(cause))
            );
            assert_eq!(removed.owner_name(), Some(&*format!("n{number}")));
            assert_eq!((removed.written(), &removed), (put.written(), &put));
        }
    });
}

#[test]
fn removal_that_a_slow_reader_has_missed_has_no_known_cause() {
    idle(0, 1).run(async |cluster| {
        let table = table_of(cluster, 0).await;
        table.put("gone", "").await.unwrap();
        let mut changes = table.watch();
        while next(&mut changes).await != Change::Synced {}

        for round in 0..19 {
            table
                .put_all((0..1_000).map(|key| (key.to_string(), round.to_string())))
                .await
                .unwrap();
            if round == 1 {
                table.remove("gone").await.unwrap();
            }
        }

        loop {
            if let Change::Removed(entry) = next(&mut changes).await {
                break assert_eq!(entry.removal_cause(), Some(RemovalCause::Unknown));
            }
        }
    });
}

#[test]
fn entry_has_the_time_of_its_write_which_comparisons_ignore() {
    idle(0, 2).run(async |cluster| {
        let (reader, writer) = (table_of(cluster, 0).await, table_of(cluster, 1).await);
        let mut entries = Vec::new();

        for _ in 0..2 {
            wait(1).await;
            writer.put("k", "v").await.unwrap();
            wait(6).await;
            entries.extend(reader.get("k").await.unwrap());
        }

        assert_eq!(entries[0], entries[1]);
        assert_eq!(
            entries[0].written() + Duration::from_secs(7),
            entries[1].written()
        );
    });
}

#[test]
fn first_entry_of_a_new_member_has_its_name_under_packet_loss() {
    async fn writer(node: Node) {
        node.table("t")
            .unwrap()
            .put(node.id().to_string(), "")
            .await
            .unwrap();
        pending::<()>().await;
    }

    async fn reader(node: Node) {
        let mut changes = node.table("t").unwrap().watch();
        while let Some(change) = changes.next().await {
            if let Change::Put(entry) = change {
                assert_eq!(entry.owner_name(), Some("n0"));
            }
        }
    }

    let simulation = Simulation::new(0).nodes(1, writer).nodes(4, reader);
    simulation.run(async |cluster| {
        cluster.loss(0.3);
        for _ in 0..30 {
            cluster.restart(0);
            drop(cluster.node(0).await);
            tokio::time::sleep(Duration::from_millis(700)).await;
        }

        cluster.heal();
        wait(10).await;
        assert_eq!(table_of(cluster, 1).await.list("").await.unwrap().len(), 1);
    });
}
