//! Errors of the controller's operations.

pub(super) mod allocator;
mod codes;
mod failure;
#[cfg(feature = "http")]
pub(super) mod http;
mod service;

use std::net::IpAddr;

use weft_state::phrases::ADDRESS_IN_USE;

pub use self::{
    codes::refusal_code,
    failure::{Code, ErrorBody, Exit, Failure},
    service::ServiceError,
};
use weft_agent::AgentError;
pub use weft_agent::OwnerNode;
use weft_contract::{DriverError, IpamError, RegistryError, SourceError};
use weft_raft::ProposeError;
use weft_state::{
    allocator::AllocatorError,
    ipam::{NoAddressReason, ReservedRange},
    model::{LabelError, LimitError, Name, NetworkId},
    netdb::WriteError,
};
use weft_store::StoreError;
use weft_transport::{PutError, Stopped};

/// Error of an operation. Its changes were undone, so the caller may retry.
#[derive(Debug, thiserror::Error)]
pub enum ControllerError {
    /// No network has that name or id.
    #[error("{}", AgentError::NoSuchNetwork(.0.clone()))]
    NoSuchNetwork(String),
    /// Another request removed the network at the same time.
    #[error("network {0} was created, but another request removed it before this one was answered")]
    RemovedAgain(Name),
    /// Choose another name.
    #[error("network {0} exists already; choose another name")]
    NetworkExists(Name),
    /// Remove its endpoints first.
    #[error(
        "network {network} is in use by {}; remove these endpoints first, each on its node with `weft endpoint rm {network} NAME`",
        by.join(", ")
    )]
    NetworkInUse {
        /// The network.
        network: Name,
        /// Some of its endpoints, each as `name@node`.
        by: Vec<String>,
    },
    /// The network's driver is not ready on this node. Usually this resolves itself; otherwise `reason` states what to do.
    #[error("network {network} is not set up on this node: {reason}")]
    NetworkNotReady {
        /// The network.
        network: Name,
        /// The pending step.
        reason: String,
    },
    /// The driver's allocator did not allocate the resources of the network. The network was not created; `reason` states what to
    /// do.
    #[error("network {network} was not created: {reason}")]
    NotAllocated {
        /// The network.
        network: Name,
        /// Why the allocator failed or was not reachable.
        reason: String,
    },
    /// This node knows the network but has not attached to it yet. Retry.
    #[error("{}", AgentError::NotAttached(*.0))]
    NotAttached(NetworkId),
    /// No endpoint of the network has that name or id.
    #[error(
        "network {network} has no endpoint {endpoint}; `weft endpoint ls {network}` shows the endpoints"
    )]
    NoSuchEndpoint {
        /// The network.
        network: Name,
        /// The name or id in the request.
        endpoint: String,
    },
    /// The name is in use. Choose another one.
    #[error("this node already has an endpoint {name} in network {network}; choose another name")]
    EndpointExists {
        /// The network.
        network: Name,
        /// The name.
        name: Name,
    },
    /// The address is in use. Choose another one, or none.
    #[error(
        "address {address}{ADDRESS_IN_USE}another endpoint; choose another address; `weft endpoint ls` shows those in use"
    )]
    AddressInUse {
        /// The address.
        address: IpAddr,
    },
    /// The network has no subnet, so endpoints cannot have addresses.
    #[error("network {network} has no subnet, so an endpoint cannot have address {address}")]
    NoSubnet {
        /// The network.
        network: Name,
        /// The requested address.
        address: IpAddr,
    },
    /// An address cannot be reserved in a network without a subnet.
    #[error("network {0} has no subnet, so it has no addresses to reserve")]
    NoAddresses(Name),
    /// The container engine did not request the address from Weft, so the engine's network does not use Weft's IPAM driver.
    #[error("address {address} was not allocated by Weft")]
    NotReserved {
        /// The address.
        address: IpAddr,
    },
    /// Only the owner can change the object. Run the command on its node.
    #[error("{}", AgentError::NotOwner { owner: owner.clone() })]
    NotOwner {
        /// The node that owns it.
        owner: OwnerNode,
    },
    /// No member has that name or id.
    #[error("the cluster has no member {0}; `weft members` shows the members")]
    NoSuchMember(String),
    /// A node cannot remove itself; it leaves.
    #[error("{0} is this node: use `weft leave`")]
    CannotRemoveSelf(Name),
    /// Without its only voter, the cluster could not elect a leader.
    #[error(
        "{0} is the only voter: run `weft leave` on it, which adds another voter first; if the node is lost, see `weft cluster recover`"
    )]
    OnlyVoter(String),
    /// The table already has an entry with this key.
    #[error("{}", AgentError::EntryExists { owner: owner.clone() })]
    EntryExists {
        /// The node that owns it.
        owner: OwnerNode,
    },
    /// The table has no entry with this key.
    #[error("{}", AgentError::NoSuchEntry)]
    NoSuchEntry,
    /// Only Weft or the network's driver writes this table.
    #[error("{}", AgentError::ReservedTable(.0.clone()))]
    ReservedTable(String),
    /// A subnet or pool contains addresses that containers cannot use. Choose another one.
    #[error(transparent)]
    ReservedRange(#[from] ReservedRange),
    /// A name, key or value exceeds its limit.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// The node has too many labels.
    #[error(transparent)]
    Labels(#[from] LabelError),
    /// The network has too many tables, or this node too many entries in it.
    #[error("{}", AgentError::Backpressure)]
    Backpressure,
    /// The cluster has no leader. It elects one when a majority of the voters is available.
    #[error(
        "the cluster has no leader at the moment: try again, or start the missing voters; `weft cluster voters` shows them"
    )]
    NoLeader,
    /// The node must be upgraded first. No state was changed.
    #[error("node {0} runs an older version of weft that does not support this: upgrade it first")]
    Older(OwnerNode),
    /// A node prevents the encryption of an existing network. No state was changed.
    #[error("cannot encrypt network {network}: node {node} {reason}")]
    CannotEncrypt {
        /// The network.
        network: Name,
        /// The node.
        node: Name,
        /// Its state, and the remedy.
        reason: &'static str,
    },
    /// This node has no free address, and no leader can lease it another block. Resolved by a leader or by the end of a cool-down.
    #[error("no free address in network {network}: {reason}, and there is no leader to lease more")]
    NoAddressAlone {
        /// The network.
        network: Name,
        /// Why the node's own blocks have no free address.
        reason: NoAddressReason,
    },
    /// After a start, a node needs a leader to confirm its address leases.
    #[error(
        "cannot allocate an address in network {0}: this node needs a leader to confirm its address leases; existing endpoints keep their addresses"
    )]
    LeasesUnknown(Name),
    /// Another request changed the datagram keys at the same time. Retry.
    #[error("another request changed the datagram keys at the same time: try again")]
    Overtaken,
    /// The leader cannot create a certificate authority. The operator must act on the leader's host; no state was changed.
    #[error("the leader {leader} cannot create a new certificate authority: {reason}")]
    NoAuthority {
        /// The leader.
        leader: OwnerNode,
        /// What failed, and what to do.
        reason: String,
    },
    /// The leader did not answer in time. The operation may have succeeded: check before a retry.
    #[error(transparent)]
    Timeout(ProposeError),
    /// This node's disk is full. The text names the path; no data was written.
    #[error("{0}")]
    DiskFull(String),
    /// The leader rejected the request; the text states what to change.
    #[error(transparent)]
    Refused(AllocatorError),
    /// The network driver rejected the call.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The IPAM driver rejected the call.
    #[error(transparent)]
    Ipam(#[from] IpamError),
    /// There is no such driver, or its plugin does not respond.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The plugins of this host cannot be listed; the text states what to repair.
    #[error("cannot list the plugins of this host: {0}")]
    Plugins(#[from] SourceError),
    /// Reading or writing the data file failed; the operator must act.
    #[error(transparent)]
    Store(StoreError),
    /// Internal error; see the log.
    #[error("{0}")]
    Broken(&'static str),
    /// Another error, with a text that contains names instead of ids.
    #[error("{text}")]
    Named {
        /// The text.
        text: String,
        /// The error.
        error: Box<Self>,
    },
    /// An operation on a service or a host has failed; the text states what to change.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// The daemon is stopping.
    #[error("the daemon is stopping")]
    Stopped,
}

impl From<Stopped> for ControllerError {
    fn from(Stopped: Stopped) -> Self {
        Self::Stopped
    }
}

impl From<StoreError> for ControllerError {
    fn from(failed: StoreError) -> Self {
        if let StoreError::Full { .. } = failed {
            return Self::DiskFull(failed.to_string());
        }
        Self::Store(failed)
    }
}

impl From<PutError> for ControllerError {
    fn from(error: PutError) -> Self {
        AgentError::from(error).into()
    }
}

impl From<WriteError> for ControllerError {
    fn from(error: WriteError) -> Self {
        AgentError::from(error).into()
    }
}

#[doc(hidden)]
impl From<AgentError> for ControllerError {
    fn from(error: AgentError) -> Self {
        match error {
            AgentError::NoSuchNetwork(network) => Self::NoSuchNetwork(network),
            AgentError::NotAttached(network) => Self::NotAttached(network),
            AgentError::NotOwner { owner } => Self::NotOwner { owner },
            AgentError::EntryExists { owner } => Self::EntryExists { owner },
            AgentError::NoSuchEntry => Self::NoSuchEntry,
            AgentError::ReservedTable(table) => Self::ReservedTable(table),
            AgentError::Limit(limit) => Self::Limit(limit),
            AgentError::Labels(labels) => Self::Labels(labels),
            AgentError::Backpressure => Self::Backpressure,
            AgentError::Broken(what) => Self::Broken(what),
            AgentError::Named { text, error } => Self::Named {
                text,
                error: Box::new((*error).into()),
            },
            AgentError::Extension(error) => match error.downcast() {
                Ok(own) => *own,
                Err(other) => Self::Named {
                    text: other.to_string(),
                    error: Box::new(Self::Broken("an extension of the node has failed")),
                },
            },
            AgentError::Stopped => Self::Stopped,
        }
    }
}

/// The agent passes such an error on. It decides only by the two kinds that are converted.
#[doc(hidden)]
impl From<ControllerError> for AgentError {
    fn from(error: ControllerError) -> Self {
        if let ControllerError::NoSuchNetwork(network) = error {
            Self::NoSuchNetwork(network)
        } else if matches!(error, ControllerError::Stopped) {
            Self::Stopped
        } else {
            Self::Extension(Box::new(error))
        }
    }
}

/// Ignores a driver's refusal to delete an object: the cluster has removed it.
pub(super) fn ignore_refusal(outcome: Result<(), DriverError>) -> Result<(), DriverError> {
    match outcome {
        Err(error @ DriverError::Refused { .. }) => {
            tracing::warn!(%error, "a driver failure to delete a removed object, ignored");
            Ok(())
        }
        other => other,
    }
}
