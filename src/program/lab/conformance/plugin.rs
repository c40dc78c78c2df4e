//! The process of a plugin on one node, and the record of its calls.

use std::{
    ffi::OsString,
    fmt, fs, io,
    os::unix::{fs::symlink, process::CommandExt},
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, PoisonError},
    time::Duration,
};

use anyhow::{Context, bail};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use serde_json::Value;
use tokio::{
    net::UnixStream,
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::Mutex;
use weft_core::model::Name;
use weft_driver::NOT_FOUND_FOR;
use weft_plugin::{CallError, Client, PluginAddress};

use crate::{
    cluster::{LabCluster, recovery::until},
    error::ToolFailure,
    local::launcher::{NodeProcess, log_to},
    plugin_socket::{PluginReply, PluginSocket},
};

/// The words of a command that are replaced by the socket of the plugin, and by the address of its node.
pub(super) const SOCKET_WORD: &str = "{socket}";
const ADDRESS_WORD: &str = "{address}";

/// How a plugin starts.
pub(super) struct PluginCommand {
    pub(super) name: Name,
    /// Not empty.
    pub(super) words: Vec<OsString>,
}

/// The plugin of one node.
pub(super) struct NodePlugin {
    node: usize,
    /// The directory with its socket and its output.
    directory: PathBuf,
    socket: PathBuf,
    timeout: Duration,
    calls: Arc<Mutex<Vec<RecordedCall>>>,
    running: Option<RunningPlugin>,
    /// When the daemon has got the socket.
    offered: Instant,
}

struct RunningPlugin {
    process: NodeProcess,
    /// The socket that the daemon calls.
    proxy: Option<PluginSocket>,
    /// Calls that fail after this are not the fault of the plugin.
    killed: CancellationToken,
}

#[derive(Clone, Debug)]
pub(super) struct RecordedCall {
    /// Without the name of the protocol, such as `Join`.
    pub(super) method: String,
    pub(super) request: Value,
    pub(super) reply: PluginReply,
    /// Whether the response was missing, late or invalid. `reply` is then a refusal with the reason.
    pub(super) has_failed: bool,
}

impl NodePlugin {
    pub(super) fn new(cluster: &LabCluster, node: usize, name: &Name, timeout: Duration) -> Self {
        let directory = cluster.plugin_directory(node).with_file_name("plugin");
        Self {
            node,
            socket: directory.join(format!("{name}.sock")),
            directory,
            timeout,
            calls: Arc::default(),
            running: None,
            offered: Instant::now(),
        }
    }

    /// Starts the process unless it runs, and offers it to the daemon when it listens.
    pub(super) async fn start(
        &mut self,
        cluster: &LabCluster,
        plugin: &PluginCommand,
    ) -> anyhow::Result<()> {
        if self
            .running
            .as_mut()
            .is_some_and(|running| matches!(running.process.exit_status(), Ok(None)))
        {
            return Ok(());
        }
        self.kill();
        let set_up = || ToolFailure("cannot prepare the start of the plugin".to_owned());
        fs::create_dir_all(&self.directory).with_context(set_up)?;
        let _missing = fs::remove_file(&self.socket);
        let address = cluster.address(self.node).to_string();
        let replace = |word: &OsString| match word.to_str() {
            Some(text) => text
                .replace(SOCKET_WORD, &self.socket.to_string_lossy())
                .replace(ADDRESS_WORD, &address)
                .into(),
            None => word.clone(),
        };
        let mut command = Command::new(&plugin.words[0]);
        command
            .args(plugin.words[1..].iter().map(replace))
            .process_group(0);
        command.env("WEFT_SOCKET", cluster.slots[self.node].client.socket());
        log_to(&mut command, &self.output()).with_context(set_up)?;
        let directory = self.directory.clone();
        let spawn = move || {
            use_private_run_directory(&directory)?;
            Ok(NodeProcess::spawn(&mut command))
        };
        let process = cluster
            .host(self.node)?
            .run(spawn)
            .await
            .with_context(set_up)?;
        let mut running = RunningPlugin {
            process: process
                .with_context(|| format!("cannot start {}", plugin.words[0].display()))?,
            proxy: None,
            killed: CancellationToken::new(),
        };

        let listens = until(self.timeout, async || {
            if let Some(status) = running.process.exit_status()? {
                let output = fs::read_to_string(self.output()).unwrap_or_default();
                bail!(
                    "the plugin has ended with {status}: {}",
                    output.lines().next_back().unwrap_or("no output")
                );
            }
            let connected = UnixStream::connect(&self.socket).await.map(drop);
            Ok(connected.with_context(|| format!("the plugin listens neither at {SOCKET_WORD} nor at /run/docker/plugins/{}.sock", plugin.name)))
        });
        listens.await?;
        let offered = cluster
            .plugin_directory(self.node)
            .join(format!("{}.sock", plugin.name));
        running.proxy = Some(
            self.forward(&offered, running.killed.clone())
                .with_context(set_up)?,
        );
        self.running = Some(running);
        self.offered = Instant::now();
        Ok(())
    }

    /// Waits until the daemon has forgotten a search that it made while the plugin was starting.
    pub(super) async fn until_found(&self) {
        sleep_until(self.offered + NOT_FOUND_FOR).await;
    }

    /// Kills the process and its children.
    pub(super) fn kill(&mut self) {
        self.running = None;
    }

    /// Returns the file with the output of the process.
    pub(super) fn output(&self) -> PathBuf {
        self.directory.join("output")
    }

    /// Returns the calls of the daemon so far.
    pub(super) fn calls(&self) -> Vec<RecordedCall> {
        self.calls
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Calls the plugin past its daemon. A response that is missing, late or invalid is an error.
    pub(super) async fn call(&self, method: &str, request: Value) -> anyhow::Result<PluginReply> {
        let call = exchange(&self.socket, self.timeout, method, request).await;
        anyhow::ensure!(!call.has_failed, "{call}");
        Ok(call.reply)
    }

    fn forward(&self, offered: &Path, killed: CancellationToken) -> io::Result<PluginSocket> {
        let shared = Arc::new((self.socket.clone(), self.calls.clone(), killed));
        let timeout = self.timeout;
        PluginSocket::bind(offered, move |method: String, request| {
            let shared = shared.clone();
            async move {
                let (socket, calls, killed) = &*shared;
                let call = exchange(socket, timeout, &method, request).await;
                let reply = call.reply.clone();
                if !killed.is_cancelled() {
                    calls
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push(call);
                }
                reply
            }
        })
    }
}

impl Drop for RunningPlugin {
    fn drop(&mut self) {
        self.killed.cancel();
        self.proxy = None;
        // Fails if all its processes have ended.
        let _ = killpg(
            Pid::from_raw(self.process.pid().cast_signed()),
            Signal::SIGKILL,
        );
    }
}

impl RecordedCall {
    /// Returns a field of a successful response.
    pub(super) fn answer(&self, name: &str) -> Option<&Value> {
        match &self.reply {
            PluginReply::Done(response) => field(response, name),
            PluginReply::Refused(_) | PluginReply::NotImplemented => None,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.reply, PluginReply::Done(_))
    }
}

impl fmt::Display for RecordedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.reply {
            PluginReply::Done(response) => write!(f, "{} returned {response}", self.method),
            PluginReply::Refused(reason) if self.has_failed => {
                write!(f, "{} failed: {reason}", self.method)
            }
            PluginReply::Refused(reason) => write!(f, "{} was refused: {reason}", self.method),
            PluginReply::NotImplemented => write!(f, "{} is not implemented", self.method),
        }
    }
}

/// Returns a field as Go reads it: the case of its name does not matter, and `null` is no value.
pub(super) fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let mut fields = object.as_object()?.iter();
    fields.find_map(|(key, value)| {
        (key.eq_ignore_ascii_case(name) && !value.is_null()).then_some(value)
    })
}

async fn exchange(socket: &Path, timeout: Duration, method: &str, request: Value) -> RecordedCall {
    let result = Client::new(PluginAddress::Unix(socket.to_owned()), timeout)
        .call(method, &request)
        .await;
    let has_failed = !matches!(
        result,
        Ok(_) | Err(CallError::Failed { .. } | CallError::NotImplemented { .. })
    );
    RecordedCall {
        method: method.rsplit('.').next().unwrap_or_default().to_owned(),
        request,
        has_failed,
        reply: match result {
            Ok(response) => PluginReply::Done(response),
            Err(CallError::NotImplemented { .. }) => PluginReply::NotImplemented,
            Err(CallError::Failed { message, .. }) => PluginReply::Refused(message),
            Err(error) => PluginReply::Refused(error.to_string()),
        },
    }
}

/// Gives the calling thread an empty `/run`, in which Docker's directory of plugins is this one. Many plugins have that path built in.
fn use_private_run_directory(plugins: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    if plugins.starts_with("/run") {
        return Err(io::Error::other(
            "the temporary directory is in /run: set TMPDIR to another one",
        ));
    }
    mount(
        Some("tmpfs"),
        "/run",
        Some("tmpfs"),
        MsFlags::empty(),
        None::<&str>,
    )?;
    fs::create_dir("/run/docker")?;
    symlink(plugins, "/run/docker/plugins")
}
