//! The only module that reads clocks and asks the operating system for random numbers.

use std::{
    sync::{
        LazyLock,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use nix::time::ClockId;
use rand::{
    SeedableRng, TryRng,
    rngs::{StdRng, SysRng},
};

use crate::core::model::{Instant, Now, UnixMillis};

/// A time before the first release of this program: 2026-01-01. A host without a battery for its clock shows an earlier time
/// after a power failure, until it reaches a time server.
pub const EARLIEST: UnixMillis = UnixMillis(1_767_225_600_000);

/// See [`set_step`].
static STEP_MS: AtomicI64 = AtomicI64::new(0);

/// The monotonic clock and the wall clock of this process.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: std::time::Instant,
}

impl Clock {
    /// Starts the monotonic clock.
    pub fn start() -> Self {
        #[expect(clippy::disallowed_methods, reason = "this is the clock")]
        let start = std::time::Instant::now();
        Self { start }
    }

    /// Reads both clocks.
    pub fn now(&self) -> Now {
        Now {
            instant: Instant::from_start(self.start.elapsed()),
            wall: wall(),
        }
    }

    /// Converts an instant of this clock to one of tokio.
    pub(super) fn to_tokio(self, instant: Instant) -> tokio::time::Instant {
        tokio::time::Instant::from_std(self.start + instant.since_start())
    }
}

/// Reads a monotonic clock that also counts the time in which the host was suspended. Compare its values only with each other.
#[doc(hidden)]
pub fn boot_time() -> tokio::time::Instant {
    static SUSPENDED_MS: AtomicU64 = AtomicU64::new(0);
    // In this order, a pause between the calls gives too small a difference, which is ignored.
    let clocks = [ClockId::CLOCK_BOOTTIME, ClockId::CLOCK_MONOTONIC];
    if let [Ok(boot), Ok(monotonic)] = clocks.map(|clock| clock.now().map(Duration::from)) {
        let suspended = boot.saturating_sub(monotonic).as_millis() as u64;
        SUSPENDED_MS.fetch_max(suspended, Ordering::Relaxed);
    }
    tokio::time::Instant::now() + Duration::from_millis(SUSPENDED_MS.load(Ordering::Relaxed))
}

/// Reads the wall clock. A time before 1970 is returned as 1970.
pub fn wall() -> UnixMillis {
    UnixMillis(u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX))
}

/// As [`wall`], with the full resolution.
pub fn since_epoch() -> Duration {
    #[expect(clippy::disallowed_methods, reason = "this is the clock")]
    let now = SystemTime::now();
    let time = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    match STEP_MS.load(Ordering::Relaxed) {
        0 => time,
        step @ 1.. => time.saturating_add(Duration::from_millis(step.unsigned_abs())),
        step => time.saturating_sub(Duration::from_millis(step.unsigned_abs())),
    }
}

/// Sets the wall clock of this process to that of the host plus a number of milliseconds, for chaos tests. Linux has no namespace
/// for the wall clock, and a static program loads no library that could replace it.
#[doc(hidden)]
pub fn set_step(millis: i64) {
    STEP_MS.store(millis, Ordering::Relaxed);
}

/// Returns a random seed from the operating system.
pub fn seed() -> u64 {
    SysRng
        .try_next_u64()
        .expect("the kernel provides random numbers after boot")
}

/// Returns a cryptographically secure generator, seeded by the operating system.
pub fn entropy() -> StdRng {
    StdRng::try_from_rng(&mut SysRng).expect("the kernel provides random numbers after boot")
}

/// Sleeps until the next multiple of `period`. Tasks that poll this way wake up the process together, not one after the other.
pub async fn next_tick(period: Duration) {
    static START: LazyLock<tokio::time::Instant> = LazyLock::new(tokio::time::Instant::now);
    let (start, now) = (*START, tokio::time::Instant::now());
    let passed = (now - start).as_nanos() % period.as_nanos().max(1);
    tokio::time::sleep_until(now + (period - Duration::from_nanos_u128(passed))).await;
}
