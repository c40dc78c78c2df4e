//! The commands of the Podman plugin that need no container.

use std::collections::BTreeSet;

use cluster_tests::cluster::Cluster;
use futures_util::future::try_join_all;
use serde_json::json;

use super::WEFT;

#[tokio::test]
async fn hosts_that_create_one_network_at_once_share_it() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 3).await?;

    for number in 0..10 {
        let input = json!({"name": format!("app{number}"), "id": "1"}).to_string();
        let calls = (0..3).map(|at| cluster[at].run_with(&["create"], input.as_bytes()));
        let answers = try_join_all(calls).await?;

        let described: anyhow::Result<BTreeSet<_>> =
            answers.iter().map(|answer| answer.done()).collect();
        assert_eq!(described?.len(), 1);
    }
    cluster.end().await
}
