//! The nftables rules with which a namespace answers the [echoes](crate::linux::probes::echoes) for a host that only publishes ports. Its endpoint
//! has no sandbox that would. Without an answer, other nodes would drop its routes while its daemon is away.

use std::net::Ipv4Addr;

use super::rules::{BRIDGE_INPUT, OUTPUT};
use crate::{
    core::model::{Family, Mac},
    linux::{
        nft::{
            Address, Rule, Set, Transaction,
            operand::{self, constant, link_header},
        },
        overlay::{announce::ETHERTYPE_ARP, name::TUNNEL_PREFIX},
        probes::{
            echoes::{
                AT_ARP_TARGET, AT_ETHERTYPE, NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION,
            },
            tunnel_probes::ETHERTYPE,
        },
    },
};

/// Adds the rules of a family to the table of the bridge. `routed` has the address of the host only while it has no interface.
pub(super) fn add_rules<A: Address>(
    transaction: &mut Transaction<'_>,
    routed: &Set<A>,
    host: Mac,
    bridge: Mac,
) {
    let for_host = Rule::new().if_equal(link_header(0), host);
    let to_tunnel = Rule::new().if_equal(operand::output_interface_prefix(), TUNNEL_PREFIX);
    let if_arp = |rule: Rule| rule.if_equal(link_header(AT_ETHERTYPE), ETHERTYPE_ARP);
    let (request, reply) = match A::FAMILY {
        Family::V4 => (
            if_arp(for_host).if_in(link_header(AT_ARP_TARGET), routed),
            if_arp(to_tunnel)
                .if_equal(link_header(AT_ARP_TARGET), Ipv4Addr::UNSPECIFIED)
                .set_ethertype(ETHERTYPE),
        ),
        Family::V6 => (
            for_host
                .if_icmp(Family::V6, NEIGHBOUR_SOLICITATION)
                .if_in(operand::destination(), routed),
            to_tunnel.if_icmp(Family::V6, NEIGHBOUR_ADVERTISEMENT),
        ),
    };
    (transaction.add_chain(&BRIDGE_INPUT).add_chain(&OUTPUT))
        .add_rule(
            &BRIDGE_INPUT,
            request
                .set_destination_mac(constant(bridge))
                .set_packet_type_host(),
        )
        .add_rule(&OUTPUT, reply.set_source_mac(host));
}
