//! A client, with which Weft checks its own servers.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query},
    rr::{Name, RecordType},
};
use tokio::net::UdpSocket;
use weft_core::model::Family;

/// Opens a socket for [`query`] in the namespace of the calling thread.
pub fn connect(server: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => [0; 4].into(),
        SocketAddr::V6(_) => [0; 16].into(),
    };
    let socket = std::net::UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Returns the addresses of a name; empty if it does not exist. It has no time limit.
pub async fn query(socket: &UdpSocket, name: &str, family: Family) -> io::Result<Vec<IpAddr>> {
    let kind = match family {
        Family::V4 => RecordType::A,
        Family::V6 => RecordType::AAAA,
    };
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(
        Name::from_ascii(name).map_err(io::Error::other)?,
        kind,
    ));
    socket
        .send(&query.to_vec().map_err(io::Error::other)?)
        .await?;
    let mut response = vec![0; 1_500];
    let length = socket.recv(&mut response).await?;
    let response = Message::from_vec(&response[..length]).map_err(io::Error::other)?;
    Ok(response
        .answers
        .iter()
        .filter_map(|it| it.data.ip_addr())
        .collect())
}
