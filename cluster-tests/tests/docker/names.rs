//! Which names containers resolve: those of their own networks, and public ones.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use tokio::{net::UdpSocket, task::JoinSet};
use weft::api::http::types::NameMethod;

use super::{WEFT, run_in, step, until_driver};

/// The address of every public name.
const PUBLIC: [u8; 4] = [203, 0, 113, 7];
/// A second DNS server of the containers, beside Weft's.
const SECOND_SERVER: &str = "10.77.0.102";
/// An alias that is also a public name.
const PUBLIC_ALIAS: &str = "auth.example.com";
/// Number of containers whose first query is checked.
const STARTS: usize = 6;
/// The rule of a host firewall that does not expect DNS queries from containers.
const DROP_DNS: &str = "INPUT -i docker_gwbridge -p udp --dport 53 -j DROP";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn containers_resolve_names_of_their_own_networks() -> anyhow::Result<()> {
    let mut engines = Engines::start_with_dns_servers(WEFT, 2).await?;
    engines.start_weft().await?;
    let mut tasks = JoinSet::new();
    let resolver = start_resolver(&engines.hosts()[1], &mut tasks)?.to_string();
    let second = engines.host(1);
    second.stop_weft()?;
    second.start_weft(&["--dns-upstream", &resolver])?;
    second.until_up().await?;
    let long = format!("{0}.{0}", "x".repeat(63));
    let [first, second] = engines.hosts() else {
        anyhow::bail!("there are not two hosts")
    };
    for network in ["app", "shop"] {
        first.weft(&["network", "create", network]).await?.done()?;
        until_driver(first, network, "weft").await?;
        until_driver(second, network, "weft").await?;
    }
    run(first, "db", "app", &[PUBLIC_ALIAS, &long], "db1").await?;
    run(first, "shop-db", "shop", &["db"], "db2").await?;

    step(renamed_containers_resolve_without_a_gap(first, second)).await?;
    step(names_resolve_with_ndots_and_in_an_internal_network(second)).await?;
    step(own_names_resolve(
        engines.host(1),
        &long,
        NameMethod::Inside,
    ))
    .await?;

    // The fallback for a daemon that cannot enter the containers.
    let second = engines.host(1);
    second.stop_weft()?;
    second.start_weft(&["--dns-upstream", &resolver, "--container-dns", "off"])?;
    second.until_up().await?;
    step(own_names_resolve(second, &long, NameMethod::Server)).await?;
    step(public_names_resolve_while_the_daemon_is_stopped(
        engines.host(1),
        &mut tasks,
    ))
    .await?;
    step(firewall_that_drops_queries_is_reported(engines.host(1))).await?;
    engines.end()
}

async fn own_names_resolve(
    host: &mut EngineHost,
    long: &str,
    method: NameMethod,
) -> anyhow::Result<()> {
    public_names_below_a_network_name_resolve(host).await?;
    alias_is_known_in_its_network_only(host).await?;
    host_name_and_long_alias_resolve_on_other_hosts(host, long).await?;
    container_on_another_bridge_resolves_its_own_networks(host).await?;
    first_query_of_each_container_is_answered(host).await?;
    containers_that_the_engine_starts_see_their_own_network(host).await?;

    let names = host.client().status().await?.names;
    anyhow::ensure!(
        names.as_ref().is_some_and(|names| names.method == method),
        "{names:?}"
    );
    Ok(())
}

/// The engine's API does not answer at that time.
async fn containers_that_the_engine_starts_see_their_own_network(
    host: &mut EngineHost,
) -> anyhow::Result<()> {
    let script = "nslookup -type=a db; echo end; exec sleep 600";
    let networks = ["app", "shop"];
    for network in networks {
        let options = ["run", "--detach", "--name", network, "--network", network];
        let more = [
            "--restart",
            "always",
            "--stop-signal",
            "KILL",
            IMAGE,
            "sh",
            "-c",
            script,
        ];
        host.docker(&[&options[..], &more].concat()).await?.done()?;
        until_printed(host, network, 1).await?;
    }

    host.stop_engine()?;
    host.start_engine()?;
    host.until_engine().await?;

    for network in networks {
        let found = until_printed(host, network, 2).await?;
        anyhow::ensure!(found[0].len() == 1 && found[1] == found[0], "{found:?}");
        host.docker(&["rm", "--force", network]).await?.done()?;
    }
    Ok(())
}

/// Waits until a container has printed this number of answers, and returns their addresses.
async fn until_printed(
    host: &EngineHost,
    container: &str,
    count: usize,
) -> anyhow::Result<Vec<BTreeSet<IpAddr>>> {
    until("the container has resolved the name", async || {
        let logs = host.docker(&["logs", container]).await?.stdout;
        Ok(match logs.matches("end\n").count() == count {
            true => Observation::Satisfied(logs.split("end\n").map(addresses).collect()),
            false => Observation::NotYet(logs),
        })
    })
    .await
}

async fn names_resolve_with_ndots_and_in_an_internal_network(
    host: &EngineHost,
) -> anyhow::Result<()> {
    let expected = resolve(host, "app", "db1").await?;
    let create = "network create --driver weft --ipam-driver weft --opt weft.network=app --ipam-opt weft.network=app --internal quiet";
    host.docker(&create.split(' ').collect::<Vec<_>>())
        .await?
        .done()?;

    for options in ["--network app --dns-option ndots:1", "--network quiet"] {
        let run = format!("run --rm {options} {IMAGE} nslookup -type=a db1");
        let answer = host.docker(&run.split(' ').collect::<Vec<_>>()).await?;
        anyhow::ensure!(addresses(answer.done()?) == expected, "{answer:?}");
    }
    host.docker(&["network", "rm", "quiet"])
        .await?
        .done()
        .map(drop)
}

async fn public_names_below_a_network_name_resolve(host: &EngineHost) -> anyhow::Result<()> {
    let found = resolve(host, "app", "vercel.app").await?;

    anyhow::ensure!(found == [IpAddr::from(PUBLIC)].into(), "{found:?}");
    Ok(())
}

/// With a second DNS server, as docs/reference/dns.md recommends it.
async fn public_names_resolve_while_the_daemon_is_stopped(
    host: &mut EngineHost,
    tasks: &mut JoinSet<()>,
) -> anyhow::Result<()> {
    let second = format!("{SECOND_SERVER}/24");
    let add = ["ip", "address", "add", &second, "dev", "eth0"];
    host.command(&add).await?.done()?;
    let socket = host.udp_socket(SocketAddr::new(SECOND_SERVER.parse()?, 53))?;
    tasks.spawn(answer_all(socket));
    let servers = ["--dns", host.address(), "--dns", SECOND_SERVER];
    let options = ["run", "--detach", "--name", "surfer", "--network", "app"];
    let command = [IMAGE, "sleep", "600"];
    let run = [&options[..], &servers, &command].concat();
    host.docker(&run).await?.done()?;

    host.stop_weft()?;
    let found = resolve_in(host, "surfer", "www.example.com").await?;

    host.start_weft(&[])?;
    host.until_up().await?;
    host.docker(&["rm", "--force", "surfer"]).await?.done()?;
    anyhow::ensure!(found == [IpAddr::from(PUBLIC)].into(), "{found:?}");
    Ok(())
}

async fn alias_is_known_in_its_network_only(host: &EngineHost) -> anyhow::Result<()> {
    let inside = resolve(host, "app", PUBLIC_ALIAS).await?;
    let other = resolve(host, "shop", PUBLIC_ALIAS).await?;
    let outside = resolve(host, "bridge", PUBLIC_ALIAS).await?;

    anyhow::ensure!(inside == resolve(host, "app", "db").await?, "{inside:?}");
    for found in [other, outside] {
        anyhow::ensure!(found == [IpAddr::from(PUBLIC)].into(), "{found:?}");
    }
    Ok(())
}

async fn host_name_and_long_alias_resolve_on_other_hosts(
    host: &EngineHost,
    long: &str,
) -> anyhow::Result<()> {
    let expected = resolve(host, "app", "db.app").await?;

    for name in ["db1", long] {
        let found = resolve(host, "app", name).await?;
        anyhow::ensure!(found == expected, "{name}: {found:?}");
    }
    Ok(())
}

/// Its queries come from the address on the other bridge.
async fn container_on_another_bridge_resolves_its_own_networks(
    host: &EngineHost,
) -> anyhow::Result<()> {
    let expected = resolve(host, "app", "db").await?;
    host.docker(&["network", "create", "lan"]).await?.done()?;
    let create = ["create", "--name", "both", "--network", "lan", IMAGE];
    let command = ["nslookup", "-type=a", "db"];
    host.docker(&[&create[..], &command].concat())
        .await?
        .done()?;
    let connect = ["network", "connect", "app", "both"];
    host.docker(&connect).await?.done()?;

    for _ in 0..3 {
        let answer = host.docker(&["start", "--attach", "both"]).await?;
        let found = addresses(answer.done()?);
        anyhow::ensure!(found == expected, "{answer:?}");
    }

    host.docker(&["rm", "both"]).await?.done()?;
    host.docker(&["network", "rm", "lan"]).await?.done()?;
    Ok(())
}

/// The engine gives each container the address of the one before, which was in the other network.
async fn first_query_of_each_container_is_answered(host: &EngineHost) -> anyhow::Result<()> {
    let expected = [
        resolve(host, "app", "db1").await?,
        resolve(host, "shop", "db2").await?,
    ];
    for start in 0..STARTS {
        let at = start % 2;
        let found = resolve(host, ["app", "shop"][at], "db").await?;
        anyhow::ensure!(found == expected[at], "start {start}: {found:?}");
    }
    Ok(())
}

async fn renamed_containers_resolve_without_a_gap(
    first: &EngineHost,
    second: &EngineHost,
) -> anyhow::Result<()> {
    run(first, "web", "app", &[], "blue").await?;
    run(first, "next", "app", &[], "green").await?;
    run(second, "client", "app", &[], "client").await?;
    let green = resolve(second, "app", "green").await?;
    let rename = async |from: &str, to: &str| -> anyhow::Result<()> {
        first.docker(&["rename", from, to]).await?.done()?;
        Ok(())
    };
    let script = "i=0; while [ $i -lt 400 ]; do nslookup -type=a web >/dev/null || echo failed; i=$((i+1)); done";
    let query = ["exec", "client", "sh", "-c", script];
    let exchange = async {
        rename("web", "old").await?;
        rename("next", "web").await?;
        rename("old", "next").await
    };

    let (queried, exchanged) = tokio::join!(second.docker(&query), exchange);

    exchanged?;
    let queried = queried?;
    anyhow::ensure!(queried.done()?.is_empty(), "{queried:?}");
    anyhow::ensure!(resolve_in(second, "client", "web").await? == green);
    rename("web", "site").await?;
    until("the new name resolves", async || {
        let found = resolve_in(second, "client", "site").await?;
        Ok(Observation::when(found == green, || format!("{found:?}")))
    })
    .await
}

async fn firewall_that_drops_queries_is_reported(host: &mut EngineHost) -> anyhow::Result<()> {
    let rule = |action| {
        let words = ["iptables", action].into_iter();
        words.chain(DROP_DNS.split(' ')).collect::<Vec<&str>>()
    };
    run(host, "prober", "app", &[], "prober").await?;
    host.command(&rule("-I")).await?.done()?;
    // The first check is made at the start.
    host.stop_weft()?;
    host.start_weft(&[])?;
    host.until_up().await?;
    until_reported(host, true).await?;

    host.command(&rule("-D")).await?.done()?;

    until_reported(host, false).await
}

async fn until_reported(host: &EngineHost, expected: bool) -> anyhow::Result<()> {
    until(
        "the status reports the firewall, or no longer",
        async || {
            let docker = host.client().status().await?.docker.unwrap_or_default();
            let mut problems = docker.problems.iter();
            let is_reported = problems.any(|problem| problem.contains("firewall"));
            let is_known = docker.version.is_some();
            Ok(Observation::when(
                is_known && is_reported == expected,
                || format!("{docker:?}"),
            ))
        },
    )
    .await
}

/// Starts a container that runs until the test ends.
async fn run(
    host: &EngineHost,
    name: &str,
    network: &str,
    aliases: &[&str],
    hostname: &str,
) -> anyhow::Result<()> {
    let options = ["run", "--detach", "--name", name, "--network", network];
    let mut words = options.to_vec();
    for alias in aliases {
        words.extend(["--network-alias", alias]);
    }
    words.extend(["--hostname", hostname, "--stop-signal", "KILL"]);
    words.extend([IMAGE, "sleep", "600"]);
    host.docker(&words).await?.done()?;
    Ok(())
}

/// Resolves a name with the first query of a new container.
async fn resolve(host: &EngineHost, network: &str, name: &str) -> anyhow::Result<BTreeSet<IpAddr>> {
    let script = format!("nslookup -type=a {name} 2>&1 || true");
    let mut printed = run_in(host, network, &script).await?;
    // `nslookup` always prints its server, so only the engine can have lost the output.
    if printed.is_empty() {
        printed = run_in(host, network, &script).await?;
    }
    let found = addresses(&printed);
    anyhow::ensure!(
        !found.is_empty() || printed.contains("NXDOMAIN") || printed.contains("REFUSED"),
        "{name} in {network}: {printed:?}"
    );
    Ok(found)
}

/// Resolves a name in a running container.
async fn resolve_in(
    host: &EngineHost,
    container: &str,
    name: &str,
) -> anyhow::Result<BTreeSet<IpAddr>> {
    let query = ["exec", container, "nslookup", "-type=a", name];
    Ok(addresses(&host.docker(&query).await?.stdout))
}

/// Returns the addresses in the output of `nslookup`, except for the server's, which has a port.
fn addresses(output: &str) -> BTreeSet<IpAddr> {
    let lines = output.lines();
    let addresses = lines.filter_map(|line| line.strip_prefix("Address: ")?.parse().ok());
    addresses.collect()
}

/// Starts a resolver on a host, which stands for the public ones: every name with a dot has the same address.
fn start_resolver(host: &EngineHost, tasks: &mut JoinSet<()>) -> anyhow::Result<SocketAddr> {
    let socket = host.udp_socket(SocketAddr::new(host.address().parse()?, 0))?;
    let address = socket.local_addr()?;
    tasks.spawn(answer_all(socket));
    Ok(address)
}

async fn answer_all(socket: UdpSocket) {
    let mut query = [0; 512];
    while let Ok((len, from)) = socket.recv_from(&mut query).await {
        // The question ends with the root label, the type and the class.
        let Some(root) = query[12..len].iter().position(|byte| *byte == 0) else {
            continue;
        };
        let question = &query[12..12 + root + 5];
        let is_address = question[root + 1..root + 3] == [0, 1];
        let header = [
            query[0],
            query[1],
            0x81,
            0x80,
            0,
            1,
            0,
            u8::from(is_address),
            0,
            0,
            0,
            0,
        ];
        let mut answer = [&header[..], question].concat();
        if is_address {
            // Name at offset 12, type A, class IN, 60 s, 4 bytes.
            answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
            answer.extend(PUBLIC);
        }
        let _ = socket.send_to(&answer, from).await;
    }
}
