//! Requests for tables, and their limits.

use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

use weft_protocol::{
    model::{Key, LimitError, TableName, Value},
    netdb::PutMode,
};

use crate::AgentError;

/// Limit of the entries in a request; a larger one is refused. The event loop writes them in one turn.
pub(crate) const BATCH_MAX: usize = 1_000;
/// The same for the bytes of their keys and values.
pub(super) const BATCH_BYTES_MAX: usize = 1 << 20;
const TTL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_hours(365 * 24);

/// The condition of a put, and what ends its entries.
#[derive(Clone, Debug, Default)]
pub struct PutOptions {
    pub mode: PutMode,
    /// Takes the keys from any owner, whatever the mode.
    pub is_claim: bool,
    pub ttl: Option<Duration>,
    /// The name or the id of a joined endpoint of this node.
    pub endpoint: Option<String>,
}

impl PutOptions {
    /// Returns `None` for a claim, which requires nothing of the visible entry.
    pub(super) fn condition(&self) -> Option<PutMode> {
        (!self.is_claim).then_some(self.mode)
    }
}

/// A part of a table, in the order of the keys.
#[derive(Clone, Debug, Default)]
pub struct KeyRange {
    pub prefix: Vec<u8>,
    pub after: Option<Key>,
    pub limit: Option<usize>,
}

/// A change of one table.
pub(super) enum TableOperation {
    /// Each key occurs once.
    Put(Vec<(Key, Value)>, PutOptions),
    Remove(Key),
}

impl TableOperation {
    /// Checks the limits. Of several values for a key, the last one counts.
    pub(super) fn put(
        mut entries: Vec<(Key, Value)>,
        options: PutOptions,
    ) -> Result<Self, AgentError> {
        for (len, limit, unit) in [
            (entries.len(), BATCH_MAX, "entries"),
            (bytes_of(&entries), BATCH_BYTES_MAX, "bytes"),
        ] {
            if len > limit {
                return Err(AgentError::Named {
                    text: format!(
                        "a request with {len} {unit} is too large: at most {limit} are allowed; no entry was written"
                    ),
                    error: Box::new(
                        LimitError::TooLarge {
                            what: "a request",
                            len,
                            limit,
                        }
                        .into(),
                    ),
                });
            }
        }
        if options.ttl.is_some_and(|ttl| !TTL_RANGE.contains(&ttl)) {
            return Err(AgentError::Named {
                text: "a TTL must be between 1 ms and 365 days; omit it for an entry that does not expire".to_owned(),
                error: Box::new(LimitError::Empty { what: "a TTL" }.into()),
            });
        }
        let mut seen = BTreeSet::new();
        entries.reverse();
        entries.retain(|(key, _)| seen.insert(key.clone()));
        entries.reverse();
        Ok(Self::Put(entries, options))
    }

    pub(super) fn keys(&self, table: &TableName) -> Vec<(TableName, Key)> {
        match self {
            Self::Put(entries, _) => entries
                .iter()
                .map(|(key, _)| (table.clone(), key.clone()))
                .collect(),
            Self::Remove(key) => vec![(table.clone(), key.clone())],
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Put(entries, _) => bytes_of(entries),
            Self::Remove(key) => key.as_bytes().len(),
        }
    }

    pub(super) fn is_claim(&self) -> bool {
        matches!(self, Self::Put(_, options) if options.is_claim)
    }

    /// Returns whether its effect depends on this node's previous write of its keys.
    pub(super) fn is_conditional(&self) -> bool {
        match self {
            Self::Put(_, options) => options.mode != PutMode::Upsert || options.ttl.is_some(),
            Self::Remove(_) => true,
        }
    }
}

fn bytes_of(entries: &[(Key, Value)]) -> usize {
    entries
        .iter()
        .map(|(key, value)| key.as_bytes().len() + value.as_bytes().len())
        .sum()
}
