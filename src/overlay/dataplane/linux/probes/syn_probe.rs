//! Checks that a TCP port answers, without opening a connection.
//!
//! A raw socket sends a SYN. The kernel knows no such connection, so it resets the answer, and the server never accepts one.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::{net::UdpSocket, time::timeout};

use crate::linux::{
    Inspector,
    nft::tcp_flag::{ACK, RST, SYN},
};

/// Number of SYNs within the time limit.
const ATTEMPTS: u32 = 3;
const TCP: u8 = 6;

/// Fails with `ConnectionRefused` after a reset, and with `TimedOut` without an answer.
pub async fn send_syn(sandbox: &Inspector, to: SocketAddr, limit: Duration) -> io::Result<()> {
    send_syn_with(sandbox, to, None, limit).await
}

pub(crate) async fn send_syn_with(
    sandbox: &Inspector,
    to: SocketAddr,
    time_to_live: Option<u8>,
    limit: Duration,
) -> io::Result<()> {
    let (reserved, raw) = sandbox.visit(|| open(to))?;
    if let Some(value) = time_to_live {
        set_time_to_live(&raw, to, value)?;
    }
    let from = local_address(&reserved)?;
    // It sends and receives like a UDP socket, so the same type serves for it.
    let raw = UdpSocket::from_std(raw.into())?;
    for _ in 0..ATTEMPTS {
        raw.send(&syn(from, to)).await?;
        if let Ok(answer) = timeout(limit / ATTEMPTS, answer(&raw, to.is_ipv4())).await {
            return answer;
        }
    }
    Err(io::Error::new(
        io::ErrorKind::TimedOut,
        "the connection is not answered",
    ))
}

/// Returns a socket that keeps other programs from the source port, and the raw socket.
fn open(to: SocketAddr) -> io::Result<(Socket, Socket)> {
    let domain = Domain::for_address(to);
    let raw = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::TCP))?;
    raw.connect(&SocketAddr::new(to.ip(), 0).into())?;
    let reserved = Socket::new(domain, Type::STREAM, None)?;
    reserved.bind(&SocketAddr::new(local_address(&raw)?.ip(), 0).into())?;
    // The filter loads the destination port. It follows a header of variable length for IPv4, and no header for IPv6.
    let load = if to.is_ipv4() {
        vec![
            SockFilter::new(0xb1, 0, 0, 0),
            SockFilter::new(0x48, 0, 0, 2),
        ]
    } else {
        vec![SockFilter::new(0x28, 0, 0, 2)]
    };
    let accept_own = [
        SockFilter::new(0x15, 0, 1, local_address(&reserved)?.port().into()),
        SockFilter::new(0x06, 0, 0, u32::MAX),
        SockFilter::new(0x06, 0, 0, 0),
    ];
    raw.attach_filter(&load.into_iter().chain(accept_own).collect::<Vec<_>>())?;
    // Segments of other connections may have arrived before the filter.
    while io::Read::read(&mut &raw, &mut [0]).is_ok() {}
    Ok((reserved, raw))
}

pub(crate) fn set_time_to_live(socket: &Socket, to: SocketAddr, value: u8) -> io::Result<()> {
    match to {
        SocketAddr::V4(_) => socket.set_ttl_v4(value.into()),
        SocketAddr::V6(_) => socket.set_unicast_hops_v6(value.into()),
    }
}

pub(crate) fn local_address(socket: &Socket) -> io::Result<SocketAddr> {
    let address = socket.local_addr()?.as_socket();
    address.ok_or(io::ErrorKind::InvalidData.into())
}

async fn answer(raw: &UdpSocket, has_ip_header: bool) -> io::Result<()> {
    let mut packet = [0; 128];
    loop {
        raw.recv(&mut packet).await?;
        let start = if has_ip_header {
            usize::from(packet[0] & 0xf) * 4
        } else {
            0
        };
        let flags = packet[start + 13];
        if flags & RST != 0 {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionRefused,
                "the connection is refused",
            ));
        }
        if flags & (SYN | ACK) == SYN | ACK {
            return Ok(());
        }
    }
}

fn syn(from: SocketAddr, to: SocketAddr) -> [u8; 20] {
    let mut segment = [0; 20];
    segment[0..2].copy_from_slice(&from.port().to_be_bytes());
    segment[2..4].copy_from_slice(&to.port().to_be_bytes());
    // The sequence number, the length of the header, the flags and the window.
    segment[4..8].copy_from_slice(b"weft");
    segment[12..16].copy_from_slice(&[5 << 4, SYN, 0xff, 0xff]);
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let summed = [&octets(from)[..], &octets(to), &[0, TCP, 0, 20], &segment].concat();
    let words = summed.as_chunks().0.iter().copied().map(u16::from_be_bytes);
    let sum = words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    segment[16..18].copy_from_slice(&(!sum).to_be_bytes());
    segment
}
