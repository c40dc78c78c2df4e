//! The operations of a member: joins and keys, networks, addresses and endpoints, and the answers to other members.
//!
//! They coordinate the Raft leader ([`weft_raft`]), the drivers, the disk ([`weft_store`]) and the network database
//! ([`weft_transport`]). They neither make decisions for the cluster nor own persistent state. The steps of an operation are ordered so
//! that they can be reverted if one fails. A lock for each network separates operations on its endpoints.
//!
//! A module uses only those before it in the order that `src/tidy.rs` checks. The container network adds its parts through
//! [`extension::Extension`] and [`feature::NetworkFeature`]. The public modules serve it, and may change in any release.
//!
//! **Invariant:** an endpoint is stored on disk before it is published. An operation runs to its end even if its caller has stopped
//! waiting.

#[doc(hidden)]
pub mod addresses;
#[doc(hidden)]
pub mod calls;
#[doc(hidden)]
pub mod context;
#[doc(hidden)]
pub mod endpoints;
#[doc(hidden)]
pub mod extension;
#[doc(hidden)]
pub mod feature;
#[doc(hidden)]
pub mod ipam;
#[doc(hidden)]
pub mod members;
#[doc(hidden)]
pub mod networks;

mod allocator_start;
mod attachments;
mod changes;
mod cluster;
mod decode;
mod error;
mod health;
mod leave;
mod plugin_checks;
mod restores;
mod run;
mod stream_handlers;
mod tables;
pub mod trust;
mod view;
mod without_containers;

use std::sync::Arc;

pub use weft_agent::{
    members::{MemberLabels, MemberWatchEvent, MemberWithHistory, NamedMember, NamedTransition},
    reachability::{PeerReachability, Reachability},
    tables::{Applied, LaggingMember, LogPosition, TableSummary},
};
use weft_contract::Registry;
use weft_raft::Raft;
use weft_state::model::{ClusterId, Labels, Name, NodeId};
use weft_store::Store;
use weft_transport::{
    Handle,
    clock::Clock,
    streams::{Dialer, Tls},
};

#[cfg(feature = "http")]
#[doc(hidden)]
pub use self::error::http::{BODY_MAX, too_large};
pub use self::{
    addresses::AddressLeases,
    attachments::NetworkAttachments,
    calls::{
        bench::{BENCH_NETWORK, BenchKind, BenchPlan},
        error::is_removal_error,
    },
    changes::{ClusterChange, ClusterChanges},
    context::{Context, barrier::Freshness, faults::Faults},
    decode::{MessageDirection, decode_any},
    endpoints::{
        Endpoints,
        inspect::{EndpointDetailView, EntryDetail},
        names::EndpointNames,
        publish::EntryPublisher,
    },
    error::{Code, ControllerError, ErrorBody, Exit, Failure, OwnerNode, ServiceError},
    members::{
        MemberDirectory,
        versions::reads_actions,
        voters::{VoteNeeded, VoterReason, VoterReport, VoterRole, VotersReport, VotersWait},
        watch::MemberWatch,
    },
    networks::{
        Networks,
        default_pools::PoolInUse,
        update::{OutdatedNode, UpdatedNetwork},
        usage::{BlockUsage, SubnetUsage},
    },
    stream_handlers::RaftStreams,
    tables::NetworkTables,
    trust::{
        TrustServices,
        authority::{Authority, AuthorityRotation},
        certificate::{Certificate, Certificates, Lifetimes},
        invitations::AddedMember,
        joins::JoinService,
        keys::{DatagramKeys, KeyRotationReport, Keys},
        node_removal::{NodeRemoval, RemovedMember},
    },
    view::{
        CreateIpam, CreateNetwork, DriverInfo, DriverKind, EndpointRequest, EndpointState,
        EndpointView, ListedNetwork, NetworkView, Sandbox, SandboxRequest, Setup, SubnetRequest,
        UpdateEndpoint, UpdateNetwork,
    },
};
#[doc(hidden)]
pub use self::{
    allocator_start::{AllocatorSettings, AllocatorStart, AllocatorStartError},
    calls::queries::ask_for_containers,
    changes::{ChangeRecorder, NodeArrivals, microseconds_now},
    cluster::{Cluster, capabilities},
    error::refusal_code,
    health::{METRIC_HELP, NodeFacts, NodeHealth, basic_obstacles, live_leader},
    leave::{Departure, LeaveError},
    members::firewall::detect_firewall,
    networks::update::PLUGIN_UPDATE_CAPABILITY,
    plugin_checks::PluginChecks,
    restores::{Restores, backup::Backup},
    trust::{ephemeral::EPHEMERAL_CAPABILITY, invitations::AddMemberError},
    without_containers::{NO_CONTAINERS_CAPABILITY, lacks_containers},
};
use self::{ipam::IpamDrivers, networks::allocation::NetworkAllocators};

/// Dependencies of the controller.
#[derive(Clone)]
pub struct Dependencies {
    /// This node.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// The labels from its start options.
    pub labels: Labels,
    /// Its optional features.
    pub capabilities: Vec<Name>,
    /// Its cluster.
    pub cluster: ClusterId,
    /// The event loop of the node.
    pub handle: Handle,
    /// The Raft node.
    pub raft: Raft,
    /// The data file.
    pub store: Store,
    /// The drivers.
    pub registry: Arc<Registry>,
    /// The client for streams to other nodes.
    pub dialer: Dialer,
    /// This node's TLS configuration, with a renewable certificate.
    pub tls: Tls,
    /// Validity periods of certificates and keys that this node creates as the leader.
    pub lifetimes: Lifetimes,
    /// The clocks.
    pub clock: Clock,
}
