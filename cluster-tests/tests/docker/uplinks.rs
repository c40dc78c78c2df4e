//! The other interfaces of a container: they are no way around a policy, and the uplink behaves like that of a bridge.
//!
//! A *way* is an interface of the server with a kind of address: `eth1/4`, `eth1/6` or `eth1/link-local`.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::{IpAddr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    DEADLINE, EngineHost, Engines, IMAGE, Inbox, ListedAddress, Observation, Origin, PublicDns,
    connect_in, inside, open_in, reaches_bound_server, until,
};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::{WEFT, boot::until_running, created::docker, instructions::until_status, until_driver};

const SERVER: &str = "httpd -f -h /www";
/// The options of a protected container.
const GUARDED: &str = "--network app --label weft.allow=web:80";
const REMOVE_RULES: &str = "iptables -P FORWARD ACCEPT; nft flush ruleset";
const AUDIT_WARNING: &str = "the audit of network app does not record";

/// The namespaces of a client and a server, and the open ways between them.
pub(super) type ExpectedWays<'a> = (&'a Path, &'a Path, &'a [&'a str]);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and nft"]
async fn policy_applies_at_every_address_without_the_rules_of_the_engine() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    let settings = json!({"iptables": false, "ip6tables": false});
    engines.host(0).restart_engine_with(&settings).await?;
    engines.hosts()[0].shell(REMOVE_RULES, &[]).await?;
    let own_bridge = "network create --subnet 192.168.77.0/24 -o com.docker.network.bridge.name=docker_gwbridge docker_gwbridge";
    docker(&engines.hosts()[0], own_bridge).await?;
    engines.start_weft().await?;
    let host = engines.host(0);
    let on_host = host.network_namespace();
    create_network(host, "app", "").await?;
    create_network(host, "front", "").await?;
    let db = start(host, "db", GUARDED).await?;
    let cache = start(host, "cache", GUARDED).await?;
    let web = start(host, "web", "--network app").await?;
    let guest = start(host, "guest", "--network front").await?;
    let stranger = start(host, "stranger", "--network bridge").await?;

    // Without a policy, only the neighbours on the uplink are separated.
    until_open(&stranger, &db, &["eth1/4"]).await?;
    until("the uplink has its rules", async || {
        inside(&db, &["nft", "list table ip weft-gateway"]).map(Observation::Satisfied)
    })
    .await?;
    ensure_access(&[(&guest, &db, &[])]).await?;
    neighbour_cannot_route_through_the_host(&guest, &stranger, &db).await?;

    set_mode(host, "enforce").await?;
    ensure_access(&[(&stranger, &db, &[])]).await?;
    docker(host, "network connect bridge cache").await?;
    let enforced: &[ExpectedWays<'_>] = &[
        (&web, &db, &["eth0/4"]),
        (&web, &cache, &["eth0/4"]),
        (&cache, &db, &[]),
        (&guest, &db, &[]),
        (&guest, &cache, &[]),
        (&stranger, &db, &[]),
        (&stranger, &cache, &[]),
    ];
    until_open(&on_host, &db, &["eth1/4"]).await?;
    until_open(&on_host, &cache, &["eth2/4"]).await?;
    until_open(&db, &stranger, &["eth0/4"]).await?;
    until_access("the new interface is closed", enforced).await?;

    host.stop_weft()?;
    ensure_access(enforced).await.context("without a daemon")?;
    host.shell(REMOVE_RULES, &[]).await?;
    until_open(&stranger, &cache, &["eth2/4"]).await?;
    ensure_access(&[(&guest, &db, &[])]).await?;
    host.start_weft(&[])?;
    host.until_up().await?;
    until_access("a new daemon restores the rules", enforced).await?;
    host.shell(REMOVE_RULES, &[]).await?;
    until_tables(host, 2).await?;
    until_access("a running daemon restores the rules", enforced).await?;

    docker(host, "rm --force db cache web").await?;
    until_tables(host, 0).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and nft"]
async fn encrypted_network_stays_closed_after_a_boot() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = engines.host(0);
    create_network(host, "app", "-o encrypted=true -o weft.policy=enforce").await?;
    start(host, "db", &format!("{GUARDED} --restart always")).await?;
    start(host, "web", "--network app --restart always").await?;
    start(host, "stranger", "--network bridge --restart always").await?;
    docker(host, "network connect bridge db").await?;

    engines.reboot(0).await?;
    let host = engines.host(0);
    host.start_weft(&[])?;
    host.until_up().await?;
    host.start_engine()?;
    until_running(host, &["db", "stranger", "web"]).await?;

    let db = namespace_of(host, "db").await?;
    let web = namespace_of(host, "web").await?;
    let stranger = namespace_of(host, "stranger").await?;
    // The engine numbers the interfaces in any order.
    until_open(&host.network_namespace(), &db, &[&bridge_way(&db)?]).await?;
    until_tables(host, 2).await?;
    until("web reaches db", async || {
        let page = docker(host, "exec web wget -qO- http://db./").await?;
        Ok(Observation::when(page.contains("hello from web"), || page))
    })
    .await?;
    ensure_access(&[(&stranger, &db, &[]), (&stranger, &web, &[])]).await?;
    engines.end()
}

/// The body of a test in the module `podman`, whose hosts have that engine.
pub(super) async fn bridges_of_podman_are_closed() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    let _outside = PublicDns::start(&engines)?;
    engines.host(0).stop_engine()?;
    engines.hosts()[0].shell(REMOVE_RULES, &[]).await?;
    engines.start_weft().await?;
    let outside = engines.outside();
    let host = engines.host(0);
    let on_host = host.network_namespace();
    host.install_podman().await?;
    let networks = "podman network create --driver weft app
        for name in out-vault out-other; do podman network create --ipv6 --disable-dns $name; done";
    host.podman(networks, "").await?;
    let db = start_podman(host, "db", "podman", &format!("{GUARDED} -p 8080:80")).await?;
    let web = start_podman(host, "web", "podman", "--network app").await?;
    let stranger = start_podman(host, "stranger", "podman", "").await?;
    let vault = start_podman(host, "vault", "out-vault", GUARDED).await?;
    let other = start_podman(host, "other", "out-other", "--network app").await?;

    set_mode(host, "audit").await?;
    until_status(host, AUDIT_WARNING).await?;
    until_open(&stranger, &db, &["eth1/4", "eth1/link-local"]).await?;
    until_open(&other, &db, &["eth0/4", "eth1/4"]).await?;
    until_open(&other, &vault, &["eth0/4", "eth1/4", "eth1/6"]).await?;

    set_mode(host, "enforce").await?;
    let enforced: &[ExpectedWays<'_>] = &[
        (&web, &db, &["eth0/4"]),
        (&web, &vault, &["eth0/4"]),
        (&other, &db, &[]),
        (&other, &vault, &[]),
        (&stranger, &db, &[]),
        (&stranger, &vault, &[]),
    ];
    ensure_access(enforced).await?;
    let late = start_podman(host, "late", "podman", GUARDED).await?;
    until_open(&on_host, &late, &["eth1/4"]).await?;
    ensure_access(&[(&stranger, &late, &[])]).await?;

    // Other machines can use a route only to a bridge that the user has created.
    let routes = format!(
        "for subnet in 10.88.0.0/16 10.89.0.0/16; do ip route add $subnet via {}; done",
        host.address()
    );
    inside(&outside, &["sh", "-ec", &routes])?;
    until_open(&outside, &stranger, &["eth1/4"]).await?;
    ensure_access(&[(&outside, &db, &[]), (&outside, &vault, &["eth1/4"])]).await?;

    let published = SocketAddr::new(host.address().parse()?, 8080);
    for client in [&outside, &on_host, &other, &stranger, &web] {
        until_page(client, published).await?;
    }
    for container in [&db, &vault] {
        until_open(&on_host, container, &["eth1/4"]).await?;
        ensure!(reaches_outside(container, None).await?);
    }

    host.stop_weft()?;
    ensure_access(enforced).await.context("without a daemon")?;
    host.start_weft(&[])?;
    host.until_up().await?;
    ensure_access(enforced).await.context("after a restart")?;

    set_mode(host, "open").await?;
    until_tables(host, 0).await?;
    until_open(&stranger, &db, &["eth1/4"]).await?;
    host.podman("podman rm --all --force --time 0", "").await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn status_reports_the_ways_around_a_policy() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = engines.host(0);
    create_network(host, "app", "-o weft.policy=audit").await?;
    create_network(host, "front", "").await?;
    docker(host, "network create blog").await?;
    let macvlan = "network create --driver macvlan -o parent=eth0 --subnet 192.168.88.0/24 lan";
    docker(host, macvlan).await?;
    start(host, "everyones", "--network app --label weft.allow=any").await?;
    let db = start(host, "db", GUARDED).await?;
    let other = start(host, "other", "--network app").await?;
    start(host, "cache", GUARDED).await?;
    start(host, "vault", GUARDED).await?;
    let in_bridge = "the policy of network app does not apply in the bridge blog, where other containers may reach db, other";
    let in_network = "the policy of network app does not apply in network front, where";

    for name in ["everyones", "db", "other"] {
        docker(host, &format!("network connect blog {name}")).await?;
    }
    for name in ["everyones", "cache"] {
        docker(host, &format!("network connect bridge {name}")).await?;
        docker(host, &format!("network connect front {name}")).await?;
    }
    until_check(
        host,
        true,
        &[
            in_bridge,
            in_network,
            AUDIT_WARNING,
            "of cache, everyones in",
        ],
    )
    .await?;

    set_mode(host, "enforce").await?;
    host.stop_weft()?;
    host.start_weft(&[])?;
    host.until_up().await?;
    let status = until_check(host, true, &[in_bridge, in_network]).await?;
    ensure!(!status.contains(AUDIT_WARNING), "{status}");
    until_open(&other, &db, &["eth2/4"]).await?;

    for name in ["everyones", "vault"] {
        docker(host, &format!("network connect lan {name}")).await?;
    }
    let problem = "the policy of network app cannot protect the interface eth2 of container vault";
    until_check(host, false, &[problem]).await?;
    docker(host, "rm --force vault").await?;
    until_check(host, true, &[in_bridge]).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn uplink_serves_the_own_addresses_and_has_the_mtu() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    let _outside = PublicDns::start(&engines)?;
    PublicDns::add_ipv6_gateway(&engines).await?;
    let mut settings = json!({"ip6tables": true, "experimental": true});
    engines.host(0).restart_engine_with(&settings).await?;
    engines.start_weft().await?;
    let outside = engines.outside();
    let host = engines.host(0);
    let options = "--subnet 10.9.0.0/24 --subnet fd09::/64 -o com.docker.network.driver.mtu=1300";
    create_network(host, "app", options).await?;
    create_network(host, "back", "--subnet 10.9.1.0/24 -o weft.policy=enforce").await?;

    let version = docker(host, "version --format {{.Server.Version}}").await?;
    let (major, _) = version.split_once('.').context("no version")?;
    let major: u32 = major.parse()?;
    if major >= 28 {
        let first_packet = format!(
            "run --rm --network app --ip 10.9.0.201 {IMAGE} ping -c 1 -W 5 -I 10.9.0.201 {}",
            PublicDns::SERVER
        );
        docker(host, &first_packet).await?;
    }

    let options = "--network app --ip 10.9.0.200 -p 8080:80 -p 8000:3000 -p 8000:3000/udp";
    let web = start(host, "web", options).await?;
    for family in ["-4", "-6"] {
        until("the default route has the MTU", async || {
            let route = inside(&web, &["ip", family, "route", "show", "default"])?;
            Ok(Observation::when(route.contains("mtu 1300"), || route))
        })
        .await?;
    }

    docker(host, "network connect --ip 10.9.1.200 back web").await?;
    let public: IpAddr = host.address().parse()?;
    for own in [[10_u8, 9, 0, 200], [10, 9, 1, 200]].map(IpAddr::from) {
        until(&format!("sockets on {own} use the uplink"), async || {
            ensure!(reaches_outside(&web, Some(own)).await?, "the client fails");
            let published = SocketAddr::new(public, 8000);
            let bound = SocketAddr::new(own, 3000);
            for protocol in ["tcp", "udp"] {
                let reached = reaches_bound_server(protocol, &outside, published, &web, bound);
                ensure!(reached.await?, "the {protocol} server fails");
            }
            Ok(Observation::Satisfied(()))
        })
        .await?;
    }
    until_page(&outside, SocketAddr::new(public, 8080)).await?;

    udp_client_may_start_before_its_server(&outside, SocketAddr::new(public, 8000), &web)?;

    docker(host, "network disconnect app web").await?;
    until("the MTU ends with its network", async || {
        let route = inside(&web, &["ip", "route", "show", "default"])?;
        Ok(Observation::when(!route.contains("mtu 1300"), || route))
    })
    .await?;

    internal_bridge_is_harmless_or_reported(host, major).await?;

    let status = host.weft(&["status"]).await?.stdout;
    ensure!(!status.contains("userland-proxy"), "{status}");
    docker(host, "rm --force web").await?;
    settings["userland-proxy"] = json!(false);
    host.restart_engine_with(&settings).await?;
    start(host, "site", "--network app -p 8080:80").await?;
    until_status(host, "userland-proxy").await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn neighbours_reach_published_ports_without_the_proxy() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    let settings = json!({"userland-proxy": false});
    engines.host(0).restart_engine_with(&settings).await?;
    engines.start_weft().await?;
    let host = engines.host(0);
    let public: IpAddr = host.address().parse()?;
    create_network(host, "app", "-o weft.policy=enforce").await?;
    let db = start(host, "db", "--network bridge -p 8080:80").await?;
    let stranger = start(host, "stranger", "--network bridge -p 8081:80").await?;

    docker(host, "network connect app db").await?;
    until_tables(host, 2).await?;

    until_page(&db, SocketAddr::new(public, 8081)).await?;
    until_page(&stranger, SocketAddr::new(public, 8080)).await?;
    ensure_access(&[(&stranger, &db, &[])]).await?;
    engines.end()
}

async fn internal_bridge_is_harmless_or_reported(
    host: &EngineHost,
    major: u32,
) -> anyhow::Result<()> {
    let warning = "container mixed has neither Internet access nor ports";
    let published = SocketAddr::new(host.address().parse()?, 8090);
    let mixed = start(host, "mixed", "--network app -p 8090:80").await?;
    docker(host, "network create --internal closed").await?;

    docker(host, "network connect closed mixed").await?;

    if major < 25 {
        until_status(host, warning).await?;
        ensure!(!reaches_outside(&mixed, None).await?);
        let connected = connect_in(&host.network_namespace(), None, published).await?;
        ensure!(connected.is_err(), "the published port works");
        docker(host, "network create routed").await?;
        docker(host, "network connect routed mixed").await?;
    }
    until("the container has its route", async || {
        let status = host.weft(&["status"]).await?.stdout;
        let works = reaches_outside(&mixed, None).await? && !status.contains(warning);
        Ok(Observation::when(works, || status))
    })
    .await?;
    until_page(&host.network_namespace(), published).await?;
    docker(host, "rm --force mixed").await.map(drop)
}

fn udp_client_may_start_before_its_server(
    client: &Path,
    published: SocketAddr,
    server: &Path,
) -> anyhow::Result<()> {
    let client = open_in(client.to_owned(), || UdpSocket::bind("0.0.0.0:0"))?;
    client.connect(published)?;
    client.set_read_timeout(Some(DEADLINE))?;
    client.send(b"early")?;
    let refusal = client.recv(&mut [0; 8]).map_err(|error| error.kind());
    ensure!(refusal == Err(ErrorKind::ConnectionRefused), "{refusal:?}");

    let server = open_in(server.to_owned(), || UdpSocket::bind("10.9.0.200:3000"))?;
    server.set_read_timeout(Some(DEADLINE))?;
    client.send(b"late")?;

    ensure!(server.recv(&mut [0; 8])? == 4);
    Ok(())
}

/// Uses datagrams, because the isolated port would drop the reply to a connection.
async fn neighbour_cannot_route_through_the_host(
    neighbour: &Path,
    control: &Path,
    server: &Path,
) -> anyhow::Result<()> {
    let addresses = ListedAddress::all(server)?;
    let uplink = addresses.iter().find(|address| way(address) == "eth1/4");
    let to = SocketAddr::new(uplink.context("no uplink")?.ip, Inbox::PORT);
    let mut inbox = Inbox::default();
    inbox.listen(server)?;
    let route = format!("{} via 192.168.77.1", to.ip());

    inside(neighbour, &["sh", "-c", &format!("ip route add {route}")])?;
    for (client, text) in [(neighbour, "neighbour"), (control, "control")] {
        Origin::new(client.to_owned()).send(to, &[text.as_bytes()])?;
    }

    ensure!(inbox.receives("control", DEADLINE).await);
    ensure!(!inbox.receives("neighbour", Duration::from_secs(1)).await);
    inside(neighbour, &["sh", "-c", &format!("ip route del {route}")]).map(drop)
}

fn way(address: &ListedAddress) -> String {
    let kind = match address.ip {
        IpAddr::V4(_) => "4",
        IpAddr::V6(_) if address.is_link_local() => "link-local",
        IpAddr::V6(_) => "6",
    };
    format!("{}/{kind}", address.interface)
}

/// Returns the way of a container's address in Docker's default bridge, which has its default route.
fn bridge_way(container: &Path) -> anyhow::Result<String> {
    let route = inside(container, &["ip", "route", "show", "default"])?;
    let mut words = route.split_whitespace().skip_while(|word| *word != "dev");
    Ok(format!("{}/4", words.nth(1).context("no default route")?))
}

/// Connects to port 80 of each address.
async fn open_ways(
    client: &Path,
    own: &[ListedAddress],
    addresses: &[ListedAddress],
) -> anyhow::Result<BTreeSet<String>> {
    let mut attempts = Vec::new();
    for address in addresses {
        for to in address.destinations(80, own) {
            attempts.push(async move {
                let connected = connect_in(client, None, to).await?;
                anyhow::Ok(connected.is_ok().then(|| way(address)))
            });
        }
    }
    let results = try_join_all(attempts).await?;
    Ok(results.into_iter().flatten().collect())
}

/// Waits until at least these ways are open.
pub(super) async fn until_open(client: &Path, server: &Path, ways: &[&str]) -> anyhow::Result<()> {
    until(&format!("{ways:?} are open"), async || {
        let mut addresses = ListedAddress::all(server)?;
        addresses.retain(|address| ways.contains(&way(address).as_str()));
        let open = open_ways(client, &ListedAddress::all(client)?, &addresses).await?;
        Ok(Observation::when(open.len() == ways.len(), || {
            format!("{open:?} of {addresses:?}")
        }))
    })
    .await
}

/// Tries every address that the kernel lists for each server, and checks that exactly the expected ways are open.
pub(super) async fn ensure_access(expected: &[ExpectedWays<'_>]) -> anyhow::Result<()> {
    let mut checks = Vec::new();
    for (row, &(client, server, ways)) in expected.iter().enumerate() {
        let own = ListedAddress::all(client)?;
        let addresses = ListedAddress::all(server)?;
        checks.push(async move {
            let open = Vec::from_iter(open_ways(client, &own, &addresses).await?);
            ensure!(
                open == ways,
                "row {row}: {open:?} are open instead of {ways:?}, from {own:?} to {addresses:?}"
            );
            anyhow::Ok(())
        });
    }
    try_join_all(checks).await.map(drop)
}

pub(super) async fn until_access(what: &str, expected: &[ExpectedWays<'_>]) -> anyhow::Result<()> {
    until(what, async || {
        ensure_access(expected).await.map(Observation::Satisfied)
    })
    .await
}

/// Returns whether the machine of [`PublicDns`] replies. It has no server on that port.
pub(super) async fn reaches_outside(client: &Path, source: Option<IpAddr>) -> anyhow::Result<bool> {
    let connected = connect_in(client, source, (PublicDns::SERVER, 80).into()).await?;
    Ok(connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
}

pub(super) async fn until_page(client: &Path, server: SocketAddr) -> anyhow::Result<()> {
    let own = ListedAddress::all(client)?;
    until(&format!("{server} serves {own:?}"), async || {
        let stream = connect_in(client, None, server).await??;
        ensure_page(stream).await.map(Observation::Satisfied)
    })
    .await
}

pub(super) async fn ensure_page(mut stream: TcpStream) -> anyhow::Result<()> {
    let mut page = String::new();
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    timeout(DEADLINE, stream.read_to_string(&mut page)).await??;
    ensure!(page.contains("hello from web"), "{page}");
    Ok(())
}

async fn until_tables(host: &EngineHost, count: usize) -> anyhow::Result<()> {
    until(&format!("{count} tables for uplinks"), async || {
        let tables = host.shell("nft list tables", &[]).await?;
        let found = tables.matches(" weft-uplinks\n").count();
        Ok(Observation::when(found == count, || tables))
    })
    .await
}

/// Waits for a result of `status --check`, and for a status with these texts and no bypass of the container that permits all clients.
async fn until_check(host: &EngineHost, passes: bool, texts: &[&str]) -> anyhow::Result<String> {
    until(&format!("the status has {texts:?}"), async || {
        let status = host.weft(&["status"]).await?.stdout;
        let has_all = texts.iter().all(|text| status.contains(text));
        let mut bypasses = status.lines().filter(|line| !line.contains(AUDIT_WARNING));
        ensure!(
            has_all && bypasses.all(|line| !line.contains("everyones")),
            "{status}"
        );
        let check = host.weft(&["status", "--check"]).await?;
        ensure!(check.done().is_ok() == passes, "{check:?}");
        Ok(Observation::Satisfied(status))
    })
    .await
}

async fn create_network(host: &EngineHost, name: &str, options: &str) -> anyhow::Result<()> {
    let mut words = vec!["network", "create", name];
    words.extend(options.split_whitespace());
    host.weft(&words).await?.done()?;
    until_driver(host, name, "weft").await
}

async fn set_mode(host: &EngineHost, mode: &str) -> anyhow::Result<()> {
    let option = format!("weft.policy={mode}");
    let update = ["network", "update", "app", "--option", &option];
    host.weft(&update).await?.done()?;
    Ok(())
}

/// Starts a server with Docker, and returns its namespace.
async fn start(host: &EngineHost, name: &str, options: &str) -> anyhow::Result<PathBuf> {
    let run = format!("run --detach --stop-signal KILL --name {name} {options} {IMAGE} {SERVER}");
    docker(host, &run).await?;
    namespace_of(host, name).await
}

pub(super) async fn namespace_of(host: &EngineHost, name: &str) -> anyhow::Result<PathBuf> {
    let pid = docker(host, &format!("inspect --format {{{{.State.Pid}}}} {name}")).await?;
    Ok(format!("/proc/{}/ns/net", pid.trim()).into())
}

/// Starts a server with Podman and with `eth1` in a bridge, and returns its namespace.
async fn start_podman(
    host: &EngineHost,
    name: &str,
    bridge: &str,
    options: &str,
) -> anyhow::Result<PathBuf> {
    let run = format!(
        "podman run --detach --name {name} --network {bridge}:interface_name=eth1 {options} {IMAGE} {SERVER} >&2
         podman inspect --format {{{{.State.Pid}}}} {name}"
    );
    let pid = host.podman(&run, "").await?;
    Ok(format!("/proc/{}/ns/net", pid.trim()).into())
}
