//! The controller: executes the requests of users, container engines and other nodes.
//!
//! It coordinates the Raft leader ([`raft`](crate::raft)), the drivers, the disk ([`store`](crate::store)) and the network database
//! ([`runtime`](crate::runtime)). It neither makes decisions for the cluster nor owns persistent state. The steps of an operation
//! are ordered so that they can be reverted if one fails. A lock for each network separates operations on its endpoints.
//!
//! **Invariant:** an endpoint is stored on disk before it is published. An operation runs to its end even if its caller has stopped
//! waiting.

mod address_leases;
mod address_transfers;
mod allocation;
mod allocator_errors;
mod attachment;
mod authority;
mod barrier;
mod certificate;
mod context;
mod dataplane_warnings;
mod decode;
mod default_pools;
mod encryption;
mod endpoint;
mod endpoint_names;
mod engine;
mod error;
mod error_names;
mod faults;
mod feed;
mod inspect;
mod ipam;
mod ipam_journal;
mod join_batches;
mod joins;
mod keys;
mod labels;
mod lease_reports;
mod lookups;
mod members;
mod network;
mod network_locks;
mod network_tasks;
mod node_records;
mod node_removal;
mod pending_removals;
mod pools;
mod publish;
mod reachability;
mod removed_networks;
mod routes;
mod run;
mod sandboxes;
mod services;
mod status;
mod table_names;
mod tables;
mod taps;
mod trust_client;
mod underlays;
mod view;
mod voters;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use authority::Authority;
pub use barrier::{Applied, Freshness, LaggingMember, LogPosition};
pub use certificate::{Certificate, Lifetimes};
pub use decode::{MessageDirection, decode_any};
pub use default_pools::PoolInUse;
pub use endpoint_names::EndpointNames;
pub use error::{ControllerError, OwnerNode};
pub use faults::Faults;
pub use keys::{KeyRotationReport, Keys};
pub use labels::reads_actions;
pub use members::{MemberWatch, MemberWatchEvent, MemberWithHistory, NamedTransition};
pub use node_removal::RemovedMember;
pub use pools::{BlockUsage, SubnetUsage};
pub use reachability::Reachability;
pub use services::{RaftStreams, is_removal_error};
pub use status::{DataplaneReadiness, DataplaneStatus, Disk, DockerEngine};
pub use view::{
    CreateIpam, CreateNetwork, DriverInfo, DriverKind, EndpointDetailView, EndpointRequest,
    EndpointState, EndpointView, EngineEndpoint, EngineView, EntryDetail, ListedNetwork,
    NamedMember, NetworkView, ReservedAddress, Sandbox, SandboxRequest, Setup, StatusView,
    SubnetRequest, TableSummary,
};
pub use voters::{VoteNeeded, VoterReason, VoterReport, VoterRole, VotersReport, VotersWait};

pub use self::{
    address_leases::AddressLeases, attachment::NetworkAttachments, authority::AuthorityRotation,
    certificate::Certificates, context::Context, endpoint::Endpoints, engine::EngineEndpoints,
    inspect::DriverReports, joins::JoinService, keys::DatagramKeys, members::MemberDirectory,
    network::Networks, node_removal::NodeRemoval, publish::EntryPublisher,
    reachability::PeerReachability, tables::NetworkTables,
};
use self::{allocation::NetworkAllocators, ipam::IpamDrivers, trust_client::TrustClient};
use crate::{
    core::model::{ClusterId, Labels, Name, NodeId},
    driver::Registry,
    raft::Raft,
    runtime::{
        Handle,
        clock::Clock,
        streams::{Dialer, Tls},
    },
    store::Store,
};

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

/// Executes the operations of one node. Each service has one domain, and uses only those before it.
#[derive(Clone)]
pub struct Controller {
    /// Lookups in the state of the cluster.
    pub context: Context,
    pub(crate) publisher: EntryPublisher,
    /// Members, labels and votes.
    pub members: MemberDirectory,
    /// Reachability of the members, and faults.
    pub reachability: PeerReachability,
    /// Keys, certificates, joins and removals.
    pub trust: Arc<TrustServices>,
    /// Networks.
    pub networks: Networks,
    addresses: AddressLeases,
    /// Endpoints.
    pub endpoints: Endpoints,
    /// What the container engine of this host uses.
    pub engine: EngineEndpoints,
    /// Table entries.
    pub tables: NetworkTables,
    /// Networks in their drivers.
    pub attachments: NetworkAttachments,
    /// Drivers and plugins.
    pub drivers: DriverReports,
    left: CancellationToken,
}

/// The services for keys, certificates and the admission of nodes.
#[derive(Clone)]
pub struct TrustServices {
    /// The certificates of this node and of others.
    pub certificates: Certificates,
    /// The certificate authority.
    pub authorities: AuthorityRotation,
    /// The keys of datagrams.
    pub keys: DatagramKeys,
    /// Removal of nodes.
    pub removal: NodeRemoval,
    /// Joining nodes.
    pub joins: JoinService,
}

impl TrustServices {
    fn new(context: &Context) -> Self {
        let context = || context.clone();
        let trust = TrustClient {
            context: context(),
            adopting: Arc::default(),
            superseded: watch::Sender::default(),
        };
        let certificates = Certificates {
            context: context(),
            trust: trust.clone(),
            renewing: Arc::default(),
        };
        let authorities = AuthorityRotation {
            context: context(),
            trust: trust.clone(),
            certificates: certificates.clone(),
            pending_members: watch::Sender::default(),
        };
        let keys = DatagramKeys {
            context: context(),
            trust,
            certificates: certificates.clone(),
            authorities: authorities.clone(),
            rotating: Arc::default(),
        };
        let removal = NodeRemoval {
            context: context(),
            authorities: authorities.clone(),
            keys: keys.clone(),
            removed: watch::Sender::default(),
            leave_attempt: Arc::default(),
            leaving: CancellationToken::new(),
            own_removal: CancellationToken::new(),
        };
        let joins = JoinService {
            context: context(),
            certificates: certificates.clone(),
            authorities: authorities.clone(),
            removal: removal.clone(),
            admitted_with: watch::Sender::default(),
            admissions: Arc::default(),
        };
        Self {
            certificates,
            authorities,
            keys,
            removal,
            joins,
        }
    }
}

impl Controller {
    /// Creates a controller. [`Self::run`] must run concurrently.
    pub fn new(parts: Dependencies) -> Self {
        let context = Context::new(parts);
        let trust = Arc::new(TrustServices::new(&context));
        let clone = || context.clone();
        let publisher = EntryPublisher { context: clone() };
        let members = MemberDirectory::new(publisher.clone());
        let reachability = PeerReachability::new(clone());
        let ipam = IpamDrivers::new(clone());
        let allocators = NetworkAllocators { context: clone() };
        let networks = Networks {
            members: members.clone(),
            context: clone(),
            ipam: ipam.clone(),
            allocators: allocators.clone(),
            route_overlaps: watch::Sender::default(),
            engine_problems: watch::Sender::default(),
        };
        let addresses = AddressLeases {
            context: clone(),
            members: members.clone(),
        };
        let endpoints = Endpoints {
            context: clone(),
            publisher: publisher.clone(),
            ipam: ipam.clone(),
            addresses: addresses.clone(),
        };
        let engine = EngineEndpoints {
            context: clone(),
            publisher: publisher.clone(),
            members: members.clone(),
            ipam: ipam.clone(),
            addresses: addresses.clone(),
            networks: Arc::new(networks.clone()),
            endpoints: Arc::new(endpoints.clone()),
            reserved_since_start: Arc::default(),
            state: watch::Sender::default(),
        };
        let tables = NetworkTables {
            context: clone(),
            driver_tables: watch::Sender::default(),
        };
        let attachments = NetworkAttachments {
            context: clone(),
            publisher: publisher.clone(),
            ipam,
            allocators,
            endpoints: Arc::new(endpoints.clone()),
            engine: Arc::new(engine.clone()),
            tables: tables.clone(),
            feed_positions: watch::Sender::default(),
        };
        let drivers = DriverReports {
            context: clone(),
            networks: networks.clone(),
        };
        Self {
            context,
            publisher,
            members,
            reachability,
            trust,
            networks,
            addresses,
            endpoints,
            engine,
            tables,
            attachments,
            drivers,
            left: CancellationToken::new(),
        }
    }
}
