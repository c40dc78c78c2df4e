//! The kernel's maps for the services of one network and their backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use weft_cluster::{ServiceError, context::local_store::LocalStore};
use weft_core::{
    diagnosis::fault::NodeFault,
    model::{Name, NetworkId, NetworkRecord, NodeId},
    services::{Balancer, labels::SERVICE},
    tables::NETWORKS,
};
use weft_dataplane::{BalancerLayout, KernelBalancer};
use weft_transport::WatcherEvent;

use super::reply_routes::RoutedSandboxes;
use crate::{
    reconciler::{FeatureRules, entries::EntryKnowledge},
    services::{KernelAccess, published::process::PortTargets},
};

/// How long a new backend waits for the route to it. Without one, the first connection would take a second.
const ROUTE_WITHIN: Duration = Duration::from_millis(100);
/// Interval of complete comparisons, and its increase for each service.
pub(super) const COMPARE_EVERY: Duration = Duration::from_secs(30);
const COMPARE_LATER_PER_SERVICE: Duration = Duration::from_millis(100);

/// The services of one network on this node.
pub(in crate::services) struct BalancerRules {
    pub(in crate::services) balancer: Balancer,
    /// `None` while this host has no endpoint in the network.
    pub(in crate::services) kernel: Option<(KernelBalancer, NetworkRecord)>,
    pub(super) warnings: BalancerWarnings,
    node: NodeId,
    network: NetworkId,
    store: LocalStore,
    access: KernelAccess,
    /// The revision of the entries that have arrived since the last attempt, or zero.
    revision: u64,
    routed: RoutedSandboxes,
    port_targets: watch::Sender<BTreeMap<NetworkId, Arc<PortTargets>>>,
    /// The services with changes that the published ports do not have yet.
    outdated_targets: BTreeSet<Name>,
}

/// All clones share the warnings, so that the status does not wait for the kernel.
#[derive(Clone, Default)]
pub(super) struct BalancerWarnings {
    /// For each service that has taken a name from containers of this node, the warning.
    pub(super) hidden: watch::Sender<BTreeMap<Name, String>>,
    /// The backends of this node that cannot answer the clients of published ports.
    pub(super) diverted: watch::Sender<Vec<NodeFault>>,
}

impl FeatureRules for BalancerRules {
    const NAME: &str = "weft-services";
    const NEEDS: EntryKnowledge = EntryKnowledge::Synced;

    fn handle_event(&mut self, event: WatcherEvent) {
        let balancer = &mut self.balancer;
        match event {
            WatcherEvent::Snapshot { entries, revision } => {
                balancer.clear_endpoints();
                for entry in entries {
                    balancer.handle_entry(
                        entry.owner,
                        &entry.table,
                        &entry.key,
                        Some(&entry.value),
                    );
                }
                self.revision = revision;
            }
            WatcherEvent::Change(revised) => {
                let change = revised.change;
                balancer.handle_entry(
                    change.owner,
                    &change.table,
                    &change.key,
                    change.value.as_ref(),
                );
                self.revision = self.revision.max(revised.revision);
            }
            WatcherEvent::State { .. } | WatcherEvent::Lagged => {}
        }
    }

    async fn apply(&mut self, _: EntryKnowledge, tampered: &Arc<Notify>) -> io::Result<()> {
        let network = self.network;
        self.until_routed().await;
        if self.kernel.is_none()
            && let Some(mut kernel) = self.access.balancer(network).await?
            && let Ok(Some(record)) = self.access.handle.record(NETWORKS, network).await
        {
            kernel.listen(tampered).await?;
            self.kernel = Some((kernel, record));
            self.routed.invalidate();
            self.access.adopt_sandboxes(network, &mut self.routed);
        }
        let (Some((kernel, record)), balancer) = (&mut self.kernel, &mut self.balancer) else {
            self.routed = RoutedSandboxes::default();
            self.warnings.hidden.send_modify(BTreeMap::clear);
            self.warnings.diverted.send_modify(Vec::clear);
            self.remove_port_targets();
            return Ok(());
        };
        let layout = BalancerLayout {
            gateways: record.subnets.iter().map(|it| it.gateway).collect(),
            has_published_ports: balancer.has_published_ports(),
            host: balancer.host(self.node).map(|host| host.mac),
        };
        self.routed.handle_change(balancer);
        self.warnings.hidden.send_modify(|warnings| {
            for service in balancer.changed() {
                match hidden_warning(balancer, service, &record.name, self.node) {
                    Some(warning) => warnings.insert(service.clone(), warning),
                    None => warnings.remove(service),
                };
            }
        });
        self.outdated_targets
            .extend(balancer.changed().iter().cloned());
        let change = balancer.take_change();
        let is_changed = kernel.has_layout(&layout)
            && kernel.change(&change).await.is_ok()
            && kernel.forget_connections(&change).await.is_ok();
        if !is_changed {
            kernel.install(&layout, &balancer.entries()).await?;
        }
        let mut outcome = Ok(());
        if self.routed.is_due() {
            outcome = self
                .routed
                .apply(balancer, record, self.node, &self.store)
                .await;
            self.warnings.diverted.send_replace(self.routed.warnings());
        }
        self.update_port_targets();
        outcome
    }

    fn is_pending(&self) -> bool {
        self.routed.is_due()
    }

    fn invalidate(&mut self) {
        self.kernel = None;
    }

    async fn disconnect(&mut self) {
        self.kernel = None;
    }

    async fn lacks_bridge(&self) -> bool {
        self.access.lacks_bridge(self.network).await
    }

    fn summary(&self) -> Option<String> {
        self.kernel.as_ref()?;
        let services = self.balancer.services().len();
        let entries = self.balancer.entries().len();
        Some(format!("{services} services, {entries} entries"))
    }

    async fn difference(&self) -> io::Result<Option<String>> {
        let Some((kernel, record)) = &self.kernel else {
            return Ok(None);
        };
        let (in_sandboxes, diverted) = self.routed.compare(record).await?;
        let count = in_sandboxes + kernel.count_differences(&self.balancer.entries()).await?;
        Ok(if count > 0 {
            Some(format!("{count} rules, entries or addresses differ"))
        } else {
            (!diverted.is_empty()).then(|| {
                let backends = weft_core::diagnosis::list(diverted);
                format!("the routing rules of the backend {backends} divert its replies")
            })
        })
    }

    fn begin_comparison(&mut self) -> Duration {
        self.routed.invalidate();
        COMPARE_EVERY + COMPARE_LATER_PER_SERVICE * self.balancer.services().len() as u32
    }

    fn explain(&self, error: &io::Error) -> ServiceError {
        let name = self
            .kernel
            .as_ref()
            .map_or(self.network.to_string(), |(_, record)| {
                record.name.to_string()
            });
        ServiceError::kernel(
            format!("install the services of network {name}"),
            error,
            "nftables NAT (nft_nat, nft_chain_nat), nft_numgen, nft_hash, nft_ct, nft_dup, nf_conntrack_netlink and the family bridge",
        )
    }
}

impl BalancerRules {
    pub(super) fn new(
        node: NodeId,
        network: NetworkId,
        store: &LocalStore,
        access: &KernelAccess,
        port_targets: &watch::Sender<BTreeMap<NetworkId, Arc<PortTargets>>>,
    ) -> Self {
        Self {
            balancer: Balancer::default(),
            kernel: None,
            warnings: BalancerWarnings::default(),
            node,
            network,
            store: store.clone(),
            access: access.clone(),
            revision: 0,
            routed: RoutedSandboxes::default(),
            port_targets: port_targets.clone(),
            outdated_targets: BTreeSet::new(),
        }
    }

    pub(super) fn remove_port_targets(&self) {
        self.port_targets
            .send_if_modified(|all| all.remove(&self.network).is_some());
    }

    /// Waits briefly until the driver has installed the routes to new backends.
    async fn until_routed(&mut self) {
        let network = self.network;
        let revision = std::mem::take(&mut self.revision);
        if self.kernel.is_none() || self.balancer.changed().is_empty() {
            return;
        }
        let routed = self.access.routes.wait_for(|routes| {
            routes
                .get(&network)
                .is_none_or(|installed| *installed >= revision)
        });
        if timeout(ROUTE_WITHIN, routed).await.is_err() {
            tracing::debug!(%network, "routes are late, changing the backends without them");
        }
    }

    fn update_port_targets(&mut self) {
        let mut outdated = std::mem::take(&mut self.outdated_targets);
        let balancer = &self.balancer;
        let Some(host) = balancer
            .host(self.node)
            .filter(|_| balancer.has_published_ports())
        else {
            return self.remove_port_targets();
        };
        self.port_targets.send_if_modified(|all| {
            let targets = Arc::make_mut(all.entry(self.network).or_insert_with(|| {
                outdated.extend(balancer.published().map(|service| service.name.clone()));
                Arc::default()
            }));
            let host: Vec<_> = host.addresses().map(|prefix| prefix.0.addr()).collect();
            let mut is_changed = targets.host != host;
            targets.host = host;
            for name in outdated {
                let service = balancer.services().get(&name);
                let service = service.filter(|service| !service.spec.publish.is_empty());
                let choice = service.map(|service| Arc::new(balancer.choice(service)));
                is_changed |= targets.backends.remove(&name) != choice;
                targets.backends.extend(choice.map(|choice| (name, choice)));
            }
            is_changed
        });
    }
}

/// Names one container of a node that has lost its name to a service.
fn hidden_warning(
    balancer: &Balancer,
    service: &Name,
    network: &Name,
    node: NodeId,
) -> Option<String> {
    let hidden = balancer
        .hidden(service)
        .find(|hidden| hidden.node == node)?;
    Some(format!(
        "container {} gets no connections to its name {service} in network {network}, because the labels of other containers define a service with that name: rename one of them, or give it the label {SERVICE}={service} to share the service",
        hidden.record.name
    ))
}
