//! Hosts on this machine, each with a real Docker engine and a `weft` daemon. Each host has its own network namespace and
//! mount namespace; a bridge connects them.
//!
//! The machine's own Docker engine is not affected: all paths are in a temporary directory. For the fixed path
//! `/run/docker`, where an engine searches for plugins, the mount namespace has its own directory.
//!
//! The hosts have the root file system of the machine and its engine, or that in the directory `WEFT_ENGINE_ROOT`.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{Child, Command},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;
use tokio::net::UdpSocket;
use weft::{api::client::Client, core::model::NetworkId, plugin};

use super::{
    command::{Ran, run},
    host_mounts::keep_mounts,
    host_processes::{ended, is_running, logged_to, processes_in, stop},
    image::{IMAGE, busybox, image},
    namespace::Namespace,
    refusing::Refusing,
    underlay::udp_in,
    until::{Seen, until, until_within},
};

/// Number of log lines that are shown when a test fails.
const TAIL: usize = 40;
/// Time limit for a response of a daemon.
const DAEMON_MAX: Duration = Duration::from_secs(20);
/// Time limit for a response of an engine: when fifty containers start at once, the last one waits for all others.
const ANSWERED_WITHIN: Duration = Duration::from_mins(5);
/// Time limit for the start of an engine. After a power failure it removes the endpoints of its containers one by one, with
/// several disk syncs each.
const STARTED_WITHIN: Duration = Duration::from_mins(3);
/// The default gateway of the hosts. It exists only after [`Engines::gateway_socket`].
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);
/// The files of a host that a reboot removes: those in `/run`.
const VOLATILE: [&str; 9] = [
    "plugins",
    "run",
    "containerd",
    "rundocker",
    "exec",
    "netns",
    "sandboxes",
    "weft.sock",
    "weft.sock.lock",
];
/// Replaces the machine's boot id in the mount namespace of a host.
const NEW_BOOT_ID: &str = "cat /proc/sys/kernel/random/uuid >run/boot_id
    mount --bind run/boot_id /proc/sys/kernel/random/boot_id";

/// Hosts with Docker engines. A successful test calls [`Self::end`]; otherwise the logs are printed on drop.
#[derive(Debug)]
pub struct Engines {
    hosts: Vec<EngineHost>,
    /// The network namespace of the bridge that connects them.
    underlay: Namespace,
    place: TempDir,
    content: bool,
}

/// One host.
#[derive(Debug)]
pub struct EngineHost {
    name: String,
    number: u8,
    address: String,
    /// The DNS server to which the daemon forwards queries, or its own address if there is none.
    upstream: String,
    namespace: Namespace,
    program: PathBuf,
    directory: PathBuf,
    /// This process keeps the host's mount namespace alive while its engine is stopped.
    mounts: Child,
    engine: Option<Child>,
    weft: Option<Child>,
    client: Client,
}

impl Engines {
    /// Returns whether this machine can start Docker engines; if not, prints the reason to standard error.
    ///
    /// With `WEFT_REQUIRE_DOCKER=1` it returns an error instead of `false`.
    #[expect(clippy::print_stderr, reason = "a skipped test prints the reason")]
    pub fn can_be() -> anyhow::Result<bool> {
        let Err(missing) = check() else {
            return Ok(true);
        };
        if std::env::var_os("WEFT_REQUIRE_DOCKER").is_some_and(|value| value == "1") {
            return Err(
                missing.context("WEFT_REQUIRE_DOCKER=1, but no Docker engine can be started")
            );
        }
        eprintln!("skipped: cannot start a Docker engine: {missing:#}");
        Ok(false)
    }

    /// Starts the given number of hosts, each with an engine and the test image, without Weft daemons.
    pub async fn start(program: &str, count: u8) -> anyhow::Result<Self> {
        // The path of a unix socket is limited to 107 bytes, so the names are short.
        let place = tempfile::Builder::new().prefix("wd").tempdir()?;
        let underlay = Namespace::make("u").await?;
        underlay.ip("link add name shared type bridge").await?;
        underlay.ip("link set shared up").await?;
        let mut engines = Self {
            hosts: Vec::new(),
            underlay,
            place,
            content: false,
        };
        let image = image(engines.place.path()).await?;
        for number in 1..=count {
            let host = EngineHost::make(program, number, &engines).await?;
            engines.hosts.push(host);
        }
        for host in &mut engines.hosts {
            host.start_engine()?;
        }
        for host in &engines.hosts {
            host.until_engine().await?;
            let image = image.to_string_lossy();
            host.docker(&["import", &image, IMAGE]).await?.done()?;
        }
        Ok(engines)
    }

    /// Starts all daemons. The first one initialises the cluster and the others join it. Returns when all are ready.
    pub async fn start_weft(&mut self) -> anyhow::Result<()> {
        for at in 0..self.hosts.len() {
            self.enter(at).await?;
        }
        Ok(())
    }

    /// Starts the daemon of a new host: the first host initialises the cluster, the others join it. Returns when it is
    /// ready.
    pub async fn enter(&mut self, at: usize) -> anyhow::Result<()> {
        let token = self.place.path().join("token");
        let token = token.to_string_lossy();
        let seed = format!("{}:9338", self.hosts[0].address);
        let entrance: &[&str] = match at {
            0 => &["--init"],
            _ => &["--join", &seed],
        };
        let host = &mut self.hosts[at];
        host.start_weft(&[entrance, &["--token-file", &token]].concat())?;
        host.until_up().await
    }

    /// Disconnects a host from the others, as in a power failure.
    pub async fn cut(&self, at: usize) -> anyhow::Result<()> {
        let port = format!("link set v{} down", at + 1);
        self.underlay.ip(&port).await
    }

    /// Connects a host again.
    pub async fn heal(&self, at: usize) -> anyhow::Result<()> {
        let port = format!("link set v{} up", at + 1);
        self.underlay.ip(&port).await
    }

    /// Opens a UDP socket on the hosts' default gateway. The daemons that start later use it as their only upstream DNS
    /// server.
    pub async fn gateway_socket(&mut self, port: u16) -> anyhow::Result<UdpSocket> {
        let address = format!("address replace {GATEWAY}/24 dev shared");
        self.underlay.ip(&address).await?;
        for host in &mut self.hosts {
            host.upstream = format!("{GATEWAY}:{port}");
        }
        let namespace = format!("/run/netns/{}", self.underlay.name);
        udp_in(namespace.into(), SocketAddr::from((GATEWAY, port)))
    }

    /// Switches a host off, as in a power failure: ends all its processes, and removes its links, namespaces and the files in
    /// `/run`. Then connects it to the others again, with a new boot id, and without an engine and a daemon.
    pub async fn reboot(&mut self, at: usize) -> anyhow::Result<()> {
        let host = &mut self.hosts[at];
        host.end_processes().await?;
        for name in VOLATILE {
            let path = host.directory.join(name);
            match path.is_dir() {
                true => fs::remove_dir_all(&path),
                false => fs::remove_file(&path).or(Ok(())),
            }
            .with_context(|| format!("cannot remove {}", path.display()))?;
        }
        host.namespace = connect(&self.underlay, host.number, &host.address).await?;
        host.mounts = keep_mounts(&host.namespace, &host.directory, &host.program)?;
        host.shell(NEW_BOOT_ID, &[]).await.map(drop)
    }

    /// Returns the hosts.
    pub fn hosts(&self) -> &[EngineHost] {
        &self.hosts
    }

    /// Returns a host for changes.
    pub fn host(&mut self, at: usize) -> &mut EngineHost {
        &mut self.hosts[at]
    }

    /// Stops everything, and checks that no daemon has logged a panic or an error.
    pub fn end(mut self) -> anyhow::Result<()> {
        let engines = self.hosts.iter_mut();
        stop(engines.map(|host| (&mut host.engine, format!("{}'s engine", host.name))))?;
        let daemons = self.hosts.iter_mut();
        stop(daemons.map(|host| (&mut host.weft, host.name.clone())))?;
        for host in &self.hosts {
            let logged = host.logged();
            let never = |line: &&str| ["panicked at", "ERROR"].iter().any(|it| line.contains(it));
            if let Some(line) = logged.lines().find(never) {
                bail!("{} logged: {line}", host.name);
            }
        }
        self.content = true;
        Ok(())
    }
}

impl Drop for Engines {
    #[expect(
        clippy::print_stderr,
        reason = "the test harness prints it when a test fails"
    )]
    fn drop(&mut self) {
        if !self.content {
            for host in &self.hosts {
                eprintln!("{}", tail(&host.name, &host.logged()));
                let engine = fs::read_to_string(host.directory.join("engine.log"));
                let engine = engine.unwrap_or_default();
                eprintln!("{}", tail(&format!("{}'s engine", host.name), &engine));
            }
        }
    }
}

impl EngineHost {
    async fn make(program: &str, number: u8, engines: &Engines) -> anyhow::Result<Self> {
        let name = format!("h{number}");
        let directory = engines.place.path().join(&name);
        let address = format!("10.77.0.{number}");
        let namespace = connect(&engines.underlay, number, &address).await?;
        let host = Self {
            name,
            number,
            upstream: format!("{address}:53"),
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

    /// Writes the engine's configuration. Containers without `--dns` use the daemon's DNS server, which listens on the
    /// host's address.
    fn configure_engine(&self, live_restore: bool) -> anyhow::Result<()> {
        let text = format!(
            "{{\"dns\": [\"{}\"], \"live-restore\": {live_restore}}}",
            self.address
        );
        Ok(fs::write(self.directory.join("daemon.json"), text)?)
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
            Ok(Seen::when(text.done()?.trim() == wanted, || {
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
        let namespace = format!("/run/netns/{}", self.namespace.name);
        udp_in(namespace.into(), address)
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
    pub fn refuse_engine(&self) -> anyhow::Result<Refusing> {
        Refusing::at(self.directory.join("plugins/weft.sock"))
    }

    /// Runs `docker` with the host's engine.
    pub async fn docker(&self, args: &[&str]) -> anyhow::Result<Ran> {
        let mut command = Command::new("docker");
        command.args(["-H", &self.engine_socket()]).args(args);
        run(command.into(), b"").await
    }

    /// Runs a `weft` command with the host's daemon.
    pub async fn weft(&self, args: &[&str]) -> anyhow::Result<Ran> {
        let mut command = Command::new(&self.program);
        command.arg("--socket").arg(self.client.socket()).args(args);
        run(command.into(), b"").await
    }

    /// Runs a command in the host's network namespace.
    pub async fn command(&self, words: &[&str]) -> anyhow::Result<Ran> {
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
             ln -s {} {at}/bin/weft",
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
        command.args(["up", "--dataplane", "kernel", "--name", &self.name]);
        command.arg("--listen");
        command.arg(format!("{}:9338", self.address));
        let dns = format!("{}:53", self.address);
        command.args(["--dns", &dns]);
        // The hosts cannot reach any other DNS server. With its own address as upstream, the daemon detects that there is
        // none and responds immediately. With the machine's resolvers, each query would wait for a timeout.
        command.args(["--dns-upstream", &self.upstream]);
        for (option, path) in [
            ("--data-dir", "weft"),
            ("--socket", "weft.sock"),
            ("--docker-plugin", "plugins/weft.sock"),
            ("--docker-engine", "run/docker.sock"),
        ] {
            command.arg(option).arg(self.directory.join(path));
        }
        command.args(more);
        self.weft = Some(logged_to(command, &self.directory.join("weft.log"))?);
        Ok(())
    }

    /// Waits until the daemon is ready.
    pub async fn until_up(&mut self) -> anyhow::Result<()> {
        until("the daemon is up", async || {
            if let Some(status) = ended(&mut self.weft)? {
                return Ok(Seen::Good(Err(status)));
            }
            let ready = self.client.status().await?.ready;
            Ok(match ready {
                true => Seen::Good(Ok(())),
                false => Seen::NotYet("the daemon is not ready".to_owned()),
            })
        })
        .await?
        .map_err(|status| anyhow::anyhow!("{} terminated unexpectedly: {status}", self.name))
    }

    /// Waits until the daemon exits by itself, and returns whether its exit code was 0.
    pub async fn until_weft_ended(&mut self) -> anyhow::Result<bool> {
        until("the daemon has ended", async || {
            Ok(match ended(&mut self.weft)? {
                Some(status) => Seen::Good(status.success()),
                None => Seen::NotYet("it is still running".to_owned()),
            })
        })
        .await
    }

    /// Kills the daemon (SIGKILL), as in a power failure.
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
            Ok(Seen::when(version.done().is_ok(), || version.stderr))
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

    /// Kills all processes of the host, also those of its containers.
    async fn end_processes(&mut self) -> anyhow::Result<()> {
        let namespace = fs::read_link(format!("/proc/{}/ns/mnt", self.mounts.id()))?;
        let ended = processes_in(&namespace)?;
        for pid in &ended {
            // It may have exited meanwhile.
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        for mut child in [self.weft.take(), self.engine.take()].into_iter().flatten() {
            child.wait()?;
        }
        self.mounts.wait()?;
        until("all processes of the host have ended", async || {
            let mut left = ended.iter().filter(|pid| is_running(**pid));
            let left = left.next().copied();
            Ok(Seen::when(left.is_none(), || format!("{left:?}")))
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

/// Creates the network namespace of a host, and connects it to the other hosts.
async fn connect(underlay: &Namespace, number: u8, address: &str) -> anyhow::Result<Namespace> {
    // After a reboot, the kernel removes the old link with its namespace, but only some time later.
    let _ = underlay.ip(&format!("link delete v{number}")).await;
    let namespace = Namespace::make(&number.to_string()).await?;
    let inside = &namespace.name;
    // A host keeps its MAC address over a reboot.
    let mac = format!("02:77:00:00:00:{number:02x}");
    let peer = format!("peer name eth0 address {mac} netns {inside}");
    let wire = format!("link add v{number} type veth {peer}");
    underlay.ip(&wire).await?;
    let up = format!("link set v{number} master shared up");
    underlay.ip(&up).await?;
    for words in [
        "link set lo up".to_owned(),
        format!("addr add {address}/24 dev eth0"),
        "link set eth0 up".to_owned(),
        // By default the gateway does not exist, but containers need a default route.
        format!("route add default via {GATEWAY}"),
    ] {
        namespace.ip(&words).await?;
    }
    Ok(namespace)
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

impl Drop for EngineHost {
    fn drop(&mut self) {
        // Errors of the cleanup are ignored: the failure of the test is more important.
        let _ = self.remove_containers();
        let _ = self.stop_engine();
        let _ = self.stop_weft();
        let _ = self.mounts.kill();
        let _ = self.mounts.wait();
    }
}

fn check() -> anyhow::Result<()> {
    let is_root = fs::metadata("/proc/self")?.uid() == 0;
    ensure!(is_root, "network namespaces need root");
    for program in ["dockerd", "docker", "nsenter", "unshare", "ip", "tar"] {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut places = std::env::split_paths(&path);
        ensure!(
            places.any(|place| place.join(program).exists()),
            "{program} is not installed"
        );
    }
    busybox().map(drop)
}

fn tail(name: &str, logged: &str) -> String {
    let lines: Vec<&str> = logged.lines().collect();
    let last = lines[lines.len().saturating_sub(TAIL)..].join("\n");
    format!("--- {name} ---\n{last}\n")
}
