//! Open connections to the backends of a host that has failed.

use std::{
    io::{ErrorKind, Read},
    net::TcpStream,
};

use cluster_tests::cluster::{Cluster, DEADLINE, Observation, Underlay, until};

use super::{
    WEFT, join,
    servers::{Backend, addresses, connect, create_network, echo, set_labels, weft},
};

const AWAY: usize = 1;
const LOST: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn connections_end_with_the_host_of_their_backend_but_not_with_its_daemon()
-> anyhow::Result<()> {
    lose_backend("--ipv6", false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn connections_end_with_a_policy_and_after_a_restart_of_the_daemon() -> anyhow::Result<()> {
    lose_backend("--ipv6 -o weft.policy=enforce", true).await
}

async fn lose_backend(options: &str, restarts: bool) -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(4)?, 3).await?;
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
        cluster[0].start()?;
    }

    for mut stream in ended {
        stream.set_read_timeout(Some(2 * DEADLINE))?;
        let read = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(read, Err(ErrorKind::ConnectionReset), "{stream:?}");
    }
    for stream in &kept {
        echo(stream, 100)?;
    }
    cluster.end().await
}
