//! Hashes of visible entries, with which an operator compares the copies of nodes.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};

use super::EntryView;
use crate::{
    model::{NetworkId, TableName, inserted, printable},
    wire::codec,
};

/// A table of a network.
pub type TableId = (NetworkId, TableName);
/// The hash of the owner and the value of each entry, by its key as text.
pub type EntryHashes = BTreeMap<String, u64>;

/// Returns the digest of each table.
pub fn digests(entries: &[EntryView]) -> Vec<(TableId, u64)> {
    let mut tables = BTreeMap::<TableId, u64>::new();
    for entry in entries {
        let sum = tables.entry((entry.network, entry.table.clone()));
        let sum = sum.or_default();
        *sum = sum.wrapping_add(hash(entry));
    }
    tables.into_iter().collect()
}

/// Returns the hashes of the entries of one table.
pub fn hashes(entries: &[EntryView]) -> EntryHashes {
    let key = |entry: &EntryView| match str::from_utf8(entry.key.as_bytes()) {
        Ok(text) if printable(text) == text => text.to_owned(),
        Ok(_) | Err(_) => (entry.key.as_bytes().iter())
            .map(|byte| format!("{byte:02x}"))
            .collect(),
    };
    inserted(entries.iter().map(|it| (key(it), hash(it))))
}

fn hash(entry: &EntryView) -> u64 {
    let hashed = digest(
        &SHA256,
        &codec::encode(&(&entry.key, entry.owner, &entry.value)),
    );
    let start = hashed.as_ref().first_chunk().copied();
    u64::from_be_bytes(start.unwrap_or_default())
}
