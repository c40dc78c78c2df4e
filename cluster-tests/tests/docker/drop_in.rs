//! Situations of a bridge that the generated projects do not have: changes over time, and containers that change
//! their own network.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    DEADLINE, EngineHost, Engines, IMAGE, Observation, PublicDns, inside, udp_in, until,
};
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RecordType},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;
use tokio::net::UdpSocket;
use weft::core::{overlay::is_encrypted, policy::NetworkPolicy};

use super::{WEFT, created::docker, instructions::until_status, step, until_driver};

const CREATE: &str = "network create --driver weft --ipam-driver weft";
const ENGINE_RESOLVER: &str = "127.0.0.11:53";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and iptables"]
async fn containers_change_their_network_as_on_a_bridge() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    let _dns = PublicDns::start(&engines)?;
    PublicDns::add_ipv6_gateway(&engines).await?;
    let settings = json!({"experimental": true, "ip6tables": true, "live-restore": true});
    engines.host(0).restart_engine_with(&settings).await?;
    engines.start_weft().await?;
    let [one, two] = engines.hosts() else {
        anyhow::bail!("expected two hosts")
    };
    docker(one, &format!("{CREATE} app")).await?;
    until_driver(two, "app", "weft").await?;
    start(two, "far", "--network app --network-alias db").await?;

    step(first_query_follows_links_and_bridges(one)).await?;
    step(bridge_takes_and_returns_a_name(one)).await?;
    step(many_aliases_resolve_on_another_host(one, two)).await?;
    step(failure_of_a_resolver_is_passed_on(one)).await?;
    step(moved_resolver_has_the_names_of_other_hosts(one)).await?;
    step(clients_of_a_vpn_server_reach_the_outside(one)).await?;
    step(ipv6_uplink_follows_its_container(one)).await?;
    step(interface_has_the_prefix_of_its_network(one)).await?;
    step(both_nodes_report_a_duplicate_mac_address(one, two)).await?;
    step(ipv6_uplink_is_removed_after_a_missed_event(engines.host(0))).await?;
    step(order_and_links_outlive_the_daemon_and_the_engine(
        engines.host(0),
    ))
    .await?;
    step(engine_answers_an_open_socket_after_the_dns_process(
        &mut engines,
    ))
    .await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn network_of_compose_follows_its_file() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;
    let [one, two] = engines.hosts() else {
        anyhow::bail!("expected two hosts")
    };

    step(unused_network_does_not_block_its_subnet(one, two)).await?;
    step(changed_definition_is_applied_or_explained(one, two)).await?;
    engines.end()
}

async fn first_query_follows_links_and_bridges(host: &EngineHost) -> anyhow::Result<()> {
    docker(host, "network create aaa").await?;
    start(host, "near", "--network aaa --network-alias db").await?;
    let bridged = address(host, "near", "aaa").await?;
    until_first(host, "--network app", "far").await?;
    let linked = format!("run --rm --network app --link far:peer {IMAGE} nslookup -type=a peer");
    docker(
        host,
        &format!("create --name both --network app {IMAGE} nslookup -type=a db"),
    )
    .await?;
    docker(host, "network connect aaa both").await?;

    for _ in 0..3 {
        docker(host, &linked).await?;
        let found = docker(host, "start --attach both").await?;
        ensure!(found.contains(&bridged.to_string()), "{found}");
    }
    docker(host, "rm --force both near").await.map(drop)
}

async fn bridge_takes_and_returns_a_name(host: &EngineHost) -> anyhow::Result<()> {
    start(host, "client", "--network app").await?;
    let socket = resolver_socket(host, "client").await?;
    let far = ask(&socket, "far").await?;
    start(host, "near", "--network aaa --network-alias db").await?;
    let near = vec![address(host, "near", "aaa").await?];

    for (change, expected) in [
        ("network connect aaa client", &near),
        ("stop near", &far),
        ("start near", &near),
        ("network disconnect aaa client", &far),
    ] {
        docker(host, change).await?;
        until(change, async || {
            let found = ask(&socket, "db").await?;
            Ok(Observation::when(found == *expected, || {
                format!("{found:?}")
            }))
        })
        .await?;
    }
    Ok(())
}

async fn many_aliases_resolve_on_another_host(
    one: &EngineHost,
    two: &EngineHost,
) -> anyhow::Result<()> {
    let aliases: Vec<String> = (1..=100)
        .map(|number| format!("--network-alias site{number}"))
        .collect();

    start(
        two,
        "proxy",
        &format!("--network app {}", aliases.join(" ")),
    )
    .await?;

    until_first(one, "--network app", "site100").await
}

/// The name begins with that of a container, but the failure may be temporary.
async fn failure_of_a_resolver_is_passed_on(host: &EngineHost) -> anyhow::Result<()> {
    let socket = resolver_socket(host, "client").await?;

    let code = exchange(&socket, &format!("far.{}", PublicDns::BROKEN))
        .await?
        .metadata
        .response_code;

    ensure!(code == ResponseCode::ServFail, "{code}");
    Ok(())
}

async fn order_and_links_outlive_the_daemon_and_the_engine(
    host: &mut EngineHost,
) -> anyhow::Result<()> {
    docker(
        host,
        &format!("create --name both --network app --link far:peer {IMAGE} sleep 600"),
    )
    .await?;
    docker(host, "network connect aaa both").await?;
    docker(host, "start both").await?;
    let socket = resolver_socket(host, "both").await?;
    let far = ask(&socket, "far").await?;
    let near = vec![address(host, "near", "aaa").await?];
    ensure!(ask(&socket, "db").await? == near);
    let process = host.dns_pid();

    host.stop_engine()?;
    host.stop_weft()?;
    host.start_weft(&[])?;
    host.until_up().await?;
    until("the link resolves in the new DNS process", async || {
        let is_new = host.dns_pid().is_some_and(|now| Some(now) != process);
        Ok(Observation::when(
            is_new && ask(&socket, "peer").await? == far,
            String::new,
        ))
    })
    .await?;
    ensure!(
        ask(&socket, "db").await? != far,
        "the second network has answered"
    );
    host.start_engine()?;
    host.until_engine().await?;

    // The engine has a new port.
    let socket = resolver_socket(host, "both").await?;

    // The daemon does not notice this.
    host.signal_weft(Signal::SIGSTOP)?;
    docker(host, "stop near").await?;
    let found = ask(&socket, "db").await;
    host.signal_weft(Signal::SIGCONT)?;
    ensure!(found? == far, "a stopped container hides a running one");
    Ok(())
}

/// The nodes of kind lead the gateway's address to the engine's resolver.
async fn moved_resolver_has_the_names_of_other_hosts(host: &EngineHost) -> anyhow::Result<()> {
    start(host, "node", "--network app").await?;
    let script = r#"gateway=$(ip route | awk '/default/ { print $3 }')
        iptables-save | sed "s/-d 127.0.0.11/-d $gateway/" | iptables-restore
        busybox nslookup -type=a far. $gateway && busybox nslookup -type=a www.example.com. $gateway"#;

    let found = inside(&namespace(host, "node").await?, &["sh", "-ec", script])?;

    ensure!(found.contains(&PublicDns::ANSWER.to_string()), "{found}");
    Ok(())
}

async fn clients_of_a_vpn_server_reach_the_outside(host: &EngineHost) -> anyhow::Result<()> {
    start(host, "vpn", "--network app --sysctl net.ipv4.ip_forward=1").await?;
    start(
        host,
        "wireguard",
        "--network container:vpn --cap-add NET_ADMIN",
    )
    .await?;
    start(host, "laptop", "--network none").await?;
    start(host, "neighbour", "--network app").await?;
    let server = namespace(host, "vpn").await?;
    let laptop = namespace(host, "laptop").await?;
    let neighbour = namespace(host, "neighbour").await?;
    let tunnel = format!(
        "ip link add wg0 type veth peer name wg0 netns {}; ip address add 10.13.13.1/24 dev wg0; ip link set wg0 up
        iptables -t nat -A POSTROUTING -s 10.13.13.0/24 -o eth0 -j MASQUERADE",
        laptop.display()
    );
    inside(&server, &["sh", "-ec", &tunnel])?;
    let route = "ip address add 10.13.13.2/24 dev wg0; ip link set wg0 up; ip route add default via 10.13.13.1";
    inside(&laptop, &["sh", "-ec", route])?;
    let router = address(host, "vpn", "app").await?.to_string();
    inside(
        &neighbour,
        &["ip", "route", "replace", "default", "via", &router],
    )?;

    until_reached(host, "laptop", PublicDns::SERVER.into(), true).await?;
    until_reached(
        host,
        "laptop",
        address(host, "neighbour", "app").await?,
        true,
    )
    .await?;

    ensure!(
        !reaches(host, "neighbour", PublicDns::SERVER.into()).await?,
        "the server routes for its neighbour"
    );
    until_status(host, "container vpn may have a firewall").await
}

async fn ipv6_uplink_follows_its_container(host: &EngineHost) -> anyhow::Result<()> {
    let outside = PublicDns::IPV6_GATEWAY.into();
    for name in ["six", "other"] {
        docker(host, &format!("{CREATE} --ipv6 {name}")).await?;
        start(host, name, &format!("--network {name}")).await?;
        until_reached(host, name, outside, true).await?;
    }
    let shown = docker(
        host,
        "exec other ip -o -6 address show dev uplink6 scope global",
    )
    .await?;
    let other = shown.split([' ', '/']).find_map(|word| word.parse().ok());
    ensure!(
        !reaches(host, "six", other.context("no address")?).await?,
        "the uplink connects two networks"
    );
    ensure!(
        !reaches(host, "client", outside).await?,
        "an IPv4 network has IPv6"
    );

    // The next bridge has another MAC address. Unlike a learnt entry, this one does not expire within the test.
    let stale = "ip neighbour replace fd77:6566:7436::1 lladdr 02:00:00:00:00:01 dev uplink6";
    inside(&namespace(host, "six").await?, &["sh", "-ec", stale])?;
    // The engine knows no container in this bridge, so `docker network prune` removes it.
    docker(host, "network rm weft-ipv6").await?;
    until_reached(host, "six", outside, true).await?;
    docker(host, "restart six").await?;
    until_reached(host, "six", outside, true).await?;
    docker(host, "network disconnect six six").await?;
    until_reached(host, "six", outside, false).await
}

async fn ipv6_uplink_is_removed_after_a_missed_event(host: &mut EngineHost) -> anyhow::Result<()> {
    let outside = PublicDns::IPV6_GATEWAY.into();
    docker(host, "network connect six six").await?;
    until_reached(host, "six", outside, true).await?;

    host.stop_weft()?;
    let away = host.refuse_engine()?;
    docker(host, "network disconnect six six").await?;
    drop(away);
    host.start_weft(&[])?;
    host.until_up().await?;

    until_reached(host, "six", outside, false).await?;
    ensure!(
        reaches(host, "other", outside).await?,
        "the other container has lost its uplink"
    );
    Ok(())
}

async fn interface_has_the_prefix_of_its_network(host: &EngineHost) -> anyhow::Result<()> {
    docker(
        host,
        &format!("{CREATE} --opt com.docker.network.container_iface_prefix=lan named"),
    )
    .await?;

    let routes = docker(host, &format!("run --rm --network named {IMAGE} ip route")).await?;

    let is_default = |route: &str| route.starts_with("default") && route.contains("dev eth0");
    ensure!(
        routes.contains("dev lan0") && routes.lines().any(is_default),
        "{routes}"
    );
    Ok(())
}

async fn both_nodes_report_a_duplicate_mac_address(
    one: &EngineHost,
    two: &EngineHost,
) -> anyhow::Result<()> {
    let mac = "02:11:22:33:44:55";
    let container = json!({"Image": IMAGE, "Cmd": ["sleep", "600"], "MacAddress": mac, "HostConfig": {"NetworkMode": "app"}});
    for host in [one, two] {
        let engine = host.engine_api();
        engine
            .post::<serde_json::Value>("/containers/create?name=twin", &container)
            .await?;
        engine.post::<()>("/containers/twin/start", &()).await?;
    }

    for host in [one, two] {
        until_status(host, &format!("both have the MAC address {mac}")).await?;
    }
    docker(two, "rm --force twin").await?;
    until("the status is good again", async || {
        let status = one.weft(&["status", "--check"]).await?;
        Ok(Observation::when(status.code == Some(0), || status.stdout))
    })
    .await
}

/// With NAT to a socket of the process, the connection of a client such as HAProxy would still lead there.
async fn engine_answers_an_open_socket_after_the_dns_process(
    engines: &mut Engines,
) -> anyhow::Result<()> {
    let host = engines.host(0);
    let socket = resolver_socket(host, "client").await?;
    let expected = vec![address(host, "client", "app").await?];
    ensure!(ask(&socket, "far").await?.len() == 1);
    let process = host.dns_pid().context("no DNS process")?;

    host.kill_weft()?;
    kill(Pid::from_raw(process.try_into()?), Signal::SIGKILL)?;

    until("the rules have ended", async || {
        let tables = inside(
            &namespace(host, "client").await?,
            &["nft", "list", "tables"],
        )?;
        Ok(Observation::when(!tables.contains("weft-dns"), || tables))
    })
    .await?;
    ensure!(ask(&socket, "client").await? == expected);
    host.start_weft(&[])?;
    host.until_up().await?;
    until("Weft answers again", async || {
        Ok(Observation::when(
            ask(&socket, "far").await?.len() == 1,
            String::new,
        ))
    })
    .await
}

async fn unused_network_does_not_block_its_subnet(
    one: &EngineHost,
    two: &EngineHost,
) -> anyhow::Result<()> {
    let file = format!(
        "version: '2.4'
services: {{web: {{image: {IMAGE}, command: sleep 600, stop_signal: KILL}}}}
networks: {{default: {{driver: weft, ipam: {{driver: weft, config: [{{subnet: 10.9.0.0/24}}]}}}}}}"
    );
    two.compose("old", &file, "up --detach").await?;
    two.compose("old", &file, "stop").await?;
    until_driver(one, "old_default", "weft").await?;

    let refused = one.compose("new", &file, "up --detach").await.err();
    let refused = format!(
        "{:#}",
        refused.context("a stopped container has lost its network")?
    );
    ensure!(refused.contains("weft network rm old_default"), "{refused}");
    two.compose("old", &file, "down").await?;
    docker(
        two,
        &format!("{CREATE} --ipam-opt weft.network=old_default second"),
    )
    .await?;
    docker(
        two,
        &format!("create --name waiting --network second {IMAGE} sleep 1"),
    )
    .await?;
    ensure!(
        one.compose("new", &file, "up --detach").await.is_err(),
        "the second name was ignored"
    );
    docker(two, "rm waiting").await?;
    one.compose("new", &file, "up --detach").await?;

    let routes = docker(one, "exec new_web_1 ip route").await?;
    ensure!(routes.contains("10.9.0.0/24"), "{routes}");
    one.compose("new", &file, "down").await?;
    // This host has no copy of the network with that subnet now.
    for command in ["up --detach", "down"] {
        one.compose("renamed", &file, command).await?;
    }
    two.weft(&["network", "create", "manual", "--subnet", "10.9.0.0/16"])
        .await?
        .done()?;
    until_driver(one, "manual", "weft").await?;
    ensure!(
        one.compose("new", &file, "up --detach").await.is_err(),
        "a network of Weft was removed"
    );
    Ok(())
}

/// Compose 2.32 and later remove a changed network, and create it again.
async fn changed_definition_is_applied_or_explained(
    host: &EngineHost,
    other: &EngineHost,
) -> anyhow::Result<()> {
    let create = async |options: serde_json::Value, is_internal: bool| {
        let labels = json!({"com.docker.compose.project": "shop"});
        let request = json!({"Name": "shop", "CheckDuplicate": true, "Driver": "weft", "IPAM": {"Driver": "weft"}, "Labels": labels, "Options": options, "Internal": is_internal});
        let engine = host.engine_api();
        // It is missing at first.
        let _ = engine.delete("/networks/shop").await;
        engine
            .post::<serde_json::Value>("/networks/create", &request)
            .await?;
        docker(host, &format!("run --rm --network shop {IMAGE} ip link")).await
    };

    for (options, mtu) in [
        (json!({"mtu": "1400"}), 1400),
        (json!({"mtu": "1300"}), 1300),
        (json!({}), 1450),
    ] {
        let link = create(options, false).await?;
        ensure!(link.contains(&format!("mtu {mtu} ")), "{link}");
    }
    // The file of another host may be out of date, so none weakens the policy.
    for options in [
        json!({"weft.policy": "enforce"}),
        json!({"weft.policy": "audit"}),
        json!({}),
    ] {
        create(options, false).await?;
        let network = host.client().network("shop").await?.network;
        ensure!(NetworkPolicy::of(&network).is_enforced(), "{network:?}");
    }
    // No host uses the network, so it is created again.
    host.weft(&["network", "encrypt", "shop"]).await?.done()?;
    let links = create(json!({}), true).await?;
    ensure!(!links.contains("eth1"), "{links}");
    let network = host.client().network("shop").await?.network;
    ensure!(is_encrypted(&network.options), "{network:?}");
    ensure!(NetworkPolicy::of(&network).is_enforced(), "{network:?}");
    until("the other host has the new network", async || {
        let shown = docker(other, "network inspect --format {{.Internal}} shop").await?;
        Ok(Observation::when(shown == "true\n", || shown))
    })
    .await?;
    docker(other, &format!("create --network shop {IMAGE} sleep 1")).await?;
    for (options, is_internal) in [(json!({"vxlan_port": "4790"}), true), (json!({}), false)] {
        let refused = create(options, is_internal)
            .await
            .err()
            .context("the change was ignored")?;
        let commands = "`docker compose down` on every host, then `weft network rm shop`";
        ensure!(refused.to_string().contains(commands), "{refused}");
    }
    Ok(())
}

pub(super) async fn start(host: &EngineHost, name: &str, options: &str) -> anyhow::Result<()> {
    let run = format!("run --detach --name {name} --stop-signal KILL {options} {IMAGE} sleep 600");
    docker(host, &run).await.map(drop)
}

/// Waits until a new container resolves a name.
pub(super) async fn until_first(
    host: &EngineHost,
    options: &str,
    name: &str,
) -> anyhow::Result<()> {
    let run = format!("run --rm {options} {IMAGE} nslookup -type=a {name}");
    until("the name resolves", async || {
        docker(host, &run).await.map(|_| Observation::Satisfied(()))
    })
    .await
}

pub(super) async fn address(
    host: &EngineHost,
    container: &str,
    network: &str,
) -> anyhow::Result<IpAddr> {
    let inspect = format!(
        "inspect --format {{{{.NetworkSettings.Networks.{network}.IPAddress}}}} {container}"
    );
    Ok(docker(host, &inspect).await?.trim().parse()?)
}

async fn namespace(host: &EngineHost, container: &str) -> anyhow::Result<PathBuf> {
    let process = docker(
        host,
        &format!("inspect --format {{{{.State.Pid}}}} {container}"),
    )
    .await?;
    Ok(format!("/proc/{}/ns/net", process.trim()).into())
}

async fn reaches(host: &EngineHost, container: &str, address: IpAddr) -> anyhow::Result<bool> {
    let ping = host
        .docker(&[
            "exec",
            container,
            "ping",
            "-c",
            "1",
            "-W",
            "2",
            &address.to_string(),
        ])
        .await?;
    Ok(ping.code == Some(0))
}

async fn until_reached(
    host: &EngineHost,
    container: &str,
    address: IpAddr,
    expected: bool,
) -> anyhow::Result<()> {
    until(
        &format!("{container} reaches {address}: {expected}"),
        async || {
            Ok(Observation::when(
                reaches(host, container, address).await? == expected,
                String::new,
            ))
        },
    )
    .await
}

async fn resolver_socket(host: &EngineHost, container: &str) -> anyhow::Result<UdpSocket> {
    let socket = udp_in(
        namespace(host, container).await?,
        SocketAddr::from(([0; 4], 0)),
    )?;
    socket.connect(ENGINE_RESOLVER).await?;
    Ok(socket)
}

async fn ask(socket: &UdpSocket, name: &str) -> anyhow::Result<Vec<IpAddr>> {
    let records = exchange(socket, name).await?.answers;
    Ok(records
        .iter()
        .filter_map(|record| record.data.ip_addr())
        .collect())
}

async fn exchange(socket: &UdpSocket, name: &str) -> anyhow::Result<Message> {
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(
        Name::from_ascii(format!("{name}."))?,
        RecordType::A,
    ));
    socket.send(&query.to_vec()?).await?;
    let mut response = [0; 512];
    let length = tokio::time::timeout(DEADLINE, socket.recv(&mut response)).await??;
    Ok(Message::from_vec(&response[..length])?)
}
