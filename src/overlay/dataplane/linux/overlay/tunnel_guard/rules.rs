//! The rules of the tunnel guard.
//!
//! A sender can pass several datagrams to the kernel as one buffer (UDP GSO), or move the VXLAN header to a second fragment. A rule then
//! sees only the first part. So the sender drops by port, whatever the payload is. The buffer can also arrive whole, so the receiver tags
//! each packet with the network that its first part names, and no other network accepts its frames.
//!
//! The rules set the priority of received VXLAN packets, and the mark of some forwarded packets. Other rules of the host see
//! these values.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use nix::{libc, unistd::geteuid};

use super::GuardSettings;
use crate::{
    WIREGUARD_INTERFACE,
    core::model::NetworkId,
    linux::{
        nft::{
            Chain, Hook, InterfaceName, Protocol, Rule, Set, Transaction, operand,
            vtep_rules::{packet_vni, vni_bytes},
        },
        overlay::name::TUNNEL_PREFIX,
    },
};

/// After address translation, and after the rules of other programs that set marks.
const PREROUTING: Chain = Chain::filter("prerouting", Hook::Prerouting, 300);
const OUTPUT: Chain = Chain::filter("output", Hook::Output, 300);
const POSTROUTING: Chain = Chain::filter("postrouting", Hook::Postrouting, 300);
/// Before those rules.
const INPUT: Chain = Chain::filter("input", Hook::Input, -310);
const FORWARD: Chain = Chain::filter("forward", Hook::Forward, -310);
/// Before address translation, so that a container still reaches its own published port.
const UPLINK: Chain = Chain::filter("uplink", Hook::Prerouting, -310);
/// After the firewall of the host, which may set priorities.
const TAGS: Chain = Chain::filter("tags", Hook::Input, 310);
/// In the table of a network's bridge, before the rules of services.
const BRIDGE_PREROUTING: Chain = Chain::filter("prerouting", Hook::Prerouting, -310);

/// The mark of a packet with a forged source.
const FORGED: u32 = u32::from_be_bytes(*b"weft");
/// The mark of a packet that another program's VXLAN interface has received, and that is routed further.
const DECAPSULATED: u32 = FORGED + 1;
/// The kinds of Ethernet interfaces behind which a host has containers and virtual machines.
const GUEST_KINDS: [&str; 6] = ["bridge", "netkit", "openvswitch", "tun", "veth", "vxlan"];
/// The flags of a VXLAN header (RFC 7348 §5), and their position from the start of the UDP header.
const VXLAN_FLAGS: [u8; 4] = [0x08, 0, 0, 0];
const FLAGS_OFFSET: u32 = 8;

/// Returns the set of the guarded UDP ports.
pub(super) fn ports() -> Set<u16> {
    Set::new("ports")
}

/// Replaces the table of the host.
pub(super) fn replace_table(transaction: &mut Transaction<'_>, settings: &GuardSettings) {
    let ports = ports();
    transaction.reset_table().add_set(&ports);
    transaction.add_elements(&ports, settings.all_ports());
    drop_forged_sources(transaction, settings.address);
    drop_borrowed_sources(transaction);
    let wireguard = InterfaceName::new(WIREGUARD_INTERFACE);
    for interface in [operand::input_interface(), operand::output_interface()] {
        let through_wireguard = Rule::new().if_equal(interface, wireguard);
        transaction.add_rule(&FORWARD, through_wireguard.count().drop());
    }
    // The containers of all networks share the bridge of the CNI uplink. Its ports are isolated, but the host would route between them.
    let to_neighbour = Rule::new()
        .if_equal(operand::input_interface_prefix(), *b"weft-uplink")
        .if_destination_is_behind_input_interface();
    (transaction.add_chain(&UPLINK)).add_rule(&UPLINK, to_neighbour.count().drop());
    transaction.add_chain(&TAGS);
    replace_tags(transaction, settings);
    for port in settings.all_ports() {
        let to_port = like_vxlan()
            .if_equal(operand::packet_type(), [libc::PACKET_HOST])
            .if_equal(operand::destination_port(), port);
        transaction.add_rule(&TAGS, to_port.go_to(tags_of_port(port)));
    }
    transaction.add_rule(&TAGS, to_tunnel().set_priority(tag(NetworkId::CLUSTER)));
}

/// Sets `meta priority` of each packet to the tag of the network with its VNI. The decapsulated frames inherit the priority.
pub(super) fn replace_tags(transaction: &mut Transaction<'_>, settings: &GuardSettings) {
    for port in settings.all_ports() {
        let chain = tags_of_port(port);
        transaction.add_chain(&chain).flush_chain(&chain);
        let tunnels = settings.tunnels.iter().filter(|(_, (_, of))| *of == port);
        let tags: Vec<_> = tunnels
            .map(|(vni, (network, _))| (vni_bytes(*vni), tag(*network)))
            .collect();
        if !tags.is_empty() {
            let lookup = Rule::new().set_priority_by(packet_vni(), tags.iter().copied());
            transaction.add_rule(&chain, lookup.accept());
        }
        // The lookup can miss while these rules are replaced.
        for (vni, tag) in tags {
            let of_tunnel = Rule::new().if_equal(packet_vni(), vni);
            transaction.add_rule(&chain, of_tunnel.set_priority(tag).accept());
        }
        transaction.add_rule(&chain, Rule::new().set_priority(tag(NetworkId::CLUSTER)));
    }
}

fn tags_of_port(port: u16) -> Chain {
    Chain::regular(format!("tags-port{port}"))
}

/// Replaces the table of a network's bridge: it drops frames from a tunnel that have the tag of another network.
pub(super) fn replace_bridge_table(transaction: &mut Transaction<'_>, network: NetworkId) {
    let unchecked = Rule::new()
        .if_not_equal(operand::priority(), 0)
        .if_not_equal(operand::priority(), tag(network))
        .if_equal(operand::input_interface_prefix(), TUNNEL_PREFIX);
    transaction.reset_table().add_chain(&BRIDGE_PREROUTING);
    transaction.add_rule(&BRIDGE_PREROUTING, unchecked.count().drop());
}

/// Drops the packets of guests that fail strict reverse path filtering (RFC 3704 §2.2).
///
/// Before Linux 5.19, only the first hook can look up that route. It also sees packets that a bridge passes between its ports, which need
/// no route. So it sets a mark, and the later hooks decide.
fn drop_forged_sources(transaction: &mut Transaction<'_>, address: IpAddr) {
    let kinds = Set::new("guest_kinds");
    let bridges = Set::new("bridges");
    transaction.add_set(&kinds).add_dynamic_set(&bridges);
    transaction.add_elements(&kinds, GUEST_KINDS.map(InterfaceName::new));
    let to_node = match address {
        IpAddr::V4(address) => udp().if_equal(operand::destination::<Ipv4Addr>(), address),
        IpAddr::V6(address) => udp().if_equal(operand::destination::<Ipv6Addr>(), address),
    };
    let ethernet = libc::ARPHRD_ETHER.to_ne_bytes();
    transaction.add_chain(&PREROUTING);
    // The routes of an underlay can be asymmetric. It can be a VPN, the veth pair of a host that is a container itself, or a bridge.
    for from_underlay in [
        Rule::new().if_not_equal(operand::input_interface_type(), ethernet),
        Rule::new().if_equal(operand::input_interface_prefix(), *b"eth"),
        to_node.if_input_interface_has_destination(),
    ] {
        transaction.add_rule(&PREROUTING, from_underlay.accept());
    }
    // A server of the host would send its reply to the tunnel.
    let from_tunnel = udp().if_in(operand::source_port(), &ports());
    for suspect in [to_tunnel(), from_tunnel, like_vxlan()] {
        let of_guest = suspect.if_in(operand::input_interface_kind(), &kinds);
        transaction.add_rule(&PREROUTING, of_guest.if_no_reverse_path().set_mark(FORGED));
    }

    let forged = || Rule::new().if_equal(operand::mark(), FORGED);
    transaction.add_chain(&INPUT).add_chain(&FORWARD);
    transaction.add_rule(&INPUT, forged().count().drop());
    // A bridged packet has the same interface on both sides. nftables can compare two operands only through a set.
    let input = operand::input_interface;
    let output = operand::output_interface;
    transaction.add_rule(&FORWARD, forged().add_to(&bridges, input().and(input())));
    let routed = forged().if_not_in(input().and(output()), &bridges);
    transaction.add_rule(&FORWARD, routed.count().drop());
    // It may pass another bridge, and then arrive at this host.
    transaction.add_rule(&FORWARD, forged().set_mark(0));
}

/// Drops the packets that would leave with an address of the host, and come from a guest or from a program of a user.
fn drop_borrowed_sources(transaction: &mut Transaction<'_>) {
    // The daemon sends probes through the tunnels.
    let of_user = |packets: Rule| {
        let trusted = BTreeSet::from([0, geteuid().as_raw()]).into_iter();
        trusted.fold(packets, |rule, user| {
            rule.if_not_equal(operand::socket_user(), user)
        })
    };
    let drop_if_local = |packets: Rule| packets.if_source_is_local().count().drop();
    // The last hook shows a VXLAN interface as the input of the packets that it has encapsulated, and of those that it has received.
    let of_vxlan_interface = |packets: Rule| {
        packets.if_equal(operand::input_interface_kind(), InterfaceName::new("vxlan"))
    };
    let decapsulated = of_vxlan_interface(to_tunnel()).set_mark(DECAPSULATED);
    transaction.add_rule(&FORWARD, decapsulated);
    transaction.add_chain(&POSTROUTING);
    for rule in [
        drop_if_local(Rule::new().if_equal(operand::mark(), DECAPSULATED)),
        // An encapsulated packet still belongs to the socket of its frame.
        of_vxlan_interface(Rule::new()).accept(),
        drop_if_local(to_tunnel().if_not_equal(operand::input_interface_index(), 0)),
        // The kernel does not show the input of multicast packets, and they get no tag of a network.
        drop_if_local(of_user(to_tunnel()).if_destination_is_not_multicast()),
    ] {
        transaction.add_rule(&POSTROUTING, rule);
    }
    // Each user can send from any IPv6 address.
    transaction.add_chain(&OUTPUT);
    for suspect in [to_tunnel(), like_vxlan()] {
        let forged = of_user(suspect).if_source_is_not_local();
        transaction.add_rule(&OUTPUT, forged.count().drop());
    }
}

fn udp() -> Rule {
    Rule::new().if_equal(operand::protocol(), Protocol::UDP)
}

fn to_tunnel() -> Rule {
    udp().if_in(operand::destination_port(), &ports())
}

/// Matches any port, such as that of a network that was created while the daemon is away.
fn like_vxlan() -> Rule {
    udp().if_equal(operand::transport_header(FLAGS_OFFSET), VXLAN_FLAGS)
}

/// The lowest four bits are zero, because they select the band of a queue.
fn tag(network: NetworkId) -> u32 {
    0x7000_0000 | network.0 << 4
}
