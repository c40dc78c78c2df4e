//! Decoding of requests, and encoding of responses and errors.

use std::net::{AddrParseError, IpAddr};

use axum::{
    body::Bytes,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use serde::{Serialize, de::DeserializeOwned};
use weft_controller::{ControllerError, Failure};
use weft_core::model::{IdError, LimitError, MacError, Name, Prefix};

use crate::{
    definition::{NETWORK_OPTION, usage},
    engine::ADDRESS_WAIT,
};

/// The media type of the engine's plugin protocol.
const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// Error of a call. No state was changed, unless the text states it.
#[derive(Debug, thiserror::Error)]
pub(super) enum PluginCallError {
    /// The body is not a valid request.
    #[error("the request is malformed: {0}")]
    Malformed(#[from] serde_json::Error),
    /// The engine repeats an interrupted call without its body.
    #[error(
        "the request is malformed: {0}; it is empty, as after a restart of Weft during the call"
    )]
    Empty(serde_json::Error),
    /// Invalid address.
    #[error("invalid address {text:?}: {source}")]
    Address {
        /// Received text.
        text: String,
        /// Cause.
        source: AddrParseError,
    },
    /// Invalid MAC address.
    #[error("invalid MAC address {text:?}: {source}")]
    Mac {
        /// Received text.
        text: String,
        /// Cause.
        source: MacError,
    },
    /// Invalid endpoint id.
    #[error("invalid endpoint id {text:?}: {source}")]
    Id {
        /// Received text.
        text: String,
        /// Cause.
        source: IdError,
    },
    /// Invalid name.
    #[error("invalid name {text:?}: {source}")]
    Name {
        /// Received text.
        text: String,
        /// Cause.
        source: LimitError,
    },
    /// The pool was requested without the name of an existing network.
    #[error(
        "the IPAM driver needs the name of the network, too: add --ipam-opt {NETWORK_OPTION}={0}"
    )]
    NoIpamOption(Name),
    /// The network cannot be created, or not be used. The text has the remedy.
    #[error("{0}")]
    Rejected(String),
    /// The subnet belongs to another network.
    #[error(
        "subnet {asked} overlaps {has} of network {network}: choose another subnet or none, or remove the containers of that network on all hosts and run `weft network rm {network}`; to use that network under a second name, add --ipam-opt {NETWORK_OPTION}={network}"
    )]
    SubnetInUse {
        /// Requested subnet.
        asked: Prefix,
        /// The other network.
        network: Name,
        /// Its subnet.
        has: Prefix,
    },
    /// Another network of the engine has the subnet.
    #[error(
        "subnet {0} overlaps that of another network of this engine: choose another subnet or none"
    )]
    PoolInUse(Prefix),
    /// The network would have no IPv4 addresses.
    #[error("Weft does not support Docker networks without IPv4: leave --ipv4=false out")]
    Ipv6Only,
    /// Only Weft may assign the addresses: another IPAM driver would assign the same address on two hosts.
    #[error("the network needs Weft's IPAM driver, too: {}", usage("weft"))]
    OtherIpam,
    /// The engine has a network with driver `weft` that this node has not stored.
    #[error("this node does not know network {0} of Docker: remove it and create it again")]
    UnknownNetwork(String),
    /// The id of a pool is invalid.
    #[error("{0:?} is no pool of Weft")]
    BadPool(String),
    /// The engine repeatedly rejected the pool, because it considers the subnet as used.
    #[error(
        "the engine does not accept {0}, because the subnet contains a name server of this host or overlaps one of its routes: add --subnet {0} to use it nevertheless"
    )]
    RejectedPool(Prefix),
    /// The network has no IPv4 subnet.
    #[error(
        "network {0} has no IPv4 subnet, and Weft does not support Docker networks without IPv4: create the network with one"
    )]
    NoIpv4(Name),
    /// The network has no IPv6 subnet.
    #[error(
        "network {0} has no IPv6 subnet: leave --ipv6 out, or create the network with `weft network create --ipv6`"
    )]
    NoIpv6(Name),
    /// The network does not have the requested subnet.
    #[error(
        "network {network} has {}, not {asked}: leave --subnet out, or use one of these",
        all(has)
    )]
    OtherSubnet {
        /// The network.
        network: Name,
        /// Its subnets.
        has: Vec<Prefix>,
        /// Requested subnet.
        asked: String,
    },
    /// Docker cannot limit the address range of a Weft network.
    #[error("each node assigns addresses from its own blocks: leave --ip-range {0} out")]
    IpRange(String),
    /// The network has another gateway.
    #[error("network {network} has gateway {has}, not {asked}: leave --gateway out")]
    OtherGateway {
        /// The network.
        network: Name,
        /// Its gateway.
        has: IpAddr,
        /// Requested gateway.
        asked: IpAddr,
    },
    /// The data plane has created no interface.
    #[error(
        "this node has no data plane for the network, so the container would not be connected: `weft status` shows the reason"
    )]
    NoInterface,
    /// The engine would publish the container's ports without the operator's default address.
    #[error(
        "your docker_gwbridge was removed, and Weft has not restored it with its options yet: start the container again"
    )]
    NoGatewayBridge,
    /// A lost host may still use a fixed address.
    #[error("{0}; {ADDRESS_WAIT}")]
    AddressWait(String),
    /// Docker Swarm calls this method, which Weft does not support.
    #[error("Weft does not support networks of Docker Swarm: use `weft network create`")]
    Swarm,
    /// The node was removed from the cluster.
    #[error("this node is no longer a member of its cluster")]
    NoMember,
    /// The start of the node waits for this step.
    #[error("Weft is starting: {0}")]
    Starting(String),
    /// The operation failed.
    #[error(transparent)]
    Controller(#[from] ControllerError),
}

fn all(prefixes: &[Prefix]) -> String {
    let all: Vec<String> = prefixes.iter().map(Prefix::to_string).collect();
    all.join(" and ")
}

impl PluginCallError {
    /// Never 404: the engine would conclude that the method does not exist.
    fn status(&self) -> StatusCode {
        match self {
            Self::Malformed(_)
            | Self::Empty(_)
            | Self::Address { .. }
            | Self::Mac { .. }
            | Self::Id { .. }
            | Self::Name { .. }
            | Self::NoIpamOption(_)
            | Self::Rejected(_)
            | Self::SubnetInUse { .. }
            | Self::PoolInUse(_)
            | Self::Ipv6Only
            | Self::OtherIpam
            | Self::UnknownNetwork(_)
            | Self::BadPool(_)
            | Self::RejectedPool(_)
            | Self::NoIpv4(_)
            | Self::NoIpv6(_)
            | Self::OtherSubnet { .. }
            | Self::IpRange(_)
            | Self::OtherGateway { .. } => StatusCode::BAD_REQUEST,
            Self::NoInterface => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Swarm => StatusCode::NOT_IMPLEMENTED,
            Self::AddressWait(_)
            | Self::NoGatewayBridge
            | Self::NoMember
            | Self::Starting(_)
            | Self::Controller(_) => StatusCode::CONFLICT,
        }
    }

    fn text(self) -> String {
        if let Self::Controller(error @ ControllerError::NotReserved { .. }) = self {
            return format!("{error}; create the Docker network with `--ipam-driver weft`");
        }
        if let Self::Controller(error) = self {
            // The conversion also logs internal errors.
            return Failure::from(error).message;
        }
        self.to_string()
    }
}

/// Successful response.
pub(super) struct PluginResponse<T>(pub(super) T);

impl<T: Serialize> IntoResponse for PluginResponse<T> {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, MEDIA_TYPE)], axum::Json(self.0)).into_response()
    }
}

/// Empty response.
#[derive(Serialize)]
pub(super) struct Empty {}

/// Error response for network drivers and for IPAM drivers.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PluginErrorResponse {
    err: String,
    error: String,
}

impl IntoResponse for PluginCallError {
    fn into_response(self) -> Response {
        let status = self.status();
        let text = self.text();
        let failed = PluginErrorResponse {
            err: text.clone(),
            error: text,
        };
        (status, PluginResponse(failed)).into_response()
    }
}

/// Decodes a request. An empty body is a request without fields.
pub(super) fn read<T: DeserializeOwned>(body: &Bytes) -> Result<T, PluginCallError> {
    let is_blank = body.iter().all(u8::is_ascii_whitespace);
    if is_blank {
        return serde_json::from_slice(b"{}").map_err(PluginCallError::Empty);
    }
    Ok(serde_json::from_slice(body)?)
}

/// Parses an address with or without prefix length. Returns `None` for an empty text.
pub(super) fn address(text: &str) -> Result<Option<IpAddr>, PluginCallError> {
    let bare = text.split_once('/').map_or(text, |(bare, _)| bare);
    if bare.is_empty() {
        return Ok(None);
    }
    let parsed = bare.parse();
    let error = |source| PluginCallError::Address {
        text: text.to_owned(),
        source,
    };
    parsed.map(Some).map_err(error)
}
