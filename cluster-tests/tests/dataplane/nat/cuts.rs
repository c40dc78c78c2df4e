//! A partial outage in a cluster without NAT has no lasting effect.

use std::{path::Path, time::Duration};

use anyhow::{bail, ensure};
use cluster_tests::cluster::{Cluster, PacketRule, Site};

use super::{create_default_network, until_healthy};
use crate::WEFT;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn cut_changes_neither_new_networks_nor_voters() -> anyhow::Result<()> {
    let cluster = Cluster::start_in(WEFT, &[const { Site::Public }; 4], 4).await?;
    let leader = cluster.until_leader().await?;
    let voters = cluster[leader].client().status().await?.raft.voters;
    let mut followers = Vec::new();
    for at in cluster.others(leader) {
        if voters.contains(&cluster[at].id().await?) {
            followers.push(at);
        }
    }
    let [one, other] = followers[..] else {
        bail!("unexpected voters: {voters:?}");
    };
    let check = async |phase: &str| {
        for at in [leader, one] {
            let name = format!("{phase}{at}");
            let is_encrypted = create_default_network(&cluster, at, &name).await?;
            ensure!(!is_encrypted, "a network is encrypted {phase} the cut");
        }
        let raft = cluster[leader].client().status().await?.raft;
        ensure!(raft.voters == voters, "other voters {phase} the cut");
        anyhow::Ok(())
    };

    let cut = cluster.cut_pair(one, other)?;
    cluster.until_path(one, other, "relayed").await?;
    check("during").await?;

    cut.into_iter().try_for_each(PacketRule::remove)?;
    check("after").await?;

    cluster.until_path(one, other, "direct").await?;
    until_healthy(&cluster).await?;
    check("long-after").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn firewall_that_opens_late_or_closes_during_a_restart_leaves_networks_plain()
-> anyhow::Result<()> {
    const CALLS: &str = "oifname lan tcp dport 9338";
    let [first, early, late] = [0, 1, 2];
    let mut cluster = Cluster::start_in(WEFT, &[const { Site::Public }; 3], 2).await?;
    cluster.site(late)?.block(CALLS)?;
    cluster.add()?;
    cluster[late].listen_by_default();
    cluster.join_at(late, first).await?;
    cluster.until_path(first, late, "tunnel").await?;

    cluster.site(late)?.unblock()?;

    for at in [first, early] {
        cluster.until_path(at, late, "direct").await?;
    }
    until_healthy(&cluster).await?;
    ensure!(!create_default_network(&cluster, late, "opened").await?);

    cluster.site(early)?.block(CALLS)?;
    cluster[early].restart_with(Path::new(WEFT)).await?;
    cluster.until_path(first, early, "tunnel").await?;
    // The check for a firewall would take half of this time, and has no result here to wait for.
    tokio::time::sleep(Duration::from_secs(6)).await;

    ensure!(!create_default_network(&cluster, early, "closed").await?);
    cluster.end().await
}
