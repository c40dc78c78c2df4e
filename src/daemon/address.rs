//! The address that this node advertises: chosen at the start, then followed.
//!
//! An address from the configuration is fixed. Otherwise a restarted node keeps its last address while the host has it. A new one is
//! the source address of the route to a seed, to other members, to the last address, or to the default gateway.
//!
//! Datagrams of other members confirm the address. Without any, a member is asked to connect to this node. If that fails at the
//! advertised address and succeeds at another one, the node moves: the daemon restarts with the new address, because other nodes
//! accept a new address only from a new start, and all tunnels must change.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use nix::{ifaddrs::getifaddrs, net::if_::InterfaceFlags};
use tokio::time::{Instant, sleep};

use super::member;
use crate::{
    config::Config,
    controller::{Controller, Faults},
    core::{
        membership::{MemberStatus, MemberUpdate},
        model::NodeId,
    },
    runtime::{
        Handle, RetryLog, Stopped,
        host_address::{is_own, source_towards},
        streams::StreamError,
    },
};

/// Documentation addresses (RFC 5737, RFC 3849). The route to them is the default route.
const FAR: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];
/// Maximum number of members to which the routes are compared.
const MEMBERS_MAX: usize = 64;
/// Names of interfaces that container engines and hypervisors create, by their beginning.
const VIRTUAL: [&str; 9] = [
    "docker", "br-", "veth", "cni", "podman", "virbr", "lxc", "flannel", "cali",
];
/// Interval of the checks.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Interval at which members are asked while no datagrams arrive.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// How long an address may be missing before another one is used without confirmation by a member. A DHCP client or a restart of
/// the network service removes addresses for some seconds.
const MISSING_MAX: Duration = Duration::from_secs(30);
/// How long no other member responds before `weft status` advises to name one.
const ISOLATED_WARNING_AFTER: Duration = Duration::from_secs(10);

/// The advertised address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Advertised {
    pub(super) address: SocketAddr,
    /// The address of the last run.
    pub(super) former: Option<SocketAddr>,
    listening: SocketAddr,
    /// The option that sets it, or `None` if it was chosen automatically.
    fixed_by: Option<&'static str>,
}

impl Advertised {
    /// Returns whether a connection to `address` reaches this daemon.
    pub(super) fn reaches_this_daemon(&self, address: SocketAddr) -> bool {
        let ip = self.listening.ip();
        let listens = ip == address.ip() || (ip.is_unspecified() && is_own(address.ip()));
        address == self.address || (listens && address.port() == self.listening.port())
    }
}

/// Chooses the address to advertise. Waits while the host has none.
pub(super) async fn choose(
    config: &Config,
    listening: SocketAddr,
    (node, remembered): (NodeId, &[MemberUpdate]),
) -> Advertised {
    let (own, others): (Vec<_>, Vec<_>) = remembered
        .iter()
        .map(|member| member.identity)
        .partition(|identity| identity.node == node);
    let former = own.first().map(|identity| identity.addr);
    let advertised = |address, fixed_by| Advertised {
        address,
        former,
        listening,
        fixed_by,
    };
    if let Some(fixed) = config.advertise {
        return advertised(fixed.with_port(listening.port()), Some("--advertise"));
    }
    if !listening.ip().is_unspecified() {
        return advertised(listening, Some("--listen"));
    }
    let accepts = |ip: &IpAddr| ip.is_ipv4() || listening.is_ipv6();
    let last = former.map(|address| address.ip()).filter(accepts);
    let others: Vec<IpAddr> = others.iter().map(|identity| identity.addr.ip()).collect();
    let (log, mut is_logged) = (RetryLog::default(), false);
    let ip = loop {
        let last_if_present = last.filter(|ip| is_own(*ip));
        let found = match last_if_present {
            Some(ip) => Some((ip, "the address of the last run")),
            None => route((config, &log), (&others, last), accepts).await,
        };
        if let Some((ip, reason)) = found {
            tracing::info!(address = %ip, reason, "selected the address of this node");
            if others.is_empty() && config.join.is_empty() {
                name_alternatives(ip);
            }
            break ip;
        }
        if let Some(ip) = last {
            // The containers of this host work without the other nodes.
            break ip;
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!("this host has no IP address yet; the node starts once there is one");
        }
        sleep(CHECK_EVERY).await;
    };
    advertised(SocketAddr::new(ip, listening.port()), None)
}

/// Returns the address from which the host reaches a seed, most members, its `last` address, or the default gateway; else any
/// address.
async fn route(
    (config, log): (&Config, &RetryLog),
    (others, last): (&[IpAddr], Option<IpAddr>),
    accepts: impl Fn(&IpAddr) -> bool,
) -> Option<(IpAddr, &'static str)> {
    let source = |to: IpAddr| {
        let source = source_towards(to).ok().filter(&accepts)?;
        // The host may have the former address of another member now.
        (source != to || to.is_loopback()).then_some(source)
    };
    let seeds = member::resolve(&config.join, log).await;
    if let Some(ip) = seeds.iter().find_map(|seed| source(seed.ip())) {
        return Some((ip, "it has the route to a member in --join"));
    }
    let towards_others = others.iter().take(MEMBERS_MAX).filter_map(|to| source(*to));
    if let Some(ip) = most_frequent(towards_others) {
        return Some((ip, "it has the route to the other members"));
    }
    // Two hosts that have exchanged their addresses have no route to each other's former address, which is their own now.
    if let Some(ip) = last.and_then(source) {
        return Some((ip, "it has the route to the address of the last run"));
    }
    if let Some(ip) = FAR.into_iter().find_map(source) {
        return Some((ip, "it has the default route"));
    }
    let mut all = host_addresses().into_iter().map(|(ip, _)| ip);
    Some((all.find(accepts)?, "it is an address of this host"))
}

fn most_frequent(addresses: impl Iterator<Item = IpAddr>) -> Option<IpAddr> {
    let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for address in addresses {
        *counts.entry(address).or_default() += 1;
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count);
    most.map(|(address, _)| address)
}

/// Lists the addresses at which other hosts may reach this one, with their interfaces. Addresses for containers are omitted.
fn host_addresses() -> Vec<(IpAddr, String)> {
    let Ok(interfaces) = getifaddrs() else {
        return Vec::new();
    };
    let is_usable = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        let ip = v4.or_else(|| address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))?;
        let name = interface.interface_name;
        let is_virtual = VIRTUAL.iter().any(|prefix| name.starts_with(prefix));
        let is_up = interface.flags.contains(InterfaceFlags::IFF_UP);
        (is_up && !is_virtual && is_usable(&ip)).then_some((ip, name))
    });
    addresses.collect()
}

/// Logs the other addresses of this host: the first node of a cluster cannot know from where the others will connect.
fn name_alternatives(chosen: IpAddr) {
    let mut others = host_addresses();
    others.retain(|(ip, _)| *ip != chosen && ip.is_ipv4() == chosen.is_ipv4());
    if others.is_empty() {
        return;
    }
    let others: Vec<String> = others
        .iter()
        .map(|(ip, interface)| format!("--advertise {ip} ({interface})"))
        .collect();
    tracing::info!(
        "this host has several addresses, and other nodes must reach it at {chosen}; to select another one: {}",
        others.join(", ")
    );
}

/// Follows the address of this host while the daemon runs.
pub(super) struct AddressMonitor {
    pub(super) advertised: Advertised,
    pub(super) controller: Controller,
    pub(super) handle: Handle,
    /// How long no datagram may arrive before a member is asked.
    pub(super) time_limit: Duration,
}

/// Evidence that other members reach this node.
struct ReachabilityEvidence {
    datagrams: u64,
    last_datagram: Instant,
    last_question: Option<Instant>,
    last_presence: Instant,
    turn: usize,
}

/// Result of a check.
enum AddressFinding {
    /// No change.
    Unknown,
    /// The address works, or another part reports what is wrong.
    Good,
    /// The node must advertise this address.
    Move(IpAddr),
    Faulty(Faults),
}

impl AddressMonitor {
    /// Runs until this node must advertise another address, and returns it.
    pub(super) async fn run(self) -> Result<IpAddr, Stopped> {
        let now = Instant::now();
        let mut evidence = ReachabilityEvidence {
            datagrams: 0,
            last_datagram: now,
            last_question: None,
            last_presence: now,
            turn: 0,
        };
        loop {
            sleep(CHECK_EVERY).await;
            let faults = match self.check(&mut evidence).await? {
                AddressFinding::Unknown => continue,
                AddressFinding::Good => Faults::default(),
                AddressFinding::Faulty(faults) => faults,
                AddressFinding::Move(ip) => return Ok(ip),
            };
            self.controller
                .reachability
                .report_faults("own address", faults);
        }
    }

    async fn check(&self, evidence: &mut ReachabilityEvidence) -> Result<AddressFinding, Stopped> {
        let datagrams = self.handle.datagrams_received();
        // Members still send datagrams to a former address of this node. Therefore a datagram is no evidence for an
        // advertised address that this host does not have.
        let has_address = is_own(self.advertised.address.ip());
        if datagrams != evidence.datagrams && has_address {
            if evidence.datagrams == 0 {
                let address = self.advertised.address;
                tracing::info!(%address, "other members reach this node at its address");
            }
            evidence.datagrams = datagrams;
            (evidence.last_datagram, evidence.last_presence) = (Instant::now(), Instant::now());
            return Ok(AddressFinding::Good);
        }
        if has_address {
            evidence.last_presence = Instant::now();
        }
        let is_asked = |at: Instant| at.elapsed() < ASK_EVERY;
        if evidence.last_datagram.elapsed() < self.time_limit
            || evidence.last_question.is_some_and(is_asked)
        {
            return Ok(AddressFinding::Unknown);
        }
        match self.handle.live_member(evidence.turn).await? {
            Some(member) => {
                evidence.turn += 1;
                evidence.last_question = Some(Instant::now());
                Ok(self.ask(member).await)
            }
            None => self.check_alone(evidence).await,
        }
    }

    /// Asks a member that responds on streams, although no datagrams arrive.
    async fn ask(&self, (node, addr): (NodeId, SocketAddr)) -> AddressFinding {
        let advertised = self.advertised.address;
        let answer = match self
            .controller
            .reachability
            .check_reachability(node, addr)
            .await
        {
            Ok(answer) => answer,
            // Release 0.1.0 cannot check addresses. Its answers arrive at the source address.
            Err(StreamError::NotOffered { .. }) => {
                let source = source_towards(addr.ip()).ok();
                let other = source.filter(|ip| *ip != advertised.ip());
                return match other {
                    Some(source) if self.is_automatic() => AddressFinding::Move(source),
                    Some(source) => self.unreachable(source),
                    None => AddressFinding::Good,
                };
            }
            Err(_unclear) => return AddressFinding::Unknown,
        };
        let source = answer.source;
        match answer.at_source {
            _ if answer.at_advertised => AddressFinding::Good,
            true if self.is_automatic() && is_own(source) => AddressFinding::Move(source),
            _ => self.unreachable(source),
        }
    }

    /// Called while no other member is known to be alive.
    async fn check_alone(
        &self,
        evidence: &ReachabilityEvidence,
    ) -> Result<AddressFinding, Stopped> {
        let address = self.advertised.address.ip();
        let is_other = |ip: &IpAddr| *ip != address && is_own(*ip);
        if let Some(called) = self.controller.reachability.called_at().filter(is_other)
            && self.is_automatic()
        {
            return Ok(AddressFinding::Move(called));
        }
        let missing = evidence.last_presence.elapsed();
        if missing > CHECK_EVERY * 2 && self.advertised.fixed_by != Some("--advertise") {
            let other = FAR.into_iter().find_map(|far| source_towards(far).ok());
            let other = other.or_else(|| Some(host_addresses().first()?.0));
            return Ok(match other.filter(is_other) {
                Some(other) if self.is_automatic() && missing > MISSING_MAX => {
                    AddressFinding::Move(other)
                }
                Some(_) | None => self.missing(),
            });
        }
        let lost = self.handle.members().await?;
        let is_lost = lost.iter().any(|member| member.state == MemberStatus::Down);
        if !is_lost || evidence.last_datagram.elapsed() < ISOLATED_WARNING_AFTER {
            return Ok(AddressFinding::Good);
        }
        let warning = "no other member responds at its last known address; if the addresses have changed, restart this node with --join ADDRESS, the current address of another member";
        Ok(AddressFinding::Faulty(Faults {
            problems: Vec::new(),
            warnings: vec![warning.to_owned()],
        }))
    }

    fn is_automatic(&self) -> bool {
        self.advertised.fixed_by.is_none()
    }

    fn unreachable(&self, source: IpAddr) -> AddressFinding {
        let address = self.advertised.address;
        let cause = match self.advertised.fixed_by {
            Some(option) => format!(" (set by {option})"),
            None => String::new(),
        };
        let help = match source == address.ip() {
            true => format!("open UDP and TCP port {} on this host", address.port()),
            false => format!(
                "its connections come from {source}; restart it with --advertise {source}, or with another address that they reach"
            ),
        };
        problem(format!(
            "other members do not reach this node at its address {address}{cause}: {help}"
        ))
    }

    fn missing(&self) -> AddressFinding {
        let address = self.advertised.address.ip();
        let help = match self.advertised.fixed_by {
            Some(option) => format!("add it, or change {option}"),
            None => "waiting for an address".to_owned(),
        };
        problem(format!(
            "no interface of this host has the address {address} of this node: {help}"
        ))
    }
}

fn problem(text: String) -> AddressFinding {
    AddressFinding::Faulty(Faults {
        problems: vec![text],
        warnings: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_with_routes_to_most_members_is_selected() {
        let [a, b] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));

        assert_eq!(most_frequent([a, b, b].into_iter()), Some(b));
        assert_eq!(most_frequent([].into_iter()), None);
    }
}
