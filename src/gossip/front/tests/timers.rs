//! What a node does after a time.

use std::time::Duration;

use tokio::{
    runtime::Handle,
    time::{Instant, sleep, sleep_until},
};

use super::{DEADLINE, idle, next, table_of, wait};
use crate::{Change, ErrorKind, Timing};

#[test]
fn entry_expires_after_its_ttl() {
    idle(0, 2).run(async |cluster| {
        let (reader, writer) = (table_of(cluster, 0).await, table_of(cluster, 1).await);
        let ttl = Duration::from_mins(2);

        writer.with_ttl(ttl).put("k", "").await.unwrap();

        sleep(ttl - Duration::from_millis(1)).await;
        assert_eq!(reader.list("").await.unwrap().len(), 1);
        sleep(Duration::from_millis(20)).await;
        assert_eq!(reader.list("").await.unwrap(), []);
    });
}

#[test]
fn single_time_changes_how_soon_a_crash_is_detected() {
    for (suspect_for, seconds) in [(None, 0..3), (Some(20), 20..23)] {
        let simulation = idle(0, 3).configure(move |_, builder| match suspect_for {
            Some(seconds) => builder.timing(Timing::SuspectFor, Duration::from_secs(seconds)),
            None => builder,
        });
        simulation.run(async |cluster| {
            let mut lists = cluster.node(0).await.watch_member_lists();
            wait(20).await;
            assert_eq!(next(&mut lists).await.len(), 3);
            let killed = Instant::now();

            cluster.kill(2);

            assert_eq!(next(&mut lists).await.len(), 2);
            assert!(
                seconds.contains(&killed.elapsed().as_secs()),
                "{:?}",
                killed.elapsed()
            );
        });
    }
}

#[test]
fn timeout_names_the_member_that_only_others_reach() {
    idle(0, 3).run(async |cluster| {
        let table = table_of(cluster, 0).await;
        table.replicated(2, DEADLINE).await.unwrap();
        cluster.partition_pair(0, 2);
        wait(60).await;
        table.put("k", "v").await.unwrap();

        let error = table.replicated(0, Duration::from_secs(1)).await;

        assert_eq!(
            error.unwrap_err().to_string(),
            "after 1s only 1 of 2 other nodes have confirmed the writes of this node; n2 did not; \
             this node reaches n2 only through other members: check for a firewall or NAT between them"
        );
    });
}

#[test]
fn first_read_waits_for_a_member_that_answers_late() {
    idle(0, 2).run(async |cluster| {
        table_of(cluster, 0).await.put("k", "").await.unwrap();
        cluster.pause(0);
        cluster.restart(1);

        let read = async { table_of(cluster, 1).await.list("").await.unwrap() };
        let resume = async {
            // Later than the time after which a node with tokens accepts any peer.
            sleep(Duration::from_millis(3_500)).await;
            cluster.resume(0);
        };
        let (entries, ()) = tokio::join!(read, resume);

        assert_eq!(entries.len(), 1);
    });
}

#[test]
fn read_denies_no_entry_while_seeds_have_not_been_asked() {
    idle(0, 3).run(async |cluster| {
        table_of(cluster, 0).await.put("k", "").await.unwrap();
        cluster.kill(2);
        for number in 0..2 {
            cluster.node(number).await.set_seeds([""; 0]).await.unwrap();
        }
        wait(10).await;
        cluster.partition(&[2]);
        cluster.restart(2);
        let node = cluster.node(2).await;
        node.set_seeds([""; 0]).await.unwrap();
        wait(10).await;
        cluster.heal();
        // More than one round can ask.
        let stale = (1..=8_000).map(|port| format!("192.0.2.1:{port}"));
        let member = cluster.node(0).await.address().to_string();
        node.set_seeds(stale.chain([member])).await.unwrap();

        let entry = loop {
            match node.table("t").unwrap().get("k").await {
                Ok(entry) => break entry,
                Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable),
            }
        };

        assert!(entry.is_some());
    });
}

#[test]
fn node_with_dead_seeds_serves_its_own_entries_and_names_the_silent_ones() {
    idle(0, 3).run(async |cluster| {
        let (silent, refusing) = (
            cluster.node(1).await.address(),
            cluster.node(2).await.address(),
        );
        cluster.pause(1);
        cluster.kill(2);
        cluster.restart(0);
        let node = cluster.node(0).await;
        let table = node.table("t").unwrap();

        let (put, settled) = tokio::join!(table.put("own", ""), node.settled());

        put.unwrap();
        assert_eq!(table.list("").await.unwrap().len(), 1);
        assert_eq!(node.problems().await.unwrap(), [""; 0]);
        let error = settled.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        assert_eq!(
            error.to_string(),
            format!("these seeds do not answer: {silent}")
        );
        node.set_seeds([refusing]).await.unwrap();
        node.settled().await.unwrap();
    });
}

#[test]
fn first_put_waits_until_the_predecessor_of_its_node_is_down() {
    idle(0, 2).run(async |cluster| {
        let mut changes = table_of(cluster, 0).await.watch();
        table_of(cluster, 1).await.put("k", "old").await.unwrap();
        while !matches!(next(&mut changes).await, Change::Put(_)) {}
        cluster.kill(1);
        cluster.restart(1);

        table_of(cluster, 1).await.put("k", "new").await.unwrap();

        wait(5).await;
        let entry = table_of(cluster, 0).await.get("k").await.unwrap();
        assert_eq!(entry.unwrap().value(), b"new");
    });
}

#[test]
fn waits_for_a_sync_and_for_a_member_do_not_poll() {
    let wakeups = |is_waiting| {
        let mut count = 0;
        idle(0, 2).run(async |cluster| {
            cluster.kill(0);
            cluster.kill(1);
            cluster.restart(1);
            let table = table_of(cluster, 1).await;
            let before = Handle::current().metrics().worker_park_count(0);
            let limit = Duration::from_secs(10);
            let end = Instant::now() + 2 * limit;
            if is_waiting {
                let (read, replicated) = tokio::join!(table.get("k"), table.replicated(1, limit));
                assert!(read.unwrap().is_none() && replicated.is_err());
            }
            sleep_until(end).await;
            count = Handle::current().metrics().worker_park_count(0) - before;
        });
        count
    };

    let (idle, waiting) = (wakeups(false), wakeups(true));

    // A check every 50 ms would add 80 to the read alone.
    assert!(waiting < idle + 10, "{waiting}, {idle}");
}
