//! Rules: conditions and actions, each documented with its syntax in `nft`.

use nix::libc;

use super::{
    Address, Chain, Map, Operand, Protocol, Set, TableFamily, Value,
    expression::{
        Expression, Field, Header, NFT_DYNSET_OP_DELETE, NFTA_FIB_F_DADDR, NFTA_FIB_F_IIF,
        NFTA_FIB_F_SADDR, Register, Source,
    },
    inline_map::InlineMap,
    netlink::Attributes,
    operand::{self, constant},
    value::padded_length,
};
use crate::core::model::{Family, Mac};

/// The values `related` and `new` of `ct state`, and the value `dnat` of `ct status`.
const RELATED_CONNECTION: u32 = 4;
const NEW_CONNECTION: u32 = 8;
const TRANSLATED_DESTINATION: u32 = 0x20;

/// Flags of a TCP segment.
pub(in crate::linux) mod tcp_flag {
    pub(in crate::linux) const SYN: u8 = 0x02;
    pub(in crate::linux) const RST: u8 = 0x04;
    pub(in crate::linux) const ACK: u8 = 0x10;
}

/// A sequence of conditions and actions. It ends for a packet at the first condition that is false.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Rule {
    expressions: Vec<Expression>,
    /// The required headers, each with the index of the first expression that needs it. The check depends on the table.
    headers: Vec<(Header, usize)>,
}

impl Rule {
    /// Returns a rule that matches every packet and has no effect.
    pub fn new() -> Self {
        Self::default()
    }

    /// `operand == value`, for values of at most 16 bytes.
    pub fn if_equal<T: Value>(self, operand: Operand<T>, value: T) -> Self {
        self.load(operand).then(Expression::Compare {
            value: value.encode(),
            is_negated: false,
        })
    }

    /// `operand != value`, for values of at most 16 bytes.
    pub fn if_not_equal<T: Value>(self, operand: Operand<T>, value: T) -> Self {
        self.load(operand).then(Expression::Compare {
            value: value.encode(),
            is_negated: true,
        })
    }

    /// `operand @set`
    pub fn if_in<T: Value>(self, operand: Operand<T>, set: &Set<T>) -> Self {
        self.load(operand).then(Expression::Lookup {
            set: set.name.clone(),
            is_negated: false,
        })
    }

    /// `operand != @set`
    pub fn if_not_in<T: Value>(self, operand: Operand<T>, set: &Set<T>) -> Self {
        self.load(operand).then(Expression::Lookup {
            set: set.name.clone(),
            is_negated: true,
        })
    }

    /// `fib daddr type local`
    pub fn if_destination_is_local(self) -> Self {
        self.if_local(NFTA_FIB_F_DADDR)
    }

    /// `fib saddr type local`
    pub fn if_source_is_local(self) -> Self {
        self.if_local(NFTA_FIB_F_SADDR)
    }

    /// `fib saddr type != local`
    pub(in crate::linux) fn if_source_is_not_local(self) -> Self {
        let kind = Operand::new(Source::AddressType(NFTA_FIB_F_SADDR));
        self.if_not_equal(kind, u32::from(libc::RTN_LOCAL))
    }

    /// `fib daddr type != multicast`
    pub(in crate::linux) fn if_destination_is_not_multicast(self) -> Self {
        let kind = Operand::new(Source::AddressType(NFTA_FIB_F_DADDR));
        self.if_not_equal(kind, u32::from(libc::RTN_MULTICAST))
    }

    /// `fib daddr . iif type local`
    pub(in crate::linux) fn if_input_interface_has_destination(self) -> Self {
        self.if_local(NFTA_FIB_F_DADDR | NFTA_FIB_F_IIF)
    }

    /// `fib saddr . iif oif 0`: no route to the source uses the input interface.
    pub(in crate::linux) fn if_no_reverse_path(self) -> Self {
        self.if_equal(
            Operand::new(Source::RouteInterface(NFTA_FIB_F_SADDR)),
            0_u32,
        )
    }

    /// `fib daddr type unicast fib daddr . iif oif != 0`: the packet would leave through the interface on which it has arrived.
    pub(in crate::linux) fn if_destination_is_behind_input_interface(self) -> Self {
        let kind = Operand::new(Source::AddressType(NFTA_FIB_F_DADDR));
        let interface = Operand::new(Source::RouteInterface(NFTA_FIB_F_DADDR));
        self.if_equal(kind, u32::from(libc::RTN_UNICAST))
            .if_not_equal(interface, 0_u32)
    }

    /// `ct direction reply`, or `ct direction original`
    pub fn if_reply(self, is_reply: bool) -> Self {
        let direction = Operand::new(Source::Connection(libc::NFT_CT_DIRECTION));
        self.if_equal(direction, [u8::from(is_reply)])
    }

    /// `ct state new`
    pub(in crate::linux) fn if_new_connection(self) -> Self {
        self.if_equal(operand::connection_state(), NEW_CONNECTION)
    }

    /// `ct status dnat`
    pub(in crate::linux) fn if_destination_was_translated(self) -> Self {
        self.if_not_equal(
            operand::connection_status().masked(TRANSLATED_DESTINATION),
            0,
        )
    }

    /// `socket transparent IS_TRANSPARENT`: such a socket would receive the packet.
    pub(in crate::linux) fn if_for_socket(self, is_transparent: bool) -> Self {
        self.if_equal(
            Operand::new(Source::SocketTransparency),
            [u8::from(is_transparent)],
        )
    }

    /// `ct state related`
    pub(in crate::linux) fn if_related(self) -> Self {
        self.if_equal(operand::connection_state(), RELATED_CONNECTION)
    }

    /// `tcp flags & mask == flags`
    pub(in crate::linux) fn if_tcp_flags(self, mask: u8, flags: u8) -> Self {
        self.if_equal(operand::protocol(), Protocol::TCP)
            .if_equal(operand::transport_header(13).masked([mask]), [flags])
    }

    /// `meta pkttype other`: a unicast frame for another interface than the one that has received it.
    pub fn if_for_other_host(self) -> Self {
        self.if_equal(operand::packet_type(), [libc::PACKET_OTHERHOST])
    }

    /// `icmp type kind` or `icmpv6 type kind`
    pub fn if_icmp(self, family: Family, kind: u8) -> Self {
        let protocol = match family {
            Family::V4 => libc::IPPROTO_ICMP,
            Family::V6 => libc::IPPROTO_ICMPV6,
        };
        self.if_equal(operand::protocol(), Protocol(protocol as u8))
            .if_equal(operand::transport_header(0), [kind])
    }

    /// `add @set { operand }`, for a set of [`Transaction::add_dynamic_set`](super::Transaction::add_dynamic_set).
    pub fn add_to<T: Value>(self, set: &Set<T>, operand: Operand<T>) -> Self {
        let loaded = self.load(operand);
        loaded.then(Expression::AddToSet(set.name.clone()))
    }

    /// `add @set { operand counter }`, for such a set.
    pub(in crate::linux) fn count_in<T: Value>(self, set: &Set<T>, operand: Operand<T>) -> Self {
        let loaded = self.load(operand);
        loaded.then(Expression::CountInSet(set.name.clone()))
    }

    /// `update @map { key : value }`, for a map with expiring entries. An existing entry is renewed, and keeps its value.
    pub(in crate::linux) fn update_in<K: Value, V: Value>(
        self,
        map: &Map<K, V>,
        key: Operand<K>,
        value: Operand<V>,
    ) -> Self {
        self.change_map(libc::NFT_DYNSET_OP_UPDATE, map, key, value)
    }

    /// `delete @map { key : value }`, for such a map. The kernel requires the value, and ignores it.
    pub(in crate::linux) fn delete_from<K: Value, V: Value>(
        self,
        map: &Map<K, V>,
        key: Operand<K>,
        value: Operand<V>,
    ) -> Self {
        self.change_map(NFT_DYNSET_OP_DELETE, map, key, value)
    }

    fn change_map<K: Value, V: Value>(
        self,
        operation: i32,
        map: &Map<K, V>,
        key: Operand<K>,
        mut value: Operand<V>,
    ) -> Self {
        // `nft` reads a register with less than 16 bytes correctly only at a multiple of 16.
        let start = K::LENGTH.next_multiple_of(16);
        for (_, register) in &mut value.loads {
            register.0 += start;
        }
        self.load(key).load(value).then(Expression::ChangeMap {
            map: map.name.clone(),
            operation,
            value: Register(start),
        })
    }

    /// `meta l4proto tcp reject with tcp reset`
    pub(in crate::linux) fn reset_tcp(self) -> Self {
        self.if_equal(operand::protocol(), Protocol::TCP)
            .then(Expression::Reject(libc::NFT_REJECT_TCP_RST))
    }

    /// `reject with icmpx admin-prohibited`, in a table of the family `inet`.
    pub(in crate::linux) fn prohibit(self) -> Self {
        self.then(Expression::Reject(libc::NFT_REJECT_ICMPX_UNREACH))
    }

    /// `reject with icmp port-unreachable`, in a table of the family `ip`.
    pub(in crate::linux) fn reject_port(self) -> Self {
        self.then(Expression::Reject(libc::NFT_REJECT_ICMP_UNREACH))
    }

    /// `counter`
    pub fn count(self) -> Self {
        self.then(Expression::Counter)
    }

    /// `limit rate RATE/second burst RATE packets meta nftrace set 1`
    pub(in crate::linux) fn trace(self, rate: u32) -> Self {
        let loaded = self.then(Expression::Limit(rate)).load(constant([1]));
        loaded.then(Expression::SetMeta(libc::NFT_META_NFTRACE))
    }

    /// `accept`
    pub fn accept(self) -> Self {
        self.then(Expression::Verdict(libc::NF_ACCEPT))
    }

    /// `drop`
    pub fn drop(self) -> Self {
        self.then(Expression::Verdict(libc::NF_DROP))
    }

    /// `xt target NFQUEUE`, as `queue to number bypass`: a process decides about the packet. Without one, it is accepted.
    pub(in crate::linux) fn queue(self, number: u16) -> Self {
        self.then(Expression::Queue(number))
    }

    /// `notrack`
    pub fn no_track(self) -> Self {
        self.then(Expression::NoTrack)
    }

    /// `snat to address`
    pub fn snat<A: Address>(self, address: Operand<A>) -> Self {
        self.nat(libc::NFT_NAT_SNAT, A::FAMILY, address, None)
    }

    /// `masquerade`
    pub(in crate::linux) fn masquerade(self) -> Self {
        self.then(Expression::Masquerade)
    }

    /// `dnat to address`
    pub fn dnat<A: Address>(self, address: Operand<A>) -> Self {
        self.nat(libc::NFT_NAT_DNAT, A::FAMILY, address, None)
    }

    /// `dnat to address:port`
    pub fn dnat_with_port<A: Address>(self, target: Operand<(A, u16)>) -> Self {
        let port = Register(padded_length::<A>());
        self.nat(libc::NFT_NAT_DNAT, A::FAMILY, target, Some(port))
    }

    /// `tproxy to address:port`: a transparent socket receives the unchanged packet. The rule ends if there is none.
    pub(in crate::linux) fn transparent_proxy<A: Address>(mut self, address: A, port: u16) -> Self {
        self.require(Header::Ip(A::FAMILY));
        let loaded = self.load(constant(address).and(constant(port)));
        loaded.then(Expression::TransparentProxy {
            family: A::FAMILY,
            port: Register(padded_length::<A>()),
        })
    }

    /// `ether daddr set mac`
    pub fn set_destination_mac(mut self, mac: Operand<Mac>) -> Self {
        self.require(Header::Ethernet);
        self.load(mac)
            .store::<Mac>(libc::NFT_PAYLOAD_LL_HEADER, 0, Register::FIRST, None)
    }

    /// `ether saddr set mac`
    pub fn set_source_mac(mut self, mac: Mac) -> Self {
        self.require(Header::Ethernet);
        self.load(constant(mac))
            .store::<Mac>(libc::NFT_PAYLOAD_LL_HEADER, 6, Register::FIRST, None)
    }

    /// `meta mark set mark`
    pub fn set_mark(self, mark: u32) -> Self {
        self.set_mark_to(constant(mark))
    }

    /// `meta mark set operand`
    pub(in crate::linux) fn set_mark_to(self, mark: Operand<u32>) -> Self {
        let loaded = self.load(mark);
        loaded.then(Expression::SetMeta(libc::NFT_META_MARK))
    }

    /// `ct label set labels`
    pub(in crate::linux) fn add_connection_labels(self, labels: [u8; 16]) -> Self {
        let loaded = self.load(constant(labels));
        loaded.then(Expression::SetConnection(libc::NFT_CT_LABELS))
    }

    /// `meta priority set priority`
    pub(in crate::linux) fn set_priority(self, priority: u32) -> Self {
        let loaded = self.load(constant(priority));
        loaded.then(Expression::SetMeta(libc::NFT_META_PRIORITY))
    }

    /// `meta priority set key map { … }`
    pub(in crate::linux) fn set_priority_by<K: Value>(
        self,
        key: Operand<K>,
        priorities: impl Iterator<Item = (K, u32)>,
    ) -> Self {
        let map = InlineMap::of_priorities(priorities);
        let loaded = self.load(key).then(Expression::LookupInline(map));
        loaded.then(Expression::SetMeta(libc::NFT_META_PRIORITY))
    }

    /// `goto chain`
    pub(in crate::linux) fn go_to(self, chain: Chain) -> Self {
        self.then(Expression::GoTo(chain))
    }

    /// `key vmap { … : goto chain }`
    pub(in crate::linux) fn go_to_by<K: Value>(
        self,
        key: Operand<K>,
        chains: impl Iterator<Item = (K, Chain)>,
    ) -> Self {
        let map = InlineMap::of_chains(chains);
        self.load(key).then(Expression::LookupInline(map))
    }

    /// `ct mark set mark`
    pub fn set_connection_mark(self, mark: Operand<u32>) -> Self {
        let loaded = self.load(mark);
        loaded.then(Expression::SetConnection(libc::NFT_CT_MARK))
    }

    /// `ct original zone set zone`, before connection tracking.
    pub(in crate::linux) fn set_original_zone(self, zone: Operand<u16>) -> Self {
        self.load(zone).then(Expression::SetOriginalZone)
    }

    /// `ether type set ethertype`
    pub fn set_ethertype(mut self, ethertype: u16) -> Self {
        self.require(Header::Ethernet);
        self.load(constant(ethertype)).store::<u16>(
            libc::NFT_PAYLOAD_LL_HEADER,
            12,
            Register::FIRST,
            None,
        )
    }

    /// Exchanges the source and the destination address. No checksum changes, because both are in the same sums.
    ///
    /// `nft` lists it as `ip saddr set ip daddr ip daddr set ip saddr`, but both values are read first.
    pub fn swap_addresses<A: Address>(self) -> Self {
        let (header, at) = (
            libc::NFT_PAYLOAD_NETWORK_HEADER,
            operand::source_offset(A::FAMILY),
        );
        // `nft` reads a register with less than 16 bytes correctly only at a multiple of 16.
        let second = Register(16);
        let mut source = operand::source::<A>();
        source.loads[0].1 = second;
        self.load(operand::destination::<A>())
            .load(source)
            .store::<A>(header, at, Register::FIRST, None)
            .store::<A>(header, at + A::LENGTH as u32, second, None)
    }

    /// `ip daddr set address` or `ip6 daddr set address`
    pub fn set_destination<A: Address>(self, address: Operand<A>) -> Self {
        self.set_address(
            operand::source_offset(A::FAMILY) + A::LENGTH as u32,
            address,
        )
    }

    /// `ip saddr set address` or `ip6 saddr set address`
    pub(in crate::linux) fn set_source<A: Address>(self, address: Operand<A>) -> Self {
        self.set_address(operand::source_offset(A::FAMILY), address)
    }

    fn set_address<A: Address>(mut self, offset: u32, address: Operand<A>) -> Self {
        self.require(Header::Ip(A::FAMILY));
        self.load(address).then(Expression::SetPayload {
            field: Field {
                header: libc::NFT_PAYLOAD_NETWORK_HEADER,
                offset,
                length: A::LENGTH,
            },
            from: Register::FIRST,
            checksum: (A::FAMILY == Family::V4).then_some(10),
            is_in_pseudo_header: true,
        })
    }

    /// `ip ttl set hops` or `ip6 hoplimit set hops`
    pub(in crate::linux) fn set_time_to_live(mut self, family: Family, hops: u8) -> Self {
        self.require(Header::Ip(family));
        self.load(constant([hops])).store::<[u8; 1]>(
            libc::NFT_PAYLOAD_NETWORK_HEADER,
            operand::time_to_live_offset(family),
            Register::FIRST,
            (family == Family::V4).then_some(10),
        )
    }

    /// `udp sport set port` or `tcp sport set port`. The rule must also check the protocol.
    pub fn set_source_port(self, protocol: Protocol, port: u16) -> Self {
        self.set_port(protocol, 0, constant(port))
    }

    /// `udp dport set port` or `tcp dport set port`. The rule must also check the protocol.
    pub fn set_destination_port(self, protocol: Protocol, port: u16) -> Self {
        self.set_port(protocol, 2, constant(port))
    }

    /// `udp sport set operand`. The rule must also check the protocol.
    pub(in crate::linux) fn set_udp_source_port(self, port: Operand<u16>) -> Self {
        self.set_port(Protocol::UDP, 0, port)
    }

    /// `udp dport set operand`. The rule must also check the protocol.
    pub(in crate::linux) fn set_udp_destination_port(self, port: Operand<u16>) -> Self {
        self.set_port(Protocol::UDP, 2, port)
    }

    /// `@th,offset set value`, with a correction of the checksum of ICMP. The rule must also check the protocol.
    pub(in crate::linux) fn set_icmp_bytes<T: Value>(self, offset: u32, value: Operand<T>) -> Self {
        let header = libc::NFT_PAYLOAD_TRANSPORT_HEADER;
        self.load(value)
            .store::<T>(header, offset, Register::FIRST, Some(2))
    }

    /// `@th,offset set word`, without a correction of any checksum.
    pub(in crate::linux) fn overwrite_transport_word(
        self,
        offset: u32,
        word: Operand<u16>,
    ) -> Self {
        let header = libc::NFT_PAYLOAD_TRANSPORT_HEADER;
        self.load(word)
            .store::<u16>(header, offset, Register::FIRST, None)
    }

    /// `meta pkttype set host`: the host accepts a frame that arrived with another destination MAC address.
    pub fn set_packet_type_host(self) -> Self {
        let host = self.load(constant([libc::PACKET_HOST]));
        host.then(Expression::SetMeta(libc::NFT_META_PKTTYPE))
    }

    /// `dup to gateway device interface`, in a table of the address's family. The interface is given by its index.
    pub fn duplicate<A: Address>(self, gateway: Operand<A>, interface: u32) -> Self {
        let loaded = self.load(gateway.and(constant(interface)));
        loaded.then(Expression::Duplicate {
            interface: Some(Register(padded_length::<A>())),
        })
    }

    /// `dup to ip daddr`: sends a copy as if this host had created the packet.
    pub fn duplicate_to_destination<A: Address>(self) -> Self {
        let loaded = self.load(operand::destination::<A>());
        loaded.then(Expression::Duplicate { interface: None })
    }

    /// Returns whether it writes to the headers of a packet. NAT does not count.
    pub(super) fn changes_headers(&self) -> bool {
        let mut expressions = self.expressions.iter();
        expressions.any(|expression| matches!(expression, Expression::SetPayload { .. }))
    }

    /// Returns the maps that must be created with it.
    pub(super) fn inline_maps(&mut self) -> impl Iterator<Item = &mut InlineMap> {
        self.expressions.iter_mut().filter_map(|expression| {
            let Expression::LookupInline(map) = expression else {
                return None;
            };
            Some(map)
        })
    }

    /// Returns the list of expressions for a table of this family; `None` if the rule needs the other address family.
    pub(super) fn encode(mut self, table: TableFamily) -> Option<Attributes> {
        for (header, index) in self.headers.into_iter().rev() {
            let check = header.check(table)?;
            self.expressions.splice(index..index, check);
        }
        Some(Attributes::list(
            self.expressions.iter().map(Expression::encode),
        ))
    }

    fn if_local(self, address: u32) -> Self {
        let kind = Operand::new(Source::AddressType(address));
        self.if_equal(kind, u32::from(libc::RTN_LOCAL))
    }

    fn nat<T>(mut self, kind: i32, family: Family, to: Operand<T>, port: Option<Register>) -> Self {
        self.require(Header::Ip(family));
        self.load(to).then(Expression::Nat { kind, family, port })
    }

    fn set_port(self, protocol: Protocol, offset: u32, port: Operand<u16>) -> Self {
        let header = libc::NFT_PAYLOAD_TRANSPORT_HEADER;
        let checksum = if protocol == Protocol::TCP { 16 } else { 6 };
        self.load(port)
            .store::<u16>(header, offset, Register::FIRST, Some(checksum))
    }

    fn store<T: Value>(
        self,
        header: i32,
        offset: u32,
        from: Register,
        checksum: Option<u32>,
    ) -> Self {
        let field = Field {
            header,
            offset,
            length: T::LENGTH,
        };
        self.then(Expression::SetPayload {
            field,
            from,
            is_in_pseudo_header: false,
            checksum,
        })
    }

    fn load<T>(mut self, operand: Operand<T>) -> Self {
        for header in operand.headers {
            self.require(header);
        }
        for (source, register) in operand.loads {
            self.expressions.push(Expression::Load(source, register));
        }
        self
    }

    fn require(&mut self, header: Header) {
        if self.headers.iter().all(|(known, _)| *known != header) {
            self.headers.push((header, self.expressions.len()));
        }
    }

    fn then(mut self, expression: Expression) -> Self {
        self.expressions.push(expression);
        self
    }
}
