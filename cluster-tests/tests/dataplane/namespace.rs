//! The complete comparison of a network's namespace: it repairs what no event has reported.

use std::{fs, net::UdpSocket, os::unix::fs::symlink, path::Path};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Namespace, Node, Observation, Underlay, inside, until};

use super::{
    WEFT, join,
    servers::{
        Backend, addresses, ask, connect, create_network, flow, serve, until_reported,
        until_served_by, weft,
    },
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
async fn udp_flows_follow_the_target_port_of_a_replaced_service() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "--subnet 10.7.0.0/24 --subnet fd00:7::/64").await?;
    let create = |target| {
        let ports = format!("--port 53:{target}/udp --publish 8080:{target}/udp");
        format!("service create app web --address 10.7.0.200 --address fd00:7::200 {ports}")
    };
    weft(&cluster[0], &create(80)).await?;
    weft(&cluster[0], "service create app other").await?;
    let client = join(&cluster, 1, "app", "client").await?;
    let backend = Backend::start(&cluster[0], "80").await?;
    let _second = serve(&backend.sandbox, "81", 81)?;
    let underlay = cluster.underlay()?;
    let flows = [
        flow(underlay.host(2), (underlay.address(1), 8080))?,
        flow(&client.sandbox, ("10.7.0.200".parse()?, 53))?,
        flow(&client.sandbox, ("fd00:7::200".parse()?, 53))?,
    ];
    until_answered_by(&flows, "80").await?;

    for (target, is_away) in [(81, false), (80, true)] {
        if is_away {
            cluster[1].stop().await?;
            cluster.until_members(1).await?;
        }
        weft(&cluster[0], "service rm app web").await?;
        weft(&cluster[0], &create(target)).await?;
        if is_away {
            cluster[1].start()?;
        }

        until_answered_by(&flows, &target.to_string()).await?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn interface_of_the_host_is_compared_and_restored() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 1).await?;
    create_network(&cluster, "--ipv6").await?;
    weft(&cluster[0], "service create app web --publish 8080:80").await?;
    weft(&cluster[0], "host join app").await?;
    let backend = Backend::start(&cluster[0], "backend").await?;
    let underlay = cluster.underlay()?;
    let host = underlay.host(0);

    for change in [
        "ip -4 route flush dev weft-app",
        "ip -6 route flush dev weft-app",
        "ip link set weft-app down",
        "ip link set weft-app mtu 1300",
        "ip link set weft-app mtu 1000",
        "ip link del weft-app",
    ] {
        until_as_desired(&cluster).await?;
        inside(&host.path(), &["sh", "-c", change])?;
        until("the host has its interface", async || {
            Ok(Observation::Satisfied(
                host.ip(&["link", "show", "weft-app"])?,
            ))
        })
        .await?;
        until_as_desired(&cluster).await?;

        ensure!(
            host.ip(&["link", "show", "weft-app"])?.contains("mtu 1450"),
            "{change}"
        );
        for address in &backend.addresses {
            let route = host.ip(&["route", "get", &address.to_string()]);
            ensure!(route.context(change)?.contains("weft-app"), "{change}");
        }
        connect(underlay.host(1), (underlay.address(0), 8080)).context(change)?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn rules_that_divert_the_replies_of_a_backend_are_reported() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "--ipv6").await?;
    let node = &cluster[0];
    // No server has port 70, so its replies cannot be diverted.
    weft(node, "service create app web -p 8070:70/udp -p 8080:80/udp").await?;
    let backend = Backend::start(node, "backend").await?;
    let sandbox = backend.sandbox.path();
    let run = |line: &str| inside(&sandbox, &["sh", "-ec", line]);
    run("ip rule add priority 32701 ipproto tcp sport 443 table main suppress_prefixlength 0")?;
    run("ip route add blackhole 203.0.113.0/24")?;
    until_rules(&backend.sandbox, 1 + 10).await?;
    until_as_desired(&cluster).await?;

    for (family, address) in ["-4", "-6"].into_iter().zip(&backend.addresses) {
        run(&format!("ip {family} route add default dev out table 52"))?;
        run(&format!("ip {family} rule add priority 5270 table 52"))?;
        let compared = node.run_line("debug dataplane").await?;
        let difference = format!("backend {address} divert its replies");
        ensure!(
            compared.done().is_err() && compared.stdout.contains(&difference),
            "{compared:?}"
        );
        let warning =
            format!("backend cannot answer the clients of published ports from {address}");
        until_reported(node, &warning).await?;

        run(&format!("ip {family} rule del priority 5270"))?;
        run(&format!("ip {family} rule add priority 32703 table 52"))?;
        until_as_desired(&cluster).await?;
    }
    cluster.create_network(0, "second").await?;
    let netns = sandbox.display();
    weft(
        node,
        &format!("endpoint create second web --join --netns {netns}"),
    )
    .await?;
    weft(
        node,
        "service create second web -p 8071:70/udp -p 8081:80/udp",
    )
    .await?;
    until_reported(node, "and UDP port 80, because another routing rule").await?;

    weft(node, "service rm app web").await?;
    until_as_desired(&cluster).await?;
    until_not_reported(node, "answer the clients").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn rules_of_an_address_end_when_the_backend_loses_it() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "--ipv6").await?;
    weft(&cluster[0], "service create app web --publish 8080:80/udp").await?;
    let backend = Backend::start(&cluster[0], "backend").await?;
    until_rules(&backend.sandbox, 6).await?;

    let disable = "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6";
    inside(&backend.sandbox.path(), &["sh", "-c", disable])?;

    until_rules(&backend.sandbox, 3).await?;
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
        (&place, "echo 1 >/proc/sys/net/ipv4/ip_default_ttl"),
        (
            &place,
            "echo 1 | tee /proc/sys/net/ipv6/conf/br-*/hop_limit",
        ),
        (&place, &*remove_proxy),
        (&place, "ip -6 rule del priority 40000"),
        (&place, "ip route flush table 1996488704"),
        (&place, "ip rule del priority 30000"),
        (&sandbox, "ip -6 rule del priority 32702"),
        (&sandbox, "nft delete table ip weft-replies"),
        (&sandbox, replace_gateway),
    ];
    let show = format!(
        "cd /proc/sys/net; cat {setting} ipv4/ip_forward ipv4/ip_default_ttl; grep -sx 1 ipv6/conf/br-*/hop_limit; ip -6 neighbour show proxy; ip -6 rule; ip rule; nft list tables | sort; ip route show table all | grep 'table 1996'"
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn failed_removal_of_rules_is_reported_and_retried() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "--ipv6").await?;
    let node = &cluster[0];
    let sandbox = Namespace::create()?;
    let directory = tempfile::tempdir()?;
    let link = directory.path().join("sandbox");
    let point_link_to = |target: &Path| {
        let new = directory.path().join("new");
        symlink(target, &new).and_then(|()| fs::rename(&new, &link))
    };
    point_link_to(&sandbox.path())?;
    weft(node, "endpoint create app web").await?;
    let join = format!("endpoint join app web --netns {}", link.display());
    weft(node, &join).await?;

    for has_other_service in [false, true] {
        if has_other_service {
            weft(node, "service create app other").await?;
        }
        weft(node, "service create app web --publish 8080:80/udp").await?;
        until_rules(&sandbox, 6).await?;

        point_link_to(&link)?;
        let removal = node.run_line("service rm app web").await?;

        ensure!(removal.stderr.contains("not from all nodes"), "{removal:?}");
        until_reported(node, "cannot open the sandbox").await?;
        point_link_to(&sandbox.path())?;
        until_rules(&sandbox, 0).await?;
        until_not_reported(node, "cannot open the sandbox").await?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn link_that_a_crash_has_left_unfinished_fails_no_comparison() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let first = join(&cluster, 0, "app", "first").await?;
    cluster[0].kill().await?;
    let create = ["ip", "link", "add", "weft0123456789a", "type", "veth"];
    inside(&cluster[0].namespaces().join("1"), &create)?;

    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster.until_leader().await?;

    join(&cluster, 0, "app", "second")
        .await?
        .until_reaches(&first)
        .await?;
    let logged = cluster[0].logged();
    ensure!(!logged.contains("cannot set up link"), "{logged}");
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

async fn until_not_reported(node: &Node, text: &str) -> anyhow::Result<()> {
    until(&format!("the status lacks {text:?}"), async || {
        let status = weft(node, "status").await?.to_string();
        Ok(Observation::when(!status.contains(text), || status))
    })
    .await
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
