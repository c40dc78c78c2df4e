//! The measurement of one tunnel on request: round-trip time, loss and path MTU.
//!
//! An attempt sends [`ROUNDS`] small probes, and larger ones until one of full size is answered. A fault is reported only if every attempt
//! shows it, and a response counts until the end of the last one. So delay, and a tunnel that is being set up, are no faults.

use std::time::Duration;

use super::{
    PATH_MTUS, PacketSize, ProbeDepth, Tunnel, TunnelFault, TunnelResult,
    tunnel_probes::{LOST_MIN, ROUNDS, SMALL},
};
use crate::model::Instant;

/// Time between the rounds of an attempt, and after its last one.
const ROUND_EVERY: Duration = Duration::from_millis(20);
const RESPONSE: Duration = Duration::from_millis(800);
/// Time after the first round in which its responses end a measurement that is not thorough.
const QUICK_RESPONSE: Duration = Duration::from_millis(200);
/// Sizes to try below those of usual paths.
const TINY_MTUS: [u32; 2] = [1_000, 576];

/// A running measurement.
#[derive(Debug)]
pub struct TunnelMeasurement {
    tunnel: Tunnel,
    size: PacketSize,
    depth: ProbeDepth,
    /// The factor for waiting times on an overloaded node.
    slowdown: u32,
    /// The number of sent rounds of all attempts.
    rounds: usize,
    next: Instant,
    is_ended: bool,
    has_requests: bool,
    sent: Vec<MeasuredProbe>,
}

#[derive(Debug)]
struct MeasuredProbe {
    number: u32,
    size: u32,
    at: Instant,
    rtt: Option<Duration>,
}

impl TunnelMeasurement {
    /// Creates a measurement whose first round is due at `start`.
    pub fn new(
        start: Instant,
        tunnel: Tunnel,
        size: PacketSize,
        depth: ProbeDepth,
        slowdown: u32,
    ) -> Self {
        Self {
            tunnel,
            size,
            depth,
            slowdown,
            rounds: 0,
            next: start,
            is_ended: false,
            has_requests: false,
            sent: Vec::new(),
        }
    }

    /// Returns the time of the next call of [`Self::poll`]; `None` after the end.
    pub fn poll_timeout(&self) -> Option<Instant> {
        (!self.is_ended).then_some(self.next)
    }

    /// Returns the number and the size on the underlay of each probe to send.
    pub fn poll(&mut self, now: Instant, mut number: impl FnMut() -> u32) -> Vec<(u32, u32)> {
        if self.is_ended || now < self.next {
            return Vec::new();
        }
        let attempts = 2 + usize::from(self.depth == ProbeDepth::Reachability);
        let round = self.rounds % ROUNDS;
        self.is_ended = self.rounds == attempts * ROUNDS
            || (self.rounds > 0 && round == 0 && self.fault().is_none());
        if self.is_ended {
            return Vec::new();
        }
        let mut sizes = vec![SMALL];
        // Large probes would fill the socket of a node that does not answer because it is overloaded.
        let needs_large = self.largest() < self.full() && (round == 0 || self.largest() > 0);
        if needs_large && self.depth != ProbeDepth::Reachability {
            let smaller = PATH_MTUS.into_iter().chain(TINY_MTUS);
            let mut smaller = smaller.filter(|size| *size < self.full());
            sizes.push(self.full());
            sizes.extend(round.checked_sub(1).and_then(|at| smaller.nth(at)));
        }
        self.rounds += 1;
        self.next = now
            + match self.rounds {
                1 if self.depth != ProbeDepth::Thorough => QUICK_RESPONSE,
                _ if round + 1 == ROUNDS => RESPONSE * self.slowdown,
                _ => ROUND_EVERY,
            };
        let probes: Vec<_> = sizes.into_iter().map(|size| (number(), size)).collect();
        let sent = probes.iter().map(|&(number, size)| MeasuredProbe {
            number,
            size,
            at: now,
            rtt: None,
        });
        self.sent.extend(sent);
        probes
    }

    /// Handles a probe of the other node.
    pub fn handle_request(&mut self) {
        self.has_requests = true;
    }

    /// Handles a response of the other node.
    pub fn handle_response(&mut self, now: Instant, number: u32) {
        let Some(probe) = self.sent.iter_mut().find(|it| it.number == number) else {
            return;
        };
        probe.rtt = Some(now.saturating_duration_since(probe.at));
        let small = self.sent.iter().filter(|it| it.size == SMALL);
        let is_complete = small.clone().all(|it| it.rtt.is_some()) && self.largest() == self.full();
        self.is_ended |= match self.depth {
            ProbeDepth::Reachability => true,
            ProbeDepth::Quick => is_complete,
            ProbeDepth::Thorough => is_complete && small.count() >= ROUNDS,
        };
    }

    /// Returns the result so far.
    pub fn result(&self) -> TunnelResult {
        let rtt = self.sent.iter().filter_map(|it| it.rtt).min();
        TunnelResult::new(self.tunnel, self.size, rtt, self.fault())
    }

    fn full(&self) -> u32 {
        self.size.mtu + self.size.overhead
    }

    /// Returns the size of the largest answered probe, or 0.
    fn largest(&self) -> u32 {
        let answered = self.sent.iter().filter(|it| it.rtt.is_some());
        answered.map(|it| it.size).max().unwrap_or(0)
    }

    fn fault(&self) -> Option<TunnelFault> {
        let path = self.largest();
        if path == 0 {
            return Some(match self.has_requests {
                true => TunnelFault::NotDelivered,
                false => TunnelFault::NoResponse,
            });
        }
        if self.depth == ProbeDepth::Reachability {
            return None;
        }
        let small: Vec<_> = self.sent.iter().filter(|it| it.size == SMALL).collect();
        let lost = |probes: &[&MeasuredProbe]| probes.iter().filter(|it| it.rtt.is_none()).count();
        if small.chunks(ROUNDS).all(|it| lost(it) >= LOST_MIN) {
            let percent = (lost(&small) * 100 / small.len()).min(99) as u8;
            return Some(TunnelFault::Loss { percent });
        }
        (path < self.full()).then(|| TunnelFault::PathMtu {
            path,
            network: path.saturating_sub(self.size.overhead),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::model::NodeId;

    const FAST: Option<Duration> = Some(Duration::from_millis(1));

    #[test]
    fn healthy_tunnel_needs_only_the_probes_of_its_depth() {
        for (depth, probes) in [
            (ProbeDepth::Reachability, 1),
            (ProbeDepth::Quick, 2),
            (ProbeDepth::Thorough, 11),
        ] {
            let (result, sent) = measure(depth, |_, _| FAST);

            assert_eq!((result.is_healthy(), result.rtt_us), (true, Some(1_000)));
            assert_eq!(sent, probes);
        }
    }

    #[test]
    fn faults_are_measured() {
        let blocked = measure(ProbeDepth::Quick, |_, _| None).0;
        let narrow = measure(ProbeDepth::Quick, |_, size| FAST.filter(|_| size <= 1_410)).0;
        let lossy = |at: Duration, _| FAST.filter(|_| (at.as_millis() / 20).is_multiple_of(2));
        let lossy = measure(ProbeDepth::Thorough, lossy).0;

        assert!(blocked.is_blocked());
        assert_eq!((narrow.loss_percent, narrow.path_mtu), (0, Some(1_350)));
        assert_eq!((lossy.loss_percent, lossy.path_mtu), (50, None));
    }

    #[test]
    fn delay_and_a_new_tunnel_are_no_faults() {
        let late = measure(ProbeDepth::Thorough, |_, _| Some(RESPONSE * 2)).0;
        let new = measure(ProbeDepth::Thorough, |at, _| FAST.filter(|_| at > RESPONSE)).0;

        assert!(late.is_healthy() && new.is_healthy(), "{late:?} {new:?}");
    }

    /// `path` returns the round-trip time of a probe from its time and size. Also returns the number of probes.
    fn measure(
        depth: ProbeDepth,
        path: impl Fn(Duration, u32) -> Option<Duration>,
    ) -> (TunnelResult, u32) {
        let tunnel = Tunnel {
            node: NodeId(2),
            port: 4789,
            wireguard_port: None,
        };
        let size = PacketSize {
            mtu: 1_450,
            overhead: 50,
        };
        let mut measurement = TunnelMeasurement::new(Instant::default(), tunnel, size, depth, 1);
        let (mut count, mut responses) = (0, BTreeSet::<(Instant, u32)>::new());
        while let Some(now) = measurement.poll_timeout() {
            if let Some(&(at, number)) = responses.first().filter(|(at, _)| *at <= now) {
                responses.pop_first();
                measurement.handle_response(at, number);
                continue;
            }
            let number = || {
                count += 1;
                count
            };
            for (number, size) in measurement.poll(now, number) {
                responses.extend(path(now.since_start(), size).map(|rtt| (now + rtt, number)));
            }
        }
        (measurement.result(), count)
    }
}
