//! Hosts behind NAT, with Linux routers.

mod addresses;
mod changes;
mod cuts;
mod embedded;
mod firewalls;
mod generated;
mod isolation;
mod refusals;
mod relayed;
mod upgrade;

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, NatRouter, Observation, Site, Underlay, until};

use super::{
    Member, Traffic, WEFT, join,
    servers::{create_network, weft},
};

/// The hosts of [`start_relayed`].
const RELAY: usize = 0;
const HOME: usize = 1;
const OFFICE: usize = 2;
const OUTSIDER: usize = 3;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn punched_pair_continues_without_its_relay() -> anyhow::Result<()> {
    let router = NatRouter {
        has_random_ports: false,
        has_firewall: false,
    };
    let two_levels = Site::Home {
        routers: vec![router; 2],
        hosts: 1,
        subnet: 2,
    };
    let sites = [Site::Public, Site::keeping_ports(1), two_levels];
    let mut cluster = Cluster::start_in(WEFT, &sites, 3).await?;
    let (home, office) = connect_homes(&cluster).await?;
    let traffic = Traffic::start(&home, &office)?;

    cluster.until_path(HOME, OFFICE, "punched").await?;
    until_printed(&cluster, HOME, "trace home office", "punched").await?;
    until_printed(&cluster, HOME, "doctor", "keeps ports").await?;
    cluster.site(RELAY)?.block("")?;
    cluster.power_off(RELAY).await?;

    cluster.until_members(2).await?;
    cluster.create_network(HOME, "later").await?;
    traffic.end().await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn node_with_relay_never_does_not_relay() -> anyhow::Result<()> {
    let sites = [
        Site::Public,
        Site::with_random_ports(1),
        Site::with_random_ports(2),
        Site::Public,
    ];
    let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&sites)?)?;
    for _ in &sites {
        let at = cluster.add()?;
        cluster[at].listen_by_default();
    }
    cluster[0].set("WEFT_RELAY", "never");
    cluster.init_at(0).await?;

    for at in [HOME, OFFICE] {
        cluster.join_at(at, 0).await?;
    }
    cluster.until_path(HOME, OFFICE, "missing").await?;
    cluster.join_at(3, 0).await?;

    cluster.until_path(HOME, OFFICE, "relayed by n4").await?;
    connect_homes(&cluster).await?;
    let tables = cluster.host(0)?.shell("nft list tables")?;
    ensure!(!tables.contains("weft-paths"), "{tables}");
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn cluster_without_nat_has_no_rules_and_no_tunnel() -> anyhow::Result<()> {
    let cluster = Cluster::start_in(WEFT, &[const { Site::Public }; 3], 3).await?;

    connect_homes(&cluster).await?;
    until_healthy(&cluster).await?;

    for at in cluster.running() {
        let state = cluster.host(at)?.shell("nft list tables; ip link")?;
        ensure!(
            !state.contains("weft-paths") && !state.contains("weft-wg"),
            "{state}"
        );
        cluster.until_path(at, (at + 1) % 3, "direct").await?;
        let members = cluster[at].run_line("members").await?;
        ensure!(!members.done()?.contains("PATH"), "{members:?}");
        assert!(weft(&cluster[at], "doctor").await?["nat"].is_null());
    }
    cluster.end().await
}

/// Starts a public node, and two nodes that need it as their relay. A further public host is no member.
async fn start_relayed() -> anyhow::Result<Cluster> {
    let sites = [
        Site::Public,
        Site::with_random_ports(1),
        Site::with_random_ports(2),
        Site::Public,
    ];
    let cluster = Cluster::start_in(WEFT, &sites, 3).await?;
    cluster.until_path(HOME, OFFICE, "relayed by n1").await?;
    Ok(cluster)
}

/// Creates the network `app` with the endpoints `home` and `office`.
async fn connect_homes(cluster: &Cluster) -> anyhow::Result<(Member, Member)> {
    create_network(cluster, "").await?;
    let home = join(cluster, HOME, "app", "home").await?;
    let office = join(cluster, OFFICE, "app", "office").await?;
    home.until_reaches(&office).await?;
    office.until_reaches(&home).await?;
    Ok((home, office))
}

/// Waits until `weft status --check` succeeds on all running nodes.
async fn until_healthy(cluster: &Cluster) -> anyhow::Result<()> {
    let running = cluster.running();
    let healthy = cluster.until_on(&running, "the status is green", async |node| {
        node.run_line("status --check").await?.done()?;
        Ok(Observation::Satisfied(()))
    });
    healthy.await
}

/// Waits until `weft status --all` on a node has the answers of all running nodes.
async fn until_all_answer(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    let count = cluster.running().len();
    let text = format!("{count} of {count} members have answered");
    let printed = until_printed(cluster, at, "status --all", &text).await;
    printed
        .map(drop)
        .with_context(|| format!("on {}", cluster[at].name()))
}

/// Creates a network without options and without first waiting for the cluster. Returns whether it is encrypted.
async fn create_default_network(cluster: &Cluster, at: usize, name: &str) -> anyhow::Result<bool> {
    cluster.create_network(at, name).await?;
    let inspect = format!("network inspect {name} --wait");
    cluster
        .until_on(&cluster.running(), "the network is ready", async |node| {
            weft(node, &inspect).await?;
            Ok(Observation::Satisfied(()))
        })
        .await?;
    Ok(weft(&cluster[at], &inspect).await?["options"]["encrypted"] == "true")
}

/// Waits until a command succeeds and prints a text, and returns that line.
async fn until_printed(
    cluster: &Cluster,
    at: usize,
    command: &str,
    text: &str,
) -> anyhow::Result<String> {
    until(&format!("`weft {command}` prints {text:?}"), async || {
        let ran = cluster[at].run_line(command).await?;
        let found = ran.done()?.lines().find(|line| line.contains(text));
        Ok(match found {
            Some(line) => Observation::Satisfied(line.to_owned()),
            None => Observation::NotYet(ran.stdout),
        })
    })
    .await
}
