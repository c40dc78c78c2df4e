//! The stream of a watch.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::Stream;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::runtime::NodeRuntime;

/// Limit of the items that wait for the program. Then only the task of this watch waits.
const QUEUED_MAX: usize = 256;

/// A [`Stream`] of the current state and then of its changes. It ends when the node has ended, or the watched network was removed.
///
/// A slow reader never delays the node. It may skip values, but always arrives at the current state.
///
/// ```no_run
/// # async fn example(node: weft_gossip::Node) {
/// let mut members = node.watch_members();
/// while let Some(member) = members.next().await {
///     println!("{} is {:?}", member.name, member.state);
/// }
/// # }
/// ```
#[derive(Debug)]
#[must_use]
pub struct Watch<T> {
    items: mpsc::Receiver<T>,
    _task: AbortOnDropHandle<Option<()>>,
}

/// The other end of a [`Watch`].
pub(crate) struct WatchSender<T>(mpsc::Sender<T>);

impl<T> WatchSender<T> {
    pub(crate) async fn send(&self, item: T) {
        // Dropping the receiver also aborts this task.
        let _ = self.0.send(item).await;
    }
}

impl<T> Watch<T> {
    pub(crate) fn start<F: Future<Output = ()> + Send + 'static>(
        runtime: &NodeRuntime,
        follow: impl FnOnce(NodeRuntime, WatchSender<T>) -> F,
    ) -> Self {
        let (sender, items) = mpsc::channel(QUEUED_MAX);
        Self {
            items,
            _task: runtime.spawn(Box::pin(follow(runtime.clone(), WatchSender(sender)))),
        }
    }

    /// Waits for the next item. Cancelling the wait loses none.
    pub async fn next(&mut self) -> Option<T> {
        self.items.recv().await
    }
}

impl<T> Stream for Watch<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.items.poll_recv(context)
    }
}
