//! One query to one DNS server. The caller limits the time.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::interval,
};

/// Time after which a query is sent again: a single lost datagram must not make a lookup fail.
const RESEND_AFTER: Duration = Duration::from_millis(600);
/// Maximum length of an answer in a datagram.
const DATAGRAM_MAX: usize = 4096;

/// Sends a query in a datagram, and repeats it until the answer arrives.
pub async fn over_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    // The kernel chooses a random source port for each query.
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    let mut buffer = vec![0; DATAGRAM_MAX];
    let mut resend = interval(RESEND_AFTER);
    loop {
        let len = tokio::select! {
            _ = resend.tick() => {
                socket.send(query).await?;
                continue;
            }
            received = socket.recv(&mut buffer) => received?,
        };
        if is_answer(&buffer[..len], query) {
            buffer.truncate(len);
            return Ok(buffer);
        }
    }
}

/// Sends a query in a new connection, and returns the answer.
pub async fn over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let prefix = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&prefix.to_be_bytes()[..], query].concat())
        .await?;
    let mut answer = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut answer).await?;
    if is_answer(&answer, query) {
        Ok(answer)
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}

/// Returns whether a message is a response with the id of the query.
fn is_answer(answer: &[u8], query: &[u8]) -> bool {
    answer.len() >= 12
        && answer.get(..2) == query.get(..2)
        && answer.get(2).is_some_and(|flags| flags & 0x80 != 0)
}
