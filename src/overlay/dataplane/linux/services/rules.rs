//! The nftables rules and maps of services in a network's namespace.
//!
//! The bridge passes all packets from and to backends to the IP layer, which tracks their connections. The first packet to a service
//! selects a slot, and is translated to the backend of that slot. The client keeps its address.
//!
//! A backend that calls its own service and is selected sees the gateway as the client, so that its reply is translated too.

use std::{collections::BTreeSet, io, net::IpAddr, time::Duration};

use weft_core::services::{BalancerEntry, SlotRange};

use super::{host_echoes, port_rules::HostMaps, udp_flows};
use crate::{
    core::model::{Family, Mac},
    linux::nft::{
        Address, Chain, Edit, Hook, Map, Operand, Protocol, Rule, Set, Transaction,
        operand::{self, constant, destination, source},
        port_key,
        tcp_flag::{ACK, RST, SYN},
        typed,
    },
};

/// Types of ICMPv6: neighbour solicitation and advertisement, and redirect.
pub(in crate::linux) const NEIGHBOUR_DISCOVERY: [u8; 2] = [135, 136];
pub(in crate::linux) const REDIRECT: u8 = 137;

/// How long a client's port is remembered after a dropped refusal. The client repeats its SYN after a second.
const REFUSAL_KEPT: Duration = Duration::from_secs(5);

const DNAT: Chain = Chain::nat("balance", Hook::Prerouting, -110);
const SNAT: Chain = Chain::nat("hairpin", Hook::Postrouting, 100);
/// After the address of the backend was replaced in a reply.
pub(super) const REPLIES: Chain = Chain::filter("replies", Hook::Postrouting, 200);
pub(super) const OUTPUT: Chain = Chain::filter("output", Hook::Output, 0);
pub(super) const BRIDGE_INPUT: Chain = Chain::filter("prerouting", Hook::Prerouting, -300);

/// The properties of a network that the rules depend on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BalancerLayout {
    /// The gateways.
    pub gateways: Vec<IpAddr>,
    /// Whether a service has a published port.
    pub has_published_ports: bool,
    /// The MAC address of this host's endpoint.
    pub host: Option<Mac>,
}

/// The index and the MAC address of the bridge.
pub(super) type BridgeLink = (u32, Mac);

/// The sets and maps of one address family.
pub(super) struct FamilyMaps<A> {
    slots: Map<(A, u32), A>,
    all_ports: Set<A>,
    ports: Map<((A, Protocol), u16), u16>,
    /// Each backend with itself.
    hairpins: Set<(A, A)>,
    hosts: HostMaps<A>,
    /// In the table of the bridge: services and backends.
    routed: Set<A>,
}

impl<A: Address + Copy> FamilyMaps<A> {
    pub(super) fn new() -> Self {
        Self {
            slots: Map::new("slots"),
            all_ports: Set::new("all_ports"),
            ports: Map::new("ports"),
            hairpins: Set::new("hairpins"),
            hosts: HostMaps::new(),
            routed: Set::new(match A::FAMILY {
                Family::V4 => "routed4",
                Family::V6 => "routed6",
            }),
        }
    }

    /// Applies entries to the table of the family.
    pub(super) async fn edit(
        &self,
        mut edit: Edit<'_, '_>,
        entries: &BTreeSet<BalancerEntry>,
    ) -> io::Result<()> {
        let (mut slots, mut all_ports, mut ports) = (Vec::new(), Vec::new(), Vec::new());
        let mut hairpins = Vec::new();
        let mut hosts = Vec::new();
        for entry in entries {
            let Some(address) = typed::<A>(address_of(entry)) else {
                continue;
            };
            match *entry {
                BalancerEntry::Service(_) | BalancerEntry::Published(..) => {}
                BalancerEntry::AllPorts(_) => all_ports.push((address, ())),
                BalancerEntry::Port(_, mapping) => {
                    let (protocol, port) = port_key(mapping.port);
                    ports.push((((address, protocol), port), mapping.target));
                }
                BalancerEntry::Slot {
                    number, backend, ..
                } => slots.extend(typed(backend).map(|backend| ((address, number), backend))),
                BalancerEntry::Backend(_) => hairpins.push(((address, address), ())),
                BalancerEntry::Host(_, mac) => hosts.push((address, mac)),
            }
        }
        edit.apply(&self.slots, slots).await?;
        edit.apply(&self.all_ports, all_ports).await?;
        edit.apply(&self.ports, ports).await?;
        edit.apply(&self.hairpins, hairpins).await?;
        self.hosts.edit(&mut edit, &hosts).await
    }

    /// Applies entries to the table of the bridge.
    pub(super) async fn edit_bridge(
        &self,
        mut edit: Edit<'_, '_>,
        entries: &BTreeSet<BalancerEntry>,
    ) -> io::Result<()> {
        let routed = entries
            .iter()
            .filter(|entry| matches!(entry, BalancerEntry::Service(_) | BalancerEntry::Backend(_)));
        let routed = routed.filter_map(|entry| Some((typed(address_of(entry))?, ())));
        edit.apply(&self.routed, routed.collect()).await
    }

    /// Adds the chains of the family's table.
    pub(super) fn add_rules(
        &self,
        transaction: &mut Transaction<'_>,
        layout: &BalancerLayout,
        (bridge, _): BridgeLink,
    ) {
        let service = destination::<A>;
        let note_protocol = Rule::new().add_to(&used_protocols(), operand::protocol());
        (transaction.add_dynamic_set(&used_protocols()))
            .add_chain(&DNAT)
            .add_rule(&DNAT, note_protocol);
        udp_flows::add_rule::<A>(transaction, &DNAT);
        for range in SlotRange::all() {
            let backend = || service().and(slot::<A>(range)).map(&self.slots);
            let to_any_port = Rule::new().if_in(service(), &self.all_ports);
            transaction.add_rule(&DNAT, to_any_port.dnat(backend()));
            let key = service()
                .and(operand::protocol())
                .and(operand::destination_port());
            let target = backend().and(key.map(&self.ports));
            transaction.add_rule(&DNAT, Rule::new().dnat_with_port(target));
        }
        if let Some(gateway) = layout.gateways.iter().find_map(|it| typed::<A>(*it)) {
            let to_itself = Rule::new().if_in(source::<A>().and(destination()), &self.hairpins);
            (transaction.add_chain(&SNAT)).add_rule(&SNAT, to_itself.snat(constant(gateway)));
        }
        if A::FAMILY == Family::V6 {
            // IPv6 has no setting for this.
            let redirect = Rule::new().if_icmp(Family::V6, REDIRECT);
            (transaction.add_chain(&OUTPUT)).add_rule(&OUTPUT, redirect.drop());
        }
        add_retry_rules::<A>(transaction);
        if layout.has_published_ports {
            self.hosts.add_rules(transaction, layout, bridge);
        }
    }

    /// Adds the rules of the family to the table of the bridge.
    pub(super) fn add_bridge_rules(
        &self,
        transaction: &mut Transaction<'_>,
        layout: &BalancerLayout,
        (_, mac): BridgeLink,
    ) {
        if let Some(host) = layout.host.filter(|_| layout.has_published_ports) {
            host_echoes::add_rules(transaction, &self.routed, host, mac);
        }
        transaction.add_chain(&BRIDGE_INPUT);
        if A::FAMILY == Family::V6 {
            for kind in NEIGHBOUR_DISCOVERY {
                let discovery = Rule::new().if_icmp(Family::V6, kind);
                transaction.add_rule(&BRIDGE_INPUT, discovery.accept());
            }
        }
        for address in [source::<A>(), destination::<A>()] {
            let routed = Rule::new().if_for_other_host().if_in(address, &self.routed);
            let routed = routed.set_destination_mac(constant(mac));
            transaction.add_rule(&BRIDGE_INPUT, routed.set_packet_type_host());
        }
    }
}

/// Drops the first refusal of a connection to a port of a service that has accepted connections. The client repeats its SYN, and selects a
/// backend again. A server closes its port at the stop signal, some milliseconds before the nodes know of that signal.
fn add_retry_rules<A: Address + Copy>(transaction: &mut Transaction<'_>) {
    let accepting = Set::<(A, u16)>::new("accepting");
    let refused = Set::<(A, u16)>::new("refused");
    let service = || source::<A>().and(operand::source_port());
    let client = || destination::<A>().and(operand::destination_port());
    let reply = |flags| {
        Rule::new()
            .if_tcp_flags(SYN | RST | ACK, flags)
            .if_destination_was_translated()
    };
    // Only the refusal of a SYN has the sequence number zero.
    let refusal = reply(RST | ACK)
        .if_equal(operand::transport_header(4), [0; 4])
        .if_in(service(), &accepting)
        .if_not_in(client(), &refused)
        .add_to(&refused, client());
    (transaction.add_dynamic_set(&accepting))
        .add_expiring_set(&refused, REFUSAL_KEPT)
        .add_chain(&REPLIES)
        .add_rule(&REPLIES, reply(SYN | ACK).add_to(&accepting, service()))
        .add_rule(&REPLIES, refusal.drop());
}

/// Returns the set with the protocols of all connections since the table of a family was installed.
pub(super) fn used_protocols() -> Set<Protocol> {
    Set::new("used_protocols")
}

fn slot<A: Address>(range: SlotRange) -> Operand<u32> {
    let numbers = range.first..range.first + range.count;
    match range.is_sticky {
        true => source::<A>().hash(numbers),
        false => operand::random_in(numbers),
    }
}

fn address_of(entry: &BalancerEntry) -> IpAddr {
    match *entry {
        BalancerEntry::Service(address)
        | BalancerEntry::AllPorts(address)
        | BalancerEntry::Port(address, _)
        | BalancerEntry::Published(address, _)
        | BalancerEntry::Slot {
            service: address, ..
        }
        | BalancerEntry::Backend(address)
        | BalancerEntry::Host(address, _) => address,
    }
}
