//! An entry of a table.

use std::{
    borrow::Cow,
    collections::{
        BTreeMap,
        btree_map::Entry::{Occupied, Vacant},
    },
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::task::coop::consume_budget;
use weft_agent::RunningNode;
use weft_protocol::{
    model::{Hlc, Key, Name, NodeId, Value, printable},
    netdb::{EntryView, RemovalReason},
};
use weft_transport::Stopped;

/// A key with its value and its owner. It is displayed as `key = value`. Clones share the bytes.
///
/// Two entries are equal if they have the same key, value and owner.
///
/// ```no_run
/// # async fn example(node: weft_gossip::Node) -> Result<(), weft_gossip::Error> {
/// if let Some(entry) = node.table("shards")?.get("7").await? {
///     println!("{} has it: {}", entry.owner(), entry.value_text());
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Eq)]
pub struct Entry {
    pub(crate) key: Key,
    pub(crate) value: Value,
    pub(crate) owner: NodeId,
    pub(crate) owner_name: Option<Name>,
    pub(crate) written: Hlc,
    pub(crate) removal_cause: Option<RemovalCause>,
}

/// Why an entry was [removed](crate::Change::Removed).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum RemovalCause {
    /// Its owner has deleted it, its TTL has passed, or its endpoint has left.
    Removed,
    /// Its owner has left the cluster or the network.
    OwnerLeft,
    /// Its owner has failed or is unreachable. The entry returns if the owner does.
    OwnerDown,
    /// This node no longer has the network, as after its removal.
    Detached,
    /// The watch has missed the removal, because its reader was too slow or the node has started again.
    Unknown,
}

impl RemovalCause {
    pub(crate) fn of(reason: RemovalReason) -> Self {
        match reason {
            RemovalReason::Removed => Self::Removed,
            RemovalReason::OwnerLeft => Self::OwnerLeft,
            RemovalReason::OwnerDown => Self::OwnerDown,
            RemovalReason::Detached => Self::Detached,
        }
    }
}

impl Entry {
    /// Adds the names of their owners to entries.
    pub(crate) async fn named(
        node: &RunningNode,
        views: Vec<EntryView>,
    ) -> Result<Vec<Self>, Stopped> {
        let mut names = BTreeMap::new();
        let mut entries = Vec::with_capacity(views.len());
        for EntryView {
            key,
            value,
            owner,
            written,
            ..
        } in views
        {
            let name = match names.entry(owner) {
                Occupied(known) => known.into_mut(),
                Vacant(unknown) => unknown.insert(node.members.owner_name(owner).await?),
            };
            entries.push(Self {
                key,
                value,
                owner,
                owner_name: name.clone(),
                written,
                removal_cause: None,
            });
            // Lets the other tasks of the node run.
            consume_budget().await;
        }
        Ok(entries)
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        self.key.as_bytes()
    }

    /// Returns the value.
    pub fn value(&self) -> &[u8] {
        self.value.as_bytes()
    }

    /// Returns the key as text, with U+FFFD for bytes that are not UTF-8.
    pub fn key_text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.key())
    }

    /// Returns the value in the same way.
    pub fn value_text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.value())
    }

    /// Returns the node that wrote it.
    pub fn owner(&self) -> NodeId {
        self.owner
    }

    /// Returns the name of that node. It is `None` if the name has not arrived within a second after that node has come up.
    pub fn owner_name(&self) -> Option<&str> {
        self.owner_name.as_ref().map(Name::as_str)
    }

    /// Returns when it was written, by the clock of its owner, in whole milliseconds. The renewal of a TTL and the update of a
    /// claim do not change it.
    pub fn written(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.written.wall().0)
    }

    /// Returns the cause for the entry of a [`Change::Removed`](crate::Change::Removed), and otherwise `None`.
    pub fn removal_cause(&self) -> Option<RemovalCause> {
        self.removal_cause
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        (&self.key, &self.value, self.owner) == (&other.key, &other.value, other.owner)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} = {}",
            printable(&self.key_text()),
            printable(&self.value_text())
        )
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry")
            .field("key", &self.key_text())
            .field("value", &self.value_text())
            .field("owner", &self.owner)
            .finish()
    }
}
