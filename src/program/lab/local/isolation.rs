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

/// Moves this process to its own mount namespace, and to a user namespace if it lacks capabilities. The error names the
/// setting that forbids it.
///
/// The process must have one thread: the kernel allows no other process to enter a user namespace.
pub fn isolate() -> Result<(), String> {
    enter().map_err(|error| {
        let has_seccomp_filter = status("Seccomp").as_deref() == Some("2");
        explain(&error, has_seccomp_filter, sysctl)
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

/// Names the cause of the error and what to do.
fn explain(
    error: &io::Error,
    has_seccomp_filter: bool,
    setting: impl Fn(&str) -> Option<String>,
) -> String {
    if has_seccomp_filter {
        return format!(
            "the seccomp filter of this container or service forbids namespaces ({error}); \
             with Docker, add --cap-add SYS_ADMIN --security-opt apparmor=unconfined"
        );
    }
    let forbids = |(name, value): &&(&str, &str)| setting(name).as_deref() == Some(*value);
    match USER_NAMESPACE_SYSCTLS.iter().find(forbids) {
        Some((name, value)) => format!(
            "the setting {name}={value} forbids user namespaces ({error}); \
             change it, or run the command as root"
        ),
        None => format!("cannot create namespaces: {error}"),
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
        let error = io::Error::from_raw_os_error(1);
        let ubuntu = |name: &str| {
            let is_set = name == "kernel.apparmor_restrict_unprivileged_userns";
            is_set.then(|| "1".to_owned())
        };

        let on_host = explain(&error, false, ubuntu);
        let in_container = explain(&error, true, ubuntu);
        let unknown = explain(&error, false, |_| None);

        assert!(on_host.contains("kernel.apparmor_restrict_unprivileged_userns=1"));
        assert!(in_container.contains("seccomp"));
        assert!(unknown.contains("Operation not permitted"));
    }
}
