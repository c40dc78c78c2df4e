//! Neither an older node nor a restore opens a network with a policy.

use std::{fs, path::Path};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Node, Observation, Release, until};
use weft::api::http::policy::PolicyMode;

use crate::{
    WEFT,
    restore::{back_up, restore, until_healthy},
};

const ENFORCE: &str = "network update app --option weft.policy=enforce";

#[tokio::test]
#[ignore = "needs the program of release 0.3.0"]
async fn before_release_older_node_and_policy_exclude_each_other() -> anyhow::Result<()> {
    let older = Release("0.3.0").program()?;
    let older = Path::new(&older);
    let mut cluster = Cluster::start(WEFT, 3).await?;
    cluster.create_network(0, "app").await?;
    cluster[2].restart_with(older).await?;
    until_healthy(&cluster).await?;

    until_refused(&cluster[0], ENFORCE, "node n3 runs an older version").await?;
    let create = "network create other --option weft.policy=audit";
    until_refused(&cluster[0], create, "node n3 runs an older version").await?;
    cluster[2].kill().await?;
    cluster.until_members(2).await?;
    until_refused(&cluster[0], ENFORCE, "node n3 is down").await?;

    cluster[2].run_program(Path::new(WEFT));
    cluster[2].start()?;
    until_healthy(&cluster).await?;
    cluster[0].run_line(ENFORCE).await?.done()?;

    let late = cluster.add()?;
    cluster[late].run_program(older);
    ensure!(cluster.join_at(late, 0).await.is_err());
    ensure!(cluster[late].logged().contains("needs weft 0.4.0 or later"));
    cluster[late].run_program(Path::new(WEFT));
    cluster.join_at(late, 0).await?;
    until_healthy(&cluster).await?;
    ensure!(cluster[2].restart_with(older).await.is_err());
    ensure!(cluster[2].logged().contains("has format 2"));

    // The way back is open again without the policy.
    cluster[2].run_program(Path::new(WEFT));
    cluster[2].start()?;
    until_healthy(&cluster).await?;
    let open = "network update app --option weft.policy=open";
    cluster[0].run_line(open).await?.done()?;
    cluster[2].restart_with(older).await?;
    until_healthy(&cluster).await?;
    cluster.end().await
}

#[tokio::test]
async fn second_host_repeats_the_policy_that_a_backup_lacks() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    cluster.create_network(0, "app").await?;
    cluster.create_endpoint(1, "app", "db").await?;
    let file = back_up(&cluster, 0).await?;
    ensure!(fs::read(&file)?.starts_with(b"weft backup 1\n"));
    let update = format!("{ENFORCE} --option weft.allow=proxy");
    cluster[0].run_line(&update).await?.done()?;

    for has_policy in [false, true] {
        cluster[0].kill().await?;
        cluster[0].lose_data()?;
        let restored = restore(&cluster[0], &file, true).await?;
        cluster[0].start()?;

        assert_ne!(restored.done()?.contains("no policy in app"), has_policy);
        until_healthy(&cluster).await?;
        // The first address is leased after all members have reported. The leader is healthy until it notices a missing report.
        until("the second host has reported", async || {
            let create = format!("endpoint create app web-{has_policy} --join");
            let ran = cluster[0].run_line(&create).await?;
            if ran.stderr.contains("has not reported its addresses") {
                return Ok(Observation::NotYet(ran.stderr));
            }
            ran.done()?;
            Ok(Observation::Satisfied(()))
        })
        .await?;
        let listing = &cluster[0].client().policies(Some("app")).await?[0];
        assert_eq!(listing.mode, PolicyMode::Enforce);
        assert_eq!(listing.allow, ["proxy".parse()?]);
        fs::remove_file(&file)?;
        ensure!(fs::read(back_up(&cluster, 0).await?)?.starts_with(b"weft backup 2\n"));
    }
    cluster.end().await
}

/// Waits until the node knows the state of the others that is the reason for the refusal.
async fn until_refused(node: &Node, line: &str, reason: &str) -> anyhow::Result<()> {
    until(reason, async || {
        let ran = node.run_line(line).await?;
        assert_ne!(ran.code, Some(0), "{ran:?}");
        Ok(Observation::when(ran.stderr.contains(reason), || {
            ran.stderr.clone()
        }))
    })
    .await
}
