//! Probes of the tunnels to other nodes. They find firewalls that drop VXLAN packets, packet loss, and paths with a small MTU.
//!
//! One node is checked at a time, so the cost does not grow with the cluster. For a healthy node, a check is one packet of full size
//! and its response. If that is lost, a thorough check measures loss and path MTU. A fault is reported after two thorough checks with
//! the same result, because the other node may just be programming its tunnel.
//!
//! Delay is no fault: a response after the end of its check withdraws the result, and an overloaded node confirms none.

use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

use super::{PATH_MTUS, PacketSize, Tunnel, TunnelFault, TunnelResult};
use crate::model::{Instant, NodeId};

/// How long a response may take.
const RESPONSE: Duration = Duration::from_secs(1);
/// Pause between two checks.
const PAUSE: Duration = Duration::from_secs(1);
/// Interval between checks of healthy nodes, of which the least recently checked one is next.
const HEALTHY_EVERY: Duration = Duration::from_secs(30);
/// Interval between checks of the same faulty node.
const FAULTY_EVERY: Duration = Duration::from_secs(60);
/// How long a node counts as reaching this one after its last request.
const REACHABLE_FOR: Duration = Duration::from_secs(150);
/// A step of a check that is this late shows that this node is overloaded, and probably the others too.
const LATE: Duration = Duration::from_millis(150);
/// For how long after such a step no fault is confirmed. The other nodes may still be programming their tunnels.
const SETTLED_AFTER: Duration = Duration::from_secs(10);
/// A fault that lasts this long is confirmed in spite of overload.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(120);
/// Number of small packets of a thorough check.
pub(super) const ROUNDS: usize = 10;
const ROUND_EVERY: Duration = Duration::from_millis(200);
/// Number of lost small packets of a thorough check that counts as packet loss.
pub(super) const LOST_MIN: usize = 2;
/// Sizes of small packets on the underlay.
pub(super) const SMALL: u32 = 128;

/// A probe to send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probe {
    /// The tunnel.
    pub tunnel: Tunnel,
    /// Identifies the response.
    pub number: u32,
    /// The size of the IP packet on the underlay.
    pub size: u32,
    /// Whether the other node did not respond to an earlier one.
    pub is_thorough: bool,
}

/// The state of one tunnel.
#[derive(Debug)]
struct TunnelState {
    size: PacketSize,
    /// End of the last check.
    checked: Option<Instant>,
    /// Whether the last check found no fault.
    is_healthy: bool,
    /// The last request of the other node. Requests before a fault began do not count.
    last_received: Option<Instant>,
    /// Result of the last thorough check.
    suspected: Option<TunnelFinding>,
    /// The suspicion that a second check confirmed.
    fault: Option<TunnelFinding>,
    /// The end of the first thorough check with a finding, and the numbers of the probes from that check to the last one.
    failing: Option<(Instant, RangeInclusive<u32>)>,
    /// The last healthy check or measurement on request, and its time.
    measured: Option<(Instant, TunnelResult)>,
}

/// Result of a thorough check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TunnelFinding {
    NoResponse,
    Loss { percent: u8 },
    PathMtu { path: u32 },
}

/// The current check.
#[derive(Debug)]
struct TunnelCheck {
    tunnel: Tunnel,
    is_thorough: bool,
    /// Number of finished rounds. A quick check has one round.
    rounds: usize,
    /// The next round, or the end of the check.
    next: Instant,
    sent: Vec<SentProbe>,
}

#[derive(Debug)]
struct SentProbe {
    number: u32,
    size: u32,
    is_answered: bool,
}

/// Probes the tunnels of this node.
#[derive(Debug, Default)]
pub struct TunnelProbes {
    tunnels: BTreeMap<Tunnel, TunnelState>,
    check: Option<TunnelCheck>,
    /// Start of the next check.
    next: Instant,
    /// Start of the next check of a healthy node.
    next_healthy: Instant,
    last_number: u32,
    /// Whether no tunnel needed a check at the last attempt.
    is_idle: bool,
    /// Until when this node counts as overloaded.
    overloaded_until: Instant,
}

impl TunnelProbes {
    /// Replaces the list of tunnels. New ones and those with another packet size are checked first.
    pub fn set_tunnels(&mut self, tunnels: &BTreeMap<Tunnel, PacketSize>) {
        self.tunnels
            .retain(|tunnel, state| tunnels.get(tunnel) == Some(&state.size));
        for (tunnel, size) in tunnels {
            self.tunnels.entry(*tunnel).or_insert(TunnelState {
                size: *size,
                checked: None,
                is_healthy: false,
                last_received: None,
                suspected: None,
                fault: None,
                failing: None,
                measured: None,
            });
        }
        let is_known = |check: &TunnelCheck| self.tunnels.contains_key(&check.tunnel);
        if !self.check.as_ref().is_some_and(is_known) {
            self.check = None;
        }
    }

    /// Handles a request of another node, which shows that its packets arrive here.
    pub fn handle_request(&mut self, now: Instant, tunnel: Tunnel, is_thorough: bool) {
        let Some(state) = self.tunnels.get_mut(&tunnel) else {
            return;
        };
        state.last_received = Some(now);
        // The other node gets no responses: check now whether the packets of this node arrive.
        let is_recent = |checked: Instant| now.saturating_duration_since(checked) < HEALTHY_EVERY;
        if is_thorough && !state.checked.is_some_and(is_recent) {
            state.checked = None;
        }
    }

    /// Handles a response of another node.
    pub fn handle_response(&mut self, now: Instant, node: NodeId, number: u32) {
        self.withdraw_finding(node, number);
        let Some(check) = self
            .check
            .as_mut()
            .filter(|check| check.tunnel.node == node)
        else {
            return;
        };
        let sent = check.sent.iter_mut().find(|sent| sent.number == number);
        if let Some(sent) = sent {
            sent.is_answered = true;
            if !check.is_thorough {
                let (tunnel, rtt) = (
                    check.tunnel,
                    (now + RESPONSE).saturating_duration_since(check.next),
                );
                if let Some(state) = self.tunnels.get_mut(&tunnel) {
                    state.measured =
                        Some((now, TunnelResult::new(tunnel, state.size, Some(rtt), None)));
                }
                self.finish(now, None);
            }
        }
    }

    /// Withdraws the finding of a finished check if the response belongs to it.
    fn withdraw_finding(&mut self, node: NodeId, number: u32) {
        let first = Tunnel {
            node,
            port: 0,
            wireguard_port: None,
        };
        let of_node = self
            .tunnels
            .range_mut(first..)
            .take_while(|(tunnel, _)| tunnel.node == node);
        for (_, state) in of_node {
            if state
                .failing
                .take_if(|(_, numbers)| numbers.contains(&number))
                .is_some()
            {
                (state.suspected, state.fault) = (None, None);
            }
        }
    }

    /// Returns the time of the next call of [`Self::poll`].
    pub fn poll_timeout(&self) -> Instant {
        self.check.as_ref().map_or(self.next, |check| check.next)
    }

    /// Returns whether no tunnel needed a check at the last call of [`Self::poll`]. The next call may then be some seconds late.
    pub fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Continues the current check or starts the next one. Returns the packets to send.
    pub fn poll(&mut self, now: Instant) -> Vec<Probe> {
        if now < self.poll_timeout() {
            return Vec::new();
        }
        let Some(check) = &self.check else {
            self.next = now + PAUSE;
            let selected = self.select(now);
            self.is_idle = selected.is_none();
            return match selected {
                Some((tunnel, is_thorough)) => self.start(now, tunnel, is_thorough),
                None => Vec::new(),
            };
        };
        if now > check.next + LATE {
            self.overloaded_until = now + SETTLED_AFTER;
        }
        let (tunnel, is_thorough) = (check.tunnel, check.is_thorough);
        if !is_thorough {
            if let Some(state) = self.tunnels.get_mut(&tunnel)
                && std::mem::take(&mut state.is_healthy)
            {
                state.last_received = None;
            }
            return self.start(now, tunnel, true);
        }
        if check.rounds < ROUNDS {
            return self.send_round(now);
        }
        let finding = self.evaluate();
        self.finish(now, finding);
        Vec::new()
    }

    /// Returns the confirmed faults.
    pub fn faults(&self, now: Instant) -> impl Iterator<Item = (Tunnel, TunnelFault)> {
        self.tunnels.iter().filter_map(move |(tunnel, state)| {
            let has_propagated =
                |last_received| now.saturating_duration_since(last_received) < REACHABLE_FOR;
            let fault = match state.fault? {
                TunnelFinding::NoResponse if state.last_received.is_some_and(has_propagated) => {
                    TunnelFault::NotDelivered
                }
                TunnelFinding::NoResponse => TunnelFault::NoResponse,
                TunnelFinding::Loss { percent } => TunnelFault::Loss { percent },
                TunnelFinding::PathMtu { path } => TunnelFault::PathMtu {
                    path,
                    network: path.saturating_sub(state.size.overhead),
                },
            };
            Some((*tunnel, fault))
        })
    }

    /// Stores a measurement on request. A healthy one ends a fault.
    pub fn record(&mut self, now: Instant, tunnel: Tunnel, result: TunnelResult) {
        if let Some(state) = self.tunnels.get_mut(&tunnel) {
            if result.is_healthy() {
                (state.suspected, state.fault, state.failing) = (None, None, None);
            }
            state.measured = Some((now, result));
        }
    }

    /// Returns the last result of each tunnel that has one.
    pub fn results(&self, now: Instant) -> Vec<TunnelResult> {
        let results = self.tunnels.values().filter_map(|state| {
            let (at, result) = state.measured.clone()?;
            let age_s = now.saturating_duration_since(at).as_secs();
            Some(TunnelResult { age_s, ..result })
        });
        results.collect()
    }

    /// Returns the tunnels in the order in which they need a measurement: those with a fault, then those with the oldest result.
    /// Among equal ones, each node begins after its own id, so that all nodes together cover all others.
    pub fn by_need(&self, own: NodeId) -> Vec<Tunnel> {
        let mut all: Vec<_> = self.tunnels.iter().collect();
        all.sort_by_key(|(tunnel, state)| {
            let measured = state.measured.as_ref();
            let is_healthy = state.fault.is_none() && measured.is_none_or(|it| it.1.is_healthy());
            (
                is_healthy,
                measured.map(|it| it.0),
                tunnel.node.0.wrapping_sub(own.0),
            )
        });
        all.into_iter().map(|(tunnel, _)| *tunnel).collect()
    }

    /// Returns whether no other node responds.
    pub fn is_isolated(&self) -> bool {
        let is_silent = |state: &TunnelState| state.fault == Some(TunnelFinding::NoResponse);
        !self.tunnels.is_empty() && self.tunnels.values().all(is_silent)
    }

    /// Selects the next tunnel to check, and whether the check is thorough.
    fn select(&mut self, now: Instant) -> Option<(Tunnel, bool)> {
        let find = |wanted: &dyn Fn(&TunnelState) -> bool| {
            let found = self.tunnels.iter().filter(|(_, state)| wanted(state));
            found
                .min_by_key(|(_, state)| state.checked)
                .map(|(tunnel, _)| *tunnel)
        };
        if let Some(tunnel) = find(&|state| state.suspected.is_some() && state.fault.is_none()) {
            return Some((tunnel, true));
        }
        if let Some(tunnel) = find(&|state| state.checked.is_none()) {
            return Some((tunnel, false));
        }
        let is_due = |checked: Instant| now.saturating_duration_since(checked) >= FAULTY_EVERY;
        if let Some(tunnel) =
            find(&|state| state.fault.is_some() && state.checked.is_some_and(is_due))
        {
            return Some((tunnel, true));
        }
        if now < self.next_healthy {
            return None;
        }
        let tunnel = find(&|state| state.fault.is_none())?;
        self.next_healthy = now + HEALTHY_EVERY;
        Some((tunnel, false))
    }

    fn start(&mut self, now: Instant, tunnel: Tunnel, is_thorough: bool) -> Vec<Probe> {
        self.check = Some(TunnelCheck {
            tunnel,
            is_thorough,
            rounds: 0,
            next: now,
            sent: Vec::new(),
        });
        self.send_round(now)
    }

    /// Sends the packets of a round: a quick check sends one of full size; a thorough one a small one, and one of the sizes to try.
    fn send_round(&mut self, now: Instant) -> Vec<Probe> {
        let Some(check) = &mut self.check else {
            return Vec::new();
        };
        let Some(state) = self.tunnels.get(&check.tunnel) else {
            return Vec::new();
        };
        let full = state.size.mtu + state.size.overhead;
        let smaller = PATH_MTUS.into_iter().filter(|size| *size < full);
        let mut tried = [full, full].into_iter().chain(smaller);
        let sizes: Vec<u32> = match check.is_thorough {
            true => tried.nth(check.rounds).into_iter().chain([SMALL]).collect(),
            false => vec![full],
        };
        check.rounds += 1;
        let is_last = !check.is_thorough || check.rounds == ROUNDS;
        check.next = now + if is_last { RESPONSE } else { ROUND_EVERY };
        let mut probes = Vec::new();
        for size in sizes {
            self.last_number = self.last_number.wrapping_add(1);
            check.sent.push(SentProbe {
                number: self.last_number,
                size,
                is_answered: false,
            });
            probes.push(Probe {
                tunnel: check.tunnel,
                number: self.last_number,
                size,
                is_thorough: check.is_thorough,
            });
        }
        probes
    }

    /// Evaluates a thorough check. Returns `None` if the tunnel is healthy.
    fn evaluate(&self) -> Option<TunnelFinding> {
        let check = self.check.as_ref()?;
        let size = self.tunnels.get(&check.tunnel)?.size;
        let small = check.sent.iter().filter(|sent| sent.size == SMALL);
        let lost = small.filter(|sent| !sent.is_answered).count();
        if lost == ROUNDS {
            return Some(TunnelFinding::NoResponse);
        }
        if lost >= LOST_MIN {
            let percent = u8::try_from(lost * 100 / ROUNDS).unwrap_or(u8::MAX);
            return Some(TunnelFinding::Loss { percent });
        }
        let answered = check.sent.iter().filter(|sent| sent.is_answered);
        let path = answered.map(|sent| sent.size).max()?;
        (path < size.mtu + size.overhead).then_some(TunnelFinding::PathMtu { path })
    }

    /// Ends the current check.
    fn finish(&mut self, now: Instant, finding: Option<TunnelFinding>) {
        let check = self.check.take();
        let first = check.as_ref().and_then(|check| check.sent.first());
        let first = first.map_or(self.last_number, |sent| sent.number);
        self.next = now + PAUSE;
        let Some(state) = check.and_then(|check| self.tunnels.get_mut(&check.tunnel)) else {
            return;
        };
        state.checked = Some(now);
        state.is_healthy = finding.is_none();
        let kind = |finding: &TunnelFinding| std::mem::discriminant(finding);
        let is_confirmed = state.suspected.as_ref().map(kind) == finding.as_ref().map(kind);
        let failing = state.failing.take();
        let (since, first) =
            failing.map_or((now, first), |(since, numbers)| (since, *numbers.start()));
        state.failing = finding.map(|_| (since, first..=self.last_number));
        let is_reliable = now >= self.overloaded_until || now >= since + UNCONFIRMED_MAX;
        state.suspected = finding;
        if (is_confirmed && is_reliable) || finding.is_none() {
            state.fault = finding;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TUNNEL: Tunnel = Tunnel {
        node: NodeId(3),
        port: 4_789,
        wireguard_port: None,
    };
    const SIZE: PacketSize = PacketSize {
        mtu: 1_450,
        overhead: 50,
    };

    #[test]
    fn healthy_nodes_cost_one_packet_at_a_time() {
        let mut probes = with_nodes(100);

        let first = run(&mut probes, 0..150, |_| true);
        let later = run(&mut probes, 150..450, |_| true);

        assert_eq!(first, 100 + 2);
        assert_eq!(later, 10);
        assert_eq!(probes.faults(at(450)).count(), 0);
    }

    #[test]
    fn silent_node_is_reported_with_the_direction_if_its_packets_arrive() {
        let mut probes = with_nodes(1);

        run(&mut probes, 0..15, |_| false);
        let faults: Vec<_> = probes.faults(at(15)).collect();
        assert_eq!(faults, [(tunnel(0), TunnelFault::NoResponse)]);
        assert!(probes.is_isolated());
        probes.handle_request(at(15), tunnel(0), true);
        let faults: Vec<_> = probes.faults(at(15)).collect();
        assert_eq!(faults, [(tunnel(0), TunnelFault::NotDelivered)]);

        run(&mut probes, 15..120, |_| true);
        assert_eq!(probes.faults(at(120)).count(), 0);
        assert!(!probes.is_isolated());

        // A request from before the next fault does not show in which direction packets are lost.
        probes.handle_request(at(120), tunnel(0), false);
        run(&mut probes, 120..180, |_| false);
        let faults: Vec<_> = probes.faults(at(180)).collect();
        assert_eq!(faults, [(tunnel(0), TunnelFault::NoResponse)]);
    }

    #[test]
    fn small_path_mtu_is_reported_with_the_mtu_that_a_network_can_have() {
        let mut probes = with_nodes(2);

        run(&mut probes, 0..30, |probe| {
            probe.tunnel == tunnel(0) || probe.size <= 1_410
        });

        let fault = TunnelFault::PathMtu {
            path: 1_400,
            network: 1_350,
        };
        let faults: Vec<_> = probes.faults(at(30)).collect();
        assert_eq!(faults, [(tunnel(1), fault)]);
    }

    #[test]
    fn lost_packets_are_reported_but_a_single_one_is_not() {
        let mut probes = with_nodes(1);
        run(&mut probes, 0..100, |probe| probe.number != 1);
        assert_eq!(probes.faults(at(100)).count(), 0);

        run(&mut probes, 100..200, |probe| {
            probe.number % 3 != 0 && probe.size == SMALL
        });

        let faults: Vec<_> = probes.faults(at(200)).collect();
        assert!(
            matches!(faults[..], [(_, TunnelFault::Loss { percent: 20..=50 })]),
            "{faults:?}"
        );
    }

    #[test]
    fn late_responses_are_no_fault() {
        let mut probes = with_nodes(1);
        let mut on_the_way = std::collections::VecDeque::new();

        for tenth in 0..1_000 {
            let now = Instant::from_start(Duration::from_millis(tenth * 100));
            let sent = probes.poll(now).into_iter();
            on_the_way.extend(sent.map(|probe| (now + Duration::from_secs(4), probe)));
            while let Some((_, probe)) = on_the_way.pop_front_if(|(arrives, _)| *arrives <= now) {
                probes.handle_response(now, probe.tunnel.node, probe.number);
            }

            assert_eq!(probes.faults(now).count(), 0, "{now:?}");
        }
    }

    #[test]
    fn overloaded_node_reports_only_a_lasting_fault() {
        let mut probes = with_nodes(1);

        let reported = (0..200).find(|second| {
            probes.poll(at(*second));
            probes.faults(at(*second)).count() > 0
        });

        assert!(
            reported.is_some_and(|second| second > UNCONFIRMED_MAX.as_secs()),
            "{reported:?}"
        );
    }

    #[test]
    fn removed_node_is_forgotten_during_its_check() {
        let mut probes = with_nodes(1);
        assert_eq!(probes.poll(at(0)).len(), 1);

        probes.set_tunnels(&BTreeMap::new());

        probes.handle_response(at(0), TUNNEL.node, 1);
        assert_eq!(run(&mut probes, 0..60, |_| true), 0);
        assert_eq!(probes.faults(at(60)).count(), 0);
    }

    fn with_nodes(count: u64) -> TunnelProbes {
        let mut probes = TunnelProbes::default();
        probes.set_tunnels(&(0..count).map(|node| (tunnel(node), SIZE)).collect());
        probes
    }

    fn tunnel(node: u64) -> Tunnel {
        Tunnel {
            node: NodeId(node),
            ..TUNNEL
        }
    }

    /// Runs from one second to another, and returns the number of sent packets. Those that `arrives` accepts are answered.
    fn run(
        probes: &mut TunnelProbes,
        seconds: std::ops::Range<u64>,
        arrives: impl Fn(&Probe) -> bool,
    ) -> usize {
        let mut sent = 0;
        for tenth in seconds.start * 10..seconds.end * 10 {
            let now = Instant::from_start(Duration::from_millis(tenth * 100));
            for probe in probes.poll(now) {
                sent += 1;
                if arrives(&probe) {
                    probes.handle_response(now, probe.tunnel.node, probe.number);
                }
            }
        }
        sent
    }

    fn at(second: u64) -> Instant {
        Instant::from_start(Duration::from_secs(second))
    }
}
