//! Network policies on this node. Only a network with a policy has a task.
//!
//! **Invariant:** a node stores each policy that it applies, and never replaces it by one with a lower revision. So neither an old
//! record after a restart nor a restored backup opens a network.

mod connections;
mod enforcer;
mod faults;
mod options;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use tokio::{sync::watch, task::JoinSet};
use weft_core::{
    model::{EndpointRecord, Name, NetworkId, NetworkRecord},
    overlay::ComparedItem,
    policy::{self, NetworkDenials, NetworkPolicy, PolicyListing, PolicySnapshot},
    tables::{CAPABILITIES, SERVICES},
    watch::EntryScope,
};
use weft_dataplane::Dataplane;
use weft_driver::Options;
use weft_store::Store;
use weft_transport::{Handle, Stopped};

use self::enforcer::{COMPARE_EVERY, Enforcer};
use crate::{
    Context, ControllerError, Dependencies, MemberDirectory, ServiceError,
    context::local_store::LocalStore,
};

/// Applies and lists the policies of networks.
pub struct Policies {
    context: Context,
    /// With stale entries.
    handle: Handle,
    store: LocalStore,
    members: MemberDirectory,
    /// Not set on a node without a data plane, whose endpoints send no packets.
    dataplane: OnceLock<Arc<dyn Dataplane>>,
    running: watch::Sender<BTreeMap<NetworkId, RunningPolicy>>,
    pending: faults::PendingTimes,
}

struct RunningPolicy {
    enforcer: Arc<Enforcer>,
    task: JoinSet<Result<(), Stopped>>,
}

impl Policies {
    pub(crate) fn new(
        parts: &Dependencies,
        context: &Context,
        members: &MemberDirectory,
    ) -> Arc<Self> {
        context.faults().register(Self {
            context: context.clone(),
            handle: parts.handle.in_scope(EntryScope::WithStale),
            store: LocalStore::new(&parts.store),
            members: members.clone(),
            dataplane: OnceLock::new(),
            running: watch::Sender::default(),
            pending: faults::PendingTimes::default(),
        })
    }

    /// Lets this node program the kernel. Must be called before the controller runs.
    pub fn configure(&self, dataplane: Arc<dyn Dataplane>) {
        self.dataplane.get_or_init(|| dataplane);
    }

    /// Lists the policy of one network, or of all that have one or have containers with permissions.
    pub async fn list(&self, network: Option<&str>) -> Result<Vec<PolicyListing>, ControllerError> {
        let nodes = self.context.admitted_names().await?;
        let services = self.handle.rows(SERVICES).await?;
        let mut listings = Vec::new();
        for record in self.context.one_network_or_all(network).await? {
            let own = services.iter().filter(|row| row.key.0 == record.id);
            let own: Vec<_> = own.map(|row| row.record.clone()).collect();
            let snapshot = self.read(&record).await?;
            let listing = snapshot.listing(record.name, &own, &nodes);
            let mut containers = listing.containers.iter();
            if network.is_some()
                || snapshot.policy.is_active()
                || containers.any(|container| !container.allow.is_empty())
            {
                listings.push(listing);
            }
        }
        Ok(listings)
    }

    /// Compares the kernel with the policy of a network, and starts a repair if it differs.
    pub async fn compare(&self, network: NetworkId) -> Option<ComparedItem> {
        self.enforcer(network)?.compare().await
    }

    /// Applies the policy of a network. Called before its driver gets it, so that the rules precede the first port.
    pub(crate) async fn set_up(&self, record: &NetworkRecord) -> Result<(), ControllerError> {
        let record = self.newest(record).await?;
        if !NetworkPolicy::of(&record).is_active() {
            return self.remove(record.id).await;
        }
        if let Some(enforcer) = self.enforcer(record.id) {
            enforcer.set_record(record.clone()).await;
        } else if let Some(dataplane) = self.dataplane.get() {
            self.start(&record, dataplane).await?;
        }
        let stored = move |store: &Store| store.set_policy(record.id, Some(&record));
        self.store.access(stored).await
    }

    /// Removes the policy of a network, if it has one.
    pub(crate) async fn remove(&self, network: NetworkId) -> Result<(), ControllerError> {
        let mut running = None;
        self.running
            .send_modify(|all| running = all.remove(&network));
        let stored = self.store.access(Store::policies).await?;
        if running.is_none() && !stored.contains_key(&network) {
            return Ok(());
        }
        if let Some(mut running) = running {
            // In this order, the task does not end during a write to the data file.
            running.enforcer.stop().await;
            running.task.shutdown().await;
        }
        let cleared = async {
            if let Some(dataplane) = self.dataplane.get()
                && let Some(mut kernel) = enforcer::open(&**dataplane, network).await?
            {
                kernel.clear().await?;
            }
            Ok(())
        };
        cleared.await.map_err(|error| {
            let what = "remove the policy of a network".to_owned();
            ServiceError::kernel(what, &error, "nftables")
        })?;
        let removed = move |store: &Store| store.set_policy(network, None);
        self.store.access(removed).await
    }

    /// Waits until the rules know an endpoint that was just published. Fails if this node cannot install them.
    pub(crate) async fn admit(&self, endpoint: &EndpointRecord) -> Result<(), ControllerError> {
        match self.enforcer(endpoint.network) {
            Some(enforcer) => Ok(enforcer.until_applied(Some(endpoint.id)).await?),
            None => Ok(()),
        }
    }

    /// Waits until the policy in these options is in effect on this node, which has set up the network with them.
    pub(crate) async fn until_applied(
        &self,
        network: NetworkId,
        driver: &Name,
        options: &Options,
    ) -> Result<(), ControllerError> {
        let requested = NetworkPolicy::read(driver, options);
        let stored = self.store.access(Store::policies).await?.remove(&network);
        if stored.is_some_and(|stored| NetworkPolicy::of(&stored) != requested) {
            let text = "has a newer policy than the restored cluster: repeat the change there";
            return Err(ServiceError::Membership(text.to_owned()).into());
        }
        match self.enforcer(network) {
            Some(enforcer) => Ok(enforcer.until_applied(None).await?),
            None => Ok(()),
        }
    }

    /// Returns a network with the stored policy, if that is newer than its own.
    pub(crate) async fn newest(
        &self,
        record: &NetworkRecord,
    ) -> Result<NetworkRecord, ControllerError> {
        let stored = self.store.access(Store::policies).await?.remove(&record.id);
        let stored = stored.filter(|stored| {
            stored.is_same(record) && policy::revision(stored) > policy::revision(record)
        });
        Ok(match stored {
            Some(stored) => policy::with_policy_of(record.clone(), &stored),
            None => record.clone(),
        })
    }

    /// Returns the policy of a network, with its endpoints only if it is active.
    pub(crate) async fn snapshot(
        &self,
        record: &NetworkRecord,
    ) -> Result<PolicySnapshot, ControllerError> {
        if !NetworkPolicy::of(record).is_active() {
            return Ok(PolicySnapshot::default());
        }
        self.read(record).await
    }

    /// Returns the denied flows that this node has recorded in a network.
    pub(crate) async fn own_denials(
        &self,
        network: NetworkId,
    ) -> Result<Option<NetworkDenials>, ControllerError> {
        let Some(enforcer) = self.enforcer(network) else {
            return Ok(None);
        };
        // The flows are deleted in the kernel before they are recorded.
        let recorded = async move { Some(enforcer.denials().await) };
        self.context.run_in_task(Box::pin(recorded)).await
    }

    async fn read(&self, record: &NetworkRecord) -> Result<PolicySnapshot, ControllerError> {
        let mut snapshot = PolicySnapshot {
            policy: NetworkPolicy::of(record),
            ..PolicySnapshot::default()
        };
        let endpoints = &mut snapshot.endpoints;
        for entry in self.handle.list(record.id, None).await? {
            endpoints.handle_entry(entry.owner, &entry.table, &entry.key, Some(&entry.value));
        }
        for row in self.handle.rows(CAPABILITIES).await? {
            endpoints.set_outdated(row.key, !options::applies_policy(&row.record.capabilities));
        }
        Ok(snapshot)
    }

    async fn start(
        &self,
        record: &NetworkRecord,
        dataplane: &Arc<dyn Dataplane>,
    ) -> Result<(), ControllerError> {
        let enforcer = Enforcer::new(
            self.context.node(),
            record.clone(),
            dataplane.clone(),
            self.store.clone(),
        );
        let enforcer = Arc::new(enforcer.await?);
        if let Some(features) = dataplane.features() {
            features.register(record.id, &enforcer, COMPARE_EVERY);
        }
        let mut task = JoinSet::new();
        task.spawn(enforcer.clone().run(self.handle.clone()));
        let started = [(record.id, RunningPolicy { enforcer, task })];
        self.running.send_modify(|all| all.extend(started));
        Ok(())
    }

    fn enforcer(&self, network: NetworkId) -> Option<Arc<Enforcer>> {
        let running = self.running.borrow();
        Some(running.get(&network)?.enforcer.clone())
    }
}
