//! Images with programs of this machine. The tests have no registry.

use cluster_tests::cluster::{EngineHost, run};
use tokio::process::Command;

/// The directory with the source files that a recipe uses.
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/docker");
/// Defines `add PROGRAM NAME`, which copies a program with its libraries, and adds busybox.
const BASE: &str = r#"
add() {
    program=$(command -v "$1") || { echo "$1 is not installed" >&2; exit 1; }
    cp "$program" "bin/$2"
    ldd "$program" 2>/dev/null | grep -o '/[^ ]*' | xargs -r cp --parents --target-directory .
}
mkdir -p root/bin root/etc root/www && cd root
add busybox busybox
for applet in sh httpd nc nslookup mv sleep; do ln -s busybox bin/$applet; done
"#;

/// Creates an image on the hosts. The recipe is a shell script that runs in the root directory of the image.
pub(super) async fn import(hosts: &[EngineHost], name: &str, recipe: &str) -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let mut build = Command::new("sh");
    build.args(["-ec", &format!("{BASE}\n{recipe}\ntar -cf ../image.tar .")]);
    build.current_dir(place.path()).env("SOURCES", SOURCES);
    run(build, b"").await?.done()?;
    let archive = place.path().join("image.tar");
    for host in hosts {
        let import = ["import", &archive.to_string_lossy(), name];
        host.docker(&import).await?.done()?;
    }
    Ok(())
}
