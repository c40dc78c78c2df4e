//! The simulation itself: its repeatability, its faults and its reports.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    future::pending,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    time::Duration,
};

use tokio::time::{Instant, interval, timeout};

use super::{DEADLINE, idle, keep, next, table_of, wait};
use crate::{Node, Simulation};

#[test]
fn same_seed_gives_the_same_events() {
    let mut different = BTreeSet::new();
    for seed in 0..2 {
        let [first, second] = [seed; 2].map(events_of);

        assert!(first.len() > 500, "{}", first.len());
        assert_eq!(
            first.iter().zip(&second).find(|(a, b)| a != b),
            None,
            "seed {seed}"
        );
        assert_eq!(first.len(), second.len());
        assert!(different.insert(first));
    }
}

/// Tokio wakes the receivers of a watch channel in a random order.
#[test]
fn programs_that_wake_at_once_run_in_the_order_of_their_nodes() {
    let order = Rc::<RefCell<Vec<_>>>::default();
    let (signal, receiver) = tokio::sync::watch::channel(());
    let recorded = order.clone();
    let program = move |node: Node| {
        let (order, mut receiver) = (recorded.clone(), receiver.clone());
        async move {
            while receiver.changed().await.is_ok() {
                order.borrow_mut().push(node.name());
            }
        }
    };

    Simulation::new(0).nodes(3, program).run(async |_| {
        for _ in 0..20 {
            signal.send_replace(());
            wait(1).await;
            assert_eq!(order.take(), ["n0", "n1", "n2"]);
        }
    });
}

/// Its time is the speed of the simulation that the documentation states.
#[test]
fn no_member_fails_in_a_calm_minute_of_five_nodes() {
    idle(0, 5).run(async |cluster| {
        let mut lists = cluster.node(0).await.watch_member_lists();
        assert_eq!(next(&mut lists).await.len(), 5);

        assert!(timeout(Duration::from_mins(1), lists.next()).await.is_err());
    });
}

#[test]
fn failure_names_its_seed_its_cause_and_the_faults() {
    let failure = failure_of(|| {
        idle(77, 2).run(async |cluster| {
            cluster.partition(&[1]);
            wait(1).await;
            cluster.kill(0);
            assert_eq!(cluster.node(1).await.name(), "other");
        });
    });

    for part in [
        "seed 77",
        "the test has panicked: assertion",
        "s  partition [1]\n",
        "s  kill 0",
    ] {
        assert!(failure.contains(part), "{failure}");
    }
}

#[test]
fn each_kind_of_failure_ends_the_run() {
    let long = async |_: &_| wait(60).await;
    let cases: [(&dyn Fn(), &str); 8] = [
        (
            &|| {
                idle(0, 1)
                    .nodes(1, async |_| Err::<(), _>("broken"))
                    .run(long);
            },
            "the program of node 1 has returned",
        ),
        (
            &|| {
                Simulation::new(0)
                    .nodes(1, async |node| assert_eq!(node.name(), ""))
                    .run(long);
            },
            "the program of node 0 has panicked",
        ),
        (
            &|| idle(0, 1).run(async |_| Err::<(), _>("wrong")),
            "the test has returned",
        ),
        (
            &|| {
                idle(0, 1)
                    .configure(|_, builder| builder.name("a b"))
                    .run(long);
            },
            "node 0 has ended: name:",
        ),
        (
            &|| idle(0, 1).configure(|_, _| panic!("no zone")).run(long),
            "`configure` has panicked: no zone",
        ),
        (
            &|| {
                idle(0, 1)
                    .time_limit(DEADLINE)
                    .run(async |_| pending::<()>().await);
            },
            "time limit of 120s",
        ),
        (
            &|| idle(0, 1).run(async |cluster| cluster.kill(1)),
            "there is no node 1",
        ),
        (
            &|| {
                idle(0, 1).run(async |cluster| {
                    cluster.kill(0);
                    drop(cluster.node(0).await);
                });
            },
            "node 0 is killed",
        ),
    ];

    for (run, expected) in cases {
        let failure = failure_of(run);

        assert!(failure.contains(expected), "{failure}");
    }
}

#[test]
fn pause_freezes_the_program_and_the_node_until_it_ends() {
    let ticks = Rc::new(Cell::new(0));
    let counted = ticks.clone();
    let ticker = move |node: Node| {
        let ticks = counted.clone();
        async move {
            node.table("t").unwrap().put("k", "").await.unwrap();
            for _ in 0..1_000 {
                wait(1).await;
                ticks.set(ticks.get() + 1);
            }
        }
    };

    idle(0, 2).nodes(1, ticker).run(async |cluster| {
        let (reader, paused) = (table_of(cluster, 0).await, table_of(cluster, 2).await);
        wait(2).await;
        let before = ticks.get();

        cluster.pause(2);
        assert!(
            timeout(Duration::from_secs(20), paused.get("k"))
                .await
                .is_err()
        );
        assert_eq!(
            (ticks.get(), reader.get("k").await.unwrap()),
            (before, None)
        );

        cluster.resume(2);
        wait(10).await;
        assert!(ticks.get() >= before + 9 && reader.get("k").await.unwrap().is_some());
    });
}

#[test]
fn kill_drops_the_program_and_a_restart_calls_it_again() {
    let running = Rc::new(());
    let shared = Rc::downgrade(&running);
    let program = move |node| {
        let running = shared.upgrade();
        async move {
            let _running = running;
            keep(node).await;
        }
    };

    Simulation::new(0).nodes(2, program).run(async |cluster| {
        let first = cluster.node(1).await;

        cluster.kill(1);
        wait(1).await;
        assert_eq!(Rc::strong_count(&running) - 1, 1);

        for _ in 0..3 {
            cluster.restart(1);
        }
        let second = cluster.node(1).await;
        assert_eq!(Rc::strong_count(&running) - 1, 2);
        assert_eq!(
            (second.name(), second.address()),
            (first.name(), first.address())
        );
        assert_ne!(second.id(), first.id());
    });
}

#[test]
fn node_leaves_when_its_program_returns() {
    let brief = async |_node| wait(10).await;

    idle(0, 1).nodes(1, brief).run(async |cluster| {
        let mut lists = cluster.node(0).await.watch_member_lists();
        assert_eq!(next(&mut lists).await.len(), 2);

        assert_eq!(next(&mut lists).await.len(), 1);
        assert_eq!(cluster.node(0).await.members().await.unwrap().len(), 1);
    });
}

#[test]
fn loss_and_delay_last_until_the_network_is_healed() {
    idle(0, 2).run(async |cluster| {
        let table = table_of(cluster, 0).await;
        let replicated_within = async |millis| {
            table.put("k", "").await.unwrap();
            table
                .replicated(1, Duration::from_millis(millis))
                .await
                .is_ok()
        };

        cluster.delay(Duration::from_millis(50));
        assert!(!replicated_within(100).await && replicated_within(150).await);
        cluster.loss(1.0);
        assert!(!replicated_within(10_000).await);

        cluster.heal();
        wait(10).await;
        assert!(replicated_within(50).await);
    });
}

#[test]
fn cluster_recovers_from_random_faults_of_all_kinds() {
    let failure = failure_of(|| {
        idle(0, 4).run(async |cluster| {
            cluster.random_faults(Duration::from_mins(1)).await;
            wait(20).await;
            for number in 0..4 {
                let node = cluster.node(number).await;
                assert_eq!(next(&mut node.watch_member_lists()).await.len(), 4);
                assert_eq!(node.problems().await.unwrap(), [""; 0]);
            }
            Err::<(), _>("only for the list of faults")
        });
    });

    for part in [
        "has returned",
        "partition",
        "loss",
        "delay",
        "kill",
        "restart",
        "pause",
    ] {
        assert!(failure.contains(part), "{failure}");
    }
}

fn failure_of(run: impl FnOnce()) -> String {
    *catch_unwind(AssertUnwindSafe(run))
        .unwrap_err()
        .downcast()
        .unwrap()
}

/// Returns all that the programs of five nodes see under random faults, in the order of the whole cluster.
fn events_of(seed: u64) -> Vec<String> {
    let events = Rc::<RefCell<Vec<_>>>::default();
    let recorded = events.clone();
    let program = move |node| record(node, recorded.clone());

    Simulation::new(seed)
        .nodes(5, program)
        .run(async |cluster| {
            cluster.random_faults(Duration::from_secs(25)).await;
            for number in 0..5 {
                let metrics = cluster.node(number).await.metrics().await.unwrap();
                events
                    .borrow_mut()
                    .extend(metrics.lines().map(str::to_owned));
            }
        });
    events.take()
}

async fn record(node: Node, events: Rc<RefCell<Vec<String>>>) {
    let begun = Instant::now();
    let table = node.table("t").unwrap().with_ttl(Duration::from_secs(3));
    let (mut changes, mut members, mut lists) = (
        table.watch(),
        node.watch_members(),
        node.watch_member_lists(),
    );
    let mut ticks = interval(Duration::from_millis(900));
    for round in 0.. {
        let event = tokio::select! {
            biased;
            change = changes.next() => format!("{change:?}"),
            member = members.next() => format!("{member:?}"),
            list = lists.next() => format!("{list:?}"),
            _ = ticks.tick() => format!("{:?}", table.claim([round as u8 % 4], vec![b'v'; round % 3 * 900]).await),
        };
        events
            .borrow_mut()
            .push(format!("{:?} {} {event}", begun.elapsed(), node.id()));
    }
}
