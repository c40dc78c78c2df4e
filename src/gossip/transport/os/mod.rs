//! The calls that differ between operating systems.
//!
//! `portable` serves all systems but Linux. The feature `portable` selects it on Linux too, so that tests can run it there.

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
mod portable;

use std::io;

use ipnet::IpNet;

#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub(crate) use self::linux::{
    HostSocket, allow_missing_address, interface_addresses, set_buffer_sizes,
};
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
pub(crate) use self::portable::{
    HostSocket, allow_missing_address, interface_addresses, set_buffer_sizes,
};

/// An address of this host, with the state of its interface.
pub(crate) struct InterfaceAddress {
    pub(crate) net: IpNet,
    pub(crate) interface: String,
    pub(crate) is_up: bool,
    pub(crate) has_carrier: bool,
}

/// Returns whether the kernel lacks the address family of a socket.
pub(crate) fn is_unknown_family(error: &io::Error) -> bool {
    #[cfg(unix)]
    const NO_SUCH_FAMILY: i32 = nix::libc::EAFNOSUPPORT;
    /// `WSAEAFNOSUPPORT`.
    #[cfg(windows)]
    const NO_SUCH_FAMILY: i32 = 10_047;
    error.raw_os_error() == Some(NO_SUCH_FAMILY)
}

/// Returns the time in which the host was suspended and the clock of `Instant` has stood still.
#[cfg(any(target_os = "linux", target_vendor = "apple"))]
pub(crate) fn uncounted_suspend() -> std::time::Duration {
    use std::time::Duration;

    use nix::time::ClockId;

    // In this order, a pause between the calls gives too small a difference.
    #[cfg(target_os = "linux")]
    let clocks = [ClockId::CLOCK_BOOTTIME, ClockId::CLOCK_MONOTONIC];
    #[cfg(target_vendor = "apple")]
    let clocks =
        [nix::libc::CLOCK_MONOTONIC_RAW, nix::libc::CLOCK_UPTIME_RAW].map(ClockId::from_raw);
    match clocks.map(|clock| clock.now().map(Duration::from)) {
        [Ok(with_suspend), Ok(without)] => with_suspend.saturating_sub(without),
        _ => Duration::ZERO,
    }
}

/// On Windows, the performance counter of `Instant` also counts a suspend.
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
pub(crate) fn uncounted_suspend() -> std::time::Duration {
    std::time::Duration::ZERO
}
