//! Estimates the memory of a cluster on this machine, so that one that does not fit is refused before it starts.

use std::{fs, path::Path};

const MEBIBYTE: f64 = 1_048_576.0;
const GIBIBYTE: f64 = 1_024.0 * MEBIBYTE;
/// Bytes of an idle node, and for each of its members: of a daemon with its helper processes, and of a simulated node.
const DAEMON: (f64, f64) = (10.0 * MEBIBYTE, 50_000.0);
const SIMULATED_NODE: (f64, f64) = (0.3 * MEBIBYTE, 130.0);
/// Bytes that a node needs for an entry besides its value.
const ENTRY: f64 = 600.0;
/// Bytes of a shared entry: once, and on each node.
const SHARED_ENTRY: (f64, f64) = (900.0, 30.0);
/// How often a value is in the memory of a node at the peak: in its table, and in messages.
const VALUE_COPIES: f64 = 2.0;

/// A cluster would exhaust the memory.
#[derive(Debug, thiserror::Error)]
#[error("{nodes} nodes with {entries} entries need about {:.1} GiB of memory, but {:.1} GiB are available", .needed / GIBIBYTE, .available / GIBIBYTE)]
pub(crate) struct MemoryShortage {
    nodes: usize,
    entries: u64,
    needed: f64,
    available: f64,
}

/// The size of a cluster in which each node has all entries.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClusterSize {
    pub(crate) nodes: usize,
    pub(crate) is_simulated: bool,
    pub(crate) entries: u64,
    /// How many of the entries all simulated nodes share, because they have started with copies of one state.
    pub(crate) shared_entries: u64,
    /// Bytes of a value.
    pub(crate) value_len: u32,
}

impl ClusterSize {
    /// Returns the size of a cluster of daemons with few entries.
    pub(crate) fn of_daemons(nodes: usize) -> Self {
        Self {
            nodes,
            ..Self::default()
        }
    }

    /// Accepts any size if the kernel does not show its memory.
    pub(crate) fn check_memory(self) -> Result<(), MemoryShortage> {
        let nodes = self.nodes as f64;
        let (idle, member) = if self.is_simulated {
            SIMULATED_NODE
        } else {
            DAEMON
        };
        let entry = ENTRY + VALUE_COPIES * f64::from(self.value_len);
        let (shared, own) = (
            self.shared_entries as f64,
            (self.entries - self.shared_entries) as f64,
        );
        let of_node = idle + nodes * member + own * entry + shared * SHARED_ENTRY.1;
        let needed = nodes * of_node + shared * SHARED_ENTRY.0;
        match available(Path::new("/")).filter(|available| *available < needed) {
            Some(available) => Err(MemoryShortage {
                nodes: self.nodes,
                entries: self.entries,
                needed,
                available,
            }),
            None => Ok(()),
        }
    }
}

/// Returns the bytes that the machine has available, or the limit of a cgroup of this process if that is lower.
fn available(root: &Path) -> Option<f64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let of_machine = read("proc/meminfo".as_ref()).lines().find_map(|line| {
        let number = line.strip_prefix("MemAvailable:")?.strip_suffix("kB")?;
        Some(number.trim().parse::<f64>().ok()? * 1_024.0)
    });
    let mut limits = Vec::from_iter(of_machine);
    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (directory, file, group) = match Vec::from_iter(line.splitn(3, ':'))[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit = read(&Path::new(directory).join(group).join(file));
            limits.extend(limit.trim().parse::<f64>());
        }
    }
    limits.into_iter().reduce(f64::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_limit_of_the_machine_and_of_all_cgroups_counts() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            available(root.path())
        };

        assert_eq!(write("proc/self/cgroup", "4:memory:/old\n0::/a/b\n"), None);
        assert_eq!(
            write("proc/meminfo", "MemAvailable:   8 kB\n"),
            Some(8_192.0)
        );
        assert_eq!(
            write("sys/fs/cgroup/a/b/memory.max", "max\n"),
            Some(8_192.0)
        );
        assert_eq!(write("sys/fs/cgroup/a/memory.max", "500\n"), Some(500.0));
        assert_eq!(
            write("sys/fs/cgroup/memory/old/memory.limit_in_bytes", "90\n"),
            Some(90.0)
        );
    }
}
