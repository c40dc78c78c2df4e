//! Reports the ways around a policy that the [guard of the uplinks](super::uplinks) does not close, and those whose closing may surprise.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use tokio::sync::watch;
use weft_cluster::{
    ControllerError,
    context::{
        faults::{FaultInputs, FaultSource, FoundFaults},
        local_store::LocalStore,
    },
    endpoints::properties,
};
use weft_core::{
    diagnosis::{
        Severity,
        fault::{FaultCode, FaultSubject, NodeFault},
    },
    model::{Name, NetworkRecord, PolicyRecord, printable},
    policy::{ALLOW, AllowList, NetworkPolicy, PolicySource},
    tables::POLICY,
};
use weft_dataplane::SandboxInterface;

use super::uplinks::{GuardedSandbox, UplinkGuard};

/// Time after which a sandbox that cannot be read is reported. Older engines create it after the join.
const UNREADABLE_MAX: Duration = Duration::from_secs(10);
/// Maximum number of containers that a fault names. It gives the number of the others.
const NAMED_MAX: usize = 8;

pub(super) struct PolicyBypasses {
    store: LocalStore,
    guard: Arc<UplinkGuard>,
    /// The Docker network of each bridge.
    bridge_names: watch::Sender<BTreeMap<String, String>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Bypass {
    SharedBridge(String),
    /// A default bridge during an audit.
    UnrecordedBridge(String),
    WeakerNetwork(Name),
    UnfilteredInterface(String),
    UnreadableSandbox(String),
}

impl FaultSource for PolicyBypasses {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let found = async move {
            let mut faults = Vec::new();
            for network in inputs.networks {
                if NetworkPolicy::of(network).is_active() {
                    faults.extend(self.of_network(network, inputs.networks).await?);
                }
            }
            Ok(faults)
        };
        found.boxed()
    }
}

impl PolicyBypasses {
    pub(super) fn new(store: LocalStore, guard: Arc<UplinkGuard>) -> Self {
        Self {
            store,
            guard,
            bridge_names: watch::Sender::default(),
        }
    }

    pub(super) fn set_bridge_names(&self, names: BTreeMap<String, String>) {
        self.bridge_names.send_replace(names);
    }

    async fn of_network(
        &self,
        network: &NetworkRecord,
        all: &[NetworkRecord],
    ) -> Result<Vec<NodeFault>, ControllerError> {
        let policy = NetworkPolicy::of(network);
        let mut containers = BTreeMap::<Bypass, BTreeSet<Name>>::new();
        for (endpoint, label) in properties::joined_with(&self.store, network.id, POLICY).await? {
            if let Some(sandbox) = self.guard.sandbox(&endpoint).await {
                let mut found = self.of_sandbox(&policy, sandbox, all).await?;
                if permits_all(&policy, label) {
                    found.retain(Bypass::is_closed_by_enforce);
                }
                for bypass in found {
                    containers
                        .entry(bypass)
                        .or_default()
                        .insert(endpoint.name.clone());
                }
            }
        }
        let failure = self.guard.failure(network.id).await;
        let failure = failure.map(|failure| {
            FaultCode::Policy.problem(FaultSubject::Network(network.id), failure.to_string())
        });
        let faults = containers
            .iter()
            .map(|(bypass, names)| bypass.fault(network, names));
        Ok(faults.chain(failure).collect())
    }

    async fn of_sandbox(
        &self,
        policy: &NetworkPolicy,
        sandbox: GuardedSandbox,
        all: &[NetworkRecord],
    ) -> Result<Vec<Bypass>, ControllerError> {
        let interfaces = sandbox.interfaces.all.iter();
        let mut found =
            Vec::from_iter(interfaces.filter_map(|interface| self.of_interface(policy, interface)));
        for (network, endpoint) in sandbox.endpoints {
            if let Some(other) = all.iter().find(|other| other.id == network)
                && NetworkPolicy::of(other).mode < policy.mode
                && self
                    .store
                    .own_endpoint_by_id(network, endpoint)
                    .await?
                    .is_some_and(|stored| stored.joined)
            {
                found.push(Bypass::WeakerNetwork(other.name.clone()));
            }
        }
        let failure = sandbox
            .failure
            .filter(|(since, _)| since.elapsed() > UNREADABLE_MAX);
        found.extend(failure.map(|(_, reason)| Bypass::UnreadableSandbox(printable(&reason))));
        Ok(found)
    }

    fn of_interface(&self, policy: &NetworkPolicy, interface: &SandboxInterface) -> Option<Bypass> {
        let Some(port) = &interface.port else {
            return Some(Bypass::UnfilteredInterface(printable(&interface.name)));
        };
        let bridge = port.bridge()?;
        if port.is_shared() {
            let names = self.bridge_names.borrow();
            return Some(Bypass::SharedBridge(printable(
                names.get(bridge).map_or(bridge, String::as_str),
            )));
        }
        (!policy.is_enforced() && !port.is_isolated())
            .then(|| Bypass::UnrecordedBridge(bridge.to_owned()))
    }
}

impl Bypass {
    fn is_closed_by_enforce(&self) -> bool {
        matches!(self, Self::UnrecordedBridge(_))
    }

    fn fault(&self, network: &NetworkRecord, containers: &BTreeSet<Name>) -> NodeFault {
        let name = &network.name;
        let mut names =
            Vec::from_iter(containers.iter().take(NAMED_MAX).map(Name::as_str)).join(", ");
        if containers.len() > NAMED_MAX {
            names += &format!(" and {} more", containers.len() - NAMED_MAX);
        }
        let accept = format!("give public containers the label {ALLOW}=any");
        let (message, remedy) = match self {
            Self::SharedBridge(bridge) => (
                format!("the policy of network {name} does not apply in the bridge {bridge}, where other containers may reach {names}"),
                format!("remove them from that bridge (with Podman, use the network podman instead), or {accept}"),
            ),
            Self::UnrecordedBridge(bridge) => (
                format!("the audit of network {name} does not record the connections of {names} in the bridge {bridge}"),
                "enforce will close that bridge, so let their peers use the Weft network or a published port".to_owned(),
            ),
            Self::WeakerNetwork(other) => (
                format!("the policy of network {name} does not apply in network {other}, where other containers can reach {names}"),
                format!("give that network the same mode, or {accept}"),
            ),
            Self::UnfilteredInterface(interface) => (
                format!("the policy of network {name} cannot protect the interface {interface} of container {names}, whose packets bypass the firewall of the host"),
                format!("disconnect that network and publish the ports instead, or {accept}"),
            ),
            Self::UnreadableSandbox(reason) => (
                format!("the policy of network {name} cannot protect the other interfaces of container {names}: {reason}"),
                "if the daemon runs in a container, mount that directory there with the propagation rslave".to_owned(),
            ),
        };
        let is_unprotected = matches!(
            self,
            Self::UnfilteredInterface(_) | Self::UnreadableSandbox(_)
        );
        let severity = if is_unprotected && NetworkPolicy::of(network).is_enforced() {
            Severity::Problem
        } else {
            Severity::Warning
        };
        FaultCode::Policy
            .fault(severity, FaultSubject::Network(network.id), message)
            .with_remedy("; ", remedy)
    }
}

/// Returns whether a container accepts all clients on all ports, so that no way leads around its policy.
fn permits_all(policy: &NetworkPolicy, label: Option<PolicyRecord>) -> bool {
    let label = label.and_then(|record| record.allow.parse::<AllowList>().ok());
    label.iter().chain([&policy.allow]).any(is_unrestricted)
}

pub(super) fn is_unrestricted(list: &AllowList) -> bool {
    list.iter()
        .any(|permission| permission.source == PolicySource::Any && permission.ports.is_none())
}
