//! The stream of a watch.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{Arc, PoisonError},
    task::{Context, Poll, ready},
};

use futures_util::Stream;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tracing_mutex::stdsync::Mutex;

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
    items: WatchItems<T>,
    _task: AbortOnDropHandle<Option<()>>,
}

#[derive(Debug)]
enum WatchItems<T> {
    Queued(mpsc::Receiver<T>),
    /// A signal follows each replacement of the item.
    Newest(Arc<Mutex<Option<T>>>, mpsc::Receiver<()>),
}

/// The other end of a [`Watch`] whose items replace each other.
pub(crate) struct NewestSender<T>(Arc<Mutex<Option<T>>>, mpsc::Sender<()>);

impl<T> NewestSender<T> {
    pub(crate) fn send(&self, item: T) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(item);
        // If the channel is full, the reader has not seen the last signal yet.
        let _ = self.1.try_send(());
    }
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
            items: WatchItems::Queued(items),
            _task: runtime.spawn(Box::pin(follow(runtime.clone(), WatchSender(sender)))),
        }
    }

    pub(crate) fn of_newest<F: Future<Output = ()> + Send + 'static>(
        runtime: &NodeRuntime,
        follow: impl FnOnce(NodeRuntime, NewestSender<T>) -> F,
    ) -> Self {
        let newest = Arc::<Mutex<_>>::default();
        let (signal, signals) = mpsc::channel(1);
        Self {
            items: WatchItems::Newest(newest.clone(), signals),
            _task: runtime.spawn(Box::pin(follow(
                runtime.clone(),
                NewestSender(newest, signal),
            ))),
        }
    }

    /// Waits for the next item. Cancelling the wait loses none.
    pub async fn next(&mut self) -> Option<T> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<T> Stream for Watch<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        match &mut self.items {
            WatchItems::Queued(items) => items.poll_recv(context),
            WatchItems::Newest(newest, signals) => loop {
                let has_ended = ready!(signals.poll_recv(context)).is_none();
                let item = newest.lock().unwrap_or_else(PoisonError::into_inner).take();
                if item.is_some() || has_ended {
                    return Poll::Ready(item);
                }
            },
        }
    }
}
