//! Starts and stops the engine and the daemon of one host, and runs commands there.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command},
};

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;
use tokio::net::UdpSocket;
use weft::{api::client::Client, core::model::NetworkId, plugin};

use super::{ANSWERED_WITHIN, DAEMON_MAX, EngineHost, Engines, STARTED_WITHIN, connect};
use crate::cluster::{
    command::{CommandOutput, run},
    host_mounts::keep_mounts,
    host_processes::{ended, is_running, logged_to, processes_in, stop},
    refusing::RejectingPlugin,
    underlay::udp_in,
    until::{Observation, until, until_within},
};

impl EngineHost {
    pub(super) fn create(
        program: &str,
        number: u8,
        engines: &Engines,
        has_dns_server: bool,
    ) -> anyhow::Result<Self> {
        let name = format!("h{number}");
        let directory = engines.place.path().join(&name);
        let address = format!("10.77.0.{number}");
        let namespace = connect(&engines.underlay, number, &address)?;
        let host = Self {
            name,
            number,
            has_dns_server,
            seeds: None,
            address,
            mounts: keep_mounts(&namespace, &directory, program.as_ref())?,
            namespace,
            program: program.into(),
            client: Client::new(directory.join("weft.sock")).with_deadline(DAEMON_MAX),
            directory,
            engine: None,
            weft: None,
        };
        host.configure_engine(false)?;
        Ok(host)
    }

    /// Writes the engine's configuration.
    fn configure_engine(&self, live_restore: bool) -> anyhow::Result<()> {
        let mut settings = json!({ "live-restore": live_restore });
        if self.has_dns_server {
            settings["dns"] = json!([self.address]);
        }
        Ok(fs::write(
            self.directory.join("daemon.json"),
            settings.to_string(),
        )?)
    }

    /// Starts the engine again with this content of `daemon.json`.
    pub async fn restart_engine_with(
        &mut self,
        settings: &serde_json::Value,
    ) -> anyhow::Result<()> {
        self.stop_engine()?;
        fs::write(self.directory.join("daemon.json"), settings.to_string())?;
        self.start_engine()?;
        self.until_engine().await
    }

    /// Configures whether the running engine leaves its containers running when it stops.
    pub async fn live_restore(&self, on: bool) -> anyhow::Result<()> {
        self.configure_engine(on)?;
        let engine = self.engine.as_ref().context("no engine runs")?;
        kill(Pid::from_raw(engine.id().try_into()?), Signal::SIGHUP)?;
        let wanted = on.to_string();
        until("the engine has reloaded its configuration", async || {
            let text = ["info", "--format", "{{.LiveRestoreEnabled}}"];
            let text = self.docker(&text).await?;
            Ok(Observation::when(text.done()?.trim() == wanted, || {
                text.stdout.clone()
            }))
        })
        .await
    }

    /// Returns the name of the host and its node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its address on the bridge.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the directory with all files of the host.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Opens a UDP socket on an address of the host.
    pub fn udp_socket(&self, address: SocketAddr) -> anyhow::Result<UdpSocket> {
        udp_in(self.network_namespace(), address)
    }

    /// Returns the path of the host's network namespace.
    pub fn network_namespace(&self) -> PathBuf {
        self.namespace.path()
    }

    /// Returns the process id of the daemon, if it runs.
    pub fn weft_pid(&self) -> Option<u32> {
        self.weft.as_ref().map(Child::id)
    }

    /// Returns the process id of the engine, if it runs.
    pub fn engine_pid(&self) -> Option<u32> {
        self.engine.as_ref().map(Child::id)
    }

    /// Returns a client of the daemon's API.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns a client of the plugin socket that the daemon serves for the engine.
    pub fn plugin(&self) -> plugin::Client {
        let socket = self.directory.join("plugins/weft.sock");
        plugin::Client::new(plugin::PluginAddress::Unix(socket), DAEMON_MAX)
    }

    /// Returns a client of the engine's API, for many calls: the `docker` program would add a fifth to their time.
    pub fn engine_api(&self) -> plugin::Client {
        let socket = self.directory.join("run/docker.sock");
        plugin::Client::new(plugin::PluginAddress::Unix(socket), ANSWERED_WITHIN)
    }

    /// Serves the plugin socket instead of the daemon, which must be stopped, and rejects all requests of the engine
    /// until the returned value is dropped.
    pub fn refuse_engine(&self) -> anyhow::Result<RejectingPlugin> {
        RejectingPlugin::at(self.directory.join("plugins/weft.sock"))
    }

    /// Runs `docker` with the host's engine.
    pub async fn docker(&self, args: &[&str]) -> anyhow::Result<CommandOutput> {
        let mut command = Command::new("docker");
        command.args(["-H", &self.engine_socket()]).args(args);
        run(command.into(), b"").await
    }

    /// Runs a `weft` command with the host's daemon.
    pub async fn weft(&self, args: &[&str]) -> anyhow::Result<CommandOutput> {
        let mut command = Command::new(&self.program);
        command.arg("--socket").arg(self.client.socket()).args(args);
        run(command.into(), b"").await
    }

    /// Runs a command in the host's network namespace.
    pub async fn command(&self, words: &[&str]) -> anyhow::Result<CommandOutput> {
        let mut command = self.namespace.enter();
        command.args(words);
        run(command.into(), b"").await
    }

    /// Mounts the files of this host where `weft` and `docker` expect them by default.
    pub async fn use_default_paths(&self) -> anyhow::Result<()> {
        let at = self.directory.display();
        let script = format!(
            "mkdir -p /run/weft /var/lib/weft {at}/bin {at}/state &&
             mount -t tmpfs tmpfs /run/weft && mount -t tmpfs tmpfs /var/log &&
             mount --bind {at}/state /var/lib/weft &&
             touch /run/docker.sock && mount --bind {at}/run/docker.sock /run/docker.sock &&
             ln -s {at}/weft.log /var/log/weft.log &&
             ln -sf {} {at}/bin/weft",
            self.program.display()
        );
        self.shell(&script, &[]).await.map(drop)
    }

    /// Runs a shell script on the host, with `weft` in the path, and returns its output.
    pub async fn shell(&self, script: &str, variables: &[(&str, &str)]) -> anyhow::Result<String> {
        let mut command = clean(self.namespace.enter());
        // `nsenter` changes the directory.
        let script = format!("cd {}\n{script}", self.directory.display());
        command.arg(self.mounts()).args(["sh", "-ec", &script]);
        let path = std::env::var("PATH")?;
        command.env("PATH", format!("{}/bin:{path}", self.directory.display()));
        // All hosts of a test have the same host name.
        command.env("WEFT_NAME", &self.name);
        command.envs(variables.iter().copied());
        Ok(run(command.into(), b"").await?.done()?.to_owned())
    }

    /// Replaces the program of the daemon from its next start, as an upgrade does.
    pub fn set_program(&mut self, program: PathBuf) {
        self.program = program;
    }

    /// Starts the daemon. The first start needs `more` arguments to initialise or join; later starts do not.
    pub fn start_weft(&mut self, more: &[&str]) -> anyhow::Result<()> {
        ensure!(self.weft.is_none(), "{} is already running", self.name);
        let mut command = clean(self.namespace.enter());
        command.arg(self.mounts());
        command.arg(&self.program);
        command.args(["up", "--name", &self.name]);
        if !more.contains(&"--dataplane") {
            command.args(["--dataplane", "kernel"]);
        }
        command.arg("--listen");
        command.arg(format!("{}:9338", self.address));
        if self.has_dns_server {
            let dns = format!("{}:53", self.address);
            command.args(["--dns", &dns]);
            // With its own address as upstream, the daemon detects that there is none and responds immediately. With the
            // machine's resolvers, each query would wait for a timeout.
            command.args(["--dns-upstream", &dns]);
        }
        for (option, path) in [
            ("--data-dir", "weft"),
            ("--socket", "weft.sock"),
            ("--docker-plugin", "plugins/weft.sock"),
            ("--docker-engine", "run/docker.sock"),
        ] {
            command.arg(option).arg(self.directory.join(path));
        }
        if let Some(seeds) = &self.seeds {
            command
                .env("WEFT_SECRET", crate::cluster::SECRET)
                .args(["--join", seeds]);
        }
        command.args(more);
        self.weft = Some(logged_to(command, &self.directory.join("weft.log"))?);
        Ok(())
    }

    /// Waits until the daemon is ready.
    pub async fn until_up(&mut self) -> anyhow::Result<()> {
        until("the daemon is up", async || {
            if let Some(status) = ended(&mut self.weft)? {
                return Ok(Observation::Satisfied(Err(status)));
            }
            let ready = self.client.status().await?.ready;
            Ok(match ready {
                true => Observation::Satisfied(Ok(())),
                false => Observation::NotYet("the daemon is not ready".to_owned()),
            })
        })
        .await?
        .map_err(|status| anyhow::anyhow!("{} terminated unexpectedly: {status}", self.name))
    }

    /// Waits until the daemon exits by itself, and returns whether its exit code was 0.
    pub async fn until_weft_ended(&mut self) -> anyhow::Result<bool> {
        until("the daemon has ended", async || {
            Ok(match ended(&mut self.weft)? {
                Some(status) => Observation::Satisfied(status.success()),
                None => Observation::NotYet("it is still running".to_owned()),
            })
        })
        .await
    }

    /// Sends a signal to the daemon.
    pub fn signal_weft(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = self.weft_pid().context("the daemon does not run")?;
        Ok(kill(Pid::from_raw(pid.try_into()?), signal)?)
    }

    /// Kills the daemon (SIGKILL), as in a crash. The containers keep their traffic and names.
    pub fn kill_weft(&mut self) -> anyhow::Result<()> {
        if let Some(mut child) = self.weft.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Stops the daemon (SIGTERM), as an operator does.
    pub fn stop_weft(&mut self) -> anyhow::Result<()> {
        stop([(&mut self.weft, self.name.clone())])
    }

    /// Starts the engine.
    pub fn start_engine(&mut self) -> anyhow::Result<()> {
        ensure!(
            self.engine.is_none(),
            "{}'s engine is already running",
            self.name
        );
        let mut command = self.namespace.enter();
        command.arg(self.mounts());
        command.arg("dockerd");
        for (option, path) in [
            ("--config-file", "daemon.json"),
            ("--data-root", "data"),
            ("--exec-root", "exec"),
            ("--pidfile", "run/docker.pid"),
        ] {
            command.arg(option).arg(self.directory.join(path));
        }
        command.arg("--host").arg(self.engine_socket());
        self.engine = Some(logged_to(command, &self.directory.join("engine.log"))?);
        Ok(())
    }

    /// Waits until the engine responds.
    pub async fn until_engine(&self) -> anyhow::Result<()> {
        until_within(STARTED_WITHIN, "the engine responds", async || {
            let version = self.docker(&["version"]).await?;
            Ok(Observation::when(version.done().is_ok(), || version.stderr))
        })
        .await
    }

    /// Kills the engine (SIGKILL). Its containers continue to run.
    pub fn kill_engine(&mut self) -> anyhow::Result<()> {
        if let Some(mut child) = self.engine.take() {
            child.kill()?;
            child.wait()?;
            // Its containerd also terminates. If no init process reaps it, the next engine would wait for this process id
            // until a timeout.
            fs::remove_file(self.directory.join("exec/containerd/containerd.pid"))?;
        }
        Ok(())
    }

    /// Kills all processes of the host, also those of its containers, and returns their ids.
    fn kill_processes(&self) -> anyhow::Result<BTreeSet<i32>> {
        let namespace = fs::read_link(format!("/proc/{}/ns/mnt", self.mounts.id()))?;
        let ended = processes_in(&namespace)?;
        for pid in &ended {
            // It may have exited meanwhile.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        Ok(ended)
    }

    /// The same, and waits until they have ended.
    pub(super) async fn end_processes(&mut self) -> anyhow::Result<()> {
        let ended = self.kill_processes()?;
        for mut child in [self.weft.take(), self.engine.take()].into_iter().flatten() {
            child.wait()?;
        }
        self.mounts.wait()?;
        until("all processes of the host have ended", async || {
            let mut left = ended.iter().filter(|pid| is_running(**pid));
            let left = left.next().copied();
            Ok(Observation::when(left.is_none(), || format!("{left:?}")))
        })
        .await
    }

    /// Returns the option of `nsenter` for the host's mount namespace.
    fn mounts(&self) -> String {
        format!("--mount=/proc/{}/ns/mnt", self.mounts.id())
    }

    /// Returns the path of a network's namespace on this host, as seen from outside.
    pub fn plane(&self, network: NetworkId) -> PathBuf {
        let directory = self.directory.display();
        let mounts = self.mounts.id();
        format!("/proc/{mounts}/root{directory}/netns/{network}").into()
    }

    /// Returns the networks that have a namespace on this host.
    pub fn namespaces(&self) -> anyhow::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.directory.join("netns"))? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        Ok(names)
    }

    /// Stops the engine and its containers.
    pub fn stop_engine(&mut self) -> anyhow::Result<()> {
        stop([(&mut self.engine, format!("{}'s engine", self.name))])
    }

    /// Removes all containers if the engine runs. With live-restore they would otherwise continue after the engine stops.
    fn remove_containers(&self) -> anyhow::Result<()> {
        if self.engine.is_some() {
            let docker = format!("docker -H {}", self.engine_socket());
            let script = format!("{docker} ps -aq | xargs -r {docker} rm --force");
            Command::new("sh").args(["-c", &script]).output()?;
        }
        Ok(())
    }

    /// Returns the log of the daemon.
    pub fn logged(&self) -> String {
        fs::read_to_string(self.directory.join("weft.log")).unwrap_or_default()
    }

    /// Returns the address of the engine, in the format of `docker -H`.
    pub fn engine_socket(&self) -> String {
        format!("unix://{}/run/docker.sock", self.directory.display())
    }
}

impl Drop for EngineHost {
    fn drop(&mut self) {
        // Errors of the cleanup are ignored: the failure of the test is more important.
        let _ = self.remove_containers();
        let _ = self.stop_engine();
        let _ = self.stop_weft();
        // `weft-dns` and `weft-wireguard` outlive the daemon.
        if let Ok(None) = self.mounts.try_wait() {
            let _ = self.kill_processes();
        }
        let _ = self.mounts.kill();
        let _ = self.mounts.wait();
    }
}

/// Removes all `WEFT_` variables from the environment of a command.
fn clean(mut command: Command) -> Command {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("WEFT_") {
            command.env_remove(name);
        }
    }
    command
}
