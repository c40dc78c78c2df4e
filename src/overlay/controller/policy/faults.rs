//! What keeps the policies of this node from working as their labels and options suggest.

use std::{collections::BTreeMap, time::Duration};

use futures_util::FutureExt;
use tokio::{sync::Mutex, time::Instant};
use weft_cluster::{
    ControllerError,
    context::{
        OVERLAY,
        faults::{FaultInputs, FaultSource, FoundFaults},
    },
    endpoints::properties,
};
use weft_core::{
    diagnosis::{
        Severity,
        fault::{FaultCode, FaultSubject, NodeFault},
    },
    model::{EndpointId, EndpointRecord, NetworkRecord, PolicyRecord},
    policy::{self, ALLOW, AllowList, MODE_OPTION, NetworkPolicy},
    tables::POLICY,
};

use super::{Policies, bypasses::is_unrestricted, options::applies_policy};

/// Time after which a container without known labels is reported.
const PENDING_MAX: Duration = Duration::from_secs(10);

/// For each local endpoint without known labels, when the status has first found it.
#[derive(Default)]
pub(super) struct PendingTimes(Mutex<BTreeMap<EndpointId, Instant>>);

impl FaultSource for Policies {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let found = async move {
            let mut faults = self.label_faults(inputs.networks).await?;
            if policy::any_active(inputs.networks) {
                faults.extend(self.member_faults().await?);
            }
            for network in inputs.networks {
                faults.extend(self.network_faults(network).await?);
            }
            Ok(faults)
        };
        found.boxed()
    }
}

impl Policies {
    async fn member_faults(&self) -> Result<Vec<NodeFault>, ControllerError> {
        let mut outdated = self.context.node_capabilities().await?;
        outdated.retain(|_, capabilities| !applies_policy(capabilities));
        let mut names = self.context.admitted_names().await?;
        names.retain(|node, _| outdated.contains_key(node));
        let faults = names.into_iter().map(|(node, name)| {
            let message = format!(
                "node {name} runs an older version of weft, which ignores the policies of networks; its containers are not protected, and have no permissions"
            );
            let fault = FaultCode::Policy.problem(FaultSubject::Nodes(vec![node]), message);
            fault.with_remedy(": ", "upgrade it, or remove it with `weft node rm`")
        });
        Ok(faults.collect())
    }

    async fn network_faults(
        &self,
        network: &NetworkRecord,
    ) -> Result<Vec<NodeFault>, ControllerError> {
        let Some(enforcer) = self.enforcer(network.id) else {
            return Ok(Vec::from_iter(option_fault(network)));
        };
        let mut texts = Vec::from_iter(enforcer.problem().await);
        if self.newest(network).await? != *network {
            texts.push(format!(
                "this node keeps the policy of network {0}, because the cluster has an older one from a backup: set it again with `weft network update {0} --option {MODE_OPTION}=…` on this node",
                network.name
            ));
        }
        let problem = |text| FaultCode::Policy.problem(FaultSubject::Network(network.id), text);
        Ok(texts.into_iter().map(problem).collect())
    }

    /// Checks the labels of this node's containers.
    async fn label_faults(
        &self,
        networks: &[NetworkRecord],
    ) -> Result<Vec<NodeFault>, ControllerError> {
        let mut labelled = Vec::new();
        for network in networks {
            let own = properties::joined_with(&self.store, network.id, POLICY).await?;
            let own = own.into_iter();
            labelled
                .extend(own.filter_map(|(endpoint, record)| Some((network, endpoint, record?))));
        }
        let mut times = self.pending.0.lock().await;
        let before = std::mem::take(&mut *times);
        let mut faults = Vec::new();
        for (network, endpoint, record) in &labelled {
            if record.is_pending {
                let since = before.get(&endpoint.id).copied().unwrap_or(Instant::now());
                times.insert(endpoint.id, since);
                if since.elapsed() < PENDING_MAX {
                    continue;
                }
            }
            faults.extend(label_fault(network, endpoint, record));
        }
        Ok(faults)
    }
}

fn option_fault(network: &NetworkRecord) -> Option<NodeFault> {
    let policy = NetworkPolicy::of(network);
    (!policy.is_active() && policy.allow != AllowList::default()).then(|| {
        let text = format!(
            "the option {ALLOW} of network {} {}",
            network.name,
            without_effect(network)
        );
        FaultCode::Policy.warning(FaultSubject::Network(network.id), text)
    })
}

fn without_effect(network: &NetworkRecord) -> String {
    if network.driver.as_str() != OVERLAY {
        return format!("has no effect, because a policy needs the driver {OVERLAY}");
    }
    format!(
        "has no effect, because the network is open: run `weft network update {} --option {MODE_OPTION}=audit`",
        network.name
    )
}

fn label_fault(
    network: &NetworkRecord,
    endpoint: &EndpointRecord,
    record: &PolicyRecord,
) -> Option<NodeFault> {
    let policy = NetworkPolicy::of(network);
    let name = &network.name;
    let container = format!("container {} in network {name}", endpoint.name);
    let text = match record.allow.parse::<AllowList>() {
        Err(error) => {
            format!(
                "the label {ALLOW} of {container} is invalid, and permits no connection: {error}"
            )
        }
        Ok(_) if record.is_pending && policy.is_active() => format!(
            "the labels of {container} are unknown, and permit no connection: its runtime has not reported them; restart it"
        ),
        Ok(list) if !policy.is_active() && !record.allow.is_empty() && !is_unrestricted(&list) => {
            format!(
                "the label {ALLOW} of {container} {}",
                without_effect(network)
            )
        }
        Ok(_) => return None,
    };
    let severity = if policy.is_enforced() {
        Severity::Problem
    } else {
        Severity::Warning
    };
    Some(FaultCode::Policy.fault(severity, FaultSubject::Endpoint(endpoint.id), text))
}
