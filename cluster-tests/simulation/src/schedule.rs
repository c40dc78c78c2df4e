//! A schedule: the actions of a run with their times, as data that can be printed, replayed and shortened.
//!
//! It is drawn from the seed before the run and does not depend on its state: an action has no effect if its machine has
//! crashed or its entry does not exist. Therefore any part of a schedule is a valid schedule.

use std::{collections::BTreeSet, fmt, ops::Range, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::fault::{Fault, Faults};

/// Maximum pause of a program.
pub const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Maximum error of a wall clock, in milliseconds. The difference of two clocks stays below the limit of the network
/// database ([`weft_core::model::Hlc::DRIFT_MAX`]).
const SKEW_MAX: i64 = 25_000;
/// Maximum time from the addition of a key to its promotion, and from either step until a node receives it.
const KEY_STEP_MAX: u64 = 3_000;
/// Every node has a new key within this time.
pub const KEY_SPREADS_WITHIN: Duration = Duration::from_millis(2 * KEY_STEP_MAX);
/// Time of the first action; until then the nodes find each other.
const FIRST: Duration = Duration::from_secs(1);

/// The actions of a run, sorted by time.
pub type Schedule = Vec<(Duration, Action)>;

/// An action in a run. Machines, networks and keys are identified by small numbers.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// A node writes an entry; the value identifies the write.
    Put(usize, u32, u8, u32),
    /// A node deletes its entry.
    Delete(usize, u32, u8),
    /// A node attaches to a network.
    Attach(usize, u32),
    /// A node detaches from a network.
    Detach(usize, u32),
    /// A node requests a barrier: a notification when all nodes have its last write in a network.
    Barrier(usize, u32),
    /// A machine's program crashes.
    Crash(usize),
    /// A machine's program crashes and its disk is lost.
    LoseDisk(usize),
    /// A machine's program crashes and its last disk writes are lost.
    LoseWrites(usize),
    /// A machine's disk writes its cache.
    SyncDisk(usize),
    /// A machine's disk becomes full.
    FillDisk(usize),
    /// A machine's disk has free space again.
    FreeDisk(usize),
    /// A node leaves the cluster.
    Leave(usize),
    /// A machine's program starts, if it is stopped.
    Start(usize),
    /// The link from one machine to another fails in this direction.
    Cut(usize, usize),
    /// These machines are partitioned from the others.
    Partition(BTreeSet<usize>),
    /// All links work again.
    Heal,
    /// This fraction of the datagrams is lost.
    Loss(f64),
    /// This fraction of the datagrams is duplicated.
    Duplicates(f64),
    /// The maximum delay of a message.
    Delay(Duration),
    /// A machine's program pauses.
    Pause(usize, Duration),
    /// Sets the error of a machine's wall clock, in milliseconds.
    Clock(usize, i64),
    /// Adds a key to the keyring that starting programs receive.
    AddKey,
    /// The newest key becomes the encryption key.
    PromoteKey,
    /// A node receives the current keyring.
    DistributeKeys(usize),
    /// A node sends a record of an unknown type.
    SendUnknown(usize),
    /// A router loses its mappings.
    FlushRouter(usize),
    /// A router gets a new outer address.
    ChangeAddress(usize),
    /// A machine stops, including its kernel.
    PowerOff(usize),
    /// A node replaces its WireGuard keys.
    ChangeWireguardKeys(usize),
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The size of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Size {
    /// Number of machines.
    pub machines: usize,
    /// Number of networks.
    pub networks: u32,
    /// Number of random steps.
    pub steps: usize,
}

/// Draws the schedule of a seed.
pub fn draw(seed: u64, size: Size, faults: &Faults) -> Schedule {
    let mut drawing = ScheduleGenerator {
        rng: StdRng::seed_from_u64(seed ^ 0x5eed_5eed_5eed_5eed),
        size,
        now: FIRST,
        writes: 0,
        next_key: FIRST,
        schedule: Vec::new(),
    };
    drawing.attach_most();
    for _ in 0..size.steps {
        let gap = drawing.gap();
        drawing.now += gap;
        match faults.pick(&mut drawing.rng) {
            Some(fault) if drawing.rng.random_bool(0.3) => drawing.fault(fault),
            Some(_) | None => drawing.work(),
        }
    }
    let mut schedule = drawing.schedule;
    // A stable sort keeps the order of actions at the same time.
    schedule.sort_by_key(|(at, _)| *at);
    schedule
}

struct ScheduleGenerator {
    rng: StdRng,
    size: Size,
    now: Duration,
    writes: u32,
    /// Earliest time of the next key change. A keyring holds three keys, so every node must first receive the current
    /// ones.
    next_key: Duration,
    schedule: Schedule,
}

impl ScheduleGenerator {
    fn add(&mut self, after: Duration, action: Action) {
        self.schedule.push((self.now + after, action));
    }

    fn at_once(&mut self, action: Action) {
        self.add(Duration::ZERO, action);
    }

    fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    /// Short gaps let actions meet operations in progress; long gaps let them meet a converged cluster.
    fn gap(&mut self) -> Duration {
        if self.rng.random_bool(0.5) {
            Duration::from_micros(self.rng.random_range(0..5_000))
        } else {
            self.millis(1..400)
        }
    }

    fn machine(&mut self) -> usize {
        self.rng.random_range(0..self.size.machines)
    }

    fn network(&mut self) -> u32 {
        self.rng.random_range(1..=self.size.networks)
    }

    fn attach_most(&mut self) {
        for at in 0..self.size.machines {
            for network in 1..=self.size.networks {
                if self.rng.random_bool(0.8) {
                    self.at_once(Action::Attach(at, network));
                }
            }
        }
    }

    /// A regular operation of a node. There are few keys, so that several nodes write the same one.
    fn work(&mut self) {
        let at = self.machine();
        self.work_at(at);
    }

    fn work_at(&mut self, at: usize) {
        let network = self.network();
        let key = self.rng.random_range(b'a'..=b'f');
        let action = match self.rng.random_range(0..20) {
            0..=9 => {
                self.writes += 1;
                Action::Put(at, network, key, self.writes)
            }
            10..=14 => Action::Delete(at, network, key),
            15..=16 => Action::Attach(at, network),
            17 => Action::Detach(at, network),
            _ => Action::Barrier(at, network),
        };
        self.at_once(action);
    }

    fn fault(&mut self, fault: Fault) {
        let at = self.machine();
        match fault {
            Fault::Loss => {
                let share = self.rng.random_range(0.05..0.5);
                self.at_once(Action::Loss(share));
                let after = self.millis(500..8_000);
                self.add(after, Action::Loss(0.0));
            }
            Fault::Cuts => {
                let to = self.machine();
                self.at_once(Action::Cut(at, to));
                self.heal_later();
            }
            Fault::Partitions => {
                let side = (0..self.size.machines).filter(|_| self.rng.random_bool(0.5));
                let side = side.collect();
                self.at_once(Action::Partition(side));
                self.heal_later();
            }
            Fault::Duplicates => {
                let share = self.rng.random_range(0.05..0.5);
                self.at_once(Action::Duplicates(share));
            }
            Fault::Reorder => {
                let up_to = self.millis(2..120);
                self.at_once(Action::Delay(up_to));
            }
            Fault::Pauses => {
                let millis = PAUSE_MAX.as_millis() as u64;
                let duration = self.millis(50..millis);
                self.at_once(Action::Pause(at, duration));
            }
            Fault::ClockSteps => {
                let skew = self.rng.random_range(-SKEW_MAX..SKEW_MAX);
                self.at_once(Action::Clock(at, skew));
            }
            Fault::Crashes => self.end(Action::Crash(at), at),
            Fault::LostDisks => self.end(Action::LoseDisk(at), at),
            Fault::LostWrites => {
                self.at_once(Action::SyncDisk(at));
                for _ in 0..self.rng.random_range(1..6) {
                    let after = self.millis(1..200);
                    self.now += after;
                    self.work_at(at);
                }
                self.end(Action::LoseWrites(at), at);
            }
            Fault::FullDisks => {
                self.at_once(Action::FillDisk(at));
                for _ in 0..self.rng.random_range(1..6) {
                    let after = self.millis(1..200);
                    self.now += after;
                    self.work_at(at);
                }
                let after = self.millis(1..4_000);
                self.add(after, Action::FreeDisk(at));
            }
            Fault::Leaves => {
                self.at_once(Action::Leave(at));
                let after = self.millis(5..1_000);
                self.now += after;
                self.end(Action::Crash(at), at);
            }
            Fault::KeyRotation => self.change_key(),
            Fault::MixedVersions => self.at_once(Action::SendUnknown(at)),
        }
    }

    fn heal_later(&mut self) {
        let after = self.millis(200..8_000);
        self.add(after, Action::Heal);
    }

    /// A program stops and starts again, before or after the other nodes can detect it.
    fn end(&mut self, how: Action, at: usize) {
        self.at_once(how);
        let after = if self.rng.random_bool(0.5) {
            self.millis(1..500)
        } else {
            self.millis(500..10_000)
        };
        self.add(after, Action::Start(at));
    }

    /// Adds a key, then promotes it. Each node receives both changes at its own time.
    fn change_key(&mut self) {
        if self.now < self.next_key {
            return;
        }
        self.next_key = self.now + Duration::from_secs(8);
        let promoted = self.millis(0..KEY_STEP_MAX);
        self.at_once(Action::AddKey);
        self.add(promoted, Action::PromoteKey);
        for at in 0..self.size.machines {
            let first = self.millis(0..KEY_STEP_MAX);
            self.add(first, Action::DistributeKeys(at));
            let second = promoted + self.millis(0..KEY_STEP_MAX);
            self.add(second, Action::DistributeKeys(at));
        }
    }
}
