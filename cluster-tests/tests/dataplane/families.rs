//! IPv6 networks, an IPv6 underlay, and networks with several subnets.

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Namespace, Underlay, inside};
use weft::core::model::Prefix;

use super::{WEFT, create, join, join_at, join_in, leave_all};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn ipv4_and_ipv6_subnets_are_connected_over_an_ipv6_underlay() -> anyhow::Result<()> {
    let underlay = Underlay::create_v6(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    create(&cluster, "many", &["10.61.0.0/24", "10.62.0.0/24"]).await?;
    create(&cluster, "six", &["fd00:77::/64", "fd00:78::/64"]).await?;
    let address = |text: &str| Some(Prefix(text.parse().expect("a prefix")));

    let first = join_at(&cluster, 0, "many", "first", address("10.61.0.50/24")).await?;
    let beside = join_at(&cluster, 1, "many", "beside", address("10.61.0.60/24")).await?;
    let second = join_at(&cluster, 1, "many", "second", address("10.62.0.50/24")).await?;
    let six_here = join(&cluster, 0, "six", "here").await?;
    let six_there = join(&cluster, 1, "six", "there").await?;
    // Docker disables IPv6 in containers without an IPv6 network.
    let disabled = Namespace::create()?;
    let disable = "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6";
    inside(&disabled.path(), &["sh", "-c", disable])?;
    let fixed = address("fd00:78::50/64");
    let six_second = join_in(&cluster, 1, "six", "second", disabled, fixed).await?;

    for (one, other) in [
        (&first, &beside),
        (&first, &second),
        (&second, &first),
        (&six_here, &six_there),
        (&six_there, &six_here),
        (&six_here, &six_second),
        (&six_second, &six_here),
        (&six_there, &six_second),
    ] {
        one.until_reaches(other).await?;
    }
    let interface = first.sandbox.ip(&["link", "show", "eth0"])?;
    ensure!(
        interface.contains("mtu 1430 "),
        "the MTU is not the underlay's minus 70: {interface}"
    );
    let many = cluster[0].client().network("many").await?.network;
    let place = cluster[0].namespaces().join(many.id.to_string());
    let links = inside(&place, &["ip", "-details", "link"])?;
    for subnet in &many.subnets {
        let vni = subnet.vni.context("no VNI")?;
        let tunnel = format!("vxlan id {vni} ");
        ensure!(links.contains(&tunnel), "no tunnel for VNI {vni}: {links}");
    }
    leave_all(&cluster).await?;
    cluster.end().await
}
