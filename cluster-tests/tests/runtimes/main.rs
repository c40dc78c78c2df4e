//! Other programs that use Weft: container runtimes, QEMU, HTTP clients and the tools of Prometheus.

mod cni;
mod containerd;
mod http_api;
mod metrics;
mod namespaces;
mod podman;
mod virtual_machines;

use std::{path::Path, process::Command};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, CommandOutput, Namespace, Node, run};
use weft::{
    api::http::types::{CreateEndpoint, JoinQuery},
    core::model::Name,
};

const WEFT: &str = env!("CARGO_BIN_EXE_weft-under-test");

/// Fails if one of these programs is not in `PATH`.
fn require(programs: &[&str]) -> anyhow::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    for program in programs {
        let exists = std::env::split_paths(&path).any(|place| place.join(program).exists());
        ensure!(exists, "{program} is not installed");
    }
    Ok(())
}

/// Runs a script in a directory.
async fn shell(directory: &Path, script: &str) -> anyhow::Result<CommandOutput> {
    let mut shell = Command::new("sh");
    shell.current_dir(directory).env("no_proxy", "*");
    shell.args(["-ec", script]);
    run(shell.into(), b"").await
}

/// Returns the first block of code after a heading in a page of the documentation.
fn code_block<'a>(page: &'a str, heading: &str) -> anyhow::Result<&'a str> {
    let (_, section) = page.split_once(heading).context("no such heading")?;
    let block = section.split("```").nth(1).context("no code")?;
    Ok(block.trim_start_matches(char::is_alphabetic))
}

/// Returns the URL of the TCP server that a node has logged last.
fn logged_url(node: &Node) -> anyhow::Result<String> {
    let log = node.logged();
    let (_, rest) = log.rsplit_once(" url=").context("no URL in the log")?;
    Ok(rest.lines().next().unwrap_or_default().to_owned())
}

/// Attaches an endpoint of a node to network `app`. Returns its namespace and its address.
async fn endpoint(
    cluster: &Cluster,
    node: usize,
    name: &str,
) -> anyhow::Result<(Namespace, String)> {
    let sandbox = Namespace::create()?;
    let client = cluster[node].client();
    let requested = CreateEndpoint::new(Name::new(name)?);
    client.endpoint_create("app", &requested).await?;
    let place = JoinQuery {
        netns: Some(sandbox.path().display().to_string()),
        ..JoinQuery::default()
    };
    let joined = client.endpoint_enter("app", name, &place).await?;
    let address = joined.address.context("no address")?.0.addr();
    Ok((sandbox, address.to_string()))
}
