//! The names of the members, for the log. Most components know only the ids of nodes.

use std::{collections::BTreeMap, sync::PoisonError};

use tracing_mutex::stdsync::Mutex;
use weft_core::{
    model::{Name, NodeId},
    tables::{MEMBERS, NODES, TableRecord},
};
use weft_transport::{Handle, Stopped, TableWatcher};

/// Limit of known names. At the limit, the one with the lowest id is forgotten.
const NAMES_MAX: usize = 16_384;
/// Number of digits of an id.
const ID_DIGITS: usize = 16;

/// Global, like the log. Includes removed members: the last lines about a node follow its removal.
static NAMES: Mutex<BTreeMap<NodeId, Name>> = Mutex::new(BTreeMap::new());

/// Collects the names until the node stops.
pub(super) async fn follow(handle: Handle, has_admissions: bool) -> Result<(), Stopped> {
    if has_admissions {
        collect(handle.watch_table(MEMBERS), |record| record.name).await
    } else {
        collect(handle.watch_table(NODES), |record| record.name).await
    }
}

async fn collect<V: TableRecord>(
    mut members: TableWatcher<NodeId, V>,
    name: fn(V) -> Name,
) -> Result<(), Stopped> {
    loop {
        let rows = members.next().await?.into_rows();
        let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
        names.extend(rows.into_iter().map(|row| (row.key, name(row.record))));
        while names.len() > NAMES_MAX {
            names.pop_first();
        }
    }
}

/// Replaces the ids of known nodes by their names.
pub fn replace_ids(text: &str) -> String {
    let names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let mut replaced = String::new();
    for part in text.split_inclusive(is_separator) {
        let word = part.trim_end_matches(is_separator);
        let node = (word.len() == ID_DIGITS)
            .then(|| word.parse::<NodeId>().ok())
            .flatten();
        let name = node.and_then(|node| names.get(&node));
        replaced.extend([name.map_or(word, Name::as_str), &part[word.len()..]]);
    }
    replaced
}
