//! The reference of a published port is a server program on the same host. Both get the same traffic, and must show the same result.

mod clients;
mod firewalls;
mod traffic;

use std::{
    fmt::Debug,
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Namespace, Underlay, inside};
use tokio::task::JoinSet;

use super::{
    WEFT,
    servers::{
        Backend, EXPECTED, connect, create_network, echo, failure, flow, serve, until_served_by,
        weft,
    },
};

const NODES: usize = 3;
/// The ports of the server of each host, and of the published one.
const REFERENCE: u16 = 9080;
const PUBLISHED: u16 = 8080;
/// Time after which a datagram counts as dropped.
const SILENCE: Duration = Duration::from_millis(500);

/// Three nodes with the backend on the last one, and a client outside of the cluster.
struct Lab {
    cluster: Cluster,
    backend: Backend,
    _servers: Vec<JoinSet<()>>,
}

impl Lab {
    async fn start() -> anyhow::Result<Self> {
        let underlay = Underlay::create(4)?;
        let mut servers = Vec::new();
        for at in 0..=NODES {
            let script = format!(
                "ip address add 2001:db8::{}/64 dev u0 nodad; echo 0 >/proc/sys/net/ipv4/conf/all/rp_filter",
                at + 1
            );
            run(underlay.host(at), &script)?;
            servers.push(serve(underlay.host(at), "server", REFERENCE)?);
        }
        let cluster = Cluster::start_on(WEFT, underlay, NODES).await?;
        create_network(&cluster, "--ipv6").await?;
        let backend = Backend::start(&cluster[NODES - 1], "server").await?;
        weft(
            &cluster[0],
            "service create app web -p 8080-8081:80-81 -p 8080-8082:80-82/udp",
        )
        .await?;
        let lab = Self {
            cluster,
            backend,
            _servers: servers,
        };
        for address in (0..NODES).flat_map(addresses) {
            until_served_by(lab.outside()?, (address, PUBLISHED), &["server"]).await?;
        }
        Ok(lab)
    }

    fn host(&self, at: usize) -> anyhow::Result<&Namespace> {
        Ok(self.cluster.underlay()?.host(at))
    }

    fn outside(&self) -> anyhow::Result<&Namespace> {
        self.host(NODES)
    }
}

/// Observes both ports. Fails unless the results are equal, and returns them.
fn compare<T: PartialEq + Debug>(
    case: &str,
    mut observe: impl FnMut(u16) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let reference =
        observe(REFERENCE).map_err(|error| error.context(format!("{case}: server of the host")))?;
    let published =
        observe(PUBLISHED).map_err(|error| error.context(format!("{case}: published port")))?;
    ensure!(
        published == reference,
        "{case}: {published:?} instead of {reference:?}"
    );
    Ok(reference)
}

/// Exchanges data over TCP and UDP. Returns the addresses that the server has seen.
fn exchange(from: &Namespace, to: (IpAddr, u16)) -> anyhow::Result<[IpAddr; 2]> {
    let (greeting, stream) = connect(from, to)?;
    echo(&stream, 300_000)?;
    let reply = datagram(&flow(from, to)?, 4_000, EXPECTED)?;
    let client = reply.split_whitespace().nth(1).unwrap_or_default();
    Ok([greeting.client, client.parse()?])
}

/// Returns how TCP and UDP fail.
fn failures(
    from: &Namespace,
    to: (IpAddr, u16),
) -> anyhow::Result<[Option<std::io::ErrorKind>; 2]> {
    let udp = datagram(&flow(from, to)?, 1, SILENCE).err();
    Ok([failure(from, to)?, udp.map(|error| error.kind())])
}

/// Sends one datagram, and returns the reply.
fn datagram(flow: &std::net::UdpSocket, length: usize, limit: Duration) -> std::io::Result<String> {
    let mut buffer = vec![0; 65_535];
    flow.set_read_timeout(Some(limit))?;
    flow.send(&buffer[..length])?;
    let length = flow.recv(&mut buffer)?;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

/// Returns the addresses of a host in both families.
fn addresses(at: usize) -> [IpAddr; 2] {
    let number = at as u8 + 1;
    [
        [192, 0, 2, number].into(),
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number.into()).into(),
    ]
}

fn run(place: &Namespace, script: &str) -> anyhow::Result<String> {
    inside(&place.path(), &["sh", "-ec", script])
}
