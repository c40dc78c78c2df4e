//! Which senders the server on the host's address answers, and which of them get names. It is no open resolver (RFC 5358).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    iter::successors,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::PoisonError,
    time::Duration,
};

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing_mutex::stdsync::Mutex;
use weft_core::{
    model::{NodeId, Prefix},
    overlay::WIREGUARD_PREFIX,
    tables::{HOST_ADDRESSES, REMOVED},
};
use weft_transport::{Handle, Stopped, host_address::source_towards};

use super::upstream::is_local;

/// The directory of the interfaces in sysfs.
const INTERFACES: &str = "/sys/class/net";
/// Time for which the interface of one of the host's addresses is cached.
const CACHED_FOR: Duration = Duration::from_secs(10);
/// Time for which the route to a sender is cached, and the limit of such senders. At the limit, the cache is emptied.
const ROUTES_CACHED_FOR: Duration = Duration::from_secs(1);
const ROUTES_MAX: usize = 1_024;
/// Minimum time between two updates of the members' addresses, so that a change costs little in a large cluster.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of a sender that is in no network of Weft.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SenderKind {
    /// It gets no answers.
    Foreign,
    /// The host, or a machine that is no member and has a private or an allowed address.
    Machine,
    /// Its address does not show whether it is a container: another member masquerades its own, and each has a link-local address.
    /// Or it is a virtual machine with unknown networks.
    Unidentified,
    /// A container on a bridge of the Docker engine.
    EngineContainer,
    /// A container on a bridge of another runtime.
    OtherContainer,
}

/// The rules for senders.
#[derive(Default)]
pub(super) struct Access {
    allowed: Vec<IpNet>,
    /// The advertised addresses of the members.
    members: watch::Sender<BTreeSet<IpAddr>>,
    /// All addresses of their hosts and guests.
    hosts: watch::Sender<HostAddresses>,
    /// For recent senders, the kind that follows from the route to them, and until when that is valid.
    routes: Mutex<BTreeMap<IpAddr, (Option<SenderKind>, Instant)>>,
    /// For the host's addresses, the kind of container behind their interface, and until when that is valid.
    bridges: Mutex<BTreeMap<IpAddr, (Option<SenderKind>, Instant)>>,
}

/// The addresses of the members' hosts and guests. Several hosts can have the same one.
#[derive(Default)]
struct HostAddresses {
    by_node: BTreeMap<NodeId, Vec<Prefix>>,
    by_address: BTreeSet<(Prefix, NodeId)>,
}

impl HostAddresses {
    fn set(&mut self, node: NodeId, addresses: Vec<Prefix>) {
        for former in self.by_node.remove(&node).unwrap_or_default() {
            self.by_address.remove(&(former, node));
        }
        if !addresses.is_empty() {
            let pairs = addresses.iter().map(|address| (*address, node));
            self.by_address.extend(pairs);
            self.by_node.insert(node, addresses);
        }
    }

    fn contains(&self, address: IpAddr) -> bool {
        let mut covering = successors(Some(IpNet::from(address)), IpNet::supernet).map(Prefix);
        covering.any(|prefix| {
            let next = self.by_address.range((prefix, NodeId(0))..).next();
            next.is_some_and(|(found, _)| *found == prefix)
        })
    }
}

impl Access {
    pub(super) fn new(allowed: Vec<IpNet>) -> Self {
        Self {
            allowed,
            ..Self::default()
        }
    }

    pub(super) fn kind_of(&self, sender: IpAddr) -> SenderKind {
        if sender.is_loopback() {
            return SenderKind::Machine;
        }
        let by_route = self.kind_by_route(sender);
        if let Some(kind) = by_route.filter(|kind| *kind != SenderKind::Unidentified) {
            return kind;
        }
        let is_shared = match sender {
            IpAddr::V4(sender) => sender.is_link_local(),
            IpAddr::V6(sender) => {
                sender.is_unicast_link_local() || WIREGUARD_PREFIX.contains(&sender)
            }
        };
        if is_shared || self.members.borrow().contains(&sender) {
            SenderKind::Unidentified
        } else if self.allowed.iter().any(|prefix| prefix.contains(&sender)) {
            SenderKind::Machine
        } else if (by_route.is_some() && is_local(sender)) || self.hosts.borrow().contains(sender) {
            SenderKind::Unidentified
        } else if is_local(sender) {
            SenderKind::Machine
        } else {
            SenderKind::Foreign
        }
    }

    /// Recognises the host and its containers. Finding the route costs more than the rest of a query.
    fn kind_by_route(&self, sender: IpAddr) -> Option<SenderKind> {
        let now = Instant::now();
        // Each change is a single insert or remove.
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((kind, _)) = routes.get(&sender).filter(|(_, until)| *until > now) {
            return *kind;
        }
        let kind = match source_towards(sender) {
            Ok(own) if own == sender => Some(SenderKind::Machine),
            Ok(own) => self.bridge_with(own),
            Err(_no_route) => None,
        };
        if routes.len() >= ROUTES_MAX {
            routes.clear();
        }
        routes.insert(sender, (kind, now + ROUTES_CACHED_FOR));
        kind
    }

    /// Keeps the addresses of the members up to date until the node stops.
    pub(super) async fn follow_members(&self, handle: &Handle) -> Result<(), Stopped> {
        tokio::try_join!(self.follow_advertised(handle), self.follow_hosts(handle)).map(drop)
    }

    /// A member keeps its addresses while its entries are hidden, because its containers run while its daemon is away.
    async fn follow_hosts(&self, handle: &Handle) -> Result<(), Stopped> {
        let mut hosts = handle.watch_table(HOST_ADDRESSES);
        let mut removed = handle.watch_table(REMOVED);
        loop {
            let changes: Vec<(NodeId, Vec<Prefix>)> = tokio::select! {
                event = hosts.next() => {
                    event?.into_rows().into_iter().map(|row| (row.key, row.record)).collect()
                }
                event = removed.next() => {
                    event?.into_rows().into_iter().map(|row| (row.key, Vec::new())).collect()
                }
            };
            for (node, addresses) in changes {
                self.hosts.send_modify(|hosts| hosts.set(node, addresses));
            }
        }
    }

    async fn follow_advertised(&self, handle: &Handle) -> Result<(), Stopped> {
        // Also reports a member that is no longer listed.
        let mut changed = handle.transitions_changed();
        loop {
            let mut unlisted = BTreeSet::from_iter(self.hosts.borrow().by_node.keys().copied());
            let members = handle.member_states().await?;
            for member in &members {
                unlisted.remove(&member.identity.node);
            }
            for node in unlisted {
                self.hosts.send_modify(|hosts| hosts.set(node, Vec::new()));
            }
            let addresses = members
                .iter()
                .map(|member| member.identity.addr.ip().to_canonical());
            self.members.send_replace(addresses.collect());
            sleep(MEMBERS_INTERVAL).await;
            changed.changed().await.or(Err(Stopped))?;
        }
    }

    /// Returns the kind of the containers on the interface with this address of the host.
    fn bridge_with(&self, own: IpAddr) -> Option<SenderKind> {
        let now = Instant::now();
        // Each change is a single insert or remove.
        let mut bridges = self.bridges.lock().unwrap_or_else(PoisonError::into_inner);
        bridges.retain(|_, (_, until)| *until > now);
        let (kind, _) = bridges.entry(own).or_insert_with(|| {
            let kind = interface_with(own).and_then(|name| {
                let is_internal = || is_internal_bridge(&Path::new(INTERFACES).join(&name));
                containers_on(&name).or_else(|| is_internal().then_some(SenderKind::Unidentified))
            });
            (kind, now + CACHED_FOR)
        });
        *kind
    }
}

pub(super) fn interface_with(own: IpAddr) -> Option<String> {
    getifaddrs().ok()?.find_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
        let v6 = address.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip()));
        (v4.or(v6) == Some(own)).then_some(interface.interface_name)
    })
}

/// Recognises the bridges of runtimes by their default names. Other bridges may connect the host to its LAN.
fn containers_on(interface: &str) -> Option<SenderKind> {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let begins_with =
        |prefixes: &[&str]| prefixes.iter().any(|prefix| interface.starts_with(prefix));
    if interface.starts_with("docker") || interface.strip_prefix("br-").is_some_and(is_id) {
        Some(SenderKind::EngineContainer)
    } else if begins_with(&["podman", "cni", "nerdctl", "weft-uplink"]) {
        Some(SenderKind::OtherContainer)
    } else {
        begins_with(&["virbr", "lxcbr", "lxdbr", "incusbr"]).then_some(SenderKind::Unidentified)
    }
}

/// Returns whether the directory in sysfs is that of a bridge without a port that leads to a LAN: a device, a bond, a VLAN, or the
/// interface of a host that is a container itself.
fn is_internal_bridge(interface: &Path) -> bool {
    let names = |directory: PathBuf| {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned())
    };
    let leads_out = |port: String| {
        let mut files = names(interface.with_file_name(&port));
        port.starts_with("eth") || files.any(|file| file == "device" || file.starts_with("lower_"))
    };
    interface.join("brif").exists() && !names(interface.join("brif")).any(leads_out)
}

/// Returns whether an interface has the name of a bridge for containers or virtual machines.
pub fn has_guests(interface: &str) -> bool {
    containers_on(interface).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn public_sender_is_answered_only_if_it_is_a_member_or_allowed() {
        let access = Access::new(vec!["198.51.100.0/24".parse().unwrap()]);
        let member = "203.0.113.1".parse().unwrap();
        access.members.send_replace([member].into());
        let is_answered =
            |sender: &str| access.kind_of(sender.parse().unwrap()) != SenderKind::Foreign;

        for sender in [
            "127.0.0.1",
            "::1",
            "10.9.8.7",
            "fd00::7",
            "198.51.100.7",
            "203.0.113.1",
        ] {
            assert!(is_answered(sender), "{sender}");
        }
        for sender in ["203.0.113.2", "2001:db8::7"] {
            assert!(!is_answered(sender), "{sender}");
        }
    }

    #[tokio::test]
    async fn address_that_containers_can_use_identifies_no_machine() {
        let access = Access::new(vec!["203.0.113.0/24".parse().unwrap()]);
        let [advertised, second] = ["203.0.113.1", "10.9.8.7"].map(|text| text.parse().unwrap());
        access.members.send_replace([advertised].into());
        let set = |node, addresses| {
            (access.hosts).send_modify(|hosts| hosts.set(NodeId(node), addresses));
        };

        let subnet = Prefix("10.9.8.0/24".parse().unwrap());
        set(1, vec![subnet]);
        set(2, vec![subnet]);
        set(1, Vec::new());

        let others = ["fe80::1", "fd77:6566:7477:6700::1"].map(|text| text.parse().unwrap());
        for sender in [[advertised, second], others].concat() {
            assert_eq!(access.kind_of(sender), SenderKind::Unidentified, "{sender}");
        }
        set(2, Vec::new());
        assert_eq!(access.kind_of(second), SenderKind::Machine);
    }

    #[test]
    fn bridge_with_any_name_is_internal_unless_a_port_leads_out() {
        let sysfs = tempfile::tempdir().unwrap();
        for path in [
            "apps/brif/veth1",
            "lan/brif/veth1",
            "lan/brif/enp1s0",
            "bonded/brif/bond0",
            "veth1/statistics",
            "enp1s0/device",
            "bond0/lower_enp1s0",
        ] {
            fs::create_dir_all(sysfs.path().join(path)).unwrap();
        }

        let is_internal = |name| is_internal_bridge(&sysfs.path().join(name));

        assert!(is_internal("apps"));
        assert!(!["lan", "bonded", "enp1s0"].into_iter().any(is_internal));
    }

    #[test]
    fn bridge_of_the_lan_is_not_a_bridge_of_containers() {
        for name in ["docker0", "docker_gwbridge", "br-0123456789ab"] {
            assert_eq!(containers_on(name), Some(SenderKind::EngineContainer));
        }
        assert_eq!(containers_on("podman1"), Some(SenderKind::OtherContainer));
        assert_eq!(containers_on("virbr0"), Some(SenderKind::Unidentified));
        for name in ["br0", "br-lan", "vmbr0", "eth0"] {
            assert_eq!(containers_on(name), None);
        }
    }
}
