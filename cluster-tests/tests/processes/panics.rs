//! A panic does not go unnoticed.

use cluster_tests::cluster::{Cluster, Observation, until};

use super::WEFT;

#[tokio::test]
async fn panic_of_a_task_without_an_owner_fails_the_status() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    cluster[0].stop().await?;

    cluster[0].set("WEFT_DEFECTS", "panic");
    cluster[0].start()?;

    until("the status names the panic", async || {
        let status = cluster[0].run_line("status --check").await?;
        let is_named = status.code != Some(0) && status.stdout.contains("has panicked at");
        Ok(Observation::when(is_named, || format!("{status:?}")))
    })
    .await?;
    cluster.stop_quietly();
    Ok(())
}
