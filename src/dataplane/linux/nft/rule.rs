//! Rules: conditions and actions, each documented with its syntax in `nft`.

use nix::libc;

use super::{
    Address, Operand, Protocol, Set, TableFamily, Value,
    expression::{Expression, Field, Header, Register, Source},
    netlink::Attributes,
    operand::{self, constant},
    value::padded_length,
};
use crate::core::model::{Family, Mac};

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
        let local = u32::from(libc::RTN_LOCAL);
        self.if_equal(Operand::new(Source::DestinationType), local)
    }

    /// `counter`
    pub fn count(self) -> Self {
        self.then(Expression::Counter)
    }

    /// `accept`
    pub fn accept(self) -> Self {
        self.then(Expression::Verdict(libc::NF_ACCEPT))
    }

    /// `drop`
    pub fn drop(self) -> Self {
        self.then(Expression::Verdict(libc::NF_DROP))
    }

    /// `notrack`
    pub fn no_track(self) -> Self {
        self.then(Expression::NoTrack)
    }

    /// `snat to address`
    pub fn snat<A: Address>(self, address: Operand<A>) -> Self {
        self.nat(libc::NFT_NAT_SNAT, A::FAMILY, address, None)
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

    /// `ether daddr set mac`
    pub fn set_destination_mac(mut self, mac: Operand<Mac>) -> Self {
        self.require(Header::Ethernet);
        self.load(mac)
            .store::<Mac>(libc::NFT_PAYLOAD_LL_HEADER, 0, Register::FIRST, None)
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

    /// `udp sport set port` or `tcp sport set port`. The rule must also check the protocol.
    pub fn set_source_port(self, protocol: Protocol, port: u16) -> Self {
        self.set_port(protocol, 0, port)
    }

    /// `udp dport set port` or `tcp dport set port`. The rule must also check the protocol.
    pub fn set_destination_port(self, protocol: Protocol, port: u16) -> Self {
        self.set_port(protocol, 2, port)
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
            interface: Register(padded_length::<A>()),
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

    fn nat<T>(mut self, kind: i32, family: Family, to: Operand<T>, port: Option<Register>) -> Self {
        self.require(Header::Ip(family));
        self.load(to).then(Expression::Nat { kind, family, port })
    }

    fn set_port(self, protocol: Protocol, offset: u32, port: u16) -> Self {
        let header = libc::NFT_PAYLOAD_TRANSPORT_HEADER;
        let checksum = if protocol == Protocol::TCP { 16 } else { 6 };
        self.load(constant(port))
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
