//! What cannot work behind NAT is refused or reported, with the remedy.

use std::path::Path;

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, NatRouter, Observation, Release, Site, Underlay, until};
use weft::{
    api::http::types::Status,
    core::diagnosis::{Diagnosis, Finding, Severity},
};

use super::{HOME, until_healthy};
use crate::{
    WEFT, join,
    servers::{create_network, until_reported, weft},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn plain_network_refuses_the_endpoint_until_it_is_encrypted() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_in(WEFT, &[Site::Public, Site::keeping_ports(1)], 1).await?;
    create_network(&cluster, "").await?;
    let public = join(&cluster, 0, "app", "public").await?;
    cluster.join().await?;
    cluster.until_path(0, HOME, "tunnel").await?;
    weft(&cluster[HOME], "network inspect app --wait").await?;

    let refused = cluster[HOME].run_line("endpoint create app refused --join");
    refused.await?.refused(5, &["weft network encrypt"])?;
    weft(&cluster[HOME], "network encrypt app").await?;

    let home = join(&cluster, HOME, "app", "home").await?;
    home.until_reaches(&public).await?;
    until_healthy(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn cut_link_without_nat_is_reported_and_refuses_no_endpoint() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    join_while_link_is_cut(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn cut_link_behind_one_nat_refuses_no_endpoint() -> anyhow::Result<()> {
    let router = NatRouter {
        has_random_ports: true,
        has_firewall: true,
    };
    let home = Site::Home {
        routers: vec![router],
        hosts: 2,
        subnet: 1,
    };
    let cluster = Cluster::start_in(WEFT, &[Site::Public, home], 3).await?;
    join_while_link_is_cut(cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn network_that_blocks_udp_is_reported() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_in(WEFT, &[Site::Public, Site::keeping_ports(1)], 1).await?;
    cluster.site(HOME)?.block("meta l4proto udp")?;

    cluster.add()?;
    cluster.begin_join(HOME, 0).await?;

    until("the status and doctor name UDP", async || {
        let status = cluster[HOME].run_line("--json status --check").await?;
        let doctor = cluster[HOME].run_line("--json doctor").await?;
        let problems = serde_json::from_str::<Status>(&status.stdout)?.problems;
        let findings = serde_json::from_str::<Diagnosis>(&doctor.stdout)?.findings;
        let is_named = |finding: &Finding| {
            finding.severity == Severity::Problem && finding.in_one_line().contains("UDP")
        };
        let is_reported = ![status.code, doctor.code].contains(&Some(0))
            && problems.iter().any(|problem| problem.contains("UDP"))
            && findings.iter().any(is_named);
        Ok(Observation::when(is_reported, || {
            format!("{problems:?}, {findings:?}")
        }))
    })
    .await?;
    cluster.site(HOME)?.unblock()?;
    cluster.until_members(2).await?;
    until_healthy(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and the program of release 0.3.0"]
async fn before_release_older_members_and_tunnels_exclude_each_other() -> anyhow::Result<()> {
    let older = Release("0.3.0").program()?;
    let mut sites = vec![Site::Public; 5];
    sites[2] = Site::keeping_ports(1);
    sites[3] = Site::keeping_ports(2);
    let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&sites)?)?;
    for _ in &sites {
        let at = cluster.add()?;
        cluster[at].listen_by_default();
    }
    let [new, old, home, office, late] = [0, 1, 2, 3, 4];
    for at in [old, late] {
        cluster[at].run_program(Path::new(&older));
    }
    cluster.init_at(new).await?;
    cluster.join_at(old, new).await?;
    cluster.until_members(2).await?;

    fail_to_join(&mut cluster, home, new, &["n2", "upgrade"]).await?;
    let members = cluster[new].client().members().await?;
    ensure!(members.len() == 2, "{members:?}");
    fail_to_join(&mut cluster, office, old, &["upgrade"]).await?;

    cluster[old].restart_with(Path::new(WEFT)).await?;
    cluster.until_members(2).await?;
    until_healthy(&cluster).await?;
    for at in [home, office] {
        cluster.join_at(at, new).await?;
        cluster.until_path(at, old, "tunnel").await?;
    }

    fail_to_join(&mut cluster, late, new, &[]).await?;
    cluster.until_members(4).await?;
    // The logs have the errors of the refused joins.
    cluster.stop_quietly();
    Ok(())
}

/// Checks that a node exits with an error that has these parts.
async fn fail_to_join(
    cluster: &mut Cluster,
    at: usize,
    seed: usize,
    parts: &[&str],
) -> anyhow::Result<()> {
    cluster.begin_join(at, seed).await?;
    let status = cluster[at].until_ended().await?;
    let logged = cluster[at].logged();
    let has_parts = |line: &str| parts.iter().all(|part| line.contains(part));
    ensure!(
        !status.success() && logged.lines().any(has_parts),
        "{status}: {logged}"
    );
    Ok(())
}

async fn join_while_link_is_cut(mut cluster: Cluster) -> anyhow::Result<()> {
    create_network(&cluster, "-o encrypted=false").await?;
    until_healthy(&cluster).await?;
    let far = join(&cluster, 2, "app", "far").await?;
    let other = cluster.underlay()?.address(2).to_string();
    cluster
        .host(1)?
        .ip(&["route", "add", "blackhole", &other])?;
    cluster.until_path(1, 2, "relayed").await?;
    cluster[1].restart_with(Path::new(WEFT)).await?;
    cluster.until_path(1, 2, "relayed").await?;
    weft(&cluster[1], "network inspect app --wait").await?;

    let near = join(&cluster, 1, "app", "near").await?;

    until_reported(&cluster[1], "cannot pass a firewall or a missing route").await?;
    cluster
        .host(1)?
        .ip(&["route", "delete", "blackhole", &other])?;
    near.until_reaches(&far).await?;
    cluster.end().await
}
