//! The netlink messages of nftables: attributes, framing and responses. The constants have the names of the kernel's headers.

use std::{
    hash::{BuildHasher, RandomState},
    io,
};

use nix::libc;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};

use super::TableFamily;

/// The attribute with the name of the table. It has the same number in all types of messages.
pub(super) const NFTA_TABLE: u16 = 1;
pub(super) const NFTA_SET_NAME: u16 = 2;
pub(super) const NFTA_SET_ELEM_LIST_SET: u16 = 2;
pub(super) const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
pub(super) const NFTA_SET_ELEM_KEY: u16 = 1;
pub(super) const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;

const SUBSYSTEM: u8 = libc::NFNL_SUBSYS_NFTABLES as u8;
/// Length of the netlink header.
const NETLINK_HEADER: usize = 16;
/// Length of the netlink header and the netfilter header that follows it.
const BOTH_HEADERS: usize = 20;
/// The ports of [`bind`] are this number and the next 30 bits. The kernel chooses only process ids and negative numbers.
const FIRST_PORT: u32 = 1 << 30;

/// A sequence of encoded attributes.
#[derive(Clone, Debug, Default)]
pub(super) struct Attributes(Vec<u8>);

impl Attributes {
    pub(super) fn list(elements: impl Iterator<Item = Self>) -> Self {
        elements.fold(Self::default(), |list, element| {
            list.nested(NFTA_LIST_ELEM, &element)
        })
    }

    pub(super) fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let length = u16::try_from(4 + value.len());
        let length = length.expect("long lists are split into several messages");
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(super) fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(super) fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(super) fn nested(self, kind: u16, value: &Self) -> Self {
        self.bytes(kind | libc::NLA_F_NESTED as u16, &value.0)
    }

    /// Appends the content of registers.
    pub(super) fn value(self, kind: u16, value: &[u8]) -> Self {
        self.nested(kind, &Self::default().bytes(NFTA_DATA_VALUE, value))
    }
}

/// Decodes attributes, up to the first incomplete one.
pub(super) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length: usize = u16::from_ne_bytes(*bytes.first_chunk()?).into();
        let kind = u16::from_ne_bytes(*bytes.get(2..)?.first_chunk()?);
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & libc::NLA_TYPE_MASK as u16, value))
    })
}

pub(super) fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    let (_, value) = attributes(bytes).find(|(kind, _)| *kind == wanted)?;
    Some(value)
}

/// The reverse of [`Attributes::text`].
pub(super) fn text(bytes: &[u8], wanted: u16) -> Option<&str> {
    let value = attribute(bytes, wanted)?.strip_suffix(&[0])?;
    str::from_utf8(value).ok()
}

/// The reverse of [`Attributes::value`].
pub(super) fn value(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attribute(attribute(bytes, wanted)?, NFTA_DATA_VALUE)
}

/// Encodes a request. `kind` is one of `NFT_MSG_*`, and `flags` are `NLM_F_*`.
pub(super) fn request(kind: i32, flags: i32, family: TableFamily, body: &Attributes) -> Vec<u8> {
    let kind = u16::from_be_bytes([SUBSYSTEM, kind as u8]);
    encode(kind, flags, [family.number(), 0, 0, 0], body)
}

/// Encodes `NFNL_MSG_BATCH_BEGIN` or `NFNL_MSG_BATCH_END`.
pub(super) fn batch_marker(kind: i32) -> Vec<u8> {
    encode(kind as u16, 0, [0, 0, 0, SUBSYSTEM], &Attributes::default())
}

pub(super) fn encode(
    kind: u16,
    flags: i32,
    netfilter_header: [u8; 4],
    body: &Attributes,
) -> Vec<u8> {
    let length = (BOTH_HEADERS + body.0.len()) as u32;
    let flags = (libc::NLM_F_REQUEST | flags) as u16;
    let sequence_and_port = [0; 8];
    let parts: [&[u8]; 6] = [
        &length.to_ne_bytes(),
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &sequence_and_port,
        &netfilter_header,
        &body.0,
    ];
    parts.concat()
}

/// Binds a socket that may own a table or a queue to a random port, and returns that port.
///
/// When a socket closes, the kernel first frees its port, and then deletes all that belongs to this port. The port that the kernel
/// would choose is the process id, so the new socket could lose its table to one that another thread is still closing.
pub(super) fn bind(socket: &mut TokioSocket) -> io::Result<u32> {
    loop {
        let port = FIRST_PORT + RandomState::new().hash_one(()) as u32 % FIRST_PORT;
        match socket.socket_mut().bind(&SocketAddr::new(port, 0)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            bound => return bound.map(|()| port),
        }
    }
}

/// Sends a request. Returns the attributes of each message of the response, or the first error.
pub(super) async fn exchange(socket: &TokioSocket, request: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    socket.send_to(request, &SocketAddr::new(0, 0)).await?;
    let mut bodies = Vec::new();
    loop {
        let (response, _kernel) = socket.recv_from_full().await?;
        for message in messages(&response) {
            if matches!(message.kind.into(), libc::NLMSG_ERROR | libc::NLMSG_DONE) {
                let code = message.payload.first_chunk().copied();
                return match code.map_or(0, i32::from_ne_bytes) {
                    0 => Ok(bodies),
                    code => Err(io::Error::from_raw_os_error(code.wrapping_abs())),
                };
            }
            bodies.push(message.attributes().to_vec());
        }
    }
}

/// A received message.
pub(super) struct ReceivedMessage<'a> {
    kind: u16,
    /// In a notification, the port of the socket that requested the change.
    pub(super) port: u32,
    payload: &'a [u8],
}

impl<'a> ReceivedMessage<'a> {
    /// Returns whether the message describes a table or an object in it.
    pub(super) fn is_about(&self, family: TableFamily, table: &str) -> bool {
        self.kind.to_be_bytes()[0] == SUBSYSTEM
            && self.family() == Some(family.number())
            && text(self.attributes(), NFTA_TABLE) == Some(table)
    }

    /// Returns one of `NFPROTO_*`.
    pub(super) fn family(&self) -> Option<u8> {
        self.payload.first().copied()
    }

    pub(super) fn attributes(&self) -> &'a [u8] {
        let attributes = self.payload.get(BOTH_HEADERS - NETLINK_HEADER..);
        attributes.unwrap_or_default()
    }
}

/// Decodes messages, up to the first incomplete one.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = ReceivedMessage<'_>> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*bytes.first_chunk()?).try_into().ok()?;
        let (message, rest) = bytes.split_at_checked(length)?;
        bytes = rest;
        Some(ReceivedMessage {
            kind: u16::from_ne_bytes(*message.get(4..)?.first_chunk()?),
            port: u32::from_ne_bytes(*message.get(12..)?.first_chunk()?),
            payload: message.get(NETLINK_HEADER..)?,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_messages_about_the_table_are_recognised() {
        let named = |name: &str| Attributes::default().text(3, "x").text(NFTA_TABLE, name);
        let rule = |family, name| request(libc::NFT_MSG_NEWRULE, 0, family, &named(name));
        let other_subsystem = encode(0x0106, 0, [1, 0, 0, 0], &named("weft"));
        let notification = [
            rule(TableFamily::Inet, "filter"),
            rule(TableFamily::Bridge, "weft"),
            other_subsystem,
            rule(TableFamily::Inet, "weft"),
        ];
        let notification = notification.concat();
        let count = |bytes| {
            let about = messages(bytes).filter(|one| one.is_about(TableFamily::Inet, "weft"));
            about.count()
        };

        assert_eq!(count(&notification), 1);
        for cut in 0..notification.len() {
            assert_eq!(count(&notification[..cut]), 0);
        }
    }
}
