//! Drops the privileges of a process that parses untrusted input.

use std::io;

use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
pub use rustix::thread::CapabilitySet;
use rustix::{
    io::Errno,
    thread::{
        CapabilitySets, capabilities, remove_capability_from_bounding_set, set_capabilities,
        set_keep_capabilities, set_no_new_privs,
    },
};

/// The user and the group of such a process. Debian and systemd assign this number to no account. Programs of the shared user 65534 could
/// send signals to a process of that user.
const UNPRIVILEGED: u32 = 65_529;

/// The capabilities for a change of the user. The daemon, which has the same ones, must still be able to kill the process.
const CHANGE_USER: CapabilitySet = CapabilitySet::SETUID
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::KILL);

/// Changes to a user that owns no files, with `group` as its only other group. Keeps the capabilities `needed`, and cannot gain others.
///
/// It must be called while the process has one thread. A process that was started with fewer privileges drops what it can:
///
/// - Without one of `needed`, it keeps its user and its capabilities, because the kernel then checks these instead.
/// - It keeps its user if it may not change it, as in a user namespace with one id.
pub fn restrict(needed: CapabilitySet, group: Option<u32>) -> io::Result<()> {
    let held = capabilities(None)?.effective;
    set_no_new_privs(true)?;
    if held.contains(CapabilitySet::SETPCAP) {
        clear_bounding_set()?;
    }
    if !held.contains(needed) {
        return Ok(());
    }
    if held.contains(CHANGE_USER) {
        set_keep_capabilities(true)?;
        match change_user(group) {
            Ok(()) | Err(nix::Error::EPERM | nix::Error::EINVAL) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let sets = CapabilitySets {
        effective: needed,
        permitted: needed,
        inheritable: CapabilitySet::empty(),
    };
    Ok(set_capabilities(None, sets)?)
}

fn clear_bounding_set() -> io::Result<()> {
    for number in 0..u64::BITS {
        match remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << number)) {
            // The kernel has no further capabilities.
            Err(Errno::INVAL) => break,
            removed => removed?,
        }
    }
    Ok(())
}

fn change_user(group: Option<u32>) -> nix::Result<()> {
    let uid = Uid::from_raw(UNPRIVILEGED);
    let gid = Gid::from_raw(UNPRIVILEGED);
    setresgid(gid, gid, gid)?;
    setgroups(group.map(Gid::from_raw).as_slice())?;
    setresuid(uid, uid, uid)
}
