//! The TCP sockets of all processes in the namespace of the calling thread.

use std::{collections::BTreeSet, io, net::IpAddr};

use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, IPPROTO_TCP, SockDiagDestroy, SockDiagMessage,
    inet::{ExtensionFlags, InetRequest, SocketId, StateFlags, nlas::Nla},
};
use rtnetlink::{
    packet_core::{NLM_F_ACK, NLM_F_DUMP},
    sys::protocols::NETLINK_SOCK_DIAG,
};

use super::netlink::single_request;

const CONNECTED: StateFlags = StateFlags::ESTABLISHED
    .union(StateFlags::FIN_WAIT1)
    .union(StateFlags::FIN_WAIT2)
    .union(StateFlags::CLOSE_WAIT);

/// Returns the ports of the listening sockets with a mark.
pub(crate) fn marked_ports(mark: u32) -> io::Result<Vec<u16>> {
    let mut ports = Vec::new();
    for any in [SocketId::new_v4(), SocketId::new_v6()] {
        let request = select(any, StateFlags::LISTEN);
        for listed in single_request(NETLINK_SOCK_DIAG, request.into(), NLM_F_DUMP)? {
            if let SockDiagMessage::InetResponse(socket) = listed
                && socket.nlas.contains(&Nla::Mark(mark))
            {
                ports.push(socket.header.socket_id.source_port);
            }
        }
    }
    Ok(ports)
}

/// Aborts the connections to these addresses, as `ss --kill` does. The kernel needs `CONFIG_INET_DIAG_DESTROY`.
pub(crate) fn abort(peers: &BTreeSet<IpAddr>) -> io::Result<()> {
    for any in [SocketId::new_v4(), SocketId::new_v6()] {
        for listed in single_request(NETLINK_SOCK_DIAG, select(any, CONNECTED).into(), NLM_F_DUMP)?
        {
            if let SockDiagMessage::InetResponse(socket) = listed
                && peers.contains(&socket.header.socket_id.destination_address)
            {
                destroy(socket.header.socket_id)?;
            }
        }
    }
    Ok(())
}

fn destroy(socket: SocketId) -> io::Result<()> {
    let request = SockDiagDestroy::new(select(socket, CONNECTED));
    match single_request(NETLINK_SOCK_DIAG, request.into(), NLM_F_ACK) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn select(socket_id: SocketId, states: StateFlags) -> SockDiagMessage {
    SockDiagMessage::InetRequest(InetRequest {
        family: if socket_id.source_address.is_ipv4() {
            AF_INET
        } else {
            AF_INET6
        },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states,
        socket_id,
    })
}
