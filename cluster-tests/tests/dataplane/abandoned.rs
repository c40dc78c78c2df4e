//! Clients that give up the changes which `weft chaos` does not make: those of services, policies and the cluster itself.

use std::time::Duration;

use anyhow::bail;
use cluster_tests::cluster::{Cluster, DEADLINE, Observation, Underlay, until};
use serde_json::{from_value, json};
use tokio::time::timeout;

use super::{
    WEFT,
    diagnosis::until_printed,
    join,
    servers::{Backend, create_network, until_served_by, weft},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn network_works_after_abandoned_changes() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let caller = join(&cluster, 0, "app", "client").await?;
    let _server = Backend::start(&cluster[1], "server").await?;
    let client = cluster[1].client();
    let service = from_value(json!({"name": "server", "publish": ["8080:80"]}))?;
    let audit = from_value(json!({"options": {"weft.policy": "audit"}}))?;

    abandon(async || client.network_update("app", &audit).await).await?;
    abandon(async || client.get_stream("/v1/policy/denied").await).await?;
    abandon(async || client.endpoint_repair("app", "server").await).await?;
    abandon(async || {
        // An abandoned call may have created or removed the service, so both errors are possible.
        let _ = client.service_remove("app", "server").await;
        client.service_create("app", &service).await
    })
    .await?;

    let address = client.service("app", "server").await?.addresses[0];
    until_served_by(&caller.sandbox, (address, 80), &["server"]).await?;
    until_printed(&cluster[0], "status --all --check", 0, &[]).await?;
    weft(&cluster[0], "service rm app server").await?;
    until_printed(&cluster[0], "status --all --check", 0, &[]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn cluster_works_after_abandoned_changes() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    let client = cluster[1].client().clone();
    let labels = vec!["zone=a".parse()?];
    let pools = from_value(json!({"pools": []}))?;

    abandon(async || client.labels_change(labels.clone()).await).await?;
    abandon(async || client.set_default_pools(&pools).await).await?;
    abandon(async || client.token_rotate().await).await?;
    abandon(async || client.keys_rotate(false).await).await?;

    cluster.join_through(1).await?;
    until("the new node has the label", async || {
        let members = cluster[2].client().members().await?;
        let has_label = members
            .iter()
            .any(|member| member.labels.get("zone") == Some("a"));
        Ok(Observation::when(has_label, || format!("{members:?}")))
    })
    .await?;
    until_printed(&cluster[2], "status --all --check", 0, &[]).await?;
    cluster.end().await
}

/// Gives up a request later and later, until it succeeds in time.
async fn abandon<T, E: std::error::Error>(
    request: impl AsyncFn() -> Result<T, E>,
) -> anyhow::Result<()> {
    let mut patience = Duration::from_millis(1);
    let mut refusal = None;
    while patience < DEADLINE {
        match timeout(patience, request()).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => {
                // The previous request may still be running.
                refusal = Some(error);
                tokio::time::sleep(patience).await;
            }
            Err(_abandoned) => {}
        }
        patience = patience.mul_f64(1.5);
    }
    bail!("the request no longer succeeds: {refusal:?}")
}
