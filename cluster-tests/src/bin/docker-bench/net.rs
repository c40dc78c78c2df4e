//! The measured networks, and their containers.

use std::{path::PathBuf, process::Stdio};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use tokio::process::Command;

/// Weft's network.
pub(crate) const WEFT: &str = "app";
/// Swarm's network.
pub(crate) const SWARM: &str = "swarmed";
/// A bridge network on the second host only.
pub(crate) const LOCAL: &str = "local";

/// Creates all of them.
pub(crate) async fn create(engines: &Engines) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("too few hosts")
    };
    // Swarm assigns the first VNIs on the default port to its own networks, so Weft's network uses another port.
    let create = ["network", "create", WEFT, "--option", "vxlan_port=4790"];
    let create = [&create[..], &["--subnet", "10.230.0.0/16"]].concat();
    first.weft(&create).await?.done()?;
    // Engine 20.10 can hang if it creates a network while it enters a swarm.
    for host in engines.hosts() {
        until("the engine has the network", async || {
            host.docker(&["network", "inspect", WEFT]).await?.done()?;
            Ok(Observation::Satisfied(()))
        })
        .await?;
    }
    engines.start_swarm().await?;
    let create = ["network", "create", "--driver", "overlay", "--attachable"];
    let overlay = [&create[..], &[SWARM]].concat();
    first.docker(&overlay).await?.done()?;
    second.docker(&["network", "create", LOCAL]).await?.done()?;
    Ok(())
}

/// Starts an idle container. Retries while the network is not yet known on this host.
pub(crate) async fn until_run(host: &EngineHost, network: &str, name: &str) -> anyhow::Result<()> {
    until_run_with(host, network, name, &[]).await
}

/// The same with more options of `docker run`.
pub(crate) async fn until_run_with(
    host: &EngineHost,
    network: &str,
    name: &str,
    options: &[&str],
) -> anyhow::Result<()> {
    let words = run(network, name);
    let words = [&words[..1], options, &words[1..]].concat();
    until("the container runs", async || {
        let ran = host.docker(&words).await?;
        if ran.done().is_err() {
            remove(host, name).await?;
        }
        Ok(Observation::when(ran.code == Some(0), || {
            ran.stderr.clone()
        }))
    })
    .await
}

/// Returns the arguments of `docker` that start an idle container.
pub(crate) fn run<'a>(network: &'a str, name: &'a str) -> Vec<&'a str> {
    let options = ["run", "--detach", "--network", network, "--name", name];
    let command = ["--stop-signal", "KILL", IMAGE, "sleep", "3600"];
    [&options[..], &command].concat()
}

/// Removes a container if it exists.
pub(crate) async fn remove(host: &EngineHost, name: &str) -> anyhow::Result<()> {
    host.docker(&["rm", "--force", name]).await.map(drop)
}

/// Returns one field of `docker inspect` for a container.
pub(crate) async fn inspect_field(
    host: &EngineHost,
    name: &str,
    what: &str,
) -> anyhow::Result<String> {
    let asked = host.docker(&["inspect", "--format", what, name]).await?;
    Ok(asked.done()?.trim().to_owned())
}

/// Returns the path of a container's network namespace.
pub(crate) async fn namespace(host: &EngineHost, name: &str) -> anyhow::Result<PathBuf> {
    let pid = inspect_field(host, name, "{{.State.Pid}}").await?;
    Ok(format!("/proc/{pid}/ns/net").into())
}

/// Returns a command that runs this program in a network namespace.
pub(crate) fn own_command(namespace: &std::path::Path, args: &[&str]) -> anyhow::Result<Command> {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", namespace.display()))
        .arg(std::env::current_exe().context("cannot find this program's path")?)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    Ok(command)
}
