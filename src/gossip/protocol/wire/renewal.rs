//! Schedules the renewal of a certificate: long before it expires, at different times on each node, and again soon
//! after a failure.
//!
//! A certificate is renewed when a third of its lifetime remains, as with the agents of step-ca and SPIRE. So a
//! cluster can be without a leader for that time and loses no node. An expired certificate proves no identity and
//! cannot be renewed.
//!
//! **Invariant:** the wall clock is only compared with the certificate and never accumulated. After a clock step, the
//! next check gives the correct result. Retry delays use the monotonic clock.

use std::time::Duration;

use rand::{Rng, RngExt};

use crate::model::{Instant, Now, UnixMillis};

/// The used fraction of the lifetime at which a certificate is renewed: two thirds, with a random offset of up to a
/// twentieth.
const RENEW_AFTER: std::ops::Range<f64> = 0.617..0.717;

/// Longest interval between checks, because the clock may have stepped or the host may have been suspended.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Retry delays after the first and after repeated failures, as fractions of the lifetime, with their limits.
const RETRY_FIRST: u32 = 64;
const RETRY_LAST: u32 = 8;
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_FIRST_MAX: Duration = Duration::from_secs(60);
const RETRY_LAST_MAX: Duration = Duration::from_secs(3600);

/// The validity period of a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Validity {
    /// Start of the period.
    pub from: UnixMillis,
    /// End of the period.
    pub until: UnixMillis,
}

/// Validity of a certificate at a certain time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CertificateStatus {
    /// The validity period has not started: the clock of this node or of the issuer is wrong.
    NotYetValid,
    /// The certificate is valid.
    Valid,
    /// The certificate has expired.
    Expired,
}

impl Validity {
    /// Returns the validity at the time `wall`.
    pub fn status(&self, wall: UnixMillis) -> CertificateStatus {
        if wall < self.from {
            CertificateStatus::NotYetValid
        } else if wall > self.until {
            CertificateStatus::Expired
        } else {
            CertificateStatus::Valid
        }
    }

    /// Returns the length of the validity period.
    pub fn life(&self) -> Duration {
        Duration::from_millis(self.until.0.saturating_sub(self.from.0))
    }
}

/// The next action for a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RenewalAction {
    /// Renew it now.
    Now,
    /// Check again after this time.
    After(Duration),
}

/// The renewal schedule of one certificate.
#[derive(Clone, Debug)]
pub struct Renewal {
    validity: Validity,
    at: UnixMillis,
    failures: u32,
    not_before: Instant,
}

impl Renewal {
    /// Schedules the renewal. `rng` gives a different time to each node, so that certificates issued together are not
    /// renewed together.
    pub fn new(validity: Validity, rng: &mut impl Rng) -> Self {
        let part = validity.life().mul_f64(rng.random_range(RENEW_AFTER));
        let part = u64::try_from(part.as_millis()).unwrap_or(u64::MAX);
        Self {
            validity,
            at: UnixMillis(validity.from.0.saturating_add(part)),
            failures: 0,
            not_before: Instant::default(),
        }
    }

    /// Returns the validity period of the certificate.
    pub fn validity(&self) -> Validity {
        self.validity
    }

    /// Schedules an immediate renewal, because the certificate authority has changed.
    pub fn handle_superseded(&mut self) {
        self.at = UnixMillis(0);
    }

    /// Schedules a retry after a failed renewal. The delay grows with each failure.
    pub fn handle_failed(&mut self, now: Instant) {
        let life = self.validity.life();
        let first = (life / RETRY_FIRST).clamp(RETRY_MIN, RETRY_FIRST_MAX);
        let last = (life / RETRY_LAST).clamp(RETRY_MIN, RETRY_LAST_MAX);
        let pause = first.saturating_mul(1 << self.failures.min(16)).min(last);
        self.failures = self.failures.saturating_add(1);
        self.not_before = now + pause;
    }

    /// Returns the next action.
    pub fn due(&self, now: Now) -> RenewalAction {
        let wait = self.not_before.saturating_duration_since(now.instant);
        if !wait.is_zero() {
            return RenewalAction::After(wait.min(CHECK_INTERVAL));
        }
        let left = Duration::from_millis(self.at.0.saturating_sub(now.wall.0));
        // The clock was ahead when a certificate was issued that is not valid yet.
        let is_from_future = self.validity.status(now.wall) == CertificateStatus::NotYetValid;
        if left.is_zero() || is_from_future {
            RenewalAction::Now
        } else {
            RenewalAction::After(left.min(CHECK_INTERVAL))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;

    const DAY: u64 = 24 * 3600 * 1000;

    fn now(instant: u64, wall: u64) -> Now {
        Now {
            instant: Instant::from_start(Duration::from_millis(instant)),
            wall: UnixMillis(wall),
        }
    }

    fn renewal(from: u64, until: u64, seed: u64) -> Renewal {
        let validity = Validity {
            from: UnixMillis(from),
            until: UnixMillis(until),
        };
        Renewal::new(validity, &mut StdRng::seed_from_u64(seed))
    }

    #[test]
    fn certificates_issued_together_are_renewed_at_different_times() {
        let at: std::collections::BTreeSet<u64> = (0..100)
            .map(|seed| renewal(0, 90 * DAY, seed).at.0 / DAY)
            .collect();

        assert!(at.len() >= 7, "{at:?}");
        assert!(at.iter().all(|day| (55..=64).contains(day)), "{at:?}");
    }

    #[test]
    fn clock_step_affects_only_the_current_check() {
        let renewal = renewal(0, 90 * DAY, 1);

        assert_eq!(
            renewal.due(now(0, DAY)),
            RenewalAction::After(CHECK_INTERVAL)
        );
        assert_eq!(renewal.due(now(1, 4000 * DAY)), RenewalAction::Now);
        assert_eq!(renewal.due(now(2, 0)), RenewalAction::After(CHECK_INTERVAL));
    }

    #[test]
    fn certificate_that_is_not_valid_yet_is_renewed() {
        let mut renewal = renewal(10 * DAY, 100 * DAY, 1);

        assert_eq!(renewal.due(now(0, 9 * DAY)), RenewalAction::Now);
        renewal.handle_failed(now(0, 9 * DAY).instant);
        assert!(matches!(
            renewal.due(now(1, 9 * DAY)),
            RenewalAction::After(_)
        ));
        assert_eq!(
            renewal.due(now(90_000, 10 * DAY)),
            RenewalAction::After(CHECK_INTERVAL)
        );
    }

    #[test]
    fn retry_delay_is_limited_and_uses_the_monotonic_clock() {
        let mut renewal = renewal(0, 90 * DAY, 1);
        let mut at = 0;
        for _ in 0..20 {
            assert_eq!(renewal.due(now(at, 80 * DAY)), RenewalAction::Now);
            renewal.handle_failed(now(at, 0).instant);
            assert!(matches!(
                renewal.due(now(at, 80 * DAY)),
                RenewalAction::After(_)
            ));
            at += 3_600_000;
        }
    }

    #[test]
    fn certificate_is_renewed_immediately_after_a_ca_change() {
        let mut renewal = renewal(0, 90 * DAY, 1);

        renewal.handle_superseded();

        assert_eq!(renewal.due(now(0, DAY)), RenewalAction::Now);
        renewal.handle_failed(now(0, DAY).instant);
        assert!(matches!(renewal.due(now(1, DAY)), RenewalAction::After(_)));
        assert_eq!(renewal.due(now(60_000, DAY)), RenewalAction::Now);
    }

    proptest! {
        /// At least a quarter of any lifetime remains at the renewal, which is enough for three attempts.
        #[test]
        fn renewal_leaves_time_for_three_attempts(life in 5_000..10_000 * DAY, seed in any::<u64>()) {
            let mut renewal = renewal(1_000, 1_000 + life, seed);
            let mut at = renewal.at.0;
            prop_assert!(at > 1_000 + life / 2 && at < 1_000 + life * 3 / 4);

            for _ in 0..3 {
                prop_assert_eq!(renewal.due(now(at, at)), RenewalAction::Now);
                renewal.handle_failed(now(at, at).instant);
                while let RenewalAction::After(pause) = renewal.due(now(at, at)) {
                    at += u64::try_from(pause.as_millis()).unwrap().max(1);
                }
            }

            prop_assert_eq!(renewal.validity().status(UnixMillis(at)), CertificateStatus::Valid);
        }
    }
}
