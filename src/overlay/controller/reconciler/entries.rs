//! The entries of one network, as the input of a [reconciler](super).

use std::time::Duration;

use futures_util::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use tokio::time::timeout;
use weft_core::{model::NetworkId, netdb::SyncState, watch::WatchFilter};
use weft_transport::{Handle, WatcherEvent};

/// How long a node waits for the entries of other nodes, before it replaces the kernel state of its previous run.
const SYNCED_WITHIN: Duration = Duration::from_secs(5);

/// What this node knows of the entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum EntryKnowledge {
    None,
    /// The rules of an earlier run may have more endpoints.
    Partial,
    Synced,
}

/// Events, each with the knowledge after it. The stream ends when the node stops.
pub(crate) type NetworkEntries = BoxStream<'static, (WatcherEvent, EntryKnowledge)>;

/// Watches all tables of a network together, which keeps their order. When the network is synced, a new snapshot follows.
pub(crate) fn watch_entries(handle: &Handle, network: NetworkId) -> NetworkEntries {
    let before = events(handle.clone(), network, EntryKnowledge::Partial);
    let after = events(handle.clone(), network, EntryKnowledge::Synced);
    let handle = handle.clone();
    let synced = async move { until_synced(&handle, network).await };
    before.take_until(synced).chain(after).boxed()
}

/// Waits until this node has received the entries of a network or of the cluster, at most for [`SYNCED_WITHIN`].
pub(crate) async fn until_synced(handle: &Handle, network: NetworkId) {
    let mut states = handle.synced();
    let synced = states.wait_for(|states| states.get(&network) == Some(&SyncState::Synced));
    // A host that is alone continues with its stale entries.
    let _ = timeout(SYNCED_WITHIN, synced).await;
}

/// The watch begins when the stream is first polled.
fn events(
    handle: Handle,
    network: NetworkId,
    knowledge: EntryKnowledge,
) -> impl Stream<Item = (WatcherEvent, EntryKnowledge)> {
    let filter = WatchFilter {
        network: Some(network),
        ..WatchFilter::default()
    };
    let watcher = stream::once(async move { handle.watch(filter, None) });
    watcher.flat_map(move |watcher| {
        stream::unfold(watcher, move |mut watcher| async move {
            let event = watcher.next().await.ok()?;
            Some(((event, knowledge), watcher))
        })
    })
}
