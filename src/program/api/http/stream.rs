//! `GET /v1/watch`: converts the events of a watcher to server-sent events.

use std::{convert::Infallible, vec};

use axum::response::sse::Event;
use futures_util::{Stream, stream};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;
use weft_core::netdb::EntryView;
use weft_transport::{self as runtime, Watcher};

use super::{types::WatchEvent, views};

/// The id of `lagged` and of the items of a list. No history contains this revision, so a client that is interrupted in a list gets
/// `lagged` and a new one.
pub(super) const IN_LIST: u64 = 0;

/// Returns the revision of the event `synced` that begins a resumed watch.
///
/// An `EventSource` gets none after an interrupted list, which would then appear complete. Released clients always expect one.
pub(super) fn first_synced(from: Option<u64>, is_event_source: bool) -> Option<u64> {
    from.filter(|&from| from != IN_LIST || !is_event_source)
}

/// Events to send before the watcher is polled again.
#[derive(Default)]
struct PendingEvents {
    entries: vec::IntoIter<EntryView>,
    synced: Option<u64>,
}

struct EntryWatchState {
    watcher: Watcher,
    pending: PendingEvents,
    /// Whether the network was removed. A later one with its name needs a new watch.
    is_detached: bool,
    stop: CancellationToken,
    /// Limits the number of watches; released when the stream is dropped.
    _slot: OwnedSemaphorePermit,
}

/// Returns the events of a watcher, until the daemon stops or the network is removed.
///
/// Entries of a snapshot are converted one by one while the client reads.
pub(super) fn events(
    watcher: Watcher,
    first_synced: Option<u64>,
    slot: OwnedSemaphorePermit,
    stop: CancellationToken,
) -> impl Stream<Item = Result<Event, Infallible>> {
    let following = EntryWatchState {
        watcher,
        pending: PendingEvents {
            synced: first_synced,
            ..PendingEvents::default()
        },
        is_detached: false,
        stop,
        _slot: slot,
    };
    stream::unfold(following, |mut following| async {
        let event = following.next().await?;
        Some((Ok(sse_event(&event)), following))
    })
}

impl EntryWatchState {
    async fn next(&mut self) -> Option<WatchEvent> {
        if self.is_detached {
            return None;
        }
        loop {
            if let Some(entry) = self.pending.entries.next() {
                return Some(WatchEvent::Entry(views::entry(entry)));
            }
            if let Some(revision) = self.pending.synced.take() {
                return Some(WatchEvent::Synced { revision });
            }
            let received = tokio::select! {
                received = self.watcher.next() => received.ok()?,
                () = self.stop.cancelled() => return None,
            };
            match received {
                runtime::WatcherEvent::Snapshot { entries, revision } => {
                    self.pending = PendingEvents {
                        entries: entries.into_iter(),
                        synced: Some(revision),
                    };
                }
                runtime::WatcherEvent::Change(revised) => {
                    return Some(WatchEvent::Change(views::change(revised)));
                }
                runtime::WatcherEvent::State {
                    network,
                    state: sync,
                } => {
                    self.is_detached = sync.is_none();
                    return Some(WatchEvent::State { network, sync });
                }
                runtime::WatcherEvent::Lagged => return Some(WatchEvent::Lagged),
            }
        }
    }
}

/// Converts an event. Its type and revision are also set in the fields of the event stream, for `EventSource` clients.
fn sse_event(event: &WatchEvent) -> Event {
    let data = serde_json::to_string(event).expect("these types have string keys");
    let named = Event::default().data(data);
    match event {
        WatchEvent::Entry(_) => named.event("entry").id(IN_LIST.to_string()),
        WatchEvent::Synced { revision } => named.event("synced").id(revision.to_string()),
        WatchEvent::Change(change) => named.event("change").id(change.revision.to_string()),
        WatchEvent::State { .. } => named.event("state"),
        WatchEvent::Lagged => named.event("lagged").id(IN_LIST.to_string()),
    }
}
