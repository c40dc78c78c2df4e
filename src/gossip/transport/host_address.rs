//! Addresses of this host, as the kernel's routes show them. No packet is sent.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

use ipnet::IpNet;

use crate::os::interface_addresses;

/// Names of interfaces that container engines and hypervisors create, by their beginning.
const VIRTUAL: [&str; 10] = [
    "weft", "docker", "br-", "veth", "cni", "podman", "virbr", "lxc", "flannel", "cali",
];
/// Any port: connecting a UDP socket only selects a route.
const PORT: u16 = 9;

/// Returns the source address that the kernel selects for a destination.
pub fn source_towards(destination: IpAddr) -> io::Result<IpAddr> {
    let any: IpAddr = match destination {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(SocketAddr::new(destination, PORT))?;
    Ok(socket.local_addr()?.ip())
}

/// Returns whether an interface of this host has the address.
///
/// Unlike an attempt to bind the address, this also works with `net.ipv4.ip_nonlocal_bind`.
pub fn is_own(address: IpAddr) -> bool {
    // The source address towards all of 127.0.0.0/8 is 127.0.0.1.
    address.is_loopback() || source_towards(address).is_ok_and(|source| source == address)
}

/// Returns `false` if the interface with an address is down, or has no carrier.
#[doc(hidden)]
pub fn has_link(address: IpAddr) -> bool {
    if address.is_loopback() {
        return true;
    }
    let mut interfaces = interface_addresses().into_iter().flatten();
    let found = interfaces.find(|found| found.net.addr() == address);
    found.is_none_or(|found| found.has_carrier)
}

/// Lists the addresses at which other hosts may reach this one, with their interfaces. Addresses for containers are omitted.
#[doc(hidden)]
pub fn host_addresses() -> Vec<(IpNet, String)> {
    let Ok(interfaces) = interface_addresses() else {
        return Vec::new();
    };
    let is_usable = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    let addresses = interfaces.into_iter().filter_map(|found| {
        let is_virtual = VIRTUAL
            .iter()
            .any(|prefix| found.interface.starts_with(prefix));
        let is_listed = found.is_up && !is_virtual && is_usable(&found.net.addr());
        is_listed.then_some((found.net, found.interface))
    });
    addresses.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_of_this_host_are_its_own() {
        let documentation = Ipv4Addr::new(192, 0, 2, 1);

        assert!(is_own(Ipv4Addr::LOCALHOST.into()));
        assert!(is_own(Ipv4Addr::new(127, 1, 2, 3).into()));
        assert!(!is_own(documentation.into()));
        assert_eq!(
            source_towards(Ipv4Addr::LOCALHOST.into()).unwrap(),
            IpAddr::from(Ipv4Addr::LOCALHOST)
        );
    }
}
