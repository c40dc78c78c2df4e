//! Namespaces of this process. Mounts and network namespaces that it creates are visible only to itself and its nodes,
//! and the kernel removes them with the last of these processes.

use std::{fs, io, path::Path};

use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
    unistd::{getegid, geteuid},
};

/// `CAP_NET_ADMIN`, `CAP_NET_RAW` and `CAP_SYS_ADMIN` as bits of `CapEff` in `/proc/self/status`.
const CAPABILITIES: u64 = (1 << 12) | (1 << 13) | (1 << 21);
/// Settings that forbid user namespaces.
const USER_NAMESPACE_SYSCTLS: [(&str, &str); 4] = [
    ("user.max_user_namespaces", "0"),
    ("user.max_mnt_namespaces", "0"),
    ("kernel.unprivileged_userns_clone", "0"),
    ("kernel.apparmor_restrict_unprivileged_userns", "1"),
];

/// Why this process cannot have namespaces of its own.
#[derive(Debug, thiserror::Error)]
pub enum IsolationError {
    /// A seccomp filter forbids them.
    #[error(
        "the seccomp filter of this container or service forbids namespaces ({0}); with Docker, add --cap-add SYS_ADMIN --security-opt apparmor=unconfined"
    )]
    Seccomp(io::Error),
    /// The setting of the kernel with this name and value forbids them.
    #[error(
        "the setting {0}={1} forbids user namespaces ({2}); change it, or run the command as root"
    )]
    Setting(&'static str, &'static str, io::Error),
    /// Any other cause.
    #[error("cannot create namespaces: {0}")]
    Other(io::Error),
}

/// The result of [`isolate`].
pub type Isolation = Result<(), IsolationError>;

/// Moves this process to its own mount namespace, and to a user namespace if it lacks capabilities.
///
/// The process must have one thread: the kernel allows no other process to enter a user namespace.
pub fn isolate() -> Isolation {
    enter().map_err(|error| {
        let has_seccomp_filter = status("Seccomp").as_deref() == Some("2");
        explain(error, has_seccomp_filter, sysctl)
    })
}

fn enter() -> io::Result<()> {
    if !has_capabilities() {
        let (user, group) = (geteuid(), getegid());
        unshare(CloneFlags::CLONE_NEWUSER)?;
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
        fs::write("/proc/self/gid_map", format!("0 {group} 1"))?;
    }
    unshare(CloneFlags::CLONE_NEWNS)?;
    let none = None::<&str>;
    let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    Ok(mount(none, "/", none, private, none)?)
}

fn has_capabilities() -> bool {
    let effective = status("CapEff").and_then(|value| u64::from_str_radix(&value, 16).ok());
    effective.is_some_and(|effective| effective & CAPABILITIES == CAPABILITIES)
}

/// Finds the cause of the error.
fn explain(
    error: io::Error,
    has_seccomp_filter: bool,
    setting: impl Fn(&str) -> Option<String>,
) -> IsolationError {
    if has_seccomp_filter {
        return IsolationError::Seccomp(error);
    }
    let forbids = |(name, value): &&(&str, &str)| setting(name).as_deref() == Some(*value);
    match USER_NAMESPACE_SYSCTLS.iter().find(forbids) {
        Some((name, value)) => IsolationError::Setting(name, value, error),
        None => IsolationError::Other(error),
    }
}

pub(super) fn sysctl(name: &str) -> Option<String> {
    let value = fs::read_to_string(format!("/proc/sys/{}", name.replace('.', "/"))).ok()?;
    Some(value.trim().to_owned())
}

fn status(field: &str) -> Option<String> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mut lines = status.lines();
    lines.find_map(|line| {
        Some(
            line.strip_prefix(field)?
                .strip_prefix(':')?
                .trim()
                .to_owned(),
        )
    })
}

/// Mounts a directory on itself. [`unmount`] then also removes what nodes have mounted in it.
pub(super) fn mount_on_itself(directory: &Path) -> io::Result<()> {
    mount_on(directory, directory)
}

pub(super) fn mount_on(source: &Path, target: &Path) -> io::Result<()> {
    let none = None::<&str>;
    Ok(mount(Some(source), target, none, MsFlags::MS_BIND, none)?)
}

/// Removes the mount of a directory and all mounts in it.
pub(super) fn unmount(directory: &Path) -> io::Result<()> {
    Ok(umount2(directory, MntFlags::MNT_DETACH)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_names_the_forbidding_setting() {
        let error = || io::Error::from_raw_os_error(1);
        let ubuntu = |name: &str| {
            let is_set = name == "kernel.apparmor_restrict_unprivileged_userns";
            is_set.then(|| "1".to_owned())
        };

        let on_host = explain(error(), false, ubuntu).to_string();
        let in_container = explain(error(), true, ubuntu).to_string();
        let unknown = explain(error(), false, |_| None).to_string();

        assert!(on_host.contains("kernel.apparmor_restrict_unprivileged_userns=1"));
        assert!(in_container.contains("seccomp"));
        assert!(unknown.contains("Operation not permitted"));
    }
}
