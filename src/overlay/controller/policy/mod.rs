//! Network policies on this node. Only a network with a policy has a task.
//!
//! **Invariant:** a node stores each policy that it applies, and never replaces it by one with a lower revision. So neither an old
//! record after a restart nor a restored backup opens a network.

mod bypasses;
mod connections;
mod enforcer;
mod faults;
mod feature;
mod options;
mod rules;
mod uplinks;

use std::{collections::BTreeMap, sync::Arc};

use tokio::{sync::watch, task::JoinSet};
use weft_cluster::{Cluster, Context, ControllerError, context::local_store::LocalStore};
use weft_core::{
    model::{NetworkId, NetworkRecord},
    policy::{self, NetworkDenials, NetworkPolicy, PolicyListing, PolicyMode, PolicySnapshot},
    tables::{CAPABILITIES, CONTAINER_LABELS, SERVICES},
    watch::EntryScope,
};
use weft_dataplane::Dataplane;
use weft_store::Store;
use weft_transport::Handle;

use self::{
    bypasses::PolicyBypasses,
    enforcer::Enforcer,
    rules::{COMPARE_EVERY, PolicyRules},
    uplinks::UplinkGuard,
};
use crate::dataplane::DataplaneSlot;

/// Applies and lists the policies of networks.
pub struct Policies {
    context: Context,
    dataplane: DataplaneSlot,
    /// With stale entries.
    handle: Handle,
    store: LocalStore,
    running: watch::Sender<BTreeMap<NetworkId, RunningPolicy>>,
    pending: faults::PendingTimes,
    uplinks: Arc<UplinkGuard>,
    bypasses: Arc<PolicyBypasses>,
}

struct RunningPolicy {
    enforcer: Arc<Enforcer>,
    task: JoinSet<()>,
    /// All policies share it, so it ends with the last one.
    uplink_task: Arc<JoinSet<()>>,
}

impl Policies {
    pub(crate) fn new(cluster: &Cluster, dataplane: &DataplaneSlot) -> Arc<Self> {
        let Cluster { parts, context, .. } = cluster;
        let store = LocalStore::new(&parts.store);
        let uplinks = UplinkGuard::new(store.clone());
        let bypasses = context
            .faults()
            .register(PolicyBypasses::new(store.clone(), uplinks.clone()));
        context.faults().register(Self {
            context: context.clone(),
            dataplane: dataplane.clone(),
            handle: parts.handle.in_scope(EntryScope::WithStale),
            store,
            running: watch::Sender::default(),
            pending: faults::PendingTimes::default(),
            uplinks,
            bypasses,
        })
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
            let labels = self.handle.rows(CONTAINER_LABELS.of(record.id)).await?;
            let labels = labels
                .into_iter()
                .map(|row| (row.key, row.record))
                .collect();
            let listing = snapshot.listing_with_labels(record.name, &own, &nodes, &labels);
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

    /// Sets the Docker network of each bridge of the host, for the warnings.
    pub fn set_bridge_names(&self, names: BTreeMap<String, String>) {
        self.bypasses.set_bridge_names(names);
    }

    /// Returns a network with the stored policy, if that is newer than its own.
    async fn newest(&self, record: &NetworkRecord) -> Result<NetworkRecord, ControllerError> {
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
        let rules = PolicyRules::new(
            self.context.node(),
            record.clone(),
            dataplane.clone(),
            self.store.clone(),
        );
        let enforcer = Enforcer::new(rules.await?);
        if let Some(features) = dataplane.features() {
            features.register(record.id, &enforcer, COMPARE_EVERY);
        }
        let enforced = enforcer.clone().enforce(self.handle.clone(), record.id);
        let task = self.context.monitor().spawn(enforced);
        self.running.send_modify(|all| {
            let uplink_task = match all.values().next() {
                Some(other) => other.uplink_task.clone(),
                None => Arc::new(self.context.monitor().spawn(self.uplinks.clone().run())),
            };
            all.insert(
                record.id,
                RunningPolicy {
                    enforcer,
                    task,
                    uplink_task,
                },
            );
        });
        Ok(())
    }

    async fn guard_uplinks(
        &self,
        network: NetworkId,
        mode: PolicyMode,
    ) -> Result<(), ControllerError> {
        if self
            .dataplane
            .get()
            .is_some_and(|dataplane| dataplane.has_links())
        {
            Box::pin(self.uplinks.set_mode(network, mode)).await?;
        }
        Ok(())
    }

    fn enforcer(&self, network: NetworkId) -> Option<Arc<Enforcer>> {
        let running = self.running.borrow();
        Some(running.get(&network)?.enforcer.clone())
    }
}
