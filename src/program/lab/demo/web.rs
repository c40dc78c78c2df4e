//! `weft demo --web`: restarts the nodes that the user kills.

use std::time::Duration;

use tokio::time::sleep;
use weft_output::Output;

use crate::{
    LabError,
    local::{LocalCluster, StartMode},
};

/// Interval of the check for killed nodes, and the time for which they stay down.
const CHECK_EVERY: Duration = Duration::from_millis(250);
const DOWN_FOR: Duration = Duration::from_secs(10);

/// Names a node other than `serving` that the user may kill, and restarts killed nodes. Returns only an error.
pub async fn restart_killed(
    nodes: &mut LocalCluster,
    serving: usize,
    output: Output,
) -> Result<(), LabError> {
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
