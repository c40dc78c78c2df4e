//! Runs the [rules](super::rules) of one network, and gives them their other inputs.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use tokio::time::{MissedTickBehavior, interval, timeout};
use weft_cluster::{ControllerError, ServiceError};
use weft_core::{
    model::{EndpointId, Name, NetworkId, NetworkRecord},
    policy::{DenialCounts, NetworkDenials},
    tables::CAPABILITIES,
};
use weft_transport::{Handle, Stopped};

use super::{Policies, rules::PolicyRules};
use crate::reconciler::{FeatureRules, Reconciler, entries::watch_entries};

/// Interval at which the denied flows are read.
const READ_EVERY: Duration = Duration::from_secs(2);
/// How long a request waits for the rules. A restarted node keeps those of its previous run for five seconds at most.
const APPLIED_WITHIN: Duration = Duration::from_secs(8);

pub(super) type Enforcer = Reconciler<PolicyRules>;

impl Policies {
    /// Returns the counters of this node for each network with a policy.
    pub async fn denial_counts(&self) -> Result<BTreeMap<Name, DenialCounts>, ControllerError> {
        let mut counts = BTreeMap::new();
        for network in self.context.network_list().await? {
            if let Some(enforcer) = self.enforcer(network.id) {
                let state = enforcer.lock().await;
                counts.insert(network.name, state.rules.denial_counts());
            }
        }
        Ok(counts)
    }
}

impl Enforcer {
    /// Follows the entries and the members until the node stops. `handle` includes stale entries.
    pub(super) async fn enforce(
        self: Arc<Self>,
        handle: Handle,
        network: NetworkId,
    ) -> Result<(), Stopped> {
        let mut capabilities = handle.watch_table(CAPABILITIES);
        // Before the entries, because the containers of an outdated node get no permissions.
        let first = capabilities.next().await?;
        self.lock().await.rules.handle_capabilities(first);
        let mut ticks = interval(READ_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let other_inputs = async {
            loop {
                tokio::select! {
                    event = capabilities.next() => self.lock().await.rules.handle_capabilities(event?),
                    _ = ticks.tick() => self.record_denials().await,
                }
                self.apply_soon();
            }
        };
        tokio::select! {
            () = self.clone().run(watch_entries(&handle, network)) => Err(Stopped),
            stopped = other_inputs => stopped,
        }
    }

    /// Applies the options of a new record.
    pub(super) async fn set_record(&self, record: NetworkRecord) {
        let mut state = self.lock().await;
        if state.rules.set_record(record) {
            self.apply(&mut state).await;
        }
    }

    /// Waits until the kernel has the rules, and the port of this local endpoint if one is given.
    pub(super) async fn until_applied(
        &self,
        endpoint: Option<EndpointId>,
    ) -> Result<(), ServiceError> {
        let applied = self.until(|rules| rules.is_applied(endpoint));
        match timeout(APPLIED_WITHIN, applied).await {
            Ok(applied) => applied,
            Err(elapsed) => Err(self.lock().await.rules.explain(&io::Error::from(elapsed))),
        }
    }

    /// Returns why the kernel lacks the policy, or a part of it.
    pub(super) async fn problem(&self) -> Option<String> {
        let failure = self.failure().as_ref().map(ToString::to_string);
        failure.or(self.lock().await.rules.overflow())
    }

    /// Returns the denied flows up to now.
    pub(super) async fn denials(&self) -> NetworkDenials {
        self.record_denials().await;
        self.lock().await.rules.denials()
    }

    async fn record_denials(&self) {
        let mut state = self.lock().await;
        if state.is_active() {
            state.rules.record_denials().await;
        }
    }
}
