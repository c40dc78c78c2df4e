//! The complete comparison of a network's namespace: it repairs what no event has reported.

use std::net::UdpSocket;

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Namespace, Observation, Underlay, inside, until};

use super::{
    WEFT, join,
    servers::{Backend, addresses, ask, create_network, flow, until_served_by, weft},
    services::until_as_desired,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn udp_flows_leave_a_backend_that_was_drained_while_the_daemon_was_away() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "--ipv6").await?;
    let service = weft(&cluster[0], "service create app web --publish 8080:80/udp").await?;
    let client = join(&cluster, 1, "app", "client").await?;
    let _old = Backend::start(&cluster[0], "old").await?;
    let underlay = cluster.underlay()?;
    let mut flows = vec![flow(underlay.host(2), (underlay.address(1), 8080))?];
    for address in addresses(&service)? {
        flows.push(flow(&client.sandbox, (address, 80))?);
    }
    until_answered_by(&flows, "old").await?;

    cluster[1].stop().await?;
    cluster.until_members(1).await?;
    let _new = Backend::start(&cluster[0], "new").await?;
    weft(&cluster[0], "endpoint drain old").await?;
    cluster[1].start()?;

    until_answered_by(&flows, "new").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn settings_and_rules_in_sandboxes_are_restored_without_a_notification() -> anyhow::Result<()>
{
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "--ipv6").await?;
    let service = weft(&cluster[0], "service create app web --publish 8080:80/udp").await?;
    let backend = Backend::start(&cluster[0], "backend").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    until_rules(&backend.sandbox, 6).await?;
    let place = cluster[0].namespaces().join("1");
    let setting = "/proc/sys/net/ipv4/fwmark_reflect";
    let reset = format!("echo 0 >{setting}");
    let v6 = addresses(&service)?[1];
    let remove_proxy = format!(
        "ip -6 neighbour del proxy {v6} dev $(ip -brief link show type bridge | cut -d ' ' -f 1)"
    );
    let sandbox = backend.sandbox.path();
    let replace_gateway =
        r"ip route replace default dev eth0 table $(ip rule | sed -n 's/^32700.* lookup //p')";
    let changes = [
        (&place, &*reset),
        (&place, "echo 0 >/proc/sys/net/ipv4/ip_forward"),
        (&place, &*remove_proxy),
        (&place, "ip -6 rule del priority 40000"),
        (&place, "ip route flush table 1996488704"),
        (&sandbox, "ip -6 rule del priority 32702"),
        (&sandbox, replace_gateway),
    ];
    let show = format!(
        "cat {setting} /proc/sys/net/ipv4/ip_forward; ip -6 neighbour show proxy; ip -6 rule; ip route show table all | grep 'table 1996'"
    );
    until_as_desired(&cluster).await?;

    for (namespace, change) in changes {
        let before = inside(namespace, &["sh", "-c", &show])?;
        inside(namespace, &["sh", "-c", change])?;
        until_as_desired(&cluster).await?;
        assert_eq!(inside(namespace, &["sh", "-c", &show])?, before, "{change}");
    }
    inside(&place, &["sh", "-c", &reset])?;

    until("the periodic comparison restores the setting", async || {
        let value = inside(&place, &["cat", setting])?;
        Ok(Observation::when(value.trim() == "1", || value))
    })
    .await?;
    until_served_by(&client.sandbox, (v6, 80), &["backend"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn rules_in_a_sandbox_end_with_their_service() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--ipv6").await?;
    let backend = Backend::start(&cluster[1], "backend").await?;
    let own = "ip rule add priority 32700 from 192.0.2.1 table 7";
    inside(&backend.sandbox.path(), &["sh", "-c", own])?;
    let publish = "service create app web --publish 8080:80/udp";

    for (has_other_service, is_away) in [(false, false), (false, true), (true, false), (true, true)]
    {
        cluster.until_members(2).await?;
        if has_other_service && !is_away {
            weft(&cluster[0], "service create app other").await?;
        }
        weft(&cluster[0], publish).await?;
        until_rules(&backend.sandbox, 1 + 6).await?;
        if is_away {
            cluster[1].stop().await?;
            cluster.until_members(1).await?;
        }
        weft(&cluster[0], "service rm app web").await?;
        if is_away {
            cluster[1].start()?;
            cluster[1].until_ready().await?;
        }

        until_rules(&backend.sandbox, 1).await?;
        let routes = backend.sandbox.ip(&["route", "show", "table", "all"])?;
        ensure!(!routes.contains("table 1996"), "{routes}");
    }
    cluster.end().await
}

async fn until_answered_by(flows: &[UdpSocket], server: &str) -> anyhow::Result<()> {
    for flow in flows {
        until(&format!("{server} answers {flow:?}"), async || {
            let answered = ask(flow, 1).await?.server;
            Ok(Observation::when(answered == server, || answered))
        })
        .await?;
    }
    Ok(())
}

/// Waits until a sandbox has this number of rules with Weft's priorities, in both families together.
async fn until_rules(sandbox: &Namespace, count: usize) -> anyhow::Result<()> {
    until(&format!("the sandbox has {count} rules"), async || {
        let rules = sandbox.ip(&["-4", "rule"])? + &sandbox.ip(&["-6", "rule"])?;
        let found = rules
            .lines()
            .filter(|rule| rule.starts_with("3270"))
            .count();
        Ok(Observation::when(found == count, || rules))
    })
    .await
}
