//! The journal of the entries that can become [stale](weft_core::stale), in the runtime directory.
//!
//! A node that restarts while the daemon of another host is away cannot receive that host's entries. It reads them from this file.
//! The file is a cache: after any error, the node starts without it.
//!
//! Format: [`FORMAT`] and the id of the node, then one [`JournalRecord`] for each change, in the encoding of [`codec`].

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{fs, io::AsyncWriteExt, time::sleep};
use weft_core::{
    model::{Key, NetworkId, NodeId, TableEntry, TableName, Value},
    stale::{CheckedTables, EarlierEntry, is_kept},
    watch::{EntryScope, WatchFilter},
    wire::codec,
};
use weft_transport::{ChangeReader, Handle, RetryLog, Stopped};

const FORMAT: u8 = 1;
/// Pause after a write, so that a series of changes shares one, and after an error.
const PAUSE: Duration = Duration::from_millis(20);
const RETRY: Duration = Duration::from_secs(10);
/// The file is written again when it has twice its first size and this many bytes more.
const GROWTH_MIN: usize = 1 << 20;

/// An entry with its owner; without a value if it was removed.
type JournalRecord = (NetworkId, TableName, Key, NodeId, Option<Value>);

/// The journal of one node.
#[derive(Clone)]
pub(super) struct EntryJournal {
    path: PathBuf,
}

impl EntryJournal {
    /// Names the journal of the daemon with this control socket.
    pub(super) fn next_to(socket: &Path) -> Self {
        let path = socket.with_file_name("entries");
        Self { path }
    }

    /// Returns the entries that the previous run of a node has written.
    pub(super) async fn read(&self, node: NodeId) -> Vec<EarlierEntry> {
        let bytes = fs::read(&self.path).await.unwrap_or_default();
        let mut rest = bytes.strip_prefix(&*header(node)).unwrap_or_default();
        let mut entries = BTreeMap::new();
        // The last record may be incomplete.
        while let Ok((record, used)) = codec::decode_prefix::<JournalRecord>(rest) {
            let (network, table, key, owner, value) = record;
            entries.insert((network, table, key), (owner, value));
            rest = &rest[used..];
        }
        let entries = entries
            .into_iter()
            .filter_map(|((network, table, key), (owner, value))| {
                let value = value?;
                Some((network, owner, TableEntry { table, key, value }))
            });
        entries.collect()
    }

    /// Removes the file, if it exists.
    pub(super) async fn remove(&self) {
        let _missing = fs::remove_file(&self.path).await;
    }

    /// Writes the changes from the first endpoint of the node on, until it stops.
    pub(super) async fn run(self, handle: Handle, node: NodeId) -> Result<Infallible, Stopped> {
        handle.until_stale_entries_used().await?;
        let (handle, log) = (handle.in_scope(EntryScope::WithStale), RetryLog::default());
        loop {
            let Err(error) = self.write(&handle, node).await else {
                continue;
            };
            let error = match error.downcast::<Stopped>() {
                Ok(stopped) => return Err(stopped),
                Err(error) => error,
            };
            if log.is_new(&error) {
                tracing::warn!(path = %self.path.display(), %error, "cannot write the journal of entries: after a restart, this node disconnects members that are away");
            }
            self.remove().await;
            sleep(RETRY).await;
        }
    }

    /// Replaces the file, then appends changes until it must be replaced again: it is too large, or other tables can become stale.
    async fn write(&self, handle: &Handle, node: NodeId) -> io::Result<()> {
        let (checked, version) = handle.checked_tables().await.map_err(io::Error::other)?;
        let append = |bytes: &mut Vec<u8>, record: &JournalRecord| append(bytes, record, &checked);
        let listed = handle.list_filtered(WatchFilter::default()).await;
        let (entries, revision) = listed.map_err(io::Error::other)?;
        let mut bytes = header(node);
        for it in entries {
            append(
                &mut bytes,
                &(it.network, it.table, it.key, it.owner, Some(it.value)),
            );
        }
        let (new, mut options) = (self.path.with_extension("new"), fs::OpenOptions::new());
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(&new).await?;
        file.write_all(&bytes).await?;
        file.flush().await?;
        fs::rename(&new, &self.path).await?;

        let mut space = bytes.len() + GROWTH_MIN;
        let mut reader = ChangeReader::new(handle.clone(), WatchFilter::default(), revision);
        while space > 0 {
            let read = tokio::select! {
                read = reader.next() => read.map_err(io::Error::other)?,
                changed = handle.until_checked_tables_changed(version) => return changed.map_err(io::Error::other),
            };
            let Ok(read) = read else {
                break;
            };
            bytes = Vec::new();
            for it in read.batch.changes.into_iter().map(|revised| revised.change) {
                append(
                    &mut bytes,
                    &(it.network, it.table, it.key, it.owner, it.value),
                );
            }
            if !bytes.is_empty() {
                file.write_all(&bytes).await?;
                file.flush().await?;
                space = space.saturating_sub(bytes.len());
            }
            if read.batch.next >= *handle.revision().borrow() {
                sleep(PAUSE).await;
            }
        }
        Ok(())
    }
}

fn header(node: NodeId) -> Vec<u8> {
    codec::encode(&(FORMAT, node))
}

fn append(bytes: &mut Vec<u8>, record: &JournalRecord, checked: &CheckedTables) {
    let (network, table, ..) = record;
    let is_of_driver = checked
        .get(network)
        .is_some_and(|tables| tables.contains(table));
    if is_of_driver || is_kept(*network, table) {
        codec::encode_into(record, bytes);
    }
}

#[cfg(test)]
mod tests {
    use weft_core::tables::ENDPOINTS;

    use super::*;

    #[tokio::test]
    async fn complete_records_of_the_same_node_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let journal = EntryJournal::next_to(&directory.path().join("weft.sock"));
        let mut bytes = header(NodeId(1));
        for (key, value) in [
            ("a", Some("1")),
            ("b", Some("2")),
            ("a", None),
            ("c", Some("3")),
        ] {
            let (key, value) = (
                Key::new(key.as_bytes()).unwrap(),
                value.map(|it| Value::new(it.as_bytes()).unwrap()),
            );
            append(
                &mut bytes,
                &(NetworkId(1), ENDPOINTS.name(), key, NodeId(2), value),
                &CheckedTables::new(),
            );
        }
        bytes.pop();
        std::fs::write(&journal.path, bytes).unwrap();

        let (own, of_other) = (journal.read(NodeId(1)).await, journal.read(NodeId(3)).await);

        let keys: Vec<_> = own.iter().map(|(.., entry)| entry.key.as_bytes()).collect();
        assert_eq!((keys, of_other), (vec![&b"b"[..]], vec![]));
    }
}
