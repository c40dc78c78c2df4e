//! The name of a killed container is removed when the signal is sent, before the engine has cleaned up, and returns with a restart.

use std::process::Stdio;

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

use super::until_joined;

/// `CHECKS` on host 2 sends DNS queries. `KILLED` on host 1 is killed. `RECEIVER` on host 1 receives a signal and continues to run.
const CHECKS: &str = "looks";
const KILLED: &str = "killed";
const RECEIVER: &str = "hears";

pub(super) async fn name_is_removed_when_its_container_is_killed(
    engines: &Engines,
) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    for (host, name) in [(second, CHECKS), (first, KILLED), (first, RECEIVER)] {
        let options = ["run", "--detach", "--network", "app", "--name", name];
        let command = ["--stop-signal", "KILL", IMAGE, "sleep", "600"];
        let run = [&options[..], &command].concat();
        host.docker(&run).await?.done()?;
    }
    until_named(second, KILLED, true).await?;
    until_named(second, RECEIVER, true).await?;

    let mut process = hold(first, KILLED).await?;
    // The kernel drops a signal for process 1 of a container if that process has no handler for it.
    let hup = ["kill", "--signal", "HUP", RECEIVER];
    first.docker(&hup).await?.done()?;
    let kill = ["kill", "--signal", "KILL", KILLED];
    let killed = async { first.docker(&kill).await?.done().map(drop) };
    let seen = async {
        until_named(second, KILLED, false).await?;
        // The engine still reports the container as running, so it has not called `Leave`.
        let running = ["inspect", "--format", "{{.State.Running}}", KILLED];
        let running = first.docker(&running).await?;
        anyhow::ensure!(running.done()?.trim() == "true", "{running:?}");
        // Weft has processed the earlier HUP too.
        anyhow::ensure!(
            is_named(second, RECEIVER).await?,
            "{RECEIVER} still runs, but its name was removed"
        );
        Ok(process.kill().await?)
    };
    tokio::try_join!(killed, seen)?;

    first.docker(&["start", KILLED]).await?.done()?;
    until_named(second, KILLED, true).await?;
    first.docker(&["restart", RECEIVER]).await?.done()?;
    until_named(second, RECEIVER, true).await?;
    let remove = ["rm", "--force", KILLED, RECEIVER];
    first.docker(&remove).await?.done()?;
    second.docker(&["rm", "--force", CHECKS]).await?.done()?;
    until_joined(second, &["web"]).await
}

/// Delays the exit of a killed container. The first process of a PID namespace exits only after all others were reaped; this adds
/// one with a parent outside the namespace that never reaps it.
async fn hold(host: &EngineHost, container: &str) -> anyhow::Result<Child> {
    let pid = ["inspect", "--format", "{{.State.Pid}}", container];
    let pid = host.docker(&pid).await?.done()?.trim().to_owned();
    let mut holder = Command::new("nsenter")
        .args(["--target", &pid, "--pid", "--no-fork", "sh", "-c"])
        .arg("sleep 600 >/dev/null & echo inside && exec sleep 601")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut printed = String::new();
    if let Some(output) = holder.stdout.take() {
        BufReader::new(output).read_line(&mut printed).await?;
    }
    anyhow::ensure!(
        printed == "inside\n",
        "no process was started in {container}"
    );
    Ok(holder)
}

async fn until_named(host: &EngineHost, name: &str, is_named_then: bool) -> anyhow::Result<()> {
    until(&format!("{name} resolves: {is_named_then}"), async || {
        let named = is_named(host, name).await?;
        Ok(Observation::when(named == is_named_then, || {
            named.to_string()
        }))
    })
    .await
}

/// With the network's name appended, the name belongs to Weft, and no upstream DNS server is asked.
async fn is_named(host: &EngineHost, name: &str) -> anyhow::Result<bool> {
    let name = format!("{name}.app");
    let asked = host.docker(&["exec", CHECKS, "nslookup", &name]).await?;
    Ok(asked.code == Some(0))
}
