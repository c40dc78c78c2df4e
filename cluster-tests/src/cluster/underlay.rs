//! Hosts and sandboxes on this machine: network namespaces, with a bridge or with routers between the hosts.
//!
//! Needs root, `ip` and `nsenter`. A thread enters a namespace only to open a socket, which then stays in it.

use std::{
    fs::File,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    process::{Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context, ensure};
use nix::{
    sched::{CloneFlags, setns},
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use tokio::net::UdpSocket;

use super::{Site, SiteNetwork};

/// Number of namespaces that this process has created.
static MADE: AtomicU32 = AtomicU32::new(0);

/// A network namespace that is removed on drop.
#[derive(Debug)]
pub struct Namespace {
    pub(super) name: String,
}

impl Namespace {
    /// Creates a namespace and enables its loopback interface.
    pub fn create() -> anyhow::Result<Self> {
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let name = format!("weft-{}-{number}", std::process::id());
        ip(&["netns", "add", &name])?;
        let made = Self { name };
        made.ip(&["link", "set", "lo", "up"])?;
        Ok(made)
    }

    /// Returns the path of the namespace.
    pub fn path(&self) -> PathBuf {
        PathBuf::from("/run/netns").join(&self.name)
    }

    /// Runs `ip` in the namespace.
    pub fn ip(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut all = vec!["-n", &self.name];
        all.extend(arguments);
        ip(&all)
    }

    /// As [`Self::ip`], with arguments that are separated by spaces.
    pub(super) fn ip_line(&self, words: &str) -> anyhow::Result<()> {
        self.ip(&Vec::from_iter(words.split(' '))).map(drop)
    }

    /// Returns a command prefix that runs its arguments in the namespace. `ip netns exec` would hide the cgroups.
    pub(super) fn enter(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.path().display()));
        command
    }

    /// Runs a shell script in the namespace, up to its first error.
    pub fn shell(&self, script: &str) -> anyhow::Result<String> {
        inside(&self.path(), &["sh", "-ec", script])
    }

    /// Kills the processes in the namespace.
    pub(super) fn kill_processes(&self) -> anyhow::Result<()> {
        for pid in ip(&["netns", "pids", &self.name])?.lines() {
            // It may have exited meanwhile.
            let _ = kill(Pid::from_raw(pid.parse()?), Signal::SIGKILL);
        }
        Ok(())
    }

    /// Opens a UDP socket in the namespace.
    pub fn udp(&self, address: IpAddr) -> anyhow::Result<UdpSocket> {
        udp_in(self.path(), SocketAddr::new(address, 0))
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // If this fails, the name identifies the remaining namespace.
        let _ = ip(&["netns", "del", &self.name]);
    }
}

/// Hosts that are connected over IPv4 or IPv6.
#[derive(Debug)]
pub struct Underlay {
    hosts: Vec<Namespace>,
    bridge: Namespace,
    is_v6: bool,
    sites: Vec<SiteNetwork>,
    /// The index of each host's site, and the host's address there. Empty if the hosts are on the bridge.
    places: Vec<(usize, IpAddr)>,
}

impl Underlay {
    /// Creates hosts that are connected over IPv4.
    pub fn create(count: u8) -> anyhow::Result<Self> {
        Self::join(count, false)
    }

    /// As [`Self::create`], over IPv6.
    pub fn create_v6(count: u8) -> anyhow::Result<Self> {
        Self::join(count, true)
    }

    /// Creates the hosts of these sites, in their order. The bridge connects the providers of the sites.
    pub fn with_sites(sites: &[Site]) -> anyhow::Result<Self> {
        let is_v6 = sites.iter().any(Site::is_v6);
        ensure!(
            sites.iter().all(|site| site.is_v6() == is_v6),
            "the sites have different address families"
        );
        let mut underlay = Self::join(sites.len().try_into()?, is_v6)?;
        let addresses: Vec<IpAddr> = (0..sites.len()).map(|at| underlay.address(at)).collect();
        let providers = std::mem::take(&mut underlay.hosts);
        for ((number, site), provider) in (0..).zip(sites).zip(providers) {
            let (network, hosts) = SiteNetwork::create(site, number, provider, &addresses)?;
            underlay.sites.push(network);
            for (host, address) in hosts {
                underlay.hosts.push(host);
                underlay.places.push((number.into(), address));
            }
        }
        Ok(underlay)
    }

    fn join(count: u8, is_v6: bool) -> anyhow::Result<Self> {
        ensure!(geteuid().is_root(), "network namespaces need root");
        let bridge = Namespace::create()?;
        bridge.ip(&["link", "add", "br0", "type", "bridge"])?;
        bridge.ip(&["link", "set", "br0", "up"])?;
        let mut hosts = Vec::new();
        for number in 0..count {
            let host = Namespace::create()?;
            let port = format!("p{number}");
            let pair = ["link", "add", &port, "type", "veth", "peer", "name", "u0"];
            bridge.ip(&[&pair[..], &["netns", &host.name]].concat())?;
            bridge.ip(&["link", "set", &port, "master", "br0", "up"])?;
            let own = address(number, is_v6);
            let length = if is_v6 { 64 } else { 24 };
            let own = format!("{own}/{length}");
            let add = ["address", "add", &own, "dev", "u0"];
            // The address is unique, so duplicate address detection is not needed.
            let at_once: &[&str] = if is_v6 { &["nodad"] } else { &[] };
            host.ip(&[&add[..], at_once].concat())?;
            host.ip(&["link", "set", "u0", "up"])?;
            hosts.push(host);
        }
        Ok(Self {
            hosts,
            bridge,
            is_v6,
            sites: Vec::new(),
            places: Vec::new(),
        })
    }

    /// Disconnects a host's network cable or connects it again; its interface detects the change.
    pub fn plug(&self, host: usize, is_in: bool) -> anyhow::Result<()> {
        let (port, state) = (format!("p{host}"), if is_in { "up" } else { "down" });
        self.bridge.ip(&["link", "set", &port, state])?;
        Ok(())
    }

    /// Returns the namespace with the bridge between the hosts. The port of each is `p` and its number.
    pub fn switch(&self) -> &Namespace {
        &self.bridge
    }

    /// Returns a host.
    pub fn host(&self, at: usize) -> &Namespace {
        &self.hosts[at]
    }

    /// Returns the site of a host, if there are sites.
    pub fn site(&self, host: usize) -> Option<&SiteNetwork> {
        self.places.get(host).map(|(site, _)| &self.sites[*site])
    }

    /// Returns the public address of a host, if the other host is in another site.
    pub(super) fn remote_address(&self, host: usize, other: usize) -> Option<IpAddr> {
        let (site, _) = self.places.get(host)?;
        let (other_site, _) = self.places.get(other)?;
        (site != other_site).then(|| self.public_address(host))
    }

    /// Returns the address at which other sites call a host.
    pub fn public_address(&self, host: usize) -> IpAddr {
        let Some((site, _)) = self.places.get(host) else {
            return self.address(host);
        };
        let place = self.places[..=host]
            .iter()
            .filter(|(other, _)| other == site)
            .count();
        self.sites[*site]
            .public_address_of(place.try_into().expect("there are fewer than 256 hosts"))
    }

    /// Makes all hosts send their packets one by one, as on a wire. A batch of segments can pass a link whose MTU is too small.
    pub fn disable_segmentation_offload(&self) -> anyhow::Result<()> {
        for host in &self.hosts {
            host.shell("ip link set u0 gso_max_segs 1")?;
        }
        Ok(())
    }

    /// Returns a host's address.
    pub fn address(&self, at: usize) -> IpAddr {
        if let Some((_, address)) = self.places.get(at) {
            return *address;
        }
        address(
            u8::try_from(at).expect("there are fewer than 256 hosts"),
            self.is_v6,
        )
    }
}

fn address(number: u8, is_v6: bool) -> IpAddr {
    match is_v6 {
        true => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(number) + 1).into(),
        false => Ipv4Addr::new(192, 0, 2, number + 1).into(),
    }
}

/// Opens a UDP socket in the namespace with this path.
pub fn udp_in(namespace: PathBuf, address: SocketAddr) -> anyhow::Result<UdpSocket> {
    let socket = open_in(namespace, move || std::net::UdpSocket::bind(address))?;
    socket.set_nonblocking(true)?;
    Ok(UdpSocket::from_std(socket)?)
}

/// Opens sockets in the namespace with this path.
pub fn open_in<T: Send + 'static>(
    namespace: PathBuf,
    open: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let opened = std::thread::spawn(move || {
        setns(File::open(namespace)?, CloneFlags::CLONE_NEWNET)?;
        anyhow::Ok(open()?)
    });
    opened.join().ok().context("a thread panicked")?
}

/// Runs a command in the namespace with this path.
pub fn inside(namespace: &std::path::Path, line: &[&str]) -> anyhow::Result<String> {
    let at = format!("--net={}", namespace.display());
    program("nsenter", &[&[at.as_str()], line].concat())
}

fn ip(arguments: &[&str]) -> anyhow::Result<String> {
    program("ip", arguments)
}

fn program(name: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(name);
    command.args(arguments).stdin(Stdio::null());
    let output = command
        .output()
        .with_context(|| format!("cannot run {name}"))?;
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), "{name} {arguments:?}: {printed}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
