//! Overload of this node and of single members. It makes failure detection slower instead of wrong.
//!
//! A node that waits for a processor sees that in its own timers: they expire late. It then stretches its probes and suspicions, like the
//! local health multiplier of Lifeguard (§IV-A). Lifeguard counts failed probes instead, so it reacts only after the first false suspicions,
//! and also to packet loss and partitions.
//!
//! A node with a free processor sees the overload of a member in the time that the member needs to refute.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{MemberStatus, MembershipConfig, SwimMember};
use crate::model::{Instant, Mutation, NodeId};

/// Each such delay of the timers adds one to the factor, if `probe_timeout` is at most six times as long.
const DELAY_UNIT_MIN: Duration = Duration::from_millis(25);
const UNITS_PER_TIMEOUT: u32 = 6;
/// Limit of the factor, so that a node that is always overloaded detects failures too.
const FACTOR_MAX: u32 = 32;
/// Up to this factor, a node does not delay the reports of other nodes.
pub(super) const SLIGHT_FACTOR_MAX: u32 = 4;
/// How long a late timer counts. Time in which this node did not run is not included.
const DELAY_MEMORY: Duration = Duration::from_secs(5);
/// Limit of remembered delays. The oldest is dropped.
const DELAYS_MAX: usize = 64;
/// Interval at which an overloaded node measures its delay, and checks the deadlines that it has extended.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(250);

/// A member gets this many times the duration of its last suspicion in addition, for the next one.
const GRACE_FACTOR: u32 = 3;
/// Limit of this time, in multiples of `suspect_for`. A member that was down for longer was not just slow.
const GRACE_MAX: u32 = 8;
/// For how many probe periods a refutation counts.
const GRACE_PERIODS: u32 = 10;

/// The factor by which this node slows its failure detection down.
#[derive(Debug)]
pub(super) struct Slowdown {
    /// Recent late timers: the factor that each one calls for, and until when it counts.
    delays: VecDeque<(u32, Instant)>,
    last_wake: Instant,
    factor: u32,
    stretched: MembershipConfig,
}

impl Slowdown {
    pub(super) fn new(config: &MembershipConfig, now: Instant) -> Self {
        Self {
            delays: VecDeque::new(),
            last_wake: now,
            factor: 1,
            stretched: config.clone(),
        }
    }

    /// Records that the timer for `deadline` has expired now.
    pub(super) fn record_wake(
        &mut self,
        now: Instant,
        deadline: Instant,
        config: &MembershipConfig,
    ) {
        let late = now.saturating_duration_since(deadline.max(self.last_wake));
        self.last_wake = now;
        let unit = (config.probe_timeout / UNITS_PER_TIMEOUT).max(DELAY_UNIT_MIN);
        if late > unit && !config.mutated.has(Mutation::IgnoreOverload) {
            for (_, until) in &mut self.delays {
                *until += late;
            }
            if self.delays.len() == DELAYS_MAX {
                self.delays.pop_front();
            }
            let factor = (late.div_duration_f64(unit).ceil() as u32).min(FACTOR_MAX);
            self.delays.push_back((factor, now + DELAY_MEMORY));
        }
        self.delays.retain(|(_, until)| *until > now);
        // The second longest delay counts, because a single pause is no overload.
        let (mut longest, mut second) = (1, 1);
        for (factor, _) in &self.delays {
            second = second.max(longest.min(*factor));
            longest = longest.max(*factor);
        }
        self.set_factor(second, config);
    }

    fn set_factor(&mut self, factor: u32, config: &MembershipConfig) {
        if factor == self.factor {
            return;
        }
        if self.factor == 1 {
            tracing::info!("this node waits for a processor, failure detection slowed down");
        } else if factor == 1 {
            tracing::info!("failure detection runs at its normal speed again");
        }
        self.factor = factor;
        self.stretched = MembershipConfig {
            probe_period: config.probe_period * factor,
            probe_timeout: config.probe_timeout * factor,
            neighbour_silence: config.neighbour_silence + config.probe_timeout * (factor - 1),
            suspect_for: config.suspect_for * factor,
            gossip_every: config.gossip_every * factor,
            ..config.clone()
        };
    }

    /// Returns the factor; 1 without overload.
    pub(super) fn factor(&self) -> u32 {
        self.factor
    }

    /// Returns the settings with the longer times.
    pub(super) fn config(&self) -> &MembershipConfig {
        &self.stretched
    }

    /// Returns the time of the next measurement. `None` without overload, so that an idle node does not wake up for it.
    pub(super) fn next_check(&self) -> Option<Instant> {
        (self.factor > 1).then_some(self.last_wake + CHECK_EVERY)
    }
}

/// The members that were slow to refute, or down although they were running. There is at most one row per member.
#[derive(Debug, Default)]
pub(super) struct SlowMembers {
    /// The additional time for a refutation, and until when it is granted.
    grace: BTreeMap<NodeId, (Duration, Instant)>,
    /// The members that have returned without a restart, and until when that is recent.
    returned: BTreeMap<NodeId, Instant>,
    /// The same for the members that have a new identity.
    renewed: BTreeMap<NodeId, Instant>,
    /// The additional time of the members with a path that may have to be replaced first.
    distant: BTreeMap<NodeId, Duration>,
}

impl SlowMembers {
    /// Records a change of a member.
    pub(super) fn record_change(
        &mut self,
        now: Instant,
        before: &SwimMember,
        after: &SwimMember,
        config: &MembershipConfig,
    ) {
        let node = after.identity.node;
        if before.identity.boot != after.identity.boot {
            return self.forget(node);
        }
        if after.state != MemberStatus::Alive || config.mutated.has(Mutation::IgnoreOverload) {
            return;
        }
        let until = now + config.probe_period * GRACE_PERIODS;
        if before.state == MemberStatus::Down {
            self.returned.retain(|_, until| *until > now);
            self.returned.insert(node, until);
        }
        if before.identity != after.identity {
            self.renewed.retain(|_, until| *until > now);
            self.renewed.insert(node, until);
        }
        let lasted = now.saturating_duration_since(before.since);
        let limit = config.suspect_for * GRACE_MAX;
        let took = match before.state {
            MemberStatus::Suspect => lasted,
            MemberStatus::Down if lasted < limit => config.suspect_for + lasted,
            MemberStatus::Alive | MemberStatus::Down | MemberStatus::Left => return,
        };
        let grace = (took * GRACE_FACTOR).min(limit).max(self.grace(node, now));
        self.grace.insert(node, (grace, until));
    }

    /// Returns the additional time that a member gets for a suspicion that would end at `due`.
    pub(super) fn grace(&self, node: NodeId, due: Instant) -> Duration {
        let granted = self.grace.get(&node).filter(|(_, until)| due < *until);
        let distant = self.distant.get(&node).copied().unwrap_or_default();
        granted.map_or(distant, |(grace, _)| distant.max(*grace))
    }

    pub(super) fn is_distant(&self, node: NodeId) -> bool {
        self.distant.contains_key(&node)
    }

    pub(super) fn set_distant(&mut self, node: NodeId, added: Option<Duration>) {
        self.distant.remove(&node);
        self.distant.extend(added.map(|added| (node, added)));
    }

    /// Returns whether a member has returned recently together with others, as at the end of a partition.
    pub(super) fn was_partitioned(&self, node: NodeId, due: Instant) -> bool {
        self.returned.len() > 1 && self.returned.get(&node).is_some_and(|until| due < *until)
    }

    /// Returns whether a member has a recent identity. A claim about it cannot date from a partition that has just ended.
    pub(super) fn is_renewed(&self, node: NodeId, due: Instant) -> bool {
        self.renewed.get(&node).is_some_and(|until| due < *until)
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.renewed.remove(&node);
        self.returned.remove(&node);
        self.grace.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_pause_is_no_overload() {
        assert_eq!(factors(&[0, 3_000, 1, 20]), [1, 1, 1, 1]);
    }

    #[test]
    fn factor_follows_the_second_longest_delay_up_to_its_limit() {
        assert_eq!(
            factors(&[100, 50, 200, 9_000, 9_000]),
            [1, 2, 4, 8, FACTOR_MAX]
        );
    }

    #[test]
    fn factor_returns_to_one_after_the_overload() {
        let mut delays = vec![100, 100];
        delays.resize(22, 0);

        let factors = factors(&delays);

        assert_eq!((factors[19], factors[21]), (4, 1));
    }

    /// Returns the factor after each of some timers, which expire this many milliseconds late.
    fn factors(delays: &[u64]) -> Vec<u32> {
        let (config, mut now) = (MembershipConfig::lan(), Instant::default());
        let mut slowdown = Slowdown::new(&config, now);
        let wake = |late: &u64| {
            let deadline = now + CHECK_EVERY;
            now = deadline + Duration::from_millis(*late);
            slowdown.record_wake(now, deadline, &config);
            slowdown.factor()
        };
        delays.iter().map(wake).collect()
    }
}
