//! Runs the README's commands for Docker as printed, on two hosts.

use std::fs;

use anyhow::{Context, bail, ensure};
use cluster_tests::cluster::{EngineHost, Engines, IMAGE};

use crate::WEFT;

const README: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn readme_commands_work_as_printed() -> anyhow::Result<()> {
    let engines = Engines::start(WEFT, 2).await?;
    let [one, two] = engines.hosts() else {
        bail!("there must be two hosts");
    };
    // Replacements for the images: the test has no registry.
    let images = format!(
        "printf 'FROM {IMAGE}\nCMD httpd -f -h /www\n' | docker build --tag nginx - &&
         docker tag {IMAGE} alpine"
    );
    for host in [one, two] {
        host.use_default_paths().await?;
        host.shell(&images, &[]).await?;
    }
    let readme = fs::read_to_string(README)?;
    let docker = blocks(&readme, "## Docker on two hosts")?;

    let outcome = run_blocks(one, two, &docker).await;

    // Also after a failure, so that no container and no daemon remains.
    for host in [two, one] {
        let script = "docker ps -aq | xargs -r docker rm --force; weft leave --force";
        host.shell(script, &[]).await?;
    }
    outcome?;
    engines.end()
}

async fn run_blocks(one: &EngineHost, two: &EngineHost, docker: &[&str]) -> anyhow::Result<()> {
    one.shell(docker[0], &[]).await?;
    let token = one.shell("weft token", &[]).await?;
    let joining = [("HOST1", one.address()), ("TOKEN", token.trim())];
    two.shell(docker[1], &joining).await?;
    for host in [one, two] {
        host.shell(docker[2], &[]).await?;
    }
    one.shell(docker[3], &[]).await?;
    let page = two.shell(docker[4], &[]).await?;
    ensure!(page == "hello from web\n", "{page}");
    Ok(())
}

/// Returns the shell code blocks of a section.
fn blocks<'a>(readme: &'a str, heading: &str) -> anyhow::Result<Vec<&'a str>> {
    let (_, section) = readme.split_once(heading).context("no such heading")?;
    let section = section.split("\n## ").next().unwrap_or_default();
    let blocks = section.split("```sh\n").skip(1);
    Ok(blocks
        .filter_map(|block| block.split("```").next())
        .collect())
}
