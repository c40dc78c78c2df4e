//! One overlay network on this node, and the reconciliation of its kernel state.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::{
    sync::{Mutex, Notify},
    time::Instant,
};
use tracing_mutex::stdsync::RwLock;
use weft_contract::{DataplaneView, DriverError, Options, ReconcileCause, Reconciled};
use weft_core::{
    model::{EndpointId, EndpointRecord, Name, NetworkId, NetworkRecord, Subnet},
    overlay::{self, DataplaneState, LinkId, StateChange, mtu_option},
};
use weft_dataplane::{
    Dataplane, DataplaneError, SandboxAttachment, reconcile_with, sandbox_exists, steps,
};

use super::{
    sandboxes::Sandboxes,
    tunnels::{NetworkTunnels, TunnelsOfNetwork, Underlays},
};

pub(super) struct OverlayNetwork {
    /// The record without its options, which can change and are in `state`.
    pub(super) record: NetworkRecord,
    /// Held across a reconciliation, so that an older desired state is never applied over a newer one.
    pub(super) state: Mutex<OverlayNetworkState>,
    /// Notified when the sandbox of an endpoint no longer exists.
    sandbox_lost: Arc<Notify>,
    failure: Failure,
    tunnels: NetworkTunnels,
}

/// Reason why the last reconciliation failed. Can be read during a reconciliation.
type Failure = Arc<RwLock<Option<String>>>;

pub(super) struct OverlayNetworkState {
    id: NetworkId,
    /// The name of the network, for the log.
    pub(super) name: Name,
    pub(super) options: Options,
    dataplane: Arc<dyn Dataplane>,
    pub(super) overlay: overlay::OverlayState,
    pub(super) endpoints: BTreeMap<EndpointId, EndpointRecord>,
    /// Sandboxes that contain endpoints of this network.
    sandboxes: Sandboxes,
    sandbox_lost: Arc<Notify>,
    /// Number of peer records that were rejected as invalid.
    pub(super) refused: u64,
    /// Whether the kernel state of an earlier process was read and adopted.
    has_adopted: bool,
    /// Set by `delete_network`: a concurrent call that still has a reference must not program the network again.
    pub(super) gone: bool,
    last: Option<ReconcileRecord>,
    failure: Failure,
    tunnels: NetworkTunnels,
    /// The underlays of other nodes, which limit the MTU unless an option sets it.
    underlays: Arc<Underlays>,
    /// Endpoints whose MTU the data plane could not change in the last complete comparison.
    with_old_mtu: Vec<EndpointId>,
    counts: ReconcileCounts,
}

/// The last reconciliation.
struct ReconcileRecord {
    at: Instant,
    took: Duration,
    why: ReconcileCause,
    outcome: Result<usize, DataplaneError>,
}

#[derive(Default)]
struct ReconcileCounts {
    reconciliations: u64,
    steps: u64,
    failures: u64,
}

impl OverlayNetwork {
    pub(super) fn new(
        record: &NetworkRecord,
        overlay: overlay::OverlayState,
        dataplane: Arc<dyn Dataplane>,
        underlays: Arc<Underlays>,
    ) -> Self {
        let mut sandboxes = Sandboxes::default();
        for placed in dataplane.remembered(record.id) {
            sandboxes.remember(placed);
        }
        let sandbox_lost = Arc::<Notify>::default();
        let failure = Failure::default();
        let tunnels = NetworkTunnels::default();
        let state = OverlayNetworkState {
            id: record.id,
            name: record.name.clone(),
            options: record.options.clone(),
            dataplane,
            overlay,
            endpoints: BTreeMap::new(),
            sandboxes,
            sandbox_lost: sandbox_lost.clone(),
            refused: 0,
            has_adopted: false,
            gone: false,
            last: None,
            failure: failure.clone(),
            tunnels: tunnels.clone(),
            underlays,
            with_old_mtu: Vec::new(),
            counts: ReconcileCounts::default(),
        };
        Self {
            record: NetworkRecord {
                options: Options::new(),
                ..record.clone()
            },
            state: Mutex::new(state),
            sandbox_lost,
            failure,
            tunnels,
        }
    }

    /// Returns the tunnels of the network, if this node has any.
    pub(super) fn tunnels(&self) -> Option<Arc<TunnelsOfNetwork>> {
        let tunnels = self.tunnels.read();
        tunnels.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether packets between endpoints are routed, because the network has several subnets of a family.
    pub(super) fn has_routes(&self, is_v6: bool) -> bool {
        let of_family = |subnet: &&Subnet| subnet.prefix.0.addr().is_ipv6() == is_v6;
        self.record.subnets.iter().filter(of_family).count() > 1
    }

    /// Returns why the last reconciliation failed; `None` if it succeeded.
    pub(super) fn failure(&self) -> Option<String> {
        let failure = self.failure.read();
        failure.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reconciles the kernel state, and moves recreated interfaces back into their sandboxes.
    pub(super) async fn repair_state(&self, why: ReconcileCause) {
        self.state.lock().await.repair_state(why).await;
    }

    pub(super) async fn next_lost(&self) -> EndpointId {
        loop {
            let next = self.state.lock().await.sandboxes.next_lost();
            match next {
                Some(endpoint) => return endpoint,
                None => self.sandbox_lost.notified().await,
            }
        }
    }
}

impl OverlayNetworkState {
    /// Reconciles the kernel state with the desired state.
    pub(super) async fn apply(&mut self, why: ReconcileCause) -> Result<(), DriverError> {
        let at = Instant::now();
        let outcome = self.reconcile(why).await;
        self.counts.reconciliations += 1;
        match &outcome {
            Ok(steps) => self.counts.steps += *steps as u64,
            Err(_) => self.counts.failures += 1,
        }
        let failed = outcome.clone().map(drop);
        self.last = Some(ReconcileRecord {
            at,
            took: at.elapsed(),
            why,
            outcome,
        });
        self.share_failure(self.problem());
        failed.map_err(|error| match error {
            DataplaneError::Taken { .. } | DataplaneError::PortsExhausted { .. } => {
                DriverError::Taken(error)
            }
            DataplaneError::LinkGone(_)
            | DataplaneError::Refused { .. }
            | DataplaneError::Sandbox { .. }
            | DataplaneError::NoLinks => error.into(),
        })
    }

    /// Executes only the steps for changed endpoints if the kernel state is known, and otherwise compares the complete state.
    async fn reconcile(&mut self, why: ReconcileCause) -> Result<usize, DataplaneError> {
        let limit = match mtu_option(&self.options) {
            Some(_) => u32::MAX,
            None => self.underlays.mtu_limit(self.overlay.vteps()),
        };
        self.overlay.set_mtu_limit(limit);
        let is_known = matches!(
            why,
            ReconcileCause::Join | ReconcileCause::Leave | ReconcileCause::Event
        ) && !self.gone;
        let change = self.overlay.take_change().filter(|_| is_known);
        let done = match change {
            Some(change) => self.apply_change(change).await,
            None => None,
        };
        let count = match done {
            Some(count) => count,
            None => self.compare_all().await?,
        };
        self.overlay.handle_applied();
        Ok(count)
    }

    /// Returns the number of steps, or `None` if a step has failed and the complete state must be compared.
    async fn apply_change(&mut self, change: StateChange) -> Option<usize> {
        let steps = steps(&change.before, &change.after);
        let count = steps.len();
        if count > 0 {
            self.dataplane.apply(self.id, steps).await.ok()?;
        }
        if !change.after.allowlists.is_empty() {
            self.share_tunnels(&change.after);
        }
        Some(count)
    }

    async fn compare_all(&mut self) -> Result<usize, DataplaneError> {
        let (dataplane, id) = (self.dataplane.clone(), self.id);
        let mut changes_mtu = false;
        let count = reconcile_with(&*dataplane, id, |actual| {
            self.inspect_actual(actual);
            let desired = self.desired();
            self.share_tunnels(&desired);
            changes_mtu |= !with_other_mtu(actual, &desired).is_empty();
            desired
        })
        .await?;
        self.with_old_mtu = match changes_mtu {
            true => with_other_mtu(&dataplane.list(id).await?, &self.desired()),
            false => Vec::new(),
        };
        Ok(count)
    }

    fn share_tunnels(&self, desired: &DataplaneState) {
        let tunnels = TunnelsOfNetwork::of(desired).map(Arc::new);
        *self.tunnels.write().unwrap_or_else(PoisonError::into_inner) = tunnels;
    }

    /// Inspects the kernel state before it is changed. Afterwards, a missing interface has been recreated and its loss is
    /// invisible.
    fn inspect_actual(&mut self, actual: &DataplaneState) {
        if !self.has_adopted {
            let mut left = actual.clone();
            // A link has no MTU if a crash has interrupted its creation. It cannot be completed, and would fail each comparison.
            left.links.retain(|_, link| link.mtu() > 0);
            self.overlay.adopt(left);
            self.has_adopted = true;
        }
        let is_there = |placed: &SandboxAttachment| sandbox_exists(&*self.dataplane, placed);
        for endpoint in self.sandboxes.find_lost(actual, is_there) {
            tracing::info!(network = %self.name, %endpoint, "sandbox of the endpoint no longer exists");
            self.sandbox_lost.notify_one();
        }
    }

    fn desired(&self) -> DataplaneState {
        match self.gone {
            true => DataplaneState::default(),
            false => self.overlay.desired(),
        }
    }

    async fn repair_state(&mut self, why: ReconcileCause) {
        let before = self.problem();
        if self.apply(why).await.is_ok() {
            self.restore_placements().await;
            self.share_failure(self.problem());
        }
        let problem = self.problem();
        if let Some(error) = &problem
            && problem != before
        {
            tracing::warn!(network = %self.name, %error, "data plane reconciliation failed, retrying");
        }
    }

    /// Moves recreated interfaces into the sandboxes of their endpoints. After a failure, continues with the next one and retries
    /// later.
    async fn restore_placements(&mut self) {
        for endpoint in self.sandboxes.lost() {
            self.restore_placement(endpoint).await;
        }
    }

    /// The same for one endpoint, if it has lost its interface: the namespace of the network may have ended with the last daemon.
    pub(super) async fn restore_placement(&mut self, endpoint: EndpointId) {
        let Some(SandboxAttachment {
            path, placement, ..
        }) = self.sandboxes.waiting(endpoint)
        else {
            return;
        };
        let link = self.dataplane.link_name(self.id, endpoint);
        match self.dataplane.place(&link, &path, &placement).await {
            Ok(_name) => self.sandboxes.handle_placed(endpoint),
            Err(error) => {
                if let Some(last) = &mut self.last {
                    last.outcome = Err(error);
                }
            }
        }
    }

    /// Removes the kernel state that a failed join has left: some of its steps may have succeeded. The next periodic reconciliation
    /// removes the rest. The join is still shown as the last reconciliation.
    pub(super) async fn undo_join(&mut self) {
        let undone = self.reconcile(ReconcileCause::Changed).await;
        self.share_failure(undone.err().map(|error| error.to_string()));
    }

    fn share_failure(&self, reason: Option<String>) {
        let mut failure = self.failure.write().unwrap_or_else(PoisonError::into_inner);
        *failure = reason;
    }

    fn problem(&self) -> Option<String> {
        let last = self.last.as_ref()?;
        if let Err(error) = &last.outcome {
            return Some(error.to_string());
        }
        let joined = self
            .with_old_mtu
            .iter()
            .filter(|id| self.overlay.has_joined(**id));
        let mut endpoints = joined.filter_map(|id| self.endpoints.get(id));
        let first = &endpoints.next()?.name;
        let others = match endpoints.count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        Some(format!(
            "cannot change the MTU of endpoint {first}{others}: the daemon does not find the interface in any network namespace \
             that it sees; restart the container"
        ))
    }

    /// Records that an endpoint was moved into a sandbox.
    pub(super) fn remember(&mut self, placed: SandboxAttachment) {
        if let Err(error) = self.dataplane.remember(self.id, &placed) {
            tracing::warn!(network = %self.name, %error, "cannot save the endpoint's sandbox: after a restart, this daemon will not notice that the sandbox was removed");
        }
        self.sandboxes.remember(placed);
    }

    /// Removes an endpoint from the overlay and from the kernel.
    pub(super) async fn leave(&mut self, endpoint: EndpointId) -> Result<(), DriverError> {
        self.overlay.handle_leave(endpoint);
        self.sandboxes.forget(endpoint);
        self.apply(ReconcileCause::Leave).await?;
        self.dataplane.forget(self.id, endpoint);
        Ok(())
    }

    /// Forgets all sandboxes of a removed network.
    pub(super) fn forget_sandboxes(&mut self) {
        for placed in self.dataplane.remembered(self.id) {
            self.dataplane.forget(self.id, placed.placement.endpoint);
        }
        self.sandboxes = Sandboxes::default();
    }

    /// Compares the desired state with the kernel state.
    pub(super) async fn view(&self) -> DataplaneView {
        let actual = self.dataplane.list(self.id).await;
        let problem = actual.as_ref().err().map(ToString::to_string);
        DataplaneView {
            carries_packets: self.dataplane.has_links(),
            compared: overlay::compare(&self.desired(), &actual.unwrap_or_default()),
            problem,
            last: self.last.as_ref().map(|last| Reconciled {
                ago: last.at.elapsed(),
                took: last.took,
                why: last.why,
                outcome: last.outcome.clone().map_err(|error| error.to_string()),
            }),
            reconciliations: self.counts.reconciliations,
            steps: self.counts.steps,
            failures: self.counts.failures,
        }
    }
}

/// Returns the endpoints whose links exist with another MTU than the desired one.
fn with_other_mtu(actual: &DataplaneState, desired: &DataplaneState) -> Vec<EndpointId> {
    let differing = desired.links.iter().filter_map(|(id, link)| match id {
        LinkId::Endpoint(endpoint) => {
            (actual.links.get(id)?.mtu() != link.mtu()).then_some(*endpoint)
        }
        LinkId::Bridge(_) | LinkId::Vxlan(_) => None,
    });
    differing.collect()
}
