//! The only module that reads clocks and asks the operating system for random numbers.

use std::{
    sync::{
        LazyLock,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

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

/// The monotonic clock of the runtime, and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: tokio::time::Instant,
    /// The wall clock at the start, if it follows the monotonic clock instead of that of the host.
    virtual_wall: Option<UnixMillis>,
}

impl Clock {
    /// Starts the monotonic clock.
    pub fn start() -> Self {
        Self {
            start: tokio::time::Instant::now(),
            virtual_wall: None,
        }
    }

    /// Starts a clock that reads no time of the host if the clock of the runtime is paused.
    #[doc(hidden)]
    pub fn start_virtual(wall: UnixMillis) -> Self {
        Self {
            virtual_wall: Some(wall),
            ..Self::start()
        }
    }

    /// Reads both clocks.
    pub fn now(&self) -> Now {
        let elapsed = self.start.elapsed();
        let advanced = |start: UnixMillis| UnixMillis(start.0 + elapsed.as_millis() as u64);
        Now {
            instant: Instant::from_start(elapsed),
            wall: self.virtual_wall.map_or_else(wall, advanced),
        }
    }

    /// As [`next_tick`]. A virtual clock counts the periods from its own start.
    #[doc(hidden)]
    pub async fn next_tick(self, period: Duration) {
        match self.virtual_wall {
            Some(_) => next_multiple(self.start, period).await,
            None => next_tick(period).await,
        }
    }

    /// Converts an instant of this clock to one of tokio.
    pub(super) fn to_tokio(self, instant: Instant) -> tokio::time::Instant {
        self.start + instant.since_start()
    }
}

/// Reads a monotonic clock that also counts the time in which the host was suspended. Compare its values only with each other.
#[doc(hidden)]
pub fn boot_time() -> tokio::time::Instant {
    static SUSPENDED_MS: AtomicU64 = AtomicU64::new(0);
    let suspended = crate::os::uncounted_suspend().as_millis() as u64;
    SUSPENDED_MS.fetch_max(suspended, Ordering::Relaxed);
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
    next_multiple(*START, period).await;
}

async fn next_multiple(start: tokio::time::Instant, period: Duration) {
    let now = tokio::time::Instant::now();
    let passed = (now - start).as_nanos() % period.as_nanos().max(1);
    tokio::time::sleep_until(now + (period - Duration::from_nanos_u128(passed))).await;
}
