//! Completes the interface that the engine gives a container in its gateway bridge.

use std::time::Duration;

use tokio::time::Instant;
use weft_controller::{Controller, ControllerError};
use weft_core::{
    model::{EndpointId, is_internal},
    overlay::mtu_option,
};
use weft_dataplane::{GatewayLimits, GatewayUplink};

use super::{ContainerUplinks, UplinkError, open};
use crate::engine::{
    descriptions::EngineInventory,
    endpoint_id,
    listing::{EngineNetwork, GATEWAY_BRIDGE},
};

/// Minimum time between two comparisons of an unchanged uplink with the kernel.
const COMPARE_AFTER: Duration = Duration::from_secs(20);

/// The last comparison of one container's uplink.
pub(super) struct ComparedGateway {
    at: Instant,
    /// The endpoints of all drivers. When they change, the engine may replace the uplink.
    endpoints: Vec<EndpointId>,
    uplink: GatewayUplink,
    limits: GatewayLimits,
}

/// Completes the uplink in the sandbox of an endpoint without a request to the engine, which waits for the plugin meanwhile.
pub(crate) async fn prepare_gateway(controller: &Controller, endpoint: EndpointId) {
    let prepared = async {
        if let Some((sandbox, endpoints)) = controller.engine.sandbox_of(endpoint).await? {
            let uplink = desired(controller, GATEWAY_BRIDGE.to_owned(), &endpoints).await?;
            uplink.apply(&open(&sandbox)?).await?;
        }
        Ok::<(), UplinkError>(())
    };
    if let Err(error) = Box::pin(prepared).await {
        tracing::debug!(%error, "cannot complete the uplink of a container before its start, retrying after it");
    }
}

impl ContainerUplinks {
    /// Completes the uplink of a running container. Returns the warnings about it.
    pub(super) async fn apply_gateway(
        &mut self,
        known: &EngineInventory,
        id: &str,
        sandbox: &str,
    ) -> Result<Vec<String>, UplinkError> {
        let attachments = known.current_attachments(id).into_iter();
        let endpoints = Vec::from_iter(
            attachments.filter_map(|(attachment, _)| endpoint_id(&attachment.endpoint).ok()),
        );
        let listed = known
            .networks
            .listed
            .values()
            .find(|network| network.name == GATEWAY_BRIDGE);
        // The engine creates its own bridge without an event.
        let bridge = listed
            .and_then(EngineNetwork::bridge_interface)
            .unwrap_or_else(|| GATEWAY_BRIDGE.to_owned());
        let mut uplink = desired(&self.engine.controller, bridge, &endpoints).await?;
        let last = self.gateways.get(id);
        if last.is_some_and(|last| last.uplink.mtu.is_some()) {
            // The routes get the MTU of their link again.
            uplink.mtu.get_or_insert(u32::MAX);
        }
        let limits = match last {
            Some(last)
                if last.endpoints == endpoints
                    && last.uplink == uplink
                    && last.at.elapsed() < COMPARE_AFTER =>
            {
                last.limits
            }
            Some(_) | None => {
                let limits = uplink.apply(&open(sandbox)?).await?;
                let compared = ComparedGateway {
                    at: Instant::now(),
                    endpoints,
                    uplink,
                    limits,
                };
                self.gateways.insert(id.to_owned(), compared);
                limits
            }
        };
        let has_ports = known
            .containers
            .get(id)
            .is_some_and(|container| container.has_published_ports());
        let warnings = [
            (
                limits.lacks_proxy,
                "containers of Weft networks cannot reach each other's ports from --publish at an address of this host, because Docker has the setting userland-proxy: false; remove it from daemon.json, or use the names of the containers or the label weft.publish",
            ),
            (
                limits.lacks_socket_lookup,
                "ports from --publish reach only servers that listen on all addresses, because the kernel lacks the module nft_socket or nft_reject_ipv4; install it, and restart the containers",
            ),
        ];
        let warnings = warnings
            .into_iter()
            .filter(|(applies, _)| *applies && has_ports);
        Ok(warnings.map(|(_, text)| text.to_owned()).collect())
    }
}

/// Ignores the endpoints of other drivers.
async fn desired(
    controller: &Controller,
    bridge: String,
    endpoints: &[EndpointId],
) -> Result<GatewayUplink, ControllerError> {
    let mut uplink = GatewayUplink {
        bridge,
        addresses: [].into(),
        mtu: None,
    };
    for endpoint in endpoints {
        let Some(record) = controller.engine.joined(*endpoint).await? else {
            continue;
        };
        let options = controller
            .context
            .network_by_id(record.network)
            .await?
            .options;
        if !is_internal(&options) {
            uplink
                .addresses
                .extend(record.addresses().map(|address| address.0.addr()));
            let mtu = mtu_option(&options).and_then(|text| text.trim().parse().ok());
            uplink.mtu = uplink
                .mtu
                .into_iter()
                .chain(mtu)
                .filter(|mtu| *mtu > 0)
                .min();
        }
    }
    Ok(uplink)
}
