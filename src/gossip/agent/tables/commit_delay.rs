//! Delays a commit until the clients of the previous one have sent their next writes.
//!
//! Otherwise concurrent clients split into two groups that alternate, and each pays for a sync of the disk. A single client does not wait.

use std::time::Duration;

use tokio::{sync::watch, time::timeout};
use weft_protocol::model::NetworkId;

/// Less than the duration of a commit. The timer can add another millisecond.
const DELAY_MAX: Duration = Duration::from_millis(1);

/// The network of the last commit, and its number of concurrent requests. Receivers are also notified of each new request.
#[derive(Default)]
pub(super) struct CommitDelay(watch::Sender<Option<(NetworkId, usize)>>);

impl CommitDelay {
    /// Called after a request was queued.
    pub(super) fn handle_request(&self) {
        self.0.send_modify(|_| {});
    }

    /// Called with the number of requests that were committed or have arrived meanwhile.
    pub(super) fn handle_commit(&self, network: NetworkId, concurrent: usize) {
        self.0.send_replace(Some((network, concurrent)));
    }

    /// Waits until as many requests are queued, or for [`DELAY_MAX`].
    pub(super) async fn wait(&self, network: NetworkId, queued: impl Fn() -> usize) {
        let mut changes = self.0.subscribe();
        let last = changes.borrow().filter(|(last, _)| *last == network);
        let expected = last.map_or(0, |(_, concurrent)| concurrent);
        let filled = async { while queued() < expected && changes.changed().await.is_ok() {} };
        // After a timeout, the group is smaller.
        let _ = timeout(DELAY_MAX, filled).await;
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, pin::pin};

    use futures_util::FutureExt;

    use super::*;

    const NETWORK: NetworkId = NetworkId(1);

    #[tokio::test(start_paused = true)]
    async fn commit_waits_for_the_clients_of_the_previous_one() {
        let delay = CommitDelay::default();
        let queued = Cell::new(1);
        delay.handle_commit(NETWORK, 2);
        let mut waiting = pin!(delay.wait(NETWORK, || queued.get()));
        assert!(waiting.as_mut().now_or_never().is_none());

        queued.set(2);
        delay.handle_request();

        assert!(waiting.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_have_stopped_delay_only_one_commit_of_their_network() {
        let delay = CommitDelay::default();
        delay.handle_commit(NETWORK, 16);
        assert!(delay.wait(NetworkId(2), || 1).now_or_never().is_some());

        delay.wait(NETWORK, || 1).await;
        delay.handle_commit(NETWORK, 1);

        assert!(delay.wait(NETWORK, || 1).now_or_never().is_some());
    }
}
