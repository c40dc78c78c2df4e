//! Servers that report their name and the address of their client, and clients for them.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, BufReader, Write},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Namespace, Node, Observation, open_in, udp_in, until};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpSocket},
    task::JoinSet,
    time::timeout,
};
use weft::{
    api::http::{
        services::UpdateEndpoint,
        types::{CreateEndpoint, JoinQuery},
    },
    core::model::{DnsName, Name},
};

/// Time limit for a response that is expected, and for one that is not.
pub(super) const EXPECTED: Duration = Duration::from_secs(5);
const UNEXPECTED: Duration = Duration::from_millis(500);

/// An endpoint in a sandbox, with a server on port 80.
pub(super) struct Backend {
    pub(super) sandbox: Namespace,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) server: JoinSet<()>,
}

/// The first line of a server.
#[derive(Debug)]
pub(super) struct Greeting {
    pub(super) server: String,
    pub(super) client: IpAddr,
}

impl Backend {
    /// Starts one with the alias `web` in the network `app`. As in a container of Docker, its default route leads elsewhere.
    pub(super) async fn start(node: &Node, name: &str) -> anyhow::Result<Self> {
        let sandbox = Namespace::create()?;
        for line in [
            "link add out type veth peer name nowhere",
            "address add 172.18.0.2/16 dev out",
            "link set out up",
            "link set nowhere up",
            "route add default via 172.18.0.1",
        ] {
            sandbox.ip(&line.split(' ').collect::<Vec<_>>())?;
        }
        let server = serve(&sandbox, name, 80)?;
        let requested = CreateEndpoint {
            aliases: vec![DnsName::new("web")?],
            ..CreateEndpoint::new(Name::new(name)?)
        };
        node.client().endpoint_create("app", &requested).await?;
        let query = JoinQuery {
            netns: Some(sandbox.path().display().to_string()),
            no_default_route: true,
            ..JoinQuery::default()
        };
        let joined = node.client().endpoint_enter("app", name, &query).await?;
        let addresses = joined.address.into_iter().chain(joined.second_address);
        Ok(Self {
            sandbox,
            addresses: addresses.map(|it| it.0.addr()).collect(),
            server,
        })
    }
}

/// Serves a port over TCP and UDP, for both families. TCP repeats its input after the greeting; a UDP reply has the length of its request.
pub(super) fn serve(place: &Namespace, name: &str, port: u16) -> anyhow::Result<JoinSet<()>> {
    let address = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port);
    let tcp = open_in(place.path(), move || std::net::TcpListener::bind(address))?;
    tcp.set_nonblocking(true)?;
    let (tcp, udp) = (TcpListener::from_std(tcp)?, udp_in(place.path(), address)?);
    let name = name.to_owned();
    let greeting = move |client: SocketAddr| format!("{name} {}\n", client.ip().to_canonical());
    let mut server = JoinSet::new();
    server.spawn(async move {
        let (mut connections, mut buffer) = (JoinSet::new(), vec![0; 65_535]);
        loop {
            tokio::select! {
                Ok((mut stream, client)) = tcp.accept() => {
                    let greeting = greeting(client);
                    connections.spawn(async move {
                        stream.write_all(greeting.as_bytes()).await?;
                        let (mut input, mut output) = stream.split();
                        tokio::io::copy(&mut input, &mut output).await
                    });
                }
                Ok((length, client)) = udp.recv_from(&mut buffer) => {
                    let _lost = udp.send_to(format!("{:length$}", greeting(client)).as_bytes(), client).await;
                }
            }
        }
    });
    Ok(server)
}

/// Opens a connection, and reads its greeting.
pub(super) fn connect(
    from: &Namespace,
    to: (IpAddr, u16),
) -> anyhow::Result<(Greeting, TcpStream)> {
    let stream = open_in(from.path(), move || {
        TcpStream::connect_timeout(&to.into(), EXPECTED)
    });
    let stream = stream.with_context(|| format!("cannot connect to {to:?}"))?;
    read_greeting(stream)
}

/// The same from a port that other connections may have, too.
pub(super) async fn connect_from_port(
    from: &Namespace,
    port: u16,
    to: (IpAddr, u16),
) -> anyhow::Result<(Greeting, TcpStream)> {
    let socket = open_in(from.path(), TcpSocket::new_v6)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    let address = match to.0 {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    let stream = timeout(EXPECTED, socket.connect((address, to.1).into()))
        .await??
        .into_std()?;
    stream.set_nonblocking(false)?;
    read_greeting(stream)
}

fn read_greeting(stream: TcpStream) -> anyhow::Result<(Greeting, TcpStream)> {
    stream.set_read_timeout(Some(EXPECTED))?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line)?;
    Ok((Greeting::parse(&line)?, stream))
}

/// Returns how a connection fails; `None` if it succeeds.
pub(super) fn failure(
    from: &Namespace,
    to: (IpAddr, u16),
) -> anyhow::Result<Option<io::ErrorKind>> {
    open_in(from.path(), move || {
        let connected = TcpStream::connect_timeout(&to.into(), UNEXPECTED);
        Ok(connected.err().map(|error| error.kind()))
    })
}

/// Waits until a connection is refused.
pub(super) async fn until_refused(from: &Namespace, to: (IpAddr, u16)) -> anyhow::Result<()> {
    until(&format!("{to:?} refuses connections"), async || {
        let failure = failure(from, to)?;
        let is_refused = failure == Some(io::ErrorKind::ConnectionRefused);
        Ok(Observation::when(is_refused, || format!("{failure:?}")))
    })
    .await
}

/// Sends this many bytes over a connection, and receives them again.
pub(super) fn echo(stream: &TcpStream, length: usize) -> anyhow::Result<()> {
    let (mut writer, mut reader) = (stream, stream);
    std::thread::scope(|scope| {
        stream.set_write_timeout(Some(EXPECTED))?;
        scope.spawn(move || writer.write_all(&vec![7; length]));
        Ok(io::Read::read_exact(&mut reader, &mut vec![0; length])?)
    })
}

/// Opens a UDP flow.
pub(super) fn flow(from: &Namespace, to: (IpAddr, u16)) -> anyhow::Result<std::net::UdpSocket> {
    open_in(from.path(), move || {
        let socket = std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
        socket.set_read_timeout(Some(UNEXPECTED))?;
        socket.connect(to).map(|()| socket)
    })
}

/// Sends datagrams of this length until one is answered.
pub(super) async fn ask(flow: &std::net::UdpSocket, length: usize) -> anyhow::Result<Greeting> {
    until(
        &format!("{:?} answers {length} bytes", flow.peer_addr()),
        async || {
            let mut buffer = vec![0; length.max(100)];
            flow.send(&buffer[..length])?;
            flow.recv(&mut buffer)?;
            Ok(Observation::Satisfied(Greeting::parse(
                &String::from_utf8(buffer)?,
            )?))
        },
    )
    .await
}

/// Waits until 60 connections in a row reach exactly these servers.
pub(super) async fn until_served_by(
    from: &Namespace,
    to: (IpAddr, u16),
    servers: &[&str],
) -> anyhow::Result<()> {
    until(&format!("{servers:?} serve {to:?}"), async || {
        let seen = (0..60).map(|_| Ok(connect(from, to)?.0.server));
        let seen: BTreeSet<String> = seen.collect::<anyhow::Result<_>>()?;
        Ok(Observation::when(seen.iter().eq(servers), || {
            format!("{seen:?}")
        }))
    })
    .await
}

/// Runs a command with `--json` on a node.
pub(super) async fn weft(node: &Node, line: &str) -> anyhow::Result<serde_json::Value> {
    node.run_line(&format!("--json {line}")).await?.json()
}

/// Sets all labels of an endpoint.
pub(super) async fn set_labels(
    node: &Node,
    network: &str,
    endpoint: &str,
    labels: &[(&str, &str)],
) -> anyhow::Result<()> {
    let labels = labels
        .iter()
        .map(|(key, value)| (key.to_string(), value.to_string()));
    let update = UpdateEndpoint {
        labels: Some(labels.collect()),
        ..UpdateEndpoint::default()
    };
    node.client()
        .endpoint_update(network, endpoint, &update)
        .await?;
    Ok(())
}

/// Waits until `weft status` prints a text, and returns the rest of its output.
pub(super) async fn until_reported(node: &Node, text: &str) -> anyhow::Result<String> {
    until(&format!("the status has {text:?}"), async || {
        let status = node.run_line("status").await?.stdout;
        let status = status.split_whitespace().collect::<Vec<_>>().join(" ");
        Ok(match status.split_once(text) {
            Some((_, rest)) => Observation::Satisfied(rest.to_owned()),
            None => Observation::NotYet(status),
        })
    })
    .await
}

/// Creates the network `app`, and waits until all nodes have it.
pub(super) async fn create_network(cluster: &Cluster, options: &str) -> anyhow::Result<()> {
    cluster.until_leader().await?;
    weft(&cluster[0], format!("network create app {options}").trim()).await?;
    for at in cluster.running() {
        until("the network is ready", async || {
            Ok(Observation::Satisfied(
                weft(&cluster[at], "network inspect app --wait").await?,
            ))
        })
        .await?;
    }
    Ok(())
}

/// Returns the field `addresses` of a service or a host.
pub(super) fn addresses(object: &serde_json::Value) -> anyhow::Result<Vec<IpAddr>> {
    Ok(serde_json::from_value(object["addresses"].clone())?)
}

impl Greeting {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let (server, client) = text
            .lines()
            .next()
            .and_then(|it| it.split_once(' '))
            .context("no greeting")?;
        Ok(Self {
            server: server.to_owned(),
            client: client.parse()?,
        })
    }
}
