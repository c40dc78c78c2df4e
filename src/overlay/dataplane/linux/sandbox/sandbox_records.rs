//! Records of the endpoints in sandboxes. Each is a file next to the network namespaces. All are deleted when the host
//! reboots, like the namespaces.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use crate::{
    SandboxAttachment,
    core::model::{EndpointId, NetworkId},
};

/// The directory of the records.
pub(crate) struct SandboxRecords {
    directory: PathBuf,
}

impl SandboxRecords {
    /// Uses a directory next to the namespaces. It is created when needed.
    pub(crate) fn next_to(namespaces: &Path) -> Self {
        Self {
            directory: namespaces.join("sandboxes"),
        }
    }

    /// Stores a record. The file is written atomically, so that a crash leaves no partial record.
    pub(crate) fn add(&self, network: NetworkId, placed: &SandboxAttachment) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let path = self.path(network, placed.placement.endpoint);
        let begun = path.with_extension("new");
        fs::write(&begun, serde_json::to_vec(placed)?)?;
        fs::rename(begun, path)
    }

    /// Deletes a record, and the directory if it is empty.
    pub(crate) fn remove(&self, network: NetworkId, endpoint: EndpointId) {
        if fs::remove_file(self.path(network, endpoint)).is_ok() {
            // This fails while the directory contains other records.
            let _ = fs::remove_dir(&self.directory);
        }
    }

    /// Returns the records of a network. Invalid files are logged and skipped.
    pub(crate) fn list(&self, network: NetworkId) -> Vec<SandboxAttachment> {
        let of_network = self.files().into_iter().filter(|(of, _)| *of == network);
        let read = of_network.filter_map(|(_, path)| {
            let text = fs::read(&path).ok()?;
            let placed = serde_json::from_slice(&text);
            if let Err(error) = &placed {
                tracing::warn!(path = %path.display(), %error, "invalid record of a sandbox, ignored");
            }
            placed.ok()
        });
        read.collect()
    }

    /// Deletes the records of all networks except these.
    pub(crate) fn keep_only(&self, networks: &BTreeSet<NetworkId>) {
        for (network, path) in self.files() {
            if !networks.contains(&network) {
                // A remaining file is harmless: its network no longer exists.
                let _ = fs::remove_file(path);
            }
        }
        let _ = fs::remove_dir(&self.directory);
    }

    fn files(&self) -> Vec<(NetworkId, PathBuf)> {
        let entries = fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten();
        let named = entries.filter_map(|entry| {
            let name = entry.file_name();
            let (network, _endpoint) = name.to_str()?.split_once('-')?;
            Some((NetworkId(network.parse().ok()?), entry.path()))
        });
        named
            .filter(|(_, path)| path.extension().is_none())
            .collect()
    }

    fn path(&self, network: NetworkId, endpoint: EndpointId) -> PathBuf {
        self.directory.join(format!("{network}-{endpoint}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Placement, SandboxId, core::model::Mac};

    #[test]
    fn records_survive_a_restart_and_are_deleted_with_their_endpoint() {
        let place = tempfile::tempdir().unwrap();
        let before = SandboxRecords::next_to(place.path());
        for n in [1, 2] {
            before.add(NetworkId(7), &placed(n)).unwrap();
            before.add(NetworkId(8), &placed(n)).unwrap();
        }

        let after = SandboxRecords::next_to(place.path());

        assert_eq!(after.list(NetworkId(7)).len(), 2);
        after.remove(NetworkId(7), EndpointId(1));
        assert_eq!(after.list(NetworkId(7)), [placed(2)]);
        after.keep_only(&BTreeSet::from([NetworkId(8)]));
        assert_eq!(after.list(NetworkId(7)), []);
        assert_eq!(after.list(NetworkId(8)).len(), 2);
        after.keep_only(&BTreeSet::new());
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 0);
    }

    #[test]
    fn invalid_record_files_are_skipped() {
        let place = tempfile::tempdir().unwrap();
        let remembered = SandboxRecords::next_to(place.path());
        remembered.add(NetworkId(7), &placed(1)).unwrap();
        for name in ["7-garbage", "7-begun.new", "README"] {
            fs::write(place.path().join("sandboxes").join(name), "{").unwrap();
        }

        assert_eq!(remembered.list(NetworkId(7)), [placed(1)]);
    }

    fn placed(n: u8) -> SandboxAttachment {
        SandboxAttachment {
            path: format!("/run/netns/{n}").into(),
            sandbox: Some(SandboxId(u64::from(n))),
            link: format!("weft{n}"),
            placement: Placement {
                endpoint: EndpointId(u128::from(n)),
                mac: Mac([2, 0, 0, 0, 0, n]),
                addresses: vec![crate::core::model::Prefix("10.0.0.2/24".parse().unwrap())],
                name: Some("eth0".to_owned()),
                prefix: "eth".to_owned(),
                routes: Vec::new(),
            },
        }
    }
}
