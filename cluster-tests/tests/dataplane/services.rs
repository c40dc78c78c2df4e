//! The addresses of services: balancing, readiness, repairs, and requests that are rejected.

use std::{collections::BTreeSet, net::IpAddr, path::Path, process::Stdio};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, DEADLINE, Namespace, Observation, Release, Underlay, inside, open_in, until,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::{io::AsyncWriteExt, net::TcpSocket, process::Command, time::timeout};
use weft::api::http::{services::UpdateEndpoint, types::CreateEndpoint};

use super::{
    WEFT, join,
    servers::{
        Backend, addresses, ask, connect, create_network, echo, flow, set_labels, until_refused,
        until_reported, until_served_by, weft,
    },
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip, nft and busybox"]
async fn service_reaches_its_ready_backends_in_an_encrypted_network() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--ipv6 --encrypted").await?;
    let service = addresses(&weft(&cluster[1], "service create app Web").await?)?;
    let client = join(&cluster, 0, "app", "client").await?;
    let (from, web) = (&client.sandbox, (service[0], 80));
    for address in &service {
        until_refused(from, (*address, 80)).await?;
    }
    let early = flow(from, web)?;
    early.send(b"before the first backend")?;

    let near = Backend::start(&cluster[0], "near").await?;
    let far = Backend::start(&cluster[1], "far").await?;

    for address in &service {
        until_served_by(from, (*address, 80), &["far", "near"]).await?;
        until_served_by(&near.sandbox, (*address, 80), &["far", "near"]).await?;
        echo(&connect(from, (*address, 80))?.1, 2_000_000)?;
        ask(&flow(from, (*address, 80))?, 8_000).await?;
    }
    assert_eq!(connect(from, web)?.0.client, client.address);
    assert_eq!(
        connect(from, (far.addresses[0], 80))?.0.client,
        client.address
    );
    assert_eq!(resolve(from, "web")?, [service[0]].into());
    assert_eq!(
        resolve(from, "tasks.web")?,
        [near.addresses[0], far.addresses[0]].into()
    );
    let first = ask(&early, 1).await?.server;

    // Draining and health.
    let (at, other) = if first == "near" {
        (0, "far")
    } else {
        (1, "near")
    };
    let open = loop {
        match connect(from, web)? {
            (greeting, stream) if greeting.server == first => break stream,
            _other => {}
        }
    };
    let drain = format!("endpoint drain {first} --wait");
    cluster[at]
        .run_line(&format!("{drain} --timeout 2s"))
        .await?
        .refused(6, &["still has 1"])?;
    until_served_by(from, web, &[other]).await?;
    assert_eq!(ask(&early, 1).await?.server, other);
    echo(&open, 10)?;
    drop(open);
    weft(&cluster[at], &drain).await?;
    weft(&cluster[at], &format!("endpoint drain app {first} --undo")).await?;
    let unhealthy = UpdateEndpoint {
        healthy: Some(false),
        ..UpdateEndpoint::default()
    };
    cluster[0]
        .client()
        .endpoint_update("app", "near", &unhealthy)
        .await?;
    until_served_by(from, web, &["far"]).await?;

    // Without the daemons, after their restart, and after a change by another program.
    let (_, open) = connect(from, web)?;
    for at in [1, 0] {
        cluster[at].kill().await?;
        until_served_by(from, web, &["far"]).await?;
        cluster[at].start()?;
        cluster[at].until_ready().await?;
        cluster.until_members(2).await?;
        echo(&open, 10)?;
    }
    let place = cluster[0].namespaces().join("1");
    let route = format!("route del local {} table local", service[0]);
    for (program, line) in [("nft", "flush map ip weft-services slots"), ("ip", &route)] {
        until_as_desired(&cluster).await?;
        inside(&place, &[vec![program], line.split(' ').collect()].concat())?;
        until_as_desired(&cluster).await?;
        until_served_by(from, web, &["far"]).await?;
    }
    ensure!(inside(&place, &["nft", "list", "ruleset"])?.contains("weft-services"));
    cluster.until_leader().await?;
    weft(&cluster[0], "service rm app web").await?;
    ensure!(!inside(&place, &["nft", "list", "tables"])?.contains("weft-services"));

    // A list of ports, and sticky clients.
    weft(&cluster[0], "endpoint rm app near").await?;
    let _new = Backend::start(&cluster[0], "new").await?;
    let sticky = weft(&cluster[0], "service create app web --port 81:80 --sticky").await?;
    for address in addresses(&sticky)? {
        let server = connect(from, (address, 81))?.0.server;
        until_served_by(from, (address, 81), &[&server]).await?;
        until_refused(from, (address, 80)).await?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip, nft and busybox"]
async fn service_from_labels_has_no_backend_of_another_project() -> anyhow::Result<()> {
    let cluster = Cluster::start_with_secret_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let shop = Backend::start(&cluster[0], "shop").await?;
    let admin = Backend::start(&cluster[1], "admin").await?;
    let label = async |at: usize, project, more: &[(&str, &str)]| {
        let compose = [
            ("com.docker.compose.project", project),
            ("com.docker.compose.service", "web"),
        ];
        set_labels(&cluster[at], "app", project, &[&compose, more].concat()).await
    };
    let from = &shop.sandbox;
    let publish = ("weft.publish", "8080:80");
    let entry = (cluster.underlay()?.address(1), 8080);
    let has_only_shop = async || {
        until_served_by(cluster.underlay()?.host(0), entry, &["shop"]).await?;
        let backends = cluster[1].client().service("app", "web").await?.backends;
        ensure!(backends.len() == 1, "{backends:?}");
        assert_eq!(
            resolve(&admin.sandbox, "tasks.web")?,
            [shop.addresses[0]].into()
        );
        let trace = cluster[1].run_line("trace admin web --port 80").await?;
        ensure!(trace.done()?.contains("1 of 1 backends"), "{trace:?}");
        Ok(())
    };

    label(0, "shop", &[publish]).await?;
    has_only_shop().await?;
    until_reported(&cluster[1], "admin gets no connections to its name web").await?;

    label(1, "admin", &[("weft.publish", "9090:80")]).await?;
    until_reported(&cluster[1], "differ from service web").await?;
    has_only_shop().await?;

    label(1, "admin", &[publish]).await?;
    until_reported(&cluster[1], "another Compose project has that name").await?;
    has_only_shop().await?;

    // The labels of the owner disappear and return, as at a restart of its container.
    label(0, "shop", &[]).await?;
    until("the service has no backend", async || {
        let backends = cluster[1].client().service("app", "web").await?.backends;
        Ok(Observation::when(backends.is_empty(), || {
            format!("{backends:?}")
        }))
    })
    .await?;
    label(0, "shop", &[publish]).await?;
    has_only_shop().await?;

    label(1, "admin", &[("weft.service", "web")]).await?;
    let service = cluster[0].client().service("app", "web").await?;
    until_served_by(from, (service.addresses[0], 80), &["admin", "shop"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn first_udp_flow_moves_after_changes_that_found_none() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "--ipv6").await?;
    let service = addresses(&weft(&cluster[0], "service create app web").await?)?;
    let client = join(&cluster, 0, "app", "client").await?;
    let _old = Backend::start(&cluster[0], "old").await?;
    let _new = Backend::start(&cluster[0], "new").await?;
    weft(&cluster[0], "endpoint drain new --wait").await?;
    let mut flows = Vec::new();
    for address in service {
        until_served_by(&client.sandbox, (address, 80), &["old"]).await?;
        let flow = flow(&client.sandbox, (address, 80))?;
        assert_eq!(ask(&flow, 1).await?.server, "old");
        flows.push(flow);
    }

    weft(&cluster[0], "endpoint drain new --undo").await?;
    weft(&cluster[0], "endpoint drain old --wait").await?;

    for flow in &flows {
        assert_eq!(ask(flow, 1).await?.server, "new");
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn udp_flow_of_a_published_port_moves_with_the_drain() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 1).await?;
    create_network(&cluster, "").await?;
    weft(&cluster[0], "service create app web --publish 8080:80/udp").await?;
    let _old = Backend::start(&cluster[0], "old").await?;
    let underlay = cluster.underlay()?;
    let flow = flow(underlay.host(1), (underlay.address(0), 8080))?;
    assert_eq!(ask(&flow, 1).await?.server, "old");

    let _new = Backend::start(&cluster[0], "new").await?;
    weft(&cluster[0], "endpoint drain old --wait").await?;

    assert_eq!(ask(&flow, 1).await?.server, "new");
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn udp_flows_move_also_if_their_set_is_full() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let service = addresses(&weft(&cluster[0], "service create app web").await?)?[0];
    let client = join(&cluster, 0, "app", "client").await?;
    let _old = Backend::start(&cluster[0], "old").await?;
    until_served_by(&client.sandbox, (service, 80), &["old"]).await?;
    let first = flow(&client.sandbox, (service, 80))?;
    assert_eq!(ask(&first, 1).await?.server, "old");
    let place = cluster[0].namespaces().join("1");
    let recorded = || inside(&place, &["nft", "list", "sets", "ip"]);
    let is_recorded = |flow: &std::net::UdpSocket| {
        let ports = format!(" {} . 80", flow.local_addr()?.port());
        anyhow::Ok(recorded()?.contains(&ports))
    };
    ensure!(is_recorded(&first)?, "{}", recorded()?);
    let last = flow(&client.sandbox, (service, 80))?;
    for port in 1_000..2_100 {
        first.send_to(b"x", (service, port))?;
    }
    assert_eq!(ask(&last, 1).await?.server, "old");
    ensure!(!is_recorded(&last)?, "the set is not full");

    let _new = Backend::start(&cluster[0], "new").await?;
    weft(&cluster[0], "endpoint drain old --wait").await?;

    for flow in [&first, &last] {
        assert_eq!(ask(flow, 1).await?.server, "new");
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn unanswered_connection_moves_from_a_removed_backend() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let service = addresses(&weft(&cluster[0], "service create app web").await?)?[0];
    let client = join(&cluster, 0, "app", "client").await?;
    let dead = Backend::start(&cluster[0], "dead").await?;
    until_served_by(&client.sandbox, (service, 80), &["dead"]).await?;
    let silent = "add table ip own; add chain ip own in { type filter hook input priority 0; }; add rule ip own in counter drop";
    inside(&dead.sandbox.path(), &["nft", silent])?;
    let socket = open_in(client.sandbox.path(), TcpSocket::new_v4)?;
    let connected = timeout(DEADLINE, socket.connect((service, 80).into()));

    let replaced = async {
        until("the backend has dropped the SYN", async || {
            let rules = inside(&dead.sandbox.path(), &["nft", "list", "table", "ip", "own"])?;
            Ok(Observation::when(!rules.contains("packets 0"), || rules))
        })
        .await?;
        let new = Backend::start(&cluster[0], "new").await?;
        weft(&cluster[0], "endpoint rm app dead").await?;
        anyhow::Ok(new)
    };
    let (connected, new) = tokio::join!(connected, replaced);

    let (_new, _connected) = (new?, connected??);
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and the program of release 0.2.0"]
async fn before_release_service_is_rejected_while_a_node_runs_0_2_0() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    cluster.until_leader().await?;
    cluster[1]
        .restart_with(Path::new(&Release("0.2.0").program()?))
        .await?;
    cluster.until_members(2).await?;
    create_network(&cluster, "--subnet 10.7.0.0/26").await?;
    for line in ["service create app web", "network create other --hosts all"] {
        cluster[0]
            .run_line(line)
            .await?
            .refused(6, &["node n2", "older version"])?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn service_takes_a_leased_address_and_conflicts_change_nothing() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    cluster.until_leader().await?;
    create_network(&cluster, "--subnet 10.7.0.0/26").await?;
    // Each node has a block, with free addresses.
    let used = weft(&cluster[1], "endpoint create app one").await?;
    let used = used["address"]
        .as_str()
        .unwrap_or_default()
        .replace("/26", "");
    weft(&cluster[0], "endpoint create app two").await?;

    let mut taken = BTreeSet::new();
    until("the first service is created", async || {
        let service = weft(
            &cluster[0],
            "service create app web --publish 8080 --on 127.0.0.1",
        )
        .await?;
        Ok(Observation::Satisfied(service))
    })
    .await?;

    for (line, code, part) in [
        ("service create app WEB", 5, "has a service web already"),
        (
            "service create app api --publish 8080:81",
            5,
            "in use by service web of network app",
        ),
        (
            "service create app api --publish 4789/udp",
            5,
            "Weft itself",
        ),
        (
            "service create app api --port 80:1 --port 80:2",
            2,
            "two targets",
        ),
        ("service create app api --address 10.7.0.1", 2, "gateway"),
        (
            &format!("service create app api --address {used}"),
            5,
            "in use",
        ),
        ("service rm app api", 4, "no service api"),
    ] {
        cluster[0].run_line(line).await?.refused(code, &[part])?;
    }
    let invalid = cluster[0]
        .run_line("service create app api --publish 65536")
        .await?;
    ensure!(invalid.code == Some(2) && invalid.stderr.contains("1 to 65535"));
    weft(&cluster[0], "service rm app web").await?;
    weft(&cluster[0], "network create small --subnet 10.8.0.0/26").await?;
    weft(&cluster[0], "network inspect small --wait").await?;
    // 61 addresses: two endpoints, and the others for services.
    for at in [0, 1] {
        until("the endpoint is created", async || {
            Ok(Observation::Satisfied(
                weft(&cluster[at], "endpoint create small one").await?,
            ))
        })
        .await?;
    }
    for number in 0..59 {
        let service = weft(&cluster[0], &format!("service create small s{number}")).await?;
        taken.extend(addresses(&service)?);
    }
    assert_eq!(taken.len(), 59);
    cluster[0]
        .run_line("service create small last")
        .await?
        .refused(6, &["no free address"])?;
    assert_eq!(cluster[0].client().services(None).await?.len(), 59);
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn restore_returns_to_the_services_of_the_backup() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "").await?;
    let _backend = Backend::start(&cluster[1], "far").await?;
    let client = join(&cluster, 1, "app", "client").await?;
    let web = weft(&cluster[0], "service create app web --publish 8080:80").await?;
    let file = cluster.place().join("backup").display().to_string();
    weft(&cluster[0], &format!("cluster backup {file}")).await?;
    weft(&cluster[0], "service rm app web").await?;
    weft(&cluster[0], "service create app far --publish 8081:80").await?;

    cluster[0].kill().await?;
    cluster[0].lose_data()?;
    let data = cluster[0].data_dir().display().to_string();
    let restore = format!("cluster restore {file} --data-dir {data} --yes");
    cluster[0].run_line(&restore).await?.done()?;
    cluster[0].start()?;

    let (underlay, survivor) = (cluster.underlay()?, &cluster[1]);
    for at in 0..2 {
        until_served_by(underlay.host(2), (underlay.address(at), 8080), &["far"]).await?;
        until_refused(underlay.host(2), (underlay.address(at), 8081)).await?;
    }
    until_served_by(&client.sandbox, (addresses(&web)?[0], 80), &["far"]).await?;
    assert_eq!(survivor.client().services(None).await?.len(), 1);
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn each_of_a_thousand_backends_has_slots_in_the_kernel() -> anyhow::Result<()> {
    // The backends need no interfaces, so their node has no data plane.
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    cluster[1].set("WEFT_DATAPLANE", "none");
    cluster[1].restart_with(Path::new(WEFT)).await?;
    create_network(&cluster, "--subnet 10.7.0.0/16").await?;
    let _client = join(&cluster, 0, "app", "client").await?;
    weft(&cluster[0], "service create app web").await?;
    let client = cluster[1].client();

    let backends = stream::iter(0..1_000).map(async |number| {
        let name = format!("b{number}");
        let requested = CreateEndpoint {
            aliases: vec!["web".parse()?],
            ..CreateEndpoint::new(name.parse()?)
        };
        client.endpoint_create("app", &requested).await?;
        anyhow::Ok(client.endpoint_join("app", &name).await.map(drop)?)
    });
    backends.buffer_unordered(8).try_collect::<()>().await?;

    let place = cluster[0].namespaces().join("1");
    until("the slots lead to all backends", async || {
        let map = inside(&place, &["nft", "list map ip weft-services slots"])?;
        let slots = map.split(" : 10.").skip(1);
        let backends = slots.filter_map(|it| it.split([',', ' ']).next());
        let count = backends.collect::<BTreeSet<_>>().len();
        Ok(Observation::when(count == 1_000, || count.to_string()))
    })
    .await?;
    until_as_desired(&cluster).await?;
    cluster.end().await
}

/// A table that belongs to another process makes the kernel reject the rules, as one without NAT does.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn service_is_not_created_if_a_kernel_rejects_its_rules() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let _backend = Backend::start(&cluster[1], "far").await?;
    let place = cluster[1].namespaces().join("1");
    let mut owner = Command::new("nsenter")
        .arg(format!("--net={}", place.display()))
        .args(["nft", "--interactive"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let input = owner.stdin.as_mut().context("no standard input")?;
    (input.write_all(b"add table ip weft-services { flags owner; }\n")).await?;
    until("the table exists", async || {
        let tables = inside(&place, &["nft", "list", "tables"])?;
        Ok(Observation::when(tables.contains("weft-services"), || {
            tables
        }))
    })
    .await?;

    let created = cluster[0].run_line("service create app web").await?;

    created.refused(5, &["not created", "node n2", "nftables NAT"])?;
    assert_eq!(cluster[0].client().services(None).await?, []);
    owner.kill().await?;
    weft(&cluster[0], "service create app web").await?;
    cluster.end().await
}

/// Waits until the first node finds no difference in the kernel.
pub(super) async fn until_as_desired(cluster: &Cluster) -> anyhow::Result<()> {
    until("the kernel state is as desired", async || {
        let shown = cluster[0].run_line("debug dataplane").await?;
        Ok(Observation::when(
            shown.done()?.contains(" services, "),
            || shown.stdout.clone(),
        ))
    })
    .await
}

/// Returns the IPv4 addresses of a name. The query is answered inside the sandbox, whatever its server is.
fn resolve(from: &Namespace, name: &str) -> anyhow::Result<BTreeSet<IpAddr>> {
    let query = [
        "busybox",
        "nslookup",
        "-type=a",
        &format!("{name}."),
        "192.0.2.53",
    ];
    let answer = inside(&from.path(), &query)?;
    let lines = answer
        .lines()
        .filter_map(|line| line.strip_prefix("Address: "));
    Ok(lines.filter_map(|address| address.parse().ok()).collect())
}
