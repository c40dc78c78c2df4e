//! Sockets and interfaces with the options that only Linux has.

mod reply_sources;

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;
use nix::{
    ifaddrs::getifaddrs,
    net::if_::InterfaceFlags,
    sys::socket::{SockaddrStorage, setsockopt, sockopt},
};
use socket2::Socket;

pub(crate) use self::reply_sources::HostSocket;
use super::InterfaceAddress;

pub(crate) fn set_buffer_sizes(socket: &Socket, size: usize) -> io::Result<()> {
    // Without `CAP_NET_ADMIN`, `net.core.rmem_max` and `wmem_max` limit the sizes.
    if setsockopt(socket, sockopt::RcvBufForce, &size).is_err() {
        socket.set_recv_buffer_size(size)?;
    }
    if setsockopt(socket, sockopt::SndBufForce, &size).is_err() {
        socket.set_send_buffer_size(size)?;
    }
    Ok(())
}

/// Lets a socket bind an address that the host does not have yet.
pub(crate) fn allow_missing_address(socket: &Socket, addr: SocketAddr) -> io::Result<()> {
    match addr {
        SocketAddr::V4(_) => socket.set_freebind_v4(true),
        SocketAddr::V6(_) => socket.set_freebind_v6(true),
    }
}

pub(crate) fn interface_addresses() -> io::Result<Vec<InterfaceAddress>> {
    let addresses = getifaddrs()?.filter_map(|interface| {
        let ip = ip_of(interface.address?)?;
        Some(InterfaceAddress {
            net: IpNet::with_netmask(ip, ip_of(interface.netmask?)?).ok()?,
            interface: interface.interface_name,
            is_up: interface.flags.contains(InterfaceFlags::IFF_UP),
            has_carrier: interface.flags.contains(InterfaceFlags::IFF_RUNNING),
        })
    });
    Ok(addresses.collect())
}

fn ip_of(address: SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Sockets, sockets::UDP_BUFFER};

    #[tokio::test]
    async fn udp_buffer_is_as_large_as_the_host_allows() {
        let allowed = std::fs::read_to_string("/proc/sys/net/core/rmem_max");
        // The file is missing in some network namespaces. This is the kernel's default.
        let allowed: usize = allowed.map_or(212_992, |text| text.trim().parse().unwrap());

        let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();

        let size = socket2::SockRef::from(&sockets.udp).recv_buffer_size();
        assert!(size.unwrap() >= 2 * allowed.min(UDP_BUFFER));
    }

    #[tokio::test]
    async fn address_that_does_not_exist_yet_is_accepted() {
        for documentation in ["192.0.2.1:0", "[2001:db8::1]:0"] {
            let listen: SocketAddr = documentation.parse().unwrap();

            let sockets = Sockets::bind(listen).unwrap();

            assert_eq!(sockets.addr.ip(), listen.ip());
            assert_eq!(sockets.udp.local_addr().unwrap(), sockets.addr);
        }
    }
}
