//! The addresses that the kernel lists in a network namespace, and connections to them.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6},
    path::Path,
    time::Duration,
};

use serde_json::Value;
use tokio::{
    net::{TcpSocket, TcpStream},
    time::timeout,
};

use super::{inside, open_in, udp_in};

/// Time after which a packet counts as dropped. It is longer than the first retransmission of TCP.
const SILENCE: Duration = Duration::from_millis(1_500);

/// One address of an interface.
#[derive(Clone, Debug)]
pub struct ListedAddress {
    /// The name of the interface.
    pub interface: String,
    /// The address.
    pub ip: IpAddr,
    index: u32,
}

impl ListedAddress {
    /// Lists the addresses of all interfaces of a namespace, except the loopback interface.
    pub fn all(namespace: &Path) -> anyhow::Result<Vec<Self>> {
        let printed = inside(namespace, &["ip", "--json", "address"])?;
        let links: Vec<Value> = serde_json::from_str(&printed)?;
        let mut addresses = Vec::new();
        for link in links.iter().filter(|link| link["ifname"] != "lo") {
            for address in link["addr_info"].as_array().into_iter().flatten() {
                addresses.push(Self {
                    interface: serde_json::from_value(link["ifname"].clone())?,
                    ip: serde_json::from_value(address["local"].clone())?,
                    index: serde_json::from_value(link["ifindex"].clone())?,
                });
            }
        }
        Ok(addresses)
    }

    /// Returns whether it is a link-local IPv6 address.
    pub fn is_link_local(&self) -> bool {
        matches!(self.ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
    }

    /// Returns the destinations for a client with these addresses. A link-local address has one for each interface of the client.
    pub fn destinations(&self, port: u16, client: &[Self]) -> BTreeSet<SocketAddr> {
        match self.ip {
            IpAddr::V6(ip) if self.is_link_local() => client
                .iter()
                .map(|own| SocketAddr::V6(SocketAddrV6::new(ip, port, 0, own.index)))
                .collect(),
            IpAddr::V4(_) | IpAddr::V6(_) => BTreeSet::from([SocketAddr::new(self.ip, port)]),
        }
    }
}

/// Opens a TCP connection from a namespace. The outer error is one of the set-up, the inner error one of the connection.
pub async fn connect_in(
    namespace: &Path,
    source: Option<IpAddr>,
    to: SocketAddr,
) -> anyhow::Result<io::Result<TcpStream>> {
    let socket = open_in(namespace.to_owned(), move || match to {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    })?;
    if let Some(source) = source {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    let connected = timeout(SILENCE, socket.connect(to)).await;
    Ok(connected.unwrap_or_else(|elapsed| Err(elapsed.into())))
}

/// Binds a server to one IPv4 address of its namespace. Returns whether a client of the published address reaches it, and gets a
/// reply. The protocol is `tcp` or `udp`.
pub async fn reaches_bound_server(
    protocol: &str,
    client: &Path,
    published: SocketAddr,
    server: &Path,
    bound: SocketAddr,
) -> anyhow::Result<bool> {
    if protocol == "tcp" {
        let socket = open_in(server.to_owned(), TcpSocket::new_v4)?;
        socket.set_reuseaddr(true)?;
        socket.bind(bound)?;
        let listener = socket.listen(1)?;
        // The proxy of an engine also accepts connections without a server.
        let connected = connect_in(client, None, published).await?;
        return Ok(connected.is_ok() && timeout(SILENCE, listener.accept()).await.is_ok());
    }
    let server = udp_in(server.to_owned(), bound)?;
    let client = udp_in(client.to_owned(), (Ipv4Addr::UNSPECIFIED, 0).into())?;
    client.connect(published).await?;
    let exchange = async {
        let mut buffer = [0; 1];
        client.send(b"?").await?;
        let (_, sender) = server.recv_from(&mut buffer).await?;
        server.send_to(b"!", sender).await?;
        client.recv(&mut buffer).await
    };
    Ok(matches!(timeout(SILENCE, exchange).await, Ok(Ok(_))))
}
