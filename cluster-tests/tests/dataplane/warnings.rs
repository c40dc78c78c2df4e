//! Faults of the network between hosts, and of their configuration, that `weft status` reports.

use std::time::Duration;

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Observation, Underlay, inside, until, until_within};

use super::{WEFT, join, leave_all};

/// Time limit for a report: two thorough checks of a tunnel, after another node was checked. An idle machine needs 15 s.
const REPORTED: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn status_reports_blocked_tunnels_small_path_mtus_and_overlapping_routes()
-> anyhow::Result<()> {
    let underlay = Underlay::create(4)?;
    let cluster = Cluster::start_on(WEFT, underlay, 4).await?;
    let network = cluster.create_network(0, "app").await?;
    // Node 2 drops all tunnel packets, and the path to node 3 carries only small ones.
    for (host, condition) in [(2, &[][..]), (3, &["meta", "length", ">", "1400"])] {
        let host = cluster.underlay()?.host(host).path();
        drop_tunnel_packets(&host, condition)?;
    }
    let mut members = Vec::new();
    for at in 0..4 {
        members.push(join(&cluster, at, "app", "web").await?);
    }
    // A VPN on host 0 uses an address of the network, in a table of its own.
    let host = cluster.underlay()?.host(0);
    host.ip(&["link", "add", "vpn0", "type", "bridge"])?;
    host.ip(&["link", "set", "vpn0", "up"])?;
    let subnet = network.subnets[0].prefix.to_string();
    host.ip(&["route", "add", &subnet, "dev", "vpn0", "table", "52"])?;
    let mut names = Vec::new();
    for at in 0..4 {
        names.push(cluster[at].client().status().await?.name);
    }
    let [n0, n1, n2, n3] = &names[..] else {
        anyhow::bail!("expected four names: {names:?}");
    };

    let expected = [
        format!("{n0} → {n2}: tunnel packets do not arrive, on UDP port 4789"),
        format!("{n0} → {n3}: tunnel packets of more than 1400 bytes do not arrive"),
        format!(
            "subnet {subnet} of network app overlaps the route of this host to {subnet} over vpn0"
        ),
    ];
    until_within(REPORTED, "the status reports the faults", async || {
        let ran = cluster[0].run(&["status"]).await?;
        let shown = ran.done()?;
        let all = expected.iter().all(|warning| shown.contains(warning));
        Ok(Observation::when(all, || shown.to_owned()))
    })
    .await?;

    let status = cluster[0].client().status().await?.dataplane;
    let warnings = status.map(|status| status.warnings).unwrap_or_default();
    ensure!(
        warnings.len() == expected.len() && !warnings.concat().contains(n1.as_str()),
        "a healthy tunnel is reported: {warnings:?}"
    );
    until("the faults are in the log", async || {
        let logged = cluster[0].logged();
        let all = expected.iter().all(|warning| logged.contains(warning));
        Ok(Observation::when(all, || logged))
    })
    .await?;
    // No other node responds to node 2, so it carries no traffic between hosts.
    until_within(
        REPORTED,
        "the check of the blocked node fails",
        async || {
            let checked = cluster[2].run(&["status", "--check"]).await?;
            Ok(Observation::when(checked.code == Some(6), || {
                checked.stdout
            }))
        },
    )
    .await?;
    cluster.underlay()?.host(0).ip(&["link", "del", "vpn0"])?;
    leave_all(&cluster).await?;
    cluster.end().await
}

/// Drops the tunnel packets that arrive at a host and match an nftables condition.
fn drop_tunnel_packets(host: &std::path::Path, condition: &[&str]) -> anyhow::Result<()> {
    inside(host, &["nft", "add", "table", "inet", "firewall"])?;
    let hook = "{ type filter hook input priority 0; }";
    let chain = ["nft", "add", "chain", "inet", "firewall", "input", hook];
    inside(host, &chain)?;
    let rule = ["nft", "add", "rule", "inet", "firewall", "input"];
    let port = ["udp", "dport", "4789"];
    inside(host, &[&rule[..], &port, condition, &["drop"]].concat())?;
    Ok(())
}
