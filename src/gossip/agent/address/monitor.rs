//! Follows the address of this host while the node runs.
//!
//! Datagrams of other members confirm the address. Without any, a member is asked to connect to this node. If that fails at the
//! advertised address and succeeds at another one, the node moves: it restarts with the new address, because other nodes
//! accept a new address only from a new start, and all tunnels must change.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use tokio::time::Instant;
use weft_protocol::{
    fault::{FaultCode, FaultSubject, NodeFault},
    front_end::FrontEnd,
    membership::{MemberStatus, MembershipConfig},
    model::NodeId,
    paths::{PathPlan, TunnelPlan},
};
use weft_transport::{
    Handle, RetryLog, Stopped,
    clock::Clock,
    host_address::{has_link, is_own, source_towards},
    streams::{Dialer, StreamError},
};

use super::{
    AddressSettings, Advertised, CHECK_EVERY, OwnAddress, RouteTargets, accepts, default_source,
    resolve_name,
};
use crate::{Agent, reachability::PeerReachability, search::resolve};

/// Interval at which the advertised name is resolved, and the routes to the members are compared.
const FOLLOW_EVERY: Duration = Duration::from_secs(5);
/// For how long after a change of the members the address is checked often. A node that has lost it soon sees its members fail.
const WATCHFUL_FOR: Duration = Duration::from_secs(15);
/// Interval at which members are asked while no datagrams arrive.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// The same while the datagrams arrive through tunnels.
const ASK_WITH_TUNNELS_EVERY: Duration = Duration::from_mins(5);
/// Time after which a member is asked again about an address at which it has not reached this node.
const REFUSED_FOR: Duration = Duration::from_secs(30);
/// How long an address may be missing before another one is used although no member is alive. A DHCP client or a restart of
/// the network service removes addresses for some seconds.
const MISSING_MAX: Duration = Duration::from_secs(30);
/// How long no other member responds before `weft status` advises to name one.
const ISOLATED_WARNING_AFTER: Duration = Duration::from_secs(10);

/// Follows the address of this host while the node runs.
pub struct AddressMonitor {
    advertised: Advertised,
    settings: AddressSettings,
    reachability: PeerReachability,
    handle: Handle,
    dialer: Dialer,
    clock: Clock,
    /// How long no datagram may arrive before a member is asked.
    time_limit: Duration,
}

/// Evidence that other members reach this node.
struct ReachabilityEvidence {
    datagrams: u64,
    last_datagram: Instant,
    last_question: Option<Instant>,
    /// Whether this node had tunnels at that time.
    has_tunnels: bool,
    presence: AddressPresence,
    /// The last better address at which a member has not reached this node, and the time.
    refused: Option<(IpAddr, Instant)>,
    log: RetryLog,
    turn: usize,
}

/// Whether the host has the advertised address.
struct AddressPresence {
    last_seen: Instant,
    /// Whether the host has had the address since the start.
    was_present: bool,
}

impl AddressPresence {
    fn new(now: Instant) -> Self {
        Self {
            last_seen: now,
            was_present: false,
        }
    }

    /// Returns for how long the address has been missing. It is zero for a present address, however long a starved node needs for
    /// the rest of its check.
    fn observe(&mut self, is_present: bool, now: Instant) -> Duration {
        if is_present {
            (self.last_seen, self.was_present) = (now, true);
        }
        now - self.last_seen
    }
}

/// Result of a check.
enum AddressFinding {
    /// No change.
    Unknown,
    /// The address works, or another part reports what is wrong.
    Good,
    /// The node must advertise this address.
    Move(IpAddr),
    Faulty(NodeFault),
}

impl AddressMonitor {
    pub fn new(
        agent: &Agent,
        reachability: &PeerReachability,
        advertised: Advertised,
        settings: AddressSettings,
        membership: &MembershipConfig,
    ) -> Self {
        Self {
            advertised,
            settings,
            reachability: reachability.clone(),
            handle: agent.handle.clone(),
            dialer: agent.dialer.clone(),
            clock: agent.clock,
            time_limit: membership.neighbour_silence * 3,
        }
    }

    /// Runs until this node must advertise another address, and returns it.
    pub async fn run(self) -> Result<IpAddr, Stopped> {
        let now = Instant::now();
        let mut evidence = ReachabilityEvidence {
            datagrams: 0,
            last_datagram: now,
            last_question: None,
            has_tunnels: false,
            presence: AddressPresence::new(now),
            refused: None,
            log: RetryLog::default(),
            turn: 0,
        };
        let mut followed = now;
        let (mut members, mut changed_at) = (self.handle.members_changed(), now);
        loop {
            let is_calm = evidence.last_datagram.elapsed() < CHECK_EVERY
                && changed_at.elapsed() >= WATCHFUL_FOR;
            tokio::select! {
                biased;
                () = self.clock.next_tick(if is_calm { FOLLOW_EVERY } else { CHECK_EVERY }) => {}
                Ok(()) = members.changed(), if is_calm => changed_at = Instant::now(),
            }
            if is_calm || followed.elapsed() >= FOLLOW_EVERY {
                followed = Instant::now();
                if let Some(ip) = self.better_address(&mut evidence).await? {
                    return Ok(ip);
                }
            }
            let fault = match self.check(&mut evidence).await? {
                AddressFinding::Unknown => continue,
                AddressFinding::Good => None,
                AddressFinding::Faulty(fault) => Some(fault),
                AddressFinding::Move(ip) => return Ok(ip),
            };
            self.reachability.report_own_address(fault);
        }
    }

    /// Returns the new address of the advertised name. Without a name, a node on the default route moves to another network, such as a
    /// VPN, in which all other members are, if one of them reaches it there. A node on a loopback address leaves it if
    /// a member has another one.
    async fn better_address(
        &self,
        evidence: &mut ReachabilityEvidence,
    ) -> Result<Option<IpAddr>, Stopped> {
        let own = self.advertised.address.ip();
        if let Some(OwnAddress::Name(name)) = &self.settings.advertise {
            let found = resolve_name(
                &*self.settings.host,
                name,
                self.advertised.listening,
                &evidence.log,
            )
            .await;
            let same_family = found.iter().find(|ip| ip.is_ipv4() == own.is_ipv4());
            return Ok(same_family.filter(|_| !found.contains(&own)).copied());
        }
        if !self.is_automatic() {
            return Ok(None);
        }
        let source = |to: SocketAddr| {
            source_towards(to.ip())
                .ok()
                .filter(|it| it.is_ipv4() == own.is_ipv4())
        };
        if own.is_loopback() {
            // A seed on this host has selected it, but the cluster may reach further.
            let members = self.other_members().await?.into_iter();
            let remote = members.filter(|addr| !addr.ip().is_loopback());
            let mut sources = remote.filter_map(|addr| source_towards(addr.ip()).ok());
            return Ok(sources.find(|ip| accepts(self.advertised.listening, *ip)));
        }
        let first = self
            .handle
            .live_member(0)
            .await?
            .and_then(|(_, addr)| source(addr));
        let Some(other) = first.filter(|it| *it != own && default_source(own) == Some(own)) else {
            return Ok(None);
        };
        let is_refused =
            |(address, at): (IpAddr, Instant)| address == other && at.elapsed() < REFUSED_FOR;
        let mut members = self.other_members().await?.into_iter();
        if evidence.refused.is_some_and(is_refused)
            || members.any(|addr| source(addr) != Some(other))
        {
            return Ok(None);
        }
        // A route to the members does not show that they have one back.
        let Some((node, addr)) = self.handle.live_member(0).await? else {
            return Ok(None);
        };
        let answer = self.reachability.check_reachability(node, addr).await;
        let is_reached = answer.is_ok_and(|answer| answer.at_source && answer.source == other);
        if !is_reached && evidence.refused.is_none_or(|(address, _)| address != other) {
            tracing::info!(address = %other, "a member does not reach this node at another address, so it keeps its own");
        }
        evidence.refused = Some((other, Instant::now()));
        Ok(is_reached.then_some(other))
    }

    async fn other_members(&self) -> Result<Vec<SocketAddr>, Stopped> {
        let members = self.handle.members().await?.into_iter();
        let others = members.filter(|member| !member.ours && member.state != MemberStatus::Left);
        Ok(others.map(|member| member.addr).collect())
    }

    async fn check(&self, evidence: &mut ReachabilityEvidence) -> Result<AddressFinding, Stopped> {
        let datagrams = self.handle.datagrams_received();
        // Members still send datagrams to a former address of this node. Therefore a datagram is no evidence for an
        // advertised address that this host does not have.
        let has_address = is_own(self.advertised.address.ip());
        let missing = evidence.presence.observe(has_address, Instant::now());
        if datagrams != evidence.datagrams && has_address {
            if evidence.datagrams == 0 {
                let address = self.advertised.address;
                tracing::info!(%address, "other members reach this node at its address");
            }
            evidence.datagrams = datagrams;
            evidence.last_datagram = Instant::now();
            return Ok(AddressFinding::Good);
        }
        let plan = self.handle.path_plan().borrow().clone();
        let has_tunnels = plan.tunnels.values().any(TunnelPlan::is_needed);
        if !has_address && let Some(address) = self.address_behind_nat(&plan) {
            return Ok(AddressFinding::Move(address));
        }
        let is_stable = has_tunnels && has_address && evidence.has_tunnels;
        let every = if is_stable {
            ASK_WITH_TUNNELS_EVERY
        } else {
            ASK_EVERY
        };
        let is_asked = |at: Instant| at.elapsed() < every;
        if evidence.last_datagram.elapsed() < self.time_limit
            || evidence.last_question.is_some_and(is_asked)
        {
            return Ok(AddressFinding::Unknown);
        }
        match self.handle.live_member(evidence.turn).await? {
            Some(member) => {
                evidence.turn += 1;
                evidence.last_question = Some(Instant::now());
                evidence.has_tunnels = has_tunnels;
                self.ask(member, has_tunnels).await
            }
            None => self.check_alone(evidence, missing).await,
        }
    }

    /// Asks a member that responds on streams, although no datagrams arrive.
    async fn ask(
        &self,
        (node, addr): (NodeId, SocketAddr),
        has_tunnels: bool,
    ) -> Result<AddressFinding, Stopped> {
        let advertised = self.advertised.address;
        let answer = match self.reachability.check_reachability(node, addr).await {
            Ok(answer) => answer,
            // Release 0.1.0 cannot check addresses. Its answers arrive at the source address.
            Err(StreamError::NotOffered { .. }) => {
                let source = source_towards(addr.ip()).ok();
                let other = source.filter(|ip| *ip != advertised.ip());
                return Ok(match other {
                    Some(source) if self.is_automatic() => AddressFinding::Move(source),
                    Some(source) => self.unreachable(source),
                    None => AddressFinding::Good,
                });
            }
            Err(_behind_nat) if has_tunnels => return Ok(AddressFinding::Good),
            Err(_unclear) => return Ok(AddressFinding::Unknown),
        };
        let source = answer.source;
        if answer.at_advertised {
            return Ok(AddressFinding::Good);
        }
        let has_better_address = answer.at_source && is_own(source);
        if has_better_address && self.is_automatic() {
            return Ok(AddressFinding::Move(source));
        }
        if has_tunnels && !has_better_address {
            // The paths report their own faults.
            return Ok(AddressFinding::Good);
        }
        self.handle.check_path(node).await?;
        Ok(self.unreachable(source))
    }

    /// Returns the address from which this host opens its tunnels. Behind NAT, no member can report it.
    fn address_behind_nat(&self, plan: &PathPlan) -> Option<IpAddr> {
        let mut tunnels = plan.tunnels.values().filter(|tunnel| tunnel.has_nat);
        let source = tunnels.find_map(|tunnel| source_towards(tunnel.endpoint()?.ip()).ok())?;
        let is_same_family = source.is_ipv4() == self.advertised.address.is_ipv4();
        (self.is_automatic() && is_same_family).then_some(source)
    }

    /// Called while no other member is known to be alive.
    async fn check_alone(
        &self,
        evidence: &ReachabilityEvidence,
        missing: Duration,
    ) -> Result<AddressFinding, Stopped> {
        let address = self.advertised.address.ip();
        let is_other = |ip: &IpAddr| *ip != address && is_own(*ip);
        if let Some(called) = self.reachability.called_at().filter(is_other)
            && self.is_automatic()
        {
            return Ok(AddressFinding::Move(called));
        }
        if missing > CHECK_EVERY * 2 && !self.advertised.may_be_translated() {
            // After a start without the address, there is no reason to wait for its return.
            let may_move =
                self.is_automatic() && (missing > MISSING_MAX || !evidence.presence.was_present);
            if !may_move {
                return Ok(self.missing());
            }
            let targets = RouteTargets {
                dialer: Some(&self.dialer),
                listening: self.advertised.listening,
                seeds: resolve(&*self.settings.host, &self.settings.seeds, &evidence.log).await,
                members: &self.other_members().await?,
                last: Some(self.advertised.address),
            };
            let other = targets.select().await.map(|(ip, _)| ip).filter(is_other);
            return Ok(other.map_or_else(|| self.missing(), AddressFinding::Move));
        }
        let lost = self.handle.members().await?;
        let is_lost = lost.iter().any(|member| member.state == MemberStatus::Down);
        // The checks of the host name a missing link.
        if !is_lost
            || evidence.last_datagram.elapsed() < ISOLATED_WARNING_AFTER
            || !has_link(address)
        {
            return Ok(AddressFinding::Good);
        }
        let message = "no other member responds at its last known address";
        let remedy = format!(
            "if the addresses have changed, restart this node with {} ADDRESS, the current address of another member",
            self.settings.host.front_end().join
        );
        let fault = FaultCode::OwnAddress.warning(FaultSubject::ThisNode, message);
        Ok(AddressFinding::Faulty(fault.with_remedy("; ", remedy)))
    }

    fn is_automatic(&self) -> bool {
        !self.advertised.is_fixed()
    }

    fn unreachable(&self, source: IpAddr) -> AddressFinding {
        let address = self.advertised.address;
        let front @ FrontEnd {
            listen, advertise, ..
        } = self.settings.host.front_end();
        let cause = match self.advertised.fixed_by {
            Some(setting) => format!(" (set by {})", setting.name(front)),
            None => String::new(),
        };
        let remedy = if !is_own(source) {
            format!(
                "it is behind a router with NAT at {source}, and has no tunnel; all members must be daemons of weft 0.4.0 or later with WireGuard for that, or else forward UDP and TCP port {} in the router, and set {advertise} {source}",
                address.port()
            )
        } else if source == address.ip() {
            format!("open UDP and TCP port {} on this host", address.port())
        } else if self.advertised.listening.ip().is_loopback() {
            format!("restart it with {listen} {source}")
        } else {
            format!(
                "its connections come from {source}; restart it with {advertise} {source}, or with another address that they reach"
            )
        };
        let message =
            format!("other members do not reach this node at its address {address}{cause}");
        problem(message, remedy)
    }

    fn missing(&self) -> AddressFinding {
        let address = self.advertised.address.ip();
        let front = self.settings.host.front_end();
        let remedy = match self.advertised.fixed_by {
            Some(setting) => format!("add it, or change {}", setting.name(front)),
            None => format!(
                "waiting for it, or for an address from which a member is reached; if all addresses have changed, restart this node with {} ADDRESS",
                front.join
            ),
        };
        let message = format!("no interface of this host has the address {address} of this node");
        problem(message, remedy)
    }
}

fn problem(message: String, remedy: String) -> AddressFinding {
    let fault = FaultCode::OwnAddress.problem(FaultSubject::ThisNode, message);
    AddressFinding::Faulty(fault.with_remedy(": ", remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn present_address_is_not_missing_after_a_pause_of_the_daemon() {
        let start = Instant::now();
        let mut presence = AddressPresence::new(start);

        let after_pause = presence.observe(true, start + MISSING_MAX);
        let after_removal = presence.observe(false, start + MISSING_MAX + CHECK_EVERY);

        assert_eq!((after_pause, after_removal), (Duration::ZERO, CHECK_EVERY));
    }
}
