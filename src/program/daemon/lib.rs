//! The daemon: its settings, its sockets, and the steps that add the container network to a member ([`weft_lifecycle`]).

mod api_tls;
#[doc(hidden)]
pub mod clock_step;
pub mod config;
mod control;
mod daemon;
mod drivers;
mod early_plugin;
#[doc(hidden)]
pub mod embedded;
#[doc(hidden)]
pub mod engine_cleanup;
mod entry_journal;
#[doc(hidden)]
pub mod host;
mod listeners;
#[doc(hidden)]
pub mod node_names;
mod panics;
mod paths;
mod servers;
mod stale;
mod stop;
#[cfg(test)]
mod tests;
mod token_file;

use std::path::PathBuf;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::Serialize;
use tokio::sync::watch;
use weft_core::front_end::FrontEnd;
use weft_lifecycle::{
    MemberStart, disk_space,
    embedded::Embedding,
    member::{self, LocalMember},
    start_threads,
};

#[doc(hidden)]
pub use self::{
    daemon::Daemon,
    drivers::{namespaces, remove_engine_networks, remove_stale_names},
    host::{DaemonHost, lookup_seed},
    panics::record_panics,
};
#[doc(hidden)]
pub use weft_agent::{address::default_source, threads::may_block};
use weft_core::services::ports::PortRanges;
use weft_core::{
    model::{ClusterId, Name, NodeId},
    netdb::GossipSettings,
};
pub use weft_lifecycle::DaemonError;
#[doc(hidden)]
pub use weft_lifecycle::{ExitReason, StartProgress, founding, last_error, recovery, write_secret};
use weft_store::Store;
use weft_transport::{Sockets, trust::SharedSecrets};

use self::{control::ControlServer, listeners::Listeners};
use crate::config::{Config, RelayMode};

/// What `weft up` prints once the node is up.
#[derive(Debug, Serialize)]
#[doc(hidden)]
pub struct StartedNode<'a> {
    pub node: NodeId,
    pub name: &'a Name,
    pub cluster: ClusterId,
    pub address: std::net::SocketAddr,
    pub socket: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns: Option<std::net::SocketAddr>,
}

/// How a node of a cluster with a shared secret starts.
#[doc(hidden)]
pub struct SecretStart {
    secrets: SharedSecrets,
    /// The store of a node without a data directory. It outlasts a restart.
    memory: Option<Store>,
}

impl SecretStart {
    pub fn new(secrets: SharedSecrets, is_ephemeral: bool) -> Result<Self, DaemonError> {
        let memory = is_ephemeral.then(Store::in_memory).transpose()?;
        Ok(Self { secrets, memory })
    }

    /// Gives a node without a data directory a new id after its removal. Returns `false` if it has one, or has lost endpoints.
    pub fn renew_id(&self) -> Result<bool, DaemonError> {
        self.memory.as_ref().map_or(Ok(false), member::renew_id)
    }
}

/// What a start needs in addition to the [`Config`].
#[derive(Default)]
struct StartOptions<'a> {
    publish_ports: PortRanges,
    gossip: GossipSettings,
    relay: RelayMode,
    /// `None` if the daemon has the process to itself.
    embedding: Option<&'a Embedding>,
}

/// Starts the daemon, and waits until the node is up. Returns whether the node is new.
///
/// With `may_found`, a node without a cluster initialises one. A node that has left its cluster joins another one only if the user
/// requested this, and not when a service manager restarts the daemon.
#[doc(hidden)]
pub async fn start(
    config: &Config,
    publish_ports: PortRanges,
    gossip: &GossipSettings,
    relay: RelayMode,
    secret: Option<&SecretStart>,
    may_found: bool,
    is_requested: bool,
    progress: StartProgress,
) -> Result<(Daemon, bool), DaemonError> {
    let options = StartOptions {
        publish_ports,
        gossip: gossip.clone(),
        relay,
        embedding: None,
    };
    let started = start_parts(config, options, secret, may_found, is_requested, progress).await;
    match &started {
        _ if secret.is_some_and(|secret| secret.memory.is_some()) => {}
        Ok(_) => last_error::clear(&config.data_dir),
        Err(error) => last_error::record(Some(&config.data_dir), error),
    }
    started
}

async fn start_parts(
    config: &Config,
    options: StartOptions<'_>,
    secret: Option<&SecretStart>,
    may_found: bool,
    is_requested: bool,
    progress: StartProgress,
) -> Result<(Daemon, bool), DaemonError> {
    let mut settings = config.member_settings();
    settings.gossip = options.gossip.clone();
    let threads = start_threads()?;
    raise_open_files_limit();
    let directory = config.data_dir.clone();
    // The error of a data directory that is in use has priority.
    let control = ControlServer::open(&config.socket, FrontEnd::PROGRAM, &progress).await;
    let store = match secret.and_then(|secret| secret.memory.clone()) {
        Some(memory) => memory,
        None => disk_space::wait_for(&progress, move || Store::open(&directory)).await?,
    };
    #[cfg(any(debug_assertions, feature = "mutations"))]
    set_test_fault_point(&store);
    #[cfg(any(debug_assertions, feature = "mutations"))]
    weft_lifecycle::defects::damage(&store)?;
    let is_new = store.identity()?.is_none();
    if !is_requested && is_new && store.left()?.is_some() {
        progress.set_left();
    }
    if !is_requested && (may_found || secret.is_some() || member::may_join(&settings)) {
        member::refuse_return(&settings, &store)?;
    }
    // An occupied port or socket must be detected before any data is written.
    let control = control.map_err(|error| match error.into() {
        DaemonError::Failed(error) => {
            anyhow::anyhow!("{error}; --socket or WEFT_SOCKET selects another path").into()
        }
        conflict @ (DaemonError::Usage(_) | DaemonError::Refused(_)) => conflict,
    });
    let listeners = Listeners::open(config, Some(control?)).await?;
    let sockets = Sockets::bind(config.listen)?;
    let plugin = listeners
        .docker
        .as_ref()
        .map(|docker| docker.unix_server.share());
    let plugin = plugin.transpose().map_err(anyhow::Error::from)?;
    let started = Box::pin(async {
        let member = match secret {
            Some(secret) => LocalMember::with_secret(&settings, &store, &secret.secrets)?,
            None => LocalMember::find(&settings, &store, &sockets, may_found, &progress).await?,
        };
        let start = MemberStart {
            seeds: watch::Sender::new(settings.address.seeds.clone()),
            settings,
            member,
            is_new,
            store,
            sockets,
            threads,
            progress: progress.clone(),
        };
        Daemon::start(start, listeners, config, options).await
    });
    let daemon = tokio::select! {
        started = started => started?,
        never = early_plugin::refuse_during_waits(plugin, &progress) => match never {},
    };
    progress.begin("publishing its entries");
    Ok((
        daemon
            .until_up(is_new && !may_found && secret.is_none())
            .await?,
        is_new,
    ))
}

/// Raises the soft limit to the hard one. Each container needs three descriptors and each network five, and systemd allows 1,024.
fn raise_open_files_limit() {
    let files = Resource::RLIMIT_NOFILE;
    if let Err(error) = getrlimit(files).and_then(|(_, hard)| setrlimit(files, hard, hard)) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Sets a fault point for tests: `before:2` aborts the daemon before its second write of an endpoint, `after:2` after it.
#[cfg(any(debug_assertions, feature = "mutations"))]
fn set_test_fault_point(store: &Store) {
    use weft_store::FaultSide;

    let wanted = std::env::var("WEFT_ABORT_AT").unwrap_or_default();
    let side = match wanted.split(':').next() {
        Some("before") => FaultSide::Before,
        Some("after") => FaultSide::After,
        Some(_) | None => return,
    };
    let number = wanted
        .split(':')
        .nth(1)
        .and_then(|number| number.parse().ok());
    store.abort_at(side, number.unwrap_or(1));
}
