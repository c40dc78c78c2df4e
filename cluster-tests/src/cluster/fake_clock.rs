//! A wall clock that a test can set, with `libfaketime`.

use std::{fs, path::PathBuf};

use anyhow::Context;

use super::node::Node;

/// File name of the library that replaces the clock of a process, in a directory that depends on the architecture.
const LIBRARY: &str = "faketime/libfaketime.so.1";

/// The wall clock of one node. The monotonic clock is not affected.
#[derive(Debug)]
pub struct FakeClock {
    file: PathBuf,
}

impl FakeClock {
    /// Gives a node a clock of its own from its next start.
    pub fn install(node: &mut Node) -> anyhow::Result<Self> {
        let library = library().context("libfaketime is missing (package faketime)")?;
        let file = node.data_dir().with_file_name("clock");
        node.set("LD_PRELOAD", &library.to_string_lossy());
        node.set("FAKETIME_TIMESTAMP_FILE", &file.to_string_lossy());
        node.set("FAKETIME_NO_CACHE", "1");
        node.set("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        let clock = Self { file };
        clock.set(0)?;
        Ok(clock)
    }

    /// Sets the clock to the real time plus a number of seconds.
    pub fn set(&self, ahead: i64) -> anyhow::Result<()> {
        // A process must not read an incomplete file.
        let next = self.file.with_extension("next");
        fs::write(&next, format!("{ahead:+}"))?;
        fs::rename(&next, &self.file).context("cannot set the clock")
    }
}

fn library() -> Option<PathBuf> {
    let directories = fs::read_dir("/usr/lib").ok()?.flatten();
    let candidates = directories.map(|directory| directory.path().join(LIBRARY));
    candidates.into_iter().find(|library| library.exists())
}
