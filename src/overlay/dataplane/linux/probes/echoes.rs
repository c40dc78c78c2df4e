//! Echoes: requests through a tunnel that the kernel of an endpoint answers, also while the daemon of its host is away.
//!
//! An echo is an ARP probe (RFC 5227 §2.1.1), which changes no cache and passes the firewall of the endpoint. An endpoint without an
//! IPv4 address gets a neighbour solicitation. The reply is addressed to an endpoint of the asking node, and read from its tunnel.
//!
//! A VXLAN interface that answers ARP requests itself sends no ARP packet. So a rule in each network's namespace gives the replies
//! to probes the Ethertype of the tunnel probes, which endpoints ignore.

use std::{
    fs::File,
    io::{self, Read},
    net::{IpAddr, Ipv4Addr},
};

use nix::{libc, net::if_::if_nameindex};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use weft_core::overlay::LinkId;

use super::tunnel_probes::{self, ETHERTYPE};
use crate::{
    core::{
        model::{Mac, NetworkId, Vni},
        stale::{Echo, EchoReply},
    },
    linux::{
        kernel::namespace,
        nft::{Chain, Hook, Rule, Table, TableFamily, operand},
        overlay::{
            announce::{ETHERTYPE_ARP, ETHERTYPE_IPV6, ICMPV6, icmpv6_frame},
            name,
        },
    },
};

const FORWARD: Chain = Chain::filter("forward", Hook::Forward, 0);
/// Positions in a frame: the Ethertype, the target address of ARP, the next header of IPv6, and the type of ICMPv6.
pub(crate) const AT_ETHERTYPE: u32 = 12;
pub(crate) const AT_ARP_TARGET: u32 = 38;
const AT_NEXT_HEADER: u32 = 20;
const AT_ICMPV6_TYPE: u32 = 54;
pub(crate) const NEIGHBOUR_SOLICITATION: u8 = 135;
pub(crate) const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// Maximum number of replies that are read at once. Further ones wait in the socket.
const REPLIES_MAX: usize = 16_384;
/// Size of the receive buffer in bytes: enough for one round of several hundred members.
const RECEIVE_BUFFER: usize = 2 << 20;

/// Receives the replies in one network. It inspects every frame there, so it should exist only while echoes are sent.
pub struct EchoListener {
    network: NetworkId,
    socket: Option<Socket>,
}

impl EchoListener {
    pub(crate) async fn open(network: NetworkId, namespace: File) -> io::Result<Self> {
        let socket = namespace::inside(namespace, || {
            let interfaces = if_nameindex()?;
            let tunnels = interfaces.iter().filter(|interface| {
                let id = name::id_of(&interface.name().to_string_lossy());
                matches!(id, Some(LinkId::Vxlan(_)))
            });
            let filter = replies_from(tunnels.map(|interface| interface.index()));
            // The bridge takes each frame before a socket for its Ethertype could receive it.
            let all = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
            let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(all))?;
            socket.attach_filter(&filter)?;
            socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
            Ok(socket)
        });
        let socket = Some(socket.await?);
        let listener = Self { network, socket };
        // These frames have arrived before the filter.
        listener.take_replies();
        Ok(listener)
    }

    /// Returns the replies that have arrived since the last call.
    pub fn take_replies(&self) -> Vec<EchoReply> {
        let next = || {
            let mut macs = [[0; 6]; 2];
            self.socket
                .as_ref()?
                .read_exact(macs.as_flattened_mut())
                .ok()?;
            let [to, from] = macs.map(Mac);
            let network = self.network;
            Some(EchoReply { network, from, to })
        };
        std::iter::from_fn(next).take(REPLIES_MAX).collect()
    }
}

impl Drop for EchoListener {
    fn drop(&mut self) {
        namespace::close_in_background(self.socket.take());
    }
}

/// Returns the VXLAN packet of an echo; `None` if its endpoints have only addresses of different families.
///
/// `vni` must be that of the sender's first address: the other host has its forwarding entry in that tunnel.
pub fn echo_packet(vni: Vni, echo: &Echo) -> Option<Vec<u8>> {
    Some(tunnel_probes::packet(vni, &frame(echo)?))
}

/// Lets the replies of the endpoints in a network's namespace pass its tunnels. The rule stays when the daemon ends.
pub(crate) async fn pass_replies(namespace: File) -> io::Result<()> {
    let table = Table::in_namespace(namespace, TableFamily::Bridge, "weft");
    if table.rule_count().await? == 1 {
        return Ok(());
    }
    let reply = Rule::new()
        .if_equal(operand::link_header(AT_ETHERTYPE), ETHERTYPE_ARP)
        .if_equal(operand::link_header(AT_ARP_TARGET), Ipv4Addr::UNSPECIFIED)
        .if_equal(operand::output_interface_prefix(), name::TUNNEL_PREFIX);
    let mut transaction = table.transaction();
    transaction.reset_table().add_chain(&FORWARD);
    transaction.add_rule(&FORWARD, reply.set_ethertype(ETHERTYPE));
    let committed = transaction.commit().await;
    namespace::close_in_background(table);
    committed
}

fn frame(Echo { from, to, .. }: &Echo) -> Option<Vec<u8>> {
    let (Mac(source), Mac(target)) = (from.mac, to.mac);
    let address = to.addresses().min()?;
    match (address, from.addresses().max()?) {
        (IpAddr::V4(address), _) => {
            // Ethernet, IPv4, lengths of both addresses, request.
            let header = [0, 1, 0x08, 0, 6, 4, 0, 1];
            let arp = [&header[..], &source, &[0; 10], &address.octets()].concat();
            Some([&target[..], &source, &ETHERTYPE_ARP, &arp].concat())
        }
        (IpAddr::V6(address), IpAddr::V6(own)) => {
            let header = [NEIGHBOUR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
            // With the option "source link-layer address".
            let message = [&header[..], &address.octets(), &[1, 1], &source].concat();
            Some(icmpv6_frame((from.mac, own), (to.mac, address), message))
        }
        (IpAddr::V6(_), IpAddr::V4(_)) => None,
    }
}

/// Returns a socket filter that accepts the replies on these interfaces, so that a local endpoint cannot send one.
fn replies_from(interfaces: impl Iterator<Item = u32>) -> Vec<SockFilter> {
    let instruction = |code: u32, skip_if_true, skip_if_false, value| {
        SockFilter::new(code as u16, skip_if_true, skip_if_false, value)
    };
    let load = |size, at| instruction(libc::BPF_LD | libc::BPF_ABS | size, 0, 0, at);
    let if_equal = |value, then_skip, else_skip| {
        instruction(libc::BPF_JMP | libc::BPF_JEQ, then_skip, else_skip, value)
    };
    let keep_bytes = |count| instruction(libc::BPF_RET, 0, 0, count);
    let at_interface = (libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX).cast_unsigned();
    let mut program = vec![
        load(libc::BPF_H, AT_ETHERTYPE),
        if_equal(ETHERTYPE.into(), 6, 0),
        if_equal(u16::from_be_bytes(ETHERTYPE_IPV6).into(), 0, 4),
        load(libc::BPF_B, AT_NEXT_HEADER),
        if_equal(ICMPV6.into(), 0, 2),
        load(libc::BPF_B, AT_ICMPV6_TYPE),
        if_equal(NEIGHBOUR_ADVERTISEMENT.into(), 1, 0),
        keep_bytes(0),
        load(libc::BPF_W, at_interface),
    ];
    program.extend(interfaces.flat_map(|index| [if_equal(index, 0, 1), keep_bytes(AT_ETHERTYPE)]));
    program.push(keep_bytes(0));
    program
}
