//! The nftables rules and sets of a network's policy. The rules depend only on the mode and the subnets.
//!
//! ```text
//! bridge  sources   a local endpoint sends only with its own MAC address and addresses
//!         route     unicast packets for the network pass the IP layer, which tracks their connections
//!         forward   the bridge itself forwards only ARP, neighbour discovery and echoes
//! inet    forward   each packet needs a permission for the client, the server and the port of its connection
//!         reversed  the same for a TCP connection that the kernel has tracked from its server
//! ```
//!
//! The server and its port come from the reply direction of the connection, so the address of a service needs no rule. No rule accepts
//! a packet because its connection is established, so a removed permission ends it. With `audit`, the rules only record.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use weft_core::policy::{DENIED_FLOWS_MAX, PolicyClass, PolicyElement};

use super::reversed_udp;
use crate::{
    core::model::{EndpointId, Family, Mac, Prefix},
    linux::{
        OpenConnection,
        kernel::address::LINK_LOCAL,
        nft::{
            Address, Chain, Edit, Hook, InterfaceName, Map, Operand, Protocol, Rule, Set,
            Transaction,
            operand::{
                self, connection_source, connection_source_port, constant, destination,
                input_interface, mark, protocol, source, source_mac,
            },
            port_key,
            tcp_flag::SYN,
            typed,
        },
        overlay::{announce::ETHERTYPE_ARP, name::TUNNEL_PREFIX},
        probes::{
            echoes::{AT_ETHERTYPE, NEIGHBOUR_ADVERTISEMENT, NEIGHBOUR_SOLICITATION},
            tunnel_probes::ETHERTYPE,
        },
        services::rules::{NEIGHBOUR_DISCOVERY, REDIRECT},
    },
};

/// Before the rules of services.
const SOURCES: Chain = Chain::filter("sources", Hook::Prerouting, -320);
const ROUTE: Chain = Chain::filter("route", Hook::Prerouting, -310);
/// In the bridge, after the replies to echoes have got their Ethertype.
const FORWARD: Chain = Chain::filter("forward", Hook::Forward, 10);
const FORWARD_REVERSED: Chain = Chain::filter("reversed", Hook::Forward, 11);
const OUTPUT: Chain = Chain::filter("output", Hook::Output, 0);

/// The types of ICMP and ICMPv6 for `ping`.
const PINGS: [(Family, u8); 4] = [
    (Family::V4, 8),
    (Family::V4, 0),
    (Family::V6, 128),
    (Family::V6, 129),
];
/// The label of a TCP connection that was open before it was tracked, and whose first tracked packet came from its server.
const REVERSED: [u8; 16] = 1_u128.to_le_bytes();

/// The properties of a network that the rules depend on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PolicyLayout {
    /// `false` if the rules only record.
    pub is_enforced: bool,
    /// The subnets.
    pub subnets: Vec<Prefix>,
}

/// The client, the server, the protocol and the port.
pub(super) type FlowKey<A> = (((A, A), Protocol), u16);

/// The client, the class of the server, the protocol and the port.
type PortGrant<A> = (((A, u32), Protocol), u16);

/// The server and its port, and the client and its port.
type ConnectionKey<A> = (((A, u16), A), u16);

/// The sets and maps of one address family.
pub(super) struct PolicySets<A> {
    /// In the table of the bridge.
    sources: Set<(InterfaceName, A)>,
    pub(super) stray: Set<(FlowKey<A>, InterfaceName)>,
    /// In the other table.
    classes: Map<A, u32>,
    hosts: Set<A>,
    host_macs: Set<(A, Mac)>,
    allowed: Set<(A, u32)>,
    allowed_ports: Set<PortGrant<A>>,
    pub(super) denied: Set<FlowKey<A>>,
    /// The connections from before the rules.
    earlier: Set<ConnectionKey<A>>,
}

/// Which end of a tracked connection counts as its client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Orientation {
    Tracked,
    Reversed,
}

/// The packets for which each kind of permission is looked up. A packet must match one of the rules.
pub(super) struct GrantConditions {
    /// For permissions that name the port.
    pub(super) one_port: Vec<Rule>,
    /// For permissions without ports.
    pub(super) all_ports: Vec<Rule>,
}

/// The sets of both families: the ports of the bridge, and the classes that permit any client.
fn macs() -> Set<(InterfaceName, Mac)> {
    Set::new("macs")
}

fn open() -> Set<u32> {
    Set::new("open")
}

fn open_ports() -> Set<((u32, Protocol), u16)> {
    Set::new("open_ports")
}

/// Applies elements to the table of the family `inet`.
pub(super) async fn edit_inet(
    mut edit: Edit<'_, '_>,
    elements: &BTreeSet<PolicyElement>,
) -> io::Result<()> {
    let mut all = Vec::new();
    let mut ports = Vec::new();
    for element in elements {
        if let PolicyElement::Grant {
            client: None,
            class,
            port,
        } = *element
        {
            match port.map(port_key) {
                Some((protocol, port)) => ports.push((((class.0, protocol), port), ())),
                None => all.push((class.0, ())),
            }
        }
    }
    edit.apply(&open(), all).await?;
    edit.apply(&open_ports(), ports).await?;
    PolicySets::<Ipv4Addr>::new()
        .edit(&mut edit, elements)
        .await?;
    PolicySets::<Ipv6Addr>::new()
        .edit(&mut edit, elements)
        .await
}

/// Applies elements to the table of the bridge. `links` has the port of each local endpoint.
pub(super) async fn edit_bridge(
    mut edit: Edit<'_, '_>,
    elements: &BTreeSet<PolicyElement>,
    links: &BTreeMap<EndpointId, InterfaceName>,
) -> io::Result<()> {
    let mut of_ports = Vec::new();
    let mut v4 = Vec::new();
    let mut v6 = Vec::new();
    for element in elements {
        if let PolicyElement::Mac(endpoint, mac) = element {
            of_ports.extend(links.get(endpoint).map(|link| ((*link, *mac), ())));
        } else if let PolicyElement::Address(endpoint, address) = element
            && let Some(link) = links.get(endpoint)
        {
            v4.extend(typed::<Ipv4Addr>(*address).map(|address| ((*link, address), ())));
            v6.extend(typed::<Ipv6Addr>(*address).map(|address| ((*link, address), ())));
        }
    }
    edit.apply(&macs(), of_ports).await?;
    edit.apply(&PolicySets::new().sources, v4).await?;
    edit.apply(&PolicySets::new().sources, v6).await
}

/// Adds the chains of the bridge's table.
pub(super) fn add_bridge_rules(
    transaction: &mut Transaction<'_>,
    layout: &PolicyLayout,
    bridge: Mac,
) {
    let v4 = PolicySets::<Ipv4Addr>::new();
    let v6 = PolicySets::<Ipv6Addr>::new();
    let arp = || Rule::new().if_equal(operand::link_header(AT_ETHERTYPE), ETHERTYPE_ARP);
    let icmpv6 = |kind| Rule::new().if_icmp(Family::V6, kind);
    let from_tunnel = Rule::new().if_equal(operand::input_interface_prefix(), TUNNEL_PREFIX);
    let foreign_mac = Rule::new().if_not_in(input_interface().and(source_mac()), &macs());
    let foreign_target = icmpv6(NEIGHBOUR_ADVERTISEMENT).if_not_in(
        input_interface().and(operand::transport_header(8)),
        &v6.sources,
    );
    let link_local = icmpv6(NEIGHBOUR_SOLICITATION)
        .if_equal(operand::network_header(Family::V6, 8), [0xfe, 0x80])
        .if_not_equal(
            source(),
            typed(LINK_LOCAL.0.addr()).unwrap_or(Ipv6Addr::UNSPECIFIED),
        );
    let refuse = |rule: Rule| {
        let recorded = [v4.record_stray(&rule), v6.record_stray(&rule)].concat();
        recorded.into_iter().chain([layout.deny(rule)])
    };

    // The usual packets come first.
    let own_mac = || Rule::new().if_in(input_interface().and(source_mac()), &macs());
    let mut sources = vec![
        from_tunnel.clone().accept(),
        own_mac()
            .if_in(input_interface().and(source()), &v4.sources)
            .accept(),
        layout.deny(foreign_target),
        own_mac()
            .if_in(input_interface().and(source()), &v6.sources)
            .accept(),
    ];
    sources.extend(refuse(foreign_mac));
    let permitted = [
        arp().if_in(input_interface().and(operand::arp_sender()), &v4.sources),
        arp().if_equal(operand::arp_sender(), Ipv4Addr::UNSPECIFIED),
        icmpv6(NEIGHBOUR_SOLICITATION).if_equal(source(), Ipv6Addr::UNSPECIFIED),
        link_local,
    ];
    sources.extend(permitted.map(Rule::accept));
    sources.extend(refuse(Rule::new()));

    let discovery = NEIGHBOUR_DISCOVERY.map(|kind| icmpv6(kind).accept());
    let mut route = v4.route(layout, bridge);
    route.extend(discovery.clone());
    route.extend(v6.route(layout, bridge));

    let mut forward = discovery.to_vec();
    let echo = Rule::new().if_equal(operand::link_header(AT_ETHERTYPE), ETHERTYPE);
    forward.extend([arp().accept(), echo.accept(), layout.deny(from_tunnel)]);
    forward.extend(refuse(Rule::new()));

    (transaction.add_limited_set(&v4.stray, DENIED_FLOWS_MAX as u32))
        .add_limited_set(&v6.stray, DENIED_FLOWS_MAX as u32);
    for (chain, rules) in [(SOURCES, sources), (ROUTE, route), (FORWARD, forward)] {
        add_chain(transaction, &chain, rules);
    }
}

/// Adds the chains of the table of the family `inet`. They keep the class of the server in the mark of the packet, and clear it again.
pub(super) fn add_inet_rules(
    transaction: &mut Transaction<'_>,
    layout: &PolicyLayout,
    open_connections: &[OpenConnection],
) {
    let v4 = PolicySets::<Ipv4Addr>::new();
    let v6 = PolicySets::<Ipv6Addr>::new();
    let label = || operand::connection_labels().masked(REVERSED);
    let accept = |rule: Rule| rule.set_mark(0).accept();
    let always = GrantConditions {
        one_port: vec![Rule::new()],
        all_ports: vec![Rule::new()],
    };
    let permitted = |orientation: Orientation, conditions: &GrantConditions| {
        let is_reply = !orientation.is_client_reply();
        let mut lookups = v4.permitted(orientation, conditions);
        lookups.extend(v6.permitted(orientation, conditions));
        for rule in &conditions.one_port {
            let with_port = mark().and(protocol()).and(connection_source_port(is_reply));
            lookups.push(rule.clone().if_in(with_port, &open_ports()));
        }
        for rule in &conditions.all_ports {
            lookups.push(rule.clone().if_in(mark(), &open()));
        }
        let lookups = lookups.into_iter().map(accept);
        let mut rules = vec![
            Rule::new().set_mark(0),
            v4.load_class(Rule::new(), is_reply),
            v6.load_class(Rule::new(), is_reply),
        ];
        rules.extend(lookups.clone());
        rules.push(Rule::new().set_mark(PolicyClass::NETWORK.0));
        rules.extend(lookups);
        rules.push(Rule::new().set_mark(0));
        rules
    };
    let refused = |orientation: Orientation, condition: Rule| {
        let rules = [
            v4.refuse(orientation, &condition, layout),
            v6.refuse(orientation, &condition, layout),
        ]
        .concat();
        rules
            .into_iter()
            .chain([layout.deny(condition.set_mark(0))])
    };

    // Some protocols accept only packets that no router has forwarded (RFC 5082).
    let unrouted = [Family::V4, Family::V6].map(|family| {
        let forwarded = Rule::new().if_equal(operand::time_to_live(family), [u8::MAX - 1]);
        forwarded.set_time_to_live(family, u8::MAX)
    });
    let mut tracked = unrouted.to_vec();
    // Their packets need the mark that they have.
    tracked.extend([v4.accept_published(layout), v6.accept_published(layout)]);
    tracked.push(v4.label_reversed(transaction, open_connections));
    tracked.push(v6.label_reversed(transaction, open_connections));
    tracked.extend(permitted(Orientation::Tracked, &always));
    // A SYN never counts as reversed, so the next chain opens no connection.
    let is_reversed = Rule::new()
        .if_not_equal(label(), [0; 16])
        .if_tcp_flags(SYN, 0);
    let related = Rule::new().if_related();
    tracked.extend([is_reversed.accept(), related.accept()]);
    tracked.extend(PINGS.map(|(family, kind)| Rule::new().if_icmp(family, kind).accept()));
    tracked.extend(v4.accept_published_for_hosts());
    tracked.extend(v6.accept_published_for_hosts());
    tracked.extend(reversed_udp::label_rules(layout));
    tracked.extend(permitted(
        Orientation::Reversed,
        &reversed_udp::grant_conditions(layout),
    ));
    tracked.extend(refused(
        Orientation::Reversed,
        reversed_udp::record_condition(layout),
    ));
    tracked.extend(refused(Orientation::Tracked, Rule::new()));

    let others = [
        Rule::new().if_equal(label(), [0; 16]),
        Rule::new().if_not_equal(protocol(), Protocol::TCP),
        Rule::new().if_tcp_flags(SYN, SYN),
    ];
    let mut reversed = others.map(Rule::accept).to_vec();
    reversed.extend(permitted(Orientation::Reversed, &always));
    reversed.extend(refused(Orientation::Reversed, Rule::new()));

    (transaction.add_limited_set(&v4.denied, DENIED_FLOWS_MAX as u32))
        .add_limited_set(&v6.denied, DENIED_FLOWS_MAX as u32);
    add_chain(transaction, &FORWARD, tracked);
    add_chain(transaction, &FORWARD_REVERSED, reversed);
    // IPv6 has no setting for this.
    let redirect = Rule::new().if_icmp(Family::V6, REDIRECT);
    add_chain(transaction, &OUTPUT, vec![redirect.drop()]);
}

impl<A: Address + Copy> PolicySets<A> {
    pub(super) fn new() -> Self {
        let name = |name| match A::FAMILY {
            Family::V4 => format!("{name}4"),
            Family::V6 => format!("{name}6"),
        };
        Self {
            sources: Set::new(name("sources")),
            stray: Set::new(name("stray")),
            classes: Map::new(name("classes")),
            hosts: Set::new(name("hosts")),
            host_macs: Set::new(name("host_macs")),
            allowed: Set::new(name("allowed")),
            allowed_ports: Set::new(name("allowed_ports")),
            denied: Set::new(name("denied")),
            earlier: Set::new(name("earlier")),
        }
    }

    async fn edit(
        &self,
        edit: &mut Edit<'_, '_>,
        elements: &BTreeSet<PolicyElement>,
    ) -> io::Result<()> {
        let mut classes = Vec::new();
        let mut hosts = Vec::new();
        let mut allowed = Vec::new();
        let mut ports = Vec::new();
        for element in elements {
            match *element {
                PolicyElement::Class(address, class) => {
                    classes.extend(typed(address).map(|address| (address, class.0)));
                }
                PolicyElement::RemoteHost(address, mac) => {
                    hosts.extend(typed::<A>(address).map(|address| ((address, mac), ())));
                }
                PolicyElement::Grant {
                    client,
                    class,
                    port,
                } => match (client.and_then(typed), port.map(port_key)) {
                    (Some(client), Some((protocol, port))) => {
                        ports.push(((((client, class.0), protocol), port), ()));
                    }
                    (Some(client), None) => allowed.push(((client, class.0), ())),
                    (None, _) => {}
                },
                PolicyElement::Mac(..) | PolicyElement::Address(..) => {}
            }
        }
        let addresses = hosts.iter().map(|((address, _), ())| (*address, ()));
        edit.apply(&self.hosts, addresses.collect()).await?;
        edit.apply(&self.host_macs, hosts).await?;
        edit.apply(&self.classes, classes).await?;
        edit.apply(&self.allowed, allowed).await?;
        edit.apply(&self.allowed_ports, ports).await
    }

    /// Returns the address and the mask of each subnet of the family.
    fn subnets(layout: &PolicyLayout) -> impl Iterator<Item = (A, A)> {
        let subnets = layout.subnets.iter();
        subnets.filter_map(|subnet| typed(subnet.0.network()).zip(typed(subnet.0.netmask())))
    }

    /// Records the TCP and UDP packets that match a rule of the bridge.
    fn record_stray(&self, rule: &Rule) -> [Rule; 2] {
        [Protocol::TCP, Protocol::UDP].map(|kind| {
            let flow = source::<A>().and(destination()).and(protocol());
            let key = flow.and(operand::destination_port()).and(input_interface());
            let rule = rule.clone().if_equal(protocol(), kind);
            rule.count_in(&self.stray, key)
        })
    }

    fn route(&self, layout: &PolicyLayout, bridge: Mac) -> Vec<Rule> {
        let rules = Self::subnets(layout).flat_map(|(subnet, mask)| {
            let routed = Rule::new()
                .if_for_other_host()
                .if_equal(destination().masked(mask), subnet);
            // The routers of both nodes must not use up the time to live of a packet between neighbours.
            let short_lived = routed
                .clone()
                .if_equal(operand::time_to_live(A::FAMILY).masked([!3]), [0])
                .if_not_equal(operand::input_interface_prefix(), TUNNEL_PREFIX);
            [
                short_lived.set_time_to_live(A::FAMILY, 4),
                routed
                    .set_destination_mac(constant(bridge))
                    .set_packet_type_host()
                    .accept(),
            ]
        });
        rules.collect()
    }

    /// Adds the set of the open connections, and returns the rule that labels one if its server sends the first tracked packet.
    fn label_reversed(&self, transaction: &mut Transaction<'_>, open: &[OpenConnection]) -> Rule {
        let key = |server: SocketAddr, client: SocketAddr| {
            let server = (typed::<A>(server.ip())?, server.port());
            Some((((server, typed(client.ip())?), client.port()), ()))
        };
        let ends: BTreeSet<_> = open.iter().map(|open| (open.server, open.client)).collect();
        // A client could claim the role of the server.
        let undisputed = ends
            .iter()
            .filter(|(server, client)| !ends.contains(&(*client, *server)));
        let keys = undisputed.filter_map(|(server, client)| key(*server, *client));
        transaction
            .add_set(&self.earlier)
            .add_entries(&self.earlier, keys);
        let packet = source().and(operand::source_port()).and(destination());
        Rule::new()
            .if_new_connection()
            .if_tcp_flags(SYN, 0)
            .if_in(packet.and(operand::destination_port()), &self.earlier)
            .add_connection_labels(REVERSED)
    }

    /// Accepts outside clients that come through the published port of another node. Those of this node do not pass this chain.
    fn accept_published(&self, layout: &PolicyLayout) -> Rule {
        let marked = Rule::new().if_not_equal(operand::connection_mark(), 0);
        let client = || connection_source::<A>(false);
        let from_outside = Self::subnets(layout).fold(marked, |rule, (subnet, mask)| {
            rule.if_not_equal(client().masked(mask), subnet)
        });
        // The last condition selects the family, also if it has no subnet.
        from_outside.if_not_in(client(), &self.hosts).accept()
    }

    /// Accepts the programs of that node, which have the address of its host. Their packets have not passed its router, which replaces
    /// the MAC address. The replies to a host's own connections are checked by its node.
    fn accept_published_for_hosts(&self) -> [Rule; 2] {
        let client = connection_source::<A>(false);
        let rules = [
            Rule::new().if_in(source().and(source_mac()), &self.host_macs),
            Rule::new().if_reply(true).if_in(client, &self.hosts),
        ];
        rules.map(Rule::accept)
    }

    /// Loads the class of one end of the connection. The rule ends if that end is unknown or pending.
    fn load_class(&self, rule: Rule, is_reply: bool) -> Rule {
        rule.set_mark_to(connection_source(is_reply).map(&self.classes))
    }

    fn permitted(&self, orientation: Orientation, conditions: &GrantConditions) -> Vec<Rule> {
        let is_reply = orientation.is_client_reply();
        let ends = || connection_source::<A>(is_reply).and(mark());
        let with_port = ends().and(protocol());
        let with_port = with_port.and(connection_source_port(!is_reply));
        let mut rules = Vec::new();
        for rule in &conditions.one_port {
            rules.push(rule.clone().if_in(with_port.clone(), &self.allowed_ports));
        }
        for rule in &conditions.all_ports {
            rules.push(rule.clone().if_in(ends(), &self.allowed));
        }
        rules
    }

    /// Records a packet, and refuses it if both ends are known. Otherwise TCP repeats it, and may then have a permission.
    fn refuse(
        &self,
        orientation: Orientation,
        condition: &Rule,
        layout: &PolicyLayout,
    ) -> Vec<Rule> {
        let is_reply = orientation.is_client_reply();
        let ends: Operand<(A, A)> = connection_source(is_reply).and(connection_source(!is_reply));
        let key = ends.and(protocol()).and(connection_source_port(!is_reply));
        let mut rules = vec![condition.clone().count_in(&self.denied, key)];
        if layout.is_enforced {
            let known = self.load_class(self.load_class(condition.clone(), false), true);
            let known = known.set_mark(0);
            rules.extend([known.clone().reset_tcp(), known.prohibit()]);
        }
        rules
    }
}

impl Orientation {
    fn is_client_reply(self) -> bool {
        self == Self::Reversed
    }
}

impl PolicyLayout {
    /// Ends a chain for a packet without a permission.
    fn deny(&self, rule: Rule) -> Rule {
        if self.is_enforced {
            rule.drop()
        } else {
            rule.accept()
        }
    }
}

fn add_chain(transaction: &mut Transaction<'_>, chain: &Chain, rules: Vec<Rule>) {
    transaction.add_chain(chain);
    for rule in rules {
        transaction.add_rule(chain, rule);
    }
}
