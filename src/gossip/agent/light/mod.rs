//! A light node: a member of a cluster with a shared secret that has the built-in network, and keeps its state in memory.
//!
//! ```text
//! port ─► address ─► event loop ─► tables, members ─► calls of others ─► own entries ─► search
//! ```

mod calls;
mod memory;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use rand::RngExt;
use tokio::{
    runtime,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_protocol::{
    membership::MembershipConfig,
    model::{Boot, Generation, Labels, Name, NetworkId, NodeId},
    netdb::NetDbConfig,
    node::NodeConfig,
    wire::{founding::Founding, signature::EmptySigner, versions::NEWEST},
};
use weft_transport::{
    BindError,
    streams::Tls,
    tasks::scheduled,
    trust::{SharedSecrets, TrustError},
};

pub use self::calls::{LightFault, LightQuery, LightReplica};
use self::{calls::LightHandler, memory::NodeMemory};
use crate::{
    Agent, AgentError, Defects, NodeState, RunningNode,
    address::{self, AddressMonitor, AddressSettings, Advertised, HostPort, NoAddress, OwnAddress},
    host::{Host, NodePort},
    members::{
        Members,
        capabilities::{BUILT_IN_CAPABILITY, LIGHT_CAPABILITY},
    },
    reachability::PeerReachability,
    search::{MemberSearch, SeedSearch, remember},
    tables::{
        Tables,
        pending_removals::{Place, remove_entry},
    },
    threads::{CallDispatcher, ProtocolThreads},
};

/// Pause between the attempts to bind an address that the host does not have yet.
const BIND_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The settings of a light node.
pub struct LightSettings {
    pub name: Name,
    pub labels: Labels,
    pub listen: SocketAddr,
    pub advertise: Option<OwnAddress>,
    pub secrets: SharedSecrets,
    pub membership: MembershipConfig,
    /// The seeds that the program has named last.
    pub seeds: watch::Sender<Vec<HostPort>>,
    /// How long the first start waits for an address of the host.
    pub address_timeout: Duration,
    pub host: Arc<dyn Host>,
    pub defects: Defects,
}

/// Why a light node has not started, or has ended.
#[derive(Debug, thiserror::Error)]
pub enum LightError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    NoAddress(#[from] NoAddress),
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error("a task of the node has panicked")]
    Panicked,
}

/// Runs a node until `stop` or an error. The future spawns its other tasks in the current runtime, and in `threads`.
pub fn run<'a>(
    settings: LightSettings,
    threads: &'a ProtocolThreads,
    state: &'a watch::Sender<Option<NodeState>>,
    stop: &'a CancellationToken,
) -> BoxFuture<'a, Result<(), LightError>> {
    let mut node = LightNode {
        memory: Arc::new(NodeMemory::new(settings.labels.clone())),
        founding: Founding::default(),
        is_first_start: true,
        settings,
    };
    Box::pin(async move {
        while !stop.is_cancelled() {
            let mut tasks = StartTasks::default();
            let result = stop
                .run_until_cancelled(Box::pin(node.run_once(threads, state, &mut tasks)))
                .await;
            state.send_if_modified(|state| {
                state
                    .as_mut()
                    .and_then(|state| state.running.take())
                    .is_some()
            });
            let next = result.transpose();
            tasks.end(!matches!(next, Ok(Some(_)))).await;
            if let Some((id, ip)) = next? {
                node.memory.set_address(id, ip);
            }
        }
        Ok(())
    })
}

/// What outlasts a start.
struct LightNode {
    settings: LightSettings,
    memory: Arc<NodeMemory>,
    founding: Founding,
    is_first_start: bool,
}

/// The tasks of one start.
#[derive(Default)]
struct StartTasks {
    /// `None` until the event loop runs.
    agent: Option<Agent>,
    /// They end by being dropped.
    background: JoinSet<()>,
    /// They must finish their work, and end with the tokens.
    member_list: TaskTracker,
    protocols: TaskTracker,
    stop_member_list: CancellationToken,
    stop_protocols: CancellationToken,
}

impl LightNode {
    /// Runs until the node must start again. Returns its id, and the address of the next start.
    async fn run_once(
        &mut self,
        threads: &ProtocolThreads,
        state: &watch::Sender<Option<NodeState>>,
        tasks: &mut StartTasks,
    ) -> Result<(NodeId, IpAddr), LightError> {
        let host = self.settings.host.clone();
        let clock = host.start_clock();
        let new_id = NodeId::generate(&mut host.entropy(), true);
        let (id, boot) = self.memory.begin_start(new_id, clock.now().wall.0 / 1_000);
        let port = self.open_port(id, threads).await?;
        let advertised = self.choose_address(id, port.address).await?;
        port.dialer.set_own_address(advertised.address.ip());

        let config = self.node_config(id, boot, advertised.address);
        let membership = config.membership.clone();
        let (handle, event_loop) = threads.gossip.adopt(|| {
            let stop = tasks.stop_protocols.clone();
            weft_transport::start_with(
                config,
                port.datagrams,
                port.dialer.clone(),
                clock,
                &tasks.protocols,
                stop,
            )
        });
        let agent = Agent::new(
            self.settings.name.clone(),
            handle,
            port.dialer,
            clock,
            self.settings.defects,
        );
        agent.set_front_end(self.settings.host.front_end());
        tasks.agent = Some(agent.clone());
        agent
            .handle
            .begin_start_without_networks()
            .await
            .map_err(AgentError::from)?;
        agent
            .handle
            .start_without_admission()
            .await
            .map_err(AgentError::from)?;

        let reachability = PeerReachability::new(&agent);
        let has_duplicate = CancellationToken::new();
        let search = MemberSearch {
            reachability: reachability.clone(),
            host,
            handle: agent.handle.clone(),
            dialer: agent.dialer.clone(),
            seeds: self.settings.seeds.clone(),
            advertised,
        };
        let search = Arc::new(SeedSearch::new(
            search,
            self.memory.clone(),
            has_duplicate.clone(),
        ));
        let running = Arc::new(RunningNode {
            tables: Tables::new(&agent, self.memory.clone(), None),
            members: Members::new(&agent, self.memory.clone(), Labels::default()),
            search: Some(search.clone()),
            extension: None,
            agent,
        });
        let handler = Arc::new(CallDispatcher {
            handler: Arc::new(LightHandler {
                node: running.clone(),
                reachability: reachability.clone(),
            }),
            main: runtime::Handle::current(),
        });
        let server = (port.server)(handler, tasks.stop_protocols.clone());
        let server = tasks
            .protocols
            .spawn_on(scheduled(server), threads.streams.handle());

        publish_own_entries(&running, id == new_id).await?;
        self.spawn_background(&running, &search, &reachability, tasks);
        search.until_contacted().await;
        state.send_replace(Some(NodeState {
            node: id,
            name: self.settings.name.clone(),
            address: advertised.address,
            running: Some(running.clone()),
        }));

        let monitor = AddressMonitor::new(
            &running.agent,
            &reachability,
            advertised,
            self.address_settings(),
            &membership,
        );
        let former = advertised.address.ip();
        tokio::select! {
            biased;
            Ok(next) = monitor.run() => {
                tracing::warn!(%former, address = %next, "other nodes reach this host at another address, restarting the node with it");
                Ok((id, next))
            }
            () = has_duplicate.cancelled() => Ok((id, former)),
            _ended = event_loop => Err(LightError::Panicked),
            _ended = server => Err(LightError::Panicked),
            // A task ends only by a panic, or after the event loop.
            _ended = tasks.background.join_next() => Err(LightError::Panicked),
        }
    }

    async fn open_port(
        &mut self,
        id: NodeId,
        threads: &ProtocolThreads,
    ) -> Result<NodePort, LightError> {
        let settings = &mut self.settings;
        let tls = Tls::new(&settings.secrets.credentials(id)?)?.with_shared_secret(&self.founding);
        let begun = Instant::now();
        loop {
            match settings
                .host
                .open_port(settings.listen, tls.clone(), threads)
            {
                // Only Linux binds an address that the host does not have yet.
                Err(BindError::Refused { source, .. })
                    if source.kind() == io::ErrorKind::AddrNotAvailable
                        && (!self.is_first_start || begun.elapsed() < settings.address_timeout) =>
                {
                    sleep(BIND_RETRY_AFTER).await;
                }
                opened => {
                    let port = opened?;
                    settings.listen.set_port(port.address.port());
                    return Ok(port);
                }
            }
        }
    }

    async fn choose_address(
        &mut self,
        id: NodeId,
        listening: SocketAddr,
    ) -> Result<Advertised, NoAddress> {
        let settings = self.address_settings();
        if std::mem::take(&mut self.is_first_start) {
            address::until_available(&settings, listening, self.settings.address_timeout).await?;
        }
        Ok(address::choose(&settings, listening, (id, &self.memory.remembered())).await)
    }

    fn address_settings(&self) -> AddressSettings {
        AddressSettings {
            advertise: self.settings.advertise.clone(),
            seeds: self.settings.seeds.borrow().clone(),
            host: self.settings.host.clone(),
        }
    }

    fn node_config(&self, node: NodeId, boot: Boot, addr: SocketAddr) -> NodeConfig {
        let LightSettings {
            secrets,
            membership,
            host,
            ..
        } = &self.settings;
        NodeConfig {
            cluster: secrets.cluster(),
            node,
            addr,
            boot,
            generation: Generation::begun_by(boot),
            keyring: secrets.keyring(),
            signer: Arc::new(EmptySigner::new(node)),
            newest: NEWEST,
            membership: membership.clone(),
            netdb: NetDbConfig::of(membership.profile),
            seed: host.entropy().random(),
        }
    }

    fn spawn_background(
        &self,
        running: &RunningNode,
        search: &Arc<SeedSearch>,
        reachability: &PeerReachability,
        tasks: &mut StartTasks,
    ) {
        let agent = running.agent.clone();
        let mut last_others = self.memory.remembered();
        last_others.retain(|member| member.identity.node != agent.node);
        let stop = tasks.stop_member_list.clone();
        tasks.member_list.spawn(scheduled(
            remember(
                agent.handle.clone(),
                self.memory.clone(),
                Some(last_others),
                stop,
            )
            .boxed(),
        ));
        let search = search.clone();
        for task in [
            async move { search.run().await }.boxed(),
            running.tables.clone().run_expiry().boxed(),
            running.members.clone().follow_former_records().boxed(),
            running.members.clone().keep_registered_listed().boxed(),
            reachability.clone().report_unreachable_callers().boxed(),
            agent.removed_nodes.clone().follow().boxed(),
            retry_removals(agent).map(Ok).boxed(),
        ] {
            tasks.background.spawn(scheduled(task.map(drop)));
        }
    }
}

impl StartTasks {
    /// Ends all tasks, which closes the port. If the node `leaves`, the others remove its entries at once.
    async fn end(mut self, leaves: bool) {
        self.background.shutdown().await;
        self.stop_member_list.cancel();
        self.member_list.close();
        self.member_list.wait().await;
        if let Some(agent) = &self.agent {
            // A write that is half done would be missing in the next start.
            agent.operations.drain().await;
            if leaves && let Err(error) = agent.announce_leave().await {
                tracing::debug!(%error, "cannot leave the cluster: the other members remove this node");
            }
        }
        self.stop_protocols.cancel();
        self.protocols.close();
        self.protocols.wait().await;
    }
}

/// Also a node that is dropped with its runtime must not leave tasks on shared threads.
impl Drop for StartTasks {
    fn drop(&mut self) {
        self.stop_member_list.cancel();
        self.stop_protocols.cancel();
    }
}

/// Publishes the entries of the former start, the labels and the name.
fn publish_own_entries(
    running: &RunningNode,
    has_new_id: bool,
) -> BoxFuture<'_, Result<(), AgentError>> {
    Box::pin(async move {
        let lock = running.agent.entry_locks.lock(NetworkId::BUILT_IN).await;
        running
            .tables
            .restore(NetworkId::BUILT_IN, Vec::new())
            .await?;
        drop(lock);
        let wire = format!("wire.{NEWEST}");
        let capabilities = [wire.as_str(), BUILT_IN_CAPABILITY, LIGHT_CAPABILITY].map(Name::new);
        running
            .members
            .publish_start_as(
                capabilities.into_iter().collect::<Result<_, _>>()?,
                has_new_id,
            )
            .await
    })
}

async fn retry_removals(agent: Agent) {
    let attempt = async |place: Place| {
        let _lock = agent.entry_locks.lock(place.0).await;
        // A write may have cancelled the removal while this task waited for the lock.
        if agent.removals.contains(&place) && remove_entry(&agent.handle, &place).await {
            agent.removals.cancel(&place);
        }
    };
    agent.removals.retry(|place| Box::pin(attempt(place))).await;
}
