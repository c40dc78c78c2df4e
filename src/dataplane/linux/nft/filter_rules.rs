//! The nftables rules for VXLAN packets. The numbers are those of the kernel's `nf_tables.h`; all expressions use the same register.

use super::netlink::Attributes;
use crate::WIREGUARD_INTERFACE;
use crate::core::model::{Family, Vni};

const REGISTER: u32 = 1;
/// Keys of `meta`.
const INPUT_NAME: u32 = 6;
const OUTPUT_NAME: u32 = 7;
const FAMILY: u32 = 15;
const PROTOCOL: u32 = 16;
/// Headers for `payload`.
const NETWORK: u32 = 1;
const TRANSPORT: u32 = 2;
/// Operators of `cmp`.
const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;

/// The direction of a packet.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    In,
    Out,
}

/// Returns a rule that drops the packets of a tunnel if their source is not in the set.
pub(super) fn drop_other_sources(tunnel: (Vni, u16), family: Family, set: &str) -> Attributes {
    let (number, source) = match family {
        Family::V4 => (2, payload(NETWORK, 12, 4)),
        Family::V6 => (10, payload(NETWORK, 8, 16)),
    };
    let not_in = Attributes::default()
        .text(1, set)
        .number(2, REGISTER)
        .number(5, 1);
    drop_if(
        tunnel,
        [
            meta(FAMILY),
            compare(EQUAL, &[number]),
            source,
            expression("lookup", &not_in),
        ],
    )
}

/// Returns a rule that drops the packets of a tunnel on all interfaces except that of WireGuard.
pub(super) fn drop_plain_text(tunnel: (Vni, u16), direction: Direction) -> Attributes {
    let interface = match direction {
        Direction::In => INPUT_NAME,
        Direction::Out => OUTPUT_NAME,
    };
    let mut name = WIREGUARD_INTERFACE.as_bytes().to_vec();
    name.resize(nix::libc::IFNAMSIZ, 0);
    drop_if(tunnel, [meta(interface), compare(NOT_EQUAL, &name)])
}

fn drop_if((vni, port): (Vni, u16), condition: impl IntoIterator<Item = Attributes>) -> Attributes {
    const UDP: u8 = 17;
    const VERDICT: u32 = 0;
    const DROP: u32 = 0;
    let [_, high, middle, low] = vni.get().to_be_bytes();
    let of_tunnel = [
        meta(PROTOCOL),
        compare(EQUAL, &[UDP]),
        payload(TRANSPORT, 2, 2),
        compare(EQUAL, &port.to_be_bytes()),
        // The VNI is 12 bytes after the start of the UDP header (RFC 7348 §5).
        payload(TRANSPORT, 12, 3),
        compare(EQUAL, &[high, middle, low]),
    ];
    let code = Attributes::default().number(1, DROP);
    let verdict = Attributes::default().nested(2, &code);
    let drop = Attributes::default().number(1, VERDICT).nested(2, &verdict);
    let actions = [
        expression("counter", &Attributes::default()),
        expression("immediate", &drop),
    ];
    list(of_tunnel.into_iter().chain(condition).chain(actions))
}

fn meta(key: u32) -> Attributes {
    let into = Attributes::default().number(1, REGISTER);
    expression("meta", &into.number(2, key))
}

fn payload(header: u32, offset: u32, length: u32) -> Attributes {
    let from = Attributes::default().number(1, REGISTER).number(2, header);
    expression("payload", &from.number(3, offset).number(4, length))
}

fn compare(operator: u32, bytes: &[u8]) -> Attributes {
    let with = Attributes::default()
        .number(1, REGISTER)
        .number(2, operator);
    expression("cmp", &with.nested(3, &value(bytes)))
}

fn expression(name: &str, arguments: &Attributes) -> Attributes {
    Attributes::default().text(1, name).nested(2, arguments)
}

pub(super) fn list(elements: impl Iterator<Item = Attributes>) -> Attributes {
    elements.fold(Attributes::default(), |all, one| all.nested(1, &one))
}

pub(super) fn value(bytes: &[u8]) -> Attributes {
    Attributes::default().bytes(1, bytes)
}
