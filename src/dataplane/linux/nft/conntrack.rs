//! Lists and deletes tracked connections. The constants have the names of `nfnetlink_conntrack.h`.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

use nix::libc;

use super::{
    Protocol, Table, Value,
    netlink::{self, Attributes, attribute},
};

/// `IPCTNL_MSG_CT_GET` and `IPCTNL_MSG_CT_DELETE`, with their subsystem.
const GET: u16 = 0x0101;
const DELETE: u16 = 0x0102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_PROTOINFO: u16 = 4;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const CTA_FILTER_F_CTA_PROTO_NUM: u32 = 1 << 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
/// The TCP states from `SYN_SENT` to `CLOSE_WAIT`, in which one side can still send data.
const OPEN: RangeInclusive<u8> = 1..=5;
/// The states in which the kernel takes a new SYN for a part of the old connection, and that end only after minutes without an
/// answer: `SYN_SENT`, `SYN_RECV`, `FIN_WAIT`, `CLOSE_WAIT` and `LAST_ACK`.
const UNFINISHED: [u8; 5] = [1, 2, 4, 5, 6];

/// A connection in the namespace of a table.
struct TrackedConnection<'a> {
    /// The address that answers, after the translation.
    server: IpAddr,
    protocol: Protocol,
    tcp_state: Option<u8>,
    original: &'a [u8],
}

/// Returns the number of open TCP connections to these servers, in the namespace of a table.
pub(in crate::linux) async fn count_open(
    table: &Table,
    servers: &BTreeSet<IpAddr>,
) -> io::Result<usize> {
    let listed = list(table, Protocol::TCP, servers).await?;
    let all = listed.iter().filter_map(|bytes| read(bytes));
    let open = all.filter(|it| it.tcp_state.is_some_and(|state| OPEN.contains(&state)));
    Ok(open.filter(|it| servers.contains(&it.server)).count())
}

/// Deletes the UDP flows to these servers, or the TCP connections that are being opened or closed. So the next packet from the same
/// port of the client is translated again. Returns whether their families had any connection of this protocol.
pub(in crate::linux) async fn delete(
    table: &Table,
    protocol: Protocol,
    servers: &BTreeSet<IpAddr>,
) -> io::Result<bool> {
    let listed = list(table, protocol, servers).await?;
    let all = listed.iter().filter_map(|bytes| read(bytes));
    let all = all.filter(|it| it.tcp_state.is_none_or(|state| UNFINISHED.contains(&state)));
    for flow in all.filter(|it| it.protocol == protocol && servers.contains(&it.server)) {
        let nested = CTA_TUPLE_ORIG | libc::NLA_F_NESTED as u16;
        let tuple = Attributes::default().bytes(nested, flow.original);
        let request = netlink::encode(DELETE, libc::NLM_F_ACK, header(flow.server), &tuple);
        match table.exchange(&request).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(!listed.is_empty())
}

/// Lists the connections of a protocol, in the families of these servers. Linux before 5.8 also returns those of other protocols.
async fn list(
    table: &Table,
    protocol: Protocol,
    servers: &BTreeSet<IpAddr>,
) -> io::Result<Vec<Vec<u8>>> {
    let number = Attributes::default().bytes(CTA_PROTO_NUM, &protocol.encode());
    let tuple = Attributes::default().nested(CTA_TUPLE_PROTO, &number);
    let flags = CTA_FILTER_F_CTA_PROTO_NUM.to_ne_bytes();
    let filter = Attributes::default().bytes(CTA_FILTER_ORIG_FLAGS, &flags);
    let query = Attributes::default()
        .nested(CTA_TUPLE_ORIG, &tuple)
        .nested(CTA_FILTER, &filter);
    let mut listed = Vec::new();
    for header in servers.iter().copied().map(header).collect::<BTreeSet<_>>() {
        let request = netlink::encode(GET, libc::NLM_F_DUMP, header, &query);
        listed.extend(table.exchange(&request).await?);
    }
    Ok(listed)
}

/// Returns the `nfgenmsg` for the family of an address.
fn header(address: IpAddr) -> [u8; 4] {
    let family = match address {
        IpAddr::V4(_) => libc::AF_INET,
        IpAddr::V6(_) => libc::AF_INET6,
    };
    [family as u8, 0, 0, 0]
}

fn read(bytes: &[u8]) -> Option<TrackedConnection<'_>> {
    let path = |kinds: &[u16]| {
        kinds
            .iter()
            .try_fold(bytes, |it, kind| attribute(it, *kind))
    };
    let source = |kind| path(&[CTA_TUPLE_REPLY, CTA_TUPLE_IP, kind]);
    let server = match source(CTA_IP_V4_SRC) {
        Some(address) => Ipv4Addr::decode(address)?.into(),
        None => Ipv6Addr::decode(source(CTA_IP_V6_SRC)?)?.into(),
    };
    let state = path(&[CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_STATE]);
    Some(TrackedConnection {
        server,
        protocol: Protocol::decode(path(&[CTA_TUPLE_REPLY, CTA_TUPLE_PROTO, CTA_PROTO_NUM])?)?,
        tcp_state: state.and_then(|state| state.first().copied()),
        original: path(&[CTA_TUPLE_ORIG])?,
    })
}
