//! A running node.

use std::{fmt, net::SocketAddr, sync::Arc};

use tokio::sync::watch;
use weft_agent::address::HostPort;
use weft_protocol::model::{Label, LabelChange, NetworkId, NodeId};

use crate::{
    Error, ErrorKind, Member, MemberList, NodeBuilder, Table, Watch,
    error::ConvertError,
    member_list, members,
    runtime::{self, Call, NodeRuntime, NodeThread, RunNode},
    system_host::SystemHost,
};

/// A member of a cluster that runs in this process.
///
/// Dropping it has the effect of [`Self::stop`], but blocks the thread meanwhile. Its tables and watches do not keep it running.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), weft_gossip::Error> {
/// # let secret = "5f0c3a9be4d17268c1a04f7d93b62e85a7d4c019f3e86b2d50c97a1e84f36db2";
/// use weft_gossip::Node;
///
/// let builder = || Node::builder().secret(secret).listen("127.0.0.1:0");
/// let first = builder().start().await?;
/// first.table("workers")?.put("first", "idle").await?;
///
/// let second = builder().seed(first.address()).start().await?;
/// assert_eq!(second.members().await?.len(), 2);
/// assert_eq!(second.table("workers")?.list("").await?.len(), 1);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// Each operation fails with [`ErrorKind::Stopped`] after the end of the node. A node starts again when its address changes; after
/// 10 s of that, operations fail with [`ErrorKind::Unavailable`]. The methods name their other errors.
#[must_use = "a node stops when it is dropped"]
pub struct Node {
    pub(crate) runtime: NodeRuntime,
    pub(crate) thread: NodeThread,
    pub(crate) seeds: watch::Sender<Vec<HostPort>>,
}

impl Node {
    /// Returns the default settings.
    pub fn builder() -> NodeBuilder {
        NodeBuilder::on(Arc::new(SystemHost))
    }

    /// Returns its id. Without a data directory, the node takes a new one if another node has the same, or after its removal.
    pub fn id(&self) -> NodeId {
        self.runtime.state(|state| state.node)
    }

    /// Returns its name.
    pub fn name(&self) -> String {
        self.runtime.state(|state| state.name.to_string())
    }

    /// Returns the address at which other nodes reach it.
    pub fn address(&self) -> SocketAddr {
        self.runtime.state(|state| state.address)
    }

    /// Returns a table of the built-in network `_cluster`. It need not be created: a table exists while it has entries.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] unless the name has only letters, digits, `_`, `.` and `-`, and [`ErrorKind::TooLarge`] above 63 bytes.
    pub fn table(&self, name: &str) -> Result<Table, Error> {
        Table::new(&self.runtime, NetworkId::BUILT_IN_NAME, name)
    }

    /// Replaces the [seeds](NodeBuilder::seed), for a program with a discovery of its own. Members stay members.
    ///
    /// If the node has started without seeds, call this before its first read, which then waits for them.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if a seed is not `HOST` or `HOST:PORT`. The former seeds then stay.
    pub async fn set_seeds(
        &self,
        seeds: impl IntoIterator<Item = impl fmt::Display>,
    ) -> Result<(), Error> {
        let parsed = seeds.into_iter().map(|seed| seed.to_string().parse());
        let seeds = parsed.collect::<Result<_, _>>();
        self.replace_seeds(seeds.map_err(|error| Error::of_setting("seed", error))?)
            .await
    }

    /// Waits until each address of the seeds belongs to a member or has refused the connection, and this node has the entries of
    /// these members. A name without addresses counts as refused.
    ///
    /// # Errors
    ///
    /// After about 6 s, [`ErrorKind::TimedOut`] with the silent addresses: members there may have entries that this node lacks.
    /// Otherwise as [`Table::get`].
    pub async fn settled(&self) -> Result<(), Error> {
        self.until_settled().await
    }

    /// Lists the members that are alive or down, including this node.
    ///
    /// # Errors
    ///
    /// Only those of [each operation](Self#errors).
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        self.list_members().await
    }

    /// Watches the members: it yields each of them, and again whenever its state, its address or its labels change.
    ///
    /// Keep them by their id: a restarted program may be alive, with the same name and address, before its predecessor is down.
    pub fn watch_members(&self) -> Watch<Member> {
        Watch::start(&self.runtime, members::follow)
    }

    /// Watches the live members as complete lists, which [assign keys](MemberList::owners) to them. A slow reader gets only the newest.
    ///
    /// The first list comes when this node has synced with the cluster, or has found no member at its seeds. Each list has this node,
    /// unless a later one has its name. A member appears when its name and its labels have arrived.
    pub fn watch_member_lists(&self) -> Watch<MemberList> {
        Watch::of_newest(&self.runtime, member_list::follow)
    }

    /// Sets a label of this node.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for an invalid key or value, and for too many labels. The text names the rule.
    pub async fn set_label(&self, key: &str, value: &str) -> Result<(), Error> {
        let label = Label::new(key, value).map_err(Error::invalid)?;
        self.change_label(LabelChange::Set(label)).await
    }

    /// Removes a label of this node, if it has one with this key.
    ///
    /// # Errors
    ///
    /// Only those of [each operation](Self#errors).
    pub async fn remove_label(&self, key: &str) -> Result<(), Error> {
        self.change_label(LabelChange::Remove(key.to_owned())).await
    }

    /// Returns why this node cannot do its job, such as a copy that stays behind, or a seed with another secret. The list is empty for
    /// a healthy node.
    ///
    /// # Errors
    ///
    /// Only those of [each operation](Self#errors).
    pub async fn problems(&self) -> Result<Vec<String>, Error> {
        self.find_problems().await
    }

    /// Returns its metrics in the text format of Prometheus.
    ///
    /// # Errors
    ///
    /// Only those of [each operation](Self#errors).
    pub async fn metrics(&self) -> Result<String, Error> {
        self.measure().await
    }

    /// Leaves the cluster, so that the others remove its entries at once. Then it releases its port, and the threads that no other node
    /// uses. Only a lookup of a name that is in progress keeps a thread, until the resolver of the system gives up.
    ///
    /// # Errors
    ///
    /// As [`Self::stopped`].
    pub async fn stop(&self) -> Result<(), Error> {
        self.thread.request_stop();
        self.stopped().await
    }

    /// Waits until the node has ended.
    ///
    /// # Errors
    ///
    /// The cause, if the node has ended by itself: it could not open its port again, or one of its tasks has panicked.
    pub async fn stopped(&self) -> Result<(), Error> {
        let result = self.runtime.until_ended().await;
        self.thread.join();
        result
    }

    /// Starts any kind of node on a thread of its own.
    #[doc(hidden)]
    pub fn start_with(
        run: RunNode,
        seeds: watch::Sender<Vec<HostPort>>,
        convert: ConvertError,
    ) -> Call<Self> {
        Box::pin(async move {
            let (thread, runtime) = runtime::start_thread(run, convert).await?;
            Ok(Self {
                runtime,
                thread,
                seeds,
            })
        })
    }

    #[doc(hidden)]
    pub fn runtime(&self) -> &NodeRuntime {
        &self.runtime
    }

    fn replace_seeds(&self, mut seeds: Vec<HostPort>) -> Call<()> {
        // Another order of the same seeds causes no requests.
        seeds.sort();
        let known = self.seeds.clone();
        self.runtime.call(async move |node| {
            match &node.search {
                Some(search) => search.set_seeds(seeds).await?,
                None => drop(known.send_replace(seeds)),
            }
            Ok(())
        })
    }

    fn until_settled(&self) -> Call<()> {
        let silent = self.runtime.call(async |node| {
            let mut silent = Vec::new();
            if let Some(search) = &node.search {
                silent = search.silent_seeds().await?;
            }
            if silent.is_empty() {
                node.tables.list(NetworkId::BUILT_IN_NAME).await?;
            }
            Ok(silent)
        });
        Box::pin(async {
            let silent = silent.await?;
            if silent.is_empty() {
                return Ok(());
            }
            let message = format!("these seeds do not answer: {}", silent.join(", "));
            Err(Error::new(ErrorKind::TimedOut, message))
        })
    }

    fn list_members(&self) -> Call<Vec<Member>> {
        self.runtime.call(members::list)
    }

    fn change_label(&self, change: LabelChange) -> Call<()> {
        self.runtime
            .call(async |node| node.members.change_labels(vec![change]).await.map(drop))
    }

    fn find_problems(&self) -> Call<Vec<String>> {
        self.runtime.call(async |node| node.problems().await)
    }

    fn measure(&self) -> Call<String> {
        self.runtime.call(async |node| node.metrics().await)
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("name", &self.name())
            .field("address", &self.address())
            .finish_non_exhaustive()
    }
}
