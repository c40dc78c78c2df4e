//! Traffic of containers: ICMP echo requests, DNS queries and HTTP requests from their network namespaces.

use std::{io, net::Ipv4Addr, time::Duration};

use axum::{Router, routing::get};
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query},
    rr::{Name, RData, RecordType},
};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, UdpSocket},
    task::JoinSet,
    time::timeout,
};

use crate::{cli::local::DNS, dataplane::VirtualHost};

/// The port of the HTTP server.
const HTTP: u16 = 80;
/// Time limit for the response to one request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends ICMP echo requests from a container to one address.
pub(in crate::cli) struct Pinger {
    socket: UdpSocket,
    sequence: u16,
}

impl Pinger {
    pub(in crate::cli) async fn open(
        container: &VirtualHost,
        target: Ipv4Addr,
    ) -> io::Result<Self> {
        let open = move || {
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let icmp = SockProtocol::Icmp;
            let raw = socket(AddressFamily::Inet, SockType::Raw, flags, icmp)?;
            // It connects, sends and receives like a UDP socket, so the same type serves for it.
            let raw = std::net::UdpSocket::from(raw);
            raw.connect((target, 0))?;
            UdpSocket::from_std(raw)
        };
        Ok(Self {
            socket: container.run(open).await?,
            sequence: 0,
        })
    }

    /// Sends a request and waits for the reply.
    pub(in crate::cli) async fn ping(&mut self) -> io::Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        self.socket.send(&echo_request(self.sequence)).await?;
        let reply = async {
            let mut packet = [0; 128];
            loop {
                let length = self.socket.recv(&mut packet).await?;
                if is_reply(&packet[..length], self.sequence) {
                    return Ok(());
                }
            }
        };
        within_limit("reply to a ping", reply).await
    }
}

/// Returns an echo request without data (RFC 792): type, code, checksum, identifier, sequence number.
fn echo_request(sequence: u16) -> [u8; 8] {
    const ECHO_REQUEST: u16 = 0x0800;
    let (sum, carry) = ECHO_REQUEST.overflowing_add(sequence);
    let [c0, c1] = (!(sum + u16::from(carry))).to_be_bytes();
    let [s0, s1] = sequence.to_be_bytes();
    [8, 0, c0, c1, 0, 0, s0, s1]
}

/// Returns whether an IPv4 packet is the reply to the request with this sequence number.
fn is_reply(packet: &[u8], sequence: u16) -> bool {
    const ECHO_REPLY: u8 = 0;
    let header = packet
        .first()
        .map_or(0, |first| usize::from(first & 0xf) * 4);
    let message = packet.get(header..header + 8);
    message.is_some_and(|icmp| icmp[0] == ECHO_REPLY && icmp[6..8] == sequence.to_be_bytes())
}

/// Asks the DNS server of a node for the IPv4 address of a name. Returns `None` if the name does not exist.
pub(super) async fn resolve(node: &VirtualHost, name: &str) -> io::Result<Option<Ipv4Addr>> {
    let name = Name::from_ascii(name).map_err(io::Error::other)?;
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(name, RecordType::A));
    let query = query.to_vec().map_err(io::Error::other)?;
    let open = || {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.connect(DNS)?;
        socket.set_nonblocking(true)?;
        UdpSocket::from_std(socket)
    };
    let socket = node.run(open).await?;
    let response = async {
        let mut response = [0; 1500];
        socket.send(&query).await?;
        let length = socket.recv(&mut response).await?;
        Message::from_vec(&response[..length]).map_err(io::Error::other)
    };
    let response = within_limit("response of the DNS server", response).await?;
    Ok(response.answers.iter().find_map(|record| {
        if let RData::A(address) = &record.data {
            return Some(address.0);
        }
        None
    }))
}

/// Runs an HTTP server in a container until the result is dropped. It answers `GET /` with the text.
pub(super) async fn serve(container: &VirtualHost, text: String) -> io::Result<JoinSet<()>> {
    let listen = || {
        let listener = std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, HTTP))?;
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    };
    let listener = container.run(listen).await?;
    let routes = Router::new().route("/", get(move || std::future::ready(text)));
    let mut server = JoinSet::new();
    server.spawn(async move {
        // It never returns an error: it retries when it cannot accept a connection.
        let _ = axum::serve(listener, routes).await;
    });
    Ok(server)
}

/// Sends `GET /` from a container, and returns the body of the response.
pub(super) async fn fetch(container: &VirtualHost, server: Ipv4Addr) -> io::Result<String> {
    let socket = container.run(TcpSocket::new_v4).await?;
    let exchange = async {
        let mut stream = socket.connect((server, HTTP).into()).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if head.starts_with("HTTP/1.0 200 ") => Ok(body.to_owned()),
            _ => Err(io::Error::other(format!(
                "unexpected response {response:?}"
            ))),
        }
    };
    within_limit("HTTP response", exchange).await
}

async fn within_limit<T>(
    awaited: &str,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let timed_out = |_| {
        let message = format!("no {awaited} within {} s", RESPONSE_TIMEOUT.as_secs());
        io::Error::new(io::ErrorKind::TimedOut, message)
    };
    timeout(RESPONSE_TIMEOUT, work).await.map_err(timed_out)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echo_request_has_a_valid_checksum() {
        for sequence in [0, 1, 0x00ff, 0xf7ff, 0xf800, 0xffff] {
            let request = echo_request(sequence);

            let words = request
                .chunks_exact(2)
                .map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
            let sum: u32 = words.sum();
            assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff, "{sequence:#x}");
        }
    }

    #[test]
    fn only_the_reply_with_the_sequence_number_is_accepted() {
        let mut packet = vec![0x45; 20];
        packet.extend([0, 0, 0, 0, 0, 0, 1, 2]);

        assert!(is_reply(&packet, 0x0102));
        assert!(!is_reply(&packet, 0x0103));
        assert!(!is_reply(&packet[..27], 0x0102));
        packet[20] = 8;
        assert!(!is_reply(&packet, 0x0102));
        assert!(!is_reply(&[], 0));
    }
}
