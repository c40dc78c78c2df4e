//! Hosts on this machine, each with a real Docker engine and a `weft` daemon. Each host has its own network namespace and
//! mount namespace; a bridge connects them.
//!
//! The machine's own Docker engine is not affected: all paths are in a temporary directory. For the fixed path
//! `/run/docker`, where an engine searches for plugins, the mount namespace has its own directory.
//!
//! The hosts have the root file system of the machine and its engine, or that in the directory `WEFT_ENGINE_ROOT`.

mod commands;
mod host;
mod podman;
mod public_dns;

use std::{
    fs, net::Ipv4Addr, os::unix::fs::MetadataExt, path::PathBuf, process::Child, time::Duration,
};

use anyhow::{Context, bail, ensure};
use tempfile::TempDir;
use weft::api::client::Client;

pub use self::public_dns::PublicDns;
use super::{
    Namespace,
    host_mounts::keep_mounts,
    host_processes::stop,
    image::{IMAGE, busybox, image},
    node,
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
/// The default gateway of the hosts. It exists only after [`PublicDns::start`].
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
    /// Whether the daemon has the setting `dns`, and the engine uses that server.
    has_dns_server: bool,
    /// The seeds, if the cluster is formed from a secret.
    seeds: Option<String>,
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
    /// Starts the given number of hosts, each with an engine and the test image, without Weft daemons. Neither has a DNS setting.
    pub async fn start(program: &str, count: u8) -> anyhow::Result<Self> {
        Self::start_hosts(program, count, false).await
    }

    /// As [`Self::start`], with the settings of `weft docker setup`: each engine uses a DNS server on its host's address.
    pub async fn start_with_dns_servers(program: &str, count: u8) -> anyhow::Result<Self> {
        Self::start_hosts(program, count, true).await
    }

    async fn start_hosts(program: &str, count: u8, has_dns_server: bool) -> anyhow::Result<Self> {
        check().context("cannot start a Docker engine")?;
        // The path of a unix socket is limited to 107 bytes, so the names are short.
        let place = tempfile::Builder::new().prefix("wd").tempdir()?;
        let underlay = Namespace::create()?;
        underlay.ip_line("link add name shared type bridge")?;
        underlay.ip_line("link set shared up")?;
        let mut engines = Self {
            hosts: Vec::new(),
            underlay,
            place,
            content: false,
        };
        let image = image(engines.place.path()).await?;
        for number in 1..=count {
            let host = EngineHost::create(program, number, &engines, has_dns_server)?;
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

    /// As [`Self::start_weft`], with the same secret and seeds on all hosts.
    pub async fn start_weft_with_secret(&mut self) -> anyhow::Result<()> {
        let seeds = Vec::from_iter(self.hosts.iter().map(EngineHost::address)).join(",");
        for host in &mut self.hosts {
            host.seeds = Some(seeds.clone());
            host.start_weft(&[])?;
        }
        for host in &mut self.hosts {
            host.until_up().await?;
        }
        self.hosts[0]
            .client
            .start_allocator(&Default::default())
            .await?;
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
    pub fn cut(&self, at: usize) -> anyhow::Result<()> {
        let port = format!("link set v{} down", at + 1);
        self.underlay.ip_line(&port)
    }

    /// Connects a host again.
    pub fn heal(&self, at: usize) -> anyhow::Result<()> {
        let port = format!("link set v{} up", at + 1);
        self.underlay.ip_line(&port)
    }

    /// Switches a host off, as in a power failure: ends all its processes, and removes its links, namespaces and the files in
    /// `/run`. Then connects it to the others again, with a new boot id, and without an engine and a daemon.
    pub async fn reboot(&mut self, at: usize) -> anyhow::Result<()> {
        let host = &mut self.hosts[at];
        host.end_processes().await?;
        let of_engine = VOLATILE.map(|name| host.directory.join(name));
        for path in of_engine
            .into_iter()
            .chain(node::volatile_files(&host.directory))
        {
            match path.is_dir() {
                true => fs::remove_dir_all(&path),
                false => fs::remove_file(&path).or(Ok(())),
            }
            .with_context(|| format!("cannot remove {}", path.display()))?;
        }
        host.namespace = connect(&self.underlay, host.number, &host.address)?;
        host.mounts = keep_mounts(&host.namespace, &host.directory, &host.program)?;
        host.shell(NEW_BOOT_ID, &[]).await.map(drop)
    }

    /// Returns the network namespace of the hosts' gateway. It has an address after [`PublicDns::start`].
    pub fn outside(&self) -> PathBuf {
        format!("/run/netns/{}", self.underlay.name).into()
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

/// Creates the network namespace of a host, and connects it to the other hosts.
fn connect(underlay: &Namespace, number: u8, address: &str) -> anyhow::Result<Namespace> {
    // After a reboot, the kernel removes the old link with its namespace, but only some time later.
    let _ = underlay.ip_line(&format!("link delete v{number}"));
    let namespace = Namespace::create()?;
    let inside = &namespace.name;
    // A host keeps its MAC address over a reboot.
    let mac = format!("02:77:00:00:00:{number:02x}");
    let peer = format!("peer name eth0 address {mac} netns {inside}");
    let wire = format!("link add v{number} type veth {peer}");
    underlay.ip_line(&wire)?;
    let up = format!("link set v{number} master shared up");
    underlay.ip_line(&up)?;
    for words in [
        format!("addr add {address}/24 dev eth0"),
        "link set eth0 up".to_owned(),
        // By default the gateway does not exist, but containers need a default route.
        format!("route add default via {GATEWAY}"),
    ] {
        namespace.ip_line(&words)?;
    }
    Ok(namespace)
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
