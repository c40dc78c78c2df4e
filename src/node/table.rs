//! Tables and their entries.

use std::{borrow::Cow, fmt, time::Duration};

use weft_controller::{ControllerError, KeyRange, PutOptions};
use weft_core::{
    model::{Key, NodeId, TableName, Value, printable},
    netdb::{EntryView, PutMode},
};

use crate::{Change, Error, Network, Watch, table_watch};

/// Keys and values that all nodes replicate. A node reads its own copy, and changes only its own entries. Clones are cheap.
///
/// A key has 1 to 256 bytes, and a value up to 64 KiB. A write returns when it is in the data directory, if there is one, and before
/// [other nodes have it](Self::replicated).
#[derive(Clone, Debug)]
#[must_use]
pub struct Table {
    network: Network,
    name: TableName,
    options: PutOptions,
}

/// A key with its value and its owner. It is displayed as `key = value`. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    pub(crate) key: Key,
    pub(crate) value: Value,
    pub(crate) owner: NodeId,
}

impl Table {
    pub(crate) fn new(network: Network, name: TableName) -> Self {
        Self {
            network,
            name,
            options: PutOptions::default(),
        }
    }

    /// Returns the same table, for entries that are removed unless they are written again within `ttl`. A renewal with the same value
    /// causes no gossip and no change.
    pub fn with_ttl(&self, ttl: Duration) -> Self {
        let mut table = self.clone();
        table.options.ttl = Some(ttl);
        table
    }

    /// Returns the same table, for entries that are removed when this [joined](Network::join) endpoint leaves.
    pub fn with_endpoint(&self, endpoint: &str) -> Self {
        let mut table = self.clone();
        table.options.endpoint = Some(endpoint.to_owned());
        table
    }

    /// Creates or replaces an entry. Fails with [`NotOwner`](crate::ErrorKind::NotOwner) while another live node has the key.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.put_all([(key, value)]).await
    }

    /// As [`Self::put`] for up to 1,000 entries and 1 MiB. It writes all or none; other nodes may receive them in parts.
    pub async fn put_all(
        &self,
        entries: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<(), Error> {
        let mut checked = Vec::new();
        for (key, value) in entries {
            checked.push((Key::new(key)?, Value::new(value)?));
        }
        self.write(checked, PutMode::Upsert).await
    }

    /// As [`Self::put`], but fails if this node shows the key. This is no lock: it can succeed on several nodes at once.
    pub async fn create(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        self.write(vec![(Key::new(key)?, Value::new(value)?)], PutMode::Create)
            .await
    }

    /// As [`Self::put`], but fails if the key has no entry, as after its expiry.
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        self.write(vec![(Key::new(key)?, Value::new(value)?)], PutMode::Update)
            .await
    }

    async fn write(&self, entries: Vec<(Key, Value)>, mode: PutMode) -> Result<(), Error> {
        let table = self.name.clone();
        let options = PutOptions {
            mode,
            ..self.options.clone()
        };
        self.network
            .call(async |api, network| {
                Ok(api
                    .controller()
                    .tables
                    .put_all(&network, table, entries, options)
                    .await?)
            })
            .await
    }

    /// Removes an entry of this node. Returns `false` if the key has no entry.
    pub async fn remove(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let table = self.name.clone();
        let key = Key::new(key)?;
        let removed = self.network.call(async |api, network| {
            optional(api.controller().tables.remove(&network, table, key).await)
        });
        Ok(removed.await?.is_some())
    }

    /// Waits until all other live nodes, and at least `min_nodes`, have this node's writes. Returns their number. See
    /// [`Network::replicated`], which it calls for the network of this table.
    pub async fn replicated(&self, min_nodes: usize, limit: Duration) -> Result<usize, Error> {
        self.network.replicated(min_nodes, limit).await
    }

    /// Returns the entry of a key. Like all reads, it first waits until a new node has the entries of the others.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>, Error> {
        let table = self.name.clone();
        let key = Key::new(key)?;
        let found = self.network.call(async |api, network| {
            optional(api.controller().tables.get(&network, table, key).await)
        });
        Ok(found.await?.map(Entry::of))
    }

    /// Lists the entries with a key prefix, ordered by key. The prefix `""` selects all.
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<Entry>, Error> {
        self.page(prefix, None, usize::MAX).await
    }

    /// As [`Self::list`], but only the first `limit` entries after a key. A page with fewer is the last one.
    pub async fn page(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Entry>, Error> {
        let table = self.name.clone();
        let after = after
            .filter(|key| !key.is_empty())
            .map(Key::new)
            .transpose()?;
        let range = KeyRange {
            prefix: prefix.as_ref().to_vec(),
            after,
            limit: Some(limit),
        };
        let listed = self.network.call(async |api, network| {
            Ok(api
                .controller()
                .tables
                .entries_in(&network, table, range)
                .await?)
        });
        Ok(listed.await?.into_iter().map(Entry::of).collect())
    }

    /// Watches the table: its entries, [`Change::Synced`], and then their changes.
    pub fn watch(&self) -> Watch<Change> {
        self.watch_prefix("")
    }

    /// Watches the keys with a prefix.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch<Change> {
        let Network { runtime, name } = &self.network;
        Watch::start(runtime, |runtime, sender| {
            table_watch::follow(
                runtime,
                name.clone(),
                self.name.clone(),
                prefix.as_ref().to_vec(),
                sender,
            )
        })
    }
}

fn optional<T>(result: Result<T, ControllerError>) -> Result<Option<T>, Error> {
    match result {
        Err(ControllerError::NoSuchEntry) => Ok(None),
        result => Ok(Some(result?)),
    }
}

impl Entry {
    pub(crate) fn of(
        EntryView {
            key, value, owner, ..
        }: EntryView,
    ) -> Self {
        Self { key, value, owner }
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
