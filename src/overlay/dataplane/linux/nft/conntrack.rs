//! Lists, looks up and deletes tracked connections. The constants have the names of `nfnetlink_conntrack.h`.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
};

use nix::libc;
use weft_core::services::flows::Flow;

use super::{
    Protocol, Table, Value,
    netlink::{self, Attributes, attribute},
};
use crate::core::model::{Family, PortProtocol};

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
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;
/// Marks the direction that has sent the first FIN.
const IP_CT_TCP_FLAG_CLOSE_INIT: u8 = 0x04;
/// The TCP state after the first FIN has been acknowledged.
const CLOSE_WAIT: u8 = 5;
/// The TCP states from `SYN_SENT` to `CLOSE_WAIT`, in which one side can still send data.
const OPEN: RangeInclusive<u8> = 1..=CLOSE_WAIT;
/// The states in which the kernel takes a new SYN for a part of the old connection, and that end only after minutes without an
/// answer: `SYN_SENT`, `SYN_RECV`, `FIN_WAIT`, `CLOSE_WAIT` and `LAST_ACK`.
const UNFINISHED: [u8; 5] = [1, 2, 4, 5, 6];

/// A connection in the namespace of a table.
pub(in crate::linux) struct TrackedConnection {
    pub(in crate::linux) client: SocketAddr,
    pub(in crate::linux) flow: Flow,
    tcp_state: Option<u8>,
    has_server_closed_first: bool,
    /// The tuple by which the kernel finds it.
    original: Vec<u8>,
}

impl TrackedConnection {
    /// Returns whether it is a TCP connection on which one side can still send data.
    pub(in crate::linux) fn is_open(&self) -> bool {
        self.tcp_state.is_some_and(|state| OPEN.contains(&state))
    }

    /// Returns whether it is a TCP connection on which the server can still send data. A client can keep its side open for long
    /// after the server's close, for example in a connection pool.
    pub(in crate::linux) fn is_open_at_server(&self) -> bool {
        self.is_open() && !(self.has_server_closed_first && self.tcp_state == Some(CLOSE_WAIT))
    }

    /// Returns whether it is a UDP flow, or a TCP connection that is being opened or closed.
    pub(in crate::linux) fn can_move(&self) -> bool {
        self.tcp_state
            .is_none_or(|state| UNFINISHED.contains(&state))
    }

    /// Deletes it, so the next packet from the same port of the client is translated again.
    pub(in crate::linux) async fn delete(&self, table: &Table) -> io::Result<()> {
        let nested = CTA_TUPLE_ORIG | libc::NLA_F_NESTED as u16;
        let tuple = Attributes::default().bytes(nested, &self.original);
        let header = header(Family::of(self.flow.server));
        let request = netlink::encode(DELETE, libc::NLM_F_ACK, header, &tuple);
        match table.exchange(&request).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns `None` for another protocol: Linux before 5.8 ignores the filter of a request.
    fn read(bytes: &[u8], protocol: PortProtocol) -> Option<Self> {
        let path = |kinds: &[u16]| {
            let mut kinds = kinds.iter();
            kinds.try_fold(bytes, |outer, kind| attribute(outer, *kind))
        };
        let address = |tuple, v4, v6| match path(&[tuple, CTA_TUPLE_IP, v4]) {
            Some(address) => Ipv4Addr::decode(address).map(IpAddr::from),
            None => Ipv6Addr::decode(path(&[tuple, CTA_TUPLE_IP, v6])?).map(IpAddr::from),
        };
        let of_transport = |kind| path(&[CTA_TUPLE_ORIG, CTA_TUPLE_PROTO, kind]);
        if Protocol::decode(of_transport(CTA_PROTO_NUM)?)? != Protocol::of(protocol) {
            return None;
        }
        let server_port = path(&[CTA_TUPLE_REPLY, CTA_TUPLE_PROTO, CTA_PROTO_SRC_PORT])?;
        let of_tcp = |kind| path(&[CTA_PROTOINFO, CTA_PROTOINFO_TCP, kind])?.first();
        Some(Self {
            client: SocketAddr::new(
                address(CTA_TUPLE_ORIG, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?,
                u16::decode(of_transport(CTA_PROTO_SRC_PORT)?)?,
            ),
            flow: Flow {
                destination: address(CTA_TUPLE_ORIG, CTA_IP_V4_DST, CTA_IP_V6_DST)?,
                protocol,
                port: u16::decode(of_transport(CTA_PROTO_DST_PORT)?)?,
                server: address(CTA_TUPLE_REPLY, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?,
                server_port: u16::decode(server_port)?,
            },
            tcp_state: of_tcp(CTA_PROTOINFO_TCP_STATE).copied(),
            has_server_closed_first: of_tcp(CTA_PROTOINFO_TCP_FLAGS_REPLY)
                .is_some_and(|flags| flags & IP_CT_TCP_FLAG_CLOSE_INIT != 0),
            original: path(&[CTA_TUPLE_ORIG])?.to_vec(),
        })
    }
}

/// Lists the connections of a family and protocol, in the namespace of a table.
pub(in crate::linux) async fn list(
    table: &Table,
    family: Family,
    protocol: PortProtocol,
) -> io::Result<Vec<TrackedConnection>> {
    let selected = Attributes::default().bytes(CTA_PROTO_NUM, &Protocol::of(protocol).encode());
    let tuple = Attributes::default().nested(CTA_TUPLE_PROTO, &selected);
    let flags = CTA_FILTER_F_CTA_PROTO_NUM.to_ne_bytes();
    let filter = Attributes::default().bytes(CTA_FILTER_ORIG_FLAGS, &flags);
    let query = Attributes::default()
        .nested(CTA_TUPLE_ORIG, &tuple)
        .nested(CTA_FILTER, &filter);
    let request = netlink::encode(GET, libc::NLM_F_DUMP, header(family), &query);
    let listed = table.exchange(&request).await?.into_iter();
    let read = listed.filter_map(|bytes| TrackedConnection::read(&bytes, protocol));
    Ok(read.collect())
}

/// Returns the connection of the default zone that began with a packet between these addresses.
pub(in crate::linux) async fn get(
    table: &Table,
    protocol: PortProtocol,
    from: SocketAddr,
    to: SocketAddr,
) -> io::Result<Option<TrackedConnection>> {
    let add = |attributes: Attributes, address, v4, v6| match address {
        IpAddr::V4(address) => attributes.bytes(v4, &address.octets()),
        IpAddr::V6(address) => attributes.bytes(v6, &address.octets()),
    };
    let addresses = add(
        Attributes::default(),
        from.ip(),
        CTA_IP_V4_SRC,
        CTA_IP_V6_SRC,
    );
    let addresses = add(addresses, to.ip(), CTA_IP_V4_DST, CTA_IP_V6_DST);
    let ports = Attributes::default()
        .bytes(CTA_PROTO_NUM, &Protocol::of(protocol).encode())
        .bytes(CTA_PROTO_SRC_PORT, &from.port().encode())
        .bytes(CTA_PROTO_DST_PORT, &to.port().encode());
    let tuple = Attributes::default()
        .nested(CTA_TUPLE_IP, &addresses)
        .nested(CTA_TUPLE_PROTO, &ports);
    let query = Attributes::default().nested(CTA_TUPLE_ORIG, &tuple);
    let header = header(Family::of(from.ip()));
    let request = netlink::encode(GET, libc::NLM_F_ACK, header, &query);
    let found = table.get(&request).await?;
    Ok(found.and_then(|bytes| TrackedConnection::read(&bytes, protocol)))
}

/// Returns the `nfgenmsg` of a family.
fn header(family: Family) -> [u8; 4] {
    let family = match family {
        Family::V4 => libc::AF_INET,
        Family::V6 => libc::AF_INET6,
    };
    [family as u8, 0, 0, 0]
}
