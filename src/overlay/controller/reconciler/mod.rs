//! Keeps the rules of one feature in the namespace of one network in step with the network's entries.
//!
//! ```text
//! entries of the network ─────┐
//! other inputs of the feature ┤
//! another program's change ───┼─► FeatureRules::apply ─► failure in the status, and a retry
//! a new or removed bridge ────┤
//! the periodic comparison ────┘
//! ```
//!
//! **Invariant:** the rules of the previous run stay untouched until the feature [knows enough](FeatureRules::NEEDS).

pub(crate) mod entries;
#[cfg(test)]
mod tests;

use std::{io, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, future::BoxFuture};
use tokio::{
    sync::{Mutex, MutexGuard, Notify, watch},
    time::sleep,
};
use weft_cluster::ServiceError;
use weft_core::overlay::{ComparedItem, StateItemKind};
use weft_dataplane::NamespaceFeature;
use weft_transport::WatcherEvent;

use self::entries::{EntryKnowledge, NetworkEntries};

/// First and maximum delay before a retry.
const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(5);

/// The desired rules of a feature in one network, and its connection to the kernel.
pub(crate) trait FeatureRules: Send + Sync + 'static {
    /// Its name in a comparison.
    const NAME: &str;
    /// The knowledge from which on [`Self::apply`] is called. With `Partial`, that is before the first port of a bridge.
    const NEEDS: EntryKnowledge;

    /// Updates the desired rules.
    fn handle_event(&mut self, event: WatcherEvent);

    /// Writes the changes to the kernel, if this host has a bridge. A new connection must notify `tampered` of foreign changes.
    fn apply(
        &mut self,
        knowledge: EntryKnowledge,
        tampered: &Arc<Notify>,
    ) -> impl Future<Output = io::Result<()>> + Send;

    /// Returns whether [`Self::apply`] must be repeated although it has not failed.
    fn is_pending(&self) -> bool {
        false
    }

    /// Lets the next [`Self::apply`] install all rules.
    fn invalidate(&mut self);

    /// Closes the connection to the kernel. The rules stay.
    fn disconnect(&mut self) -> impl Future<Output = ()> + Send;

    /// Returns whether the bridge was removed with the last endpoint of this host.
    fn lacks_bridge(&self) -> impl Future<Output = bool> + Send;

    /// Summarises the desired rules. `None` without a connection.
    fn summary(&self) -> Option<String>;

    /// Describes how the kernel differs. `None` if it does not.
    fn difference(&self) -> impl Future<Output = io::Result<Option<String>>> + Send;

    /// Called before each periodic comparison. Returns the time until the next one.
    fn begin_comparison(&mut self) -> Duration;

    /// Explains an error of the kernel to the user.
    fn explain(&self, error: &io::Error) -> ServiceError;
}

/// Runs the [`FeatureRules`] of one network.
pub(crate) struct Reconciler<R> {
    state: Mutex<ReconcilerState<R>>,
    /// Why the kernel lacks the rules. It is sent after each attempt.
    failure: watch::Sender<Option<ServiceError>>,
    changed: Notify,
    /// Notified when the kernel may differ.
    tampered: Arc<Notify>,
}

pub(crate) struct ReconcilerState<R> {
    pub(crate) rules: R,
    knowledge: EntryKnowledge,
    is_stopped: bool,
}

impl<R: FeatureRules> ReconcilerState<R> {
    /// Returns whether changes are applied.
    pub(crate) fn is_active(&self) -> bool {
        self.knowledge >= R::NEEDS && !self.is_stopped
    }
}

impl<R: FeatureRules> Reconciler<R> {
    pub(crate) fn new(rules: R) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(ReconcilerState {
                rules,
                knowledge: EntryKnowledge::None,
                is_stopped: false,
            }),
            failure: watch::Sender::default(),
            changed: Notify::new(),
            tampered: Arc::default(),
        })
    }

    /// Applies all changes, and repeats failed attempts, until the entries end.
    pub(crate) async fn run(self: Arc<Self>, entries: NetworkEntries) {
        let mut entries = entries.fuse();
        let mut retry = None;
        loop {
            let mut next = tokio::select! {
                next = entries.next() => next,
                () = self.changed.notified() => None,
                () = self.tampered.notified() => {
                    self.lock().await.rules.invalidate();
                    None
                }
                () = sleep(retry.unwrap_or_default()), if retry.is_some() => None,
            };
            if entries.is_done() {
                return;
            }
            let mut state = self.lock().await;
            while let Some((event, knowledge)) = next {
                state.rules.handle_event(event);
                state.knowledge = state.knowledge.max(knowledge);
                next = entries.next().now_or_never().flatten();
            }
            let longer = retry.map_or(RETRY_FIRST, |last| RETRY_MAX.min(last * 2));
            retry = (!self.attempt(&mut state).await).then_some(longer);
        }
    }

    /// After a change of the rules, call [`Self::apply`] or [`Self::apply_soon`].
    pub(crate) async fn lock(&self) -> MutexGuard<'_, ReconcilerState<R>> {
        self.state.lock().await
    }

    /// Makes one attempt, and leaves the retries to [`Self::run`]. Must run to its end.
    pub(crate) async fn apply(&self, state: &mut ReconcilerState<R>) {
        if !self.attempt(state).await {
            self.apply_soon();
        }
    }

    pub(crate) fn apply_soon(&self) {
        self.changed.notify_one();
    }

    /// Lets [`Self::run`] install all rules again.
    pub(crate) fn repair_soon(&self) {
        self.tampered.notify_one();
    }

    /// Returns why the last attempt has failed.
    pub(crate) fn failure(&self) -> Option<ServiceError> {
        self.failure.borrow().clone()
    }

    /// Waits until the rules fulfil a condition, or are stopped. Fails only for an attempt that follows the call. Cancel-safe.
    pub(crate) async fn until(&self, is_applied: impl Fn(&R) -> bool) -> Result<(), ServiceError> {
        let mut attempts = self.failure.subscribe();
        let mut is_current = false;
        loop {
            let state = self.lock().await;
            let failure = attempts.borrow_and_update().clone();
            match failure {
                Some(failure) if is_current => return Err(failure),
                Some(_earlier) => self.apply_soon(),
                None if state.is_stopped || (state.is_active() && is_applied(&state.rules)) => {
                    return Ok(());
                }
                None => {}
            }
            drop(state);
            // `self` has the sender, so the channel stays open.
            let _ = attempts.changed().await;
            is_current = true;
        }
    }

    /// Compares the kernel with the rules, and starts a repair if it differs.
    pub(crate) async fn compare(&self) -> Option<ComparedItem> {
        let state = self.lock().await;
        let desired = state.rules.summary()?;
        let difference = state
            .rules
            .difference()
            .await
            .unwrap_or_else(|error| Some(error.to_string()));
        if difference.is_some() {
            self.repair_soon();
        }
        Some(ComparedItem {
            kind: StateItemKind::VtepAllowlist,
            name: R::NAME.to_owned(),
            actual: Some(difference.unwrap_or_else(|| desired.clone())),
            desired: Some(desired),
        })
    }

    /// Ends all changes of the kernel, also by a comparison that is under way.
    pub(crate) async fn stop(&self, state: &mut ReconcilerState<R>) {
        state.is_stopped = true;
        state.rules.disconnect().await;
        self.failure.send_replace(None);
    }

    /// Returns `false` if a retry is needed.
    async fn attempt(&self, state: &mut ReconcilerState<R>) -> bool {
        if !state.is_active() {
            return true;
        }
        let rules = &mut state.rules;
        let mut applied = rules.apply(state.knowledge, &self.tampered).boxed().await;
        // The data plane reports the removal only afterwards.
        if applied.is_err() && rules.lacks_bridge().await {
            rules.disconnect().await;
            applied = rules.apply(state.knowledge, &self.tampered).boxed().await;
        }
        let failure = applied.as_ref().err().map(|error| rules.explain(error));
        let text = failure.as_ref().map(ToString::to_string);
        let before = self.failure.send_replace(failure);
        if let Some(text) = text.filter(|text| before.is_none_or(|old| old.to_string() != *text)) {
            tracing::warn!("{text}");
        }
        applied.is_ok() && !rules.is_pending()
    }
}

impl<R: FeatureRules> NamespaceFeature for Reconciler<R> {
    fn handle_bridge_change(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let mut state = self.lock().await;
            state.rules.disconnect().await;
            state.knowledge = state.knowledge.max(EntryKnowledge::Partial);
            self.apply(&mut state).await;
        })
    }

    fn reconcile(&self) -> BoxFuture<'_, Duration> {
        Box::pin(async {
            let mut state = self.lock().await;
            let next = state.rules.begin_comparison();
            if !matches!(state.rules.difference().await, Ok(None)) {
                state.rules.invalidate();
            }
            self.apply(&mut state).await;
            next
        })
    }
}
