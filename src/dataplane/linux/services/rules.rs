//! The nftables rules and maps of services in a network's namespace.
//!
//! The bridge passes all packets from and to backends to the IP layer, which tracks their connections. The first packet to a service
//! selects a slot, and is translated to the backend of that slot. The client keeps its address.
//!
//! The client of a published port is outside of the network, so no route leads back to it. Its packets have the MAC address of the host
//! through which they came. Each node stores that host in the mark of the connection, and sends the replies to it.

use std::{collections::BTreeSet, io, net::IpAddr};

use crate::{
    core::{
        model::{Family, Mac},
        services::{BalancerEntry, SlotRange},
    },
    linux::nft::{
        Address, Chain, Hook, Map, Operand, Protocol, Rule, Set, Table, Transaction, Value,
        operand::{self, connection_mark, constant, destination, source},
        port_key, typed,
    },
};

/// The mark of packets of published ports. It selects a default route, and is removed before the packet enters a tunnel.
pub(super) const PUBLISHED_MARK: u32 = 1;
/// Types of ICMPv6: neighbour solicitation and advertisement, and redirect.
const NEIGHBOUR_DISCOVERY: [u8; 2] = [135, 136];
const REDIRECT: u8 = 137;

/// After connection tracking.
const MARK: Chain = Chain::filter("marks", Hook::Prerouting, -150);
const DNAT: Chain = Chain::nat("balance", Hook::Prerouting, -110);
const SNAT: Chain = Chain::nat("hairpin", Hook::Postrouting, 100);
/// After the address of the backend was replaced in a reply.
const REPLIES: Chain = Chain::filter("replies", Hook::Postrouting, 200);
const OUTPUT: Chain = Chain::filter("output", Hook::Output, 0);
const BRIDGE_INPUT: Chain = Chain::filter("prerouting", Hook::Prerouting, -300);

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

/// What to do with the elements of each set.
pub(super) enum Edit<'a, 't> {
    /// Creates the set, and adds them.
    Create(&'a mut Transaction<'t>),
    Add(&'a mut Transaction<'t>),
    Delete(&'a mut Transaction<'t>),
    /// Counts the elements that only they or only the kernel's set have.
    Compare(&'a Table, &'a mut usize),
}

/// The sets and maps of one address family.
pub(super) struct FamilyMaps<A> {
    slots: Map<(A, u32), A>,
    all_ports: Set<A>,
    ports: Map<((A, Protocol), u16), u16>,
    published: Map<(Protocol, u16), A>,
    published_targets: Map<(Protocol, u16), u16>,
    /// Each backend with itself.
    hairpins: Set<(A, A)>,
    hosts: Set<A>,
    host_marks: Map<Mac, u32>,
    marked_hosts: Map<u32, A>,
    /// In the table of the bridge: services and backends.
    routed: Set<A>,
}

impl<A: Address + Copy> FamilyMaps<A> {
    pub(super) fn new() -> Self {
        Self {
            slots: Map::new("slots"),
            all_ports: Set::new("all_ports"),
            ports: Map::new("ports"),
            published: Map::new("published"),
            published_targets: Map::new("published_targets"),
            hairpins: Set::new("hairpins"),
            hosts: Set::new("hosts"),
            host_marks: Map::new("host_marks"),
            marked_hosts: Map::new("marked_hosts"),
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
        let (mut published, mut targets, mut hairpins) = (Vec::new(), Vec::new(), Vec::new());
        let mut hosts = Vec::new();
        for entry in entries {
            let Some(address) = typed::<A>(address_of(entry)) else {
                continue;
            };
            match *entry {
                BalancerEntry::Service(_) => {}
                BalancerEntry::AllPorts(_) => all_ports.push((address, ())),
                BalancerEntry::Port(_, mapping) => {
                    let (protocol, port) = port_key(mapping.port);
                    ports.push((((address, protocol), port), mapping.target));
                }
                BalancerEntry::Published(_, mapping) => {
                    published.push((port_key(mapping.port), address));
                    targets.push((port_key(mapping.port), mapping.target));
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
        edit.apply(&self.published, published).await?;
        edit.apply(&self.published_targets, targets).await?;
        edit.apply(&self.hairpins, hairpins).await?;
        let addresses = hosts.iter().map(|(address, _)| (*address, ()));
        edit.apply(&self.hosts, addresses.collect()).await?;
        let marks = hosts.iter().map(|(_, mac)| (*mac, mark_of(*mac)));
        edit.apply(&self.host_marks, marks.collect()).await?;
        let marked = hosts.iter().map(|(address, mac)| (mark_of(*mac), *address));
        edit.apply(&self.marked_hosts, marked.collect()).await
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
        let port = || operand::protocol().and(operand::destination_port());
        let host = layout.host.filter(|_| layout.has_published_ports);
        let from_host = host.map(|mac| Rule::new().if_equal(connection_mark(), mark_of(mac)));
        let note_protocol = Rule::new().add_to(&used_protocols(), operand::protocol());
        (transaction.add_dynamic_set(&used_protocols()))
            .add_chain(&DNAT)
            .add_rule(&DNAT, note_protocol);
        if let Some(from_host) = from_host.clone() {
            // The connection keeps the address of the host, which the replies get as their source.
            let to_service = from_host.set_destination(port().map(&self.published));
            transaction.add_rule(&DNAT, to_service);
        }
        for range in SlotRange::all() {
            let backend = || service().and(slot::<A>(range)).map(&self.slots);
            if let Some(from_host) = from_host.clone() {
                let target = backend().and(port().map(&self.published_targets));
                transaction.add_rule(&DNAT, from_host.dnat_with_port(target));
            }
            let to_any_port = Rule::new().if_in(service(), &self.all_ports);
            transaction.add_rule(&DNAT, to_any_port.dnat(backend()));
            let key = service()
                .and(operand::protocol())
                .and(operand::destination_port());
            let target = backend().and(key.map(&self.ports));
            transaction.add_rule(&DNAT, Rule::new().dnat_with_port(target));
        }
        if let Some(from_host) = from_host {
            // Without a backend: the address of the service is local, so the kernel refuses the connection.
            transaction.add_rule(&DNAT, from_host.dnat(port().map(&self.published)));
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
        if layout.has_published_ports {
            self.add_reply_rules(transaction, bridge);
        }
    }

    /// Adds the rules of the family to the table of the bridge.
    pub(super) fn add_bridge_rules(&self, transaction: &mut Transaction<'_>, (_, mac): BridgeLink) {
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

    fn add_reply_rules(&self, transaction: &mut Transaction<'_>, bridge: u32) {
        let from_outside = Rule::new()
            .if_reply(false)
            .if_not_in(source::<A>(), &self.hosts)
            .set_connection_mark(operand::source_mac().map(&self.host_marks));
        let published = Rule::new().if_not_equal(connection_mark(), 0);
        let reply = Rule::new()
            .if_reply(true)
            .duplicate(connection_mark().map(&self.marked_hosts), bridge);
        (transaction.add_chain(&MARK).add_chain(&REPLIES))
            .add_rule(&MARK, from_outside)
            .add_rule(&MARK, published.set_mark(PUBLISHED_MARK))
            .add_rule(&REPLIES, reply.drop());
    }
}

/// Returns the set with the protocols of all connections since the table of a family was installed.
pub(super) fn used_protocols() -> Set<Protocol> {
    Set::new("used_protocols")
}

/// Adds the rule that gives the packets of published ports the MAC address of this host.
pub(super) fn add_bridge_output(transaction: &mut Transaction<'_>, layout: &BalancerLayout) {
    let mut published = Rule::new().if_equal(operand::mark(), PUBLISHED_MARK);
    if let Some(host) = layout.host {
        published = published.set_source_mac(host);
    }
    (transaction.add_chain(&OUTPUT)).add_rule(&OUTPUT, published.set_mark(0));
}

impl Edit<'_, '_> {
    async fn apply<K: Value, V: Value>(
        &mut self,
        map: &Map<K, V>,
        entries: Vec<(K, V)>,
    ) -> io::Result<()> {
        match self {
            Self::Create(transaction) => {
                transaction.add_set(map).add_entries(map, entries);
            }
            Self::Add(transaction) => {
                transaction.add_entries(map, entries);
            }
            Self::Delete(transaction) => {
                transaction.delete_elements(map, entries.into_iter().map(|(key, _)| key));
            }
            Self::Compare(table, differing) => {
                let actual = match table.entries(map).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                    actual => actual?,
                };
                let [desired, actual] = [entries, actual].map(|all| {
                    let all = all
                        .iter()
                        .map(|(key, value)| (key.encode(), value.encode()));
                    all.collect::<BTreeSet<_>>()
                });
                **differing += desired.symmetric_difference(&actual).count();
            }
        }
        Ok(())
    }
}

fn slot<A: Address>(range: SlotRange) -> Operand<u32> {
    let numbers = range.first..range.first + range.count;
    match range.is_sticky {
        true => source::<A>().hash(numbers),
        false => operand::random_in(numbers),
    }
}

/// Returns the mark of the connections through a host. The end of its MAC address is its IPv4 address, or a hash.
fn mark_of(Mac([.., a, b, c, d]): Mac) -> u32 {
    u32::from_be_bytes([a, b, c, d]).max(1)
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
