//! The messages of libnetwork's remote driver protocol that Weft uses.
//!
//! A request has the fields that Docker sends, even if they are empty: some plugins fail on a missing or an additional field.
//! `cluster-tests/tests/docker/plugin_calls.rs` compares them.
//!
//! Plugins in Go send `null` for empty fields. The client removes these, so fields of responses need only a default.

use std::{collections::BTreeMap, net::IpAddr, path::Path};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_contract::NodePlace;
use weft_core::{
    keys::{IPAM, IPAM_AUXILIARY, IPAM_SPACE},
    model::{
        EndpointId, EndpointRecord, Mac, NetworkId, NetworkRecord, Prefix, Subnet, is_internal,
    },
};

use super::reply_error::ReplyError;

type UserOptions<'a> = BTreeMap<&'a String, &'a String>;

/// Returns the options without those that become [`IpamData`].
fn user_options(options: &BTreeMap<String, String>) -> UserOptions<'_> {
    let of_user = options.iter().filter(|(name, _)| !name.starts_with(IPAM));
    of_user.collect()
}

/// The `Options` of a network.
#[derive(Serialize)]
struct NetworkOptions<'a> {
    /// The options of the user.
    #[serde(rename = "com.docker.network.generic")]
    generic: UserOptions<'a>,
    #[serde(rename = "com.docker.network.enable_ipv4")]
    has_ipv4: bool,
    #[serde(rename = "com.docker.network.enable_ipv6")]
    has_ipv6: bool,
    #[serde(
        rename = "com.docker.network.internal",
        skip_serializing_if = "std::ops::Not::not"
    )]
    is_internal: bool,
}

impl<'a> NetworkOptions<'a> {
    fn of(network: &'a NetworkRecord) -> Self {
        let [ipv4, ipv6] = ipam_data(network);
        Self {
            generic: user_options(&network.options),
            has_ipv4: !ipv4.is_empty(),
            has_ipv6: !ipv6.is_empty(),
            is_internal: is_internal(&network.options),
        }
    }
}

/// The `Options` of an endpoint. Weft maps no ports.
#[derive(Default, Serialize)]
struct EndpointOptions {
    #[serde(rename = "com.docker.network.endpoint.exposedports")]
    exposed_ports: [(); 0],
    #[serde(rename = "com.docker.network.portmap")]
    port_map: [(); 0],
}

/// Returns the network id for plugins: 64 hexadecimal digits. Many plugins use only the first five.
///
/// The number is multiplied by an odd constant modulo 2³². So the ids are unique, and their first digits differ too.
pub(super) fn network_id(network: NetworkId) -> String {
    format!("{:08x}", network.0.wrapping_mul(0x9e37_79b1)).repeat(8)
}

pub(super) fn endpoint_id(endpoint: EndpointId) -> String {
    endpoint.to_string().repeat(2)
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkCall {
    #[serde(rename = "NetworkID")]
    network: String,
}

impl NetworkCall {
    pub(super) fn of(network: NetworkId) -> Self {
        Self {
            network: network_id(network),
        }
    }
}

#[derive(Serialize)]
pub(super) struct EndpointCall {
    #[serde(rename = "NetworkID")]
    network: String,
    #[serde(rename = "EndpointID")]
    endpoint: String,
}

impl EndpointCall {
    pub(super) fn of(network: NetworkId, endpoint: EndpointId) -> Self {
        Self {
            network: network_id(network),
            endpoint: endpoint_id(endpoint),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreateNetwork<'a> {
    #[serde(rename = "NetworkID")]
    network: String,
    options: NetworkOptions<'a>,
    #[serde(rename = "IPv4Data")]
    ipv4: Vec<IpamData>,
    #[serde(rename = "IPv6Data")]
    ipv6: Vec<IpamData>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct IpamData {
    address_space: String,
    pool: String,
    /// Omitted if there is none, because plugins in Go reject an empty string.
    #[serde(skip_serializing_if = "String::is_empty")]
    gateway: String,
    aux_addresses: BTreeMap<String, String>,
}

impl IpamData {
    /// The data of a network without subnets, as sent by libnetwork's null IPAM. It tells the plugin to assign the
    /// addresses itself.
    fn null() -> Self {
        Self {
            address_space: "null".to_owned(),
            pool: "0.0.0.0/0".to_owned(),
            gateway: String::new(),
            aux_addresses: BTreeMap::new(),
        }
    }
}

/// Returns the data of a network's IPv4 and IPv6 subnets.
fn ipam_data(network: &NetworkRecord) -> [Vec<IpamData>; 2] {
    if network.subnets.is_empty() {
        return [vec![IpamData::null()], Vec::new()];
    }
    let space = network.options.get(IPAM_SPACE);
    let data = |subnet: &Subnet| IpamData {
        address_space: space.map_or("weft", String::as_str).to_owned(),
        pool: subnet.prefix.to_string(),
        gateway: format!("{}/{}", subnet.gateway, subnet.prefix.0.prefix_len()),
        aux_addresses: auxiliary_addresses(network, subnet.prefix.0),
    };
    let of_family = |is_v4: bool| {
        let subnets = network.subnets.iter();
        let family = subnets.filter(move |subnet| subnet.gateway.is_ipv4() == is_v4);
        family.map(data).collect()
    };
    [of_family(true), of_family(false)]
}

/// Returns the reserved addresses of a subnet by their names.
fn auxiliary_addresses(network: &NetworkRecord, subnet: IpNet) -> BTreeMap<String, String> {
    let named = network.options.iter().filter_map(|(option, name)| {
        let address: IpAddr = option.strip_prefix(IPAM_AUXILIARY)?.parse().ok()?;
        let text = format!("{address}/{}", subnet.prefix_len());
        subnet.contains(&address).then(|| (name.clone(), text))
    });
    named.collect()
}

impl<'a> CreateNetwork<'a> {
    /// Creates the request, without the gateways that the driver does not need.
    pub(super) fn of(network: &'a NetworkRecord, skipped: &GwAllocReply) -> Self {
        let [mut ipv4, mut ipv6] = ipam_data(network);
        for (data, is_skipped) in [
            (&mut ipv4, skipped.skip_ipv4),
            (&mut ipv6, skipped.skip_ipv6),
        ] {
            if is_skipped {
                data.iter_mut().for_each(|data| data.gateway.clear());
            }
        }
        Self {
            network: network_id(network.id),
            options: NetworkOptions::of(network),
            ipv4,
            ipv6,
        }
    }
}

/// The request of `CheckUpdate` and `UpdateNetwork`, with all options after the change.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct UpdateNetwork<'a> {
    #[serde(flatten)]
    network: NetworkCall,
    options: BTreeMap<&'static str, UserOptions<'a>>,
}

impl<'a> UpdateNetwork<'a> {
    pub(super) fn of(network: NetworkId, options: &'a BTreeMap<String, String>) -> Self {
        Self {
            network: NetworkCall::of(network),
            options: BTreeMap::from([("com.docker.network.generic", user_options(options))]),
        }
    }
}

/// Asks whether a network with these options needs gateway addresses.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct GwAllocCheck<'a> {
    options: NetworkOptions<'a>,
}

impl<'a> GwAllocCheck<'a> {
    pub(super) fn of(network: &'a NetworkRecord) -> Self {
        Self {
            options: NetworkOptions::of(network),
        }
    }
}

/// The address families without gateway.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(default)]
pub(super) struct GwAllocReply {
    #[serde(rename = "SkipIPv4")]
    pub(super) skip_ipv4: bool,
    #[serde(rename = "SkipIPv6")]
    pub(super) skip_ipv6: bool,
}

/// Unlike in [`CreateNetwork`], the options are not nested.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct AllocateNetwork<'a> {
    #[serde(rename = "NetworkID")]
    network: String,
    options: UserOptions<'a>,
    #[serde(rename = "IPv4Data")]
    ipv4: Vec<IpamData>,
    #[serde(rename = "IPv6Data")]
    ipv6: Vec<IpamData>,
}

impl<'a> AllocateNetwork<'a> {
    pub(super) fn of(network: &'a NetworkRecord) -> Self {
        let [ipv4, ipv6] = ipam_data(network);
        Self {
            network: network_id(network.id),
            options: user_options(&network.options),
            ipv4,
            ipv6,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct AllocateReply {
    pub(super) options: BTreeMap<String, String>,
}

/// An empty field is not set, in requests and responses.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Interface {
    address: String,
    #[serde(rename = "AddressIPv6")]
    address_ipv6: String,
    mac_address: String,
}

impl Interface {
    pub(super) fn of(endpoint: &EndpointRecord) -> Self {
        let mut interface = Self {
            mac_address: endpoint.mac.to_string(),
            ..Self::default()
        };
        for address in endpoint.addresses() {
            match address.0.addr() {
                IpAddr::V4(_) => interface.address = address.to_string(),
                IpAddr::V6(_) => interface.address_ipv6 = address.to_string(),
            }
        }
        interface
    }

    /// Returns the fields that are set, as the table-driver protocol sends them.
    pub(super) fn into_set_fields(self) -> BTreeMap<&'static str, String> {
        let mut fields = BTreeMap::from([
            ("Address", self.address),
            ("AddressIPv6", self.address_ipv6),
            ("MacAddress", self.mac_address),
        ]);
        fields.retain(|_, value| !value.is_empty());
        fields
    }

    /// Returns the MAC address that a plugin has chosen.
    pub(super) fn mac(&self) -> Result<Option<Mac>, ReplyError> {
        let text = &self.mac_address;
        let mac = (!text.is_empty()).then(|| text.parse()).transpose();
        mac.map_err(|error| ReplyError::field(format!("MAC address {text:?}"), error))
    }

    /// Returns the IP addresses that a plugin assigns to an endpoint. It must not change existing ones.
    pub(super) fn assigned_addresses(
        &self,
        endpoint: &EndpointRecord,
    ) -> Result<Vec<Prefix>, ReplyError> {
        let mut given = Vec::new();
        for (text, is_v6) in [(&self.address, false), (&self.address_ipv6, true)] {
            if text.is_empty() {
                continue;
            }
            let mut has = endpoint.addresses();
            if has.any(|has| has.0.addr().is_ipv6() == is_v6) {
                return Err(ReplyError::ChangedAddress);
            }
            let address: IpNet = text
                .parse()
                .map_err(|error| ReplyError::field(format!("address {text:?}"), error))?;
            if address.addr().is_ipv6() != is_v6 {
                return Err(ReplyError::OtherFamily(format!("address {text:?}")));
            }
            given.push(Prefix(address));
        }
        Ok(given)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreateEndpoint {
    #[serde(flatten)]
    ids: EndpointCall,
    interface: Interface,
    options: EndpointOptions,
}

impl CreateEndpoint {
    pub(super) fn of(endpoint: &EndpointRecord) -> Self {
        Self {
            ids: EndpointCall::of(endpoint.network, endpoint.id),
            interface: Interface::of(endpoint),
            options: EndpointOptions::default(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Join {
    #[serde(flatten)]
    ids: EndpointCall,
    /// The path of the network namespace; empty for an endpoint without a sandbox.
    sandbox_key: String,
    options: EndpointOptions,
}

impl Join {
    pub(super) fn of(endpoint: &EndpointRecord, sandbox: Option<&Path>) -> Self {
        Self {
            ids: EndpointCall::of(endpoint.network, endpoint.id),
            sandbox_key: sandbox.map_or_else(String::new, |path| path.display().to_string()),
            options: EndpointOptions::default(),
        }
    }
}

/// The request of `ProgramExternalConnectivity`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ExternalConnectivity {
    #[serde(flatten)]
    ids: EndpointCall,
    options: EndpointOptions,
}

impl ExternalConnectivity {
    pub(super) fn of(endpoint: &EndpointRecord) -> Self {
        Self {
            ids: EndpointCall::of(endpoint.network, endpoint.id),
            options: EndpointOptions::default(),
        }
    }
}

/// The request of `DiscoverNew` and `DiscoverDelete`: the address of a node.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Discovery {
    discovery_type: u8,
    discovery_data: NodeData,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeData {
    address: String,
    bind_address: String,
    #[serde(rename = "Self")]
    is_self: bool,
}

impl Discovery {
    /// The discovery type for nodes. The protocol's other type, encryption keys, is not used.
    const NODE: u8 = 1;

    pub(super) fn of(node: NodePlace) -> Self {
        let address = node.address.to_string();
        Self {
            discovery_type: Self::NODE,
            discovery_data: NodeData {
                bind_address: address.clone(),
                address,
                is_self: node.is_self,
            },
        }
    }
}

/// A response without data. Additional fields are ignored.
#[derive(Deserialize)]
pub(super) struct EmptyReply {}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CapabilitiesReply {
    #[serde(default)]
    pub(super) scope: String,
    #[serde(default)]
    pub(super) connectivity_scope: String,
    /// Whether the plugin supports `GwAllocCheck`. Older ones do not.
    #[serde(default)]
    pub(super) gw_alloc_checker: bool,
    /// The optional parts of the table-driver protocol.
    #[serde(default)]
    pub(super) stale_entries: bool,
    #[serde(default)]
    pub(super) update_network: bool,
    #[serde(default)]
    pub(super) cluster_tables: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct InterfaceReply {
    #[serde(default)]
    pub(super) interface: Option<Interface>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct JoinReply {
    pub(super) interface_name: Option<LinkName>,
    pub(super) gateway: String,
    #[serde(rename = "GatewayIPv6")]
    pub(super) gateway_ipv6: String,
    pub(super) static_routes: Vec<StaticRoute>,
    pub(super) table_entries: Vec<EntryReply>,
}

/// The response of a table driver to CreateNetwork, an extension of libnetwork's protocol.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct NetworkReply {
    pub(super) tables: Vec<TableReply>,
    pub(super) position: Option<PositionReply>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TableReply {
    pub(super) name: String,
    #[serde(default = "endpoint_type")]
    pub(super) object_type: u32,
}

fn endpoint_type() -> u32 {
    1
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct PositionReply {
    pub(super) stream: String,
    pub(super) revision: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EntryReply {
    pub(super) table_name: String,
    pub(super) key: String,
    #[serde(default)]
    pub(super) value: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EventNotify {
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
    pub(super) stream: String,
    pub(super) after: u64,
    pub(super) events: Vec<EventRecord>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EventRecord {
    pub(super) revision: u64,
    /// As in libnetwork: 1 created, 2 updated, 3 deleted.
    #[serde(rename = "Type")]
    pub(super) kind: u8,
    pub(super) table_name: String,
    pub(super) key: String,
    pub(super) value: Option<String>,
    pub(super) previous: Option<String>,
    pub(super) owner: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct EventReply {
    pub(super) revision: Option<u64>,
    pub(super) retry_after_ms: Option<u64>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DecodeTableEntry {
    pub(super) table_name: String,
    pub(super) key: String,
    pub(super) value: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct DecodeReply {
    #[serde(rename = "EndpointID")]
    pub(super) endpoint: String,
    pub(super) info: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct LinkName {
    pub(super) src_name: String,
    pub(super) dst_prefix: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct StaticRoute {
    pub(super) destination: String,
    pub(super) route_type: u8,
    pub(super) next_hop: String,
}
