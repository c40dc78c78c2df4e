//! The handover of keys.

use std::time::Duration;

use futures_util::future::try_join_all;

use super::{DEADLINE, idle, table_of, wait};
use crate::{ErrorKind, SimulatedCluster, Table};

#[test]
fn claim_takes_the_key_from_a_put_which_returns_afterwards() {
    idle(0, 2).run(async |cluster| {
        let [first, second] = tables(cluster).await;
        first.put("k", "put").await.unwrap();
        wait(1).await;

        second.claim("k", "claim").await.unwrap();

        assert_eq!(values::<2>(cluster).await, ["claim"; 2]);
        second.remove("k").await.unwrap();
        assert_eq!(values::<2>(cluster).await, ["put"; 2]);
    });
}

#[test]
fn lost_claim_does_not_return_although_its_successor_is_removed_at_once() {
    idle(0, 2).run(async |cluster| {
        let [first, second] = tables(cluster).await;
        first.claim("k", "first").await.unwrap();
        wait(1).await;

        second.claim("k", "second").await.unwrap();
        second.replicated(1, DEADLINE).await.unwrap();
        second.remove("k").await.unwrap();

        assert_eq!(values::<2>(cluster).await, [""; 2]);
        assert!(!first.remove("k").await.unwrap());
    });
}

#[test]
fn both_sides_of_a_partition_hold_a_claim_and_the_earlier_one_ends_for_good() {
    idle(0, 3).run(async |cluster| {
        let [first, _, third] = tables(cluster).await;
        first.claim("k", "first").await.unwrap();
        cluster.partition(&[2]);
        wait(10).await;
        third.put("k", "third").await.unwrap();
        assert_eq!(values(cluster).await, ["first", "first", "third"]);

        cluster.heal();

        assert_eq!(values::<3>(cluster).await, ["third"; 3]);
        cluster.kill(2);
        assert_eq!(values::<2>(cluster).await, [""; 2]);
    });
}

#[test]
fn claim_returns_if_its_owner_has_never_seen_the_later_one() {
    idle(0, 3).run(async |cluster| {
        let [first, _, third] = tables(cluster).await;
        first.claim("k", "first").await.unwrap();
        wait(1).await;
        cluster.partition(&[0]);
        third.claim("k", "third").await.unwrap();
        assert_eq!(values(cluster).await, ["first", "third", "third"]);

        cluster.kill(2);
        wait(10).await;
        cluster.heal();

        assert_eq!(values::<2>(cluster).await, ["first"; 2]);
    });
}

#[test]
fn one_of_several_claims_with_the_same_time_remains() {
    for seed in 0..5 {
        idle(seed, 4).run(async |cluster| {
            let tables: [_; 4] = tables(cluster).await;
            wait(1).await;

            let claims = tables
                .iter()
                .enumerate()
                .map(|(number, table)| table.claim("k", number.to_string()));
            try_join_all(claims).await.unwrap();

            let shown = values::<4>(cluster).await;
            assert!(shown.iter().all(|value| *value == shown[0]), "{shown:?}");
            tables[shown[0].parse::<usize>().unwrap()]
                .remove("k")
                .await
                .unwrap();
            assert_eq!(values::<4>(cluster).await, [""; 4]);
        });
    }
}

#[test]
fn update_keeps_a_claim_and_does_not_take_the_key_back() {
    idle(0, 2).run(async |cluster| {
        let [first, second] = tables(cluster).await;
        let first = first.with_ttl(DEADLINE);
        first.claim("k", "1").await.unwrap();
        first.put("k", "2").await.unwrap();
        first.update("k", "3").await.unwrap();
        first.update("k", "3").await.unwrap();
        assert_eq!(values::<2>(cluster).await, ["3"; 2]);

        second.claim("k", "second").await.unwrap();
        wait(1).await;

        assert_eq!(
            first.update("k", "3").await.unwrap_err().kind(),
            ErrorKind::NotOwner
        );
        second.remove("k").await.unwrap();
        assert_eq!(values::<2>(cluster).await, [""; 2]);
    });
}

#[test]
fn only_a_claim_beats_a_successor_that_its_node_has_not_seen() {
    for has_ttl in [false, true] {
        idle(0, 2).run(async |cluster| {
            let [mut first, second] = tables(cluster).await;
            if has_ttl {
                first = first.with_ttl(DEADLINE);
            }
            let keys = ["claimed", "put", "renewed", "updated"];
            try_join_all(keys.map(|key| first.claim(key, "1")))
                .await
                .unwrap();
            cluster.partition(&[0]);
            wait(1).await;
            try_join_all(keys.map(|key| second.claim(key, "second")))
                .await
                .unwrap();
            wait(5).await;

            first.claim("claimed", "1").await.unwrap();
            first.put("put", "2").await.unwrap();
            first.update("renewed", "1").await.unwrap();
            first.update("updated", "2").await.unwrap();
            assert_eq!(first.get("updated").await.unwrap().unwrap().value(), b"2");
            cluster.heal();

            wait(10).await;
            let entries = first.list("").await.unwrap();
            let owners = entries.iter().map(|entry| entry.owner_name().unwrap());
            assert_eq!(Vec::from_iter(owners), ["n0", "n1", "n1", "n1"]);
        });
    }
}

#[test]
fn put_keeps_a_claim_that_waits_in_the_same_queue() {
    idle(0, 2).run(async |cluster| {
        let [first, second] = tables(cluster).await;
        let keys = Vec::from_iter((0..20).map(|turns| turns.to_string()));
        let write = async |turns: usize| {
            let put = async {
                for _ in 0..turns {
                    tokio::task::yield_now().await;
                }
                first.put(&keys[turns], "").await
            };
            tokio::try_join!(first.claim(&keys[turns], ""), put)
        };

        try_join_all((0..keys.len()).map(write)).await.unwrap();

        for key in &keys {
            second.claim(key, "").await.unwrap();
            second.replicated(1, DEADLINE).await.unwrap();
            second.remove(key).await.unwrap();
        }
        wait(1).await;
        assert_eq!(second.list("").await.unwrap(), []);
    });
}

#[test]
fn key_can_be_claimed_back_and_a_put_after_a_removal_is_no_claim() {
    idle(0, 2).run(async |cluster| {
        let [first, second] = tables(cluster).await;
        for round in 0..20 {
            for table in [&second, &first] {
                table.claim("k", round.to_string()).await.unwrap();
                table.replicated(1, DEADLINE).await.unwrap();
            }
        }
        assert_eq!(values::<2>(cluster).await, ["19"; 2]);

        assert!(first.remove("k").await.unwrap());
        first.put("k", "put").await.unwrap();
        wait(1).await;
        second
            .with_ttl(Duration::from_secs(1))
            .claim("k", "short")
            .await
            .unwrap();

        assert_eq!(values::<2>(cluster).await, ["put"; 2]);
    });
}

#[test]
fn claim_ends_although_its_node_misses_changes() {
    idle(0, 2).run(async |cluster| {
        let [first, second] = tables(cluster).await;
        first.claim("k", "first").await.unwrap();
        // The return of their owner shows more entries at once than the history of changes holds.
        for batch in 0..17 {
            second
                .put_all((0..1_000).map(|key| (format!("{batch}/{key}"), "")))
                .await
                .unwrap();
        }
        wait(1).await;
        cluster.partition(&[0]);
        wait(10).await;
        second.claim("k", "second").await.unwrap();

        cluster.heal();
        wait(10).await;

        second.remove("k").await.unwrap();
        assert_eq!(values::<2>(cluster).await, [""; 2]);
    });
}

async fn tables<const N: usize>(cluster: &SimulatedCluster) -> [Table; N] {
    let mut tables = Vec::new();
    for number in 0..N {
        tables.push(table_of(cluster, number).await);
    }
    tables.try_into().unwrap()
}

/// Returns the values of the key on the first nodes, when the cluster is calm.
async fn values<const N: usize>(cluster: &SimulatedCluster) -> [String; N] {
    wait(10).await;
    let mut values = Vec::new();
    for table in tables::<N>(cluster).await {
        let entry = table.get("k").await.unwrap();
        values.push(
            entry
                .map(|entry| entry.value_text().into_owned())
                .unwrap_or_default(),
        );
    }
    values.try_into().unwrap()
}
