//! The signed heads that a malicious peer sends for a log. The signature is always valid, as if the owner itself were
//! malicious.

use std::collections::BTreeMap;

use arbitrary::Arbitrary;
use weft::core::{
    netdb::{LogId, LogView},
    wire::signature::{Hash, Signature, Signer, Unsigned, hash},
};

use crate::message::{LogEntry, Number, encode};

/// The number of branches of a page in the hash tree of a log, as a power of two.
const PAGE_BITS: u32 = 6;

/// A claim about the head of a log.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub enum Claim {
    /// The correct head after the sent entries are applied, with this floor.
    Valid(Number),
    /// Arbitrary position, floor and number of entries.
    Any([Number; 3]),
}

/// Position and floor of a log, and the number and hash of its entries.
type State = (u64, u64, u64, Hash);

impl Claim {
    /// Returns the signed claim for a node that has `stored` and receives `log_entries`. Below the floor only the entries in
    /// `kept` remain.
    pub(crate) fn seal(
        self,
        log: LogId,
        stored: &[LogView],
        log_entries: &[LogEntry],
        kept: Option<&[(u64, u64)]>,
    ) -> (State, Signature) {
        let state = match self {
            Self::Valid(floor) => {
                let stored = stored.iter().find(|view| view.log == log);
                state_after(stored, log_entries, (floor.get(), kept))
            }
            Self::Any([through, floor, log_entries]) => {
                (through.get(), floor.get(), log_entries.get(), [7; 16])
            }
        };
        let message = encode(&("weft log", log, state));
        let signature = Unsigned.sign(log.owner, &message);
        (
            state,
            signature.expect("the test signer signs for every node"),
        )
    }
}

fn state_after(
    stored: Option<&LogView>,
    log_entries: &[LogEntry],
    (floor, kept): (u64, Option<&[(u64, u64)]>),
) -> State {
    let is_live = |seq| {
        let is_kept = |kept: &[(u64, u64)]| {
            kept.iter()
                .any(|(first, last)| (*first..=*last).contains(&seq))
        };
        seq > floor || kept.is_none_or(is_kept)
    };
    let stored_log_entries = stored.into_iter().flat_map(|view| &view.entries);
    let stored_log_entries = stored_log_entries
        .filter(|log_entry| is_live(log_entry.seq))
        .map(|log_entry| LogEntry {
            seq: log_entry.seq,
            written: log_entry.written,
            table: log_entry.table.as_str().into(),
            key: log_entry.key.as_bytes().into(),
            value: log_entry
                .value
                .as_ref()
                .map(|value| value.as_bytes().into()),
        });
    let mut newest = BTreeMap::new();
    let mut all: Vec<LogEntry> = stored_log_entries
        .chain(log_entries.iter().cloned())
        .collect();
    all.sort_by_key(|log_entry| log_entry.seq);
    let through = all.last().map_or(0, |log_entry| log_entry.seq);
    for log_entry in all {
        newest.insert((log_entry.table.clone(), log_entry.key.clone()), log_entry);
    }
    let live = newest.into_values();
    let live = live.filter(|log_entry| log_entry.value.is_some() || log_entry.seq > floor);
    let hashes: BTreeMap<u64, Hash> = live
        .map(|log_entry| (log_entry.seq, hash(&encode(&log_entry))))
        .collect();
    let through = through.max(stored.map_or(0, |view| view.through));
    (through, floor, hashes.len() as u64, root(hashes))
}

/// Returns the root hash of a log's entries. In this tree a page with one branch is replaced by that branch.
fn root(hashes: BTreeMap<u64, Hash>) -> Hash {
    let mut level: Vec<(u64, Hash)> = hashes.into_iter().collect();
    while level.len() > 1 {
        let pages = level.chunk_by(|a, b| a.0 >> PAGE_BITS == b.0 >> PAGE_BITS);
        let pages = pages.map(|page| match page {
            [(at, only)] => (at >> PAGE_BITS, *only),
            _ => {
                let mut bytes = vec![u8::MAX];
                page.iter().for_each(|(_, hash)| bytes.extend(hash));
                (page[0].0 >> PAGE_BITS, hash(&bytes))
            }
        });
        level = pages.collect();
    }
    level.first().map_or_else(Hash::default, |(_, hash)| *hash)
}
