//! Runs the README's commands for Docker as printed, on two hosts.

use std::fs;

use anyhow::{bail, ensure};
use cluster_tests::{
    cluster::{EngineHost, Engines, IMAGE},
    manual::{blocks, section},
};

use crate::WEFT;

const README: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn readme_commands_work_as_printed() -> anyhow::Result<()> {
    let engines = Engines::start(WEFT, 2).await?;
    let [one, two] = engines.hosts() else {
        bail!("there must be two hosts");
    };
    // Replacement for the image: the test has no registry.
    let image = format!("docker tag {IMAGE} busybox");
    for host in [one, two] {
        host.use_default_paths().await?;
        host.shell(&image, &[]).await?;
    }
    let readme = fs::read_to_string(README)?;
    let section = section(&readme, "Docker on two hosts")?;

    let outcome = run_blocks(one, two, section).await;

    // Also after a failure, so that no container and no daemon remains.
    for host in [two, one] {
        let script = "docker ps -aq | xargs -r docker rm --force; weft leave --force";
        host.shell(script, &[]).await?;
    }
    outcome?;
    engines.end()
}

async fn run_blocks(one: &EngineHost, two: &EngineHost, section: &str) -> anyhow::Result<()> {
    let [file] = blocks(section, "yaml")[..] else {
        bail!("the README must have one Compose file");
    };
    let [serve, request] = blocks(section, "sh")[..] else {
        bail!("the README must have a block of commands for each host");
    };
    for host in [one, two] {
        let save = r#"mkdir -p hello && echo "$FILE" > hello/compose.yml"#;
        host.shell(save, &[("FILE", file)]).await?;
    }
    one.shell(serve, &[]).await?;
    let token = one.shell("weft token", &[]).await?;
    let joining = [("HOST1", one.address()), ("TOKEN", token.trim())];
    let page = two.shell(request, &joining).await?;
    let promised = format!("prints `{}`", page.trim_end());
    ensure!(section.contains(&promised), "{page}");
    Ok(())
}
