//! The controller: a member of the cluster ([`weft_cluster`]) with the container network.
//!
//! It adds sandboxes, the endpoints of container engines, services, the policy, benchmarks and the diagnosis. The member calls them
//! through the list in `container_network.rs`, and through [`NetworkFeature`]. A module uses only those before it in the order that
//! `src/tidy.rs` checks.
//!
//! # Add a feature
//!
//! Use `src/overlay/controller/policy` as your model.
//!
//! 1. Declare the labels and options in `src/control/state/keys/table.rs`.
//! 2. Compute the desired state in `src/overlay/core`, without IO.
//! 3. Implement `NetworkFeature` from `src/control/cluster/feature.rs`.
//! 4. For kernel rules, implement `FeatureRules` from `src/overlay/controller/reconciler/mod.rs`, and run one `Reconciler` per network.
//!    Write a separate nftables table with `src/overlay/dataplane/linux/nft/mod.rs`. Do not use connection marks or conntrack zones, because
//!    published ports occupy them.
//! 5. Register the feature in `Controller::new`, and add its module to the order in `src/tidy.rs`.
//! 6. Add a `FaultCode` to `src/gossip/protocol/fault.rs`, and report failures through `src/control/cluster/context/faults.rs`. They then
//!    appear in `weft status` and in the metrics.
//!
//! A new listening socket needs a row in the access matrix of `docs/reference/security.md`, and probes in
//! `cluster-tests/tests/docker/isolation`.

mod bench;
mod container_network;
mod dataplane;
mod decode;
mod diagnosis;
mod drivers;
#[doc(hidden)]
pub mod engines;
mod operations;
mod policy;
mod reconciler;
mod routes;
mod sandboxes;
mod services;
mod status;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use weft_cluster::feature::NetworkFeature;
pub use weft_cluster::*;
use weft_dns::SandboxDns;

#[doc(hidden)]
pub use self::{
    bench::{BENCH_CAPABILITY, BENCH_MAX, LEADERLESS_BENCH_CAPABILITY, check_bench_plan},
    diagnosis::{
        DaemonListeners, HostSetup, check_host, engine_findings, kernel_finding, run_program,
    },
    engines::{
        ignored::IgnoredInput,
        podman::{PodmanEndpoints, PodmanReport},
        unused_networks::{DEFINITION_OPTION, EngineContainers, PROJECT_LABEL, UnusedNetworks},
    },
    policy::Policies,
    routes::{HostRoutes, is_warning_of_network},
    sandboxes::Sandboxes,
    services::{BEFORE_LABEL_ERROR, port_users},
};
pub use self::{
    bench::{
        BenchDetails, BenchError, BenchEvent, BenchNode, BenchRun, BenchSeries, Benchmarks,
        DetailedBenchRun, SkippedNode,
    },
    decode::decode_any,
    diagnosis::{ChangeSpread, DenialReport, PolicyTrace},
    drivers::DriverReports,
    engines::{
        endpoints::EngineEndpoints,
        view::{EngineEndpoint, EngineView, ReservedAddress},
    },
    services::{
        CreateService, DrainedEndpoint, JoinHost, JoinedHost, Service, ServiceBackend, Services,
    },
    status::{DataplaneReadiness, DataplaneStatus, Disk, DockerEngine, StatusView},
};
use self::{
    container_network::ContainerNetwork,
    dataplane::DataplaneSlot,
    diagnosis::{DiagnosisInputs, Diagnostics},
    engines::{ignored::IgnoredInputs, separate_volumes::SeparateVolumes, unused_keys::UnusedKeys},
    sandboxes::host_guard::HostGuard,
    status::StatusReporter,
};

/// Executes the operations of one node. Each service has one domain, and uses only those before it.
#[derive(Clone)]
pub struct Controller {
    /// The member, which has the next eight parts and further ones.
    #[doc(hidden)]
    pub cluster: Arc<Cluster>,
    /// Lookups in the state of the cluster.
    pub context: Context,
    /// Members, labels and votes.
    pub members: MemberDirectory,
    /// Reachability of the members, and faults.
    pub reachability: PeerReachability,
    /// Keys, certificates, joins and removals.
    pub trust: Arc<TrustServices>,
    /// Networks.
    pub networks: Networks,
    /// Endpoints.
    pub endpoints: Endpoints,
    /// Table entries.
    pub tables: NetworkTables,
    /// Networks in their drivers.
    pub attachments: NetworkAttachments,
    #[doc(hidden)]
    pub routes: Arc<HostRoutes>,
    /// The DNS servers in the sandboxes of endpoints.
    #[doc(hidden)]
    pub sandbox_dns: SandboxDns,
    #[doc(hidden)]
    pub sandboxes: Arc<Sandboxes>,
    /// What the container engine of this host uses.
    pub engine: EngineEndpoints,
    #[doc(hidden)]
    pub podman: Arc<PodmanEndpoints>,
    #[doc(hidden)]
    pub unused_networks: Arc<UnusedNetworks>,
    /// Services, and this host as a member of networks.
    pub services: Services,
    #[doc(hidden)]
    pub policies: Arc<Policies>,
    /// Drivers and plugins.
    pub drivers: DriverReports,
    /// Benchmarks.
    pub bench: Benchmarks,
    #[doc(hidden)]
    pub reporter: Arc<StatusReporter>,
    #[doc(hidden)]
    pub diagnosis: Arc<Diagnostics>,
    _extension: Arc<ContainerNetwork>,
}

impl Controller {
    /// Creates a controller. [`Self::run`] must run concurrently.
    pub fn new(parts: Dependencies) -> Self {
        let cluster = Arc::new(Cluster::new(parts));
        let (context, store) = (&cluster.context, &cluster.store);
        let dataplane = DataplaneSlot::default();
        let sandbox_dns = SandboxDns::default();
        let host_guard = HostGuard::default();
        let routes = HostRoutes::new(&cluster, &host_guard);
        let sandboxes = Sandboxes::new(&cluster, &sandbox_dns, &host_guard, &dataplane);
        let engine = EngineEndpoints::new(&cluster, &sandboxes);
        let podman = PodmanEndpoints::new(&cluster);
        let unused_networks = UnusedNetworks::new(&cluster);
        let services = Services::new(&cluster, &host_guard, &dataplane);
        let policies = Policies::new(&cluster, &dataplane);
        let drivers = DriverReports::new(&cluster, &routes, &dataplane);
        let bench = Benchmarks::new(&cluster);
        let reporter = StatusReporter::new(&cluster, &engine);
        let diagnosis = Diagnostics::new(&DiagnosisInputs {
            cluster: &cluster,
            engine: &engine,
            services: &services,
            policies: &policies,
            drivers: &drivers,
            sandbox_dns: &sandbox_dns,
            reporter: &reporter,
            routes: &routes,
            unused_networks: &unused_networks,
            dataplane: &dataplane,
        });
        let extension = Arc::new(ContainerNetwork {
            routes: routes.clone(),
            sandboxes: sandboxes.clone(),
            engine: engine.clone(),
            podman: podman.clone(),
            unused_networks: unused_networks.clone(),
            ignored: context.faults().register(IgnoredInputs::new(store.clone())),
            services: Arc::new(services.clone()),
            drivers: drivers.clone(),
            bench: bench.clone(),
            diagnosis: diagnosis.clone(),
            _unused_keys: context.faults().register(UnusedKeys(store.clone())),
            _separate_volumes: context.faults().register(SeparateVolumes {
                context: context.clone(),
                handle: cluster.parts.handle.clone(),
            }),
        });
        let features: [Arc<dyn NetworkFeature>; _] = [extension.services.clone(), policies.clone()];
        cluster.features.register(extension.clone(), &features);
        Self {
            context: context.clone(),
            members: cluster.members.clone(),
            reachability: cluster.reachability.clone(),
            trust: cluster.trust.clone(),
            networks: cluster.networks.clone(),
            endpoints: cluster.endpoints.clone(),
            tables: cluster.tables.clone(),
            attachments: cluster.attachments.clone(),
            cluster,
            routes,
            sandbox_dns,
            sandboxes,
            engine,
            podman,
            unused_networks,
            services,
            policies,
            drivers,
            bench,
            reporter,
            diagnosis,
            _extension: extension,
        }
    }
}
