//! The controller: executes the requests of users, container engines and other nodes.
//!
//! It coordinates the Raft leader ([`raft`](weft_raft)), the drivers, the disk ([`store`](weft_store)) and the network database
//! ([`runtime`](weft_transport)). It neither makes decisions for the cluster nor owns persistent state. The steps of an operation
//! are ordered so that they can be reverted if one fails. A lock for each network separates operations on its endpoints.
//!
//! A module uses only those before it in the order that `src/tidy.rs` checks. Services and the policy come after networks and endpoints,
//! which call them through the trait in `feature`.
//!
//! **Invariant:** an endpoint is stored on disk before it is published. An operation runs to its end even if its caller has stopped
//! waiting.

mod addresses;
mod allocator_start;
mod attachments;
mod bench;
mod cluster;
mod context;
mod decode;
mod diagnosis;
mod drivers;
mod endpoints;
mod error;
mod feature;
mod ipam;
mod leave;
mod members;
mod networks;
mod operations;
mod policy;
mod restores;
mod run;
mod services;
mod status;
mod stream_handlers;
mod tables;
mod trust;
mod view;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use weft_core::model::{ClusterId, Labels, Name, NodeId};
use weft_dns::SandboxDns;
use weft_driver::Registry;
use weft_raft::Raft;
use weft_store::Store;
use weft_transport::{
    Handle,
    clock::Clock,
    streams::{Dialer, Tls},
};

use self::{
    context::{host_guard::HostGuard, local_store::LocalStore, network_locks::NetworkLocks},
    diagnosis::{DiagnosisInputs, Diagnostics},
    feature::{NetworkFeature, NetworkFeatures},
    ipam::IpamDrivers,
    networks::allocation::NetworkAllocators,
    restores::Restores,
    status::StatusReporter,
    trust::{ephemeral::EphemeralMembers, invitations::Invitations},
};

#[doc(hidden)]
pub use self::networks::unused::{DEFINITION_OPTION, EngineContainers, PROJECT_LABEL};
#[doc(hidden)]
pub use allocator_start::{AllocatorSettings, AllocatorStart, AllocatorStartError};
#[doc(hidden)]
pub use bench::{BENCH_CAPABILITY, BENCH_MAX, LEADERLESS_BENCH_CAPABILITY};
pub use bench::{
    BenchDetails, BenchError, BenchEvent, BenchNode, BenchRun, BenchSeries, Benchmarks,
    DetailedBenchRun, SkippedNode,
};
pub use cluster::bench::{BENCH_NETWORK, BenchKind, BenchPlan};
pub use cluster::error::is_removal_error;
pub use context::barrier::Freshness;
pub use context::faults::Faults;
#[doc(hidden)]
pub use context::faults::is_warning_of_network;
pub use decode::{MessageDirection, decode_any};
pub use diagnosis::{ChangeSpread, ClusterChange, ClusterChanges, DenialReport, PolicyTrace};
#[doc(hidden)]
pub use diagnosis::{
    DaemonListeners, HostSetup, ask_for_containers, check_host, engine_findings, kernel_finding,
    run_program,
};
#[doc(hidden)]
pub use endpoints::ignored::IgnoredInput;
pub use endpoints::inspect::{EndpointDetailView, EntryDetail};
pub use endpoints::names::EndpointNames;
#[doc(hidden)]
pub use endpoints::podman::PodmanReport;
pub use endpoints::properties::UpdateEndpoint;
pub use error::{ControllerError, OwnerNode, ServiceError};
#[doc(hidden)]
pub use members::firewall::detect_firewall;
pub use members::versions::reads_actions;
pub use members::voters::{
    VoteNeeded, VoterReason, VoterReport, VoterRole, VotersReport, VotersWait,
};
pub use members::watch::MemberWatch;
pub use networks::default_pools::PoolInUse;
#[doc(hidden)]
pub use networks::update::PLUGIN_UPDATE_CAPABILITY;
pub use networks::update::{OutdatedNode, UpdatedNetwork};
pub use networks::usage::{BlockUsage, SubnetUsage};
#[doc(hidden)]
pub use policy::Policies;
#[doc(hidden)]
pub use restores::backup::Backup;
#[doc(hidden)]
pub use services::BEFORE_LABEL_ERROR;
#[doc(hidden)]
pub use services::port_users;
pub use services::{
    CreateService, DrainedEndpoint, JoinHost, JoinedHost, Service, ServiceBackend, Services,
};
pub use status::{DataplaneReadiness, DataplaneStatus, Disk, DockerEngine, StatusView};
pub use stream_handlers::RaftStreams;
pub use trust::TrustServices;
pub use trust::authority::Authority;
pub use trust::certificate::{Certificate, Lifetimes};
#[doc(hidden)]
pub use trust::ephemeral::EPHEMERAL_CAPABILITY;
#[doc(hidden)]
pub use trust::invitations::AddMemberError;
pub use trust::invitations::AddedMember;
pub use trust::keys::{KeyRotationReport, Keys};
pub use trust::node_removal::RemovedMember;
pub use view::{
    CreateIpam, CreateNetwork, DriverInfo, DriverKind, EndpointRequest, EndpointState,
    EndpointView, EngineEndpoint, EngineView, ListedNetwork, NetworkView, ReservedAddress, Sandbox,
    SandboxRequest, Setup, SubnetRequest, UpdateNetwork,
};
pub use weft_agent::{
    members::{MemberLabels, MemberWatchEvent, MemberWithHistory, NamedMember, NamedTransition},
    reachability::{PeerReachability, Reachability},
    tables::{Applied, LaggingMember, LogPosition, TableSummary},
};

pub use self::{
    addresses::AddressLeases,
    attachments::NetworkAttachments,
    context::Context,
    drivers::DriverReports,
    endpoints::{Endpoints, engine::EngineEndpoints, publish::EntryPublisher},
    members::MemberDirectory,
    networks::Networks,
    tables::NetworkTables,
    trust::{
        authority::AuthorityRotation, certificate::Certificates, joins::JoinService,
        keys::DatagramKeys, node_removal::NodeRemoval,
    },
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
    parts: Arc<Dependencies>,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    publisher: EntryPublisher,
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
    /// Services, and this host as a member of networks.
    pub services: Services,
    features: NetworkFeatures,
    _registered: Arc<[Arc<dyn NetworkFeature>]>,
    /// The policies of networks.
    #[doc(hidden)]
    pub policies: Arc<Policies>,
    /// Drivers and plugins.
    pub drivers: DriverReports,
    /// Benchmarks.
    pub bench: Benchmarks,
    /// The start of the allocator in a cluster with a shared secret.
    #[doc(hidden)]
    pub allocator_start: Arc<AllocatorStart>,
    /// Backups, and consistency after a restore.
    #[doc(hidden)]
    pub restores: Arc<Restores>,
    /// The DNS servers in the sandboxes of endpoints.
    #[doc(hidden)]
    pub sandbox_dns: SandboxDns,
    reporter: Arc<StatusReporter>,
    invitations: Arc<Invitations>,
    ephemeral: Arc<EphemeralMembers>,
    diagnosis: Arc<Diagnostics>,
    left: CancellationToken,
}

impl Controller {
    /// Creates a controller. [`Self::run`] must run concurrently.
    pub fn new(parts: Dependencies) -> Self {
        let context = Context::new(&parts);
        let locks = NetworkLocks::new(context.agent().entry_locks.clone());
        let locks = context.faults().register(locks);
        let sandbox_dns = SandboxDns::default();
        let publisher = EntryPublisher::new(&parts, &context, &locks, &sandbox_dns);
        let members = MemberDirectory::new(&parts, &context);
        let ipam = IpamDrivers::new(&parts, &context, &locks);
        let allocators = NetworkAllocators::new(&parts, &context, &locks);
        let host_guard = HostGuard::default();
        let features = NetworkFeatures::default();
        let networks = Networks::new(
            &parts,
            &context,
            &members,
            &ipam,
            &allocators,
            &host_guard,
            &features,
        );
        let addresses = AddressLeases::new(&parts, &context, &locks, &members);
        let endpoints = Endpoints::new(
            &parts,
            &context,
            &locks,
            &publisher,
            &ipam,
            &addresses,
            &sandbox_dns,
            &host_guard,
            &features,
        );
        let tables = NetworkTables::new(&parts, &context, &endpoints);
        let reachability = PeerReachability::new(context.agent());
        let engine = EngineEndpoints::new(
            &parts, &context, &locks, &publisher, &ipam, &addresses, &networks, &endpoints,
        );
        let attachments = NetworkAttachments::new(
            &parts,
            &context,
            &locks,
            &publisher,
            &ipam,
            &allocators,
            &endpoints,
            &networks,
            &tables,
            &features,
        );
        let services = Services::new(
            &parts,
            &context,
            &members,
            &addresses,
            &endpoints,
            &host_guard,
            attachments.feed_positions(),
        );
        let policies = Policies::new(&parts, &context);
        let registered: [Arc<dyn NetworkFeature>; _] =
            [Arc::new(services.clone()), policies.clone()];
        features.register(&registered);
        let drivers = DriverReports::new(&parts, &context, &networks);
        let bench = Benchmarks::new(
            &parts,
            &context,
            &members,
            &networks,
            &endpoints,
            &attachments,
            &tables,
        );
        let trust = Arc::new(TrustServices::new(&parts, &context));
        let restores = Restores::new(
            &parts,
            &context,
            &trust,
            &publisher,
            &addresses,
            &endpoints,
            &attachments,
            &features,
        );
        let restores = Arc::new(restores);
        let reporter = StatusReporter::new(&parts, &context, &members, &trust, &networks, &engine);
        let invitations = Invitations::new(&parts, &context, &trust, &reachability);
        let diagnosis = Diagnostics::new(&DiagnosisInputs {
            parts: &parts,
            context: &context,
            members: &members,
            trust: &trust,
            networks: &networks,
            publisher: &publisher,
            engine: &engine,
            services: &services,
            policies: &policies,
            features: &features,
            drivers: &drivers,
            sandbox_dns: &sandbox_dns,
            reporter: &reporter,
        });
        Self {
            ephemeral: EphemeralMembers::new(&parts, &trust.removal),
            allocator_start: AllocatorStart::new(&parts, &context, &members),
            bench,
            trust,
            restores,
            store: LocalStore::new(&parts.store),
            parts: Arc::new(parts),
            context,
            locks,
            reachability,
            engine,
            attachments,
            services,
            features,
            _registered: registered.into(),
            policies,
            drivers,
            publisher,
            members,
            networks,
            addresses,
            endpoints,
            tables,
            sandbox_dns,
            reporter,
            invitations,
            diagnosis,
            left: CancellationToken::new(),
        }
    }
}
