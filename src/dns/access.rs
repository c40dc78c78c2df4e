//! Which senders the server on the host's address answers. Otherwise it would be an open resolver (RFC 5358).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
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

use super::upstream::is_local;
use crate::runtime::{Handle, Stopped, host_address::source_towards};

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
    /// The host, a member, or a machine with a private or an allowed address.
    Machine,
    /// A container on a bridge of the Docker engine.
    EngineContainer,
    /// A container on a bridge of another runtime.
    OtherContainer,
}

/// The rules for senders.
#[derive(Default)]
pub(super) struct Access {
    allowed: Vec<IpNet>,
    members: watch::Sender<BTreeSet<IpAddr>>,
    /// For recent senders, the kind that follows from the route to them, and until when that is valid.
    routes: Mutex<BTreeMap<IpAddr, (Option<SenderKind>, Instant)>>,
    /// For the host's addresses, the kind of container behind their interface, and until when that is valid.
    bridges: Mutex<BTreeMap<IpAddr, (Option<SenderKind>, Instant)>>,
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
        if let Some(kind) = self.kind_by_route(sender) {
            return kind;
        }
        let is_allowed = is_local(sender)
            || self.members.borrow().contains(&sender)
            || self.allowed.iter().any(|prefix| prefix.contains(&sender));
        match is_allowed {
            true => SenderKind::Machine,
            false => SenderKind::Foreign,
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
        let mut changed = handle.members_changed();
        loop {
            let members = handle.member_states().await?.into_iter();
            let addresses = members.map(|member| member.identity.addr.ip().to_canonical());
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
            let kind = interface_with(own).and_then(|name| containers_on(&name));
            (kind, now + CACHED_FOR)
        });
        *kind
    }
}

fn interface_with(own: IpAddr) -> Option<String> {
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
    let others = ["podman", "cni", "nerdctl", "weft-uplink"];
    if interface.starts_with("docker") || interface.strip_prefix("br-").is_some_and(is_id) {
        Some(SenderKind::EngineContainer)
    } else {
        let is_other = others.iter().any(|prefix| interface.starts_with(prefix));
        is_other.then_some(SenderKind::OtherContainer)
    }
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

    #[test]
    fn bridge_of_the_lan_is_not_a_bridge_of_containers() {
        for name in ["docker0", "docker_gwbridge", "br-0123456789ab"] {
            assert_eq!(containers_on(name), Some(SenderKind::EngineContainer));
        }
        assert_eq!(containers_on("podman1"), Some(SenderKind::OtherContainer));
        for name in ["br0", "br-lan", "vmbr0", "eth0"] {
            assert_eq!(containers_on(name), None);
        }
    }
}
