//! Weft is a gossip cluster with a replicated network database, and on that a network for containers on several hosts. It needs
//! no Swarm, Kubernetes or external key-value store.
//!
//! ```no_run
//! use tokio::signal::unix::{SignalKind, signal};
//! use weft::node::{Change, Node};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let mut terminate = signal(SignalKind::terminate())?;
//!     let secret = std::env::var("WEFT_SECRET").or(Err("set WEFT_SECRET"))?;
//!     let mut builder = Node::builder().secret(secret).listen("127.0.0.1:0");
//!     for seed in std::env::args().skip(1) {
//!         builder = builder.seed(seed);
//!     }
//!     let node = builder.start().await?;
//!     println!("listening at {}", node.address());
//!
//!     let workers = node.table("workers")?;
//!     workers.put(node.name(), "idle").await?;
//!     let mut changes = workers.watch();
//!     loop {
//!         tokio::select! {
//!             change = changes.next() => match change {
//!                 Some(Change::Put(entry)) => println!("+ {entry}"),
//!                 Some(Change::Removed(entry)) => println!("- {entry}"),
//!                 Some(Change::Synced) => println!("the list is complete"),
//!                 None => break,
//!             },
//!             _ = terminate.recv() => break,
//!         }
//!     }
//!     Ok(node.stop().await?)
//! }
//! ```
//!
//! A program that needs only members and tables depends on the package `weft-gossip`. The package `weft-node` is all of [`node`].
//!
//! # The daemon
//!
//! Every host runs one program, `weft`. The hosts find each other by SWIM gossip. A replicated network database distributes
//! their endpoints, and network drivers subscribe to its tables. Entries are tied to their endpoint: they are removed on all
//! nodes when it leaves or its node fails. A leader elected by Raft allocates VXLAN ids, subnets and address blocks.
//!
//! # Packages and modules
//!
//! Each folder of `src` is a floor, and uses only the floors below it. Each folder of a floor is a package, and uses only packages
//! before it in these tables. The one exception is the feature `control-socket` of `node`, which uses `daemon`. This package
//! re-exports the linked ones. `docs/internals/architecture.md` follows an entry through the floors.
//!
//! `protocol`, `state` and `core` make the decisions and perform no IO: they have no socket, clock, entropy, file, task, lock or
//! `async`. Time and randomness are arguments, so the same [`core::node::Node`] runs under tokio in the daemon and in virtual time
//! in the simulator ([`sim`]). [`core`] re-exports the other two.
//!
//! | `src/gossip` | members and tables |
//! |---|---|
//! | `protocol` | decisions of gossip: membership, network database, wire format |
//! | [`transport`] | event loop, UDP datagrams, TLS streams, certificates, join handshake |
//! | `agent` | tasks of a member: tables, members and labels, the search; the light node |
//! | `front` | the library `weft-gossip` |
//!
//! | `src/control` | the allocator and the drivers' contract |
//! |---|---|
//! | `state` | decisions of the allocator, and the records that every voter must understand |
//! | [`store`] | the data file: endpoints, entries and identity of this node |
//! | [`raft`] | consensus: openraft on the data file, voters, elections |
//! | `contract` | driver contract and registry |
//! | `cluster` | operations on members, trust, networks, endpoints and addresses; the trait for extensions |
//! | `lifecycle` | start and stop of a member |
//! | [`node`] | the library `weft-node` |
//!
//! | `src/overlay` | the container network |
//! |---|---|
//! | [`core`] | decisions: desired links and entries, services, policy, diagnosis |
//! | `privileges` | drops the privileges of the processes that outlive the daemon |
//! | `ports` | sockets of published ports, and the process that serves them |
//! | `wireguard` | WireGuard process for kernels without WireGuard |
//! | [`dataplane`] | reconciles links, forwarding entries and filters in the kernel |
//! | `lookup` | lookup of host names without the NSS modules of the C library |
//! | [`plugin`] | client for Docker plugins |
//! | [`driver`] | overlay driver, plugin drivers; it re-exports `contract` |
//! | [`dns`] | DNS servers for endpoints and containers |
//! | [`controller`] | the extension of a member: sandboxes, engines, services, policy, diagnosis, benchmarks |
//! | [`docker`] | Docker: plugin protocols, networks and names of the engine |
//!
//! | `src/program` | the program `weft` |
//! |---|---|
//! | [`sim`] | simulator: many nodes in virtual time, reproducible by seed |
//! | [`api`] | HTTP API and its client |
//! | [`containers`] | the plugins for CNI and Podman, and the socket for Docker |
//! | [`daemon`] | a member with the container network and its servers; the settings ([`config`]) |
//! | `output` | text, tables and JSON on the terminal |
//! | `lab` | local clusters, demo, chaos tests, benchmarks, and their reports ([`report`]) |
//! | [`cli`] | arguments of all commands, and the commands that are not in `lab` |
//! | `commit` | the commit that `weft version` prints |
//!
//! | module of [`core`] | purpose |
//! |---|---|
//! | `core::keys` | the labels and options that begin with `weft.` |
//! | [`core::model`] | identifiers and records that all modules use |
//! | [`core::wire`] | encrypted datagrams, records, codec, keyring |
//! | [`core::membership`] | members and failure detection (SWIM, on foca) |
//! | [`core::netdb`] | network database: logs, entries, dissemination, anti-entropy |
//! | `core::paths` | tunnels, relays and hole punching for members that the advertised addresses do not connect |
//! | [`core::watch`] | subscriptions to table changes |
//! | [`core::tables`] | Weft's own tables: name, scope, key and record |
//! | [`core::ipam`], [`core::allocator`] | state replicated by Raft: networks, VNIs, pools, blocks, members |
//! | [`core::prevote`] | leader election: when a voter becomes a candidate, and the pre-vote |
//! | [`core::overlay`] | peer records → desired links, forwarding entries, neighbours |
//! | [`core::services`] | index of names, services, their backends and ports → desired balancing rules |
//! | `core::policy` | labels and names → permissions in the kernel; denied flows |
//! | [`core::stale`] | entries that are kept for members that are away |
//! | [`core::diagnosis`] | facts of hosts, tunnels and sandboxes → causes of faults |
//! | [`core::node`] | connects the modules above |
//!
//! Items with `#[doc(hidden)]` are public only for the other packages, and may change in any release.
//!
//! # Invariants
//!
//! - Unauthenticated data changes no state and gets no reply ([`core::wire`]).
//! - A node writes only its own entries. An entry is visible while its owner is alive and attached to the network, and only if
//!   it belongs to the owner's newest generation ([`core::netdb`]).
//! - Deleted entries never reappear, whatever the clocks of the nodes show ([`core::netdb`]).
//! - An endpoint is stored on disk before it is sent to other nodes. Its entries are removed with it ([`controller`]).
//! - Each network has a network namespace of its own in the kernel, so its packets never appear in another ([`dataplane`]).
//! - No two networks share a VNI, and no two endpoints an address ([`core::allocator`]).
//! - Every queue has a limit, and its documentation states what happens there.
//!
//! # Glossary
//!
//! Weft uses the terms of SWIM, Raft, VXLAN (RFC 7348) and Docker's container network model. These are its own:
//!
//! - **Attach epoch**: number of one attachment of a node to a network. Entries of earlier attachments are hidden.
//! - **Away**: a member is down, but its endpoints answer **echoes**. Other nodes keep its routes and names as **stale** entries.
//! - **Barrier**: a wait until every live member of a network has received a write.
//! - **Block**: range of addresses of a subnet that the leader leases to one node, which then assigns them without the leader.
//! - **Boot**: number of one start of a node's process, not of its host. It increases with every start.
//! - **Card**: the signed keys and addresses of a node, which another one needs for a tunnel to it.
//! - **Carry**: a node carries a network if it keeps a replica of its entries: the cluster scope, and each network that it is
//!   attached to.
//! - **Cluster scope**: tables that every node has: attachments, certificates, and the decisions of Raft.
//! - **Ephemeral**: a node without a data directory. It never returns, so the cluster removes it when it stays down.
//! - **Floor** of a log: position up to which tombstones have been removed. A replica below it needs a snapshot.
//! - **Generation**: the logs that a node writes during one boot. Entries of earlier generations are hidden.
//! - **Network database** (netdb): the replicated tables of all networks. Each entry has one owner, the node that wrote it.
//! - **Signed head**: position and hash of an owner's log with the owner's signature. Replicas apply log entries only up to one.
//! - **Synced**: a node has received all entries that a network had when the node attached to it.

// Each module lists its items, so a new public item of a package is not exported by accident.

/// The HTTP API and its client.
pub mod api {
    pub use weft_api::{client, http, null_as_default};
    // The paths of release 0.2.0.
    pub use weft_containers::{cni, podman};
}

/// The command line.
pub mod cli {
    pub use weft_cli::{run, run_with_commit};
}

/// Docker, CNI and Podman.
pub mod containers {
    pub use weft_containers::{cni, docker, podman, podman_health};
}

/// Operations on networks, endpoints, addresses and services.
pub mod controller {
    #[doc(hidden)]
    pub use weft_controller::{
        AddMemberError, BEFORE_LABEL_ERROR, BENCH_CAPABILITY, BENCH_MAX, Backup, DEFINITION_OPTION,
        DaemonListeners, EngineContainers, HostSetup, IgnoredInput, LEADERLESS_BENCH_CAPABILITY,
        PLUGIN_UPDATE_CAPABILITY, PROJECT_LABEL, Policies, ask_for_containers, check_host,
        engine_findings, is_warning_of_network, kernel_finding, port_users, run_program,
    };
    pub use weft_controller::{
        AddedMember, AddressLeases, Applied, Authority, AuthorityRotation, BENCH_NETWORK,
        BenchDetails, BenchError, BenchEvent, BenchKind, BenchNode, BenchPlan, BenchRun,
        BenchSeries, Benchmarks, BlockUsage, Certificate, Certificates, ChangeSpread,
        ClusterChange, ClusterChanges, Context, Controller, ControllerError, CreateIpam,
        CreateNetwork, CreateService, DatagramKeys, DataplaneReadiness, DataplaneStatus,
        DenialReport, Dependencies, DetailedBenchRun, Disk, DockerEngine, DrainedEndpoint,
        DriverInfo, DriverKind, DriverReports, EndpointDetailView, EndpointNames, EndpointRequest,
        EndpointState, EndpointView, Endpoints, EngineEndpoint, EngineEndpoints, EngineView,
        EntryDetail, EntryPublisher, Faults, Freshness, JoinHost, JoinService, JoinedHost,
        KeyRotationReport, Keys, LaggingMember, Lifetimes, ListedNetwork, LogPosition,
        MemberDirectory, MemberLabels, MemberWatch, MemberWatchEvent, MemberWithHistory,
        MessageDirection, NamedMember, NamedTransition, NetworkAttachments, NetworkTables,
        NetworkView, Networks, NodeRemoval, OutdatedNode, OwnerNode, PeerReachability, PolicyTrace,
        PoolInUse, RaftStreams, Reachability, RemovedMember, ReservedAddress, Sandbox,
        SandboxRequest, Service, ServiceBackend, ServiceError, Services, Setup, SkippedNode,
        StatusView, SubnetRequest, SubnetUsage, TableSummary, TrustServices, UpdateEndpoint,
        UpdateNetwork, UpdatedNetwork, VoteNeeded, VoterReason, VoterReport, VoterRole,
        VotersReport, VotersWait, decode_any, is_removal_error, reads_actions,
    };
}

/// The decisions of a node, without IO.
pub mod core {
    pub use weft_core::{
        allocator, diagnosis, ipam, keys, membership, model, netdb, node, overlay, paths, policy,
        prevote, services, stale, tables, watch, wire,
    };
}

/// Start and stop of the daemon.
pub mod daemon {
    #[doc(hidden)]
    pub use weft_daemon::{
        Daemon, ExitReason, default_source, lookup_seed, may_block, namespaces, remove_stale_names,
    };
    pub use weft_daemon::{
        DaemonError, StartedNode, clock_step, config, founding, last_error, node_names, recovery,
        start,
    };
}

/// Links, forwarding entries and filters in the kernel.
pub mod dataplane {
    pub use weft_dataplane::{
        BalancerLayout, Dataplane, DataplaneError, DnsRedirect, DnsServers, EchoListener, HostLink,
        HostRoute, HostRules, Inspector, Kernel, KernelBalancer, LinkEffect, LinkFault, Memory,
        Missing, MountChanges, OpenSandbox, Pinger, Placement, ProbePath, RedirectRules,
        SandboxAttachment, SandboxId, Step, TunnelGuard, VirtualHost, WIREGUARD_INTERFACE,
        WireguardInterface, WireguardKind, connect_tcp, connect_udp, defects, echo_packet,
        host_routes, isolate_if_bridged, link_name, listen_for_addresses, nft, reconcile,
        reconcile_with, route_replies, run_in_namespace, sandbox_exists, sandboxes_with_processes,
        steps,
    };
    #[doc(hidden)]
    pub use weft_dataplane::{
        DivertedReplies, DnsProxy, InheritedProxy, Ipv6Uplink, KernelPolicy, NamespaceFeature,
        NamespaceFeatures, OpenConnection, PacketTrace, PathPorts, PathRules, PolicyLayout,
        QueryFlow, ReplyRoutes, TransferServer, connect_from, ends_in_weft, masquerade_tunnels,
        send_syn, transfer,
    };
}

/// DNS servers for endpoints and containers.
pub mod dns {
    pub use weft_dns::{
        Bridge, DnsClient, DnsClients, DnsService, InstalledRoutes, NameMethod, NameTable,
        NamesStatus, QueryContext, QueryOutcome, Resolvers, Rotation, TTL, Transport, Upstream,
        answer, process, query, run, serve,
    };
    #[doc(hidden)]
    pub use weft_dns::{
        DnsLimit, GatewayDns, HostServer, NameChange, NameFollower, NameSource, PODMAN_DOMAIN,
        ProcessConfig, SandboxDns, SandboxSettings, SandboxedPlace, SearchedNetwork, has_guests,
        resolved, run_all, second_resolver,
    };
}

/// The contract of drivers, their registry, and the drivers of Weft.
pub mod driver {
    #[doc(hidden)]
    pub use weft_driver::means_already_exists;
    #[expect(deprecated, reason = "former names stay")]
    pub use weft_driver::{
        AddressRequest, Agreed, Allocation, Capability, DEFAULT_IPAM, DataplaneHealth,
        DataplaneView, DataplaneWarning, Decoded, Driver, DriverError, DriverSource, EchoSender,
        Encryption, EncryptionView, EventBatch, Found, InterfaceName, IpamCapability, IpamDriver,
        IpamError, Joined, Kind, NOT_FOUND_FOR, NULL_IPAM, NetworkAllocator, NodePlace, Notify,
        Null, ObjectType, ObjectTypeError, Options, Origin, Overlay, PluginHealth, PluginListed,
        PluginOrigin, Plugins, Pool, PoolRequest, Position, Progress, ReconcileCause, Reconciled,
        Registry, RegistryError, RegistryKind, Remote, RemoteIpam, Route, SOURCE_DEADLINE,
        SandboxPlace, Scope, SourceError, SourceLookup, Spaces, TableEvent, TableInterest,
        TunnelRequest, Veto, Why, bridge_options, pick_pool,
    };
}

/// Membership and replicated tables in your own program.
pub mod node {
    pub use weft_node::{
        Change, Endpoint, Entry, Error, ErrorKind, Member, MemberList, MemberState, Network,
        NetworkOptions, Node, NodeBuilder, NodeId, RemovalCause, Table, Timing, Watch,
    };
}

/// The client for Docker plugins.
pub mod plugin {
    pub use weft_plugin::{
        Activations, CallError, Client, Directories, DiscoveryError, EngineError, GetError, Getter,
        GetterConfig, GetterTimings, LateResponse, Lines, LookupMode, Plugin, PluginAddress,
        PluginCapability, PluginHealth, PluginListed, PluginOrigin, ReadError, ResponseStream,
        SocketIdentity, TlsFiles,
    };
}

/// Consensus on the data file.
pub mod raft {
    pub use weft_raft::{
        ClusterLogUpdate, Confirmed, Leadership, LoadError, ProposeError, Raft, RaftBackup,
        RaftConfig, RaftError, RaftHint, RaftService, RaftStatus, RaftTimings, RaftTransport,
        RecoverError, Recovery, Role, TransportError, VoterReason, VoterReport, VoterRole,
        VotersReport, VotersWait, decode_any, is_query,
    };
}

/// Many nodes in virtual time.
pub mod sim {
    pub use weft_sim::{
        ArrivalObserver, DelayHistogram, EntryAddress, Links, LoadReport, LoadSimulation, Machine,
        MachineDisk, NatTopology, NoObserver, Observer, PortChoice, ProcessorCosts, Simulation,
        SimulationCounters, SimulationSettings, SyncedCluster, Trace, TrafficCounters, arrivals,
        delay_histogram, link, load, machine, observer, settings, trace, traffic, world,
    };
}

/// The data file.
pub mod store {
    pub use weft_store::{
        AddressIntent, EndpointIndex, FILE_NAME, FaultSide, FormerAddress, NetworkIntent,
        NodeIdentity, StorageFault, Store, StoreError, StoredContainer, StoredEndpoint,
        StoredSandbox, faulty_disk,
    };
}

/// The event loop, datagrams, streams and certificates.
pub mod transport {
    #[doc(hidden)]
    pub use weft_transport::listen_in_tunnels;
    pub use weft_transport::{
        Backoff, BindError, ChangeReader, EchoExchange, Handle, MemberView, MembershipView,
        NodeStatus, PutError, ReadChanges, RetryLog, RowEvent, Sockets, Stopped, SyncStates,
        TableWatcher, TransitionView, Watcher, WatcherEvent, backoff, clock, host_address, join,
        listen_tcp, start, streams, trust,
    };
}

pub use weft_daemon::config;
pub use weft_lab::report;

// The paths of earlier releases.
pub use self::{containers as runtimes, containers::docker, transport as runtime};

#[cfg(test)]
mod manual;
#[cfg(test)]
mod tidy;
