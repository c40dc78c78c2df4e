//! Links between machines: delay, packet loss, duplicates, and blocked directions.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use rand::{Rng, RngExt};

use crate::model::Instant;

/// Initial TCP retransmission timeout, and its maximum.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(200);
const RETRANSMIT_AT_MOST: Duration = Duration::from_secs(60);

/// Properties of all links. Each delay is random, so datagrams can overtake each other.
#[derive(Clone, Debug)]
pub struct Links {
    /// Delay of a datagram or a TCP segment.
    pub delay: Range<Duration>,
    /// Share of lost datagrams. Streams lose as many segments, and retransmit them after a timeout.
    pub loss: f64,
    /// Share of datagrams that arrive twice.
    pub duplicates: f64,
    /// Maximum send and receive rate of a machine.
    pub bytes_per_second: u32,
    /// Size of the receive buffer. Datagrams that do not fit are lost.
    pub receive_buffer: u32,
    /// Blocked directions, as (from, to).
    cut: BTreeSet<(usize, usize)>,
    /// Directions in which only datagrams are blocked, as (from, to).
    datagrams_cut: BTreeSet<(usize, usize)>,
}

impl Default for Links {
    fn default() -> Self {
        Self {
            delay: Duration::from_micros(200)..Duration::from_millis(1),
            loss: 0.0,
            duplicates: 0.0,
            bytes_per_second: 125_000_000,
            receive_buffer: 1024 * 1024,
            cut: BTreeSet::new(),
            datagrams_cut: BTreeSet::new(),
        }
    }
}

impl Links {
    /// Returns whether packets pass from one machine to another.
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// Returns whether datagrams pass from one machine to another.
    pub fn is_open_for_datagrams(&self, from: usize, to: usize) -> bool {
        self.is_open(from, to) && !self.datagrams_cut.contains(&(from, to))
    }

    /// Blocks datagrams in one direction, as a firewall does. Streams pass.
    pub fn cut_datagrams(&mut self, from: usize, to: usize) {
        self.datagrams_cut.insert((from, to));
    }

    /// Blocks one direction. Returns whether it was open. Traffic of a machine to itself is never blocked.
    pub fn cut(&mut self, from: usize, to: usize) -> bool {
        from != to && self.cut.insert((from, to))
    }

    /// Blocks both directions between `side` and all other machines. Returns whether any of them was open.
    pub fn partition(&mut self, side: &BTreeSet<usize>, nodes: usize) -> bool {
        let mut parted = false;
        for &inside in side {
            for outside in (0..nodes).filter(|node| !side.contains(node)) {
                parted |= self.cut(inside, outside);
                parted |= self.cut(outside, inside);
            }
        }
        parted
    }

    /// Removes all blocks.
    pub fn heal(&mut self) {
        self.cut.clear();
        self.datagrams_cut.clear();
    }

    /// Draws the delay of one message.
    pub fn draw_delay(&self, rng: &mut impl Rng) -> Duration {
        rng.random_range(self.delay.clone())
    }

    /// Returns the transmission time of a number of bytes.
    fn transfer(&self, bytes: usize) -> Duration {
        Duration::from_secs_f64(bytes as f64 / f64::from(self.bytes_per_second))
    }

    /// Draws the delay of a number of bytes on a stream. Streams do not share the bandwidth with datagrams.
    ///
    /// Only a lost last segment causes a delay: no later segment reveals the loss, so the sender waits for its
    /// retransmission timeout, which doubles each time (RFC 6298; Linux starts with 200 ms). Earlier losses are
    /// detected at once.
    pub fn draw_call_delay(&self, rng: &mut impl Rng, bytes: usize) -> Duration {
        let mut delay = self.draw_delay(rng) + self.transfer(bytes);
        let mut timer = RETRANSMIT_AFTER;
        while timer < RETRANSMIT_AT_MOST && rng.random_bool(self.loss) {
            delay += timer;
            timer *= 2;
        }
        delay
    }

    /// Returns when a datagram has left a machine whose link is free from `free` on.
    pub fn depart(&self, now: Instant, free: Instant, bytes: usize) -> Instant {
        now.max(free) + self.transfer(bytes)
    }

    /// Returns when a datagram has arrived at a machine whose link is free from `free` on; `None` if the receive
    /// buffer is full.
    pub fn arrive(&self, at: Instant, free: Instant, bytes: usize) -> Option<Instant> {
        let full = self.transfer(self.receive_buffer as usize);
        (free.saturating_duration_since(at) <= full).then(|| at.max(free) + self.transfer(bytes))
    }

    /// Draws the delay of each copy of a datagram that arrives. The list is empty if the datagram is lost.
    pub fn draw_arrivals(&self, rng: &mut impl Rng) -> Vec<Duration> {
        if rng.random_bool(self.loss) {
            return Vec::new();
        }
        let copies = if rng.random_bool(self.duplicates) {
            2
        } else {
            1
        };
        (0..copies).map(|_| self.draw_delay(rng)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_sends_datagrams_one_after_another() {
        let links = Links::default();
        let start = Instant::default();

        let first = links.depart(start, start, 125_000);
        let second = links.depart(start, first, 125_000);

        assert_eq!(first, start + Duration::from_millis(1));
        assert_eq!(second, start + Duration::from_millis(2));
    }

    #[test]
    fn blocking_a_blocked_link_has_no_effect() {
        let mut links = Links::default();

        assert!(links.cut(0, 1));
        assert!(!links.cut(0, 1) && !links.cut(2, 2));
        assert!(!links.partition(&BTreeSet::new(), 3));
        assert!(!links.partition(&BTreeSet::from([0, 1, 2]), 3));
        assert!(links.partition(&BTreeSet::from([0]), 3));
        assert!(!links.is_open(1, 0) && !links.is_open(0, 2) && links.is_open(1, 2));
    }

    #[test]
    fn datagram_is_lost_when_receive_buffer_is_full() {
        let links = Links::default();
        let start = Instant::default();
        let behind = |millis| links.arrive(start, start + Duration::from_millis(millis), 100);

        assert!(behind(8).is_some());
        assert!(behind(9).is_none());
    }
}
