//! Hosts as members of a network: their routes, isolation and names, and the documents for Prometheus and Traefik.

use std::{io::ErrorKind, net::IpAddr, process::Stdio};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, Namespace, Node, Observation, Sandbox, Underlay, inside, open_in, until,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    process::{Child, Command},
    task::JoinSet,
};
use weft::api::http::services::JoinHost;

use super::{
    WEFT,
    servers::{
        Backend, addresses, connect, create_network, failure, serve, set_labels, until_served_by,
        weft,
    },
};

/// Starts D-Bus and systemd-resolved with their own `/run` and with DNS over TLS, then runs its arguments.
const WITH_RESOLVED: &str = r#"
mkdir -p /run/dbus /run/systemd; mount -t tmpfs tmpfs /run/dbus; mount -t tmpfs tmpfs /run/systemd
for file in passwd:990:990::/:/bin/false group:990:; do
    (grep -v ^systemd-resolve: "/etc/${file%%:*}"; echo "systemd-resolve:x:${file#*:}") >"/run/dbus/${file%%:*}"
    mount --bind "/run/dbus/${file%%:*}" "/etc/${file%%:*}"
done
echo '<busconfig><type>system</type><listen>unix:path=/run/dbus/system_bus_socket</listen><policy context="default">
    <allow user="*"/><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>' >/run/dbus/conf
mkdir /run/systemd/resolved.conf.d; printf '[Resolve]\nDNSOverTLS=yes\n' >/run/systemd/resolved.conf.d/tls.conf
dbus-daemon --config-file /run/dbus/conf --fork --nopidfile
systemd-resolved >/run/dbus/log 2>&1 &
# With that variable, resolvectl would report its status as that of the daemon.
printf '#!/bin/sh\n[ -z "$NOTIFY_SOCKET" ] && exec %s "$@"' "$(command -v resolvectl)" >/run/dbus/resolvectl; chmod +x /run/dbus/resolvectl
for _ in $(seq 200); do resolvectl dns >/dev/null 2>&1 && NOTIFY_SOCKET=/run/dbus/notify PATH=/run/dbus:$PATH exec "$@"; sleep .1; done
cat /run/dbus/log; exit 1"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and nft"]
async fn member_reaches_containers_and_stays_isolated() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--ipv6").await?;
    let far = Backend::start(&cluster[1], "far").await?;
    let host = cluster.underlay()?.host(0);
    let stranger = behind_nat(host)?;
    let _servers = (serve(host, "host", 22)?, serve(host, "host", 9100)?);
    let state = |host: &Namespace| {
        inside(
            &host.path(),
            &[
                "sh",
                "-c",
                "ip route; nft list tables | grep -e weft-host -e weft-ports || true",
            ],
        )
    };
    let before = state(host)?;

    let own = addresses(&weft(&cluster[0], "host join app --allow tcp/9100").await?)?;

    for (own, far_address) in own.iter().zip(&far.addresses) {
        until_served_by(host, (*far_address, 80), &["far"]).await?;
        assert_eq!(connect(&far.sandbox, (*own, 9100))?.0.server, "host");
        assert_eq!(
            failure(&far.sandbox, (*own, 22))?,
            Some(ErrorKind::TimedOut)
        );
    }
    let web = (far.addresses[0], 80);
    assert_eq!(failure(&stranger, web)?, Some(ErrorKind::TimedOut));
    inside(
        &host.path(),
        &["nft", "delete", "table", "inet", "weft-host"],
    )?;
    until("the rules are restored", async || {
        let tables = inside(&host.path(), &["nft", "list", "tables"])?;
        Ok(Observation::when(tables.contains("weft-host"), || tables))
    })
    .await?;
    cluster[0]
        .run_line("host join app --allow udp/4789")
        .await?
        .refused(5, &["Weft itself"])?;
    weft(&cluster[0], "host leave app").await?;
    assert_eq!(state(host)?, before);
    host.ip(&["route", "add", &far.addresses[0].to_string(), "dev", "u0"])?;
    cluster[0]
        .run_line("host join app")
        .await?
        .refused(5, &["overlaps"])?;
    host.ip(&["route", "del", &far.addresses[0].to_string()])?;

    // The command of earlier releases keeps its ports open.
    let line = format!(
        "endpoint create app old --join --netns {} --interface app0",
        host.path().display()
    );
    let old = weft(&cluster[0], &line).await?["address"]
        .as_str()
        .context("no address")?
        .replace("/24", "");
    until_served_by(&far.sandbox, (old.parse()?, 22), &["host"]).await?;
    ensure!(host.ip(&["address", "show", "app0"])?.contains(&old));
    assert_eq!(failure(&stranger, web)?, Some(ErrorKind::TimedOut));
    weft(&cluster[0], "network create other --subnet 10.99.0.0/24").await?;
    let status = cluster[0].run_line("status").await?;
    ensure!(!status.done()?.contains("overlaps"), "{}", status.stdout);
    weft(&cluster[0], "endpoint rm app old").await?;

    let own = addresses(&weft(&cluster[0], "host join app").await?)?;
    cluster.power_off(0).await?;
    cluster[0].start()?;
    let host = cluster.underlay()?.host(0);
    until_served_by(host, web, &["far"]).await?;
    assert_eq!(connect(host, web)?.0.client, own[0]);
    cluster.until_members(2).await?;
    cluster.until_leader().await?;
    weft(&cluster[1], "endpoint rm app far").await?;
    weft(&cluster[1], "network rm app").await?;
    until("the host has left the removed network", async || {
        let state = state(host)? + &host.ip(&["-brief", "link"])?;
        Ok(Observation::when(!state.contains("weft-"), || state))
    })
    .await?;
    let status = cluster[0].run_line("status").await?.stdout;
    ensure!(!status.contains("disconnected"), "{status}");
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip, curl, D-Bus and the programs of .ci/tools"]
async fn resolved_prometheus_and_traefik_find_containers_of_other_hosts() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with_secret_on(WEFT, Underlay::create(2)?, 2).await?;
    cluster[0].stop().await?;
    cluster[0].set("WEFT_METRICS", "127.0.0.1:9341");
    let net = format!("--net={}", cluster.underlay()?.host(0).path().display());
    let wrapper = [
        &net,
        "unshare",
        "--mount",
        "--propagation=slave",
        "bash",
        "-ec",
        WITH_RESOLVED,
        "bash",
    ];
    let command = cluster[0].up_under("nsenter", &wrapper);
    cluster[0].start_as(command)?;
    cluster[0].until_ready().await?;
    cluster.until_members(2).await?;
    create_network(
        &cluster,
        "--hosts all --container-labels prometheus.,traefik.",
    )
    .await?;
    let far = Backend::start(&cluster[1], "far").await?;
    let _server = serve_http(&far.sandbox)?;
    let odd = "\"a\"\n{{ env `HOME` }} ${HOME}";
    let labels = [
        ("prometheus.port", "8000"),
        ("prometheus.job", odd),
        ("traefik.http.routers.web.rule", "Host(`web.example`)"),
        ("traefik.http.routers.odd.rule", odd),
        ("traefik.http.routers.odd.priority", "1"),
        ("traefik.http.routers.odd.tls", "true"),
        ("traefik.http.services.web.loadbalancer.server.port", "8000"),
        ("password", "secret"),
    ];
    set_labels(&cluster[1], "app", "far", &labels).await?;
    // Its router and its service have the same names.
    weft(
        &cluster[1],
        "network create staging --container-labels traefik.",
    )
    .await?;
    let _trial = Sandbox::join(&cluster[1], "staging", "trial").await?;
    let labels = [
        ("traefik.http.routers.web.rule", "Host(`staging.example`)"),
        ("traefik.http.services.web.loadbalancer.server.port", "8000"),
    ];
    set_labels(&cluster[1], "staging", "trial", &labels).await?;
    until("the document has a service for each network", async || {
        let document = get(&cluster[0], "http://127.0.0.1:9341/v1/discovery/traefik").await?;
        let services = &serde_json::from_str::<Value>(&document)?["http"]["services"];
        let has_both = services["web:app"].is_object() && services["web:staging"].is_object();
        Ok(Observation::when(has_both, || document))
    })
    .await?;

    let (node, directory) = (&cluster[0], tempfile::tempdir()?);
    let discovery = "http://127.0.0.1:9341/v1/discovery";
    let config = format!(
        "scrape_configs: [{{job_name: all, scrape_interval: 1s, http_sd_configs: [{{url: '{discovery}/prometheus', refresh_interval: 1s}}]}}]"
    );
    std::fs::write(directory.path().join("prometheus.yml"), config)?;
    let start = |program: &str, arguments: &str| -> std::io::Result<Child> {
        let mut command = Command::from(node.on_host(program));
        command
            .args(arguments.split(' '))
            .current_dir(&directory)
            .kill_on_drop(true);
        command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    };
    let _prometheus = start(
        "prometheus",
        "--config.file=prometheus.yml --storage.tsdb.path=data",
    )?;
    let provider =
        format!("--providers.http.endpoint={discovery}/traefik --providers.http.pollinterval=1s");
    let _traefik = start(
        "traefik",
        &format!("--entrypoints.web.address=:80 --global.checknewversion=false {provider}"),
    )?;

    until("Prometheus scrapes the container", async || {
        let targets: Value =
            serde_json::from_str(&get(node, "http://127.0.0.1:9090/api/v1/targets").await?)?;
        let target = &targets["data"]["activeTargets"][0];
        let is_up = target["health"] == "up" && target["labels"]["job"] == odd;
        Ok(Observation::when(is_up, || targets.to_string()))
    })
    .await?;
    until("Traefik reaches the container", async || {
        let page = get(node, "--header Host:web.example http://127.0.0.1/").await?;
        Ok(Observation::when(page == "answer 42\n", || page))
    })
    .await?;
    let targets = get(node, &format!("{discovery}/prometheus")).await?;
    ensure!(
        !targets.contains("secret") && !targets.contains("traefik"),
        "{targets}"
    );
    let host = cluster.underlay()?.host(0).path();
    let answer = inside(
        &host,
        &[
            "busybox",
            "nslookup",
            "-type=a",
            "web.app.weft.internal",
            "127.0.0.53",
        ],
    )?;
    ensure!(answer.contains(&far.addresses[0].to_string()), "{answer}");
    weft(&cluster[1], "network update app --option weft.hosts=zone=a").await?;
    ensure!(!inside(&host, &["ip", "link"])?.contains("weft-app"));
    // This ends D-Bus and systemd-resolved, too.
    cluster.power_off(0).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and nft"]
async fn long_lists_of_ports_and_aliases_cause_no_panic() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let backend = Backend::start(&cluster[0], "box").await?;
    let _server = serve(cluster.underlay()?.host(0), "host", 25_999)?;
    let allow = async |count: u16| {
        let ports = (10_000..10_000 + count).map(|port| port.to_string().parse());
        let request = JoinHost {
            allow: ports.collect::<Result<_, _>>()?,
            ..JoinHost::default()
        };
        anyhow::Ok(cluster[0].client().host_join("app", &request).await?)
    };

    let refused = allow(20_000)
        .await
        .err()
        .context("20,000 ports are accepted")?;
    let joined = allow(16_000).await?;
    // Each former name of the service stays an alias.
    for number in 0..270 {
        let name = format!("{number:061}.").repeat(4) + "long";
        set_labels(&cluster[0], "app", "box", &[("weft.service", &name)]).await?;
    }

    ensure!(
        refused.to_string().contains("at most 16000 ports"),
        "{refused}"
    );
    until_served_by(&backend.sandbox, (joined.addresses[0], 25_999), &["host"]).await?;
    cluster.end().await
}

/// Creates a namespace that the host connects to all its networks, as Docker does for a bridge.
fn behind_nat(host: &Namespace) -> anyhow::Result<Namespace> {
    let stranger = Namespace::create()?;
    let script = format!(
        "ip link add docker0 type veth peer name eth0 netns {}; ip address add 172.17.0.1/16 dev docker0; ip link set docker0 up
        echo 1 >/proc/sys/net/ipv4/ip_forward
        nft 'table ip host {{ chain nat {{ type nat hook postrouting priority 100; ip saddr 172.17.0.2 masquerade; }}; }}'",
        stranger.path().display()
    );
    inside(&host.path(), &["sh", "-ec", &script])?;
    let script = "ip address add 172.17.0.2/16 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1";
    inside(&stranger.path(), &["sh", "-ec", script])?;
    Ok(stranger)
}

/// Answers each connection to port 8000 with one metric.
fn serve_http(place: &Namespace) -> anyhow::Result<JoinSet<std::io::Result<()>>> {
    let bind = || std::net::TcpListener::bind((IpAddr::from([0; 4]), 8000));
    let listener = open_in(place.path(), bind)?;
    listener.set_nonblocking(true)?;
    let (listener, mut server) = (TcpListener::from_std(listener)?, JoinSet::new());
    server.spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await?;
            let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 10\r\nConnection: close";
            if stream.read(&mut [0; 4_096]).await.is_ok() {
                let _closed = stream.write_all(format!("{head}\r\n\r\nanswer 42\n").as_bytes()).await;
            }
        }
    });
    Ok(server)
}

async fn get(node: &Node, arguments: &str) -> anyhow::Result<String> {
    let mut curl = Command::from(node.on_host("curl"));
    curl.args(["--silent", "--noproxy", "*", "--max-time", "5"])
        .args(arguments.split(' '));
    Ok(String::from_utf8(curl.output().await?.stdout)?)
}
