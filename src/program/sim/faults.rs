//! Faults of machines: crashes, disks, pauses, clocks, keys and versions. [`super::link`] contains the faults of
//! links.

use std::time::Duration;

use super::{observer::Observer, world::Simulation};
use weft_core::{
    model::NodeId,
    wire::{
        founding::Founding,
        keyring::{ClusterKey, KeyId, Keyring},
        record::RecordKind,
    },
};

/// A record type that no version uses.
const UNKNOWN: RecordKind = RecordKind(250);

impl<O: Observer> Simulation<O> {
    /// Stops the program of a machine without a leave. The disk keeps its data.
    pub fn crash(&mut self, at: usize) {
        if self.machines[at].node.take().is_some() {
            self.counts.crashes += 1;
            self.observer.crashed(at);
            self.trace.note_number(at as u64);
        }
    }

    /// Stops the program of a machine and erases its disk. At the next start, a new node has the same address.
    pub fn lose_disk(&mut self, at: usize) {
        self.crash(at);
        self.reset_kernel(at);
        self.counts.lost_disks += 1;
        let machine = &mut self.machines[at];
        machine.id = NodeId(machine.id.0 + (1 << 32));
        machine.disk.attached.clear();
        machine.disk.entries.clear();
        machine.disk.is_full = false;
        machine.disk.founding = Founding::default();
    }

    /// Stops the program of a machine. Its disk loses all writes since the last start or the last
    /// [`Self::sync_disk`].
    pub fn lose_writes(&mut self, at: usize) {
        self.crash(at);
        let disk = &mut self.machines[at].disk;
        let (attached, entries) = disk.synced.clone();
        if (&attached, &entries) != (&disk.attached, &disk.entries) {
            self.counts.lost_writes += 1;
        }
        disk.attached = attached;
        disk.entries = entries;
    }

    /// Syncs the disk of a machine, so that all its writes survive [`Self::lose_writes`].
    pub fn sync_disk(&mut self, at: usize) {
        let disk = &mut self.machines[at].disk;
        disk.synced = (disk.attached.clone(), disk.entries.clone());
    }

    /// Fills the disk of a machine. Operations that must be stored before they are sent then fail.
    pub fn fill_disk(&mut self, at: usize) {
        self.machines[at].disk.is_full = true;
    }

    /// Frees space on the disk of a machine.
    pub fn free_disk(&mut self, at: usize) {
        self.machines[at].disk.is_full = false;
    }

    /// Returns whether a machine's disk accepts writes. A refusal is counted.
    pub(super) fn accepts_writes(&mut self, at: usize) -> bool {
        let is_full = self.machines[at].disk.is_full;
        self.counts.refused_writes += u64::from(is_full);
        !is_full
    }

    /// Lets a node leave the cluster. Its program keeps running so that the notification spreads.
    pub fn leave(&mut self, at: usize) {
        if self.with(at, |node, now| node.leave(now)).is_some() {
            self.counts.leaves += 1;
        }
    }

    /// Pauses a program. Its inputs wait until it resumes.
    pub fn pause(&mut self, at: usize, duration: Duration) {
        self.counts.pauses += 1;
        self.machines[at].paused_until = self.now() + duration;
    }

    /// Lets a program handle each message `lag` late, as with a backlog. Its timers skip the backlog: each waits for a random part of it.
    #[doc(hidden)]
    pub fn slow_down(&mut self, at: usize, lag: Duration) {
        self.machines[at].lag = lag;
    }

    /// Steps the wall clock of a machine.
    pub fn step_clock(&mut self, at: usize, millis: i64) {
        self.counts.clock_steps += 1;
        self.machines[at].skew += millis;
    }

    /// Creates a new key. Programs that start from now on also decrypt with it.
    pub fn add_key(&mut self) {
        let newest = self.keyring.keys().map(|(id, _)| id.0).max();
        let id = KeyId(newest.unwrap_or(0).wrapping_add(1));
        let key = ClusterKey::random(&mut self.rng);
        self.keyring.add(id, key);
    }

    /// Makes the newest key primary. Programs that start from now on encrypt with it.
    pub fn promote_key(&mut self) {
        let newest = self.keyring.keys().map(|(id, _)| id).max();
        let former = self.keyring.primary().0;
        if let Some(newest) = newest.filter(|newest| *newest != former) {
            self.keyring.promote(newest);
            self.counts.rotations += 1;
        }
    }

    /// Gives a running node the current keys.
    pub fn update_keys(&mut self, at: usize) {
        let ring: Keyring = self.keyring.clone();
        self.with(at, |node, _| node.set_keyring(ring));
    }

    /// Lets a node send a record of an unknown type to all others. It precedes the other records in the datagram.
    pub fn send_unknown_record(&mut self, at: usize) {
        let others: Vec<NodeId> = self.machines.iter().map(|machine| machine.id).collect();
        let me = self.machines[at].id;
        let sent = self.with(at, |node, _| {
            for to in others.into_iter().filter(|to| *to != me) {
                node.send_record(to, UNKNOWN, b"from a later version".to_vec());
            }
        });
        self.counts.unknown_records += u64::from(sent.is_some());
    }
}
