//! The calls for networks and endpoints: requests, validation of the responses, and reverting failed calls.

use std::{net::IpAddr, path::Path};

use weft_contract::{Driver, DriverError, InterfaceName, Joined, Route, TableInterest};
use weft_core::model::{EndpointId, EndpointRecord, NetworkId, NetworkRecord, Prefix, is_internal};
use weft_plugin::CallError;

use super::{
    IfExists, Remote,
    message::{
        CreateEndpoint, CreateNetwork, EmptyReply, EndpointCall, ExternalConnectivity,
        GwAllocCheck, GwAllocReply, InterfaceReply, Join, JoinReply, NetworkCall, NetworkReply,
    },
    reply_error::ReplyError,
    sandbox::has_link,
    tables::{self, Interests},
};

impl Remote {
    pub(super) async fn create_network_now(
        &self,
        network: &NetworkRecord,
    ) -> Result<Vec<TableInterest>, DriverError> {
        let existing = self.done().networks.get(&network.id).cloned();
        let is_updated = self.done().updated_networks.contains(&network.id);
        match existing.filter(|_| !is_updated) {
            Some((existing, interests)) if existing == *network => return Ok(interests.tables),
            Some(_) => return Err(DriverError::NetworkExists(network.id)),
            None => {}
        }
        let skipped = self.check_gateways(network).await?;
        let undo = NetworkCall::of(network.id);
        let request = CreateNetwork::of(network, &skipped);
        let reply: NetworkReply = self
            .call_create(
                "CreateNetwork",
                &request,
                "DeleteNetwork",
                &undo,
                IfExists::Keep,
            )
            .await?;
        let interests = if self.has_tables {
            tables::read_interests(reply)
        } else {
            Ok(Interests::default())
        };
        let interests = match interests {
            Ok(interests) => interests,
            Err(wrong) => {
                self.link.undo("DeleteNetwork", &undo).await;
                return Err(self.link.protocol_error("CreateNetwork", &wrong));
            }
        };
        let done = (network.clone(), interests.clone());
        self.done().networks.insert(network.id, done);
        self.done().updated_networks.remove(&network.id);
        Ok(interests.tables)
    }

    /// Asks which gateways the plugin does not need. This call creates no objects.
    async fn check_gateways(&self, network: &NetworkRecord) -> Result<GwAllocReply, DriverError> {
        if !self.checks_gateways {
            return Ok(GwAllocReply::default());
        }
        let request = GwAllocCheck::of(network);
        self.link.call("GwAllocCheck", &request).await
    }

    pub(super) async fn delete_network_now(&self, network: NetworkId) -> Result<(), DriverError> {
        self.link.health.set_undelivered(network, None);
        let request = NetworkCall::of(network);
        self.link.revert_pending("DeleteNetwork", &request).await?;
        if !self.done().networks.contains_key(&network) {
            return Ok(());
        }
        let _: EmptyReply = self.link.call("DeleteNetwork", &request).await?;
        self.done().networks.remove(&network);
        self.done().updated_networks.remove(&network);
        Ok(())
    }

    pub(super) async fn create_endpoint_now(
        &self,
        endpoint: &EndpointRecord,
    ) -> Result<Vec<Prefix>, DriverError> {
        let existing = self.done().endpoints.get(&endpoint.id).cloned();
        if let Some((mut existing, given)) = existing {
            if self.chosen_mac(endpoint.id) == Some(endpoint.mac) {
                existing.mac = endpoint.mac;
            }
            // A repeated call contains either the addresses that the plugin assigned, or the same data as the first
            // call.
            let is_same = existing.is_same(endpoint) || existing.with(&given).is_same(endpoint);
            return match is_same {
                true => Ok(given),
                false => Err(DriverError::EndpointExists(endpoint.id)),
            };
        }
        let request = CreateEndpoint::of(endpoint);
        let undo = EndpointCall::of(endpoint.network, endpoint.id);
        let reply: InterfaceReply = self
            .call_create(
                "CreateEndpoint",
                &request,
                "DeleteEndpoint",
                &undo,
                IfExists::Keep,
            )
            .await?;
        let interface = reply.interface.unwrap_or_default();
        let given = interface.assigned_addresses(endpoint);
        let (given, mac) = match given.and_then(|given| Ok((given, interface.mac()?))) {
            Ok(assigned) => assigned,
            Err(wrong) => {
                self.link.undo("DeleteEndpoint", &undo).await;
                return Err(self.link.protocol_error("CreateEndpoint", &wrong));
            }
        };
        let done = (endpoint.clone(), given.clone());
        self.done().endpoints.insert(endpoint.id, done);
        if let Some(mac) = mac.filter(|mac| *mac != endpoint.mac) {
            self.done().macs.insert(endpoint.id, mac);
        }
        Ok(given)
    }

    pub(super) async fn join_now(
        &self,
        endpoint: &EndpointRecord,
        sandbox: Option<&Path>,
        is_repeated: bool,
    ) -> Result<Joined, DriverError> {
        let is_updated = self.done().updated_joins.contains(&endpoint.id);
        if !is_updated && let Some(joined) = self.done().joined.get(&endpoint.id) {
            return Ok(joined.clone());
        }
        let placed = self.placed(endpoint.network, endpoint.id);
        let sandbox = sandbox.or(placed.as_ref().map(|placed| placed.path.as_path()));
        let request = Join::of(endpoint, sandbox);
        let undo = EndpointCall::of(endpoint.network, endpoint.id);
        let is_inside = async || is_repeated && has_link(sandbox, endpoint.mac).await;
        let existing = match placed.is_some() || is_inside().await {
            // Reverting the join would remove the plugin's link from the sandbox.
            true => IfExists::Keep,
            false => IfExists::Recreate,
        };
        let reply: JoinReply = self
            .call_create("Join", &request, "Leave", &undo, existing)
            .await?;
        let joined = match self.read(&reply) {
            Ok(joined) => joined,
            Err(wrong) => {
                self.link.undo("Leave", &undo).await;
                return Err(self.link.protocol_error("Join", &wrong));
            }
        };
        if let Some(named) = &joined.interface
            && is_inside().await
        {
            self.remove_second_link(endpoint, &named.source).await;
        }
        self.done().joined.insert(endpoint.id, joined.clone());
        self.done().updated_joins.remove(&endpoint.id);
        Ok(joined)
    }

    fn read(&self, reply: &JoinReply) -> Result<Joined, ReplyError> {
        let mut gateways = Vec::new();
        for text in [&reply.gateway, &reply.gateway_ipv6] {
            if !text.is_empty() {
                gateways.push(address(text)?);
            }
        }
        let mut routes = Vec::new();
        for route in &reply.static_routes {
            let destination = route.destination.parse();
            let destination = destination.map_err(|error| {
                ReplyError::field(format!("route to {:?}", route.destination), error)
            })?;
            routes.push(Route {
                destination: Prefix(destination),
                // Type 0 uses a gateway, type 1 is on the link.
                via: match route.route_type {
                    0 => Some(address(&route.next_hop)?),
                    1 => None,
                    other => return Err(ReplyError::RouteType(other)),
                },
            });
        }
        let interface = reply.interface_name.as_ref().map(|name| InterfaceName {
            source: name.src_name.clone(),
            prefix: name.dst_prefix.clone(),
        });
        let entries = if self.has_tables {
            tables::read_entries(&reply.table_entries)?
        } else {
            Vec::new()
        };
        Ok(Joined {
            interface,
            gateways,
            routes,
            entries,
        })
    }

    pub(super) async fn leave_now(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), DriverError> {
        let request = EndpointCall::of(network, endpoint);
        self.link.revert_pending("Leave", &request).await?;
        if self.done().joined.contains_key(&endpoint) {
            self.disconnect_outside(&request, endpoint).await;
            self.withdraw(network, endpoint).await;
            let _: EmptyReply = self.link.call("Leave", &request).await?;
            self.done().joined.remove(&endpoint);
            self.done().updated_joins.remove(&endpoint);
        }
        self.links.forget(network, endpoint);
        Ok(())
    }

    pub(super) async fn connect_outside_now(
        &self,
        endpoint: &EndpointRecord,
    ) -> Result<(), DriverError> {
        let network = self.done().networks.get(&endpoint.network).cloned();
        let is_internal = network.is_some_and(|(network, _)| is_internal(&network.options));
        if is_internal || self.done().outside.contains(&endpoint.id) {
            return Ok(());
        }
        let request = ExternalConnectivity::of(endpoint);
        let answer = self
            .link
            .ask::<EmptyReply>("ProgramExternalConnectivity", &request);
        match answer.await? {
            Ok(EmptyReply {}) => {
                self.done().outside.insert(endpoint.id);
                Ok(())
            }
            // Plugins need not support this call.
            Err(CallError::NotImplemented { .. }) => Ok(()),
            Err(error) => {
                if error.may_have_succeeded() {
                    let what = EndpointCall::of(endpoint.network, endpoint.id);
                    self.link.undo("RevokeExternalConnectivity", &what).await;
                }
                Err(self.link.failure(&error))
            }
        }
    }

    /// Disables external connectivity. Errors do not prevent the endpoint from leaving, because Leave removes it too.
    async fn disconnect_outside(&self, request: &EndpointCall, endpoint: EndpointId) {
        if self.done().outside.remove(&endpoint) {
            self.link.undo("RevokeExternalConnectivity", request).await;
        }
    }

    pub(super) async fn delete_endpoint_now(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), DriverError> {
        self.leave_now(network, endpoint).await?;
        let request = EndpointCall::of(network, endpoint);
        self.link.revert_pending("DeleteEndpoint", &request).await?;
        if !self.done().endpoints.contains_key(&endpoint) {
            return Ok(());
        }
        let _: EmptyReply = self.link.call("DeleteEndpoint", &request).await?;
        self.done().endpoints.remove(&endpoint);
        self.done().macs.remove(&endpoint);
        Ok(())
    }
}

fn address(text: &str) -> Result<IpAddr, ReplyError> {
    let address = text.parse();
    address.map_err(|error| ReplyError::field(format!("address {text:?}"), error))
}
