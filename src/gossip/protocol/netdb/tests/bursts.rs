//! What nodes send while many others start.

use std::time::Duration;

use super::net::{TestNetwork, key, table};
use crate::{
    model::{NetworkId, Value},
    netdb::{NetDb, PutMode, sync::DELAYS_PER_RESPONSE},
};

const NODES: u64 = 40;
const ROUND: Duration = Duration::from_millis(250);

#[test]
fn overloaded_nodes_leave_the_writes_of_others_to_the_tree() {
    for (is_overloaded, at_once) in [(false, 40..=40), (true, 2..=8)] {
        let mut net = cluster_with_load(is_overloaded);
        for db in net.dbs.values_mut() {
            db.set_direct_up_to(0);
            db.begin_start_burst(net.now.instant);
        }

        write(&mut net);

        assert!(at_once.contains(&copies(&net)), "{}", copies(&net));
        net.run(Duration::from_secs(4));
        assert_eq!(copies(&net), 40);
    }
}

#[test]
fn overload_makes_a_burst_reported_and_its_rounds_longer() {
    for is_overloaded in [false, true] {
        let mut net = cluster_with_load(is_overloaded);
        let db = net.dbs.get_mut(&1).unwrap();

        db.begin_start_burst(net.now.instant);

        assert_eq!(db.reports_start_burst(), is_overloaded);
        let (_, round) = db.member_list_source();
        let without_delays = round - DELAYS_PER_RESPONSE * db.overload_delay();
        assert_eq!(without_delays > ROUND, is_overloaded);
    }
}

#[test]
fn first_write_after_a_slow_initial_sync_is_not_pushed() {
    for (is_syncing, at_once) in [(false, 40), (true, 1)] {
        let mut net = running_cluster();
        if is_syncing {
            let (sync, mut parts) = net.dbs.get_mut(&1).unwrap().sync_parts();
            sync.begin_initial_sync(&mut parts, net.now.instant, NetworkId::CLUSTER);
        }
        for db in net.dbs.values_mut() {
            db.begin_start_burst(net.now.instant);
        }
        net.run(ROUND);

        write(&mut net);

        assert_eq!(copies(&net), at_once);
        net.run(Duration::from_secs(2));
        assert_eq!(copies(&net), 40);
    }
}

#[test]
fn nodes_leave_a_tree_whose_root_does_not_answer_on_streams() {
    let mut net = running_cluster();
    let ring = net.dbs.get_mut(&1).unwrap().store.ring(NetworkId::CLUSTER);
    net.slow = vec![ring.path_to_root().last().unwrap().0];
    let (sync, mut parts) = net.dbs.get_mut(&1).unwrap().sync_parts();
    sync.begin_initial_sync(&mut parts, net.now.instant, NetworkId::CLUSTER);

    for round in 0..32 {
        for db in net.dbs.values_mut() {
            db.begin_start_burst(net.now.instant);
        }
        net.run(ROUND);
        if round == 0 {
            write(&mut net);
            assert_eq!(copies(&net), 1);
        }
    }

    assert_eq!(copies(&net), 40);
}

fn cluster_with_load(is_overloaded: bool) -> TestNetwork {
    let mut net = running_cluster();
    for _ in 0..10 {
        let deadline = net.now.instant;
        net.run(ROUND);
        for db in net.dbs.values_mut().filter(|_| is_overloaded) {
            db.record_wake(net.now.instant, deadline);
        }
    }
    net
}

/// Returns nodes with a shared secret that have met long ago.
fn running_cluster() -> TestNetwork {
    let mut net = TestNetwork::new(NODES);
    net.dbs.values_mut().for_each(NetDb::use_shared_secret);
    net.up(NODES, 2);
    net.run(Duration::from_secs(10));
    net
}

fn write(net: &mut TestNetwork) {
    let (now, value) = (net.now, Value::new(b"v").unwrap());
    let address = (NetworkId::CLUSTER, &table(), &key("web"));
    let writer = net.dbs.get_mut(&1).unwrap();
    writer.put(now, address, &value, PutMode::Upsert).unwrap();
    net.deliver_all();
}

fn copies(net: &TestNetwork) -> usize {
    let has_it = |db: &&NetDb| db.get(NetworkId::CLUSTER, "t", b"web").is_some();
    net.dbs.values().filter(has_it).count()
}
