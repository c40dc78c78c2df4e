//! The instructions of the kernel's rule interpreter, and their encoding. The constants have the names of `nf_tables.h`.

use nix::libc;

use super::{TableFamily, netlink::Attributes, value::REGISTER_SIZE};
use crate::core::model::Family;

const NFTA_CMP_SREG: u16 = 1;
const NFTA_CMP_OP: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_DUP_SREG_ADDR: u16 = 1;
const NFTA_DUP_SREG_DEV: u16 = 2;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_FIB_DREG: u16 = 1;
const NFTA_FIB_RESULT: u16 = 2;
const NFTA_FIB_FLAGS: u16 = 3;
const NFTA_FIB_F_DADDR: u32 = 2;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
const NFTA_IMMEDIATE_DREG: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_LOOKUP_SET: u16 = 1;
const NFTA_LOOKUP_SREG: u16 = 2;
const NFTA_LOOKUP_DREG: u16 = 3;
const NFTA_LOOKUP_FLAGS: u16 = 5;
const NFT_LOOKUP_F_INV: u32 = 1;
const NFTA_META_DREG: u16 = 1;
const NFTA_META_KEY: u16 = 2;
const NFTA_META_SREG: u16 = 3;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
const NFTA_NG_DREG: u16 = 1;
const NFTA_NG_MODULUS: u16 = 2;
const NFTA_NG_TYPE: u16 = 3;
const NFTA_PAYLOAD_DREG: u16 = 1;
const NFTA_PAYLOAD_BASE: u16 = 2;
const NFTA_PAYLOAD_OFFSET: u16 = 3;
const NFTA_PAYLOAD_LEN: u16 = 4;
const NFTA_PAYLOAD_SREG: u16 = 5;
const NFTA_PAYLOAD_CSUM_TYPE: u16 = 6;
const NFTA_PAYLOAD_CSUM_OFFSET: u16 = 7;
const NFT_PAYLOAD_CSUM_INET: u32 = 1;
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
    /// The route type of the destination address, one of `RTN_*`.
    DestinationType,
    /// A random number below this one.
    Random(u32),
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
    Counter,
    /// `NF_ACCEPT` or `NF_DROP`.
    Verdict(i32),
    NoTrack,
    /// Writes one of `NFT_META_*`.
    SetMeta(i32),
    /// Writes bytes of a header, and corrects the checksum at an offset in it.
    SetPayload {
        field: Field,
        from: Register,
        checksum: Option<u32>,
    },
    /// `kind` is `NFT_NAT_SNAT` or `NFT_NAT_DNAT`.
    Nat {
        kind: i32,
        family: Family,
        port: Option<Register>,
    },
    Duplicate {
        interface: Register,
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
            Self::Counter => ("counter", data),
            Self::Verdict(code) => {
                let code = Attributes::default().number(NFTA_VERDICT_CODE, *code as u32);
                let verdict = Attributes::default().nested(NFTA_DATA_VERDICT, &code);
                let data = data
                    .number(NFTA_IMMEDIATE_DREG, libc::NFT_REG_VERDICT as u32)
                    .nested(NFTA_IMMEDIATE_DATA, &verdict);
                ("immediate", data)
            }
            Self::NoTrack => ("notrack", data),
            Self::SetMeta(key) => {
                let data = data.number(NFTA_META_KEY, *key as u32);
                ("meta", data.number(NFTA_META_SREG, first))
            }
            Self::SetPayload {
                field,
                from,
                checksum,
            } => {
                let mut data = field.encode().number(NFTA_PAYLOAD_SREG, from.number());
                if let Some(offset) = checksum {
                    data = data
                        .number(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET)
                        .number(NFTA_PAYLOAD_CSUM_OFFSET, *offset);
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
            Self::Duplicate { interface } => {
                let data = data.number(NFTA_DUP_SREG_ADDR, first);
                ("dup", data.number(NFTA_DUP_SREG_DEV, interface.number()))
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
            Self::DestinationType => {
                let data = data
                    .number(NFTA_FIB_DREG, register)
                    .number(NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE)
                    .number(NFTA_FIB_FLAGS, NFTA_FIB_F_DADDR);
                ("fib", data)
            }
            Self::Random(modulus) => {
                let data = data
                    .number(NFTA_NG_DREG, register)
                    .number(NFTA_NG_MODULUS, *modulus)
                    .number(NFTA_NG_TYPE, libc::NFT_NG_RANDOM as u32);
                ("numgen", data)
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
