//! The runtime of openraft: that of tokio, but its periodic timer starts only when the node has a Raft log.
//!
//! Most nodes of a large cluster never get one. The timer would cause a third of their wake-ups, and openraft cannot stop it.

use std::{pin::Pin, time::Duration};

use openraft::{AsyncRuntime, OptionalSend, TokioInstant, TokioRuntime};
use tokio::sync::watch;

use super::Leadership;

tokio::task_local! {
    static LEADERSHIP: watch::Receiver<Leadership>;
}

/// Runs a future that starts openraft. Its timer waits until `leadership` has a term.
pub(super) async fn with_leadership<T>(
    leadership: watch::Receiver<Leadership>,
    start: impl Future<Output = T>,
) -> T {
    LEADERSHIP.scope(leadership, start).await
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RaftRuntime;

impl AsyncRuntime for RaftRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;
    type Instant = TokioInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let future: Pin<Box<dyn Future<Output = T::Output> + Send>> =
            match LEADERSHIP.try_with(Clone::clone) {
                Ok(leadership) => Box::pin(LEADERSHIP.scope(leadership, future)),
                Err(_other_task) => Box::pin(future),
            };
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Box::pin(TokioRuntime::sleep(duration))
    }

    /// openraft calls this only for its periodic timer.
    fn sleep_until(deadline: TokioInstant) -> Self::Sleep {
        let leadership = LEADERSHIP.try_with(Clone::clone);
        Box::pin(async move {
            if let Ok(mut leadership) = leadership {
                // The channel closes when Raft stops.
                let _ = leadership.wait_for(|known| known.term > 0).await;
            }
            TokioRuntime::sleep_until(deadline).await;
        })
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: TokioInstant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timer_of_a_spawned_task_waits_for_a_term() {
        let (sender, leadership) = watch::channel(Leadership::default());
        let tick = async { RaftRuntime::sleep_until(TokioInstant::now()).await };
        let start = async { Some(RaftRuntime::spawn(tick)) };
        let mut task = with_leadership(leadership, start).await.unwrap();

        let before = timeout(Duration::from_secs(60), &mut task).await;
        sender.send_modify(|known| known.term = 1);

        assert!(before.is_err());
        task.await.unwrap();
    }
}
