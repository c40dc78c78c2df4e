//! The entries of this node as it keeps them for its next start.

use std::ops::Range;

use bincode::{Decode, Encode};

use crate::model::{EndpointId, Hlc, Key, TableName, UnixMillis, Value};

/// What ends an entry, apart from its deletion. Its encoding is part of the data format.
#[doc(hidden)]
#[derive(Clone, Default, PartialEq, Eq, Debug, Encode, Decode)]
pub struct EntryLifetime {
    /// The leave of this endpoint.
    pub endpoint: Option<EndpointId>,
    /// From the last write to the expiry.
    pub period: Option<Range<UnixMillis>>,
}

/// The content of an entry.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredValue {
    pub value: Value,
    pub written: Hlc,
    pub lifetime: EntryLifetime,
    /// Whether a later entry of another node ends it.
    pub is_claim: bool,
}

/// The new content of a key; `None` removes it.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryWrite {
    pub table: TableName,
    pub key: Key,
    pub content: Option<StoredValue>,
}
