//! Warnings about the data plane of this node, for the status and the log: faults that affect some containers, although the node
//! carries packets.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::FutureExt;
use weft_cluster::{
    Context, ControllerError,
    context::{
        OVERLAY,
        faults::{FaultInputs, FaultSource, FoundFaults, log_fault},
    },
};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    model::{Name, NetworkId, NodeId},
    overlay::{Tunnel, TunnelFault, TunnelSettings},
    phrases::OF_NETWORK,
};
use weft_dataplane::WIREGUARD_INTERFACE;
use weft_driver::{DataplaneHealth, DataplaneWarning, Registry};
use weft_transport::{Stopped, clock::next_tick};

use crate::{DriverReports, dataplane::DataplaneSlot, routes::HostRoutes};

const FIND_CAUSE: &str = "`weft doctor` looks for the cause";
/// Interval at which new warnings are logged.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl DriverReports {
    /// Logs each warning when it begins and when it ends.
    pub(crate) async fn log_dataplane_warnings(self) -> Result<(), Stopped> {
        let mut logged = Vec::new();
        loop {
            next_tick(CHECK_INTERVAL).await;
            let current = match self.dataplane_faults.find().await {
                Ok(current) => current,
                Err(ControllerError::Stopped) => return Err(Stopped),
                Err(_later) => continue,
            };
            for warning in current.iter().filter(|one| !logged.contains(*one)) {
                log_fault(warning);
            }
            for ended in logged.iter().filter(|one| !current.contains(one)) {
                tracing::info!("no longer: {}", ended.text());
            }
            logged = current;
        }
    }
}

/// Finds the warnings of the overlay driver, and the routes that overlap its networks.
pub(super) struct DataplaneFaults {
    pub(super) context: Context,
    pub(super) registry: Arc<Registry>,
    pub(super) routes: Arc<HostRoutes>,
    pub(super) dataplane: DataplaneSlot,
}

impl DataplaneFaults {
    /// Returns the current warnings. Without a data plane there are none.
    async fn find(&self) -> Result<Vec<NodeFault>, ControllerError> {
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let overlay = self.registry.driver(&overlay);
        let health = overlay.and_then(|driver| driver.dataplane_health());
        let Some(DataplaneHealth::Active { warnings, .. }) = health else {
            return Ok(Vec::new());
        };
        let mut faults = self.routes.overlaps();
        if let Some(dataplane) = self.dataplane.get() {
            faults.extend(dataplane.former_wireguard().await.map(former_wireguard));
        }
        if warnings.is_empty() {
            return Ok(faults);
        }
        let networks = self.context.network_list().await?.into_iter();
        let names = WarningNames {
            own: self.context.own_name().clone(),
            nodes: self.context.admitted_names().await?,
            networks: networks.map(|network| (network.id, network.name)).collect(),
        };
        faults.extend(warnings.iter().map(|warning| names.describe(warning)));
        Ok(faults)
    }
}

impl FaultSource for DataplaneFaults {
    fn faults<'a>(&'a self, _: FaultInputs<'a>) -> FoundFaults<'a> {
        self.find().boxed()
    }
}

fn former_wireguard(pid: i32) -> NodeFault {
    let message = format!("the process weft-wireguard ({pid}) still runs the former program");
    let remedy = format!(
        "`ip link del {WIREGUARD_INTERFACE}` replaces it, and briefly pauses encrypted traffic"
    );
    let fault = FaultCode::Wireguard.warning(FaultSubject::ThisNode, message);
    fault.with_remedy("; ", remedy)
}

struct WarningNames {
    own: Name,
    nodes: BTreeMap<NodeId, Name>,
    networks: BTreeMap<NetworkId, Name>,
}

impl WarningNames {
    fn describe(&self, warning: &DataplaneWarning) -> NodeFault {
        match warning {
            DataplaneWarning::NotRouted(network) => self.not_routed(*network),
            DataplaneWarning::Tunnel(tunnel, fault) => self.faulty_tunnel(tunnel, fault),
        }
    }

    fn not_routed(&self, id: NetworkId) -> NodeFault {
        let network = self.networks.get(&id);
        let network = network.map_or_else(|| id.to_string(), Name::to_string);
        let message = format!(
            "containers in different subnets{OF_NETWORK}{network} cannot reach each other through this host, because /proc/sys is \
             read-only"
        );
        let remedy = "run the daemon with a writable /proc/sys (in a container: --privileged)";
        let fault = FaultCode::NotRouted.warning(FaultSubject::Network(id), message);
        fault.with_remedy(": ", remedy)
    }

    fn faulty_tunnel(&self, tunnel: &Tunnel, fault: &TunnelFault) -> NodeFault {
        let own = &self.own;
        let peer = self.nodes.get(&tunnel.node);
        let peer = peer.map_or_else(|| tunnel.node.to_string(), Name::to_string);
        let port = tunnel.port;
        let port = match tunnel.wireguard_port {
            Some(outer) => {
                format!("{outer} (and {port} for IPv6 on the interface {WIREGUARD_INTERFACE})")
            }
            None => port.to_string(),
        };
        let (message, remedy) = match fault {
            TunnelFault::NotDelivered => (
                format!("{own} → {peer}: tunnel packets do not arrive"),
                format!("on UDP port {port}; {FIND_CAUSE}"),
            ),
            TunnelFault::NoResponse => (
                format!("{own} ↔ {peer}: tunnel packets do not arrive"),
                format!("on UDP port {port}; {FIND_CAUSE}"),
            ),
            TunnelFault::Loss { percent } => (
                format!("{own} ↔ {peer}: {percent} % of the tunnel packets are lost"),
                "check the network between the nodes".to_owned(),
            ),
            TunnelFault::PathMtu { path, network } => (
                format!("{own} → {peer}: tunnel packets of more than {path} bytes do not arrive"),
                if *network < TunnelSettings::MTU_MIN {
                    "raise the MTU of the path".to_owned()
                } else {
                    format!(
                        "raise the MTU of the path or update the networks with --option mtu={network}"
                    )
                },
            ),
        };
        let fault = FaultCode::Tunnel.warning(FaultSubject::Nodes(vec![tunnel.node]), message);
        fault.with_remedy(", ", remedy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::is_warning_of_network;

    #[test]
    fn text_of_a_warning_identifies_its_network() {
        let names = WarningNames {
            own: Name::new("n1").unwrap(),
            nodes: BTreeMap::new(),
            networks: [(NetworkId(1), Name::new("app").unwrap())].into(),
        };

        let text = names.not_routed(NetworkId(1)).text();

        assert!(is_warning_of_network(&text, "app"), "{text}");
        assert!(!is_warning_of_network(&text, "ap"), "{text}");
    }
}
