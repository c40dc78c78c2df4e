//! The controller: executes the requests of users, container engines and other nodes.
//!
//! It coordinates the Raft leader ([`raft`](crate::raft)), the drivers, the disk ([`store`](crate::store)) and the network database
//! ([`runtime`](crate::runtime)). It neither makes decisions for the cluster nor owns persistent state. The steps of an operation
//! are ordered so that they can be reverted if one fails. A lock for each network separates operations on its endpoints.
//!
//! **Invariant:** an endpoint is stored on disk before it is published. An operation runs to its end even if its caller has stopped
//! waiting.

mod addresses;
mod attachments;
mod context;
mod decode;
mod drivers;
mod endpoints;
mod error;
mod ipam;
mod members;
mod networks;
mod run;
mod status;
mod stream_handlers;
mod tables;
mod trust;
mod view;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use context::barrier::{Applied, Freshness, LaggingMember, LogPosition};
pub use decode::{MessageDirection, decode_any};
pub use endpoints::names::EndpointNames;
pub use error::{ControllerError, OwnerNode};
pub use members::faults::Faults;
pub use members::labels::reads_actions;
pub use members::reachability::Reachability;
pub use members::voters::{
    VoteNeeded, VoterReason, VoterReport, VoterRole, VotersReport, VotersWait,
};
pub use members::{MemberWatch, MemberWatchEvent, MemberWithHistory, NamedTransition};
pub use networks::default_pools::PoolInUse;
pub use networks::usage::{BlockUsage, SubnetUsage};
pub use status::{DataplaneReadiness, DataplaneStatus, Disk, DockerEngine};
pub use stream_handlers::{RaftStreams, is_removal_error};
pub use trust::authority::Authority;
pub use trust::certificate::{Certificate, Lifetimes};
pub use trust::keys::{KeyRotationReport, Keys};
pub use trust::node_removal::RemovedMember;
pub use view::{
    CreateIpam, CreateNetwork, DriverInfo, DriverKind, EndpointDetailView, EndpointRequest,
    EndpointState, EndpointView, EngineEndpoint, EngineView, EntryDetail, ListedNetwork,
    NamedMember, NetworkView, ReservedAddress, Sandbox, SandboxRequest, Setup, StatusView,
    SubnetRequest, TableSummary,
};

pub use self::{
    addresses::AddressLeases,
    attachments::NetworkAttachments,
    context::Context,
    drivers::DriverReports,
    endpoints::{Endpoints, engine::EngineEndpoints, publish::EntryPublisher},
    members::{MemberDirectory, reachability::PeerReachability},
    networks::Networks,
    tables::NetworkTables,
    trust::{
        authority::AuthorityRotation, certificate::Certificates, joins::JoinService,
        keys::DatagramKeys, node_removal::NodeRemoval,
    },
};
use self::{
    ipam::IpamDrivers, networks::allocation::NetworkAllocators, trust::client::TrustClient,
};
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
