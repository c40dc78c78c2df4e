//! A member as a part of another program. It changes no process-wide state.
//!
//! Where `weft up` replaces its process, as after a change of the host's address, an embedded member starts its parts again.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;
use weft_agent::{
    NodeExtension, NodeState, RunningNode,
    address::{self, HostPort},
    tables::Reply,
    threads::ProtocolThreads,
};
use weft_cluster::{Cluster, Code, Failure, NO_CONTAINERS_CAPABILITY};
use weft_contract::{Driver, Null, Registry, RegistryError, basic_overlay::OverlayWithoutKernel};
use weft_state::{
    membership::MemberStatus,
    model::{Label, Labels},
    paths::PathPlan,
};
use weft_store::Store;
use weft_transport::{Sockets, trust::SharedSecrets};

use crate::{
    DaemonError, ExitReason, MemberSettings, MemberStart, RunningMember, StartProgress, founding,
    known_members,
    member::{self, ADDED_SEEDS_MAX, LocalMember},
    start_threads,
};

/// Adds a driver to the registry of each start.
pub type RegisterDriver = Box<dyn Fn(&Registry) -> Result<(), RegistryError> + Send + Sync>;

/// A started member, and what replaces its problems and metrics.
pub type Started = (RunningMember, Option<Box<dyn NodeExtension>>);

/// Starts a member with further parts.
pub type StartExtended = Box<
    dyn for<'a> Fn(EmbeddedStart<'a>) -> BoxFuture<'a, Result<Started, DaemonError>> + Send + Sync,
>;

/// The settings that only an embedded member has.
pub struct Embedding {
    /// Whether [`MemberSettings::data_dir`] is used.
    pub has_data_dir: bool,
    pub join_timeout: Duration,
    pub drivers: Vec<RegisterDriver>,
    pub secrets: Option<SharedSecrets>,
    /// The seeds that the program has named last.
    pub seeds: watch::Sender<Vec<HostPort>>,
    /// `None` for a member without the container network.
    pub start_extended: Option<StartExtended>,
}

/// One start, up to the identity of the node.
pub struct EmbeddedStart<'a> {
    pub embedding: &'a Embedding,
    pub progress: StartProgress,
    pub settings: &'a MemberSettings,
    store: Store,
    sockets: Sockets,
    threads: Arc<ProtocolThreads>,
    is_new: bool,
    is_restart: bool,
}

/// The member as an extension of the light node.
pub struct EmbeddedMember {
    pub cluster: Arc<Cluster>,
    reports: Option<Box<dyn NodeExtension>>,
}

impl NodeExtension for EmbeddedMember {
    fn problems(&self) -> Reply<'_, Vec<String>> {
        match &self.reports {
            Some(reports) => reports.problems(),
            None => Box::pin(async { Ok(self.cluster.health.problems().await?) }),
        }
    }

    fn metrics(&self) -> Reply<'_, String> {
        match &self.reports {
            Some(reports) => reports.metrics(),
            None => Box::pin(async { Ok(self.cluster.health.metrics().await?) }),
        }
    }
}

impl EmbeddedStart<'_> {
    /// Loads the identity of the node, or founds or joins a cluster.
    pub async fn find_member(self) -> Result<MemberStart, DaemonError> {
        let Self {
            embedding,
            settings,
            store,
            sockets,
            progress,
            ..
        } = &self;
        let joins = embedding.joins(settings);
        if self.is_new && !joins {
            let found =
                address::until_available(&settings.address, sockets.addr, embedding.join_timeout)
                    .await;
            found.map_err(|error| Failure::new(Code::TimedOut, error.to_string()))?;
        }
        let limit = if self.is_restart || !joins {
            Duration::MAX
        } else {
            embedding.join_timeout
        };
        let member = async {
            match &embedding.secrets {
                Some(secrets) => LocalMember::with_secret(settings, store, secrets),
                None => LocalMember::find(settings, store, sockets, !joins, progress).await,
            }
        };
        let Ok(member) = timeout(limit, member).await else {
            let message = format!(
                "the node has not joined within {limit:?}: {}",
                progress.step()
            );
            return Err(Failure::new(Code::TimedOut, message).into());
        };
        Ok(MemberStart {
            settings: self.settings.clone(),
            member: member?,
            is_new: self.is_new,
            store: self.store,
            sockets: self.sockets,
            threads: self.threads,
            progress: self.progress,
            seeds: self.embedding.seeds.clone(),
        })
    }

    async fn start_without_containers(self) -> Result<Started, DaemonError> {
        let embedding = self.embedding;
        let start = self.find_member().await?;
        let mut node = start.join_gossip(PathPlan::default(), None, |_| {}).await?;
        let overlay = OverlayWithoutKernel::new(node.advertised.address.ip());
        let registry = embedding.registry(Arc::new(overlay))?;
        let parts = node.dependencies(registry, &[NO_CONTAINERS_CAPABILITY]);
        let cluster = Arc::new(Cluster::without_containers(parts));
        node.prepare(&cluster).await?;
        let _no_tunnels = node.serve_streams(&cluster);
        Ok((
            node.run(&cluster, |log, stop| {
                Cluster::clone(&cluster).run(log, stop)
            }),
            None,
        ))
    }
}

impl Embedding {
    /// Returns the built-in drivers and those of the program.
    pub fn registry(&self, overlay: Arc<impl Driver + 'static>) -> Result<Registry, DaemonError> {
        let registry = Registry::built_in(overlay);
        let registered = self
            .drivers
            .iter()
            .try_for_each(|register| register(&registry));
        registered
            .map_err(|error| DaemonError::Usage(format!("cannot register a driver: {error}")))?;
        Ok(registry)
    }

    /// Returns whether a node without an identity needs a member that admits it.
    fn joins(&self, settings: &MemberSettings) -> bool {
        self.secrets.is_none() && member::may_join(settings)
    }

    /// Runs the member until `stop`, its leave, or an error. It needs a runtime of its own with a single thread.
    pub async fn run(
        self,
        settings: MemberSettings,
        state: &watch::Sender<Option<NodeState>>,
        stop: &CancellationToken,
    ) -> Result<(), DaemonError> {
        // A wrong name must be refused before the node becomes a member.
        self.registry(Arc::new(Null))?;
        let store = if self.has_data_dir {
            founding::open_for(&settings.data_dir, settings.front_end()).await?
        } else {
            Store::in_memory()?
        };
        self.seeds.send_replace(settings.address.seeds.clone());
        let mut runs = EmbeddedRuns {
            embedding: self,
            settings,
            store,
        };
        loop {
            let threads = start_threads()?;
            let next = Box::pin(runs.run_once(threads.clone(), state, stop)).await;
            threads.join().await;
            if next?.is_break() {
                return Ok(());
            }
        }
    }
}

/// What outlasts a start.
struct EmbeddedRuns {
    embedding: Embedding,
    settings: MemberSettings,
    store: Store,
}

impl EmbeddedRuns {
    async fn run_once(
        &mut self,
        threads: Arc<ProtocolThreads>,
        state: &watch::Sender<Option<NodeState>>,
        stop: &CancellationToken,
    ) -> Result<ControlFlow<()>, DaemonError> {
        let is_restart = state.borrow().is_some();
        let (mut member, reports) = match stop
            .run_until_cancelled(Box::pin(self.start(threads, is_restart)))
            .await
        {
            None => return Ok(ControlFlow::Break(())),
            Some(Err(DaemonError::Refused(failure)))
                if is_restart && failure.code == Code::WrongToken =>
            {
                let message =
                    "this node was removed from the cluster, and its join token is no longer valid";
                return Err(Failure::new(Code::Removed, message).into());
            }
            Some(Err(DaemonError::Refused(failure)))
                if failure.code == Code::Removed && self.is_ephemeral() =>
            {
                return self.prepare_next_join();
            }
            Some(started) => started?,
        };
        let cluster = member.cluster.clone();
        let running = RunningNode {
            agent: cluster.context.agent().clone(),
            tables: cluster.tables.shared().clone(),
            members: cluster.members.shared().clone(),
            search: member.seed_search.clone(),
            extension: Some(Box::new(EmbeddedMember {
                cluster: cluster.clone(),
                reports,
            })),
        };
        let stopped = NodeState {
            node: cluster.parts.node,
            name: cluster.parts.name.clone(),
            address: member.advertised.address,
            running: None,
        };
        state.send_replace(Some(NodeState {
            running: Some(Arc::new(running)),
            ..stopped.clone()
        }));

        let ended = stop
            .run_until_cancelled(member.until_ended())
            .await
            .unwrap_or(Ok(ExitReason::Signal));
        state.send_replace(Some(stopped));
        let reason = *ended.as_ref().unwrap_or(&ExitReason::Signal);

        if let Ok(current) = cluster.members.labels().await {
            // The next start must not undo a change of the program. The store has the changed labels.
            let unchanged = self
                .settings
                .labels
                .iter()
                .filter(|(key, value)| current.get(key) == Some(value));
            self.settings.labels =
                Labels::new(unchanged.flat_map(|(key, value)| Label::new(key, value)))
                    .map_err(anyhow::Error::from)?;
        }
        let stopped = member.stop(reason).await;
        match ended? {
            ExitReason::Removed if self.is_ephemeral() => self.prepare_next_join(),
            ExitReason::Moved(_) | ExitReason::RolledBack(_) => stopped.map(ControlFlow::Continue),
            ExitReason::Signal | ExitReason::Left | ExitReason::Removed => {
                stopped.map(ControlFlow::Break)
            }
        }
    }

    async fn start(
        &mut self,
        threads: Arc<ProtocolThreads>,
        is_restart: bool,
    ) -> Result<Started, DaemonError> {
        let sockets = Sockets::bind(self.settings.listen)
            .map_err(|error| DaemonError::of_port(error, self.settings.front_end()))?;
        self.settings.listen.set_port(sockets.addr.port());
        let is_new = self.store.identity()?.is_none();
        let joins = self.embedding.joins(&self.settings);
        let start = EmbeddedStart {
            embedding: &self.embedding,
            progress: StartProgress::default(),
            settings: &self.settings,
            store: self.store.clone(),
            sockets,
            threads,
            is_new,
            is_restart,
        };
        let (member, reports) = match &self.embedding.start_extended {
            Some(start_extended) => start_extended(start).await?,
            None => Box::pin(start.start_without_containers()).await?,
        };
        let member = member.until_up(is_new && joins, false).await?;
        if !joins && self.embedding.secrets.is_none() && self.is_ephemeral() {
            let token = member.cluster.trust.joins.token(false).await;
            self.settings.token = Some(token.map_err(Failure::from)?.to_string());
        }
        Ok((member, reports))
    }

    /// Lets a node join as a new member, after the others have removed it during a partition or a pause.
    fn prepare_next_join(&mut self) -> Result<ControlFlow<()>, DaemonError> {
        let own = self.store.identity()?.map(|identity| identity.node);
        let mut members = known_members::remembered(&self.store)?;
        members.retain(|member| {
            Some(member.identity.node) != own && member.state != MemberStatus::Left
        });
        let known = members
            .iter()
            .take(ADDED_SEEDS_MAX)
            .map(|member| member.identity.addr.into());
        let seeds = self.embedding.seeds.borrow().clone();
        self.settings.address.seeds = seeds.into_iter().chain(known).collect();
        if !member::renew_id(&self.store)? {
            let message = "this node was removed from the cluster, so its endpoints have lost their addresses: start a new node";
            return Err(Failure::new(Code::Removed, message).into());
        }
        Ok(ControlFlow::Continue(()))
    }

    fn is_ephemeral(&self) -> bool {
        !self.embedding.has_data_dir
    }
}
