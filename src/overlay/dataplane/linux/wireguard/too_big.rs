//! Path MTU discovery through a [relay](super::paths).
//!
//! The kernel fragments a copy only if the original has arrived in fragments that fit, so the sender must learn the MTU. `dup` sets
//! "don't fragment", and recent kernels let no rule clear it.

use crate::{
    core::model::Family,
    linux::nft::{
        Address, Map, Protocol, Rule,
        operand::{constant, transport_header},
    },
};

/// The type and the code of the ICMP error about a large packet, its type in ICMPv6, and the position of its checksum.
const ICMP_UNREACHABLE: u8 = 3;
const ICMP_FRAGMENTATION_NEEDED: u8 = 4;
const ICMPV6_TOO_BIG: u8 = 2;
const ICMP_CHECKSUM: u32 = 2;
/// Positions of 16-bit words in that error for IPv4: an unused one, and the checksum of the quoted header.
const ICMP_UNUSED: u32 = 4;
const QUOTED_CHECKSUM: u32 = 18;

/// Turns the ICMP error that this host sends to itself about a large copy into one about the original. The keys of the maps are the
/// sources of relayed pairs.
pub(super) fn return_to_sender<A: Address + Copy>(
    gossip: u16,
    peers: &Map<(A, u16), A>,
    peer_ports: &Map<(A, u16), u16>,
    locals: &Map<(A, u16), A>,
) -> Rule {
    let (errors, quoted) = match A::FAMILY {
        Family::V4 => {
            let unreachable = Rule::new().if_icmp(Family::V4, ICMP_UNREACHABLE);
            (
                unreachable.if_equal(transport_header(1), [ICMP_FRAGMENTATION_NEEDED]),
                QuotedOffsets::V4,
            )
        }
        Family::V6 => (
            Rule::new().if_icmp(Family::V6, ICMPV6_TOO_BIG),
            QuotedOffsets::V6,
        ),
    };
    let address = transport_header::<A>;
    let port = transport_header::<u16>;
    let from = || address(quoted.source).and(port(quoted.source_port));
    let to = || address(quoted.destination).and(port(quoted.destination_port));
    let mut rule = errors
        .if_equal(transport_header(quoted.protocol), Protocol::UDP)
        .if_equal(port(quoted.source_port), gossip)
        .set_icmp_bytes(quoted.source_port, to().map(peer_ports));
    if A::FAMILY == Family::V4 {
        rule = move_quoted_checksum(rule);
    }
    rule = rule
        .set_icmp_bytes(quoted.source, to().map(peers))
        .set_icmp_bytes(quoted.destination, from().map(locals));
    if A::FAMILY == Family::V4 {
        rule = restore_quoted_checksum(rule);
    }
    rule.set_icmp_bytes(quoted.destination_port, constant(gossip))
        .set_source(address(quoted.destination))
        .set_destination(address(quoted.source))
}

/// The positions of the fields of the UDP packet that an ICMP error quotes, from the start of the ICMP header.
struct QuotedOffsets {
    protocol: u32,
    source: u32,
    destination: u32,
    source_port: u32,
    destination_port: u32,
}

impl QuotedOffsets {
    const V4: Self = Self {
        protocol: 17,
        source: 20,
        destination: 24,
        source_port: 28,
        destination_port: 30,
    };
    const V6: Self = Self {
        protocol: 14,
        source: 16,
        destination: 32,
        source_port: 48,
        destination_port: 50,
    };
}

/// Moves the checksum of a quoted IPv4 header to the position of ICMP's, the only one that recent kernels correct. A NAT may drop
/// the error if the quoted checksum is wrong. A valid header has a constant sum, so the checksum of ICMP stays valid.
fn move_quoted_checksum(errors: Rule) -> Rule {
    errors
        .overwrite_transport_word(ICMP_UNUSED, transport_header(ICMP_CHECKSUM))
        .overwrite_transport_word(ICMP_CHECKSUM, transport_header(QUOTED_CHECKSUM))
}

/// Reverses [`move_quoted_checksum`].
fn restore_quoted_checksum(errors: Rule) -> Rule {
    errors
        .overwrite_transport_word(QUOTED_CHECKSUM, transport_header(ICMP_CHECKSUM))
        .overwrite_transport_word(ICMP_CHECKSUM, transport_header(ICMP_UNUSED))
        .overwrite_transport_word(ICMP_UNUSED, constant(0))
}
