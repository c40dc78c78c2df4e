//! Warnings about the data plane of this node, for the status and the log: faults that affect some containers, although the node
//! carries packets.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::MissedTickBehavior;
use weft_core::{
    diagnosis::{Check, Finding},
    model::{Name, NetworkId, NodeId},
    overlay::{Tunnel, TunnelFault},
};
use weft_dataplane::WIREGUARD_INTERFACE;
use weft_driver::{DataplaneHealth, DataplaneWarning};
use weft_transport::Stopped;

use crate::{ControllerError, DriverReports, status::OVERLAY};

/// Interval at which new warnings are logged.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl DriverReports {
    /// Logs each warning when it begins and when it ends.
    pub(crate) async fn log_dataplane_warnings(self) -> Result<(), Stopped> {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut logged = Vec::new();
        loop {
            ticks.tick().await;
            let current = match self.dataplane_warnings().await {
                Ok(current) => current,
                Err(ControllerError::Stopped) => return Err(Stopped),
                Err(_later) => continue,
            };
            for warning in current.iter().filter(|one| !logged.contains(*one)) {
                tracing::warn!("{warning}");
            }
            for ended in logged.iter().filter(|one| !current.contains(one)) {
                tracing::info!("no longer: {ended}");
            }
            logged = current;
        }
    }

    /// Returns the current warnings. Without a data plane there are none.
    pub(crate) async fn dataplane_warnings(&self) -> Result<Vec<String>, ControllerError> {
        let findings = self.dataplane_findings().await?;
        Ok(findings.into_iter().map(|it| it.text).collect())
    }

    pub(crate) async fn dataplane_findings(&self) -> Result<Vec<Finding>, ControllerError> {
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let overlay = self.registry.driver(&overlay);
        let health = overlay.and_then(|driver| driver.dataplane_health());
        let Some(DataplaneHealth::Active { warnings, .. }) = health else {
            return Ok(Vec::new());
        };
        let overlaps = self.networks.route_overlaps().into_iter();
        let mut findings: Vec<_> = overlaps.map(|it| Check::Routes.warning(it)).collect();
        if warnings.is_empty() {
            return Ok(findings);
        }
        let networks = self.context.network_list().await?.into_iter();
        let names = WarningNames {
            own: self.context.own_name().clone(),
            nodes: self.context.admitted_names().await?,
            networks: networks.map(|network| (network.id, network.name)).collect(),
        };
        findings.extend(warnings.iter().map(|warning| match warning {
            DataplaneWarning::NotRouted(_) => Check::Kernel.warning(names.describe(warning)),
            DataplaneWarning::Tunnel(..) => Check::Tunnels.warning(names.describe(warning)),
        }));
        Ok(findings)
    }
}

struct WarningNames {
    own: Name,
    nodes: BTreeMap<NodeId, Name>,
    networks: BTreeMap<NetworkId, Name>,
}

impl WarningNames {
    fn describe(&self, warning: &DataplaneWarning) -> String {
        let (
            Tunnel {
                node,
                port,
                wireguard_port,
            },
            fault,
        ) = match warning {
            DataplaneWarning::NotRouted(id) => {
                let network = self.networks.get(id);
                let network = network.map_or_else(|| id.to_string(), Name::to_string);
                return format!(
                    "containers in different subnets of network {network} cannot reach each other through this host, because /proc/sys \
                     is read-only: run the daemon with a writable /proc/sys (in a container: --privileged)"
                );
            }
            DataplaneWarning::Tunnel(tunnel, fault) => (tunnel, fault),
        };
        let own = &self.own;
        let peer = self.nodes.get(node);
        let peer = peer.map_or_else(|| node.to_string(), Name::to_string);
        let port = match wireguard_port {
            Some(outer) => {
                format!("{outer} (and {port} for IPv6 on the interface {WIREGUARD_INTERFACE})")
            }
            None => port.to_string(),
        };
        match fault {
            TunnelFault::NotDelivered => format!(
                "{own} → {peer}: tunnel packets do not arrive, open UDP port {port} on {peer}"
            ),
            TunnelFault::NoResponse => format!(
                "{own} ↔ {peer}: tunnel packets do not arrive, open UDP port {port} on both nodes"
            ),
            TunnelFault::Loss { percent } => format!(
                "{own} ↔ {peer}: {percent} % of the tunnel packets are lost, check the network between the nodes"
            ),
            TunnelFault::PathMtu { path, network } => format!(
                "{own} → {peer}: tunnel packets of more than {path} bytes do not arrive, raise the MTU of the path or update the networks \
                 with --option mtu={network}"
            ),
        }
    }
}
