//! The address that this node advertises: chosen at the start, then followed.
//!
//! An address from the configuration is fixed, and a name is followed. Otherwise a restarted node keeps its last address while the host
//! has it. A new one is the source address of the route to a seed, to other members, to the last address, or to the default gateway,
//! in the address family of the members.
//!
//! **Invariant:** a node gives up a missing address only for one from which it reaches the members. So it waits for a VPN that starts
//! late, and does not send its tunnels along the default route.

mod monitor;
mod settings;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, TryFutureExt, future::BoxFuture, stream::FuturesUnordered};
use ipnet::IpNet;
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use weft_protocol::{
    front_end::FrontEnd,
    membership::{MemberStatus, MemberUpdate},
    model::NodeId,
};
use weft_transport::{
    RetryLog,
    host_address::{host_addresses, is_own, source_towards},
    streams::{Dialer, StreamError},
};

pub use self::{
    monitor::AddressMonitor,
    settings::{AdvertisedName, HostPort, InvalidAddress, OwnAddress, PORT, parse_listen},
};
use crate::{
    host::Host,
    search::{resolve, resolve_for_start},
};

/// Documentation addresses (RFC 5737, RFC 3849). The route to them is the default route.
const FAR: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];
/// Maximum number of members to which the routes are compared.
const MEMBERS_MAX: usize = 64;
/// Interval of the checks.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Time limit of a connection that shows whether members are reached from a new address.
const CONNECTED_WITHIN: Duration = Duration::from_millis(1_500);
/// Maximum number of such connections.
const CONNECTIONS_MAX: usize = 8;

/// What decides the address of a node.
#[derive(Clone)]
pub struct AddressSettings {
    pub advertise: Option<OwnAddress>,
    /// The route to them selects the address.
    pub seeds: Vec<HostPort>,
    pub host: Arc<dyn Host>,
}

/// The host has no address for other nodes.
#[derive(Debug, thiserror::Error)]
#[error(
    "this host has no address for other nodes, or its advertised name has none: set {}, for example to 127.0.0.1:0, or correct {}",
    .0.listen,
    .0.advertise
)]
pub struct NoAddress(&'static FrontEnd);

/// The advertised address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Advertised {
    pub address: SocketAddr,
    /// The address of the last run.
    pub former: Option<SocketAddr>,
    listening: SocketAddr,
    /// `None` if it was chosen automatically.
    fixed_by: Option<AddressSetting>,
}

/// A setting that names the advertised address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AddressSetting {
    Advertise,
    Listen,
}

impl AddressSetting {
    fn name(self, front: &FrontEnd) -> &'static str {
        match self {
            Self::Advertise => front.advertise,
            Self::Listen => front.listen,
        }
    }
}

impl Advertised {
    /// Returns whether the address may belong to a NAT router instead of this host.
    pub fn may_be_translated(&self) -> bool {
        self.fixed_by == Some(AddressSetting::Advertise)
    }

    /// Returns whether a setting names the address.
    pub fn is_fixed(&self) -> bool {
        self.fixed_by.is_some()
    }

    pub fn listening(&self) -> SocketAddr {
        self.listening
    }

    /// Returns whether a connection to `address` reaches this node.
    pub fn reaches_this_node(&self, address: SocketAddr) -> bool {
        let ip = self.listening.ip();
        let listens = ip == address.ip() || (ip.is_unspecified() && is_own(address.ip()));
        address == self.address || (listens && address.port() == self.listening.port())
    }
}

/// Waits until [`choose`] would not, for a limited time. Unlike a service at a boot, a program must not wait for ever.
pub async fn until_available(
    settings: &AddressSettings,
    listening: SocketAddr,
    limit: Duration,
) -> Result<(), NoAddress> {
    let without_seeds = AddressSettings {
        seeds: Vec::new(),
        ..settings.clone()
    };
    let chosen = timeout(
        limit,
        choose(&without_seeds, listening, (NodeId::CLUSTER, &[])),
    );
    chosen
        .await
        .map(drop)
        .map_err(|_elapsed| NoAddress(settings.host.front_end()))
}

/// Chooses the address to advertise. Waits while the host has none.
pub fn choose<'a>(
    settings: &'a AddressSettings,
    listening: SocketAddr,
    (node, remembered): (NodeId, &'a [MemberUpdate]),
) -> BoxFuture<'a, Advertised> {
    Box::pin(async move {
        let present = remembered
            .iter()
            .filter(|it| it.identity.node == node || it.state != MemberStatus::Left);
        let (own, others): (Vec<_>, Vec<_>) = present
            .map(|member| member.identity)
            .partition(|identity| identity.node == node);
        let former = own.first().map(|identity| identity.addr);
        let advertised = |address, fixed_by| Advertised {
            address,
            former,
            listening,
            fixed_by,
        };
        let members: Vec<SocketAddr> = others.iter().map(|identity| identity.addr).collect();
        let host = &*settings.host;
        if let Some(own) = &settings.advertise {
            let (ip, port) = match own {
                OwnAddress::Fixed { ip, port } => (*ip, *port),
                OwnAddress::Name(name) => (
                    address_of_name(host, name, listening, former, &members).await,
                    name.port,
                ),
            };
            let address = SocketAddr::new(ip, port.unwrap_or(listening.port()));
            return advertised(address, Some(AddressSetting::Advertise));
        }
        if !listening.ip().is_unspecified() {
            return advertised(listening, Some(AddressSetting::Listen));
        }
        let last = former.filter(|address| accepts(listening, address.ip()));
        let (log, mut is_logged) = (RetryLog::default(), false);
        let ip = loop {
            // Release 0.2.0 may have selected IPv6 in a cluster that uses IPv4.
            let has_wrong_family = |ip: &IpAddr| {
                let is_routed = |to: &SocketAddr| to.is_ipv4() && source_towards(to.ip()).is_ok();
                ip.is_ipv6() && !members.is_empty() && members.iter().all(is_routed)
            };
            let found = match last
                .map(|it| it.ip())
                .filter(|ip| is_own(*ip) && !has_wrong_family(ip))
            {
                Some(ip) => Some((ip, "the address of the last run")),
                None => {
                    let seeds = resolve_for_start(host, &settings.seeds, &log).await;
                    RouteTargets {
                        dialer: None,
                        listening,
                        seeds,
                        members: &members,
                        last,
                    }
                    .select()
                    .await
                }
            };
            if let Some((ip, reason)) = found {
                tracing::info!(address = %ip, reason, "selected the address of this node");
                if members.is_empty() && settings.seeds.is_empty() {
                    name_alternatives(ip);
                }
                break ip;
            }
            if let Some(last) = last {
                // The containers of this host work without the other nodes.
                break last.ip();
            }
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!(
                    "this host has no IP address yet; the node starts once there is one"
                );
            }
            sleep(CHECK_EVERY).await;
        };
        advertised(SocketAddr::new(ip, listening.port()), None)
    })
}

fn accepts(listening: SocketAddr, ip: IpAddr) -> bool {
    ip.is_ipv4() || listening.is_ipv6()
}

/// Returns whether most members use IPv6.
fn uses_ipv6(members: &[SocketAddr]) -> bool {
    members.iter().filter(|member| member.is_ipv6()).count() * 2 > members.len()
}

/// Returns an address of the name: the last one, or else one in the family of the members. Waits only if there is no last address.
async fn address_of_name(
    host: &dyn Host,
    name: &AdvertisedName,
    listening: SocketAddr,
    former: Option<SocketAddr>,
    members: &[SocketAddr],
) -> IpAddr {
    let (log, former) = (RetryLog::default(), former.map(|address| address.ip()));
    loop {
        let found = resolve_name(host, name, listening, &log).await.into_iter();
        let best = found.max_by_key(|ip| (Some(*ip) == former, ip.is_ipv6() == uses_ipv6(members)));
        if let Some(ip) = best.or(former) {
            return ip;
        }
        if log.is_new("no address") {
            tracing::warn!(
                name = name.host,
                "the name in --advertise has no usable address; the node starts once it has one"
            );
        }
        sleep(CHECK_EVERY).await;
    }
}

/// Omits loopback addresses, which `/etc/hosts` often has for the name of the host.
async fn resolve_name(
    host: &dyn Host,
    name: &AdvertisedName,
    listening: SocketAddr,
    log: &RetryLog,
) -> Vec<IpAddr> {
    let named = HostPort {
        host: name.host.clone(),
        port: name.port.unwrap_or(listening.port()),
    };
    let found = resolve(host, &[named], log).await;
    let is_usable = |ip: &IpAddr| {
        let is_unicast = !ip.is_unspecified() && !ip.is_multicast();
        is_unicast && accepts(listening, *ip) && (!ip.is_loopback() || listening.ip().is_loopback())
    };
    found.iter().map(SocketAddr::ip).filter(is_usable).collect()
}

/// The destinations that select a new address.
struct RouteTargets<'a> {
    /// Limits the connections of a selection that is repeated.
    dialer: Option<&'a Dialer>,
    listening: SocketAddr,
    seeds: Vec<SocketAddr>,
    members: &'a [SocketAddr],
    last: Option<SocketAddr>,
}

impl RouteTargets<'_> {
    /// Returns a new address with the reason. `None` if the host has none, or if it must wait for the network of its last address.
    async fn select(&self) -> Option<(IpAddr, &'static str)> {
        let is_v6 = uses_ipv6(self.members);
        let mut found = self.route(|ip| ip.is_ipv6() == is_v6 && !self.members.is_empty());
        found = found
            .or_else(|| self.route(|_| true))
            .or_else(|| self.any_address());
        let is_member = self.last.is_some() && !self.members.is_empty();
        match found {
            Some((ip, _)) if is_member && !self.reaches_members_from(ip).await => None,
            found => found,
        }
    }

    fn source(&self, to: IpAddr) -> Option<IpAddr> {
        let source = source_towards(to)
            .ok()
            .filter(|ip| accepts(self.listening, *ip))?;
        // The host may have the former address of another member now.
        (source != to || to.is_loopback()).then_some(source)
    }

    /// Returns the address from which the host reaches a seed, most members, or its last address.
    fn route(&self, is_wanted: impl Fn(&IpAddr) -> bool) -> Option<(IpAddr, &'static str)> {
        let source = |to: &SocketAddr| self.source(to.ip()).filter(&is_wanted);
        // If all hosts have one list of seeds, `/etc/hosts` may give a loopback address for this one.
        let is_this_node =
            |seed: &&SocketAddr| seed.ip().is_loopback() && seed.port() == self.listening.port();
        if let Some(ip) = self
            .seeds
            .iter()
            .filter(|seed| !is_this_node(seed))
            .find_map(source)
        {
            return Some((ip, "it has the route to a member in --join"));
        }
        if let Some(ip) = most_frequent(self.members.iter().take(MEMBERS_MAX).filter_map(source)) {
            return Some((ip, "it has the route to the other members"));
        }
        // Two hosts that have exchanged their addresses have no route to each other's former address, which is their own now.
        Some((
            source(&self.last?)?,
            "it has the route to the address of the last run",
        ))
    }

    fn any_address(&self) -> Option<(IpAddr, &'static str)> {
        if let Some(ip) = FAR.into_iter().find_map(|far| self.source(far)) {
            return Some((ip, "it has the default route"));
        }
        let mut all = host_addresses().into_iter().map(|(net, _)| net.addr());
        Some((
            all.find(|ip| accepts(self.listening, *ip))?,
            "it is an address of this host",
        ))
    }

    /// Returns whether one of the destinations is in the subnet of the address, or accepts a connection from it.
    async fn reaches_members_from(&self, own: IpAddr) -> bool {
        let all = self.seeds.iter().chain(&self.last).chain(self.members);
        let targets: Vec<_> = all.filter(|to| self.source(to.ip()) == Some(own)).collect();
        let is_near = |(net, _): &(IpNet, _)| {
            net.addr() == own && targets.iter().any(|to| net.contains(&to.ip()))
        };
        if own.is_loopback() || host_addresses().iter().any(is_near) {
            return true;
        }
        let connections = targets.into_iter().take(CONNECTIONS_MAX);
        let connections: FuturesUnordered<_> =
            connections.map(|to| self.has_other_host(*to)).collect();
        let is_accepted = connections.any(std::future::ready);
        timeout(CONNECTED_WITHIN, is_accepted)
            .await
            .unwrap_or(false)
    }

    /// Returns whether another host accepts a connection.
    async fn has_other_host(&self, addr: SocketAddr) -> bool {
        let connect =
            TcpStream::connect(addr).map_err(|source| StreamError::Unreachable { addr, source });
        let connected = match self.dialer {
            Some(dialer) => dialer.connect_with(addr, connect).await,
            None => connect.await,
        };
        // The last address may return while the connection to it is retried, and this node accepts it then.
        connected.is_ok() && !is_own(addr.ip())
    }
}

/// Returns the source address of the default route in the family of an address.
pub fn default_source(family_of: IpAddr) -> Option<IpAddr> {
    source_towards(FAR[usize::from(family_of.is_ipv6())]).ok()
}

fn most_frequent(addresses: impl Iterator<Item = IpAddr>) -> Option<IpAddr> {
    let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for address in addresses {
        *counts.entry(address).or_default() += 1;
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count);
    most.map(|(address, _)| address)
}

/// Logs the other addresses of this host: the first node of a cluster cannot know from where the others will connect.
fn name_alternatives(chosen: IpAddr) {
    let mut others = host_addresses();
    others.retain(|(net, _)| net.addr() != chosen && net.addr().is_ipv4() == chosen.is_ipv4());
    if others.is_empty() {
        return;
    }
    let others: Vec<String> = others
        .iter()
        .map(|(net, interface)| format!("--advertise {} ({interface})", net.addr()))
        .collect();
    tracing::info!(
        "this host has several addresses, and other nodes must reach it at {chosen}; to select another one: {}",
        others.join(", ")
    );
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_name_server_hardly_delays_the_choice_if_another_seed_has_an_address() {
        let settings = AddressSettings {
            advertise: None,
            seeds: Vec::from(["silent.example", "127.0.0.1:1"].map(|seed| seed.parse().unwrap())),
            host: Arc::new(SilentNameServer),
        };
        let (listening, begun) = (([0, 0, 0, 0], PORT).into(), Instant::now());

        let chosen = choose(&settings, listening, (NodeId(1), &[])).await;

        assert_eq!(chosen.address, ([127, 0, 0, 1], PORT).into());
        assert!(begun.elapsed() < Duration::from_secs(1));
    }

    struct SilentNameServer;

    impl Host for SilentNameServer {
        fn front_end(&self) -> &'static FrontEnd {
            FrontEnd::PROGRAM
        }

        fn lookup<'a>(&'a self, _: &'a str, _: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
            Box::pin(std::future::pending())
        }
    }

    #[test]
    fn address_with_routes_to_most_members_is_selected() {
        let [a, b] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));

        assert_eq!(most_frequent([a, b, b].into_iter()), Some(b));
        assert_eq!(most_frequent([].into_iter()), None);
    }
}
