//! The instructions of the kernel's rule interpreter, and their encoding. The constants have the names of `nf_tables.h`.

use std::ops::Range;

use nix::libc;

use super::{
    Chain, TableFamily,
    inline_map::{INLINE_NAME, InlineMap},
    netlink::Attributes,
    value::REGISTER_SIZE,
};
use crate::core::model::Family;

const NFTA_BITWISE_SREG: u16 = 1;
const NFTA_BITWISE_DREG: u16 = 2;
const NFTA_BITWISE_LEN: u16 = 3;
const NFTA_BITWISE_MASK: u16 = 4;
const NFTA_BITWISE_XOR: u16 = 5;
const NFTA_CMP_SREG: u16 = 1;
const NFTA_CMP_OP: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_CT_DIRECTION: u16 = 3;
const NFTA_CT_SREG: u16 = 4;
const NFT_CT_ZONE: u32 = 17;
pub(super) const NFT_CT_SRC_IP: i32 = 19;
pub(super) const NFT_CT_SRC_IP6: i32 = 21;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_DUP_SREG_ADDR: u16 = 1;
const NFTA_DUP_SREG_DEV: u16 = 2;
const NFTA_DYNSET_SET_NAME: u16 = 1;
const NFTA_DYNSET_OP: u16 = 3;
const NFTA_DYNSET_SREG_KEY: u16 = 4;
const NFTA_DYNSET_SREG_DATA: u16 = 5;
const NFTA_DYNSET_EXPR: u16 = 7;
pub(super) const NFT_DYNSET_OP_DELETE: i32 = 2;
const NFTA_EXPR_NAME: u16 = 1;
pub(super) const NFTA_EXPR_DATA: u16 = 2;
const NFTA_FIB_DREG: u16 = 1;
const NFTA_FIB_RESULT: u16 = 2;
const NFTA_FIB_FLAGS: u16 = 3;
pub(super) const NFTA_FIB_F_SADDR: u32 = 1;
pub(super) const NFTA_FIB_F_DADDR: u32 = 2;
pub(super) const NFTA_FIB_F_IIF: u32 = 8;
const NFT_FIB_RESULT_OIF: u32 = 1;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
const NFTA_HASH_SREG: u16 = 1;
const NFTA_HASH_DREG: u16 = 2;
const NFTA_HASH_LEN: u16 = 3;
const NFTA_HASH_MODULUS: u16 = 4;
const NFTA_HASH_SEED: u16 = 5;
const NFTA_HASH_OFFSET: u16 = 6;
const NFTA_IMMEDIATE_DREG: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_LIMIT_RATE: u16 = 1;
const NFTA_LIMIT_UNIT: u16 = 2;
const NFTA_LIMIT_BURST: u16 = 3;
const NFTA_LOOKUP_SET: u16 = 1;
const NFTA_LOOKUP_SREG: u16 = 2;
const NFTA_LOOKUP_DREG: u16 = 3;
const NFTA_LOOKUP_SET_ID: u16 = 4;
const NFTA_LOOKUP_FLAGS: u16 = 5;
const NFT_LOOKUP_F_INV: u32 = 1;
const NFTA_MASQ_FLAGS: u16 = 1;
const NF_NAT_RANGE_PROTO_RANDOM_FULLY: u32 = 1 << 4;
const NFTA_META_DREG: u16 = 1;
const NFTA_META_KEY: u16 = 2;
const NFTA_META_SREG: u16 = 3;
pub(super) const NFT_META_IIFKIND: i32 = 26;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
const NFTA_NG_DREG: u16 = 1;
const NFTA_NG_MODULUS: u16 = 2;
const NFTA_NG_TYPE: u16 = 3;
const NFTA_NG_OFFSET: u16 = 4;
const NFTA_PAYLOAD_DREG: u16 = 1;
const NFTA_PAYLOAD_BASE: u16 = 2;
const NFTA_PAYLOAD_OFFSET: u16 = 3;
const NFTA_PAYLOAD_LEN: u16 = 4;
const NFTA_PAYLOAD_SREG: u16 = 5;
const NFTA_PAYLOAD_CSUM_TYPE: u16 = 6;
const NFTA_PAYLOAD_CSUM_OFFSET: u16 = 7;
const NFTA_PAYLOAD_CSUM_FLAGS: u16 = 8;
const NFT_PAYLOAD_L4CSUM_PSEUDOHDR: u32 = 1;
const NFT_PAYLOAD_CSUM_INET: u32 = 1;
const NFTA_REJECT_TYPE: u16 = 1;
const NFTA_REJECT_ICMP_CODE: u16 = 2;
const NFTA_SOCKET_KEY: u16 = 1;
const NFTA_SOCKET_DREG: u16 = 2;
const NFT_SOCKET_TRANSPARENT: u32 = 0;
const NFTA_TARGET_NAME: u16 = 1;
const NFTA_TARGET_REV: u16 = 2;
const NFTA_TARGET_INFO: u16 = 3;
const NFTA_TPROXY_FAMILY: u16 = 1;
const NFTA_TPROXY_REG_ADDR: u16 = 2;
const NFTA_TPROXY_REG_PORT: u16 = 3;
const NFTA_VERDICT_CHAIN: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;

/// A position in the registers, in bytes from the first one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Register(pub(super) usize);

impl Register {
    /// The register in which the operand of each condition and action begins.
    pub(super) const FIRST: Self = Self(0);

    fn number(self) -> u32 {
        libc::NFT_REG32_00 as u32 + (self.0 / REGISTER_SIZE) as u32
    }
}

/// Bytes of a header, which is one of `NFT_PAYLOAD_*`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    pub(super) header: i32,
    pub(super) offset: u32,
    pub(super) length: usize,
}

/// The source of a value that is loaded into a register.
#[derive(Clone, Debug)]
pub(super) enum Source {
    Constant(Vec<u8>),
    /// One of `NFT_META_*`.
    Meta(i32),
    Payload(Field),
    /// One of `NFT_CT_*`.
    Connection(i32),
    /// The same for one direction of the connection.
    Tuple {
        key: i32,
        is_reply: bool,
    },
    /// The route type, one of `RTN_*`, of the address that one of `NFTA_FIB_F_*` selects.
    AddressType(u32),
    /// The index of the input interface if the route to the address that one of `NFTA_FIB_F_*` selects uses it, otherwise zero.
    RouteInterface(u32),
    /// Whether the socket that would receive the packet is transparent. The rule ends if there is no such socket.
    SocketTransparency,
    /// A random number in a range.
    Random(Range<u32>),
    /// A number in a range that depends only on this many bytes in the register.
    Hash(Range<u32>, usize),
    /// These bits of the value in the register.
    Mask(Vec<u8>),
    /// The entry of a map for the key that the register contains. The rule ends if there is none.
    Map(String),
}

/// An instruction. A condition ends the rule unless it is true.
#[derive(Clone, Debug)]
pub(super) enum Expression {
    Load(Source, Register),
    Compare {
        value: Vec<u8>,
        is_negated: bool,
    },
    Lookup {
        set: String,
        is_negated: bool,
    },
    /// Replaces the key in the register by its value, or applies its verdict. The rule ends if there is none.
    LookupInline(InlineMap),
    /// Adds the key in the register to a set.
    AddToSet(String),
    /// The same with a counter for each key.
    CountInSet(String),
    /// Applies one of `NFT_DYNSET_OP_*` to the entry for the key in the first register.
    ChangeMap {
        map: String,
        operation: i32,
        value: Register,
    },
    /// One of `NFT_REJECT_*`. An ICMP error has the code 3: "administratively prohibited" for `ICMPX`, else "port unreachable".
    Reject(i32),
    Counter,
    /// True for this many packets per second.
    Limit(u32),
    /// `NF_ACCEPT` or `NF_DROP`.
    Verdict(i32),
    GoTo(Chain),
    /// The target of iptables, which more kernels have than the expression `queue`.
    Queue(u16),
    NoTrack,
    /// Writes one of `NFT_META_*`.
    SetMeta(i32),
    /// Writes one of `NFT_CT_*`.
    SetConnection(i32),
    /// Writes the zone in which the kernel looks for a connection that this packet has opened.
    SetOriginalZone,
    Masquerade,
    /// The same with a random port for each connection.
    MasqueradeRandomly,
    /// Writes bytes of a header, and corrects the checksum at an offset in it.
    SetPayload {
        field: Field,
        from: Register,
        checksum: Option<u32>,
        /// Whether the bytes are also part of the checksum of TCP and UDP.
        is_in_pseudo_header: bool,
    },
    /// `kind` is `NFT_NAT_SNAT` or `NFT_NAT_DNAT`.
    Nat {
        kind: i32,
        family: Family,
        port: Option<Register>,
    },
    Duplicate {
        interface: Option<Register>,
    },
    /// The address is in the first register.
    TransparentProxy {
        family: Family,
        port: Register,
    },
}

/// A header that an expression reads or writes, and that not every packet has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Header {
    Ethernet,
    Ip(Family),
}

impl Header {
    /// Returns the condition that a packet has this header. Empty if all packets of the table have it, `None` if none has.
    pub(super) fn check(self, table: TableFamily) -> Option<Vec<Expression>> {
        let (key, value) = match (self, table) {
            (Self::Ethernet, TableFamily::Bridge)
            | (Self::Ip(Family::V4), TableFamily::Ip)
            | (Self::Ip(Family::V6), TableFamily::Ip6) => return Some(Vec::new()),
            (Self::Ip(_), TableFamily::Ip | TableFamily::Ip6) => return None,
            (Self::Ethernet, _) => (
                libc::NFT_META_IIFTYPE,
                libc::ARPHRD_ETHER.to_ne_bytes().to_vec(),
            ),
            (Self::Ip(family), TableFamily::Inet) => {
                (libc::NFT_META_NFPROTO, vec![family_number(family)])
            }
            (Self::Ip(family), TableFamily::Bridge | TableFamily::Netdev) => {
                let ether_type = match family {
                    Family::V4 => libc::ETH_P_IP as u16,
                    Family::V6 => libc::ETH_P_IPV6 as u16,
                };
                (libc::NFT_META_PROTOCOL, ether_type.to_be_bytes().to_vec())
            }
        };
        let is_negated = false;
        Some(vec![
            Expression::Load(Source::Meta(key), Register::FIRST),
            Expression::Compare { value, is_negated },
        ])
    }
}

impl Expression {
    pub(super) fn encode(&self) -> Attributes {
        let first = Register::FIRST.number();
        let data = Attributes::default();
        let (name, data) = match self {
            Self::Load(source, register) => source.encode(register.number()),
            Self::Compare { value, is_negated } => {
                let operator = match is_negated {
                    true => libc::NFT_CMP_NEQ,
                    false => libc::NFT_CMP_EQ,
                };
                let data = data
                    .number(NFTA_CMP_SREG, first)
                    .number(NFTA_CMP_OP, operator as u32)
                    .value(NFTA_CMP_DATA, value);
                ("cmp", data)
            }
            Self::Lookup { set, is_negated } => {
                let flags = if *is_negated { NFT_LOOKUP_F_INV } else { 0 };
                let data = data
                    .text(NFTA_LOOKUP_SET, set)
                    .number(NFTA_LOOKUP_SREG, first)
                    .number(NFTA_LOOKUP_FLAGS, flags);
                ("lookup", data)
            }
            Self::LookupInline(map) => {
                let result = map.data.map_or(libc::NFT_REG_VERDICT as u32, |_| first);
                let data = data
                    .text(NFTA_LOOKUP_SET, INLINE_NAME)
                    .number(NFTA_LOOKUP_SET_ID, map.id)
                    .number(NFTA_LOOKUP_SREG, first);
                ("lookup", data.number(NFTA_LOOKUP_DREG, result))
            }
            Self::AddToSet(set) | Self::CountInSet(set) => {
                let mut data = data
                    .text(NFTA_DYNSET_SET_NAME, set)
                    .number(NFTA_DYNSET_OP, libc::NFT_DYNSET_OP_ADD as u32)
                    .number(NFTA_DYNSET_SREG_KEY, first);
                if matches!(self, Self::CountInSet(_)) {
                    data = data.nested(NFTA_DYNSET_EXPR, &Self::Counter.encode());
                }
                ("dynset", data)
            }
            Self::ChangeMap {
                map,
                operation,
                value,
            } => {
                let data = data
                    .text(NFTA_DYNSET_SET_NAME, map)
                    .number(NFTA_DYNSET_OP, *operation as u32)
                    .number(NFTA_DYNSET_SREG_KEY, first);
                ("dynset", data.number(NFTA_DYNSET_SREG_DATA, value.number()))
            }
            Self::Reject(kind) => {
                let code = libc::NFT_REJECT_ICMPX_ADMIN_PROHIBITED as u8;
                let data = data.number(NFTA_REJECT_TYPE, *kind as u32);
                ("reject", data.bytes(NFTA_REJECT_ICMP_CODE, &[code]))
            }
            Self::Counter => ("counter", data),
            Self::Limit(rate) => {
                let data = data
                    .bytes(NFTA_LIMIT_RATE, &u64::from(*rate).to_be_bytes())
                    .bytes(NFTA_LIMIT_UNIT, &1_u64.to_be_bytes());
                ("limit", data.number(NFTA_LIMIT_BURST, *rate))
            }
            Self::Verdict(code) => {
                let code = Attributes::default().number(NFTA_VERDICT_CODE, *code as u32);
                let verdict = Attributes::default().nested(NFTA_DATA_VERDICT, &code);
                let data = data
                    .number(NFTA_IMMEDIATE_DREG, libc::NFT_REG_VERDICT as u32)
                    .nested(NFTA_IMMEDIATE_DATA, &verdict);
                ("immediate", data)
            }
            Self::GoTo(chain) => {
                let data = data
                    .number(NFTA_IMMEDIATE_DREG, libc::NFT_REG_VERDICT as u32)
                    .nested(NFTA_IMMEDIATE_DATA, &encode_goto(chain));
                ("immediate", data)
            }
            Self::Queue(number) => {
                // `struct xt_NFQ_info_v2` with padding: the first queue, the number of queues, and `bypass`.
                let info = [*number, 1, 1, 0].map(u16::to_ne_bytes).concat();
                let data = data
                    .text(NFTA_TARGET_NAME, "NFQUEUE")
                    .number(NFTA_TARGET_REV, 2);
                ("target", data.bytes(NFTA_TARGET_INFO, &info))
            }
            Self::NoTrack => ("notrack", data),
            Self::SetMeta(key) => {
                let data = data.number(NFTA_META_KEY, *key as u32);
                ("meta", data.number(NFTA_META_SREG, first))
            }
            Self::SetConnection(key) => {
                let data = data.number(NFTA_CT_KEY, *key as u32);
                ("ct", data.number(NFTA_CT_SREG, first))
            }
            Self::SetOriginalZone => {
                let data = data
                    .number(NFTA_CT_KEY, NFT_CT_ZONE)
                    .bytes(NFTA_CT_DIRECTION, &[0]);
                ("ct", data.number(NFTA_CT_SREG, first))
            }
            Self::Masquerade => ("masq", data),
            Self::MasqueradeRandomly => {
                let flags = NF_NAT_RANGE_PROTO_RANDOM_FULLY;
                ("masq", data.number(NFTA_MASQ_FLAGS, flags))
            }
            Self::SetPayload {
                field,
                from,
                checksum,
                is_in_pseudo_header,
            } => {
                let mut data = field.encode().number(NFTA_PAYLOAD_SREG, from.number());
                if let Some(offset) = checksum {
                    data = data
                        .number(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET)
                        .number(NFTA_PAYLOAD_CSUM_OFFSET, *offset);
                }
                if *is_in_pseudo_header {
                    data = data.number(NFTA_PAYLOAD_CSUM_FLAGS, NFT_PAYLOAD_L4CSUM_PSEUDOHDR);
                }
                ("payload", data)
            }
            Self::Nat { kind, family, port } => {
                let data = data
                    .number(NFTA_NAT_TYPE, *kind as u32)
                    .number(NFTA_NAT_FAMILY, family_number(*family).into())
                    .number(NFTA_NAT_REG_ADDR_MIN, first);
                match port {
                    Some(port) => ("nat", data.number(NFTA_NAT_REG_PROTO_MIN, port.number())),
                    None => ("nat", data),
                }
            }
            Self::TransparentProxy { family, port } => {
                let data = data
                    .number(NFTA_TPROXY_FAMILY, family_number(*family).into())
                    .number(NFTA_TPROXY_REG_ADDR, first);
                ("tproxy", data.number(NFTA_TPROXY_REG_PORT, port.number()))
            }
            Self::Duplicate { interface } => {
                let data = data.number(NFTA_DUP_SREG_ADDR, first);
                match interface {
                    Some(index) => ("dup", data.number(NFTA_DUP_SREG_DEV, index.number())),
                    None => ("dup", data),
                }
            }
        };
        Attributes::default()
            .text(NFTA_EXPR_NAME, name)
            .nested(NFTA_EXPR_DATA, &data)
    }
}

impl Source {
    /// Returns the name and the attributes of the expression that loads a register.
    fn encode(&self, register: u32) -> (&'static str, Attributes) {
        let data = Attributes::default();
        match self {
            Self::Constant(value) => {
                let data = data.number(NFTA_IMMEDIATE_DREG, register);
                ("immediate", data.value(NFTA_IMMEDIATE_DATA, value))
            }
            Self::Meta(key) => {
                let data = data.number(NFTA_META_DREG, register);
                ("meta", data.number(NFTA_META_KEY, *key as u32))
            }
            Self::Payload(field) => (
                "payload",
                field.encode().number(NFTA_PAYLOAD_DREG, register),
            ),
            Self::Connection(key) => {
                let data = data.number(NFTA_CT_DREG, register);
                ("ct", data.number(NFTA_CT_KEY, *key as u32))
            }
            Self::Tuple { key, is_reply } => {
                let data = data
                    .number(NFTA_CT_DREG, register)
                    .number(NFTA_CT_KEY, *key as u32);
                ("ct", data.bytes(NFTA_CT_DIRECTION, &[u8::from(*is_reply)]))
            }
            Self::AddressType(address) => {
                let data = data
                    .number(NFTA_FIB_DREG, register)
                    .number(NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE)
                    .number(NFTA_FIB_FLAGS, *address);
                ("fib", data)
            }
            Self::RouteInterface(address) => {
                let data = data
                    .number(NFTA_FIB_DREG, register)
                    .number(NFTA_FIB_RESULT, NFT_FIB_RESULT_OIF)
                    .number(NFTA_FIB_FLAGS, address | NFTA_FIB_F_IIF);
                ("fib", data)
            }
            Self::Random(range) => {
                let data = data
                    .number(NFTA_NG_DREG, register)
                    .number(NFTA_NG_MODULUS, range.end - range.start)
                    .number(NFTA_NG_OFFSET, range.start)
                    .number(NFTA_NG_TYPE, libc::NFT_NG_RANDOM as u32);
                ("numgen", data)
            }
            Self::Hash(range, length) => {
                // Without a seed, each rule has a random one.
                let data = data
                    .number(NFTA_HASH_SREG, register)
                    .number(NFTA_HASH_DREG, register)
                    .number(NFTA_HASH_LEN, *length as u32)
                    .number(NFTA_HASH_MODULUS, range.end - range.start)
                    .number(NFTA_HASH_SEED, 0)
                    .number(NFTA_HASH_OFFSET, range.start);
                ("hash", data)
            }
            Self::SocketTransparency => {
                let data = data.number(NFTA_SOCKET_KEY, NFT_SOCKET_TRANSPARENT);
                ("socket", data.number(NFTA_SOCKET_DREG, register))
            }
            Self::Mask(mask) => {
                let data = data
                    .number(NFTA_BITWISE_SREG, register)
                    .number(NFTA_BITWISE_DREG, register)
                    .number(NFTA_BITWISE_LEN, mask.len() as u32)
                    .value(NFTA_BITWISE_MASK, mask)
                    .value(NFTA_BITWISE_XOR, &vec![0; mask.len()]);
                ("bitwise", data)
            }
            Self::Map(name) => {
                let data = data
                    .text(NFTA_LOOKUP_SET, name)
                    .number(NFTA_LOOKUP_SREG, register)
                    .number(NFTA_LOOKUP_DREG, register);
                ("lookup", data)
            }
        }
    }
}

impl Field {
    fn encode(self) -> Attributes {
        Attributes::default()
            .number(NFTA_PAYLOAD_BASE, self.header as u32)
            .number(NFTA_PAYLOAD_OFFSET, self.offset)
            .number(NFTA_PAYLOAD_LEN, self.length as u32)
    }
}

fn family_number(family: Family) -> u8 {
    match family {
        Family::V4 => TableFamily::Ip.number(),
        Family::V6 => TableFamily::Ip6.number(),
    }
}

/// Returns the verdict `goto chain`.
pub(super) fn encode_goto(chain: &Chain) -> Attributes {
    let goto = Attributes::default()
        .number(NFTA_VERDICT_CODE, libc::NFT_GOTO.cast_unsigned())
        .text(NFTA_VERDICT_CHAIN, chain.name());
    Attributes::default().nested(NFTA_DATA_VERDICT, &goto)
}
