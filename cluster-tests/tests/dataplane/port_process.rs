//! The process `weft-ports`: its limit, its failures, and the change from and to release 0.3.0.

use std::{
    collections::BTreeMap,
    io::{ErrorKind, Read},
    net::{IpAddr, TcpStream},
    path::Path,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, Namespace, Observation, Profile, Release, Underlay, inside, until,
};
use nix::{
    libc::linger,
    sys::{
        signal::{Signal, kill},
        socket::{setsockopt, sockopt::Linger},
    },
    unistd::Pid,
};

use super::{
    WEFT,
    away::until_ended,
    join,
    servers::{
        Backend, addresses, ask, connect, connect_from_port, create_network, echo, flow, serve,
        until_refused, until_served_by, weft,
    },
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn client_at_the_limit_is_reset_and_other_clients_are_served() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 1).await?;
    cluster[0].stop().await?;
    cluster[0].set("WEFT_METRICS", "127.0.0.1:9341");
    let net = format!("--net={}", cluster.underlay()?.host(0).path().display());
    let limited = cluster[0].up_under("nsenter", &[&net, "prlimit", "--nofile=700:700"]);
    cluster[0].start_as(limited)?;
    cluster[0].until_ready().await?;
    create_network(&cluster, "").await?;
    let _backend = Backend::start(&cluster[0], "box").await?;
    weft(
        &cluster[0],
        "service create app web -p 8080:80 -p 8080:80/udp",
    )
    .await?;
    let underlay = cluster.underlay()?;
    let greedy = underlay.host(1);
    let other = underlay.host(2);
    let entry = (underlay.address(0), 8080);

    let mut open = Vec::new();
    let refusal = loop {
        match connect(greedy, entry) {
            Ok((_, stream)) => open.push(stream),
            Err(error) => break error.downcast::<std::io::Error>()?,
        }
    };

    assert_eq!(
        (open.len(), refusal.kind()),
        (267, ErrorKind::ConnectionReset)
    );
    connect(other, entry)?;
    for _ in 0..100 {
        ask(&flow(other, entry)?, 1).await?;
    }
    open.iter().try_for_each(|stream| echo(stream, 10))?;
    until("the refusal and the evictions are counted", async || {
        let metrics = inside(
            &underlay.host(0).path(),
            &["curl", "-s", "--noproxy", "*", "127.0.0.1:9341/metrics"],
        )?;
        let counts: Vec<&str> = metrics
            .lines()
            .filter(|line| line.starts_with("weft_ports_limited_total"))
            .collect();
        let counted = counts.iter().filter(|line| !line.ends_with(" 0"));
        Ok(Observation::when(counted.count() == 2, || {
            format!("{counts:?}")
        }))
    })
    .await?;
    drop(open);
    until_served_by(greedy, entry, &["box"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and nft"]
async fn process_is_replaced_after_a_fault_and_exists_only_with_a_port() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 1).await?;
    create_network(&cluster, "").await?;
    let node = &cluster[0];
    let underlay = cluster.underlay()?;
    let host = underlay.host(0);
    let client = underlay.host(1);
    let entry = (underlay.address(0), 8080);
    let backend = Backend::start(node, "box").await?;
    // The host has another route to the subnet of the network.
    host.ip(&[
        "route",
        "add",
        &backend.addresses[0].to_string(),
        "dev",
        "u0",
    ])?;
    let state = || inside(&host.path(), &["sh", "-c", "ip route; nft list tables"]);
    let before = state()?;

    weft(node, "service create app web --publish 8080:80").await?;

    assert_eq!(state()?, before);
    for signal in [Signal::SIGKILL, Signal::SIGSTOP] {
        let process = ports_process(&cluster, 0).await?;
        kill(process, signal)?;
        until_ended(process).await?;
        until_served_by(client, entry, &["box"]).await?;
    }
    weft(node, "endpoint drain web").await?;
    until_refused(client, entry).await?;
    ensure!(
        serve(host, "program", 8080).is_err(),
        "a port without a backend is free"
    );
    let process = ports_process(&cluster, 0).await?;
    weft(node, "service rm app web").await?;
    serve(host, "program", 8080)?;
    until_ended(process).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn removal_of_a_service_waits_until_a_frozen_process_has_released_its_port()
-> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    weft(&cluster[0], "service create app web --publish 8080:80").await?;
    for at in [0, 1] {
        kill(ports_process(&cluster, at).await?, Signal::SIGSTOP)?;
    }

    weft(&cluster[0], "service rm app web").await?;

    for at in [0, 1] {
        serve(cluster.underlay()?.host(at), "program", 8080)?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and nft"]
async fn ports_continue_while_their_host_joins_and_leaves() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "").await?;
    let _backend = Backend::start(&cluster[1], "box").await?;
    weft(&cluster[0], "service create app web --publish 8080:80").await?;
    let underlay = cluster.underlay()?;
    let client = underlay.host(2);
    let entry = (underlay.address(0), 8080);
    cluster[0]
        .run_line("host leave app")
        .await?
        .refused(5, &["is not in network app"])?;
    let (_, open) = connect(client, entry)?;

    let own = addresses(&weft(&cluster[0], "host join app").await?)?;
    assert_eq!(
        weft(&cluster[0], "endpoint inspect app n1").await?["address"],
        format!("{}/24", own[0])
    );
    echo(&open, 10)?;
    until_served_by(underlay.host(0), entry, &["box"]).await?;
    weft(&cluster[0], "host leave app").await?;

    ensure!(!underlay.host(0).ip(&["link"])?.contains("weft-app"));
    until_served_by(client, entry, &["box"]).await?;
    // The namespace of the network has ended with the last endpoint.
    assert_eq!((&open).read(&mut [0])?, 0);
    let _local = join(&cluster, 0, "app", "local").await?;
    let (_, open) = connect(client, entry)?;
    for line in ["host join app", "host leave app"] {
        weft(&cluster[0], line).await?;
        echo(&open, 10)?;
    }

    // A membership for an option is not taken for one of release 0.3.0.
    weft(&cluster[0], "network update app --option weft.hosts=all").await?;
    cluster[1].stop().await?;
    cluster.until_members(1).await?;
    weft(&cluster[0], "network update app --option weft.hosts=zone=a").await?;
    cluster[1].start()?;
    until("the host has left", async || {
        let links = cluster.underlay()?.host(1).ip(&["link"])?;
        Ok(Observation::when(!links.contains("weft-app"), || links))
    })
    .await?;
    until_served_by(cluster.underlay()?.host(2), entry, &["box"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip, nft and the program of release 0.3.0"]
async fn before_release_upgrade_from_0_3_0_loses_no_request_and_can_be_rolled_back()
-> anyhow::Result<()> {
    let previous = Release("0.3.0").program()?;
    let mut cluster =
        Cluster::start_on_with(&previous, Underlay::create(3)?, 2, Profile::Wan).await?;
    create_network(&cluster, "").await?;
    let _backends = (
        Backend::start(&cluster[0], "one").await?,
        Backend::start(&cluster[1], "two").await?,
    );
    weft(
        &cluster[0],
        "service create app web -p 8080:80 -p 8080:80/udp",
    )
    .await?;
    let underlay = cluster.underlay()?;
    let entries = [0, 1].map(|at| (underlay.address(at), 8080));
    // A namespace of its own, because the cluster changes while the client runs.
    let client = Namespace::create()?;
    underlay.host(2).ip(&[
        "link",
        "set",
        "u0",
        "netns",
        &client.path().display().to_string(),
    ])?;
    inside(
        &client.path(),
        &[
            "sh",
            "-ec",
            "ip address add 192.0.2.3/24 dev u0; ip link set u0 up",
        ],
    )?;
    let mut open = Vec::new();
    for (entry, first_port) in entries.into_iter().zip([20_000, 21_000]) {
        until_served_by(&client, entry, &["one", "two"]).await?;
        open.extend(connections_to_both(&client, first_port, entry).await?);
    }

    let is_upgraded = AtomicBool::new(false);
    let load = || {
        while !is_upgraded.load(Relaxed) {
            for entry in entries {
                echo(&connect(&client, entry)?.1, 1_000).context("a new connection")?;
            }
            open.iter()
                .try_for_each(|stream| echo(stream, 1_000))
                .context("an open connection")?;
        }
        anyhow::Ok(())
    };
    let upgrade = async {
        for at in 0..2 {
            cluster[at].restart_with(Path::new(WEFT)).await?;
            cluster.until_members(2).await?;
            cluster.until_leader().await?;
            weft(&cluster[at], "service retry app web").await?;
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let load = scope.spawn(load);
        let upgraded =
            tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(upgrade));
        is_upgraded.store(true, Relaxed);
        load.join()
            .ok()
            .context("the client has panicked")?
            .and(upgraded)
    })?;

    // Each of these clients also uses its port for the other node, and reaches both backends there.
    for (stream, entry) in open.iter().zip([1, 1, 0, 0].map(|at| entries[at])) {
        for _ in 0..2 {
            let (_, second) =
                connect_from_port(&client, stream.local_addr()?.port(), entry).await?;
            echo(&second, 10)?;
            setsockopt(
                &second,
                Linger,
                &linger {
                    l_onoff: 1,
                    l_linger: 0,
                },
            )?;
        }
    }
    open.iter().try_for_each(|stream| echo(stream, 300_000))?;
    drop(open);
    let host = cluster.underlay()?.host(0);
    ensure!(
        host.ip(&["link"])?.contains("weft-app"),
        "the host is no longer a member"
    );
    until("the rules of release 0.3.0 are removed", async || {
        weft(&cluster[0], "service retry app web").await?;
        let tables = inside(&host.path(), &["nft", "list", "tables"])?;
        Ok(Observation::when(!tables.contains("weft-ports"), || tables))
    })
    .await?;
    weft(&cluster[0], "host leave app").await?;
    until_served_by(&client, entries[0], &["one", "two"]).await?;

    for at in 0..2 {
        let process = ports_process(&cluster, at).await?;
        cluster[at].restart_with(Path::new(&previous)).await?;
        until_ended(process).await?;
        cluster.until_members(2).await?;
        for entry in entries {
            until_served_by(&client, entry, &["one", "two"]).await?;
            ask(&flow(&client, entry)?, 1).await?;
        }
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn port_reaches_other_nodes_while_its_daemon_is_away() -> anyhow::Result<()> {
    for subnet in ["10.7.0.0/24", "fd00:7::/64"] {
        let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
        create_network(&cluster, &format!("--subnet {subnet}")).await?;
        let _backend = Backend::start(&cluster[0], "box").await?;
        weft(&cluster[0], "service create app web --publish 8080:80").await?;

        cluster[1].kill().await?;

        until("the endpoint of the host answers", async || {
            let members = cluster[0].run_line("members").await?.stdout;
            Ok(Observation::when(
                members.contains("endpoints that answer: 1"),
                || members,
            ))
        })
        .await?;
        let underlay = cluster.underlay()?;
        until_served_by(underlay.host(2), (underlay.address(1), 8080), &["box"]).await?;
        cluster.end().await?;
    }
    Ok(())
}

/// Returns the process for the first network of a node.
pub(super) async fn ports_process(cluster: &Cluster, at: usize) -> anyhow::Result<Pid> {
    let path = cluster[at].namespaces().with_file_name("ports-1.sock");
    until("the process weft-ports runs", async || {
        let pid = tokio::net::UnixStream::connect(&path)
            .await?
            .peer_cred()?
            .pid();
        Ok(Observation::Satisfied(Pid::from_raw(
            pid.context("no process id")?,
        )))
    })
    .await
}

/// Returns one connection to each backend.
async fn connections_to_both(
    client: &Namespace,
    mut port: u16,
    entry: (IpAddr, u16),
) -> anyhow::Result<Vec<TcpStream>> {
    let mut streams = BTreeMap::new();
    while streams.len() < 2 {
        let (greeting, stream) = connect_from_port(client, port, entry).await?;
        streams.insert(greeting.server, stream);
        port += 1;
    }
    Ok(streams.into_values().collect())
}
