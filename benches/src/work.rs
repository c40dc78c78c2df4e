//! Operations whose instructions and allocations are counted. The counts are equal in every run, so each difference has a
//! cause in the code.
//!
//! The program `counts` measures them; the report is `counts.md`.

use std::{any::Any, hint::black_box, time::Duration};

use weft::core::{
    model::{Boot, ClusterId, NodeId, Now},
    netdb::{NetDb, PutMode},
    wire::{
        envelope::{Opener, Sealer},
        record::RecordKind,
    },
};

use crate::corpus::{
    self, APP, Corpus, READER, Snapshot, WRITER, datagrams, db, deliver_all, many_owners, node,
    now, take,
};

/// Number of log entries per operation.
const LOG_ENTRIES: usize = 10_000;
/// Number of datagrams to encrypt or decrypt, and of digests to compare.
const DATAGRAMS: usize = 1_000;
/// Payload sizes: about a full datagram, and a single small record.
const LARGE: usize = 1_300;
const SMALL: usize = 100;
/// Number of pushes between two flushes when entries are forwarded.
pub const PUSHES_PER_FLUSH: usize = 16;
/// Number of nodes among which they are forwarded.
pub const NODES: u64 = 8;

/// A measured operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// Applies pushes of new entries.
    ApplyNew,
    /// Applies pushes with new values of known entries.
    ApplyUpdates,
    /// Applies pushes that were already applied.
    ApplyKnown,
    /// Decrypts datagrams and applies their new entries, on a complete node.
    ApplySealed,
    /// Applies pushes of new entries and forwards them among eight nodes.
    Forward,
    /// Writes existing keys on a single node.
    Put,
    /// Writes existing keys, and pushes each write to two others in a separate datagram.
    PutAndPush,
    /// Lists all entries.
    List,
    /// Creates all pages of a snapshot.
    SnapshotSent,
    /// Applies all pages of a snapshot on a new node.
    SnapshotTaken,
    /// Sends and compares digests of equal networks.
    Digest,
    /// Finds and fetches one log entry among three hundred logs; includes both nodes.
    Compare,
    /// Encrypts small payloads.
    SealSmall,
    /// Encrypts large payloads.
    SealLarge,
    /// Decrypts datagrams.
    Open,
}

/// The remaining data of an operation. Its destruction is not measured.
pub type Left = Box<dyn Any>;
/// An operation with all its input.
pub type Ready = Box<dyn FnOnce() -> Left>;

impl Work {
    /// All operations, in the order of the report.
    pub const ALL: [Self; 15] = [
        Self::ApplyNew,
        Self::ApplyUpdates,
        Self::ApplyKnown,
        Self::ApplySealed,
        Self::Forward,
        Self::Put,
        Self::PutAndPush,
        Self::List,
        Self::SnapshotSent,
        Self::SnapshotTaken,
        Self::Digest,
        Self::Compare,
        Self::SealSmall,
        Self::SealLarge,
        Self::Open,
    ];

    /// Returns the name on the command line.
    pub fn id(self) -> &'static str {
        match self {
            Self::ApplyNew => "apply_new",
            Self::ApplyUpdates => "apply_updates",
            Self::ApplyKnown => "apply_known",
            Self::ApplySealed => "apply_sealed",
            Self::Forward => "forward",
            Self::Put => "put",
            Self::PutAndPush => "put_and_push",
            Self::List => "list",
            Self::SnapshotSent => "snapshot_sent",
            Self::SnapshotTaken => "snapshot_taken",
            Self::Digest => "digest",
            Self::Compare => "compare",
            Self::SealSmall => "seal_small",
            Self::SealLarge => "seal_large",
            Self::Open => "open",
        }
    }

    /// Returns the description in the report, and the unit and its number.
    pub fn describe(self) -> (&'static str, &'static str, usize) {
        match self {
            Self::ApplyNew => ("apply pushes of new entries", "entry", LOG_ENTRIES),
            Self::ApplyUpdates => ("apply pushes of updates", "entry", LOG_ENTRIES),
            Self::ApplyKnown => ("apply pushes that are already known", "entry", LOG_ENTRIES),
            Self::ApplySealed => (
                "decrypt datagrams and apply new entries",
                "entry",
                LOG_ENTRIES,
            ),
            Self::Forward => (
                "apply and forward new entries, 8 nodes",
                "entry",
                LOG_ENTRIES,
            ),
            Self::Put => ("put on a single node", "put", LOG_ENTRIES),
            Self::PutAndPush => ("put, and push to two others", "put", LOG_ENTRIES),
            Self::List => ("list", "entry", LOG_ENTRIES),
            Self::SnapshotSent => ("create the pages of a snapshot", "entry", LOG_ENTRIES),
            Self::SnapshotTaken => ("apply the pages of a snapshot", "entry", LOG_ENTRIES),
            Self::Digest => ("send and compare equal digests", "digest", DATAGRAMS),
            Self::Compare => ("find and fetch one entry in 300 logs", "entry", 1),
            Self::SealSmall => ("encrypt 100 B", "datagram", DATAGRAMS),
            Self::SealLarge => ("encrypt 1300 B", "datagram", DATAGRAMS),
            Self::Open => ("decrypt 1300 B", "datagram", DATAGRAMS),
        }
    }

    /// Prepares the operation.
    pub fn prepare(self) -> Ready {
        match self {
            Self::ApplyNew => applied(&[], pushes().0),
            Self::ApplyUpdates => {
                let (created, updated) = pushes();
                applied(&created, updated)
            }
            Self::ApplyKnown => {
                let (created, _) = pushes();
                applied(&created.clone(), created)
            }
            Self::ApplySealed => sealed_applied(),
            Self::Forward => {
                let others: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
                let mut reader = db(READER, &all_except(&others, READER));
                let (created, _) = pushes();
                Box::new(move || {
                    forward(&mut reader, &created);
                    Box::new(reader)
                })
            }
            Self::Put => put(&[]),
            Self::PutAndPush => put(&[READER, NodeId(3)]),
            Self::List => {
                let (writer, corpus) = full();
                Box::new(move || Box::new(black_box(writer.list(APP, Some(&corpus.table)))))
            }
            Self::SnapshotSent => {
                let (mut writer, _) = full();
                let snapshot = Snapshot::of(&mut writer);
                Box::new(move || Box::new(snapshot.send(&mut writer)))
            }
            Self::SnapshotTaken => {
                let (mut writer, _) = full();
                let snapshot = Snapshot::of(&mut writer);
                let mut reader = db(READER, &[WRITER]);
                Box::new(move || {
                    snapshot.take(&mut reader);
                    Box::new(reader)
                })
            }
            Self::Digest => digest(),
            Self::Compare => {
                let (mut knows, mut lacks) = many_owners();
                Box::new(move || {
                    corpus::fetch(&mut lacks, (WRITER, &mut knows), |_, _| {});
                    Box::new((knows, lacks))
                })
            }
            Self::SealSmall => seal(SMALL),
            Self::SealLarge => seal(LARGE),
            Self::Open => open(),
        }
    }
}

/// Applies pushes, and forwards them once per millisecond.
pub fn forward(reader: &mut NetDb, pushes: &[Vec<u8>]) {
    let mut now = now();
    for pushes in pushes.chunks(PUSHES_PER_FLUSH) {
        take(reader, pushes);
        now = later(now);
        reader.handle_timeout(now);
        while let Some(record) = reader.poll_transmit() {
            black_box(record);
        }
    }
}

/// Writes a known key with another value, selected by `count`, and removes the output of the next millisecond. Returns
/// the time after it.
pub fn put_one(writer: &mut NetDb, now: Now, corpus: &Corpus, count: usize) -> Now {
    let entry = |at: usize| &corpus.entries[at % corpus.entries.len()];
    let (key, _) = entry(count);
    let (_, value) = entry(count + count / corpus.entries.len() + 1);
    let put = writer.put(now, (APP, &corpus.table, key), value, PutMode::Upsert);
    black_box(put.expect("attached, and within the limits"));
    while let Some(change) = writer.poll_change() {
        black_box(change);
    }
    let now = later(now);
    writer.handle_timeout(now);
    while let Some(record) = writer.poll_transmit() {
        black_box(record);
    }
    now
}

fn later(now: Now) -> Now {
    Now {
        instant: now.instant + Duration::from_millis(1),
        ..now
    }
}

fn all_except(nodes: &[NodeId], me: NodeId) -> Vec<NodeId> {
    nodes.iter().copied().filter(|node| *node != me).collect()
}

/// Returns the pushes that create entries, and those that update them.
fn pushes() -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let corpus = Corpus::new(LOG_ENTRIES);
    let mut writer = db(WRITER, &[READER]);
    let created = corpus.write(&mut writer, READER);
    let updated = corpus.rewritten().write(&mut writer, READER);
    (created, updated)
}

fn full() -> (NetDb, Corpus) {
    let corpus = Corpus::new(LOG_ENTRIES);
    let mut writer = db(WRITER, &[READER]);
    corpus.write(&mut writer, READER);
    deliver_all(&mut writer);
    (writer, corpus)
}

fn applied(before: &[Vec<u8>], pushes: Vec<Vec<u8>>) -> Ready {
    let mut reader = db(READER, &[WRITER]);
    take(&mut reader, before);
    Box::new(move || {
        take(&mut reader, &pushes);
        Box::new(reader)
    })
}

fn sealed_applied() -> Ready {
    let sealed = datagrams(&Corpus::new(LOG_ENTRIES));
    let mut reader = node(READER, &[WRITER]);
    Box::new(move || {
        for datagram in &sealed {
            reader
                .handle_datagram(now(), datagram)
                .expect("the datagram is valid");
        }
        Box::new(reader)
    })
}

fn put(others: &[NodeId]) -> Ready {
    let corpus = Corpus::new(LOG_ENTRIES);
    let mut writer = db(WRITER, others);
    corpus.write(&mut writer, READER);
    deliver_all(&mut writer);
    Box::new(move || {
        let mut now = now();
        for count in 0..LOG_ENTRIES {
            now = put_one(&mut writer, now, &corpus, count);
        }
        Box::new(writer)
    })
}

fn digest() -> Ready {
    let (mut knows, mut lacks) = many_owners();
    corpus::fetch(&mut lacks, (WRITER, &mut knows), |_, _| {});
    deliver_all(&mut knows);
    deliver_all(&mut lacks);
    Box::new(move || {
        let mut now = now();
        let mut compared = 0;
        while compared < DATAGRAMS {
            now.instant += Duration::from_secs(1);
            knows.handle_timeout(now);
            while let Some(record) = knows.poll_transmit() {
                if record.kind == RecordKind::DIGEST {
                    lacks
                        .handle_record(now, WRITER, record.kind, &record.body)
                        .expect("a valid digest");
                    compared += 1;
                }
            }
        }
        Box::new((knows, lacks))
    })
}

fn sealer() -> Sealer {
    Sealer::new(ClusterId(1), WRITER, Boot(1), &corpus::keyring())
}

fn seal(len: usize) -> Ready {
    let mut sealer = sealer();
    let payload = corpus::payload(len);
    Box::new(move || {
        for _ in 0..DATAGRAMS {
            black_box(sealer.seal(READER, &payload).expect("the payload fits"));
        }
        Box::new(sealer)
    })
}

fn open() -> Ready {
    let mut sealer = sealer();
    let payload = corpus::payload(LARGE);
    let sealed = (0..DATAGRAMS).map(|_| sealer.seal(READER, &payload).expect("the payload fits"));
    let sealed: Vec<_> = sealed.collect();
    let mut opener = Opener::new(ClusterId(1), READER, corpus::keyring());
    Box::new(move || {
        for datagram in &sealed {
            black_box(opener.open(datagram).expect("the datagram is valid"));
        }
        Box::new(opener)
    })
}
