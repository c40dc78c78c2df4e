//! Limits of the host that are too low for many containers.

use std::{fs, io, path::Path};

/// The directory of the network settings.
pub(crate) const SETTINGS: &str = "/proc/sys/net";

/// Minimum sizes of the neighbour tables. All network namespaces of the host share them, so the entries of all containers count; if a
/// table is full, the kernel drops packets. Docker Swarm uses the same values.
const NEIGHBOURS: [(&str, u64); 3] = [
    ("gc_thresh3", 65_536),
    ("gc_thresh2", 49_152),
    ("gc_thresh1", 8_192),
];

/// Raises the limits of the neighbour tables. Keeps higher ones.
pub(crate) fn raise(settings: &Path) {
    for family in ["ipv4", "ipv6"] {
        for (name, minimum) in NEIGHBOURS {
            let path = settings.join(family).join("neigh/default").join(name);
            match raise_limit(&path, minimum) {
                // A kernel without IPv6, or a network namespace without these settings.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot raise the limits of the neighbour tables, so packets may be lost if this host has many containers: \
                         run sysctl -w net.{family}.neigh.default.{name}={minimum}"
                    );
                }
                Ok(()) => {}
            }
        }
    }
}

fn raise_limit(path: &Path, minimum: u64) -> io::Result<()> {
    let current = fs::read_to_string(path)?;
    match current.trim().parse::<u64>() {
        Ok(current) if current >= minimum => Ok(()),
        Ok(_) | Err(_) => fs::write(path, minimum.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_limits_are_raised_and_high_ones_kept() {
        let settings = tempfile::tempdir().unwrap();
        let directory = settings.path().join("ipv4/neigh/default");
        fs::create_dir_all(&directory).unwrap();
        for (name, value) in [
            ("gc_thresh1", "128\n"),
            ("gc_thresh2", "512\n"),
            ("gc_thresh3", "100000\n"),
        ] {
            fs::write(directory.join(name), value).unwrap();
        }

        raise(settings.path());

        let after = ["gc_thresh1", "gc_thresh2", "gc_thresh3"]
            .map(|name| fs::read_to_string(directory.join(name)).unwrap());
        assert_eq!(after, ["8192", "49152", "100000\n"]);
    }
}
