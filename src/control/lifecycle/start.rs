//! The steps of a start, from a known identity to a member that answers the others.

use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::Context;
use futures_util::FutureExt;
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use weft_agent::{
    address::{self, Advertised, HostPort},
    threads::{CallDispatcher, ProtocolThread, ProtocolThreads, run_on},
};
use weft_cluster::{Cluster, Code, Dependencies, Failure, RaftStreams, capabilities};
use weft_contract::Registry;
use weft_raft::{ClusterLogUpdate, Raft, RaftConfig, RaftTimings};
use weft_state::{
    membership::{MemberStatus, MemberUpdate, Profile},
    model::{Boot, Generation, Hlc, NodeId},
    netdb, node,
    paths::PathPlan,
    wire::{renewal::CertificateStatus, signature::EmptySigner},
};
use weft_store::Store;
use weft_transport::{
    Handle, Sockets,
    clock::{self, Clock},
    streams::{self, Dialer, Limits, Tls},
};

use crate::{
    DaemonError, MemberSettings, MemberTasks, StartProgress, addresses, disk_space,
    duplicate_id::{self, KnownIdentity, PendingCheck},
    first_contact,
    founding::VOTERS,
    known_members,
    member::LocalMember,
    recent_boot, recovery, rejoin,
};

/// Maximum time for a node with an expired certificate to load its Raft state, which shows whether it is a voter.
const LOADED_WITHIN: Duration = Duration::from_secs(2);
/// How long a node with an expired certificate waits for the time of the other members, and the interval of the check.
const COMPARED_WITHIN: Duration = Duration::from_secs(10);
const COMPARE_EVERY: Duration = Duration::from_millis(100);

/// A node that has its identity and its port, and has not sent any gossip yet.
#[doc(hidden)]
pub struct MemberStart {
    pub settings: MemberSettings,
    pub member: LocalMember,
    /// Whether it has got its identity in this start.
    pub is_new: bool,
    pub store: Store,
    pub sockets: Sockets,
    pub threads: Arc<ProtocolThreads>,
    pub progress: StartProgress,
    /// The seeds, which a program may replace later.
    pub seeds: watch::Sender<Vec<HostPort>>,
}

/// A node that gossips and has Raft, and still needs its drivers.
#[doc(hidden)]
pub struct StartingMember {
    pub settings: MemberSettings,
    pub member: LocalMember,
    pub is_new: bool,
    pub store: Store,
    pub handle: Handle,
    pub advertised: Advertised,
    /// The paths of the previous run to the nodes that are still members.
    pub earlier_paths: PathPlan,
    pub progress: StartProgress,
    pub tasks: MemberTasks,
    pub(crate) threads: Arc<ProtocolThreads>,
    pub(crate) seeds: watch::Sender<Vec<HostPort>>,
    pub(crate) dialer: Dialer,
    pub(crate) raft: Raft,
    pub(crate) cluster_log: mpsc::Receiver<ClusterLogUpdate>,
    /// Cancelled when another voter reports that this node was removed.
    pub(crate) removed: CancellationToken,
    /// With a shared secret: the members of the last run.
    pub(crate) last_others: Option<Vec<MemberUpdate>>,
    pub(crate) unchecked: Option<PendingCheck>,
    /// The number of this start, if no member has confirmed it.
    pub(crate) unconfirmed_boot: Option<Boot>,
    listener: Option<TcpListener>,
    clock: Clock,
}

impl MemberStart {
    /// Checks that no other node has this identity, and starts the event loop and Raft.
    ///
    /// `paths` are the tunnels that the previous run has left. The number of this start is also stored beside `socket`.
    /// `once_checked` gets the data directory as soon as the node is known to be a member.
    pub async fn join_gossip(
        self,
        paths: PathPlan,
        socket: Option<&Path>,
        once_checked: impl FnOnce(&Path),
    ) -> Result<StartingMember, DaemonError> {
        let (settings, member, store) = (&self.settings, &self.member, &self.store);
        let (threads, progress) = (&self.threads, &self.progress);
        let node = member.identity.node;
        let dialer = self.dialer()?;
        let clock = Clock::start();
        let remembered = known_members::remembered(store)?;
        let search_start = Instant::now();
        progress.begin_wait("selecting its address");
        let advertised =
            address::choose(&settings.address, self.sockets.addr, (node, &*remembered)).await;
        let earlier_paths = paths_to_members(paths, store.directory(), &remembered);
        let mut history = store.path_history()?;
        history.retain(|node| is_remembered(&remembered, *node));
        dialer.set_own_address(advertised.address.ip());
        dialer.set_routes(&earlier_paths);
        dialer.set_foreign(&history);

        let known = self
            .check_identity(&dialer, &advertised, &remembered, &earlier_paths)
            .await?;
        if let Some(data_dir) = store.directory() {
            once_checked(data_dir);
        }
        let searched = search_start.elapsed();
        let unchecked =
            PendingCheck::begin(&dialer, &advertised, store.directory(), known.is_some());
        let boot_file = socket.or(store.directory().map(|_| store.path()));
        let known_boot = known.as_ref().and_then(|known| known.boot);
        let (generation, boot) = count_start(store, known_boot, boot_file, progress).await?;
        if store.is_copy()? {
            recovery::recover_only_voter(store, node, Hlc::default())?;
        }
        store.mark_as_original()?;

        let config = node_config(
            (member, advertised.address),
            dialer.tls(),
            generation,
            boot,
            settings,
        );
        let tasks = MemberTasks::default();
        let Sockets { udp, tcp, .. } = self.sockets;
        let started = async {
            let (handle, _ended) = threads.gossip.adopt(|| {
                let udp = UdpSocket::from_std(udp.into_std()?)?;
                let stop = tasks.stop_loop.clone();
                anyhow::Ok(weft_transport::start(
                    config,
                    udp,
                    dialer.clone(),
                    &tasks.tracker,
                    stop,
                ))
            })?;
            handle
                .set_direct_up_to(settings.gossip.direct_up_to())
                .await?;
            handle.begin_start(searched).await?;
            let listener = threads
                .streams
                .adopt(|| TcpListener::from_std(tcp.into_std()?))?;
            if dialer.tls().has_shared_secret() {
                handle.start_without_admission().await?;
            } else if self.is_new && remembered.is_empty() {
                handle.mark_founded().await?;
            }
            handle.restore_path_history(history).await?;
            anyhow::Ok((handle, listener))
        };
        let (handle, listener) = started.await?;
        let last_others = known_members::restore(&handle, store, node, remembered).await?;

        let streams = RaftStreams::new(handle.clone(), dialer.clone());
        let removed = streams.removed();
        let timings = timings(settings.profile);
        let (raft, cluster_log) =
            start_raft(&threads.streams, member, store, streams, timings).await?;
        Ok(StartingMember {
            settings: self.settings,
            member: self.member,
            is_new: self.is_new,
            store: self.store,
            progress: self.progress,
            threads: self.threads,
            seeds: self.seeds,
            handle,
            advertised,
            earlier_paths,
            tasks,
            dialer,
            raft,
            cluster_log,
            removed,
            last_others,
            unchecked,
            unconfirmed_boot: known.is_none().then_some(boot),
            listener: Some(listener),
            clock,
        })
    }

    fn dialer(&self) -> Result<Dialer, DaemonError> {
        let tls = Tls::with_version(self.settings.wire_version, &self.member.credentials);
        let mut tls = tls.map_err(anyhow::Error::from)?;
        if self.store.has_shared_secret()? {
            tls = tls.with_shared_secret(self.store.founding());
        }
        Ok(self
            .threads
            .streams
            .adopt(|| Dialer::new(tls, &Limits::default())))
    }

    /// Fails if this node was removed, or runs elsewhere. Returns `None` if it has other members, and none has answered.
    async fn check_identity(
        &self,
        dialer: &Dialer,
        advertised: &Advertised,
        remembered: &[MemberUpdate],
        paths: &PathPlan,
    ) -> Result<Option<KnownIdentity>, DaemonError> {
        let node = self.member.identity.node;
        // The id of a new node has just been admitted.
        let others = remembered
            .iter()
            .filter(|other| !self.is_new && other.identity.node != node);
        let is_alone = others
            .clone()
            .all(|other| other.state == MemberStatus::Left);
        let others = Vec::from_iter(others.map(|other| {
            let known = paths.known_addresses.get(&other.identity.node);
            (other.identity.node, *known.unwrap_or(&other.identity.addr))
        }));
        self.progress
            .begin("asking the other members whether its id is in use");
        let known = tokio::select! {
            biased;
            checked = duplicate_id::reject(dialer, advertised, &others, self.settings.front_end()) => checked?,
            never = known_members::close_connections(&self.sockets.tcp) => match never {},
        };
        if self.store.removed_nodes()?.contains(&node) {
            return Err(known_members::removed(self.settings.front_end()));
        }
        Ok(known.or(is_alone.then_some(KnownIdentity { boot: None })))
    }
}

impl StartingMember {
    /// Returns the parts for the operations of a node with these drivers and further capabilities.
    pub fn dependencies(&self, registry: Registry, own_capabilities: &[&str]) -> Dependencies {
        let identity = &self.member.identity;
        Dependencies {
            node: identity.node,
            name: identity.name.clone(),
            labels: self.settings.labels.clone(),
            capabilities: capabilities(self.settings.wire_version, own_capabilities),
            cluster: identity.cluster,
            handle: self.handle.clone(),
            raft: self.raft.clone(),
            store: self.store.clone(),
            registry: Arc::new(registry),
            dialer: self.dialer.clone(),
            tls: self.dialer.tls().clone(),
            lifetimes: self.settings.lifetimes,
            clock: self.clock,
        }
    }

    /// Passes the settings to the cluster. Fails if the certificate has expired, and the node cannot get a new one.
    pub async fn prepare(&self, cluster: &Cluster) -> Result<(), DaemonError> {
        cluster
            .context
            .agent()
            .set_front_end(self.settings.front_end());
        if self.settings.replace {
            cluster.restores.replace_namesake();
        }
        self.progress
            .begin("checking its certificate against the time of the other members");
        if let Err(expired) =
            reject_expired_certificate(self.dialer.tls(), cluster, &self.raft).await
            && !rejoin::may_succeed(
                cluster,
                &self.store,
                &self.settings,
                self.advertised.address,
            )
            .await
        {
            return Err(expired);
        }
        Ok(())
    }

    /// Answers the requests of other members from now on. The result does the same on a further socket.
    pub fn serve_streams(
        &mut self,
        cluster: &Arc<Cluster>,
    ) -> impl FnOnce(std::net::TcpListener) -> io::Result<()> + use<> {
        let handler = Arc::new(CallDispatcher {
            handler: cluster.clone(),
            main: tokio::runtime::Handle::current(),
        });
        let (tls, stop) = (self.dialer.tls().clone(), self.tasks.stop_loop.clone());
        let serve = move |listener| streams::serve(listener, tls, handler, stop);
        let thread = self.threads.streams.handle().clone();
        if let Some(listener) = self.listener.take() {
            let served = serve.clone()(listener).map(|()| "the stream server");
            self.tasks.services.spawn_on(served.boxed(), &thread);
        }
        let tracker = self.tasks.tracker.clone();
        move |listener| {
            let _entered = thread.enter();
            tracker.spawn(serve(TcpListener::from_std(listener)?));
            Ok(())
        }
    }

    /// Waits until a member knows whether this new node needs a tunnel.
    pub async fn until_path_is_known(&self, cluster: &Cluster) -> Result<(), DaemonError> {
        self.progress.begin("asking a member to connect to it");
        let asked = first_contact::until_path_is_known(&self.handle, cluster, &self.settings);
        Ok(asked.await.map_err(anyhow::Error::from)?)
    }
}

/// Starts the threads of the event loop and of the streams.
pub fn start_threads() -> anyhow::Result<Arc<ProtocolThreads>> {
    ProtocolThreads::start().context("cannot start a thread")
}

/// Adds the stored addresses to the paths of the previous run, and keeps those to the nodes that are still members.
fn paths_to_members(
    mut plan: PathPlan,
    data_dir: Option<&Path>,
    remembered: &[MemberUpdate],
) -> PathPlan {
    let is_member = |node: &NodeId| is_remembered(remembered, *node);
    plan.known_addresses = data_dir.map(addresses::read).unwrap_or_default();
    plan.known_addresses.retain(|node, _| is_member(node));
    plan.tunnels.retain(|node, _| is_member(node));
    plan.relayed.retain(|pair| pair.nodes.iter().all(is_member));
    plan
}

/// Returns whether a node was a member at the end of the previous run.
fn is_remembered(remembered: &[MemberUpdate], node: NodeId) -> bool {
    let mut members = remembered.iter();
    members.any(|member| member.identity.node == node && member.state != MemberStatus::Left)
}

/// Returns an error if the certificate has expired: no other node accepts it. A voter can renew its own certificate.
async fn reject_expired_certificate(
    tls: &Tls,
    cluster: &Cluster,
    raft: &Raft,
) -> Result<(), DaemonError> {
    let (validity, now) = (tls.validity(), clock::wall());
    let has_expired = |at| validity.status(at) == CertificateStatus::Expired;
    if !has_expired(now) {
        return Ok(());
    }
    // Loading may block while the disk is full.
    let _late = timeout(LOADED_WITHIN, raft.until_loaded()).await;
    if cluster.trust.certificates.holds_authority() {
        return Ok(());
    }
    // The clock of this host may be ahead. The other members then show the right time.
    let corrected = async {
        while has_expired(tls.time().now()) {
            sleep(COMPARE_EVERY).await;
        }
    };
    if timeout(COMPARED_WITHIN, corrected).await.is_ok() {
        return Ok(());
    }
    let since = Duration::from_secs((now.0 - validity.until.0) / 1000);
    let message = format!(
        "this node's certificate expired {since:?} ago; if the clock of this host is right, start the node with {} (`weft token` on a member shows the token); it keeps its identity",
        cluster.context.agent().front_end().join_with_token
    );
    Err(Failure::new(Code::CertificateExpired, message).into())
}

/// Returns the numbers of this start, and also stores them next to the file `beside`.
async fn count_start(
    store: &Store,
    known_boot: Option<Boot>,
    beside: Option<&Path>,
    progress: &StartProgress,
) -> Result<(Generation, Boot), DaemonError> {
    let counted = store.clone();
    let now = clock::wall().0 / 1_000;
    // After a rollback of the disk, the other members may know a later start than the file and the clock.
    let known_boot = known_boot.max(beside.and_then(|path| recent_boot::read(path, now)));
    let after_known = known_boot.map_or(0, |boot| u64::from(boot.0) + 1);
    let lowest_boot = after_known.max(now);
    let started = disk_space::wait_for(progress, move || counted.start(lowest_boot));
    let (generation, boot) = started.await?;
    if let Some(path) = beside {
        recent_boot::write(path, boot);
    }
    Ok((generation, boot))
}

fn node_config(
    (member, addr): (&LocalMember, SocketAddr),
    tls: &Tls,
    generation: Generation,
    boot: Boot,
    settings: &MemberSettings,
) -> node::NodeConfig {
    let netdb = settings
        .gossip
        .apply(netdb::NetDbConfig::of(settings.profile));
    #[cfg(any(debug_assertions, feature = "mutations"))]
    let netdb = netdb::NetDbConfig {
        mutated: super::defects::of_netdb(),
        ..netdb
    };
    node::NodeConfig {
        cluster: member.identity.cluster,
        node: member.identity.node,
        addr,
        boot,
        generation,
        keyring: member.identity.ring.keys.clone(),
        signer: if tls.has_shared_secret() {
            Arc::new(EmptySigner::new(member.identity.node))
        } else {
            tls.signer().clone()
        },
        newest: settings.wire_version,
        membership: settings.membership.clone(),
        netdb,
        seed: clock::seed(),
    }
}

/// Returns the Raft timings of a profile. Slower failure detection requires a longer uptime before a node becomes a voter. A call
/// must complete within a third of the lease, and a new connection takes three round trips, so WAN links need more time.
fn timings(profile: Profile) -> RaftTimings {
    let timings = RaftTimings::default();
    match profile {
        Profile::Lan | Profile::Local => timings,
        Profile::Wan => RaftTimings {
            lease: Duration::from_secs(3),
            turn: Duration::from_millis(450),
            voter_min_uptime: Duration::from_secs(15),
            ..timings
        },
    }
}

async fn start_raft(
    thread: &ProtocolThread,
    member: &LocalMember,
    store: &Store,
    streams: RaftStreams,
    timings: RaftTimings,
) -> Result<(Raft, mpsc::Receiver<ClusterLogUpdate>), DaemonError> {
    let config = RaftConfig {
        node: member.identity.node,
        store: store.clone(),
        transport: Arc::new(streams),
        clock: Arc::new(clock::wall),
        seed: clock::seed(),
        timings,
        voters: VOTERS,
    };
    let started = run_on(thread.handle(), Raft::start(config)).await;
    let started = started.context("the thread of Raft has stopped")?;
    Ok(started.map_err(anyhow::Error::from)?)
}
