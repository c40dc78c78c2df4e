//! Open connections to the backends of a host that has failed.

use std::{
    io::{ErrorKind, Read},
    net::TcpStream,
    path::Path,
};

use cluster_tests::cluster::{Cluster, DEADLINE, Observation, Release, Underlay, until};

use super::{
    WEFT, join,
    servers::{Backend, addresses, connect, create_network, echo, set_labels, until_refused, weft},
};

const AWAY: usize = 1;
const LOST: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn connections_end_with_the_host_of_their_backend_but_not_with_its_daemon()
-> anyhow::Result<()> {
    lose_backend(WEFT, "--ipv6", false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn connections_end_with_a_policy_and_after_a_restart_of_the_daemon() -> anyhow::Result<()> {
    lose_backend(WEFT, "--ipv6 -o weft.policy=enforce", true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and the program of release 0.4.0"]
async fn before_release_connections_end_with_a_policy_and_after_an_upgrade() -> anyhow::Result<()> {
    let previous = Release("0.4.0").program()?;
    lose_backend(&previous, "--ipv6 -o weft.policy=enforce", true).await
}

/// The leader removes a service of labels 30 s after its last container.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn connections_to_a_lost_backend_end_with_their_service() -> anyhow::Result<()> {
    remove_services("--ipv6").await?;
    remove_services("--ipv6 -o encrypted=true").await
}

async fn remove_services(options: &str) -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    create_network(&cluster, options).await?;
    let _backend = Backend::start(&cluster[LOST], "lost").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let mut services = Vec::new();
    for name in ["web", "lost"] {
        let mut streams = Vec::new();
        for address in addresses(&weft(&cluster[0], &format!("service create app {name}")).await?)?
        {
            let connected = until("the service has its backend", async || {
                connect(&client.sandbox, (address, 80)).map(Observation::Satisfied)
            });
            streams.push(connected.await?.1);
        }
        services.push((name, streams));
    }
    let first = services[0].1[0].peer_addr()?.ip();

    cluster.power_off(LOST).await?;
    until_refused(&client.sandbox, (first, 80)).await?;

    for (name, streams) in services {
        cluster[0]
            .run_line(&format!("service rm app {name}"))
            .await?
            .done()?;
        until_reset(streams)?;
    }
    cluster.end().await
}

/// The nodes start with `program`. A restart uses the current one.
async fn lose_backend(program: &str, options: &str, restarts: bool) -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(program, Underlay::create(4)?, 3).await?;
    create_network(&cluster, options).await?;
    let mut backends = Vec::new();
    for (at, name) in [(AWAY, "away"), (LOST, "lost")] {
        backends.push(Backend::start(&cluster[at], name).await?);
        set_labels(&cluster[at], "app", name, &[("weft.allow", "client:80")]).await?;
    }
    let client = join(&cluster, 0, "app", "client").await?;
    let service = addresses(&weft(&cluster[0], "service create app web -p 8080:80").await?)?;
    let underlay = cluster.underlay()?;
    let mut kept: Vec<TcpStream> = Vec::new();
    let mut ended = Vec::new();
    for (from, to) in [
        (underlay.host(3), (underlay.address(0), 8080)),
        (&client.sandbox, (service[0], 80)),
        (&client.sandbox, (service[1], 80)),
    ] {
        for (streams, name) in [(&mut kept, "away"), (&mut ended, "lost")] {
            let stream = until("a connection reaches this backend", async || {
                let (greeting, stream) = connect(from, to)?;
                Ok(if greeting.server == name {
                    Observation::Satisfied(stream)
                } else {
                    Observation::NotYet(greeting.server)
                })
            });
            streams.push(stream.await?);
        }
    }

    cluster[AWAY].stop().await?;
    cluster.power_off(LOST).await?;
    if restarts {
        cluster[0].stop().await?;
        cluster[0].run_program(Path::new(WEFT));
        cluster[0].start()?;
    }

    until_reset(ended)?;
    for stream in &kept {
        echo(stream, 100)?;
    }
    cluster.end().await
}

fn until_reset(streams: Vec<TcpStream>) -> anyhow::Result<()> {
    for mut stream in streams {
        stream.set_read_timeout(Some(2 * DEADLINE))?;
        let read = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(read, Err(ErrorKind::ConnectionReset), "{stream:?}");
    }
    Ok(())
}
