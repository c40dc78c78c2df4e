//! The data types of nftables, and sets and maps of them.

use std::{
    marker::PhantomData,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use nix::libc;

use crate::core::model::{Family, Mac, Port, PortProtocol};

/// Size of a register in bytes. Each part of a concatenation begins in a new register.
pub(super) const REGISTER_SIZE: usize = 4;

/// A data type of nftables. A pair is a concatenation; nest longer ones to the left, as in `((A, B), C)`.
pub trait Value: Sized {
    /// The number by which `nft` knows the type. The kernel only stores it.
    const TYPE: u32;
    /// Length in bytes.
    const LENGTH: usize;
    /// Whether `nft` must read the bytes in the order of the host.
    const IS_HOST_ORDER: bool = false;

    /// Returns the bytes as a register contains them.
    fn encode(&self) -> Vec<u8>;

    /// Returns `None` if the length is wrong.
    fn decode(bytes: &[u8]) -> Option<Self>;
}

/// An IPv4 or IPv6 address.
pub trait Address: Value {
    /// The family of packets with such addresses.
    const FAMILY: Family;
}

impl Address for Ipv4Addr {
    const FAMILY: Family = Family::V4;
}

impl Address for Ipv6Addr {
    const FAMILY: Family = Family::V6;
}

/// Returns an address as a value of its type; `None` if it has the other family.
pub(in crate::linux) fn typed<A: Address>(address: IpAddr) -> Option<A> {
    match address {
        IpAddr::V4(address) => A::decode(&address.octets()),
        IpAddr::V6(address) => A::decode(&address.octets()),
    }
}

/// Returns a port as the key `meta l4proto . th dport`.
pub(in crate::linux) fn port_key(port: Port) -> (Protocol, u16) {
    (Protocol::of(port.protocol), port.number)
}

/// The number of a transport protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Protocol(pub u8);

impl Protocol {
    /// TCP.
    pub const TCP: Self = Self(libc::IPPROTO_TCP as u8);
    /// UDP.
    pub const UDP: Self = Self(libc::IPPROTO_UDP as u8);

    pub(in crate::linux) fn of(protocol: PortProtocol) -> Self {
        match protocol {
            PortProtocol::Tcp => Self::TCP,
            PortProtocol::Udp => Self::UDP,
        }
    }
}

/// The name of a network interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InterfaceName([u8; libc::IFNAMSIZ]);

impl InterfaceName {
    /// A name that is too long for an interface matches none.
    pub fn new(name: &str) -> Self {
        let mut bytes = name.bytes();
        Self(std::array::from_fn(|_| bytes.next().unwrap_or(0)))
    }
}

/// Implements [`Value`] with conversions to and from an array of bytes.
macro_rules! value {
    ($type:ty, type: $number:expr, length: $length:expr, host_order: $is_host_order:expr, $encode:expr, $decode:expr) => {
        impl Value for $type {
            const TYPE: u32 = $number;
            const LENGTH: usize = $length;
            const IS_HOST_ORDER: bool = $is_host_order;

            fn encode(&self) -> Vec<u8> {
                let encode: fn(Self) -> [u8; $length] = $encode;
                encode(*self).to_vec()
            }

            fn decode(bytes: &[u8]) -> Option<Self> {
                <[u8; $length]>::try_from(bytes).ok().map($decode)
            }
        }
    };
}

// ipv4_addr, ipv6_addr, ether_addr and inet_proto.
value!(Ipv4Addr, type: 7, length: 4, host_order: false, |ip| ip.octets(), Self::from);
value!(Ipv6Addr, type: 8, length: 16, host_order: false, |ip| ip.octets(), Self::from);
value!(Mac, type: 9, length: 6, host_order: false, |mac| mac.0, Self);
value!(Protocol, type: 12, length: 1, host_order: false, |number| [number.0], |[number]| Self(number));
// inet_service: a port.
value!(u16, type: 13, length: 2, host_order: false, Self::to_be_bytes, Self::from_be_bytes);
// mark: a number that is not part of the packet.
value!(u32, type: 19, length: 4, host_order: true, Self::to_ne_bytes, Self::from_ne_bytes);
// ifname.
value!(InterfaceName, type: 41, length: 16, host_order: true, |name| name.0, Self);
// The data of a set that is not a map.
value!((), type: 0, length: 0, host_order: false, |()| [], |[]| ());

/// Raw bytes of a header. `nft` cannot list a set of them.
impl<const N: usize> Value for [u8; N] {
    const TYPE: u32 = 4;
    const LENGTH: usize = N;

    fn encode(&self) -> Vec<u8> {
        self.to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok()
    }
}

impl<A: Value, B: Value> Value for (A, B) {
    const TYPE: u32 = A::TYPE << 6 | B::TYPE;
    const LENGTH: usize = padded_length::<A>() + padded_length::<B>();

    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.0.encode();
        bytes.resize(padded_length::<A>(), 0);
        bytes.extend(self.1.encode());
        bytes.resize(Self::LENGTH, 0);
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (first, second) = bytes.split_at_checked(padded_length::<A>())?;
        let first = A::decode(first.get(..A::LENGTH)?)?;
        let second = B::decode(second.get(..B::LENGTH)?)?;
        (bytes.len() == Self::LENGTH).then_some((first, second))
    }
}

/// Returns the number of bytes in the registers that a value occupies.
pub(super) const fn padded_length<T: Value>() -> usize {
    T::LENGTH.next_multiple_of(REGISTER_SIZE)
}

/// The name and the types of a map in a table.
#[derive(Clone, Debug)]
pub struct Map<K, V> {
    pub(super) name: String,
    types: PhantomData<(K, V)>,
}

/// The name and the type of a set in a table.
pub type Set<K> = Map<K, ()>;

impl<K, V> Map<K, V> {
    /// Names a set or map. [`Transaction::add_set`](super::Transaction::add_set) creates it.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            types: PhantomData,
        }
    }
}
