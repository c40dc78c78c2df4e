//! Announces the MAC address of an IP address to the endpoints of this node: gratuitous ARP (RFC 5227 §3) and unsolicited neighbour
//! advertisements (RFC 4861 §7.2.6).
//!
//! An endpoint usually gets the MAC address that is derived from its IP address, so caches stay valid. A MAC address that a user chose,
//! or that release 0.1.0 drew, is different, and the other endpoints may have cached the one before for up to 42 s. The second
//! address of a dual-stack endpoint has the MAC address of the first one, so it is always announced.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::AsRawFd,
};

use nix::{
    ifaddrs::getifaddrs,
    sys::socket::{
        AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrStorage, sendto, socket,
    },
};
use weft_core::overlay::{DataplaneState, Link, LinkId};

use super::name;
use crate::{Step, core::model::Mac, linux::kernel::namespace};

pub(crate) const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
pub(crate) const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];
pub(crate) const ICMPV6: u8 = 58;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The addresses of a network whose MAC address is not derived from them. Endpoints may have cached it.
#[derive(Debug, Default)]
pub(crate) struct UnusualMacs(BTreeMap<IpAddr, Mac>);

impl UnusualMacs {
    /// Notes the existing addresses.
    pub(crate) fn record_all(&mut self, plane: &DataplaneState) {
        let neighbours = plane.neighbours.iter();
        let neighbours = neighbours.map(|((_, address), mac)| (*address, *mac));
        let locals = plane.links.values().flat_map(addresses_of);
        let all: Vec<_> = neighbours.chain(locals).collect();
        for (address, mac) in without_derived_macs(all) {
            self.0.insert(address, mac);
        }
    }

    /// Returns which addresses have to be announced after these steps: those that have, or had before, an unusual MAC address, and
    /// those with the MAC address of another one. On a bridge that is new, no endpoint has cached anything.
    pub(crate) fn announced(&mut self, steps: &[Step]) -> Vec<(IpAddr, Mac)> {
        let mut changed = Vec::new();
        for step in steps {
            if let Step::SetNeighbour { address, mac, .. } = step {
                changed.push((*address, *mac));
            } else if let Step::AddLink(_, link) = step {
                changed.extend(addresses_of(link));
            }
        }
        let unusual = without_derived_macs(changed.clone());
        changed.retain(|(address, mac)| {
            let before = match unusual.contains(&(*address, *mac)) {
                true => self.0.insert(*address, *mac),
                false => return self.0.remove(address).is_some() || Mac::from_ip(*address) != *mac,
            };
            before != Some(*mac)
        });
        let is_new = |step: &Step| matches!(step, Step::AddLink(LinkId::Bridge(_), _));
        if steps.iter().any(is_new) {
            changed.clear();
        }
        changed
    }
}

fn addresses_of(link: &Link) -> Vec<(IpAddr, Mac)> {
    let Link::Endpoint { mac, addresses, .. } = link else {
        return Vec::new();
    };
    let ips = addresses.iter().map(|address| (address.0.addr(), *mac));
    ips.collect()
}

/// Removes the addresses with a MAC address that is derived from one of them.
fn without_derived_macs(mut all: Vec<(IpAddr, Mac)>) -> BTreeSet<(IpAddr, Mac)> {
    let is_usual = |(address, mac): &&(IpAddr, Mac)| Mac::from_ip(*address) == *mac;
    let usual: BTreeSet<Mac> = all.iter().filter(is_usual).map(|(_, mac)| *mac).collect();
    all.retain(|(_, mac)| !usual.contains(mac));
    all.into_iter().collect()
}

/// Sends announcements to every port of the bridge in a network's namespace, and returns the index of the bridge.
pub(crate) async fn send(namespace: &File, announced: Vec<(IpAddr, Mac)>) -> io::Result<u32> {
    namespace::inside(namespace.try_clone()?, move || {
        let is_bridge = |name: &str| matches!(name::id_of(name), Some(LinkId::Bridge(_)));
        let bridge = getifaddrs()?
            .filter(|interface| is_bridge(&interface.interface_name))
            .find_map(|interface| interface.address.as_ref().and_then(link_address));
        // Another process removed it.
        let bridge = bridge.ok_or(io::ErrorKind::NotFound)?;
        let socket = socket(
            AddressFamily::Packet,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            None,
        )?;
        for (address, mac) in announced {
            let frame = frame(address, mac);
            sendto(socket.as_raw_fd(), &frame, &bridge, MsgFlags::empty())?;
        }
        Ok(u32::try_from(bridge.ifindex()).unwrap_or_default())
    })
    .await
}

fn link_address(address: &SockaddrStorage) -> Option<LinkAddr> {
    address.as_link_addr().copied()
}

fn frame(address: IpAddr, mac: Mac) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => gratuitous_arp(address, mac),
        IpAddr::V6(address) => neighbour_advertisement(address, mac),
    }
}

/// Returns an ARP reply with equal sender and target.
fn gratuitous_arp(address: Ipv4Addr, Mac(mac): Mac) -> Vec<u8> {
    let address = address.octets();
    // Ethernet, IPv4, lengths of both addresses, reply.
    let header = [0, 1, 0x08, 0, 6, 4, 0, 2];
    [
        &[0xff; 6][..],
        &mac,
        &ETHERTYPE_ARP,
        &header,
        &mac,
        &address,
        &mac,
        &address,
    ]
    .concat()
}

fn neighbour_advertisement(address: Ipv6Addr, mac: Mac) -> Vec<u8> {
    // Type 136 with the override flag, then the option "target link-layer address".
    let header = [136, 0, 0, 0, 0x20, 0, 0, 0];
    let message = [&header[..], &address.octets(), &[2, 1], &mac.0].concat();
    icmpv6_frame(
        (mac, address),
        (Mac([0x33, 0x33, 0, 0, 0, 1]), ALL_NODES),
        message,
    )
}

/// Returns the frame of a message of neighbour discovery, and sets its checksum.
pub(crate) fn icmpv6_frame(
    from: (Mac, Ipv6Addr),
    to: (Mac, Ipv6Addr),
    mut message: Vec<u8>,
) -> Vec<u8> {
    let (source, destination) = (from.1.octets(), to.1.octets());
    let length = u8::try_from(message.len()).expect("the message has 32 bytes");
    let pseudo_header = [0, 0, 0, length, 0, 0, 0, ICMPV6];
    let checksum = checksum(&[&source[..], &destination, &pseudo_header, &message].concat());
    message[2..4].copy_from_slice(&checksum.to_be_bytes());
    let header = [0x60, 0, 0, 0, 0, length, ICMPV6, 255];
    [
        &to.0.0[..],
        &from.0.0,
        &ETHERTYPE_IPV6,
        &header,
        &source,
        &destination,
        &message,
    ]
    .concat()
}

/// The checksum of the Internet protocols (RFC 1071) over an even number of bytes.
pub(crate) fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2);
    let mut sum: u32 = words
        .map(|word| u32::from(word[0]) << 8 | u32::from(word.get(1).copied().unwrap_or(0)))
        .sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).expect("the carries were added")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::model::{EndpointId, Prefix, Vni};

    const MAC: Mac = Mac([2, 0x42, 10, 0, 0, 5]);

    #[test]
    fn addresses_with_unusual_mac_addresses_are_announced_unless_bridge_is_new() {
        let vni = Vni::new(4096).unwrap();
        let remote: IpAddr = "10.0.0.6".parse().unwrap();
        let other = Mac([2, 0, 0, 0, 0, 1]);
        let set = Step::SetNeighbour {
            vni,
            address: remote,
            mac: other,
        };
        let local = Link::Endpoint {
            bridge: vni,
            mac: MAC,
            addresses: vec![Prefix("10.0.0.5/24".parse().unwrap())],
            mtu: 1450,
        };
        let add = Step::AddLink(LinkId::Endpoint(EndpointId(1)), local);
        let bridge = Link::Bridge {
            gateways: Default::default(),
            mtu: 1450,
        };
        let bridge = Step::AddLink(LinkId::Bridge(vni), bridge);

        let usual = Step::SetNeighbour {
            vni,
            address: remote,
            mac: Mac::from_ip(remote),
        };
        let steps = [add, set];
        let mut macs = UnusualMacs::default();
        assert_eq!(macs.announced(&steps), [(remote, other)]);
        assert_eq!(macs.announced(&steps), []);
        assert_eq!(
            macs.announced(std::slice::from_ref(&usual)),
            [(remote, Mac::from_ip(remote))]
        );
        assert_eq!(macs.announced(&[usual]), []);
        assert_eq!(macs.announced(&[&[bridge][..], &steps].concat()), []);
    }

    #[test]
    fn ipv6_address_with_the_mac_address_of_an_ipv4_address_is_announced() {
        let vni = Vni::new(4096).unwrap();
        let [v4, v6]: [IpAddr; 2] = ["10.0.0.5", "fd00::77"].map(|text| text.parse().unwrap());
        let steps = [v4, v6].map(|address| Step::SetNeighbour {
            vni,
            address,
            mac: MAC,
        });

        assert_eq!(UnusualMacs::default().announced(&steps), [(v6, MAC)]);
    }

    #[test]
    fn ipv4_address_is_announced_by_gratuitous_arp() {
        let frame = frame("10.0.0.5".parse().unwrap(), MAC);

        assert_eq!(frame.len(), 42);
        assert_eq!(frame[..14], [&[0xff; 6][..], &MAC.0, &[8, 6]].concat());
        assert_eq!(frame[22..32], frame[32..42]);
        assert_eq!(frame[28..32], [10, 0, 0, 5]);
    }

    #[test]
    fn ipv6_address_is_announced_with_valid_checksum() {
        let frame = frame("fd00::5".parse().unwrap(), MAC);

        let (header, message) = frame[14..].split_at(40);
        let pseudo_header = [&header[8..40], &[0, 0, 0, 32, 0, 0, 0, ICMPV6]].concat();
        assert_eq!(checksum(&[&pseudo_header[..], message].concat()), 0);
        assert_eq!(message.len(), 32);
        assert_eq!(message[26..], MAC.0);
    }
}
