//! The values with which a rule works: fields and properties of a packet, constants, and entries of maps.

use std::{marker::PhantomData, net::Ipv4Addr, ops::Range};

use nix::libc;

use super::{
    Address, InterfaceName, Map, Protocol, Value,
    expression::{
        Field, Header, NFT_CT_SRC_IP, NFT_CT_SRC_IP6, NFT_META_IIFKIND, Register, Source,
    },
    value::padded_length,
};
use crate::core::model::{Family, Mac};

/// A value of type `T` that the kernel computes for each packet.
#[derive(Clone, Debug)]
pub struct Operand<T> {
    pub(super) loads: Vec<(Source, Register)>,
    /// The headers that are read. The rule skips packets without them.
    pub(super) headers: Vec<Header>,
    value: PhantomData<T>,
}

impl<T: Value> Operand<T> {
    pub(super) fn new(source: Source) -> Self {
        Self {
            loads: vec![(source, Register::FIRST)],
            headers: Vec::new(),
            value: PhantomData,
        }
    }

    /// `self . next`: a concatenation.
    pub fn and<U: Value>(mut self, next: Operand<U>) -> Operand<(T, U)> {
        for (source, Register(position)) in next.loads {
            let register = Register(padded_length::<T>() + position);
            self.loads.push((source, register));
        }
        self.headers.extend(next.headers);
        self.cast()
    }

    /// `self map @map`. The rule skips a packet for which the map has no entry.
    ///
    /// Do not use the result as part of another key: the program `nft` aborts when it lists such a rule.
    pub fn map<V: Value>(mut self, map: &Map<T, V>) -> Operand<V> {
        let entry = Source::Map(map.name.clone());
        self.loads.push((entry, Register::FIRST));
        self.cast()
    }

    /// `jhash self mod … offset …`: a number in a range that is the same on all hosts.
    pub fn hash(mut self, range: Range<u32>) -> Operand<u32> {
        let hash = Source::Hash(range, T::LENGTH);
        self.loads.push((hash, Register::FIRST));
        self.cast()
    }

    /// `self & mask`
    pub(in crate::linux) fn masked(mut self, mask: T) -> Self {
        self.loads
            .push((Source::Mask(mask.encode()), Register::FIRST));
        self
    }

    fn cast<U>(self) -> Operand<U> {
        Operand {
            loads: self.loads,
            headers: self.headers,
            value: PhantomData,
        }
    }
}

/// A constant of at most 16 bytes. Join longer ones with [`Operand::and`].
pub fn constant<T: Value>(value: T) -> Operand<T> {
    Operand::new(Source::Constant(value.encode()))
}

/// `numgen random mod modulus`
pub fn random(modulus: u32) -> Operand<u32> {
    random_in(0..modulus)
}

/// `numgen random mod … offset …`
pub fn random_in(range: Range<u32>) -> Operand<u32> {
    Operand::new(Source::Random(range))
}

/// `ct state`: one bit, such as 2 for `established` and 4 for `related`.
pub fn connection_state() -> Operand<u32> {
    Operand::new(Source::Connection(libc::NFT_CT_STATE))
}

/// `ct status`: several bits.
pub(super) fn connection_status() -> Operand<u32> {
    Operand::new(Source::Connection(libc::NFT_CT_STATUS))
}

/// `ct mark`. The rule skips packets without a connection.
pub fn connection_mark() -> Operand<u32> {
    Operand::new(Source::Connection(libc::NFT_CT_MARK))
}

/// `ct label`: 128 bits. The rule skips packets without a connection.
pub(in crate::linux) fn connection_labels() -> Operand<[u8; 16]> {
    Operand::new(Source::Connection(libc::NFT_CT_LABELS))
}

/// `ct reply ip saddr` or `ct original ip saddr`, or the same for IPv6. The rule skips packets of other families.
pub(in crate::linux) fn connection_source<A: Address>(is_reply: bool) -> Operand<A> {
    let key = match A::FAMILY {
        Family::V4 => NFT_CT_SRC_IP,
        Family::V6 => NFT_CT_SRC_IP6,
    };
    let mut operand = Operand::new(Source::Tuple { key, is_reply });
    operand.headers.push(Header::Ip(A::FAMILY));
    operand
}

/// `ct reply proto-src` or `ct original proto-src`
pub(in crate::linux) fn connection_source_port(is_reply: bool) -> Operand<u16> {
    let key = libc::NFT_CT_PROTO_SRC;
    Operand::new(Source::Tuple { key, is_reply })
}

/// `arp saddr ip`. The rule must also check the Ethertype.
pub(in crate::linux) fn arp_sender() -> Operand<Ipv4Addr> {
    payload(libc::NFT_PAYLOAD_NETWORK_HEADER, 14)
}

/// `iifname`, for a comparison such as `"prefix*"`.
pub fn input_interface_prefix<const N: usize>() -> Operand<[u8; N]> {
    Operand::new(Source::Meta(libc::NFT_META_IIFNAME))
}

/// `iifname`
pub fn input_interface() -> Operand<InterfaceName> {
    Operand::new(Source::Meta(libc::NFT_META_IIFNAME))
}

/// `meta iifkind`. The rule skips packets from physical interfaces, which have no kind.
pub(in crate::linux) fn input_interface_kind() -> Operand<InterfaceName> {
    Operand::new(Source::Meta(NFT_META_IIFKIND))
}

/// `meta iiftype`: one of `ARPHRD_*`, in the byte order of the host.
pub(in crate::linux) fn input_interface_type() -> Operand<[u8; 2]> {
    Operand::new(Source::Meta(libc::NFT_META_IIFTYPE))
}

/// `meta pkttype`: one of `PACKET_*`.
pub(in crate::linux) fn packet_type() -> Operand<[u8; 1]> {
    Operand::new(Source::Meta(libc::NFT_META_PKTTYPE))
}

/// `iif`: zero for a packet of a local socket.
pub(in crate::linux) fn input_interface_index() -> Operand<u32> {
    Operand::new(Source::Meta(libc::NFT_META_IIF))
}

/// `oifname`
pub fn output_interface() -> Operand<InterfaceName> {
    Operand::new(Source::Meta(libc::NFT_META_OIFNAME))
}

/// `oifname`, for a comparison such as `"prefix*"`.
pub fn output_interface_prefix<const N: usize>() -> Operand<[u8; N]> {
    Operand::new(Source::Meta(libc::NFT_META_OIFNAME))
}

/// `meta mark`
pub fn mark() -> Operand<u32> {
    Operand::new(Source::Meta(libc::NFT_META_MARK))
}

/// `meta priority`
pub(in crate::linux) fn priority() -> Operand<u32> {
    Operand::new(Source::Meta(libc::NFT_META_PRIORITY))
}

/// `meta skuid`. The rule skips packets without a socket of this namespace.
pub(in crate::linux) fn socket_user() -> Operand<u32> {
    Operand::new(Source::Meta(libc::NFT_META_SKUID))
}

/// `ether saddr`
pub fn source_mac() -> Operand<Mac> {
    link_header(6)
}

/// `@ll`: the value that begins this many bytes after the start of the Ethernet header.
pub fn link_header<T: Value>(offset: u32) -> Operand<T> {
    let mut operand = payload(libc::NFT_PAYLOAD_LL_HEADER, offset);
    operand.headers.push(Header::Ethernet);
    operand
}

/// `ip saddr` or `ip6 saddr`. The rule skips packets of other families.
pub fn source<A: Address>() -> Operand<A> {
    network_header(A::FAMILY, source_offset(A::FAMILY))
}

/// `ip daddr` or `ip6 daddr`. The rule skips packets of other families.
pub fn destination<A: Address>() -> Operand<A> {
    network_header(A::FAMILY, source_offset(A::FAMILY) + A::LENGTH as u32)
}

/// `ip ttl` or `ip6 hoplimit`. The rule skips packets of other families.
pub(in crate::linux) fn time_to_live(family: Family) -> Operand<[u8; 1]> {
    network_header(family, time_to_live_offset(family))
}

pub(super) fn time_to_live_offset(family: Family) -> u32 {
    match family {
        Family::V4 => 8,
        Family::V6 => 7,
    }
}

/// `meta l4proto`
pub fn protocol() -> Operand<Protocol> {
    Operand::new(Source::Meta(libc::NFT_META_L4PROTO))
}

/// `th sport`. The rule must also check the [`protocol`].
pub fn source_port() -> Operand<u16> {
    transport_header(0)
}

/// `th dport`. The rule must also check the [`protocol`].
pub fn destination_port() -> Operand<u16> {
    transport_header(2)
}

/// `@th`: the value that begins this many bytes after the start of the transport header.
pub fn transport_header<T: Value>(offset: u32) -> Operand<T> {
    payload(libc::NFT_PAYLOAD_TRANSPORT_HEADER, offset)
}

/// `@nh`: the value that begins this many bytes after the start of the IP header. The rule skips packets of other families.
pub fn network_header<T: Value>(family: Family, offset: u32) -> Operand<T> {
    let mut operand = payload(libc::NFT_PAYLOAD_NETWORK_HEADER, offset);
    operand.headers.push(Header::Ip(family));
    operand
}

/// Returns the position of the source address in the IP header. The destination address follows it.
pub(super) fn source_offset(family: Family) -> u32 {
    match family {
        Family::V4 => 12,
        Family::V6 => 8,
    }
}

fn payload<T: Value>(header: i32, offset: u32) -> Operand<T> {
    Operand::new(Source::Payload(Field {
        header,
        offset,
        length: T::LENGTH,
    }))
}
