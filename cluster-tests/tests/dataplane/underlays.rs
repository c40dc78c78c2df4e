//! Underlays that do not fit: small MTUs, other address families, VPNs, changing public addresses, and cut links.

use std::{path::PathBuf, time::Duration};

use anyhow::ensure;
use cluster_tests::{
    chaos::{HostOperation, HostPlan, run_on_hosts},
    cluster::{Cluster, Node, Observation, Underlay, inside, until},
};

use super::WEFT;

const ANY: &str = "[::]:9338";

/// Each operation has its own checks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and faketime"]
async fn traffic_and_status_are_right_after_changes_of_the_underlay() -> anyhow::Result<()> {
    use HostOperation::{Cut, Encrypt, Family, Late, Mtu, Nat, Restore};
    let plan = HostPlan {
        program: PathBuf::from(WEFT),
        hosts: 4,
        seed: 1,
        time: Duration::MAX,
        count: 7,
        only: vec![Mtu, Family, Late, Cut, Nat, Encrypt, Restore],
    };

    let report = run_on_hosts(&plan).await?;

    assert_eq!(report.violation, None, "{report:?}");
    assert_eq!(report.operations.len(), 7);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn operations_that_need_a_larger_mtu_are_refused() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    underlay.host(1).ip(&["link", "set", "u0", "mtu", "1400"])?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let run =
        async |at: usize, line: &str| cluster[at].run(&line.split(' ').collect::<Vec<_>>()).await;
    run(0, "network create app --ipv6").await?.done()?;
    let endpoint = cluster.create_endpoint(1, "app", "web").await?;
    cluster.until_peer(&[0], "app", endpoint.id, true).await?;

    for (line, cause) in [
        (
            "network create new --ipv6 --encrypted",
            "IPv6 needs an MTU of 1280: the interface of node n2 has MTU 1400",
        ),
        (
            "network create new --option mtu=1400",
            "MTU 1400 is too large: the interface of node n2",
        ),
        ("network encrypt app", "IPv6 needs an MTU of 1280"),
    ] {
        let refused = run(0, line).await?;
        ensure!(
            refused.code != Some(0) && refused.stderr.contains(cause),
            "{line}: {refused:?}"
        );
    }
    cluster
        .underlay()?
        .host(1)
        .ip(&["link", "set", "u0", "mtu", "1300"])?;
    until_problem(&cluster[1], "has MTU 1300").await?;
    let refused = run(1, "endpoint create app more --join").await?;
    ensure!(refused.stderr.contains("IPv6 needs an MTU"), "{refused:?}");
    ensure!(cluster[1].client().healthy().await.is_err());
    cluster.create_endpoint(0, "app", "more").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn nodes_without_a_common_family_use_a_tunnel_and_report_the_address() -> anyhow::Result<()> {
    let underlay = Underlay::create_v6(2)?;
    underlay
        .host(0)
        .ip(&["address", "add", "192.0.2.1/24", "dev", "u0"])?;
    let mut cluster = Cluster::empty_on(WEFT, underlay)?;

    start(&mut cluster, &["--init", "--advertise", "192.0.2.1"]).await?;
    start(&mut cluster, &["--join", "2001:db8::1"]).await?;

    until_problem(&cluster[0], "--advertise 2001:db8::1").await?;
    cluster.until_path(0, 1, "tunnel").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn first_node_moves_to_the_network_through_which_the_others_join() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    for at in [0, 1] {
        let (host, vpn) = (underlay.host(at), format!("100.64.0.{}/24", at + 1));
        host.ip(&["route", "add", "default", "via", "192.0.2.254"])?;
        host.ip(&["address", "add", &vpn, "dev", "u0"])?;
    }
    let mut cluster = Cluster::empty_on(WEFT, underlay)?;

    start(&mut cluster, &["--init"]).await?;
    start(&mut cluster, &["--join", "100.64.0.1"]).await?;

    until_address(&cluster[0], "100.64.0.1").await?;
    cluster.until_members(2).await?;
    until_address(&cluster[1], "100.64.0.2").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn node_follows_the_address_of_its_advertised_name() -> anyhow::Result<()> {
    let underlay = Underlay::create(1)?;
    let mut cluster = Cluster::empty_on(WEFT, underlay)?;
    let hosts = cluster.place().join("hosts");
    std::fs::write(&hosts, "127.0.1.1 node.test\n192.0.2.1 node.test\n")?;
    let script = format!(
        r#"mount --bind {} /etc/hosts && exec "$@""#,
        hosts.display()
    );
    cluster.add()?;
    cluster[0].listen_at(ANY.parse()?);
    let mut up = cluster[0].up_under("unshare", &["--mount", "sh", "-c", &script, "sh"]);
    up.args(["--init", "--advertise", "node.test"]);
    cluster[0].start_as(up)?;
    until_address(&cluster[0], "192.0.2.1").await?;

    std::fs::write(&hosts, "198.51.100.7 node.test\n")?;

    until_address(&cluster[0], "198.51.100.7").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn node_that_the_leader_cannot_reach_gets_no_vote_but_addresses_and_keys()
-> anyhow::Result<()> {
    let mut cluster = Cluster::on(
        WEFT,
        cluster_tests::cluster::Profile::Lan,
        Underlay::create(4)?,
    )?;
    cluster.add()?;
    cluster[0].set("WEFT_CERTIFICATE_LIFE", "60s");
    cluster.init_at(0).await?;
    let drop = |host: usize, rule: &str| {
        let table = format!(
            "table inet cut {{ chain input {{ type filter hook input priority 0; {rule} drop; }}; }}"
        );
        anyhow::Ok((cluster.underlay()?.host(host).path(), table))
    };
    let (inbound, outbound) = (
        drop(1, "ip saddr 192.0.2.1 tcp flags == syn")?,
        drop(0, "ip saddr 192.0.2.2")?,
    );
    inside(&inbound.0, &["nft", &inbound.1])?;
    for _ in 1..4 {
        cluster.join().await?;
        cluster.until_members(cluster.running().len()).await?;
    }
    let (id, first) = (
        cluster[1].id().await?,
        cluster[1].client().status().await?.certificate,
    );
    until("three other nodes vote", async || {
        let voters = cluster[0].client().status().await?.raft.voters;
        Ok(Observation::when(
            voters.len() == 3 && !voters.contains(&id),
            || format!("{voters:?}"),
        ))
    })
    .await?;

    inside(&outbound.0, &["nft", &outbound.1])?;

    cluster.create_network(2, "app").await?;
    cluster[2]
        .run(&["keys", "rotate", "--retire"])
        .await?
        .done()?;
    until(
        "the node has an address, the keys and a new certificate",
        async || {
            let node = &cluster[1];
            node.run(&["endpoint", "create", "app", "web"]).await?;
            ensure!(node.client().status().await?.endpoints == 1, "no address");
            let (keys, newest) = (
                node.client().keys().await?,
                cluster[0].client().keys().await?,
            );
            let is_renewed = keys.certificate.as_ref().map(|it| it.expires)
                > first.as_ref().map(|it| it.expires);
            Ok(Observation::when(
                keys.version == newest.version && is_renewed,
                || format!("{keys:?}"),
            ))
        },
    )
    .await?;
    cluster.stop().await
}

/// Starts a node that selects its address itself.
async fn start(cluster: &mut Cluster, arguments: &[&str]) -> anyhow::Result<()> {
    let at = cluster.add()?;
    cluster[at].listen_at(ANY.parse()?);
    let mut up = cluster[at].up();
    if at > 0 {
        up.env("WEFT_TOKEN", cluster[0].client().token().await?.token);
    }
    up.args(arguments);
    cluster[at].start_as(up)?;
    cluster[at].until_ready().await.map(drop)
}

async fn until_address(node: &Node, address: &str) -> anyhow::Result<()> {
    until(
        &format!("{} has the address {address}", node.name()),
        async || {
            let actual = node.client().status().await?.address.ip().to_string();
            Ok(Observation::when(actual == address, || actual))
        },
    )
    .await
}

async fn until_problem(node: &Node, text: &str) -> anyhow::Result<()> {
    until(text, async || {
        let checked = node.run(&["status", "--check"]).await?;
        Ok(Observation::when(
            checked.code == Some(6) && checked.stdout.contains(text),
            || checked.stdout,
        ))
    })
    .await
}
