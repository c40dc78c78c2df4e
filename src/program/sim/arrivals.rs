//! Measures when each machine shows a written entry, or no longer shows a deleted one.
//!
//! Only machines that report a change are examined, and only the new part of their history, so that simulations of
//! thousands of machines can be measured.

use std::{collections::BTreeMap, time::Duration};

use super::{
    delay_histogram::DelayHistogram,
    observer::{EntryAddress, Observer},
};
use weft_core::{
    membership::MembershipEvent,
    model::{Instant, Key, NetworkId, NodeId, TableName, Value},
    netdb::ATTACH_TABLE,
    node::Node,
    watch::WatchFilter,
};

/// An entry that machines should show.
#[derive(Debug)]
struct PendingChange {
    since: Instant,
    /// The expected value; `None` after a deletion.
    shown: Option<Value>,
    /// Machines that do not show it yet, and their number.
    missing_on: Vec<bool>,
    missing_count: usize,
}

/// Observer that measures the propagation of writes.
#[derive(Default, Debug)]
pub struct ArrivalObserver {
    pending: BTreeMap<EntryAddress, PendingChange>,
    /// Revision up to which the history of each machine was read.
    read: Vec<u64>,
    /// Delay of each write to each machine.
    each: DelayHistogram,
    /// Delay of each write to its last machine.
    all: DelayHistogram,
    /// Detected failures: the machine that reports the failure, and the failed node.
    downs: Vec<(usize, NodeId)>,
}

impl ArrivalObserver {
    /// Starts to wait until the given machines show a value at an address, or no entry (`None`). Machines that
    /// already show it are not detected. This replaces an earlier expectation for the address.
    pub fn expect(
        &mut self,
        now: Instant,
        (address, shown): (EntryAddress, Option<Value>),
        machines: impl IntoIterator<Item = usize>,
    ) {
        let mut missing_on = Vec::new();
        for at in machines {
            if missing_on.len() <= at {
                missing_on.resize(at + 1, false);
            }
            missing_on[at] = true;
        }
        let pending = PendingChange {
            since: now,
            shown,
            missing_count: missing_on.iter().filter(|is_missing| **is_missing).count(),
            missing_on,
        };
        if pending.missing_count > 0 {
            self.pending.insert(address, pending);
        } else {
            self.pending.remove(&address);
        }
    }

    /// Returns the number of addresses that some machine does not show as expected yet.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Returns whether an expectation for an address is pending.
    pub fn awaits(&self, address: &EntryAddress) -> bool {
        self.pending.contains_key(address)
    }

    /// Drops all expectations, and returns their number.
    pub fn drop_expectations(&mut self) -> usize {
        std::mem::take(&mut self.pending).len()
    }

    /// Returns the delay of each write to each machine.
    pub fn each(&self) -> &DelayHistogram {
        &self.each
    }

    /// Returns the delay of each write to its last machine.
    pub fn all(&self) -> &DelayHistogram {
        &self.all
    }

    /// Clears the measured delays. Pending expectations stay.
    pub fn forget_delays(&mut self) {
        self.each = DelayHistogram::default();
        self.all = DelayHistogram::default();
    }

    /// Returns the failures detected since the last call: the machine that reports the failure, and the failed node.
    pub fn take_downs(&mut self) -> Vec<(usize, NodeId)> {
        std::mem::take(&mut self.downs)
    }

    /// Records that a machine shows a value at an address, or no entry.
    fn record(&mut self, at: usize, now: Instant, address: &EntryAddress, shown: Option<&Value>) {
        let Some(pending) = self.pending.get_mut(address) else {
            return;
        };
        let Some(is_missing) = pending
            .missing_on
            .get_mut(at)
            .filter(|is_missing| **is_missing)
        else {
            return;
        };
        if pending.shown.as_ref() != shown {
            return;
        }
        *is_missing = false;
        pending.missing_count -= 1;
        let took: Duration = now.saturating_duration_since(pending.since);
        self.each.record(took);
        if pending.missing_count == 0 {
            self.all.record(took);
            self.pending.remove(address);
        }
    }

    /// Checks all pending expectations on a machine whose history is too short.
    fn look_up(&mut self, at: usize, now: Instant, node: &Node) {
        let lacked = |(_, pending): &(&EntryAddress, &PendingChange)| {
            pending.missing_on.get(at) == Some(&true)
        };
        let addresses: Vec<EntryAddress> = self
            .pending
            .iter()
            .filter(lacked)
            .map(|(address, _)| address.clone())
            .collect();
        for address in addresses {
            let (network, table, key) = &address;
            let entry = node.netdb().get(*network, table.as_str(), key.as_bytes());
            self.record(at, now, &address, entry.map(|entry| entry.value).as_ref());
        }
    }

    fn read_up_to(&mut self, at: usize, revision: u64) -> u64 {
        if self.read.len() <= at {
            self.read.resize(at + 1, 0);
        }
        std::mem::replace(&mut self.read[at], revision)
    }
}

impl Observer for ArrivalObserver {
    fn started(&mut self, at: usize, node: &Node) {
        self.read_up_to(at, node.history().revision());
    }

    fn member(&mut self, at: usize, _now: Instant, event: &MembershipEvent) {
        if let MembershipEvent::Down(node) = event {
            self.downs.push((at, *node));
        }
    }

    fn changed(&mut self, at: usize, now: Instant, node: &Node) {
        let read = self.read_up_to(at, node.history().revision());
        if self.pending.is_empty() {
            return;
        }
        match node
            .history()
            .since(read, &WatchFilter::default(), usize::MAX)
        {
            Ok(received) => {
                for revised in received.changes {
                    let change = revised.change;
                    let address = (change.network, change.table, change.key);
                    self.record(at, now, &address, change.value.as_ref());
                }
            }
            Err(_lagged) => self.look_up(at, now, node),
        }
    }
}

/// Returns the address of the entry for the attachment of a node to a network.
pub fn attachment(network: NetworkId, node: NodeId) -> EntryAddress {
    let mut key = network.0.to_be_bytes().to_vec();
    key.extend(node.0.to_be_bytes());
    let table = TableName::new(ATTACH_TABLE).expect("the table name is valid");
    let key = Key::new(key).expect("twelve bytes are a valid key");
    (NetworkId::CLUSTER, table, key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Simulation, world::id_of};

    const NETWORK: NetworkId = NetworkId(1);
    const LIMIT: Duration = Duration::from_secs(1);

    fn world() -> Simulation<ArrivalObserver> {
        let mut world = Simulation::settled(7, 5, NETWORK, ArrivalObserver::default());
        world.run_for(Duration::from_secs(2));
        world
    }

    fn entry(key: &str) -> (EntryAddress, Value) {
        let table = TableName::new("t").unwrap();
        let key = Key::new(key.as_bytes()).unwrap();
        ((NETWORK, table, key), Value::new(vec![1]).unwrap())
    }

    fn wait(world: &mut Simulation<ArrivalObserver>) {
        let every = Duration::from_millis(1);
        world.run_until(every, LIMIT, |world| world.observer.pending() == 0);
    }

    #[test]
    fn write_and_deletion_are_measured_once_per_machine() {
        let mut world = world();
        let (address, value) = entry("k");

        let pending = (address.clone(), Some(value.clone()));
        world.observer.expect(world.now(), pending, 0..5);
        world.put(0, address.clone(), value);
        wait(&mut world);

        assert_eq!(world.observer.each().len(), 5);
        let first = world.observer.each().quantile(0.0).unwrap();
        assert!(
            first < Duration::from_micros(1),
            "the owner shows it at once"
        );
        assert_eq!(
            world.observer.all().longest(),
            world.observer.each().longest()
        );
        let pending = (address.clone(), None);
        world.observer.expect(world.now(), pending, 1..5);
        world.delete(0, &address);
        wait(&mut world);
        assert_eq!(world.observer.all().len(), 2);
        assert_eq!(world.observer.each().len(), 9);
    }

    #[test]
    fn missing_write_stays_pending() {
        let mut world = world();
        let (address, value) = entry("k");
        world.crash(4);

        let pending = (address.clone(), Some(value.clone()));
        world.observer.expect(world.now(), pending, 1..5);
        world.put(0, address.clone(), value);
        wait(&mut world);

        assert!(world.observer.awaits(&address));
        assert_eq!(world.observer.each().len(), 3);
        assert_eq!(world.observer.drop_expectations(), 1);
        assert_eq!(world.observer.pending(), 0);
    }

    #[test]
    fn attachment_is_visible_to_all() {
        let mut world = world();
        let network = NetworkId(2);

        let pending = (
            attachment(network, id_of(3)),
            Some(Value::new(vec![]).unwrap()),
        );
        world.observer.expect(world.now(), pending, 0..5);
        world.attach(3, network);
        wait(&mut world);

        assert_eq!(world.observer.pending(), 0);
    }

    #[test]
    fn changes_beyond_history_are_looked_up() {
        let mut world = world();
        let writes = weft_core::watch::HISTORY_MAX + 10;
        world.with(4, |node, now| node.detach(now, NETWORK));
        for place in 0..writes {
            let (address, value) = entry(&place.to_string());
            let pending = (address.clone(), Some(value.clone()));
            world.observer.expect(world.now(), pending, [4]);
            world.put(0, address, value);
        }
        world.with(4, |node, now| node.attach(now, NETWORK));
        world.run_for(LIMIT);

        assert_eq!(world.observer.pending(), 0);
        assert_eq!(world.observer.all().len(), writes as u64);
    }
}
