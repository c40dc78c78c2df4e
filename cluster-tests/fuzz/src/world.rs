//! A node with malicious members, and the properties that must hold for any input.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use rand::{SeedableRng, rngs::StdRng};
use weft::core::{
    membership::{Identity, MemberStatus, MemberUpdate, MembershipConfig},
    model::{
        Boot, ClusterId, Generation, Instant, Key, NetworkId, NodeId, Now, TableName, UnixMillis,
        Value,
    },
    netdb::{self, LogView, StreamCall},
    node::{self, Node},
    watch::WatchFilter,
    wire::{
        DATAGRAM_MAX, FOUNDED_DATAGRAM_MAX,
        envelope::Sealer,
        founding::Founding,
        keyring::{ClusterKey, KeyId, Keyring},
        record::{Batch, RecordKind},
        signature::{EmptySigner, Signer, Unsigned},
    },
};

/// The tested node.
pub const ME: NodeId = NodeId(1);
/// The existing networks. The node is attached to the first two.
pub const NETWORKS: [NetworkId; 3] = [NetworkId::CLUSTER, NetworkId(1), NetworkId(2)];

/// The cluster id.
pub const CLUSTER: ClusterId = ClusterId(7);
/// Maximum number of bytes sent at once: a flush to each of three nodes, and membership messages.
const FLUSH_MAX: usize = 512 * 1024;
/// Maximum number of queued entries and small messages, for four nodes.
const QUEUED_MAX: u64 = 4 * (16_384 + 1_024);
/// Maximum number of pending requests; above it the oldest fail.
const CALLS_MAX: usize = 8;
/// Maximum number of timeouts that a node may request in one wait.
const SPINS_MAX: usize = 10_000;

/// Returns the initial wall clock time.
pub fn now_millis() -> u64 {
    1_700_000_000_000
}

/// Returns one of three senders: two members, and one node that has the key but is not a member.
pub fn peer(at: u8) -> NodeId {
    NodeId(2 + u64::from(at % 3))
}

/// Returns the keyring of all nodes.
pub fn keyring() -> Keyring {
    let key = ClusterKey::random(&mut StdRng::seed_from_u64(1));
    Keyring::new(KeyId(1), key)
}

fn identity(node: NodeId) -> Identity {
    let place = u16::try_from(node.0 % 1_000).unwrap_or_default();
    Identity {
        node,
        addr: SocketAddr::from((Ipv4Addr::LOCALHOST, 9_000 + place)),
        boot: Boot(1),
        rejoin: 0,
    }
}

/// Returns an update of a member's state with the given boot number.
pub fn member(node: NodeId, boot: u8, state: u8) -> MemberUpdate {
    let states = [
        MemberStatus::Alive,
        MemberStatus::Suspect,
        MemberStatus::Down,
        MemberStatus::Left,
    ];
    MemberUpdate {
        identity: Identity {
            boot: Boot(u32::from(boot)),
            ..identity(node)
        },
        incarnation: u16::from(boot),
        state: states[usize::from(state) % states.len()],
    }
}

/// How the cluster was formed. With a secret, a node reads other headers, records and responses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Trust {
    /// With join tokens.
    Tokens,
    /// From a shared secret.
    Secret,
}

impl Trust {
    /// Both values.
    pub const ALL: [Self; 2] = [Self::Tokens, Self::Secret];
}

type Address = (NetworkId, TableName, Key);

/// The tested node, and its expected state.
pub struct World {
    /// The node.
    pub node: Node,
    /// The current time of the node's clocks.
    pub now: Now,
    /// Pending requests of the node.
    pub calls: VecDeque<StreamCall>,
    /// Maximum number of entries that the node has received or written.
    pub brought: usize,
    /// The id of the allocator, which a node with a secret adopts from a datagram.
    pub founding: Founding,
    sealers: BTreeMap<NodeId, Sealer>,
    /// The current entries that the node has written, by network.
    written: BTreeMap<NetworkId, BTreeMap<Key, Value>>,
    /// The number of writes to each network since the node attached to it.
    writes: BTreeMap<NetworkId, u64>,
    /// The entries that a watcher has received.
    watched: BTreeMap<Address, Value>,
    revision: u64,
}

impl Default for World {
    fn default() -> Self {
        Self::new()
    }
}

impl World {
    /// Creates a node that is attached to a network, with two members that are attached too.
    pub fn new() -> Self {
        Self::of(ME, Trust::Tokens)
    }

    /// Creates such a node with any id and trust.
    pub fn of(me: NodeId, trust: Trust) -> Self {
        let signer: Arc<dyn Signer> = match trust {
            Trust::Tokens => Arc::new(Unsigned),
            Trust::Secret => Arc::new(EmptySigner::new(me)),
        };
        let now = Now {
            instant: Instant::from_start(Duration::from_secs(1)),
            wall: UnixMillis(now_millis()),
        };
        let config = node::NodeConfig {
            cluster: CLUSTER,
            node: me,
            addr: identity(me).addr,
            boot: Boot(1),
            generation: Generation(1),
            keyring: keyring(),
            membership: MembershipConfig::lan(),
            signer,
            newest: weft::core::wire::versions::NEWEST,
            netdb: netdb::NetDbConfig::default(),
            seed: 1,
        };
        let mut node = Node::new(config, now);
        let founding = Founding::default();
        if trust == Trust::Secret {
            node.use_shared_secret(&founding);
        }
        let sealer = |at| {
            (
                peer(at),
                Sealer::new(CLUSTER, peer(at), Boot(1), &keyring()),
            )
        };
        let revision = node.history().revision();
        let mut world = Self {
            node,
            now,
            calls: VecDeque::new(),
            brought: 0,
            founding,
            sealers: (0..3).map(sealer).collect(),
            written: BTreeMap::new(),
            writes: BTreeMap::new(),
            watched: BTreeMap::new(),
            revision,
        };
        let others = [ME, peer(0), peer(1)]
            .into_iter()
            .filter(|node| *node != me);
        world
            .node
            .apply_members(now, others.map(|node| member(node, 1, 0)).collect());
        world.attach(NETWORKS[1]);
        world
    }

    /// Attaches the node to a network.
    pub fn attach(&mut self, network: NetworkId) {
        if network != NetworkId::CLUSTER && self.node.attach(self.now, network).is_ok() {
            self.brought += 1;
            self.writes.entry(network).or_default();
        }
    }

    /// Detaches the node from a network.
    pub fn detach(&mut self, network: NetworkId) {
        if self.node.detach(self.now, network).is_ok() {
            self.brought += 1;
            self.writes.remove(&network);
            self.written.remove(&network);
        }
    }

    /// Writes or deletes an entry of the node.
    pub fn write(&mut self, network: NetworkId, key: u8, value: Option<u16>) {
        let (Ok(table), Ok(key)) = (TableName::new("t"), Key::new(vec![key])) else {
            return;
        };
        let address = (network, &table, &key);
        let value = value.and_then(|len| Value::new(vec![b'o'; usize::from(len)]).ok());
        let mode = netdb::PutMode::Upsert;
        let written = match &value {
            Some(value) => self.node.put(self.now, address, value, mode).is_ok(),
            None => self.node.delete(self.now, address).is_ok(),
        };
        if !written {
            return;
        }
        self.brought += 1;
        *self.writes.entry(network).or_default() += 1;
        let entries = self.written.entry(network).or_default();
        match value {
            Some(value) => entries.insert(key, value),
            None => entries.remove(&key),
        };
    }

    /// Delivers a datagram with these records to the node.
    pub fn receive(&mut self, from: NodeId, records: &[(u8, Vec<u8>)]) {
        let mut batch = Batch::new();
        for (kind, body) in records {
            // Records that do not fit into a datagram cannot be sent.
            let _ = batch.push(RecordKind(*kind), body);
        }
        if let Some(datagram) = self.seal(from, batch.as_bytes()) {
            drop(self.node.handle_datagram(self.now, &datagram));
        }
    }

    /// Returns an authenticated datagram.
    pub fn seal(&mut self, from: NodeId, payload: &[u8]) -> Option<Vec<u8>> {
        let sealer = self.sealers.get_mut(&from)?;
        sealer
            .seal(ME, payload)
            .ok()
            .map(|datagram| datagram.to_vec())
    }

    /// Advances the time and handles all timeouts of the node.
    pub fn wait(&mut self, millis: u16) {
        let passed = Duration::from_millis(u64::from(millis));
        let until = self.now.instant + passed;
        for spins in 0.. {
            assert!(spins < SPINS_MAX, "the node requests too many timeouts");
            let Some(at) = self.node.poll_timeout().filter(|at| *at <= until) else {
                break;
            };
            let at = at.max(self.now.instant);
            let step = at.saturating_duration_since(self.now.instant);
            self.now.instant = at;
            self.now.wall.0 += u64::try_from(step.as_millis()).unwrap_or_default();
            self.node.handle_timeout(self.now);
            self.drain();
        }
        self.now.instant = until;
    }

    /// Advances the time without handling timeouts.
    pub fn pass(&mut self, millis: u16) {
        self.now.instant += Duration::from_millis(u64::from(millis));
        self.now.wall.0 += u64::from(millis);
    }

    /// Processes the output of the node, whose size is limited.
    pub fn drain(&mut self) {
        let mut bytes = 0;
        let limit = self
            .founding
            .id()
            .map_or(DATAGRAM_MAX, |_| FOUNDED_DATAGRAM_MAX);
        while let Some(transmit) = self.node.poll_transmit() {
            assert!(transmit.datagram.len() <= limit);
            bytes += transmit.datagram.len();
        }
        assert!(bytes <= FLUSH_MAX, "{bytes} bytes at once");
        while self.node.poll_event().is_some() {}
        while let Some(call) = self.node.poll_stream() {
            self.calls.push_back(call);
            if self.calls.len() > CALLS_MAX
                && let Some(oldest) = self.calls.pop_front()
            {
                self.node.handle_stream_failed(self.now, oldest.id);
            }
        }
    }

    /// Checks all properties that must hold for any input.
    pub fn check(&mut self) {
        self.drain();
        let stats = self.node.stats();
        assert!(
            stats.netdb.queued <= QUEUED_MAX,
            "{} messages are queued",
            stats.netdb.queued
        );
        assert!(stats.netdb.faulty.len() <= 16);
        let stored = self.node.netdb().len();
        assert!(
            stored <= self.brought,
            "{stored} entries are stored, but only {} were received",
            self.brought
        );
        let logs = self.node.netdb().view_logs();
        for log in &logs {
            check_log(log);
        }
        self.check_own(&logs);
        self.check_watch();
    }

    /// Only this node can write to its own logs.
    fn check_own(&self, logs: &[LogView]) {
        for (network, writes) in &self.writes {
            let mut ours = logs.iter().filter(|view| {
                view.log.owner == ME
                    && view.log.network == *network
                    && *network != NetworkId::CLUSTER
            });
            let nothing = BTreeMap::new();
            let expected = self.written.get(network).unwrap_or(&nothing);
            let Some(log) = ours.next() else {
                assert!(
                    *writes == 0 || *network == NetworkId::CLUSTER,
                    "the node's own log is missing"
                );
                continue;
            };
            assert!(
                ours.next().is_none(),
                "the node has two logs for one network"
            );
            assert_eq!(log.through, *writes);
            let live = log
                .entries
                .iter()
                .filter_map(|log_entry| Some((&log_entry.key, log_entry.value.as_ref()?)));
            assert_eq!(live.collect::<BTreeMap<_, _>>(), expected.iter().collect());
        }
    }

    /// The watcher's entries equal the visible ones, and only entries of attached nodes are visible.
    fn check_watch(&mut self) {
        let all = WatchFilter::default();
        let (entries, revision) = self.node.list(&all);
        if let Ok(received) = self.node.history().since(self.revision, &all, usize::MAX) {
            for revised in received.changes {
                let change = revised.change;
                let address = (change.network, change.table, change.key);
                let before = match change.value {
                    Some(value) => self.watched.insert(address, value),
                    None => self.watched.remove(&address),
                };
                assert_eq!(
                    before, change.previous,
                    "the watcher received a wrong previous value"
                );
            }
        }
        self.revision = revision;
        let mut visible = BTreeMap::new();
        for entry in entries {
            let shows = entry.owner == NodeId::CLUSTER
                || self
                    .node
                    .netdb()
                    .attached(entry.network)
                    .any(|node| node == entry.owner);
            assert!(
                shows,
                "an entry of {}, which is not attached, is visible",
                entry.owner
            );
            visible.insert((entry.network, entry.table, entry.key), entry.value);
        }
        // This also covers networks that the node has left.
        assert_eq!(self.watched, visible);
    }
}

/// No entry and no floor is above the log position.
fn check_log(log: &LogView) {
    assert!(log.floor <= log.through, "{log:?}");
    let mut log_entries = log.entries.iter();
    assert!(
        log_entries.all(|log_entry| log_entry.seq <= log.through),
        "{log:?}"
    );
}
