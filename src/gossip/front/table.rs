//! A table, and its operations.

use std::{fmt, sync::Arc, time::Duration};

use weft_agent::{
    AgentError,
    tables::{KeyRange, LaggingMember, PutOptions},
};
use weft_protocol::{
    fault::list,
    model::{Key, TableName, Value},
    netdb::PutMode,
};
use weft_transport::MemberView;

use crate::{
    Change, Entry, Error, ErrorKind, Watch,
    runtime::{Call, NodeRuntime},
    table_watch,
};

/// Longer time limits are shortened to this.
const WAIT_MAX: Duration = Duration::from_hours(24);

/// Keys and values that all nodes replicate. A node reads its own copy, and changes only its own entries. Clones are cheap.
///
/// A key has 1 to 256 bytes, and a value up to 64 KiB. A write returns when it is in the data directory, if there is one, and before
/// [other nodes have it](Self::replicated).
///
/// ```no_run
/// # async fn example(node: weft_gossip::Node) -> Result<(), weft_gossip::Error> {
/// use std::time::Duration;
///
/// let services = node.table("services")?.with_ttl(Duration::from_secs(30));
/// services.put(format!("web/{}", node.name()), "10.0.0.7:80").await?;
/// for entry in services.list("web/").await? {
///     println!("{entry}");
/// }
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Each operation fails with [`ErrorKind::Stopped`] after the end of the node, and with [`ErrorKind::Unavailable`] if it has been
/// starting again for 10 s. The methods name their other errors.
#[derive(Clone)]
#[must_use]
pub struct Table {
    runtime: NodeRuntime,
    network: Arc<str>,
    name: TableName,
    options: PutOptions,
}

impl Table {
    #[doc(hidden)]
    pub fn new(runtime: &NodeRuntime, network: &str, name: &str) -> Result<Self, Error> {
        Ok(Self {
            runtime: runtime.clone(),
            network: network.into(),
            name: TableName::new(name)?,
            options: PutOptions::default(),
        })
    }

    /// Returns the same table, for entries that are removed unless they are written again within `ttl`. A renewal with the same value
    /// causes no gossip and no change.
    pub fn with_ttl(&self, ttl: Duration) -> Self {
        let mut table = self.clone();
        table.options.ttl = Some(ttl);
        table
    }

    /// Returns the same table, for entries that are removed when this joined endpoint leaves. Only the networks of `weft-node`
    /// have endpoints.
    pub fn with_endpoint(&self, endpoint: &str) -> Self {
        let mut table = self.clone();
        table.options.endpoint = Some(endpoint.to_owned());
        table
    }

    /// Creates or replaces an entry.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotOwner`] while another live node has the key. A [claim](Self::claim) takes it.
    /// - [`ErrorKind::TooLarge`] for a key or a value above its limit.
    /// - [`ErrorKind::Invalid`] for an empty key, a reserved table, or a TTL outside 1 ms to 365 days.
    /// - [`ErrorKind::Unavailable`] at the limit of tables or entries.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.put_all([(key, value)]).await
    }

    /// As [`Self::put`] for up to 1,000 entries and 1 MiB. It writes all or none; other nodes may receive them in parts.
    ///
    /// # Errors
    ///
    /// As [`Self::put`]. The text names the first refused key.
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
    ///
    /// # Errors
    ///
    /// As [`Self::put`] and [`Self::get`], and [`ErrorKind::AlreadyExists`].
    pub async fn create(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        self.write(vec![(Key::new(key)?, Value::new(value)?)], PutMode::Create)
            .await
    }

    /// As [`Self::put`], but fails if the key has no entry, as after its expiry.
    ///
    /// # Errors
    ///
    /// As [`Self::put`] and [`Self::get`], and [`ErrorKind::NotFound`]. For a [claim](Self::claim), that and [`ErrorKind::NotOwner`] mean
    /// that it is lost.
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), Error> {
        self.write(vec![(Key::new(key)?, Value::new(value)?)], PutMode::Update)
            .await
    }

    /// As [`Self::put`], but takes the key from any owner. Use it to hand over a shard or a role.
    ///
    /// This node deletes its claim as soon as it shows a later entry of another node. Unlike a put that has lost, it then does not return
    /// when that entry ends. So a [watch](Self::watch) that yields another owner for the key tells that the claim is lost.
    ///
    /// The entry stays a claim until it is removed. To change its value or renew its TTL, use [`Self::update`]. That keeps the time of the
    /// claim, so it never takes the key back, and it fails once this node has seen a successor. Each further `claim` takes the key again.
    ///
    /// To follow a [`MemberList`](crate::MemberList), claim each key that the list assigns to this node. Claim it again whenever the watch
    /// shows another owner or a removal, because a node with an older list may claim later. A former owner need not remove its claim.
    /// `examples/jobs` in the repository does that.
    ///
    /// This is no lock: both sides of a partition can hold a claim. And a claim returns if its node has never seen the later entry.
    ///
    /// ```no_run
    /// # async fn example(node: weft_gossip::Node) -> Result<(), weft_gossip::Error> {
    /// node.table("shards")?.claim("7", node.name()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`Self::put`] and [`Self::get`], but never [`ErrorKind::NotOwner`].
    pub async fn claim(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let mut table = self.clone();
        table.options.is_claim = true;
        table.put(key, value).await
    }

    /// Removes an entry of this node. Returns `false` if the key has no entry.
    ///
    /// # Errors
    ///
    /// As [`Self::get`], and [`ErrorKind::NotOwner`] if another node has the key.
    pub async fn remove(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.remove_key(Key::new(key)?).await
    }

    /// Waits until all other live nodes, and at least `min_nodes`, have this node's writes. Returns their number.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] after `limit`, with the members that have not confirmed. The writes still spread.
    pub async fn replicated(&self, min_nodes: usize, limit: Duration) -> Result<usize, Error> {
        replicated(&self.runtime, &self.network, min_nodes, limit).await
    }

    /// Returns the entry of a key. Like all reads, it first waits until a new node has the entries of the others.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Unavailable`] if the node has live peers, but has not received their entries within 8 s.
    /// - [`ErrorKind::Invalid`] or [`ErrorKind::TooLarge`] if no entry can have the key.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>, Error> {
        self.read(Key::new(key)?).await
    }

    /// Lists the entries with a key prefix, ordered by key. The prefix `""` selects all.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<Entry>, Error> {
        self.page(prefix, None, usize::MAX).await
    }

    /// As [`Self::list`], but only the first `limit` entries after a key. A page with fewer is the last one.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub async fn page(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Entry>, Error> {
        let after = after
            .filter(|key| !key.is_empty())
            .map(Key::new)
            .transpose()?;
        let range = KeyRange {
            prefix: prefix.as_ref().to_vec(),
            after,
            limit: Some(limit),
        };
        self.read_range(range).await
    }

    /// Watches the table: its entries, [`Change::Synced`], and then their changes.
    pub fn watch(&self) -> Watch<Change> {
        self.watch_prefix("")
    }

    /// Watches the keys with a prefix.
    pub fn watch_prefix(&self, prefix: impl AsRef<[u8]>) -> Watch<Change> {
        self.start_watch(prefix.as_ref().to_vec())
    }

    fn start_watch(&self, prefix: Vec<u8>) -> Watch<Change> {
        Watch::start(&self.runtime, |runtime, sender| {
            table_watch::follow(
                runtime,
                self.network.clone(),
                self.name.clone(),
                prefix,
                sender,
            )
        })
    }

    fn write(&self, entries: Vec<(Key, Value)>, mode: PutMode) -> Call<()> {
        let Self {
            network,
            name,
            options,
            ..
        } = self.clone();
        let options = PutOptions { mode, ..options };
        self.runtime
            .call(async move |node| node.tables.put_all(&network, name, entries, options).await)
    }

    fn remove_key(&self, key: Key) -> Call<bool> {
        let Self { network, name, .. } = self.clone();
        self.runtime.call(async move |node| {
            Ok(optional(node.tables.remove(&network, name, key).await)?.is_some())
        })
    }

    fn read(&self, key: Key) -> Call<Option<Entry>> {
        let Self { network, name, .. } = self.clone();
        self.runtime.call(async move |node| {
            let found = optional(node.tables.get(&network, name, key).await)?;
            Ok(Entry::named(&node, Vec::from_iter(found)).await?.pop())
        })
    }

    fn read_range(&self, range: KeyRange) -> Call<Vec<Entry>> {
        let Self { network, name, .. } = self.clone();
        self.runtime.call(async move |node| {
            let listed = node.tables.entries(&network, name, range).await?;
            Ok(Entry::named(&node, listed).await?)
        })
    }
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table")
            .field("network", &self.network)
            .field("name", &self.name)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

/// Waits until all other live nodes, and at least `min_nodes`, have this node's writes in a network. Returns their number.
pub fn replicated(
    runtime: &NodeRuntime,
    network: &str,
    min_nodes: usize,
    limit: Duration,
) -> Call<usize> {
    let network = network.to_owned();
    let applied = runtime.call(async move |node| {
        let applied = node.tables.applied(&network, limit.min(WAIT_MAX), min_nodes);
        let (result, confirmed) = applied.await?;
        if result.applied && confirmed >= min_nodes {
            return Ok(Ok(confirmed));
        }
        let needed = min_nodes.max(confirmed + result.lacking.len());
        let lacking = describe_lacking(&result.lacking, &node.agent.handle.members().await?);
        Ok(Err(format!(
            "after {limit:?} only {confirmed} of {needed} other nodes have confirmed the writes of this node{lacking}"
        )))
    });
    Box::pin(async move {
        applied
            .await?
            .map_err(|message| Error::new(ErrorKind::TimedOut, message))
    })
}

/// Names the members that have not confirmed. Confirmations are not relayed, so a member without a direct path never does.
fn describe_lacking(lacking: &[LaggingMember], members: &[MemberView]) -> String {
    let (mut all, mut indirect) = (Vec::new(), Vec::new());
    for LaggingMember { node, name } in lacking {
        let name = name
            .as_ref()
            .map_or_else(|| node.to_string(), ToString::to_string);
        let health = members
            .iter()
            .find(|it| it.node == *node)
            .map(|it| it.health);
        if health.is_some_and(|it| it.through > it.direct + it.stream) {
            indirect.push(name.clone());
        }
        all.push(name);
    }
    let mut text = String::new();
    if !all.is_empty() {
        text += &format!("; {} did not", list(all));
    }
    if !indirect.is_empty() {
        text += &format!(
            "; this node reaches {} only through other members: check for a firewall or NAT between them",
            list(indirect)
        );
    }
    text
}

fn optional<T>(result: Result<T, AgentError>) -> Result<Option<T>, AgentError> {
    match result {
        Err(AgentError::NoSuchEntry) => Ok(None),
        result => result.map(Some),
    }
}
