//! The reconciler with a model of the kernel and a paused clock.

use std::{io, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, stream};
use tokio::{
    sync::{Notify, mpsc},
    task::JoinSet,
    time::sleep,
};
use weft_cluster::{ServiceError, context::tasks::TaskMonitor};
use weft_dataplane::NamespaceFeature;
use weft_transport::WatcherEvent;

use super::{
    FeatureRules, Reconciler,
    entries::EntryKnowledge::{self, Partial, Synced},
};

const MOMENT: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Installs the revision of the last snapshot.
#[derive(Default)]
struct ModelRules<const WAITS_FOR_SYNC: bool> {
    desired: u64,
    written: Option<u64>,
    in_kernel: Option<u64>,
    connection: Option<Arc<Notify>>,
    lacks_bridge: bool,
    fails: bool,
    panics: bool,
    attempts: usize,
}

struct RunningRules<const WAITS_FOR_SYNC: bool> {
    reconciler: Arc<Reconciler<ModelRules<WAITS_FOR_SYNC>>>,
    entries: mpsc::Sender<(WatcherEvent, EntryKnowledge)>,
    monitor: TaskMonitor,
    _task: JoinSet<()>,
}

#[tokio::test(start_paused = true)]
async fn failure_is_reported_and_retried_less_and_less_often() {
    let running = RunningRules::<true>::start();
    running.with(|rules| rules.fails = true).await;

    running.send(1, Synced).await;
    sleep(MINUTE).await;

    assert!(running.reconciler.failure().is_some());
    assert_eq!(running.with(|rules| rules.attempts).await, 19);
    running.with(|rules| rules.fails = false).await;
    sleep(MINUTE).await;
    assert!(running.reconciler.failure().is_none());
    assert_eq!(
        running
            .with(|rules| (rules.in_kernel, rules.attempts))
            .await,
        (Some(1), 20)
    );
}

#[tokio::test(start_paused = true)]
async fn request_does_not_fail_for_a_cause_that_is_gone() {
    let running = RunningRules::<false>::start();
    running.with(|rules| rules.fails = true).await;
    running.send(1, Synced).await;
    let until_installed = || running.reconciler.until(|rules| rules.in_kernel == Some(1));

    let during = until_installed().await;
    running.with(|rules| rules.fails = false).await;
    let after = until_installed().await;

    assert!(during.is_err() && after.is_ok());
}

#[tokio::test(start_paused = true)]
async fn foreign_change_is_repaired_after_a_notification_or_any_comparison() {
    let running = RunningRules::<true>::start();
    running.send(1, Synced).await;
    let connection = running
        .with(|rules| rules.connection.clone().unwrap())
        .await;

    for cause in [
        async { connection.notify_one() }.boxed(),
        running.reconciler.reconcile().map(drop).boxed(),
        running.reconciler.compare().map(drop).boxed(),
    ] {
        running.with(|rules| rules.in_kernel = None).await;
        cause.await;

        assert_eq!(running.in_kernel().await, Some(1));
    }
}

#[tokio::test(start_paused = true)]
async fn rules_of_the_previous_run_stay_until_the_sync() {
    let running = RunningRules::<true>::start();
    running.with(|rules| rules.in_kernel = Some(7)).await;

    running.send(1, Partial).await;
    running.reconciler.handle_bridge_change().await;
    running.reconciler.reconcile().await;

    assert_eq!(running.in_kernel().await, Some(7));
    running.send(2, Synced).await;
    assert_eq!(running.in_kernel().await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn rules_precede_the_first_port_without_any_entry() {
    let reconciler = Reconciler::new(ModelRules::<false>::default());

    reconciler.handle_bridge_change().await;

    assert_eq!(reconciler.lock().await.rules.in_kernel, Some(0));
}

#[tokio::test(start_paused = true)]
async fn removal_of_the_bridge_during_a_change_is_no_failure() {
    let running = RunningRules::<true>::start();
    running.send(1, Synced).await;

    running.with(|rules| rules.lacks_bridge = true).await;
    running.send(2, Synced).await;

    assert!(running.reconciler.failure().is_none());
}

#[tokio::test(start_paused = true)]
async fn stopped_rules_are_not_installed_again() {
    let running = RunningRules::<false>::start();
    let reconciler = &running.reconciler;

    reconciler.stop(&mut *reconciler.lock().await).await;
    running.send(1, Synced).await;
    reconciler.handle_bridge_change().await;

    assert_eq!(running.in_kernel().await, None);
}

#[tokio::test(start_paused = true)]
async fn panic_is_noticed() {
    let running = RunningRules::<true>::start();
    running.with(|rules| rules.panics = true).await;
    assert!(running.monitor.until_panic().now_or_never().is_none());

    running.send(1, Synced).await;

    assert!(running.monitor.until_panic().now_or_never().is_some());
}

impl<const WAITS_FOR_SYNC: bool> RunningRules<WAITS_FOR_SYNC> {
    fn start() -> Self {
        let reconciler = Reconciler::new(ModelRules::default());
        let (entries, mut received) = mpsc::channel(1);
        let received = stream::poll_fn(move |context| received.poll_recv(context));
        let monitor = TaskMonitor::default();
        Self {
            _task: monitor.spawn(reconciler.clone().run(received.boxed())),
            reconciler,
            entries,
            monitor,
        }
    }

    async fn send(&self, revision: u64, knowledge: EntryKnowledge) {
        let snapshot = WatcherEvent::Snapshot {
            entries: Vec::new(),
            revision,
        };
        self.entries.send((snapshot, knowledge)).await.unwrap();
        sleep(MOMENT).await;
    }

    async fn with<T>(&self, access: impl FnOnce(&mut ModelRules<WAITS_FOR_SYNC>) -> T) -> T {
        access(&mut self.reconciler.lock().await.rules)
    }

    async fn in_kernel(&self) -> Option<u64> {
        sleep(MOMENT).await;
        self.with(|rules| rules.in_kernel).await
    }
}

impl<const WAITS_FOR_SYNC: bool> FeatureRules for ModelRules<WAITS_FOR_SYNC> {
    const NAME: &str = "model";
    const NEEDS: EntryKnowledge = if WAITS_FOR_SYNC { Synced } else { Partial };

    fn handle_event(&mut self, event: WatcherEvent) {
        if let WatcherEvent::Snapshot { revision, .. } = event {
            self.desired = revision;
        }
    }

    async fn apply(&mut self, _: EntryKnowledge, tampered: &Arc<Notify>) -> io::Result<()> {
        assert!(!self.panics, "a deliberate defect");
        self.attempts += 1;
        if self.lacks_bridge && self.connection.is_none() {
            return Ok(());
        }
        self.connection = Some(tampered.clone());
        if self.fails || self.lacks_bridge {
            return Err(io::ErrorKind::Other.into());
        }
        if self.written != Some(self.desired) {
            self.written = Some(self.desired);
            self.in_kernel = self.written;
        }
        Ok(())
    }

    fn invalidate(&mut self) {
        self.written = None;
    }

    async fn disconnect(&mut self) {
        self.connection = None;
        self.written = None;
    }

    async fn lacks_bridge(&self) -> bool {
        self.lacks_bridge
    }

    fn summary(&self) -> Option<String> {
        self.connection.as_ref().map(|_| self.desired.to_string())
    }

    async fn difference(&self) -> io::Result<Option<String>> {
        Ok((self.in_kernel != Some(self.desired)).then(|| format!("{:?}", self.in_kernel)))
    }

    fn begin_comparison(&mut self) -> Duration {
        MINUTE
    }

    fn explain(&self, error: &io::Error) -> ServiceError {
        ServiceError::kernel("install the model".to_owned(), error, "no feature")
    }
}
