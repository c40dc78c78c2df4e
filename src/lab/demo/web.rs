//! `weft demo --web`: serves the page of the demo's cluster, and restarts the nodes that the user kills.

use std::time::Duration;

use tokio::time::sleep;

use crate::cli::{
    args::WebArgs,
    error::CliError,
    local::{LocalCluster, StartMode},
    output::Output,
    web,
};

/// Interval of the check for killed nodes, and the time for which they stay down.
const CHECK_EVERY: Duration = Duration::from_millis(250);
const DOWN_FOR: Duration = Duration::from_secs(10);

/// Runs until a signal.
pub(super) async fn serve(nodes: &mut LocalCluster, output: Output) -> Result<(), CliError> {
    let first = nodes.running().first().copied().unwrap_or_default();
    let page = web::run(nodes.get(first).client.clone(), output, WebArgs::default());
    tokio::select! {
        biased;
        served = page => served,
        failed = restart_killed(nodes, first, output) => failed,
    }
}

async fn restart_killed(
    nodes: &mut LocalCluster,
    serving: usize,
    output: Output,
) -> Result<(), CliError> {
    // The address of the page is printed first.
    sleep(CHECK_EVERY).await;
    loop {
        for index in 0..nodes.len() {
            if nodes.pid(index).is_none() {
                nodes
                    .start(index, &StartMode::Restart)
                    .await
                    .map_err(anyhow::Error::from)?;
            }
        }
        let victim = (serving + 1) % nodes.len();
        let (name, pid) = (
            &nodes.get(victim).name,
            nodes.pid(victim).unwrap_or_default(),
        );
        output.print_line(&format!(
            "\nTo see node {name} fail, and return after {DOWN_FOR:?}: kill -9 {pid}"
        ))?;
        while nodes.check().is_ok() {
            sleep(CHECK_EVERY).await;
        }
        sleep(DOWN_FOR).await;
    }
}
