//! Many containers, started through the engine's API, several at a time.

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, IMAGE};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use weft::plugin;

/// Number of requests that an engine processes at the same time.
const PARALLEL: usize = 4;

/// Starts containers that wait, and returns their ids.
pub(crate) async fn start_idle(
    host: &EngineHost,
    network: &'static str,
    count: usize,
) -> anyhow::Result<Vec<String>> {
    let start_one = |_| start(host.engine_api(), network, &["sleep", "100000"]);
    in_parallel((0..count).map(start_one)).await
}

/// Removes containers.
pub(crate) async fn remove(host: &EngineHost, ids: Vec<String>) -> anyhow::Result<()> {
    let remove_one = |id| {
        let engine = host.engine_api();
        async move { Ok(engine.delete(&format!("/containers/{id}?force=1")).await?) }
    };
    in_parallel(ids.into_iter().map(remove_one)).await.map(drop)
}

/// Runs a shell script in a new container, removes the container, and returns whether the script succeeded.
pub(crate) async fn succeeds(
    engine: plugin::Client,
    network: &str,
    script: String,
) -> anyhow::Result<bool> {
    let id = start(engine.clone(), network, &["sh", "-c", &script]).await?;
    let ended: Value = engine.post(&format!("/containers/{id}/wait"), &()).await?;
    engine.delete(&format!("/containers/{id}?force=1")).await?;
    Ok(ended["StatusCode"] == 0)
}

/// Runs the jobs, and returns their results in the order of their ends.
pub(crate) async fn in_parallel<T: Send + 'static>(
    jobs: impl Iterator<Item = impl Future<Output = anyhow::Result<T>> + Send + 'static>,
) -> anyhow::Result<Vec<T>> {
    let (mut running, mut results) = (JoinSet::new(), Vec::new());
    for job in jobs {
        if running.len() == PARALLEL {
            results.push(running.join_next().await.context("no job runs")??);
        }
        running.spawn(job);
    }
    results.extend(running.join_all().await);
    results.into_iter().collect()
}

async fn start(engine: plugin::Client, network: &str, command: &[&str]) -> anyhow::Result<String> {
    let container = json!({
        "Image": IMAGE,
        "Cmd": command,
        "StopSignal": "KILL",
        "HostConfig": { "NetworkMode": network },
    });
    let created: Value = engine.post("/containers/create", &container).await?;
    let id = created["Id"].as_str().context("the container has no id")?;
    let start = format!("/containers/{id}/start");
    engine.post::<()>(&start, &()).await?;
    Ok(id.to_owned())
}
