//! An upgrade from the previous release and a rollback, while endpoints exchange packets.

use std::path::Path;

use anyhow::ensure;
use cluster_tests::cluster::{Capture, Cluster, Observation, Profile, Release, Underlay, until};

use super::{Member, Traffic, WEFT, away, join, leave_all, names::until_found};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, tcpdump and the program of the previous release"]
async fn upgrade_and_rollback_lose_no_packets_of_a_plain_network() -> anyhow::Result<()> {
    upgrade_and_roll_back(Release::PREVIOUS, false).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, tcpdump and the program of the previous release"]
async fn upgrade_and_rollback_lose_no_packets_of_an_encrypted_network() -> anyhow::Result<()> {
    upgrade_and_roll_back(Release::PREVIOUS, true).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, tcpdump and the program of release 0.4.0"]
async fn before_release_upgrade_from_0_4_0_and_rollback_lose_no_packets() -> anyhow::Result<()> {
    upgrade_and_roll_back(Release("0.4.0"), false).await?;
    upgrade_and_roll_back(Release("0.4.0"), true).await
}

/// That release has no guard of the tunnels, and no transparent proxy for DNS.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, tcpdump and the program of release 0.3.0"]
async fn before_release_upgrade_from_0_3_0_and_rollback_lose_no_packets() -> anyhow::Result<()> {
    upgrade_and_roll_back(Release("0.3.0"), false).await?;
    upgrade_and_roll_back(Release("0.3.0"), true).await
}

/// That release has no DNS process, so the one of the current version must end by itself.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, tcpdump and the program of release 0.2.0"]
async fn before_release_upgrade_from_0_2_0_and_rollback_lose_no_packets() -> anyhow::Result<()> {
    upgrade_and_roll_back(Release("0.2.0"), true).await
}

async fn upgrade_and_roll_back(release: Release, is_encrypted: bool) -> anyhow::Result<()> {
    let previous = release.program()?;
    let has_dns_process = release.0 != "0.2.0";
    let underlay = Underlay::create(2)?;
    let capture = Capture::start(&underlay.host(0).path(), "u0").await?;
    // On a busy machine a restart takes seconds. In release 0.2.0, a node that is considered down loses its routes.
    let profile = if release.0 == "0.2.0" {
        Profile::Wan
    } else {
        Profile::Lan
    };
    let mut cluster = Cluster::start_on_with(&previous, underlay, 2, profile).await?;
    let option = format!("encrypted={is_encrypted}");
    cluster[1]
        .run(&["network", "create", "app", "-o", &option])
        .await?
        .done()?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    until_connected(&here, &there).await?;
    let traffic = Traffic::start(&here, &there)?;

    let mut dns_processes = Vec::new();
    let mut later = None;
    for (at, program) in [(0, WEFT), (1, WEFT), (0, &previous), (1, &previous)] {
        if program == previous {
            dns_processes.push(away::dns_process(&cluster, at).await?);
        }
        cluster[at].restart_with(Path::new(program)).await?;
        cluster.until_members(2).await?;
        cluster.until_leader().await?;
        // Each of the two daemons handles a new endpoint with the kernel state that it has adopted.
        let new = join(&cluster, at, "app", "new").await?;
        until_connected(&new, &here).await?;
        until_connected(&new, &there).await?;
        if program == WEFT || has_dns_process {
            // The new DNS process has taken over the sandbox.
            until_found([&here.sandbox, &there.sandbox][at], "new", &new).await?;
        }
        if at == 0 && program == WEFT {
            later = Some(join(&cluster, at, "app", "later").await?);
        } else if let Some(later) = later.as_ref().filter(|_| at == 0 && has_dns_process) {
            // The previous release has replaced the proxy of the current one.
            until_found(&later.sandbox, "new", &new).await?;
        }
        cluster[at].client().endpoint_remove("app", "new").await?;
    }
    traffic.until_sent(1_000).await?;
    // They would answer with outdated names.
    for process in dns_processes {
        away::until_ended(process).await?;
    }

    traffic.end().await?;
    let is_readable = capture.contains(here.address, there.address).await?;
    ensure!(is_readable != is_encrypted, "plain text: {is_readable}");
    cluster[0].client().endpoint_remove("app", "here").await?;
    cluster[0].client().endpoint_remove("app", "later").await?;
    cluster[1].client().endpoint_remove("app", "there").await?;
    // The WireGuard link exists as long as an encrypted network does.
    until("the network is removed", async || {
        Ok(Observation::Satisfied(
            cluster[0].client().network_remove("app").await?,
        ))
    })
    .await?;
    leave_all(&cluster).await?;
    cluster.end().await
}

/// Waits long enough for the repetition of a handshake.
pub(super) async fn until_connected(one: &Member, other: &Member) -> anyhow::Result<()> {
    until("the endpoints are connected", async || {
        let is_connected = one.reaches(other).await? && other.reaches(one).await?;
        Ok(Observation::when(is_connected, String::new))
    })
    .await
}
