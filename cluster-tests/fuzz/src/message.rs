//! The messages of the network database as a malicious peer can write them: the same encoding as `core::netdb::message`,
//! with arbitrary content. `seeds` checks that the encodings are equal.

use arbitrary::Arbitrary;
use bincode::Encode;
use weft::core::{
    model::{Generation, Hlc, NetworkId, NodeId},
    netdb::{LogId, LogView},
};

use crate::{
    claim::Claim,
    world::{ME, NETWORKS, now_millis, peer},
};

/// A number: usually small, sometimes a boundary value.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub struct Number(u8);

impl Number {
    /// Creates a small number.
    pub fn small(number: u8) -> Self {
        Self(number)
    }

    /// Returns the number.
    pub fn get(self) -> u64 {
        let edges = [
            u64::MAX,
            u64::MAX - 1,
            1 << 63,
            (1 << 48) + 1,
            1 << 48,
            u64::from(u32::MAX) + 1,
            u64::from(u32::MAX),
            70_000,
        ];
        let from_end = usize::from(u8::MAX - self.0);
        edges
            .get(from_end)
            .copied()
            .unwrap_or(u64::from(self.0 % 48))
    }

    fn get_u32(self) -> u32 {
        u32::try_from(self.get()).unwrap_or(u32::MAX)
    }
}

/// The id of a log.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub struct Log {
    /// Index of the network.
    pub network: u8,
    /// Index of the owner; 0 is the cluster.
    pub owner: u8,
    /// The owner's generation.
    pub generation: Number,
    /// The number of the owner's attachment to the network.
    pub epoch: Number,
}

impl Log {
    fn id(self) -> LogId {
        let network = NETWORKS[usize::from(self.network) % NETWORKS.len()];
        let owner = match self.owner % 8 {
            0 => NodeId::CLUSTER,
            1 => ME,
            other => peer(other),
        };
        LogId {
            network,
            owner,
            generation: Generation(self.generation.get_u32()),
            // The cluster scope has epoch 0, except in a few inputs.
            epoch: match (network, self.epoch.0) {
                (NetworkId::CLUSTER, ..240) => 0,
                _ => self.epoch.get(),
            },
        }
    }
}

/// A log entry.
#[derive(Arbitrary, Clone, Debug)]
pub struct LogItem {
    /// The sequence number.
    pub seq: Number,
    /// The time of the write, relative to the current time, up to two minutes before or after.
    pub written: i16,
    /// The table.
    pub table: u8,
    /// The key.
    pub key: u8,
    /// The value; `None` is a delete.
    pub value: Option<u16>,
}

/// A log entry as it is encoded.
#[derive(Encode, Clone, Debug)]
pub(crate) struct LogEntry {
    pub(crate) seq: u64,
    pub(crate) written: Hlc,
    pub(crate) table: String,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Option<Vec<u8>>,
}

pub(crate) fn encode<T: Encode>(value: &T) -> Vec<u8> {
    weft::core::wire::codec::encode(value)
}

impl LogItem {
    /// Converts it for encoding. The tables of the cluster scope need keys in their format.
    fn wire(&self, log: LogId) -> LogEntry {
        let table = ["t", "attach", "ready", "nodes", ""][usize::from(self.table) % 5];
        let network = NETWORKS[usize::from(self.key) % NETWORKS.len()];
        let value = self.value.map(|value| match table {
            "attach" => Vec::new(),
            "ready" => encode(&vec![(
                network,
                u64::from(value >> 8),
                u64::from(value & 255),
            )]),
            _ => vec![b'v'; usize::from(value % 2_048)],
        });
        let key = match table {
            "attach" => [&network.0.to_be_bytes()[..], &log.owner.0.to_be_bytes()].concat(),
            _ => vec![b'k'; usize::from(self.key)],
        };
        let millis = now_millis().saturating_add_signed(i64::from(self.written) * 4);
        LogEntry {
            seq: self.seq.get(),
            written: Hlc(millis << 16),
            table: table.into(),
            key,
            value,
        }
    }
}

fn wire(log: Log, log_entries: &[LogItem]) -> Vec<LogEntry> {
    log_entries
        .iter()
        .map(|log_entry| log_entry.wire(log.id()))
        .collect()
}

fn encode_all(log_entries: &[LogEntry]) -> Vec<u8> {
    log_entries.iter().flat_map(encode).collect()
}

/// Ranges of sequence numbers, in any order.
pub type Ranges = Vec<(Number, Number)>;

fn ranges(ranges: &Ranges) -> Vec<(u64, u64)> {
    let range = |(first, last): &(Number, Number)| (first.get(), last.get());
    ranges.iter().map(range).collect()
}

/// A record in a datagram.
#[derive(Arbitrary, Clone, Debug)]
#[expect(missing_docs, reason = "the fields equal those of the messages")]
pub enum Record {
    /// Log entries, and the head that the owner has signed.
    Push {
        log: Log,
        log_entries: Vec<LogItem>,
        claim: Option<Claim>,
    },
    /// The entries that the sender has.
    Ihave {
        log: Log,
        ranges: Ranges,
        large: bool,
    },
    /// The entries that the sender requests.
    Pull { log: Log, ranges: Ranges },
    /// Root hashes.
    Digest {
        roots: Vec<(u8, u64, bool)>,
        answer: bool,
    },
    /// Asks up to which entry the receiver has a log.
    Ask { log: Log, seq: Number },
    /// The response to `Ask`.
    Reached { log: Log, prefix: Number },
    /// Arbitrary bytes.
    Raw { kind: u8, body: Vec<u8> },
}

impl Record {
    /// Returns the record's type and encoding, for a receiver with the logs `stored`.
    pub fn encode(&self, stored: &[LogView]) -> (u8, Vec<u8>) {
        match self {
            Self::Push {
                log,
                log_entries,
                claim,
            } => {
                let log_entries = wire(*log, log_entries);
                let seal = claim.map(|claim| claim.seal(log.id(), stored, &log_entries, None));
                let mut body = encode(&(log.id(), seal));
                body.extend(encode_all(&log_entries));
                (3, body)
            }
            Self::Ihave {
                log,
                ranges: of,
                large,
            } => (4, encode(&(log.id(), ranges(of), *large))),
            Self::Pull { log, ranges: of } => (5, encode(&(log.id(), ranges(of)))),
            Self::Digest { roots, answer } => {
                let root = |(network, hash, synced): &(u8, u64, bool)| {
                    let network = NETWORKS[usize::from(*network) % NETWORKS.len()];
                    (network, *hash, *synced)
                };
                let roots: Vec<_> = roots.iter().map(root).collect();
                (6, encode(&(roots, *answer)))
            }
            Self::Ask { log, seq } => (7, encode(&(log.id(), seq.get()))),
            Self::Reached { log, prefix } => (8, encode(&(log.id(), prefix.get()))),
            Self::Raw { kind, body } => (*kind, body.clone()),
        }
    }

    /// Returns the maximum number of entries that the record can add.
    pub fn weight(&self) -> usize {
        match self {
            Self::Push { log_entries, .. } => log_entries.len(),
            Self::Raw { body, .. } => body.len(),
            Self::Ihave { .. }
            | Self::Pull { .. }
            | Self::Digest { .. }
            | Self::Ask { .. }
            | Self::Reached { .. } => 0,
        }
    }
}

/// The part of a log that a replica claims to have.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub struct Summary {
    /// The log.
    pub log: Log,
    /// The replica has all entries up to this one.
    pub through: Number,
    /// The floor.
    pub floor: Number,
    /// The position where the previous page ended.
    pub cut: Number,
}

/// A part of the hash tree.
#[derive(Arbitrary, Clone, Debug)]
pub enum Scope {
    /// The complete tree.
    Whole,
    /// Some buckets.
    Buckets(Vec<(u8, u64)>),
}

impl Scope {
    fn encode(&self) -> Vec<u8> {
        match self {
            Self::Whole => encode(&(0u8..64).map(|at| (at, u64::MAX)).collect::<Vec<_>>()),
            Self::Buckets(buckets) => encode(buckets),
        }
    }
}

/// A request on a stream.
#[derive(Arbitrary, Clone, Debug)]
#[expect(missing_docs, reason = "the fields equal those of the messages")]
pub enum Request {
    /// Requests the buckets with different hashes.
    Buckets { network: u8, few: bool },
    /// Requests the parts of buckets with different hashes.
    Parts { network: u8, buckets: Vec<u8> },
    /// Requests missing entries.
    Fetch {
        network: u8,
        scope: Scope,
        from: Option<Log>,
        through: Option<Log>,
        logs: Vec<Summary>,
    },
    /// Requests the member list.
    Members,
    /// Arbitrary bytes.
    Raw(Vec<u8>),
}

impl Request {
    /// Returns the encoding of the request.
    pub fn encode(&self) -> Vec<u8> {
        let about = |network: &u8| {
            let mut bytes = vec![0];
            bytes.extend(encode(&NETWORKS[usize::from(*network) % NETWORKS.len()]));
            bytes
        };
        match self {
            Self::Buckets { network, few } => {
                let mut bytes = about(network);
                let count = if *few { 3 } else { 64 };
                bytes.extend(encode(&(0u32, vec![0u64; count])));
                bytes
            }
            Self::Parts { network, buckets } => {
                let mut bytes = about(network);
                let parts: Vec<_> = buckets.iter().map(|at| (*at, vec![7u64; 64])).collect();
                bytes.extend(encode(&(1u32, parts)));
                bytes
            }
            Self::Fetch {
                network,
                scope,
                from,
                through,
                logs,
            } => {
                let mut bytes = about(network);
                bytes.extend(encode(&2u32));
                bytes.extend(scope.encode());
                bytes.extend(encode(&(
                    from.map(Log::id),
                    through.map(Log::id),
                    logs.len() as u64,
                )));
                for summary in logs {
                    let Summary { log, .. } = summary;
                    let numbers = [summary.through, summary.floor, summary.cut];
                    bytes.extend(encode(&(log.id(), numbers.map(Number::get))));
                }
                bytes
            }
            Self::Members => vec![1],
            Self::Raw(bytes) => bytes.clone(),
        }
    }
}

/// The part of a page about one log.
#[derive(Arbitrary, Clone, Debug)]
pub struct Delta {
    /// The log.
    pub log: Log,
    /// The entries.
    pub log_entries: Vec<LogItem>,
    /// If the page completes the log: the head that the owner has signed, and the remaining entries below the floor.
    pub whole: Option<(Claim, Option<Ranges>)>,
}

impl Delta {
    fn encode(&self, stored: &[LogView]) -> Vec<u8> {
        let log = self.log.id();
        let log_entries = wire(self.log, &self.log_entries);
        let whole = self.whole.as_ref().map(|(claim, kept)| {
            let kept = kept.as_ref().map(ranges);
            let seal = claim.seal(log, stored, &log_entries, kept.as_deref());
            (seal, kept)
        });
        encode(&(log, encode_all(&log_entries), whole))
    }
}

/// A response on a stream.
#[derive(Arbitrary, Clone, Debug)]
#[expect(missing_docs, reason = "the fields equal those of the messages")]
pub enum Reply {
    /// The peer is not attached to the network.
    NotCarried { network: u8 },
    /// The parts that differ.
    Differs { network: u8, scope: Scope },
    /// The missing entries.
    Deltas {
        network: u8,
        synced: bool,
        next: Option<Log>,
        logs: Vec<Delta>,
    },
    /// Arbitrary bytes.
    Raw(Vec<u8>),
}

impl Reply {
    /// Returns the encoding of the response, for a receiver with the logs `stored`.
    pub fn encode(&self, stored: &[LogView]) -> Vec<u8> {
        let of = |network: &u8| {
            let mut bytes = vec![0];
            bytes.extend(encode(&NETWORKS[usize::from(*network) % NETWORKS.len()]));
            bytes
        };
        match self {
            Self::NotCarried { network } => {
                let mut bytes = of(network);
                bytes.extend(encode(&0u32));
                bytes
            }
            Self::Differs { network, scope } => {
                let mut bytes = of(network);
                bytes.extend(encode(&1u32));
                bytes.extend(scope.encode());
                bytes
            }
            Self::Deltas {
                network,
                synced,
                next,
                logs,
            } => {
                let mut bytes = of(network);
                bytes.extend(encode(&(
                    2u32,
                    *synced,
                    next.map(Log::id),
                    logs.len() as u64,
                )));
                bytes.extend(logs.iter().flat_map(|delta| delta.encode(stored)));
                bytes
            }
            Self::Raw(bytes) => bytes.clone(),
        }
    }

    /// Returns the maximum number of entries that the response can add.
    pub fn weight(&self) -> usize {
        match self {
            Self::Deltas { logs, .. } => logs.iter().map(|delta| delta.log_entries.len()).sum(),
            Self::Raw(bytes) => bytes.len(),
            Self::NotCarried { .. } | Self::Differs { .. } => 0,
        }
    }
}
