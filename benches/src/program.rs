//! The program that a benchmark measures.

use std::{path::PathBuf, process::Stdio};

use anyhow::{Context, ensure};

/// Builds the program in release mode and returns its path.
pub fn build() -> anyhow::Result<PathBuf> {
    let output = std::process::Command::new(env!("CARGO"))
        .args(["build", "--release", "--package", "weft", "--bin", "weft"])
        // Both packages are built together, so that their dependencies have the same features and are not built twice.
        .args(["--package", "benches"])
        .arg("--message-format=json-render-diagnostics")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "cannot build the program");
    let messages = String::from_utf8_lossy(&output.stdout);
    let executable = messages
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter_map(|message| message.get("executable")?.as_str().map(PathBuf::from))
        .next_back();
    executable.context("the output of cargo contains no executable")
}
