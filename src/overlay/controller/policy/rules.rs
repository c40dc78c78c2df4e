//! The kernel's sets for the endpoints of one network that has a policy, and the denied flows.

use std::{collections::BTreeSet, io, net::IpAddr, sync::Arc, time::Duration};

use tokio::sync::Notify;
use weft_cluster::{ControllerError, ServiceError, context::local_store::LocalStore};
use weft_core::{
    model::{CapabilitiesRecord, EndpointId, NetworkId, NetworkRecord, NodeId},
    policy::{
        DenialCounts, DenialLog, ELEMENTS_MAX, NetworkDenials, NetworkPolicy, PolicyElements,
    },
};
use weft_dataplane::{Dataplane, KernelPolicy, PolicyLayout, defects};
use weft_store::Store;
use weft_transport::{RowEvent, WatcherEvent, clock};

use super::{connections, options::applies_policy};
use crate::reconciler::{FeatureRules, entries::EntryKnowledge};

/// Interval of complete comparisons.
pub(super) const COMPARE_EVERY: Duration = Duration::from_secs(60);

/// The policy of one network on this node.
pub(super) struct PolicyRules {
    dataplane: Arc<dyn Dataplane>,
    store: LocalStore,
    record: NetworkRecord,
    elements: PolicyElements,
    denials: DenialLog,
    /// `None` while this host has no endpoint in the network.
    kernel: Option<KernelPolicy>,
}

impl FeatureRules for PolicyRules {
    const NAME: &str = "weft-policy";
    const NEEDS: EntryKnowledge = EntryKnowledge::Partial;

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
            }
            WatcherEvent::Change(revised) => {
                let change = revised.change;
                let value = change.value.as_ref();
                elements.handle_entry(change.owner, &change.table, &change.key, value);
            }
            WatcherEvent::State { .. } | WatcherEvent::Lagged => {}
        }
    }

    async fn apply(&mut self, knowledge: EntryKnowledge, tampered: &Arc<Notify>) -> io::Result<()> {
        let departures = self.elements.departures();
        if !departures.is_empty() {
            self.read_denials(&departures).await;
        }
        let change = self.elements.take_change();
        if self.kernel.is_none()
            && let Some(mut kernel) = open(&*self.dataplane, self.record.id).await?
        {
            kernel.listen(tampered).await?;
            self.kernel = Some(kernel);
        }
        let link_name = |endpoint| self.dataplane.link_name(self.record.id, endpoint);
        let Some(kernel) = &mut self.kernel else {
            return Ok(());
        };
        if kernel.is_installed() {
            if kernel.change(&change, link_name).await.is_ok() {
                return Ok(());
            }
        } else if knowledge < EntryKnowledge::Synced && kernel.has_rules().await? {
            return Ok(());
        }
        let subnets = self.record.subnets.iter();
        let layout = PolicyLayout {
            is_enforced: NetworkPolicy::of(&self.record).is_enforced()
                && !defects::is_active("skip-policy"),
            subnets: subnets.map(|subnet| subnet.prefix).collect(),
        };
        // The installation would delete them. Without readable sets, there are none.
        let flows = kernel.take_denied().await.unwrap_or_default();
        self.denials.handle_flows(flows, clock::wall());
        let elements = self.elements.elements();
        let open = connections::list(&self.store, &self.record).await;
        kernel.install(&layout, &elements, &open, link_name).await
    }

    fn invalidate(&mut self) {
        if let Some(kernel) = &mut self.kernel {
            kernel.invalidate();
        }
    }

    async fn disconnect(&mut self) {
        self.read_denials(&BTreeSet::new()).await;
        self.kernel = None;
    }

    async fn lacks_bridge(&self) -> bool {
        matches!(open(&*self.dataplane, self.record.id).await, Ok(None))
    }

    fn summary(&self) -> Option<String> {
        self.kernel.as_ref()?;
        Some(format!("{} elements", self.elements.elements().len()))
    }

    async fn difference(&self) -> io::Result<Option<String>> {
        let Some(kernel) = &self.kernel else {
            return Ok(None);
        };
        let link_name = |endpoint| self.dataplane.link_name(self.record.id, endpoint);
        let count = kernel
            .count_differences(&self.elements.elements(), link_name)
            .await?;
        Ok((count > 0).then(|| format!("{count} rules, elements or settings differ")))
    }

    fn begin_comparison(&mut self) -> Duration {
        if self.elements.has_overflowed() {
            self.rebuild();
        }
        COMPARE_EVERY
    }

    fn explain(&self, error: &io::Error) -> ServiceError {
        ServiceError::kernel(
            format!("install the policy of network {}", self.record.name),
            error,
            "nftables (nft_ct, nft_reject_inet, the families inet and bridge) and labels of connections",
        )
    }
}

impl PolicyRules {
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
            dataplane,
            store,
            elements: PolicyElements::new(node, NetworkPolicy::of(&record).allow),
            denials: stored.map_or(DenialLog::new(clock::wall()), DenialLog::restore),
            kernel: None,
            record,
        })
    }

    /// Returns whether the policy in the options has changed.
    pub(super) fn set_record(&mut self, record: NetworkRecord) -> bool {
        let before = std::mem::replace(&mut self.record, record);
        let is_changed = NetworkPolicy::of(&before) != NetworkPolicy::of(&self.record);
        if is_changed {
            self.rebuild();
        }
        is_changed
    }

    /// A node stays outdated while it is down, because its containers may still run.
    pub(super) fn handle_capabilities(&mut self, event: RowEvent<NodeId, CapabilitiesRecord>) {
        for row in event.into_rows() {
            let is_outdated = !applies_policy(&row.record.capabilities);
            self.elements.set_outdated(row.key, is_outdated);
        }
    }

    /// Returns whether the kernel has the rules, and the port of this local endpoint if one is given.
    pub(super) fn is_applied(&self, endpoint: Option<EndpointId>) -> bool {
        let is_installed = self
            .kernel
            .as_ref()
            .map_or(endpoint.is_none(), KernelPolicy::is_installed);
        is_installed && endpoint.is_none_or(|id| self.elements.local(id).is_some())
    }

    /// Returns the problem if the kernel lacks a part of the policy.
    pub(super) fn overflow(&self) -> Option<String> {
        self.elements.has_overflowed().then(|| {
            format!(
                "the policy of network {} needs more than {ELEMENTS_MAX} elements in the kernel, so some permissions have no effect: use sources without ports, or any",
                self.record.name
            )
        })
    }

    pub(super) fn denial_counts(&self) -> DenialCounts {
        self.denials.counts()
    }

    pub(super) fn denials(&self) -> NetworkDenials {
        self.denials.report(&self.record)
    }

    /// Reads the denied flows, and stores the log if that is due. An audit must not forget a rare flow at a restart.
    pub(super) async fn record_denials(&mut self) {
        self.read_denials(&BTreeSet::new()).await;
        if !self.denials.take_due(clock::wall()) {
            return;
        }
        let network = self.record.id;
        let report = serde_json::json!(self.denials.report(&self.record)).to_string();
        let stored = move |store: &Store| store.set_denials(network, report.as_bytes());
        if let Err(error) = self.store.access(stored).await {
            tracing::warn!(%error, %network, "cannot store the denied flows, a restart would lose the new ones");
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
