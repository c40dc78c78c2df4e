//! What the engine's gateway bridge lacks, compared with a container's own bridge: isolation from other networks, the container's
//! address and MTU, IPv6, and the name `eth0`, which the rules of VPN servers and firewalls expect.
//!
//! The daemon must see the engine's sandboxes in `/run/docker/netns`, as it must to restore a deleted interface of a
//! container. A daemon in a container of its own does not see them by default.

mod gateway;
mod ipv6;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::Ipv6Addr,
    path::Path,
};

use weft_controller::ControllerError;
use weft_core::model::{Mac, NetworkId};
use weft_dataplane::{OpenSandbox, masquerade_tunnels};
use weft_plugin::CallError;

pub(crate) use self::{gateway::prepare_gateway, ipv6::ipv6_bridge_name};
use super::{access::EngineAccess, descriptions::EngineInventory};
use crate::definition::{PREFIX_OPTION, interface_prefix};

const UNSEEN_SANDBOXES: &str = "cannot isolate and complete the uplinks of containers, because the daemon does not see their network namespaces; if it runs in a container, mount /run/docker/netns there with the propagation rslave";

/// The uplinks of containers. Removed containers are not in it.
pub(super) struct ContainerUplinks {
    engine: EngineAccess,
    /// The sandbox of each running container.
    sandboxes: BTreeMap<String, String>,
    /// The containers with a sidecar that may change their network.
    with_admin_sidecar: BTreeSet<String>,
    gateways: BTreeMap<String, gateway::ComparedGateway>,
    warnings: BTreeMap<String, Vec<String>>,
    /// Whether the ports of earlier runs of the daemon were checked.
    is_pruned: bool,
}

/// What the inspection of a running container shows.
struct UplinkNeeds {
    sandbox: String,
    /// One of its IPv6 addresses in the Weft networks that are not internal.
    ipv6_address: Option<Ipv6Addr>,
    has_other_ipv6_route: bool,
    /// Whether the engine prefers an internal bridge to the gateway bridge, for the default route and the published ports.
    has_internal_route: bool,
    /// Set if it may create tunnels and rules, and has its default route from the gateway bridge.
    admin: Option<NetworkAdmin>,
}

struct NetworkAdmin {
    /// Its first Weft network.
    network: NetworkId,
    /// Its MAC address in each of its networks.
    macs: Vec<Mac>,
}

#[derive(Debug, thiserror::Error)]
enum UplinkError {
    #[error("the engine does not create its bridge for IPv6: {0}")]
    Bridge(#[from] CallError),
    #[error("the daemon does not see its network namespace")]
    NoSandbox,
    #[error(transparent)]
    Kernel(#[from] io::Error),
    #[error(transparent)]
    Controller(#[from] ControllerError),
}

impl ContainerUplinks {
    pub(super) fn new(engine: &EngineAccess) -> Self {
        Self {
            engine: engine.clone(),
            sandboxes: BTreeMap::new(),
            with_admin_sidecar: BTreeSet::new(),
            gateways: BTreeMap::new(),
            warnings: BTreeMap::new(),
            is_pruned: false,
        }
    }

    /// Returns the warnings about all containers, each once.
    pub(super) fn warnings(&self) -> BTreeSet<String> {
        self.warnings.values().flatten().cloned().collect()
    }

    pub(super) fn contains(&self, container: &str) -> bool {
        self.sandboxes.contains_key(container)
    }

    /// Returns whether it is the first sidecar of this container that may change its network.
    pub(super) fn record_admin_sidecar(&mut self, container: &str) -> bool {
        self.with_admin_sidecar.insert(container.to_owned())
    }

    pub(super) fn remove(&mut self, container: &str) {
        self.sandboxes.remove(container);
        self.with_admin_sidecar.remove(container);
        self.gateways.remove(container);
        self.warnings.remove(container);
    }

    /// Gives a container the parts that it needs, and removes the others. A failure is a warning in the status, and the next full
    /// reconciliation repeats the attempt. Returns whether the warnings have changed.
    pub(super) async fn complete(&mut self, known: &mut EngineInventory, id: &str) -> bool {
        let applied = Box::pin(self.apply_uplink(known, id)).await;
        let name = known.containers.name(id).map_or(id, String::as_str);
        let warnings = match applied {
            Ok(warnings) => warnings,
            Err(UplinkError::NoSandbox) => vec![UNSEEN_SANDBOXES.to_owned()],
            Err(error) => vec![format!(
                "cannot complete the uplink of container {name}, retrying: {error}"
            )],
        };
        let before = self.warnings.remove(id).unwrap_or_default();
        let is_changed = before != warnings;
        if !warnings.is_empty() {
            self.warnings.insert(id.to_owned(), warnings);
        }
        is_changed
    }

    /// Returns the warnings about the container.
    async fn apply_uplink(
        &mut self,
        known: &mut EngineInventory,
        id: &str,
    ) -> Result<Vec<String>, UplinkError> {
        let needs = self
            .uplink_needs(known, id)
            .filter(|needs| !has_ended(&needs.sandbox));
        let Some(needs) = needs else {
            if let Some(sandbox) = self.sandboxes.get(id) {
                ipv6::detach(sandbox).await?;
                self.sandboxes.remove(id);
            }
            return Ok(Vec::new());
        };
        self.sandboxes.insert(id.to_owned(), needs.sandbox.clone());
        let attached = match needs.ipv6_address.filter(|_| !needs.has_other_ipv6_route) {
            Some(address) => self.attach_ipv6(known, &needs.sandbox, address).await,
            None => ipv6::detach(&needs.sandbox)
                .await
                .map_err(UplinkError::from),
        };
        // The isolation must not depend on IPv6.
        let mut warnings = self.apply_gateway(known, id, &needs.sandbox).await?;
        attached?;
        let name = known.containers.name(id).map_or(id, String::as_str);
        warnings.extend(needs.has_internal_route.then(|| format!(
            "container {name} has neither Internet access nor ports from --publish, because Docker before 25 takes its default route from its internal bridge; connect it also to a bridge that is not internal, or upgrade Docker"
        )));
        let Some(admin) = needs.admin else {
            return Ok(warnings);
        };
        let gateway = masquerade_tunnels(open(&needs.sandbox)?, &admin.macs).await?;
        let network = self
            .engine
            .controller
            .context
            .network_by_id(admin.network)
            .await?;
        let is_chosen = interface_prefix(&network).is_some_and(|prefix| prefix == "eth");
        let gateway = gateway.filter(|interface| interface != "eth0" && !is_chosen);
        warnings.extend(gateway.map(|interface| format!(
            "container {name} may have a firewall, and its rules for eth0 do not apply to its default route on {interface}; to have that route on eth0, run `weft network update {} --option {PREFIX_OPTION}=lan` and restart the container, or keep the names with the value eth",
            network.name
        )));
        Ok(warnings)
    }

    /// Returns `None` unless the container runs in a Weft network.
    fn uplink_needs(&self, known: &EngineInventory, id: &str) -> Option<UplinkNeeds> {
        let attachments = known.current_attachments(id);
        let container = known
            .containers
            .get(id)
            .filter(|_| !attachments.is_empty())?;
        let routed = attachments.iter().filter(|(_, network)| !network.internal);
        let (ours, others): (Vec<_>, Vec<_>) =
            routed.partition(|(_, network)| known.networks.ours.contains_key(&network.id));
        let is_admin = container.is_network_admin() || self.with_admin_sidecar.contains(id);
        let network = ours
            .first()
            .and_then(|(_, network)| known.networks.ours.get(&network.id));
        let macs = attachments
            .iter()
            .filter_map(|(attachment, _)| attachment.mac_address.parse().ok());
        let has_internal_bridge = attachments
            .iter()
            .any(|(_, network)| network.internal && network.driver == "bridge");
        Some(UplinkNeeds {
            sandbox: container.sandbox().to_owned(),
            ipv6_address: ours
                .iter()
                .find_map(|(attachment, _)| attachment.ipv6_address.parse().ok()),
            has_other_ipv6_route: others
                .iter()
                .any(|(attachment, _)| !attachment.ipv6_address.is_empty()),
            has_internal_route: has_internal_bridge
                && known.version.has_internal_gateways()
                && network.is_some()
                && others.is_empty(),
            admin: network
                .filter(|_| is_admin && others.is_empty())
                .map(|network| NetworkAdmin {
                    network: *network,
                    macs: macs.collect(),
                }),
        })
    }
}

/// Returns `false` if the daemon does not see the directory of the sandboxes.
fn has_ended(sandbox: &str) -> bool {
    let path = Path::new(sandbox);
    sandbox.is_empty() || (!path.exists() && path.parent().is_some_and(Path::is_dir))
}

fn open(sandbox: &str) -> Result<OpenSandbox, UplinkError> {
    OpenSandbox::at(Path::new(sandbox))?.ok_or(UplinkError::NoSandbox)
}
