//! Reads the names of containers from Podman's storage. Podman replaces these files atomically, so reading needs no lock.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde::Deserialize;

/// The second has the containers with `--rm`, or all containers of a transient store.
const FILE_NAMES: [&str; 2] = ["containers.json", "volatile-containers.json"];
/// A larger file counts as unreadable.
const FILE_MAX: u64 = 32 << 20;

/// The lists of containers in some directories, as they were read.
#[derive(Default)]
pub(super) struct ContainerLists(BTreeMap<PathBuf, ContainerList>);

struct ContainerList {
    version: Option<ListVersion>,
    containers: io::Result<Vec<StorageEntry>>,
}

#[derive(PartialEq)]
struct ListVersion {
    inode: u64,
    modified: SystemTime,
}

#[derive(Deserialize)]
struct StorageEntry {
    id: String,
    #[serde(default)]
    names: Vec<String>,
}

impl ContainerLists {
    /// Returns the name of a container. Each file is read at its first use.
    pub(super) fn name(&mut self, id: &str, directories: &[PathBuf]) -> io::Result<String> {
        let mut failure = None;
        for directory in directories {
            for path in FILE_NAMES.map(|name| directory.join(name)) {
                let list = self.0.entry(path.clone()).or_insert_with(|| ContainerList {
                    // Before the content, so that a concurrent change is noticed later.
                    version: version(&path),
                    containers: read(&path),
                });
                match &list.containers {
                    Ok(all) => {
                        let found = all.iter().find(|entry| entry.id == id);
                        if let Some(name) = found.and_then(|entry| entry.names.first()) {
                            return Ok(name.clone());
                        }
                    }
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => {
                        failure = Some(format!("cannot read {}: {error}", path.display()));
                    }
                }
            }
        }
        let reason =
            failure.unwrap_or_else(|| format!("the daemon does not find it in {directories:?}"));
        Err(io::Error::other(reason))
    }

    /// Returns whether no name was requested.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a file has changed since it was read.
    pub(super) fn is_stale(&self) -> bool {
        self.0
            .iter()
            .any(|(path, list)| version(path) != list.version)
    }
}

fn version(path: &Path) -> Option<ListVersion> {
    let file = fs::metadata(path).ok()?;
    Some(ListVersion {
        inode: file.ino(),
        modified: file.modified().ok()?,
    })
}

fn read(path: &Path) -> io::Result<Vec<StorageEntry>> {
    let file = fs::metadata(path)?;
    if !file.is_file() || file.len() > FILE_MAX {
        return Err(io::Error::other("it is too large, or not a regular file"));
    }
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_found_in_a_new_list_beside_a_damaged_one() {
        let roots = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let directories = roots.each_ref().map(|root| root.path().to_owned());
        fs::write(directories[0].join("containers.json"), "[").unwrap();
        let mut lists = ContainerLists::default();
        let error = lists.name("1", &directories).unwrap_err();
        assert!(error.to_string().starts_with("cannot read"), "{error}");
        assert!(!lists.is_stale());

        let list = r#"[{"id":"2"},{"id":"1","names":["web"],"layer":"3"}]"#;
        fs::write(directories[1].join("volatile-containers.json"), list).unwrap();

        assert!(lists.is_stale());
        let name = ContainerLists::default().name("1", &directories);
        assert_eq!(name.unwrap(), "web");
    }
}
