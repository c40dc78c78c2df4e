//! A minimal netlink client for nftables: transactions, lists and change notifications.
//!
//! Each request uses a new socket in the namespace of the daemon, so that a cancelled request leaves no unread data.
//! The numbers are those of the kernel's `nf_tables.h`.

use std::{io, sync::Arc};

use nix::sys::socket::{
    setsockopt,
    sockopt::{SndBuf, SndBufForce},
};
use rtnetlink::sys::{
    AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_NETFILTER,
};
use tokio::{sync::Notify, task::JoinSet};

/// The type of a message. The response to a `Get` request has the number of the corresponding `New` message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NftMessageType {
    NewTable = 0,
    DeleteTable = 2,
    NewChain = 3,
    NewRule = 6,
    GetRules = 7,
    NewSet = 9,
    GetSets = 10,
    NewElements = 12,
    GetElements = 13,
    DeleteElements = 14,
}

/// The subsystem number of nftables (`NFNL_SUBSYS_NFTABLES`).
const SUBSYSTEM: u8 = 10;
/// The family of tables for IPv4 and IPv6 (`NFPROTO_INET`).
const FAMILY: u8 = 1;
/// The attribute with the name of the table, in all types of messages.
pub(crate) const TABLE: u16 = 1;

/// Message types of netlink itself: the end of a response, and the start and end of a transaction.
const REFUSED: u16 = 2;
const DONE: u16 = 3;
const BEGIN: u16 = 0x10;
const COMMIT: u16 = 0x11;

const REQUEST: u16 = 1;
const ACKNOWLEDGE: u16 = 4;
const LIST: u16 = 0x300;
const CREATE: u16 = 0xc00;

/// The length of the netlink header, and of both headers including the one of nftables.
const HEADERS: (usize, usize) = (16, 20);
/// Maximum size of a transaction in bytes: enough for the filters of ten thousand networks.
const TRANSACTION: usize = 16 << 20;
/// Receive buffer for notifications in bytes: enough for the loading of a large firewall.
const NOTIFICATION_BUFFER: usize = 1 << 20;
/// The multicast group of nftables notifications (`NFNLGRP_NFTABLES`).
const GROUP: u32 = 7;

/// A sequence of encoded attributes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    pub(crate) fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let length = u16::try_from(4 + value.len());
        let length = length.expect("long lists are split into several messages");
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(crate) fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(crate) fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn nested(self, kind: u16, value: &Self) -> Self {
        const NESTED: u16 = 0x8000;
        self.bytes(kind | NESTED, &value.0)
    }
}

/// Decodes attributes, up to the first incomplete one.
pub(crate) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    const KIND: u16 = 0x3fff;
    std::iter::from_fn(move || {
        let length: usize = u16::from_ne_bytes(*bytes.first_chunk()?).into();
        let kind = u16::from_ne_bytes(*bytes.get(2..)?.first_chunk()?);
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind & KIND, value))
    })
}

/// Returns the value of an attribute.
pub(crate) fn attribute(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    let (_, value) = attributes(bytes).find(|(kind, _)| *kind == wanted)?;
    Some(value)
}

/// Returns the value of an attribute as text.
pub(crate) fn text(bytes: &[u8], wanted: u16) -> Option<&str> {
    let value = attribute(bytes, wanted)?.strip_suffix(&[0])?;
    str::from_utf8(value).ok()
}

/// Executes changes in one transaction.
pub(crate) async fn change(changes: &[(NftMessageType, Attributes)]) -> io::Result<()> {
    let mut batch = batch(changes);
    write(&mut batch, (COMMIT, REQUEST), &Attributes::default());
    transact(&batch).await
}

/// Checks whether changes would succeed, without applying them.
pub(crate) async fn check(changes: &[(NftMessageType, Attributes)]) -> io::Result<()> {
    // The kernel discards a transaction without a commit message.
    transact(&batch(changes)).await
}

fn batch(changes: &[(NftMessageType, Attributes)]) -> Vec<u8> {
    let mut batch = Vec::new();
    write(&mut batch, (BEGIN, REQUEST), &Attributes::default());
    for (at, (kind, attributes)) in changes.iter().enumerate() {
        let creates = if matches!(
            kind,
            NftMessageType::DeleteTable | NftMessageType::DeleteElements
        ) {
            0
        } else {
            CREATE
        };
        // Request one acknowledgement, after the last change.
        let is_last = at + 1 == changes.len();
        let acknowledge = if is_last { ACKNOWLEDGE } else { 0 };
        let flags = REQUEST | creates | acknowledge;
        write(&mut batch, (message_type(*kind), flags), attributes);
    }
    batch
}

/// Returns the netlink port of this process's transactions, which the kernel copies into their notifications. The ports that the
/// kernel assigns are process ids or negative.
fn own_port() -> u32 {
    1 << 30 | std::process::id()
}

async fn transact(batch: &[u8]) -> io::Result<()> {
    let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
    // If the port is in use, the change is treated as that of another program, and the table is read again.
    let _in_use = socket.socket_mut().bind(&SocketAddr::new(own_port(), 0));
    if setsockopt(socket.socket_ref(), SndBufForce, &TRANSACTION).is_err() {
        // In a user namespace the size is limited by `net.core.wmem_max`; the kernel rejects larger transactions.
        setsockopt(socket.socket_ref(), SndBuf, &TRANSACTION)?;
    }
    ask(socket, batch, |_| ()).await
}

/// Lists the objects of a kind. Returns the attributes of each.
pub(crate) async fn list(kind: NftMessageType, of: &Attributes) -> io::Result<Vec<Vec<u8>>> {
    let mut request = Vec::new();
    write(&mut request, (message_type(kind), REQUEST | LIST), of);
    let mut listed = Vec::new();
    let socket = TokioSocket::new(NETLINK_NETFILTER)?;
    ask(socket, &request, |one| listed.push(one.to_vec())).await?;
    Ok(listed)
}

/// Sends a request and calls `take` for each part of the response.
async fn ask(socket: TokioSocket, request: &[u8], mut take: impl FnMut(&[u8])) -> io::Result<()> {
    socket.send_to(request, &SocketAddr::new(0, 0)).await?;
    loop {
        let (answer, _kernel) = socket.recv_from_full().await?;
        for (kind, message) in messages(&answer) {
            if kind == REFUSED || kind == DONE {
                let body = message.get(HEADERS.0..).unwrap_or_default();
                let code = body.first_chunk().copied().map_or(0, i32::from_ne_bytes);
                return match code {
                    0 => Ok(()),
                    code => Err(io::Error::from_raw_os_error(code.wrapping_abs())),
                };
            }
            take(message.get(HEADERS.1..).unwrap_or_default());
        }
    }
}

/// Notifies `changed` after each change of a table by another program, until the returned set is dropped.
///
/// If notifications are lost because there are too many, periodic checks find the changes.
pub(crate) fn listen(table: &'static str, changed: Arc<Notify>) -> io::Result<JoinSet<()>> {
    let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
    let group = SocketAddr::new(0, 1 << (GROUP - 1));
    socket.socket_mut().bind(&group)?;
    socket.socket_ref().set_no_enobufs(true)?;
    socket.socket_ref().set_rx_buf_sz(NOTIFICATION_BUFFER)?;
    let mut listener = JoinSet::new();
    listener.spawn(async move {
        while let Ok((notification, _kernel)) = socket.recv_from_full().await {
            if tables(&notification).any(|changed| changed == table) {
                changed.notify_one();
            }
        }
    });
    Ok(listener)
}

/// Returns the names of the tables in the notifications that other programs have caused.
fn tables(bytes: &[u8]) -> impl Iterator<Item = &str> {
    let about_nftables = messages(bytes).filter(|(kind, _)| kind.to_be_bytes()[0] == SUBSYSTEM);
    let own = own_port().to_ne_bytes();
    let foreign =
        about_nftables.filter(move |(_, message)| message.get(12..HEADERS.0) != Some(&own));
    foreign.filter_map(|(_, message)| text(message.get(HEADERS.1..)?, TABLE))
}

fn message_type(kind: NftMessageType) -> u16 {
    u16::from_be_bytes([SUBSYSTEM, kind as u8])
}

fn write(messages: &mut Vec<u8>, (kind, flags): (u16, u16), attributes: &Attributes) {
    let length = u32::try_from(HEADERS.1 + attributes.0.len());
    let length = length.expect("a message has few attributes of at most 64 KiB");
    messages.extend(length.to_ne_bytes());
    messages.extend(kind.to_ne_bytes());
    messages.extend(flags.to_ne_bytes());
    // Sequence number and port id. Both can be 0.
    messages.extend([0; 8]);
    let (family, subsystem) = match kind {
        BEGIN | COMMIT => (0, SUBSYSTEM),
        _ => (FAMILY, 0),
    };
    messages.extend([family, 0, 0, subsystem]);
    messages.extend(&attributes.0);
}

/// Decodes messages with their types, up to the first incomplete one.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*bytes.first_chunk()?).try_into().ok()?;
        let (message, rest) = bytes.split_at_checked(length)?;
        bytes = rest;
        let kind = u16::from_ne_bytes(*message.get(4..)?.first_chunk()?);
        Some((kind, message))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifications_contain_the_changed_tables() {
        let named = |name: &str| Attributes::default().text(3, "x").text(TABLE, name);
        let mut notification = Vec::new();
        write(
            &mut notification,
            (message_type(NftMessageType::NewRule), 0),
            &named("weft"),
        );
        let generation = Attributes::default().number(TABLE, 9);
        write(
            &mut notification,
            (message_type(NftMessageType::NewElements), 0),
            &generation,
        );
        write(&mut notification, (0x0106, 0), &named("weft"));
        write(
            &mut notification,
            (message_type(NftMessageType::NewSet), 0),
            &named("filter"),
        );

        let found: Vec<_> = tables(&notification).collect();

        assert_eq!(found, ["weft", "filter"]);
        for cut in 0..notification.len() {
            assert!(tables(&notification[..cut]).count() <= 1);
        }
    }
}
