//! Earlier releases: their data in `cluster-tests/released`, and their programs.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};

/// The version of a release.
#[derive(Debug, Clone, Copy)]
pub struct Release(pub &'static str);

impl Release {
    /// The newest release. A cluster can go back to it as long as it has used no new feature.
    pub const PREVIOUS: Self = Self("0.5.0");

    /// Returns the path of its program, which `.ci/released` builds. `WEFT_RELEASED` names another directory with a program
    /// `weft-VERSION`.
    pub fn program(self) -> anyhow::Result<String> {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")? + "/.cache"));
        let directory = variable("WEFT_RELEASED").or_else(|| Some(cache? + "/weft/released"));
        let directory = directory.context("neither WEFT_RELEASED nor HOME is set")?;
        let (version, program) = (self.0, format!("{directory}/weft-{}", self.0));
        let exists = Path::new(&program).exists();
        ensure!(exists, "{program} is missing; run `.ci/released {version}`");
        Ok(program)
    }

    /// Returns the path of a file in its folder.
    pub fn file(self, name: &str) -> PathBuf {
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("released");
        released.join(self.0).join(name)
    }

    /// Creates a data directory with the data of one of its nodes.
    pub fn unpack(self, node: &str, directory: &Path) -> anyhow::Result<()> {
        let packed = self.file(&format!("{node}.redb.gz"));
        let unpacked = Command::new("gzip").arg("-dc").arg(packed).output()?;
        ensure!(unpacked.status.success(), "{unpacked:?}");
        fs::create_dir_all(directory)?;
        Ok(fs::write(directory.join("weft.redb"), unpacked.stdout)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_release_is_the_second_one_in_the_changelog() {
        let lines = include_str!("../../../CHANGELOG.md").lines();
        let headings = lines.filter_map(|line| line.strip_prefix("## ")?.split(' ').next());
        let versions: Vec<_> = headings.collect();

        assert_eq!(
            versions[..2],
            [env!("CARGO_PKG_VERSION"), Release::PREVIOUS.0]
        );
        for version in &versions[1..] {
            assert!(Release(version).file("commit").exists(), "{version}");
        }
    }
}
