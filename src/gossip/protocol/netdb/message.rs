//! Messages between replicas: push, ihave, pull and digest in datagrams; sync requests and responses on streams.

use bincode::{BorrowDecode, Decode, Encode};

use super::logs::{BucketSet, RANGES_MAX, SignedHead, Sums};
use crate::{
    model::{Generation, Hlc, NetworkId, NodeId},
    wire::codec::{self, CodecError},
};

/// The largest valid log entry number: a million writes per second reach it after nine years. Larger numbers are
/// rejected, so sums of valid numbers cannot overflow.
pub(super) const SEQ_MAX: u64 = 1 << 48;

/// Identifies a log: the writes of one owner in one network, for one generation and one attachment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub struct LogId {
    /// The network the entries are in.
    pub network: NetworkId,
    /// The node that writes the log.
    pub owner: NodeId,
    /// The generation of the owner; it increases with each start.
    pub generation: Generation,
    /// The attach epoch of the owner: the number of the log entry that attached it, 0 in the cluster scope.
    pub epoch: u64,
}

/// One log entry, borrowed from a datagram.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, BorrowDecode)]
pub(super) struct LogEntry<'a> {
    /// Its number in the log.
    pub(super) seq: u64,
    /// When its owner wrote it.
    pub(super) written: Hlc,
    /// The entry's table.
    pub(super) table: &'a str,
    /// The entry's key.
    pub(super) key: &'a [u8],
    /// The new value; `None` for a delete.
    pub(super) value: Option<&'a [u8]>,
}

/// The header of a push. Log entries follow it up to the end of the record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct PushHead {
    pub(super) log: LogId,
    /// The signed head of the log. `None` if more log entries follow in the next record.
    pub(super) signed_head: Option<SignedHead>,
}

/// Decodes the log entries that follow a [`PushHead`].
pub(super) fn decode_entries(
    mut rest: &[u8],
) -> impl Iterator<Item = Result<LogEntry<'_>, CodecError>> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        match codec::decode_borrowed::<LogEntry<'_>>(rest) {
            Ok((entry, used)) => {
                rest = &rest[used..];
                Some(Ok(entry))
            }
            Err(error) => {
                rest = &[];
                Some(Err(error))
            }
        }
    })
}

/// Announces log entries that the sender has.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct Ihave {
    pub(super) log: LogId,
    pub(super) ranges: Vec<(u64, u64)>,
    /// The log entries do not fit into a datagram and must be requested on a stream.
    pub(super) large: bool,
}

/// Requests log entries and the signed head of a log. Without ranges, only the signed head is missing.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct Pull {
    pub(super) log: LogId,
    pub(super) ranges: Vec<(u64, u64)>,
}

/// The sender's state of a network that sender and receiver share.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct NetworkRoot {
    pub(super) network: NetworkId,
    /// The sum of the hashes of the logs that the sender shows.
    pub(super) hash: u64,
    /// Whether the initial sync of the sender is complete.
    pub(super) synced: bool,
}

/// The root hashes of all networks that sender and receiver share.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct Digest {
    pub(super) roots: Vec<NetworkRoot>,
    /// Whether this is the response to a digest. A response gets no further response.
    pub(super) answer: bool,
}

/// Asks for the receiver's progress in a log. The response is a [`ProgressReport`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct ProgressQuery {
    pub(super) log: LogId,
    /// The sender's own progress. The receiver may pull missing log entries up to this number from the sender.
    pub(super) seq: u64,
}

/// Reports the sender's progress in a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct ProgressReport {
    pub(super) log: LogId,
    pub(super) prefix: u64,
}

/// The client's state of one log.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct LogSummary {
    pub(super) log: LogId,
    pub(super) through: u64,
    pub(super) floor: u64,
    /// The number up to which earlier pages contained the log entries, if the last page ended within this log.
    pub(super) cut: u64,
}

/// A request on a stream, about one network.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct SyncRequest {
    pub(super) network: NetworkId,
    pub(super) ask: SyncQuery,
}

/// The steps of a sync: find the differences, then fetch the missing log entries.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) enum SyncQuery {
    /// Returns the buckets of the hash tree whose sums differ from these.
    Buckets(Sums),
    /// Returns the parts of these buckets whose sums differ.
    Parts(Vec<(u8, Sums)>),
    /// Returns the log entries that the client lacks.
    Fetch(Fetch),
}

/// A request for the log entries that the client lacks.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct Fetch {
    /// The parts of the hash tree that contain the requested logs.
    pub(super) scope: BucketSet,
    /// The first requested log, if the range starts within the scope.
    pub(super) from: Option<LogId>,
    /// The last requested log, if the range ends within the scope.
    pub(super) through: Option<LogId>,
    /// The client's state of each log. It has no entries of logs that are not listed.
    pub(super) logs: Vec<LogSummary>,
}

/// The answer to a [`SyncRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct SyncResponse {
    pub(super) network: NetworkId,
    pub(super) answer: SyncResult,
}

/// The content of a response.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) enum SyncResult {
    /// The server does not carry the network.
    NotCarried,
    /// The parts of the hash tree that differ.
    Differs(BucketSet),
    /// A page of log entries that the client lacks.
    Deltas(Deltas),
}

/// A page of log entries that the client lacks.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct Deltas {
    /// Whether the initial sync of the server is complete.
    pub(super) synced: bool,
    /// The log with which the next request starts; `None` on the last page.
    pub(super) next: Option<LogId>,
    pub(super) logs: Vec<LogDelta>,
}

/// The log entries of one log that the client lacks.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct LogDelta {
    pub(super) log: LogId,
    /// Encoded [`LogEntry`]s.
    pub(super) entries: Vec<u8>,
    /// `None` if more log entries follow on the next page.
    pub(super) whole: Option<LogCompletion>,
}

/// Completes the missing log entries of a log.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct LogCompletion {
    pub(super) signed_head: SignedHead,
    /// If the client is below the floor: the log entries up to the floor that still exist. The client deletes all
    /// others.
    pub(super) kept: Option<Vec<(u64, u64)>>,
}

/// Returns whether received ranges are valid: few, ascending and not inverted.
pub(super) fn are_valid_ranges(ranges: &[(u64, u64)]) -> bool {
    ranges.len() <= RANGES_MAX
        && ranges
            .iter()
            .all(|range| 0 < range.0 && range.0 <= range.1 && range.1 <= SEQ_MAX)
        && ranges.windows(2).all(|pair| pair[0].1 < pair[1].0)
}

/// Returns the number of the last encoded log entry.
pub(super) fn last_entry(entries: &[u8]) -> Option<u64> {
    let last = decode_entries(entries).last().and_then(Result::ok);
    last.map(|entry| entry.seq)
}

/// Returns whether received ranges are ascending and do not exceed the floor.
pub(super) fn are_valid_below(kept: &[(u64, u64)], floor: u64) -> bool {
    let is_valid = |range: &(u64, u64)| 0 < range.0 && range.0 <= range.1 && range.1 <= floor;
    kept.iter().all(is_valid) && kept.windows(2).all(|pair| pair[0].1 < pair[1].0)
}

/// Returns whether ascending ranges contain a number.
pub(super) fn ranges_contain(ranges: &[(u64, u64)], seq: u64) -> bool {
    let after = ranges.partition_point(|range| range.0 <= seq);
    after > 0 && seq <= ranges[after - 1].1
}
