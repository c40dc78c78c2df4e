//! Finds out whether a container keeps data on its host.

use std::path::PathBuf;

use serde::Deserialize;

/// Directories that have no data of an application.
const SYSTEM_DIRECTORIES: [&str; 7] = [
    "/dev", "/etc", "/proc", "/run", "/sys", "/var/log", "/var/run",
];

/// A mount of a container, as Docker and Podman show it.
#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerMount {
    #[serde(rename = "Type")]
    kind: String,
    source: PathBuf,
    #[serde(rename = "RW")]
    is_writable: bool,
}

/// Returns whether a container can write to a volume, or to a directory of the host.
pub fn has_state(mounts: &[ContainerMount]) -> bool {
    // Settings and sockets have an extension. The path is not opened, because it may be on an absent file server.
    let is_data = |mount: &ContainerMount| {
        mount.source.extension().is_none()
            && !SYSTEM_DIRECTORIES
                .iter()
                .any(|system| mount.source.starts_with(system))
    };
    let mut writable = mounts.iter().filter(|mount| mount.is_writable);
    writable.any(|mount| mount.kind == "volume" || (mount.kind == "bind" && is_data(mount)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writable_volumes_and_data_directories_are_state() {
        for (kind, source, is_writable, expected) in [
            ("volume", "/var/lib/docker/volumes/a/_data", true, true),
            ("volume", "/var/lib/docker/volumes/a/_data", false, false),
            ("bind", "/srv/shop/data", true, true),
            ("bind", "/srv/shop/nginx.conf", true, false),
            ("bind", "/etc/localtime", true, false),
            ("tmpfs", "", true, false),
        ] {
            let mount = ContainerMount {
                kind: kind.to_owned(),
                source: source.into(),
                is_writable,
            };

            assert_eq!(has_state(&[mount]), expected, "{kind} {source}");
        }
    }
}
