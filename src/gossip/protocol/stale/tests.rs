//! The echoes to one member, in virtual time.

use super::*;
use crate::{
    model::{EndpointId, Prefix, Value, Vtep},
    tables::READINESS,
};

const OWN: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const APP: NetworkId = NetworkId(1);
const HOUR: Duration = Duration::from_secs(3600);
const DOWN: EntryChangeKind = EntryChangeKind::Deleted(RemovalReason::OwnerDown);

#[test]
fn failed_host_loses_its_names_within_100_ms_and_then_its_routes() {
    let mut node = TestNode::with_down_member(3);

    node.run(100, |_| false);
    assert_eq!(node.counts(), (0, 3));
    node.run(1_500, |_| false);

    assert_eq!(node.counts(), (0, 0));
    assert_eq!(node.stale.poll_timeout(), None);
}

#[test]
fn members_that_fail_at_different_times_share_their_rounds() {
    let mut node = TestNode::with_down_member(1);
    for member in 3..10 {
        node.run(17, |_| true);
        node.change(NodeId(member.into()), member, member, DOWN);
    }
    node.run(1_000, |_| true);

    node.now = node.stale.poll_timeout().unwrap();
    let echoes = node.stale.poll_echoes(node.now, |_| Duration::ZERO);

    assert_eq!(echoes.len(), 8);
}

#[test]
fn late_first_reply_restores_all_names() {
    let mut node = TestNode::with_down_member(50);
    node.run(300, |_| false);

    node.run(250, |_| true);

    assert_eq!(node.counts(), (50, 50));
}

#[test]
fn caller_that_is_late_does_not_take_the_host_for_failed() {
    let mut node = TestNode::with_down_member(1);
    node.run(1, |_| false);

    node.now += Duration::from_secs(60);
    node.run(1, |_| false);

    assert_eq!(node.counts(), (1, 1));
}

#[test]
fn ended_endpoints_among_100_lose_their_names_within_10_s() {
    for ended in [1..2, 50..51, 100..101, 1..100] {
        let mut node = TestNode::with_down_member(100);
        node.run(1_000, |_| true);

        node.run(10_000, |echo| !ended.contains(&echo.to.mac.0[5]));

        assert_eq!(node.counts(), (100 - ended.len(), 100), "{ended:?}");
        assert_eq!(node.stale.away(node.now)[0].endpoints, 100 - ended.len());
    }
}

#[test]
fn silent_host_loses_its_names_until_it_answers_again() {
    let mut node = TestNode::with_down_member(2);
    node.run(1_000, |_| true);

    node.run(60_000, |_| false);
    let silent = (node.counts(), node.stale.away(node.now)[0].endpoints);
    node.run(1_100, |_| true);

    assert_eq!((silent, node.counts()), (((0, 2), 0), (2, 2)));
}

#[test]
fn entries_are_released_at_the_limit() {
    let mut node = TestNode::with_down_member(2);
    node.run(1_000, |_| true);

    node.now += HOUR;
    node.run(1, |_| true);

    assert_eq!(node.counts(), (0, 0));
}

#[test]
fn echoes_come_from_an_endpoint_that_the_other_host_knows() {
    let mut node = TestNode::with_down_member(1);
    for new in 201..210 {
        node.change(OWN, new, new, EntryChangeKind::Created);
    }

    node.run(60_000, |echo| echo.from.mac.0[5] == 204);

    assert_eq!(node.counts(), (1, 1));
}

#[test]
fn live_endpoint_replaces_a_stale_one_with_its_address() {
    let mut node = TestNode::with_down_member(2);

    node.change(NodeId(3), 99, 1, EntryChangeKind::Created);

    assert_eq!(node.counts(), (1, 1));
    assert_eq!(std::iter::from_fn(|| node.stale.poll_change()).count(), 2);
}

#[test]
fn endpoint_that_became_ready_meanwhile_is_ready_with_its_record() {
    let [record, peer] = entries(1, 1);
    let draining = TableEntry {
        table: READINESS.name(),
        ..record.clone()
    };
    let earlier = [record, peer, draining].map(|entry| (APP, OTHER, entry));
    let mut node = TestNode::new(HOUR, earlier.into());

    node.change(OTHER, 1, 1, EntryChangeKind::Created);

    let changes = std::iter::from_fn(|| node.stale.poll_change());
    let changes: Vec<_> = changes.map(|change| (change.table, change.value)).collect();
    assert_eq!(changes, [(READINESS.name(), None)]);
    assert_eq!(node.stale.list(&WatchFilter::default()).count(), 0);
}

#[test]
fn no_entry_is_kept_without_a_limit_or_an_endpoint_in_the_network() {
    let mut without_limit = TestNode::new(Duration::ZERO, Vec::new());
    let mut without_endpoint = TestNode::new(HOUR, Vec::new());
    without_limit.change(OWN, 200, 200, EntryChangeKind::Created);

    for node in [&mut without_limit, &mut without_endpoint] {
        node.change(OTHER, 1, 1, DOWN);

        assert_eq!((node.counts(), node.stale.poll_timeout()), ((0, 0), None));
    }
}

#[test]
fn entries_of_an_earlier_run_are_checked_once_the_networks_are_known() {
    let (network, owner) = (NetworkId::CLUSTER, NodeId::CLUSTER);
    let record = TableEntry {
        table: NETWORKS.name(),
        key: NETWORKS.key(&APP),
        value: Value::new(b"record").unwrap(),
    };
    let mut earlier = vec![(network, owner, record.clone())];
    earlier.extend(entries(1, 1).map(|entry| (APP, OTHER, entry)));
    let mut node = TestNode::new(HOUR, earlier);
    node.run(60_000, |_| false);
    assert_eq!(node.counts(), (1, 1));

    let created = change_of(
        &(network, record.key),
        owner,
        OWN,
        &(record.table, record.value),
        true,
    );
    node.stale.handle_change(node.now, &created);
    node.run(9_000, |_| false);

    assert_eq!((node.counts(), node.stale.poll_timeout()), ((0, 0), None));
}

#[test]
fn entries_of_a_driver_stay_while_it_confirms_an_endpoint() {
    let mut node = TestNode::with_checked_member(2);

    node.check(30, |endpoint| endpoint == 1);
    assert_eq!(node.checked_counts(), (1, 2));
    node.check(1, |_| true);
    assert_eq!(node.checked_counts(), (2, 2));
    node.check(5, |_| false);

    assert_eq!(node.checked_counts(), (0, 0));
    assert_eq!(node.stale.poll_timeout(), None);
}

#[test]
fn driver_that_is_down_keeps_its_entries_but_not_the_names() {
    let mut node = TestNode::with_checked_member(2);

    node.run(30_000, |_| false);
    assert_eq!(node.checked_counts(), (0, 2));
    node.check(1, |_| true);

    assert_eq!(node.checked_counts(), (2, 2));
}

#[test]
fn entries_of_a_driver_end_at_the_limit_and_with_its_capability() {
    let mut expires = TestNode::with_checked_member(1);
    let mut replaced = TestNode::with_checked_member(1);

    expires.now += HOUR;
    expires.check(1, |_| true);
    replaced.stale.set_checked_tables(APP, None);

    assert_eq!(
        [expires, replaced].map(|node| node.checked_counts()),
        [(0, 0); 2]
    );
}

struct TestNode {
    stale: StaleEntries,
    now: Instant,
}

impl TestNode {
    fn new(limit: Duration, earlier: Vec<EarlierEntry>) -> Self {
        let (mut stale, now) = (StaleEntries::new(OWN), Instant::default());
        stale.start(now, limit, earlier, Vec::new());
        Self { stale, now }
    }

    fn with_down_member(endpoints: u8) -> Self {
        let mut node = Self::new(HOUR, Vec::new());
        node.change(OWN, 200, 200, EntryChangeKind::Created);
        (1..=endpoints).for_each(|it| node.change(OTHER, it, it, DOWN));
        node
    }

    fn change(&mut self, owner: NodeId, endpoint: u8, address: u8, kind: EntryChangeKind) {
        for TableEntry { table, key, value } in entries(endpoint, address) {
            let change = change_of(&(APP, key), owner, OWN, &(table, value), kind != DOWN);
            self.stale.handle_change(self.now, &change);
        }
    }

    fn run(&mut self, milliseconds: u32, is_answered: impl Fn(&Echo) -> bool) {
        for _ in 0..milliseconds {
            let echoes = self.stale.poll_echoes(self.now, |_| Duration::ZERO);
            for Echo { network, from, to } in echoes.into_iter().filter(&is_answered) {
                let (from, to) = (to.mac, from.mac);
                self.stale.handle_reply(EchoReply { network, from, to });
            }
            self.now += Duration::from_millis(1);
        }
    }

    /// Returns a node with a driver that checks endpoints.
    fn with_checked_member(endpoints: u8) -> Self {
        let mut node = Self::new(HOUR, Vec::new());
        let ports = TableName::new("ports").unwrap();
        node.stale
            .set_checked_tables(APP, Some([ports.clone()].into()));
        for endpoint in 1..=endpoints {
            let [TableEntry { table, key, value }, _] = entries(endpoint, endpoint);
            for table in [table, ports.clone()] {
                let change = change_of(
                    &(APP, key.clone()),
                    OTHER,
                    OWN,
                    &(table, value.clone()),
                    false,
                );
                node.stale.handle_change(node.now, &change);
            }
        }
        node
    }

    /// Executes rounds of checks of the first two endpoints.
    fn check(&mut self, rounds: u32, is_alive: impl Fn(u8) -> bool) {
        for _ in 0..rounds {
            let results = [1, 2].map(|number| (EndpointId(number.into()), is_alive(number)));
            self.stale.handle_check(APP, &results.into());
            self.now += CHECK_INTERVAL;
            self.stale.poll_echoes(self.now, |_| Duration::ZERO);
        }
    }

    /// Returns the number of stale endpoints with names, and with an entry of the driver.
    fn checked_counts(&self) -> (usize, usize) {
        let all = self.stale.list(&WatchFilter::default()).count();
        let (named, _) = self.counts();
        (named, all - named)
    }

    /// Returns the number of stale endpoints with names, and with routes.
    fn counts(&self) -> (usize, usize) {
        let count = |filter| self.stale.list(&filter).count();
        (count(ENDPOINTS.filter()), count(OVERLAY_PEERS.filter()))
    }
}

fn entries(endpoint: u8, address: u8) -> [TableEntry; 2] {
    let record = PeerRecord {
        address: Prefix(format!("10.0.0.{address}/24").parse().unwrap()),
        mac: Mac([2, 0, 0, 0, 0, address]),
        vtep: Vtep([192, 0, 2, 1].into()),
        others: Vec::new(),
    };
    let peer = OVERLAY_PEERS.entry(&EndpointId(endpoint.into()), &record);
    let table = ENDPOINTS.name();
    [
        TableEntry {
            table,
            ..peer.clone()
        },
        peer,
    ]
}
