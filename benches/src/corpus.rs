//! Test entries, and the messages and datagrams that carry them, created by the network database itself.
//!
//! An entry has the size of an overlay peer record: a random key of 16 bytes (an endpoint id) and a value of
//! [`VALUE_LEN`] bytes. The keys are generated from a seed, so they are equal in every run.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};
use weft::core::{
    membership::{Identity, MemberStatus, MemberUpdate, MembershipConfig},
    model::{
        Boot, ClusterId, Generation, Instant, Key, NetworkId, NodeId, Now, TableName, UnixMillis,
        Value,
    },
    netdb::{self, CallId, NetDb, NetDbRecord, PutMode},
    node::{self, Node},
    wire::{
        keyring::{ClusterKey, KeyId, Keyring},
        record::RecordKind,
        signature::Unsigned,
    },
};

/// The network of the entries.
pub const APP: NetworkId = NetworkId(1);
/// The node that writes the entries.
pub const WRITER: NodeId = NodeId(1);
/// The measured node, which receives them.
pub const READER: NodeId = NodeId(2);
/// Length of a key.
pub const KEY_LEN: usize = 16;
/// Length of a value.
pub const VALUE_LEN: usize = 32;

/// Number of puts before the output queue is emptied: fewer than the limit of any queue.
const PUTS_AT_ONCE: usize = 4_096;
/// Number of other nodes in a [`many_owners`]: so many that a sync first compares parts of the hash tree before it lists logs.
pub const OWNERS: usize = 300;
/// The time step and the maximum number of steps while a node sends its queue at a limited rate.
const TICK: Duration = Duration::from_millis(1);
const TICKS: u32 = 500;

/// Entries with random keys and values.
#[derive(Clone, Debug)]
pub struct Corpus {
    /// The table of all entries.
    pub table: TableName,
    /// Keys and values.
    pub entries: Vec<(Key, Value)>,
}

impl Corpus {
    /// Generates `count` entries.
    pub fn new(count: usize) -> Self {
        let mut rng = rng();
        let mut entry = || {
            let key: [u8; KEY_LEN] = rng.random();
            let value: [u8; VALUE_LEN] = rng.random();
            (
                Key::new(key).expect("within the limits"),
                Value::new(value).expect("within the limits"),
            )
        };
        Self {
            table: TableName::new("overlay_peers").expect("within the limits"),
            entries: (0..count).map(|_| entry()).collect(),
        }
    }

    /// Returns the same keys with other values.
    pub fn rewritten(&self) -> Self {
        let entries = self.entries.iter().map(|(key, value)| {
            let flipped: Vec<u8> = value.as_bytes().iter().map(|byte| !byte).collect();
            (
                key.clone(),
                Value::new(flipped).expect("the length has not changed"),
            )
        });
        Self {
            table: self.table.clone(),
            entries: entries.collect(),
        }
    }

    /// Writes all entries into `db`, which is attached to [`APP`]. Returns the push messages to `to`.
    pub fn write(&self, db: &mut NetDb, to: NodeId) -> Vec<Vec<u8>> {
        let mut pushes = Vec::new();
        for entries in self.entries.chunks(PUTS_AT_ONCE) {
            for (key, value) in entries {
                db.put(now(), (APP, &self.table, key), value, PutMode::Upsert)
                    .expect("attached, and within the limits");
                while db.poll_change().is_some() {}
            }
            pushes.extend(pushes_to(db, to));
        }
        pushes
    }
}

/// Returns a random number generator with a fixed seed.
pub fn rng() -> StdRng {
    StdRng::seed_from_u64(0x5eed)
}

/// Returns the fixed time of all operations.
pub fn now() -> Now {
    Now {
        instant: Instant::from_start(Duration::from_secs(1)),
        wall: UnixMillis(1_700_000_000_000),
    }
}

/// Returns the times after [`now`] at which a node can send the rest of its queue.
fn ticks() -> impl Iterator<Item = Now> {
    (1..=TICKS).map(|ticks| Now {
        instant: now().instant + TICK * ticks,
        ..now()
    })
}

/// Returns all queued messages of `db`.
fn transmitted(db: &mut NetDb) -> Vec<NetDbRecord> {
    let mut transmitted: Vec<NetDbRecord> = std::iter::from_fn(|| db.poll_transmit()).collect();
    for tick in ticks() {
        db.handle_timeout(tick);
        transmitted.extend(std::iter::from_fn(|| db.poll_transmit()));
        if db.stats().queued == 0 {
            break;
        }
    }
    transmitted
}

fn pushes_to(db: &mut NetDb, to: NodeId) -> Vec<Vec<u8>> {
    let pushes = transmitted(db)
        .into_iter()
        .filter(|record| record.to == to && record.kind == RecordKind::PUSH);
    pushes.map(|record| record.body).collect()
}

/// Creates the database of a node that knows `others`; all are attached to [`APP`].
pub fn db(node: NodeId, others: &[NodeId]) -> NetDb {
    let mut db = empty_db(node, others);
    for other in others {
        let mut there = empty_db(*other, &[node]);
        for push in pushes_to(&mut there, node) {
            db.handle_record(now(), *other, RecordKind::PUSH, &push)
                .expect("a new push is valid");
        }
    }
    deliver_all(&mut db);
    db
}

fn empty_db(node: NodeId, others: &[NodeId]) -> NetDb {
    let config = netdb::NetDbConfig::default();
    let mut db = NetDb::new(
        config,
        (node, Generation(1)),
        Arc::new(Unsigned),
        node.0,
        now(),
    );
    for other in others {
        db.handle_member_up(*other, Boot(1));
    }
    db.attach(now(), APP)
        .expect("the number of networks is within the limit");
    db
}

/// Removes all queued messages and change events.
pub fn deliver_all(db: &mut NetDb) {
    transmitted(db);
    while db.poll_stream().is_some() {}
    while db.poll_change().is_some() {}
}

/// Applies push messages of [`WRITER`] and removes the change events. Returns their number.
pub fn take(db: &mut NetDb, pushes: &[Vec<u8>]) -> usize {
    let mut changes = 0;
    for push in pushes {
        db.handle_record(now(), WRITER, RecordKind::PUSH, push)
            .expect("a valid push");
        while let Some(change) = db.poll_change() {
            std::hint::black_box(change);
            changes += 1;
        }
    }
    changes
}

/// Lets [`READER`] request all missing entries from [`WRITER`], page by page.
pub fn catch_up(writer: &mut NetDb, reader: &mut NetDb) {
    fetch(reader, (WRITER, writer), |_, _| {});
    assert_eq!(reader.len(), writer.len(), "the reader has all entries");
}

/// Lets `reader` request all missing entries from another node. `each` receives every request and its response.
pub fn fetch(reader: &mut NetDb, from: (NodeId, &mut NetDb), mut each: impl FnMut(&[u8], &[u8])) {
    let (from, holder) = from;
    reader.sync_with(now().instant, from);
    while let Some(call) = reader.poll_stream() {
        let reply = holder
            .handle_stream(READER, &call.request)
            .expect("a valid request");
        each(&call.request, &reply);
        take_page(reader, call.id, &reply);
    }
}

fn take_page(reader: &mut NetDb, call: CallId, reply: &[u8]) {
    reader
        .handle_stream_reply(now(), call, reply)
        .expect("a valid response");
    while let Some(change) = reader.poll_change() {
        std::hint::black_box(change);
    }
}

/// The recorded requests of a new node, and their responses.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pages: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Snapshot {
    /// Records the initial sync of a new node with [`WRITER`].
    pub fn of(writer: &mut NetDb) -> Self {
        let mut pages = Vec::new();
        let mut newcomer = db(READER, &[WRITER]);
        fetch(&mut newcomer, (WRITER, writer), |request, reply| {
            pages.push((request.to_vec(), reply.to_vec()));
        });
        Self { pages }
    }

    /// Creates every page again, and returns their total size in bytes.
    pub fn send(&self, writer: &mut NetDb) -> usize {
        let pages = self.pages.iter();
        pages
            .map(|(request, _)| {
                writer
                    .handle_stream(READER, request)
                    .expect("a valid request")
                    .len()
            })
            .sum()
    }

    /// Lets a node with the same initial state repeat the requests and apply the recorded pages.
    pub fn take(&self, newcomer: &mut NetDb) {
        newcomer.sync_with(now().instant, WRITER);
        for (request, reply) in &self.pages {
            let call = newcomer
                .poll_stream()
                .expect("the node requests every page");
            assert_eq!(
                call.request, *request,
                "the requests equal the recorded ones"
            );
            take_page(newcomer, call.id, reply);
        }
    }
}

/// Creates two members of a network with [`OWNERS`] others. [`WRITER`] has all log entries, [`READER`] lacks the newest
/// entry of one log.
pub fn many_owners() -> (NetDb, NetDb) {
    let owners: Vec<NodeId> = (10..).map(NodeId).take(OWNERS).collect();
    let corpus = Corpus::new(OWNERS);
    let with = |other: NodeId| [&owners[..], &[other]].concat();
    let mut knows = empty_db(WRITER, &with(READER));
    let mut lacks = empty_db(READER, &with(WRITER));
    let put = |db: &mut NetDb, (key, value): &(Key, Value)| {
        db.put(now(), (APP, &corpus.table, key), value, PutMode::Upsert)
            .expect("attached, and within the limits");
    };
    for (owner, entry) in owners.iter().zip(&corpus.entries) {
        let mut db = empty_db(*owner, &[WRITER, READER]);
        put(&mut db, entry);
        meet(&mut knows, (*owner, &mut db));
        meet(&mut lacks, (*owner, &mut db));
        if owner == owners.last().expect("the network has owners") {
            put(&mut db, entry);
            meet(&mut lacks, (WRITER, &mut knows));
            meet(&mut knows, (READER, &mut lacks));
            meet(&mut knows, (*owner, &mut db));
        }
    }
    deliver_all(&mut knows);
    deliver_all(&mut lacks);
    assert_ne!(
        knows.root(APP),
        lacks.root(APP),
        "the reader lacks an entry"
    );
    (knows, lacks)
}

/// Syncs the cluster scope from a node, and then the networks to which the reader is attached.
fn meet(reader: &mut NetDb, from: (NodeId, &mut NetDb)) {
    let (from, holder) = from;
    for _ in 0..2 {
        fetch(reader, (from, &mut *holder), |_, _| {});
    }
}

/// Creates a complete node that knows `others`.
pub fn node(node: NodeId, others: &[NodeId]) -> Node {
    let mut made = Node::new(
        node::NodeConfig {
            cluster: ClusterId(1),
            node,
            addr: address(node),
            boot: Boot(1),
            generation: Generation(1),
            keyring: keyring(),
            membership: MembershipConfig::lan(),
            signer: Arc::new(Unsigned),
            newest: weft::core::wire::versions::NEWEST,
            netdb: netdb::NetDbConfig::default(),
            seed: node.0,
        },
        now(),
    );
    let member = |other: &NodeId| MemberUpdate {
        identity: Identity {
            node: *other,
            addr: address(*other),
            boot: Boot(1),
            rejoin: 0,
        },
        incarnation: 0,
        state: MemberStatus::Alive,
    };
    made.apply_members(now(), others.iter().map(member).collect());
    made.attach(now(), APP)
        .expect("the number of networks is within the limit");
    made
}

/// Returns the encrypted datagrams that carry `corpus` and the attachment from [`WRITER`] to [`READER`].
pub fn datagrams(corpus: &Corpus) -> Vec<bytes::Bytes> {
    let mut writer = node(WRITER, &[READER]);
    let mut reader = node(READER, &[WRITER]);
    for datagram in datagrams_of(&mut reader) {
        writer
            .handle_datagram(now(), &datagram)
            .expect("a new datagram is valid");
    }
    let mut datagrams = Vec::new();
    for entries in corpus.entries.chunks(PUTS_AT_ONCE) {
        for (key, value) in entries {
            writer
                .put(now(), (APP, &corpus.table, key), value, PutMode::Upsert)
                .expect("attached, and within the limits");
        }
        datagrams.extend(datagrams_of(&mut writer));
    }
    datagrams
}

/// Returns all queued datagrams of `node`.
fn datagrams_of(node: &mut Node) -> Vec<bytes::Bytes> {
    let mut transmits: Vec<_> = std::iter::from_fn(|| node.poll_transmit()).collect();
    for tick in ticks() {
        node.handle_timeout(tick);
        transmits.extend(std::iter::from_fn(|| node.poll_transmit()));
        if node.stats().netdb.queued == 0 {
            break;
        }
    }
    let datagrams = transmits.into_iter().map(|transmit| transmit.datagram);
    datagrams.collect()
}

/// Returns the keyring of all test datagrams.
pub fn keyring() -> Keyring {
    Keyring::new(KeyId(1), ClusterKey::random(&mut rng()))
}

/// Returns a random payload.
pub fn payload(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rng().fill_bytes(&mut bytes);
    bytes
}

fn address(node: NodeId) -> SocketAddr {
    let port = u16::try_from(node.0).expect("the test ids fit in a port number");
    SocketAddr::from(([192, 0, 2, 1], port))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRIES: usize = 1_000;

    #[test]
    fn pushes_contain_every_entry() {
        let mut writer = db(WRITER, &[READER]);
        let mut reader = db(READER, &[WRITER]);
        let corpus = Corpus::new(ENTRIES);

        let created = take(&mut reader, &corpus.write(&mut writer, READER));
        let updated = take(&mut reader, &corpus.rewritten().write(&mut writer, READER));

        assert_eq!((created, updated), (ENTRIES, ENTRIES));
        assert_eq!(reader.list(APP, None), owned_by_another(&writer));
    }

    #[test]
    fn datagrams_contain_every_entry() {
        let mut reader = node(READER, &[WRITER]);

        for datagram in datagrams(&Corpus::new(ENTRIES)) {
            reader.handle_datagram(now(), &datagram).unwrap();
        }

        // And the attachments of both nodes.
        assert_eq!(reader.netdb().len(), ENTRIES + 2);
    }

    #[test]
    fn new_node_receives_all_entries() {
        let mut writer = db(WRITER, &[READER]);
        let mut reader = db(READER, &[WRITER]);
        Corpus::new(ENTRIES).write(&mut writer, READER);
        deliver_all(&mut writer);

        catch_up(&mut writer, &mut reader);

        assert_eq!(reader.list(APP, None), owned_by_another(&writer));
    }

    #[test]
    fn recorded_snapshot_can_be_repeated() {
        let mut writer = db(WRITER, &[READER]);
        let mut reader = db(READER, &[WRITER]);
        Corpus::new(ENTRIES).write(&mut writer, READER);
        deliver_all(&mut writer);
        let snapshot = Snapshot::of(&mut writer);

        snapshot.take(&mut reader);

        assert!(snapshot.send(&mut writer) > ENTRIES * (KEY_LEN + VALUE_LEN));
        assert_eq!(reader.list(APP, None), owned_by_another(&writer));
    }

    #[test]
    fn sync_finds_one_missing_entry_in_a_large_network() {
        let (mut knows, mut lacks) = many_owners();
        let mut requests = 0;

        fetch(&mut lacks, (WRITER, &mut knows), |_, _| requests += 1);

        assert_eq!(lacks.root(APP), knows.root(APP));
        // One request each for buckets, parts and logs.
        assert_eq!(requests, 3);
    }

    fn owned_by_another(db: &NetDb) -> Vec<netdb::EntryView> {
        let mut entries = db.list(APP, None);
        entries.iter_mut().for_each(|entry| entry.ours = false);
        entries
    }
}
