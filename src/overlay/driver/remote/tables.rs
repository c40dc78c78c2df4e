//! The table-driver protocol, `weft.TableDriver/1.0`: tables, entries and events.
//!
//! It is described for authors of plugins in `docs/reference/drivers.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use weft_contract::{
    Decoded, EventBatch, ObjectType, Position, Progress, TableEvent, TableInterest,
};
use weft_core::model::{EndpointId, Key, TableEntry, TableName, Value};

use super::{
    message::{
        DecodeReply, DecodeTableEntry, EntryReply, EventNotify, EventRecord, EventReply,
        NetworkReply, TableReply, network_id,
    },
    reply_error::ReplyError,
};

/// Maximum number of tables of a network that a driver can receive.
const TABLES_MAX: usize = 64;
/// Maximum number of entries of a join.
const ENTRIES_MAX: usize = 1024;
/// Longest pause that a driver can request. With a longer one, its entries would be too old.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The response of a plugin to CreateNetwork.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Interests {
    pub(super) tables: Vec<TableInterest>,
    pub(super) position: Option<Position>,
}

pub(super) fn read_interests(reply: NetworkReply) -> Result<Interests, ReplyError> {
    if reply.tables.len() > TABLES_MAX {
        let count = reply.tables.len();
        return Err(ReplyError::TooMany(count, "tables", TABLES_MAX));
    }
    let tables = reply.tables.iter().map(read_table);
    let position = match reply.position {
        Some(at) => {
            let stream = u64::from_str_radix(&at.stream, 16);
            let stream = stream
                .map_err(|error| ReplyError::field(format!("stream {:?}", at.stream), error))?;
            let revision = at.revision;
            Some(Position { stream, revision })
        }
        None => None,
    };
    Ok(Interests {
        tables: tables.collect::<Result<_, _>>()?,
        position,
    })
}

fn read_table(reply: &TableReply) -> Result<TableInterest, ReplyError> {
    let table = TableName::new(&reply.name);
    let table =
        table.map_err(|error| ReplyError::field(format!("table {:?}", reply.name), error))?;
    let object = ObjectType::try_from(reply.object_type);
    let object = object.map_err(|error| ReplyError::field(format!("table {table}"), error))?;
    Ok(TableInterest { table, object })
}

pub(super) fn read_entries(replies: &[EntryReply]) -> Result<Vec<TableEntry>, ReplyError> {
    if replies.len() > ENTRIES_MAX {
        let count = replies.len();
        return Err(ReplyError::TooMany(count, "table entries", ENTRIES_MAX));
    }
    let mut places = BTreeSet::new();
    let mut entries = Vec::new();
    for reply in replies {
        let entry = read_entry(reply)?;
        if !places.insert((entry.table.clone(), entry.key.clone())) {
            return Err(ReplyError::RepeatedKey(entry.table, reply.key.clone()));
        }
        entries.push(entry);
    }
    Ok(entries)
}

fn read_entry(reply: &EntryReply) -> Result<TableEntry, ReplyError> {
    let table = TableName::new(&reply.table_name);
    let table =
        table.map_err(|error| ReplyError::field(format!("table {:?}", reply.table_name), error))?;
    let decoded = |what: &str, text: &str| {
        let bytes = BASE64.decode(text);
        bytes.map_err(|error| {
            ReplyError::field(
                format!("{what} {text:?} of table {table} is not valid base64"),
                error,
            )
        })
    };
    let key = Key::new(decoded("key", &reply.key)?);
    let key = key.map_err(|error| ReplyError::field(format!("a key of table {table}"), error))?;
    let value = Value::new(decoded("value", &reply.value)?);
    let value =
        value.map_err(|error| ReplyError::field(format!("a value of table {table}"), error))?;
    Ok(TableEntry { table, key, value })
}

pub(super) fn event_notify_request(batch: &EventBatch<'_>) -> EventNotify {
    let numbered = (batch.after.revision + 1..).zip(batch.events);
    EventNotify {
        network: network_id(batch.network),
        stream: format!("{:016x}", batch.after.stream),
        after: batch.after.revision,
        events: numbered
            .map(|(number, change)| event(number, change))
            .collect(),
    }
}

fn event(revision: u64, change: &TableEvent) -> EventRecord {
    let text = |value: &Option<Value>| Some(BASE64.encode(value.as_ref()?.as_bytes()));
    EventRecord {
        revision,
        kind: match (&change.previous, &change.value) {
            (None, Some(_)) => 1,
            (Some(_), Some(_)) => 2,
            (_, None) => 3,
        },
        table_name: change.table.to_string(),
        key: BASE64.encode(change.key.as_bytes()),
        value: text(&change.value),
        previous: text(&change.previous),
        owner: change.owner.to_string(),
    }
}

/// Returns the progress in a response. Without a revision, the complete batch was processed.
pub(super) fn read_progress(
    reply: &EventReply,
    batch: &EventBatch<'_>,
) -> Result<Progress, ReplyError> {
    let last = batch.last();
    let through = reply.revision.unwrap_or(last);
    if through > last {
        return Err(ReplyError::RevisionAhead(through, last));
    }
    let pause = reply.retry_after_ms.map(Duration::from_millis);
    Ok(Progress {
        through,
        pause: pause.map(|pause| pause.min(PAUSE_MAX)),
    })
}

pub(super) fn decode_request(entry: &TableEntry) -> DecodeTableEntry {
    DecodeTableEntry {
        table_name: entry.table.to_string(),
        key: BASE64.encode(entry.key.as_bytes()),
        value: BASE64.encode(entry.value.as_bytes()),
    }
}

/// Returns the decoded entry, or `None` if the response is empty.
pub(super) fn read_decoded(reply: DecodeReply) -> Result<Option<Decoded>, ReplyError> {
    let says: BTreeMap<String, String> = reply.info;
    let endpoint = match reply.endpoint.as_str() {
        "" => None,
        text => Some(read_endpoint(text).ok_or_else(|| ReplyError::EndpointId(text.to_owned()))?),
    };
    Ok((endpoint.is_some() || !says.is_empty()).then_some(Decoded { endpoint, says }))
}

/// Decodes an endpoint id from a plugin: 32 hexadecimal digits, repeated.
fn read_endpoint(text: &str) -> Option<EndpointId> {
    let (first, second) = text.split_at_checked(32)?;
    let id = u128::from_str_radix(first, 16).ok()?;
    (first == second).then_some(EndpointId(id))
}
