//! A simulated machine: a program that can stop and restart, and a disk that keeps its data.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use weft_core::{
    model::{Boot, Instant, Key, NetworkId, NodeId, TableName, Value},
    node::Node,
    wire::founding::Founding,
};

/// Minimum difference in departure time for which an overtaking datagram is counted. Shorter differences are normal
/// jitter.
const REORDERING_MIN: Duration = Duration::from_millis(1);

/// Entries owned by a node, by address.
pub type Entries = BTreeMap<(NetworkId, TableName, Key), Value>;

/// Data that survives a crash, as the data file would.
#[derive(Clone, Default, Debug)]
pub struct MachineDisk {
    /// Number of the last program start.
    pub boot: Boot,
    /// Entries owned by the node.
    pub entries: Entries,
    /// Networks that the node is attached to.
    pub attached: BTreeSet<NetworkId>,
    /// Attachments and entries at the last sync of the disk. A power failure loses later writes.
    pub(super) synced: (BTreeSet<NetworkId>, Entries),
    /// Whether the disk is full. Operations that must be stored first then fail.
    pub is_full: bool,
    /// The founding id in a cluster with a shared secret. The running program shares it.
    #[doc(hidden)]
    pub founding: Founding,
}

/// A simulated machine.
pub struct Machine {
    /// The running program; `None` after a crash.
    pub node: Option<Box<Node>>,
    /// Node id on its disk.
    pub id: NodeId,
    /// Its disk.
    pub disk: MachineDisk,
    /// Error of its wall clock in milliseconds.
    pub skew: i64,
    pub(super) paused_until: Instant,
    /// See [`Simulation::slow_down`](super::Simulation::slow_down).
    pub(super) lag: Duration,
    pub(super) timer: Option<Instant>,
    /// Times at which its link is free again, for sending and receiving.
    pub(super) sends_from: Instant,
    pub(super) receives_from: Instant,
    /// The last datagram that was not lost: receiver, departure and arrival.
    last_sent: Option<(usize, Instant, Instant)>,
}

impl Machine {
    pub(super) fn new(id: NodeId) -> Self {
        Self {
            node: None,
            id,
            disk: MachineDisk::default(),
            skew: 0,
            paused_until: Instant::default(),
            lag: Duration::ZERO,
            timer: None,
            sends_from: Instant::default(),
            receives_from: Instant::default(),
            last_sent: None,
        }
    }

    /// Records a sent datagram. Returns whether it overtakes the previous one to the same machine.
    pub(super) fn overtakes(&mut self, to: usize, departs: Instant, arrives: Instant) -> bool {
        let last = self.last_sent.replace((to, departs, arrives));
        last.is_some_and(|(last, departed, arrival)| {
            last == to && departed + REORDERING_MIN <= departs && arrives < arrival
        })
    }
}

/// Counters of simulated events and faults. Tests use them to check that a fault really occurred.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct SimulationCounters {
    /// Datagrams received.
    pub datagrams: u64,
    /// Datagrams lost at random or because of a blocked link.
    pub lost: u64,
    /// Datagrams lost because the receive buffer was full.
    pub overrun: u64,
    /// Datagrams received twice.
    pub duplicated: u64,
    /// Stream requests received.
    pub requests: u64,
    /// Bytes sent in datagrams.
    pub bytes: u64,
    /// Bytes sent on streams: requests and replies.
    pub stream_bytes: u64,
    /// Programs that crashed.
    pub crashes: u64,
    /// Disks that lost all data.
    pub lost_disks: u64,
    /// Disks that lost unsynced writes.
    pub lost_writes: u64,
    /// Writes and starts that failed because a disk was full.
    pub refused_writes: u64,
    /// Nodes that left the cluster.
    pub leaves: u64,
    /// Datagrams that overtook one sent to the same machine at least a millisecond earlier.
    pub overtaking: u64,
    /// Links blocked in one direction.
    pub one_way_cuts: u64,
    /// Partitions created.
    pub partitions: u64,
    /// Programs paused for a while.
    pub pauses: u64,
    /// Steps of wall clocks.
    pub clock_steps: u64,
    /// Changes of the primary encryption key.
    pub rotations: u64,
    /// Records sent with an unknown type.
    pub unknown_records: u64,
    /// Simulation events handled.
    pub events: u64,
}
