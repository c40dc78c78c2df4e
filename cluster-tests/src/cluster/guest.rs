//! Tests that need a kernel of their own.

use anyhow::ensure;
use tokio::process::Command;

/// Runs the ignored test with this name in `cluster-tests/guest`, and returns `true`. In that guest, returns `false` at once.
pub async fn repeat_in_guest(test: &str) -> anyhow::Result<bool> {
    if is_in_guest() {
        return Ok(false);
    }
    let mut guest = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/guest"));
    guest.arg(std::env::current_exe()?);
    let output = guest
        .args(["--ignored", "--color=never", test])
        .output()
        .await?;
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(printed.contains("ok. 1 passed"), "{printed}");
    Ok(true)
}

pub(super) fn is_in_guest() -> bool {
    std::env::var_os("IN_GUEST").is_some()
}
