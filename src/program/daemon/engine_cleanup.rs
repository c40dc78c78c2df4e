//! Removes Weft's networks from the Docker engine of a host that is no member. Without a plugin, the engine waits 15 s for each of them
//! before it starts any container.
//!
//! The engine may be stopped when the daemon ends, and at a boot it starts later. Then the daemon leaves a file in its data directory,
//! and a process that answers the engine until the networks are removed. A new daemon takes the plugin socket from that process.
//!
//! **Invariant:** the file exists only while the host is no member.

use std::{
    fs,
    io::{self, Write},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_api::http::{SocketPolicy, UnixServer};
use weft_containers::docker::{
    engine::{self, EngineConfig},
    plugin,
};
use weft_store::Store;

use crate::config::Config;

/// The only argument of the process.
pub const ARGUMENT: &str = "docker-cleanup";
const FILE: &str = "docker-networks-left";
/// How long the process waits until the daemon has closed the plugin socket, and the pause between its attempts.
const OPEN_WITHIN: Duration = Duration::from_secs(30);
const OPEN_EVERY: Duration = Duration::from_millis(50);

/// The input of the process.
#[derive(Serialize, Deserialize)]
struct CleanupOrder {
    data: PathBuf,
    plugin: PathBuf,
    engine: PathBuf,
    driver: String,
}

/// Returns whether the engine may have networks that a former member could not remove.
pub fn is_due(data: &Path) -> bool {
    data.join(FILE).exists()
}

/// Removes the networks, or notes that they remain. The plugin socket must be served.
pub(super) async fn withdraw(config: &EngineConfig, store: &Store) {
    let has_none = store.engine_networks().is_ok_and(|all| all.is_empty())
        && matches!(store.engine_record(engine::COPIES_RECORD), Ok(None));
    let is_done = engine::withdraw_now(config).await || has_none;
    let Some(data) = store.directory() else {
        return;
    };
    if is_done {
        cancel(data);
    } else if let Err(error) = fs::write(data.join(FILE), "") {
        tracing::warn!(%error, "Weft's networks remain in the Docker engine: remove them with `weft debug dataplane --clean --docker-networks`");
    }
}

/// Called when the networks are removed, or the host is a member again.
pub(super) fn cancel(data: &Path) {
    // It is usually missing.
    let _ = fs::remove_file(data.join(FILE));
}

/// Starts the process if it is due, and does not wait for it.
pub fn start_if_due(config: &Config) -> io::Result<()> {
    let Some(sockets) = config.docker.as_ref().filter(|_| is_due(&config.data_dir)) else {
        return Ok(());
    };
    let order = CleanupOrder {
        data: config.data_dir.clone(),
        plugin: sockets.plugin.clone(),
        engine: sockets.engine.clone(),
        driver: sockets.driver(),
    };
    let mut command = Command::new("/proc/self/exe");
    command.arg0("weft").arg(ARGUMENT).process_group(0);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut input = command.spawn()?.stdin.ok_or(io::ErrorKind::BrokenPipe)?;
    input.write_all(&serde_json::to_vec(&order)?)?;
    tracing::info!(
        "a process stays, and removes Weft's networks from the Docker engine when that runs"
    );
    Ok(())
}

/// Runs the process.
pub fn run() -> io::Result<()> {
    let order: CleanupOrder = serde_json::from_reader(io::stdin())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime?.block_on(order.run())
}

impl CleanupOrder {
    async fn run(&self) -> io::Result<()> {
        let server = timeout(OPEN_WITHIN, self.open()).await?;
        // A daemon may have had the socket meanwhile.
        if !is_due(&self.data) {
            return Ok(());
        }
        let config = EngineConfig {
            socket: self.engine.clone(),
            driver: self.driver.clone(),
        };
        let stop = CancellationToken::new();
        let removal = stop.run_until_cancelled(async {
            engine::until_withdrawn(&config).await;
            cancel(&self.data);
            stop.cancel();
        });
        tokio::join!(plugin::serve_until_handover(server, stop.clone()), removal);
        Ok(())
    }

    async fn open(&self) -> UnixServer {
        loop {
            match UnixServer::open_for(SocketPolicy::DOCKER, &self.plugin).await {
                Ok(server) => return server,
                Err(_in_use) => sleep(OPEN_EVERY).await,
            }
        }
    }
}
