//! An upgrade from the previous release and a rollback, with hosts behind NAT.

use std::path::Path;

use anyhow::Context;
use cluster_tests::cluster::{Cluster, PacketRule, Release, Site};

use super::{
    HOME, OFFICE, RELAY, connect_homes,
    relayed::{SECOND_RELAY, start_with_a_relay_in_each_family},
    until_all_answer, until_healthy,
};
use crate::{Traffic, WEFT, join};

/// The UDP lengths of the probe of a path and of its answer. They are encrypted, so a rule has no other way to tell them apart.
const PROBE_LEN: u16 = 53;
const ANSWER_LEN: u16 = 51;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and the program of the previous release"]
async fn upgrade_and_rollback_lose_no_relayed_packets() -> anyhow::Result<()> {
    upgrade_and_roll_back(Release::PREVIOUS).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and the program of release 0.4.0"]
async fn before_release_upgrade_from_0_4_0_loses_no_relayed_packets() -> anyhow::Result<()> {
    upgrade_and_roll_back(Release("0.4.0")).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and the program of the previous release"]
async fn mixed_pair_keeps_one_family_with_a_relay_in_each() -> anyhow::Result<()> {
    upgrade_one_of_a_pair(Release::PREVIOUS).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and the program of release 0.4.0"]
async fn before_release_pair_with_0_4_0_keeps_one_family() -> anyhow::Result<()> {
    upgrade_one_of_a_pair(Release("0.4.0")).await
}

async fn upgrade_and_roll_back(release: Release) -> anyhow::Result<()> {
    let previous = release.program()?;
    let sites = [
        Site::Public,
        Site::with_random_ports(1),
        Site::with_random_ports(2),
    ];
    let mut cluster = Cluster::start_in(&previous, &sites, 3).await?;
    cluster.until_path(HOME, OFFICE, "relayed by n1").await?;
    let (home, office) = connect_homes(&cluster).await?;
    let server = join(&cluster, RELAY, "app", "server").await?;
    server.until_reaches(&home).await?;
    let relayed = Traffic::start(&home, &office)?;
    let tunnelled = Traffic::start(&server, &home)?;

    // In this order, each version relays for a mixed pair.
    for program in [WEFT, previous.as_str()] {
        for at in [HOME, RELAY, OFFICE] {
            let restarted = restart(&mut cluster, at, program).await;
            restarted.with_context(|| format!("{} with {program}", cluster[at].name()))?;
        }
        until_healthy(&cluster).await?;
    }

    relayed.until_sent(1_000).await?;
    relayed.end().await.context("between the homes")?;
    tunnelled.end().await.context("between relay and home")?;
    cluster.end().await
}

async fn upgrade_one_of_a_pair(release: Release) -> anyhow::Result<()> {
    let previous = release.program()?;
    let mut cluster = start_with_a_relay_in_each_family(&previous).await?;
    let second = cluster.site(SECOND_RELAY)?.public_address();
    let from_second =
        |length| format!("ip saddr {second} udp dport 61000-65535 udp length {length}");
    let answers = from_second(ANSWER_LEN);
    // When the other node is slow, a node of 0.4.0 changes to the first path that answers. So only the new program gets answers.
    PacketRule::dropping(cluster.host(HOME)?, &from_second(PROBE_LEN))?;
    let until_upgrade = PacketRule::dropping(cluster.host(HOME)?, &answers)?;
    cluster.until_path(HOME, OFFICE, "relayed by n1").await?;
    cluster.until_path(OFFICE, HOME, "relayed by n1").await?;
    let (home, office) = connect_homes(&cluster).await?;
    let traffic = Traffic::start(&home, &office)?;
    until_all_answer(&cluster, HOME).await?;

    cluster[HOME].restart_with(Path::new(WEFT)).await?;
    until_all_answer(&cluster, HOME).await?;
    until_upgrade.remove()?;

    let answered = PacketRule::counting(cluster.host(HOME)?, &answers)?;
    answered.until_packets(1).await?;
    until_all_answer(&cluster, HOME).await?;
    traffic.end().await?;
    cluster.until_path(HOME, OFFICE, "relayed by n1").await?;
    cluster.end().await
}

async fn restart(cluster: &mut Cluster, at: usize, program: &str) -> anyhow::Result<()> {
    cluster[at].restart_with(Path::new(program)).await?;
    cluster.until_members(3).await?;
    cluster.until_leader().await?;
    cluster.until_path(HOME, OFFICE, "relayed by n1").await?;
    until_all_answer(cluster, at).await
}
