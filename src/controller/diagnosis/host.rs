//! Gathers the facts of this host. It needs no daemon.

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::sys::{
    resource::{Resource, getrlimit},
    statvfs::{FsFlags, statvfs},
};
use tokio::task::spawn_blocking;
use weft_core::{
    diagnosis::{
        Check, Diagnosis,
        firewall::IncomingPacket,
        host::{DiskFacts, HostFacts, LimitedTable, TableUsage},
    },
    model::{Family, Port, PortProtocol},
};
use weft_dataplane::{Inspector, WIREGUARD_INTERFACE};
use weft_transport::clock;

use super::firewall::{self, FirewallError};

/// Time limit of `weft doctor` for the rules of the firewall: half of the time for which a client waits for its daemon.
const DOCTOR_LIMIT: Duration = Duration::from_secs(15);

/// What the checks of a host are for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HostCheckPurpose {
    /// A status or a trace, which skips a firewall that is slow to list.
    Status,
    /// `weft doctor`, which waits for the firewall, and has a problem if a fault of the host hides the rules.
    Doctor,
}

/// What a node needs from its host.
#[doc(hidden)]
pub struct HostSetup {
    /// Its advertised address, if known.
    pub address: Option<IpAddr>,
    /// The port of gossip and streams.
    pub port: u16,
    /// The addresses of other nodes.
    pub peers: Vec<IpAddr>,
    /// The UDP ports of VXLAN and WireGuard on the underlay, and those of VXLAN inside WireGuard.
    pub tunnel_ports: BTreeSet<u16>,
    pub encrypted_ports: BTreeSet<u16>,
    /// The data directory, or a file in it.
    pub data: PathBuf,
}

/// Runs the checks of the host for `weft doctor`.
pub async fn check_host(setup: &HostSetup) -> Diagnosis {
    check_host_for(HostCheckPurpose::Doctor, setup).await
}

pub(super) async fn check_host_for(purpose: HostCheckPurpose, setup: &HostSetup) -> Diagnosis {
    let mut diagnosis = Diagnosis::default();
    match gather(purpose, setup, &mut diagnosis).await {
        Ok(facts) => diagnosis.findings.extend(facts.findings()),
        Err(error) => {
            for check in [Check::Firewall, Check::RpFilter, Check::Limits, Check::Disk] {
                diagnosis.skip(check, error.to_string());
            }
        }
    }
    if clock::wall() < clock::EARLIEST {
        let behind = Check::Clock.problem("the clock of this host shows a time before 2026");
        diagnosis
            .findings
            .push(behind.fixed_by(super::membership::SET_CLOCK));
    }
    diagnosis
}

async fn gather(
    purpose: HostCheckPurpose,
    setup: &HostSetup,
    diagnosis: &mut Diagnosis,
) -> io::Result<HostFacts> {
    let inspector = Inspector::open(None).await?;
    let underlay = match setup.address {
        Some(own) => inspector.underlay(own, &setup.peers).await?,
        None => None,
    };
    let packets = setup.packets(underlay.as_ref().map(|it| &it.interface));
    let mut families = Vec::from(Family::BOTH);
    families.retain(|family| packets.iter().any(|it| it.family == *family));
    let limit = match purpose {
        HostCheckPurpose::Status => firewall::BRIEF_LIMIT,
        HostCheckPurpose::Doctor => DOCTOR_LIMIT,
    };
    let (firewall, unread) = firewall::read(&inspector, &families, limit).await;
    if let Some(error) = unread {
        let is_fault = matches!(error, FirewallError::TimedOut(_) | FirewallError::Chains(_));
        if is_fault && purpose == HostCheckPurpose::Doctor {
            let text = format!(
                "the firewall cannot be checked: {error}; check the load of this host, and whether `nft list ruleset` works"
            );
            diagnosis.findings.push(Check::Firewall.problem(text));
        }
        diagnosis.skip(Check::Firewall, error.to_string());
    }
    let data = setup.data.clone();
    let (disk, files) = spawn_blocking(move || (disk(&data), open_files())).await?;
    let mut tables = inspector.tables().await?;
    tables.extend(files);
    Ok(HostFacts {
        firewall,
        packets,
        own_port: setup.port,
        underlay,
        tables,
        disk,
    })
}

impl HostSetup {
    /// Returns the packets that other nodes send. `interface` has the address of this node.
    fn packets(&self, interface: Option<&String>) -> Vec<IncomingPacket> {
        let udp = |number: &u16| Port {
            protocol: PortProtocol::Udp,
            number: *number,
        };
        let tcp = Port {
            protocol: PortProtocol::Tcp,
            number: self.port,
        };
        // Nodes on one machine do not pass its firewall.
        if self.address.is_some_and(|it| it.is_loopback()) {
            return Vec::new();
        }
        let family = self.address.map_or(Family::V4, Family::of);
        let peers = self.peers.iter().filter(|it| Family::of(**it) == family);
        let mut sources: Vec<_> = peers.copied().map(Some).collect();
        sources.resize(sources.len().max(1), None);
        let ports = [&self.port].into_iter().chain(&self.tunnel_ports).map(udp);
        let on_underlay = ports.chain([tcp]).flat_map(|port| {
            sources.iter().map(move |source| IncomingPacket {
                port,
                family,
                interface: interface.cloned(),
                source: *source,
                destination: self.address.filter(|_| interface.is_some()),
            })
        });
        let in_wireguard = self.encrypted_ports.iter().map(|port| IncomingPacket {
            port: udp(port),
            family: Family::V6,
            interface: Some(WIREGUARD_INTERFACE.to_owned()),
            source: None,
            destination: None,
        });
        on_underlay.chain(in_wireguard).collect()
    }
}

fn disk(data: &Path) -> Option<DiskFacts> {
    let directory = data.ancestors().find(|it| it.is_dir())?;
    let found = statvfs(directory).ok()?;
    Some(DiskFacts {
        directory: directory.display().to_string(),
        free: found
            .blocks_available()
            .saturating_mul(found.fragment_size()),
        is_read_only: found.flags().contains(FsFlags::ST_RDONLY),
    })
}

fn open_files() -> Option<TableUsage> {
    Some(TableUsage {
        table: LimitedTable::Files {
            process: std::process::id(),
        },
        used: std::fs::read_dir("/proc/self/fd").ok()?.count() as u64,
        limit: getrlimit(Resource::RLIMIT_NOFILE).ok()?.0,
    })
}
