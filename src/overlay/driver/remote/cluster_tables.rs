//! The capability `ClusterTables`: the plugin receives tables about the other nodes, with keys as text and values as JSON.

use serde_json::json;
use weft_contract::{ObjectType, TableEvent, TableInterest};
use weft_core::{
    model::{Key, TableName, Value},
    tables::{LABELS, NODES, ROUTES, UNDERLAYS},
};

/// The tables that a plugin can request. The key of each is a node.
const OFFERED: [&str; 4] = [
    NODES.as_str(),
    LABELS.as_str(),
    UNDERLAYS.as_str(),
    ROUTES.as_str(),
];

/// A plugin has requested another table.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a table of the cluster scope: expected {offered}", offered = OFFERED.join(", "))]
pub(super) struct UnknownClusterTable(String);

pub(super) fn read_interests(names: &[String]) -> Result<Vec<TableInterest>, UnknownClusterTable> {
    let interest = |name: &String| {
        let table = TableName::new(name)
            .ok()
            .filter(|_| OFFERED.contains(&name.as_str()));
        Ok(TableInterest {
            table: table.ok_or_else(|| UnknownClusterTable(name.clone()))?,
            object: ObjectType::Opaque,
        })
    };
    names.iter().map(interest).collect()
}

/// Converts an event. Its number is fixed, so an invalid record is not left out: it becomes `null`.
pub(super) fn as_json(event: &TableEvent) -> TableEvent {
    let node = NODES.read_key(event.owner, &event.key).ok();
    let convert = |value: &Value| {
        let record = node.and_then(|_| decode(&event.table, value));
        let text = Value::new(json!(record).to_string().into_bytes())
            .or_else(|_too_long| Value::new(*b"null"));
        text.expect("four bytes are a valid value")
    };
    let key = node.and_then(|node| Key::new(node.to_string().into_bytes()).ok());
    TableEvent {
        key: key.unwrap_or_else(|| event.key.clone()),
        previous: event.previous.as_ref().map(convert),
        value: event.value.as_ref().map(convert),
        ..event.clone()
    }
}

fn decode(table: &TableName, value: &Value) -> Option<serde_json::Value> {
    if NODES.is(table) {
        let node = NODES.read_record(value).ok()?;
        Some(json!({ "Name": node.name, "Version": node.version }))
    } else if LABELS.is(table) {
        Some(json!({ "Labels": LABELS.read_record(value).ok()?.labels }))
    } else if UNDERLAYS.is(table) {
        // The record also has the key of the tunnel probes, which a plugin does not get.
        let underlay = UNDERLAYS.read_record(value).ok()?;
        Some(json!({ "Address": underlay.vtep, "MTU": underlay.mtu }))
    } else {
        Some(json!({ "Prefixes": ROUTES.read_record(value).ok()? }))
    }
}
