//! Keeps the kernel's sets in step with the endpoints of one network that has a policy, and reads the denied flows.

use std::{collections::BTreeSet, io, net::IpAddr, pin::pin, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    sync::{Mutex, Notify, watch},
    time::{MissedTickBehavior, interval, timeout},
};
use weft_core::{
    model::{CapabilitiesRecord, EndpointId, NetworkId, NetworkRecord, NodeId},
    overlay::{ComparedItem, StateItemKind},
    policy::{DenialLog, ELEMENTS_MAX, NetworkDenials, NetworkPolicy, PolicyElements},
    tables::CAPABILITIES,
    watch::WatchFilter,
};
use weft_dataplane::{Dataplane, KernelPolicy, NamespaceFeature, PolicyLayout, defects};
use weft_store::Store;
use weft_transport::{Handle, RowEvent, Stopped, WatcherEvent, clock};

use super::{connections, options::applies_policy};
use crate::{
    ControllerError, ServiceError, context::local_store::LocalStore, services::until_synced,
};

/// Interval of complete comparisons.
pub(super) const COMPARE_EVERY: Duration = Duration::from_secs(60);
/// Interval at which the denied flows are read, and a failed change is repeated.
const READ_EVERY: Duration = Duration::from_secs(2);
/// How long a request waits for the rules. A restarted node keeps those of its previous run for five seconds at most.
const APPLIED_WITHIN: Duration = Duration::from_secs(8);

/// The policy of one network on this node.
pub(super) struct Enforcer {
    network: NetworkId,
    dataplane: Arc<dyn Dataplane>,
    store: LocalStore,
    state: Mutex<EnforcerState>,
    /// Why the kernel lacks the policy. It is sent after each attempt.
    failure: watch::Sender<Option<ServiceError>>,
    /// Notified when the kernel may differ.
    tampered: Arc<Notify>,
}

struct EnforcerState {
    record: NetworkRecord,
    elements: PolicyElements,
    denials: DenialLog,
    /// `None` while this host has no endpoint in the network.
    kernel: Option<KernelPolicy>,
    knowledge: Knowledge,
    is_stopped: bool,
}

/// What this node knows of the endpoints.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Knowledge {
    None,
    /// Rules of an earlier run are kept, because they may have more endpoints.
    Partial,
    Synced,
}

impl NamespaceFeature for Enforcer {
    fn handle_bridge_change(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let mut state = self.state.lock().await;
            state.read_denials(&BTreeSet::new()).await;
            state.kernel = None;
            state.knowledge = state.knowledge.max(Knowledge::Partial);
            self.apply(&mut state).await;
        })
    }

    fn reconcile(&self) -> BoxFuture<'_, Duration> {
        Box::pin(async {
            let mut state = self.state.lock().await;
            if state.elements.has_overflowed() {
                state.rebuild();
            } else if !matches!(self.count_differences(&state).await, Ok(0)) {
                state.invalidate();
            }
            self.apply(&mut state).await;
            COMPARE_EVERY
        })
    }
}

impl Enforcer {
    pub(super) async fn new(
        node: NodeId,
        record: NetworkRecord,
        dataplane: Arc<dyn Dataplane>,
        store: LocalStore,
    ) -> Result<Self, ControllerError> {
        let network = record.id;
        let stored = store.access(move |store| store.denials(network)).await?;
        // Without them, the report shows that the recording has just begun.
        let stored = stored.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Ok(Self {
            network,
            dataplane,
            store,
            state: Mutex::new(EnforcerState {
                elements: PolicyElements::new(node, NetworkPolicy::of(&record).allow),
                denials: stored.map_or(DenialLog::new(clock::wall()), DenialLog::restore),
                kernel: None,
                knowledge: Knowledge::None,
                is_stopped: false,
                record,
            }),
            failure: watch::Sender::default(),
            tampered: Arc::default(),
        })
    }

    /// Follows the entries of the network until the node stops. `handle` includes stale entries.
    pub(super) async fn run(self: Arc<Self>, handle: Handle) -> Result<(), Stopped> {
        let filter = WatchFilter {
            network: Some(self.network),
            ..WatchFilter::default()
        };
        let mut entries = handle.watch(filter.clone(), None);
        let mut capabilities = handle.watch_table(CAPABILITIES);
        let mut synced = pin!(until_synced(&handle, self.network).fuse());
        let mut ticks = interval(READ_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let first = capabilities.next().await?;
        self.state.lock().await.handle_capabilities(first);
        loop {
            let mut state;
            tokio::select! {
                event = entries.next() => {
                    state = self.state.lock().await;
                    state.handle_event(event?);
                    while let Some(event) = entries.next().now_or_never() {
                        state.handle_event(event?);
                    }
                }
                event = capabilities.next() => {
                    state = self.state.lock().await;
                    state.handle_capabilities(event?);
                }
                () = &mut synced => {
                    // A new snapshot has all entries of that time.
                    entries = handle.watch(filter.clone(), None);
                    let snapshot = entries.next().await?;
                    state = self.state.lock().await;
                    state.handle_event(snapshot);
                    state.knowledge = Knowledge::Synced;
                }
                () = self.tampered.notified() => {
                    state = self.state.lock().await;
                    state.invalidate();
                }
                _ = ticks.tick() => {
                    state = self.state.lock().await;
                    self.record_denials(&mut state).await;
                }
            }
            self.apply(&mut state).await;
        }
    }

    /// Ends all changes of the kernel, also by a comparison that is under way.
    pub(super) async fn stop(&self) {
        let mut state = self.state.lock().await;
        state.kernel = None;
        state.is_stopped = true;
        self.failure.send_replace(None);
    }

    /// Applies the options of a new record.
    pub(super) async fn set_record(&self, record: NetworkRecord) {
        let mut state = self.state.lock().await;
        let before = std::mem::replace(&mut state.record, record);
        if NetworkPolicy::of(&before) != NetworkPolicy::of(&state.record) {
            state.rebuild();
            self.apply(&mut state).await;
        }
    }

    /// Waits until the kernel has the rules, and the port of this local endpoint if one is given.
    pub(super) async fn until_applied(
        &self,
        endpoint: Option<EndpointId>,
    ) -> Result<(), ServiceError> {
        let mut attempts = self.failure.subscribe();
        let applied = async {
            loop {
                let state = self.state.lock().await;
                if let Some(failure) = attempts.borrow_and_update().clone() {
                    return Err(failure);
                }
                let is_installed = match &state.kernel {
                    Some(kernel) => kernel.is_installed(),
                    None => endpoint.is_none() && state.knowledge > Knowledge::None,
                };
                let has_port = endpoint.is_none_or(|id| state.elements.local(id).is_some());
                if (is_installed && has_port) || state.is_stopped {
                    return Ok(());
                }
                drop(state);
                // `self` has the sender, so the channel stays open.
                let _ = attempts.changed().await;
            }
        };
        match timeout(APPLIED_WITHIN, applied).await {
            Ok(applied) => applied,
            Err(_elapsed) => {
                let state = self.state.lock().await;
                Err(state.failure(&io::ErrorKind::TimedOut.into()))
            }
        }
    }

    /// Returns why the kernel lacks the policy, or a part of it.
    pub(super) async fn problem(&self) -> Option<String> {
        let failure = self.failure.borrow().as_ref().map(ToString::to_string);
        let state = self.state.lock().await;
        failure.or(state.elements.has_overflowed().then(|| {
            format!(
                "the policy of network {} needs more than {ELEMENTS_MAX} elements in the kernel, so some permissions have no effect: use sources without ports, or any",
                state.record.name
            )
        }))
    }

    /// Returns the denied flows up to now.
    pub(super) async fn denials(&self) -> NetworkDenials {
        let mut state = self.state.lock().await;
        self.record_denials(&mut state).await;
        state.denials.report(&state.record)
    }

    /// Reads the denied flows, and stores the log if that is due. An audit must not forget a rare flow at a restart.
    async fn record_denials(&self, state: &mut EnforcerState) {
        state.read_denials(&BTreeSet::new()).await;
        if state.is_stopped || !state.denials.take_due(clock::wall()) {
            return;
        }
        let network = self.network;
        let report = serde_json::json!(state.denials.report(&state.record)).to_string();
        let stored = move |store: &Store| store.set_denials(network, report.as_bytes());
        if let Err(error) = self.store.access(stored).await {
            tracing::warn!(%error, %network, "cannot store the denied flows, a restart would lose the new ones");
        }
    }

    /// Compares the kernel with the policy, and starts a repair if it differs.
    pub(super) async fn compare(&self) -> Option<ComparedItem> {
        let state = self.state.lock().await;
        state.kernel.as_ref()?;
        let desired = format!("{} elements", state.elements.elements().len());
        let actual = match self.count_differences(&state).await {
            Ok(0) => desired.clone(),
            Ok(count) => format!("{count} rules, elements or settings differ"),
            Err(error) => error.to_string(),
        };
        if actual != desired {
            self.tampered.notify_one();
        }
        Some(ComparedItem {
            kind: StateItemKind::VtepAllowlist,
            name: "weft-policy".to_owned(),
            desired: Some(desired),
            actual: Some(actual),
        })
    }

    async fn count_differences(&self, state: &EnforcerState) -> io::Result<usize> {
        let Some(kernel) = &state.kernel else {
            return Ok(0);
        };
        let elements = state.elements.elements();
        kernel.count_differences(&elements, self.link_names()).await
    }

    fn link_names(&self) -> impl Fn(EndpointId) -> String {
        |endpoint| self.dataplane.link_name(self.network, endpoint)
    }

    async fn apply(&self, state: &mut EnforcerState) {
        let applied = Box::pin(self.apply_now(state)).await;
        let failure = applied.err().map(|error| state.failure(&error));
        let text = failure.as_ref().map(ToString::to_string);
        let before = self.failure.send_replace(failure);
        if let Some(text) = text.filter(|text| before.is_none_or(|old| old.to_string() != *text)) {
            tracing::warn!("{text}");
        }
    }

    async fn apply_now(&self, state: &mut EnforcerState) -> io::Result<()> {
        let departures = state.elements.departures();
        if !departures.is_empty() {
            state.read_denials(&departures).await;
        }
        let change = state.elements.take_change();
        if state.knowledge == Knowledge::None || state.is_stopped {
            return Ok(());
        }
        if state.kernel.is_none()
            && let Some(mut kernel) = open(&*self.dataplane, self.network).await?
        {
            kernel.listen(&self.tampered).await?;
            state.kernel = Some(kernel);
        }
        let Some(kernel) = &mut state.kernel else {
            return Ok(());
        };
        if kernel.is_installed() {
            if kernel.change(&change, self.link_names()).await.is_ok() {
                return Ok(());
            }
        } else if state.knowledge < Knowledge::Synced && kernel.has_rules().await? {
            return Ok(());
        }
        let subnets = state.record.subnets.iter();
        let layout = PolicyLayout {
            is_enforced: NetworkPolicy::of(&state.record).is_enforced()
                && !defects::is_active("skip-policy"),
            subnets: subnets.map(|subnet| subnet.prefix).collect(),
        };
        // The installation would delete them. Without readable sets, there are none.
        let flows = kernel.take_denied().await.unwrap_or_default();
        state.denials.handle_flows(flows, clock::wall());
        let elements = state.elements.elements();
        let open = connections::list(&self.store, &state.record).await;
        kernel
            .install(&layout, &elements, &open, self.link_names())
            .await
    }
}

impl EnforcerState {
    fn handle_event(&mut self, event: WatcherEvent) {
        let elements = &mut self.elements;
        match event {
            WatcherEvent::Snapshot { entries, .. } => {
                elements.clear_endpoints();
                for entry in entries {
                    elements.handle_entry(
                        entry.owner,
                        &entry.table,
                        &entry.key,
                        Some(&entry.value),
                    );
                }
                self.knowledge = self.knowledge.max(Knowledge::Partial);
            }
            WatcherEvent::Change(revised) => {
                let change = revised.change;
                let value = change.value.as_ref();
                elements.handle_entry(change.owner, &change.table, &change.key, value);
            }
            WatcherEvent::State { .. } | WatcherEvent::Lagged => {}
        }
    }

    /// A node stays outdated while it is down, because its containers may still run.
    fn handle_capabilities(&mut self, event: RowEvent<NodeId, CapabilitiesRecord>) {
        for row in event.into_rows() {
            let is_outdated = !applies_policy(&row.record.capabilities);
            self.elements.set_outdated(row.key, is_outdated);
        }
    }

    fn invalidate(&mut self) {
        if let Some(kernel) = &mut self.kernel {
            kernel.invalidate();
        }
    }

    fn rebuild(&mut self) {
        self.elements.rebuild(NetworkPolicy::of(&self.record).allow);
        self.invalidate();
    }

    /// Until the rules are installed, the flows of an earlier run stay in the kernel: their ends may not be known yet.
    async fn read_denials(&mut self, departures: &BTreeSet<IpAddr>) {
        let now = clock::wall();
        if let Some(kernel) = self.kernel.as_ref().filter(|kernel| kernel.is_installed()) {
            match kernel.take_denied().await {
                Ok(flows) => self.denials.handle_flows(flows, now),
                Err(error) => {
                    tracing::debug!(%error, "cannot read the denied flows, installing the rules again");
                    self.invalidate();
                }
            }
        }
        let policy = NetworkPolicy::of(&self.record);
        self.denials
            .name_flows(&policy, &self.elements, departures, now);
    }

    fn failure(&self, error: &io::Error) -> ServiceError {
        ServiceError::kernel(
            format!("install the policy of network {}", self.record.name),
            error,
            "nftables (nft_ct, nft_reject_inet, the families inet and bridge) and labels of connections",
        )
    }
}

/// Returns `None` while this host has no endpoint in the network.
pub(super) async fn open(
    dataplane: &dyn Dataplane,
    network: NetworkId,
) -> io::Result<Option<KernelPolicy>> {
    match dataplane.namespace(network)? {
        Some(namespace) => KernelPolicy::open(namespace).await,
        None => Ok(None),
    }
}
