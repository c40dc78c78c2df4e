//! The network policy with real packets.

mod closed;
mod commands;
mod denied_traffic;
mod generated;
mod replies;

use std::{net::IpAddr, time::Duration};

use cluster_tests::cluster::{Namespace, Node, Observation, open_in, until};
use tokio::{io::AsyncReadExt, net::TcpSocket, task::JoinSet, time::timeout};
use weft::api::http::types::{CreateEndpoint, JoinQuery};
use weft::core::model::{Mac, Name};

use super::servers::{flow, serve, set_labels};

const TCP: &str = "tcp";
const UDP: &str = "udp";
/// The ports that each container serves.
const PORTS: [u16; 2] = [80, 81];
/// Time after which a packet counts as dropped. It is longer than the first retransmission of TCP.
const SILENCE: Duration = Duration::from_millis(1_500);

/// An endpoint of the network `app` with servers.
struct Container {
    sandbox: Namespace,
    addresses: Vec<IpAddr>,
    mac: Mac,
    _servers: Vec<JoinSet<()>>,
}

impl Container {
    async fn start(node: &Node, name: &str, alias: &str, allow: &str) -> anyhow::Result<Self> {
        let sandbox = Namespace::create()?;
        let servers = PORTS.iter().map(|port| serve(&sandbox, name, *port));
        let servers = servers.collect::<anyhow::Result<_>>()?;
        let requested = CreateEndpoint {
            aliases: vec![alias.parse()?],
            ..CreateEndpoint::new(Name::new(name)?)
        };
        node.client().endpoint_create("app", &requested).await?;
        set_labels(node, "app", name, &[("weft.allow", allow)]).await?;
        let query = JoinQuery {
            netns: Some(sandbox.path().display().to_string()),
            ..JoinQuery::default()
        };
        let joined = node.client().endpoint_enter("app", name, &query).await?;
        let addresses = joined.address.into_iter().chain(joined.second_address);
        Ok(Self {
            sandbox,
            addresses: addresses.map(|prefix| prefix.0.addr()).collect(),
            mac: joined.mac,
            _servers: servers,
        })
    }

    /// Waits until TCP connections to a port of another container have this result in each family.
    async fn until_reaches(&self, other: &Self, port: u16, expected: bool) -> anyhow::Result<()> {
        for address in &other.addresses {
            until(
                &format!("{address}:{port} answers: {expected}"),
                async || {
                    let reached = reaches(&self.sandbox, TCP, (*address, port)).await?;
                    Ok(Observation::when(reached == expected, String::new))
                },
            )
            .await?;
        }
        Ok(())
    }
}

/// Returns whether a server answers one connection or one datagram.
async fn reaches(from: &Namespace, protocol: &str, to: (IpAddr, u16)) -> anyhow::Result<bool> {
    if protocol == UDP {
        let socket = flow(from, to)?;
        socket.set_nonblocking(true)?;
        let socket = tokio::net::UdpSocket::from_std(socket)?;
        let answer = async {
            socket.send(b"?").await?;
            socket.recv(&mut [0; 128]).await
        };
        return Ok(matches!(timeout(SILENCE, answer).await, Ok(Ok(_))));
    }
    let open = if to.0.is_ipv4() {
        TcpSocket::new_v4
    } else {
        TcpSocket::new_v6
    };
    let socket = open_in(from.path(), open)?;
    let greeting = async { socket.connect(to.into()).await?.read_u8().await };
    Ok(matches!(timeout(SILENCE, greeting).await, Ok(Ok(_))))
}
