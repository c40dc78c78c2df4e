//! The daemon as a part of another program. It has no data plane and no plugins, and changes no process-wide state.
//!
//! Where `weft up` replaces its process, as after a change of the host's address, an embedded daemon starts its parts again.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;
use weft_agent::{
    AgentError, NodeExtension, NodeState, RunningNode,
    address::{self, HostPort},
    tables::Reply,
    threads::ProtocolThreads,
};
use weft_api::http::{
    LocalApi,
    types::{Code, Failure},
};
use weft_core::{
    membership::MemberStatus,
    model::{Label, Labels},
};
use weft_driver::{Registry, RegistryError};
use weft_drivers::Overlay;
use weft_store::Store;
use weft_transport::{Sockets, trust::SharedSecrets};

use crate::{
    Daemon, DaemonError, ExitReason, StartOptions,
    config::{Config, SecretSetting, Seed},
    control::{ControlServer, StartProgress},
    founding,
    host::{address_settings, host_ports},
    known_members,
    listeners::Listeners,
    member::{self, ADDED_SEEDS_MAX, LocalMember},
    start_threads,
};

/// Adds a driver to the registry of each start.
pub type RegisterDriver = Box<dyn Fn(&Registry) -> Result<(), RegistryError> + Send + Sync>;

/// The settings that only an embedded daemon has.
pub struct Embedding {
    /// Whether [`Config::data_dir`] is used.
    pub has_data_dir: bool,
    /// Whether [`Config::socket`] is used.
    pub has_socket: bool,
    pub join_timeout: Duration,
    pub drivers: Vec<RegisterDriver>,
    pub secrets: Option<SharedSecrets>,
    /// The seeds that the program has named last.
    pub seeds: watch::Sender<Vec<HostPort>>,
}

/// The daemon as an extension of the library's node.
pub struct EmbeddedApi(pub LocalApi);

impl NodeExtension for EmbeddedApi {
    fn problems(&self) -> Reply<'_, Vec<String>> {
        Box::pin(async {
            let obstacles = self.0.obstacles().await.map_err(extension_error)?;
            Ok(obstacles
                .into_iter()
                .map(|failure| failure.message)
                .collect())
        })
    }

    fn metrics(&self) -> Reply<'_, String> {
        Box::pin(async { self.0.clone().metrics().await.map_err(extension_error) })
    }
}

fn extension_error(failure: Failure) -> AgentError {
    AgentError::Extension(failure.into())
}

impl Embedding {
    pub(crate) fn registry(&self, overlay: Arc<Overlay>) -> Result<Registry, DaemonError> {
        let registry = Registry::built_in(overlay);
        let registered = self
            .drivers
            .iter()
            .try_for_each(|register| register(&registry));
        registered
            .map_err(|error| DaemonError::Usage(format!("cannot register a driver: {error}")))?;
        Ok(registry)
    }

    /// Runs the daemon until `stop`, its leave, or an error. It needs a runtime of its own with a single thread.
    pub async fn run(
        self,
        config: Config,
        state: &watch::Sender<Option<NodeState>>,
        stop: &CancellationToken,
    ) -> Result<(), DaemonError> {
        weft_lookup::disable_getent_on_this_thread();
        // A wrong name must be refused before the node becomes a member.
        self.registry(Arc::new(crate::drivers::overlay_in_memory(
            config.listen,
            Vec::new(),
        )))?;
        let store = if self.has_data_dir {
            founding::open(&config.data_dir).await?
        } else {
            Store::in_memory()?
        };
        self.seeds.send_replace(host_ports(&config.join));
        let mut daemon = EmbeddedDaemon {
            embedding: self,
            config,
            store,
        };
        loop {
            let threads = start_threads()?;
            let next = Box::pin(daemon.run_once(threads.clone(), state, stop)).await;
            threads.join().await;
            if next?.is_break() {
                return Ok(());
            }
        }
    }
}

/// What outlasts a start.
struct EmbeddedDaemon {
    embedding: Embedding,
    config: Config,
    store: Store,
}

impl EmbeddedDaemon {
    async fn run_once(
        &mut self,
        threads: Arc<ProtocolThreads>,
        state: &watch::Sender<Option<NodeState>>,
        stop: &CancellationToken,
    ) -> Result<ControlFlow<()>, DaemonError> {
        let is_restart = state.borrow().is_some();
        let mut daemon = match stop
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
        let api = daemon.local_api();
        let up = daemon.up();
        let controller = api.controller();
        let running = RunningNode {
            agent: controller.context.agent().clone(),
            tables: controller.tables.shared().clone(),
            members: controller.members.shared().clone(),
            search: daemon.seed_search.clone(),
            extension: Some(Box::new(EmbeddedApi(api.clone()))),
        };
        let stopped = NodeState {
            node: up.node,
            name: up.name.clone(),
            address: up.address,
            running: None,
        };
        state.send_replace(Some(NodeState {
            running: Some(Arc::new(running)),
            ..stopped.clone()
        }));

        let ended = stop
            .run_until_cancelled(daemon.until_ended())
            .await
            .unwrap_or(Ok(ExitReason::Signal));
        state.send_replace(Some(stopped));
        let reason = *ended.as_ref().unwrap_or(&ExitReason::Signal);

        if let Ok(current) = api.controller().members.labels().await {
            // The next start must not undo a change of the program. The store has the changed labels.
            let unchanged = self
                .config
                .labels
                .iter()
                .filter(|(key, value)| current.get(key) == Some(value));
            self.config.labels =
                Labels::new(unchanged.flat_map(|(key, value)| Label::new(key, value)))
                    .map_err(anyhow::Error::from)?;
        }
        let stopped = daemon.stop(reason).await;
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
    ) -> Result<Daemon, DaemonError> {
        let progress = StartProgress::default();
        let sockets = Sockets::bind(self.config.listen)?;
        self.config.listen.set_port(sockets.addr.port());
        let Self {
            config,
            store,
            embedding,
            ..
        } = &*self;
        let mut control = None;
        if embedding.has_socket {
            control = Some(ControlServer::open(&config.socket, &progress).await?);
        }
        let listeners = Listeners::open(config, control).await?;
        let is_new = store.identity()?.is_none();
        let may_found = embedding.secrets.is_none() && !member::may_join(config);
        let joins = embedding.secrets.is_none() && !may_found;
        if is_new && !joins {
            let settings = address_settings(config);
            let found =
                address::until_available(&settings, sockets.addr, embedding.join_timeout).await;
            found.map_err(|error| Failure::new(Code::TimedOut, error.to_string()))?;
        }
        let limit = if is_restart || !joins {
            Duration::MAX
        } else {
            embedding.join_timeout
        };
        let member = async {
            match &embedding.secrets {
                Some(secrets) => LocalMember::with_secret(config, store, secrets),
                None => LocalMember::find(config, store, &sockets, may_found, &progress).await,
            }
        };
        let Ok(member) = timeout(limit, member).await else {
            let message = format!(
                "the node has not joined within {limit:?}: {}",
                progress.step()
            );
            return Err(Failure::new(Code::TimedOut, message).into());
        };
        let options = StartOptions {
            embedding: Some(embedding),
            ..StartOptions::new(threads)
        };
        let daemon = Box::pin(Daemon::start(
            member?,
            is_new,
            store.clone(),
            sockets,
            listeners,
            config,
            options,
            &progress,
        ))
        .await?;
        let daemon = crate::until_up(daemon, is_new && joins).await?;
        if may_found && self.is_ephemeral() {
            let token = daemon
                .local_api()
                .controller()
                .trust
                .joins
                .token(false)
                .await
                .map_err(Failure::from)?;
            self.config.token = Some(SecretSetting(token.to_string()));
        }
        Ok(daemon)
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
        self.config.join = seeds.into_iter().chain(known).map(Seed::of).collect();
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
