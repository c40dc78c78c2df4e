//! Follows the other interfaces of the containers that have a policy, and closes those of enforced networks.
//!
//! Runtimes add interfaces in any order, and notify no other plugin. So a sandbox is read when it joins and when one of its ports
//! changes, and then at growing intervals: the host gets no notification of an address in a sandbox, or of a macvlan interface.
//!
//! **Invariant:** all inputs are on this host, so a restarted daemon keeps the rules without waiting for other nodes.

use std::{collections::BTreeMap, io, path::Path, sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, Notify, watch},
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep_until},
};
use weft_cluster::{ControllerError, ServiceError, context::local_store::LocalStore};
use weft_core::{
    model::{EndpointId, EndpointRecord, NetworkId},
    policy::{NetworkPolicy, PolicyMode},
};
use weft_dataplane::{OpenSandbox, PortChanges, SandboxInterface, SandboxInterfaces, UplinkFilter};
use weft_store::{Store, StoredSandbox};

use super::rules::COMPARE_EVERY;

/// First and maximum interval at which a sandbox is read.
const READ_FIRST: Duration = Duration::from_millis(10);
const READ_MAX: Duration = Duration::from_secs(30);
/// Interval at which endpoints that have left are noticed, and faults are checked again.
const UPDATE_EVERY: Duration = Duration::from_secs(2);

/// The sandboxes of all networks that have a policy.
pub(super) struct UplinkGuard {
    store: LocalStore,
    /// `None` while no network has a policy.
    state: Mutex<Option<GuardedUplinks>>,
    port_changes: watch::Sender<PortChanges>,
    rescheduled: Notify,
    tampered: Arc<Notify>,
}

#[derive(Default)]
struct GuardedUplinks {
    modes: BTreeMap<NetworkId, PolicyMode>,
    sandboxes: BTreeMap<(NetworkId, EndpointId), GuardedSandbox>,
    filter: UplinkFilter,
    listeners: Vec<JoinSet<()>>,
    failure: Option<ServiceError>,
}

/// The sandbox of one endpoint.
#[derive(Clone)]
pub(super) struct GuardedSandbox {
    /// Its interfaces outside of Weft networks.
    pub(super) interfaces: SandboxInterfaces,
    /// The endpoints of its interfaces in Weft networks.
    pub(super) endpoints: Vec<(NetworkId, EndpointId)>,
    /// Since when it cannot be read, and why.
    pub(super) failure: Option<(Instant, String)>,
    stored: Option<StoredSandbox>,
    due: Instant,
    delay: Duration,
}

impl UplinkGuard {
    pub(super) fn new(store: LocalStore) -> Arc<Self> {
        Arc::new(Self {
            store,
            state: Mutex::default(),
            port_changes: watch::Sender::default(),
            rescheduled: Notify::new(),
            tampered: Arc::default(),
        })
    }

    /// Sets the mode of a network. A failure of the kernel is left to [`Self::failure`] and [`Self::run`].
    pub(super) async fn set_mode(
        &self,
        network: NetworkId,
        mode: PolicyMode,
    ) -> Result<(), ControllerError> {
        let mut locked = self.state.lock().await;
        let state = match &mut *locked {
            Some(state) => state,
            None => {
                let stored = self.store.access(Store::policies).await?.into_iter();
                locked.insert(GuardedUplinks {
                    modes: stored
                        .map(|(id, record)| (id, NetworkPolicy::of(&record).mode))
                        .collect(),
                    ..GuardedUplinks::default()
                })
            }
        };
        state.modes.insert(network, mode);
        state.modes.retain(|_, mode| *mode != PolicyMode::Open);
        self.rescheduled.notify_one();
        self.update(state).await?;
        match locked
            .take_if(|state| state.modes.is_empty())
            .and_then(|ended| ended.failure)
        {
            Some(failure) => Err(failure.into()),
            None => Ok(()),
        }
    }

    /// Reads the sandbox of an endpoint that has joined any network. Fails if it needs rules that the kernel refuses.
    pub(super) async fn admit(&self, endpoint: &EndpointRecord) -> Result<(), ControllerError> {
        let mut locked = self.state.lock().await;
        let Some(state) = locked.as_mut() else {
            return Ok(());
        };
        let id = endpoint.id;
        let stored = self.store.access(move |store| store.sandbox(id)).await?;
        state.sandboxes.remove(&(endpoint.network, id));
        state.read_soon(|sandbox| sandbox.stored == stored);
        self.rescheduled.notify_one();
        self.update(state).await?;
        state
            .failure(endpoint.network)
            .map_or(Ok(()), |failure| Err(failure.into()))
    }

    /// Returns why the kernel lacks the rules of a network.
    pub(super) async fn failure(&self, network: NetworkId) -> Option<ServiceError> {
        self.state.lock().await.as_ref()?.failure(network)
    }

    /// Returns what was last read of an endpoint's sandbox.
    pub(super) async fn sandbox(&self, endpoint: &EndpointRecord) -> Option<GuardedSandbox> {
        let locked = self.state.lock().await;
        locked
            .as_ref()?
            .sandboxes
            .get(&(endpoint.network, endpoint.id))
            .cloned()
    }

    /// Follows all changes until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let mut port_changes = self.port_changes.subscribe();
        let mut comparisons = interval(COMPARE_EVERY);
        comparisons.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut due = Instant::now();
        loop {
            let mut changes = None;
            let mut is_tampered = false;
            let mut must_compare = false;
            tokio::select! {
                Ok(()) = port_changes.changed() => {
                    self.port_changes.send_if_modified(|all| {
                        changes = Some(std::mem::take(all));
                        false
                    });
                }
                () = self.tampered.notified() => is_tampered = true,
                _ = comparisons.tick() => must_compare = true,
                () = self.rescheduled.notified() => {}
                () = sleep_until(due) => {}
            }
            due = Instant::now() + UPDATE_EVERY;
            let mut locked = self.state.lock().await;
            let Some(state) = locked.as_mut() else {
                continue;
            };
            if let Some(changes) = changes {
                state.read_soon(|sandbox| changes.affect(&sandbox.interfaces));
            }
            if is_tampered || (must_compare && !matches!(state.filter.is_intact().await, Ok(true)))
            {
                state.filter.invalidate();
            }
            match self.update(state).await {
                Ok(()) => {
                    due = state
                        .sandboxes
                        .values()
                        .map(|sandbox| sandbox.due)
                        .fold(due, Instant::min);
                }
                Err(ControllerError::Stopped) => return,
                Err(error) => state.failure = Some(explain(&io::Error::other(error.to_string()))),
            }
        }
    }

    /// Reads the sandboxes that are due, and writes the changes to the kernel.
    async fn update(&self, state: &mut GuardedUplinks) -> Result<(), ControllerError> {
        let networks = Vec::from_iter(state.modes.keys().copied());
        let joined = self.store.query_endpoints(move |own| {
            let all = networks.iter().flat_map(|network| own.of_network(*network));
            Vec::from_iter(
                all.filter(|stored| stored.joined)
                    .map(|stored| (stored.record.network, stored.record.id)),
            )
        });
        let joined = joined.await?;
        let mut before = std::mem::take(&mut state.sandboxes);
        for place in joined {
            state.sandboxes.insert(
                place,
                before.remove(&place).unwrap_or_else(GuardedSandbox::new),
            );
        }
        let listening = self.listen(state).await;
        let now = Instant::now();
        let mut closed = Vec::new();
        for ((network, endpoint), sandbox) in &mut state.sandboxes {
            if sandbox.due <= now {
                self.read(*endpoint, sandbox).await?;
            }
            if state.modes.get(network) == Some(&PolicyMode::Enforce) {
                closed.extend(&sandbox.interfaces.all);
            }
        }
        let applied = state.filter.apply(&closed).await;
        state.failure = applied.and(listening).err().as_ref().map(explain);
        Ok(())
    }

    /// Subscribes to notifications while there are sandboxes.
    async fn listen(&self, state: &mut GuardedUplinks) -> io::Result<()> {
        if state.sandboxes.is_empty() {
            state.listeners.clear();
        } else if state.listeners.is_empty() {
            let mut listeners = state.filter.listen(&self.tampered).await?;
            listeners.push(PortChanges::listen(self.port_changes.clone())?);
            state.listeners = listeners;
        }
        Ok(())
    }

    /// A sandbox that cannot be read keeps its rules.
    async fn read(
        &self,
        endpoint: EndpointId,
        sandbox: &mut GuardedSandbox,
    ) -> Result<(), ControllerError> {
        sandbox.stored = self
            .store
            .access(move |store| store.sandbox(endpoint))
            .await?;
        match read_interfaces(sandbox.stored.as_ref()).await {
            Ok(mut interfaces) => {
                let mut endpoints = Vec::new();
                for interface in std::mem::take(&mut interfaces.all) {
                    match self.endpoint_of(interface.clone()).await? {
                        Some(place) => endpoints.push(place),
                        None => interfaces.all.push(interface),
                    }
                }
                sandbox.interfaces = interfaces;
                sandbox.endpoints = endpoints;
                sandbox.failure = None;
            }
            Err(error) => {
                let since = sandbox
                    .failure
                    .take()
                    .map_or_else(Instant::now, |(since, _)| since);
                sandbox.failure = Some((since, error.to_string()));
            }
        }
        sandbox.schedule();
        Ok(())
    }

    /// The container may have changed the MAC address or the IP address.
    async fn endpoint_of(
        &self,
        interface: SandboxInterface,
    ) -> Result<Option<(NetworkId, EndpointId)>, ControllerError> {
        if interface.port.is_some() {
            return Ok(None);
        }
        let found = self.store.query_endpoints(move |own| {
            let records = || own.all().map(|stored| &stored.record);
            let by_address = records().find(|record| {
                record
                    .addresses()
                    .any(|own| interface.addresses.contains(&own))
            });
            let found = by_address
                .or_else(|| records().find(|record| Some(record.mac) == interface.mac))?;
            Some((found.network, found.id))
        });
        found.await
    }
}

impl GuardedUplinks {
    fn failure(&self, network: NetworkId) -> Option<ServiceError> {
        self.failure
            .clone()
            .filter(|_| self.modes.get(&network) == Some(&PolicyMode::Enforce))
    }

    fn read_soon(&mut self, is_changed: impl Fn(&GuardedSandbox) -> bool) {
        for sandbox in self
            .sandboxes
            .values_mut()
            .filter(|sandbox| is_changed(sandbox))
        {
            sandbox.due = Instant::now();
            sandbox.delay = READ_FIRST;
        }
    }
}

impl GuardedSandbox {
    fn new() -> Self {
        Self {
            interfaces: SandboxInterfaces::default(),
            endpoints: Vec::new(),
            failure: None,
            stored: None,
            due: Instant::now(),
            delay: READ_FIRST,
        }
    }

    fn schedule(&mut self) {
        let has_fault = self.failure.is_some()
            || self
                .interfaces
                .all
                .iter()
                .any(|interface| interface.port.is_none());
        self.delay = self
            .delay
            .min(if has_fault { UPDATE_EVERY } else { READ_MAX });
        self.due = Instant::now() + self.delay;
        self.delay *= 3;
    }
}

/// Empty for a virtual machine and for a joined host.
async fn read_interfaces(stored: Option<&StoredSandbox>) -> io::Result<SandboxInterfaces> {
    let Some(stored) = stored.filter(|stored| Path::new(&stored.path).is_absolute()) else {
        return Ok(SandboxInterfaces::default());
    };
    match OpenSandbox::at(Path::new(&stored.path))? {
        Some(sandbox) if !sandbox.is_host() => SandboxInterfaces::read(&sandbox).await,
        None => Err(io::Error::other(format!(
            "the daemon does not see {}",
            stored.path
        ))),
        Some(_) => Ok(SandboxInterfaces::default()),
    }
}

fn explain(error: &io::Error) -> ServiceError {
    let what = "apply the policy to the other interfaces of containers".to_owned();
    ServiceError::kernel(
        what,
        error,
        "nftables (nft_ct, nft_reject_inet, the families inet and bridge)",
    )
}
