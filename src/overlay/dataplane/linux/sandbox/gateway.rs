//! Lets the interface of a Docker container in the gateway bridge behave like its only interface in a bridge of its own.
//!
//! ```text
//! neighbours  drops the packets that the host has routed from another port of the bridge
//! incoming    passes a connection to a server that listens on an address of a Weft network
//! unbound     refuses a UDP flow without a server, so that conntrack does not keep its destination
//! outgoing    masquerades a client that has bound such an address
//! ```
//!
//! Only packets that would otherwise be lost are translated, so the container's own rules and routes keep working. All state ends
//! with the sandbox, and none depends on the firewall of the host.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr},
};

use ipnet::{IpNet, Ipv4Net};
use rtnetlink::packet_route::{
    RouteNetlinkMessage,
    route::{RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric},
};

use super::{
    interfaces::{SandboxInterface, SandboxInterfaces},
    uplink,
};
use crate::linux::{
    OpenSandbox,
    kernel::{
        address, link, namespace,
        netlink::{Netlink, NetlinkChange},
    },
    nft::{
        Chain, Hook, InterfaceName, Protocol, Rule, Set, Table, TableFamily,
        operand::{self, constant, destination, source},
        typed,
    },
};

const TABLE: &str = "weft-gateway";
const NEIGHBOURS: Chain = Chain::filter("neighbours", Hook::Prerouting, -300);
/// After the container's own NAT rules.
const INCOMING: Chain = Chain::nat("incoming", Hook::Prerouting, -90);
const OUTGOING: Chain = Chain::nat("outgoing", Hook::Postrouting, 110);
/// After all rules of the container, and after IPVS.
const UNBOUND: Chain = Chain::filter("unbound", Hook::Input, 1_000);

/// The desired uplink of one sandbox.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GatewayUplink {
    /// The interface of the gateway bridge.
    pub bridge: String,
    /// The addresses of the sandbox in the Weft networks that are not internal.
    pub addresses: BTreeSet<IpAddr>,
    /// The limit for the MTU of the default routes. `None` leaves them as they are.
    pub mtu: Option<u32>,
}

/// What an uplink cannot do on this host.
#[derive(Clone, Copy, Debug, Default)]
pub struct GatewayLimits {
    /// The engine runs without its proxy, so containers of the bridge do not reach each other's published ports.
    pub lacks_proxy: bool,
    /// The kernel lacks `nft_socket` or `nft_reject_ipv4`, so published ports do not reach servers on the addresses of Weft networks.
    pub lacks_socket_lookup: bool,
}

/// The values that the rules depend on.
struct GatewayRules {
    interface: InterfaceName,
    outer: Ipv4Net,
    /// The addresses of the host in the bridge.
    gateways: Vec<Ipv4Addr>,
    own: Vec<Ipv4Addr>,
}

impl GatewayUplink {
    /// Adds the parts that are missing. Removes the rules if the sandbox has left the bridge.
    pub async fn apply(&self, sandbox: &OpenSandbox) -> io::Result<GatewayLimits> {
        let table = Table::in_namespace(sandbox.file.try_clone()?, TableFamily::Ip, TABLE);
        let applied = self.apply_with(sandbox, &table).await;
        namespace::close_in_background(table);
        applied
    }

    async fn apply_with(&self, sandbox: &OpenSandbox, table: &Table) -> io::Result<GatewayLimits> {
        let interfaces = SandboxInterfaces::read(sandbox).await?.all;
        let found = interfaces.iter().find_map(|interface| {
            let port = interface
                .port
                .as_ref()
                .filter(|port| port.bridge() == Some(&self.bridge))?;
            Some((interface, &port.link, ipv4_address(interface)?))
        });
        let Some((interface, port, outer)) = found.filter(|_| !self.addresses.is_empty()) else {
            table.delete().await?;
            return Ok(GatewayLimits::default());
        };
        let host = Netlink::open()?;
        if !port.is_isolated {
            link::isolate(&host, port.index).await?;
        }
        let of_host = address::list(&host).await.map_err(io::Error::other)?;
        let rules = GatewayRules {
            interface: InterfaceName::new(&interface.name),
            outer,
            gateways: address::of(port.bridge, &of_host)
                .filter_map(|address| typed(address.0.addr()))
                .collect(),
            own: self.addresses.iter().copied().filter_map(typed).collect(),
        };
        let has_socket_lookup = rules.install(table).await?;
        if let Some(mtu) = self.mtu {
            let for_ipv6 = interfaces
                .iter()
                .find(|other| other.name == uplink::INTERFACE);
            limit_default_routes(sandbox, interface, mtu).await?;
            if let Some(for_ipv6) = for_ipv6 {
                limit_default_routes(sandbox, for_ipv6, mtu).await?;
            }
        }
        Ok(GatewayLimits {
            lacks_proxy: port.has_hairpin_mode,
            lacks_socket_lookup: !has_socket_lookup,
        })
    }
}

impl GatewayRules {
    /// Installs the best rules that the kernel accepts, unless it has them. Returns whether they translate incoming connections.
    async fn install(&self, table: &Table) -> io::Result<bool> {
        let installed = match table.entries(&addresses()).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let desired = self.elements();
        let has_elements = installed.len() == desired.len()
            && installed.iter().all(|(key, ())| desired.contains(key));
        let count = table.rule_count().await?;
        let variants = [
            self.with_incoming(self.to_listening_address()),
            self.with_incoming(self.to_first_address()),
            self.fixed().to_vec(),
        ];
        let translates = |count| count > self.fixed().len();
        if has_elements && variants.iter().any(|rules| rules.len() == count) {
            return Ok(translates(count));
        }
        let mut outcome = Ok(false);
        for rules in variants {
            let mut transaction = table.transaction();
            transaction
                .reset_table()
                .add_set(&addresses())
                .add_elements(&addresses(), desired.clone());
            for chain in [NEIGHBOURS, INCOMING, UNBOUND, OUTGOING] {
                transaction.add_chain(&chain);
            }
            for (chain, rule) in rules {
                transaction.add_rule(&chain, rule);
            }
            outcome = transaction
                .commit()
                .await
                .map(|()| translates(transaction.rule_count()));
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Returns the elements of [`addresses`].
    fn elements(&self) -> Vec<(Ipv4Addr, InterfaceName)> {
        let all = self.own.iter().copied().chain([self.outer.addr()]);
        all.map(|address| (address, self.interface)).collect()
    }

    fn fixed(&self) -> [(Chain, Rule); 2] {
        let of_subnet = Rule::new()
            .if_equal(operand::input_interface(), self.interface)
            .if_equal(source().masked(self.outer.netmask()), self.outer.network());
        // The sandbox receives its own broadcasts.
        let others = self.gateways.iter().copied().chain([self.outer.addr()]);
        let of_neighbour = others.fold(of_subnet, |rule, address| {
            rule.if_not_equal(source(), address)
        });
        let of_bound_client = Rule::new()
            .if_not_equal(source(), self.outer.addr())
            .if_in(source().and(operand::output_interface()), &addresses());
        [
            (NEIGHBOURS, of_neighbour.drop()),
            (OUTGOING, of_bound_client.masquerade()),
        ]
    }

    /// Finds the address with a socket. The kernel looks for one only at the destination of the packet, so the rules try each address
    /// there, and restore the destination.
    fn to_listening_address(&self) -> Vec<Rule> {
        let outer = || constant(self.outer.addr());
        let mut rules = Vec::from_iter(self.own.iter().map(|own| {
            let is_bound = Rule::new()
                .set_destination(constant(*own))
                .if_for_socket(false);
            is_bound.set_destination(outer()).dnat(constant(*own))
        }));
        rules.push(Rule::new().set_destination(outer()));
        rules
    }

    /// For a user namespace, in which rules cannot change headers.
    fn to_first_address(&self) -> Vec<Rule> {
        Vec::from_iter(self.own.first().map(|own| Rule::new().dnat(constant(*own))))
    }

    /// Returns all rules, with these translations for the connections that have no socket at the address of the uplink.
    fn with_incoming(&self, translations: Vec<Rule>) -> Vec<(Chain, Rule)> {
        let unchanged = [
            Rule::new().if_not_equal(operand::input_interface(), self.interface),
            Rule::new().if_not_equal(destination(), self.outer.addr()),
            Rule::new()
                .if_not_equal(operand::protocol(), Protocol::TCP)
                .if_not_equal(operand::protocol(), Protocol::UDP),
            Rule::new().if_for_socket(false),
            Rule::new().if_for_socket(true),
        ];
        let new_flow = Rule::new()
            .if_new_connection()
            .if_equal(operand::protocol(), Protocol::UDP)
            .if_in(destination().and(operand::input_interface()), &addresses());
        let unbound = [
            new_flow.clone().if_for_socket(false).accept(),
            new_flow.clone().if_for_socket(true).accept(),
            new_flow.reject_port(),
        ];
        let mut rules = self.fixed().to_vec();
        rules.extend(unchanged.map(|rule| (INCOMING, rule.accept())));
        rules.extend(translations.into_iter().map(|rule| (INCOMING, rule)));
        rules.extend(unbound.map(|rule| (UNBOUND, rule)));
        rules
    }
}

/// The addresses of the sandbox, each with the name of the uplink. They show whether the rules are current.
fn addresses() -> Set<(Ipv4Addr, InterfaceName)> {
    Set::new("addresses")
}

fn ipv4_address(interface: &SandboxInterface) -> Option<Ipv4Net> {
    interface
        .addresses
        .iter()
        .find_map(|address| match address.0 {
            IpNet::V4(address) => Some(address),
            IpNet::V6(_) => None,
        })
}

/// Sets the MTU of the default routes through an interface. A smaller MTU of the link would drop incoming datagrams.
async fn limit_default_routes(
    sandbox: &OpenSandbox,
    interface: &SandboxInterface,
    mtu: u32,
) -> io::Result<()> {
    let mtu = interface
        .port
        .as_ref()
        .map_or(mtu, |port| port.link.mtu.min(mtu));
    let metrics = RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]);
    let inside = namespace::inside(sandbox.file.try_clone()?, Netlink::open).await?;
    let mut routes = Vec::new();
    let listed = inside.list(
        "list routes",
        RouteNetlinkMessage::GetRoute(RouteMessage::default()),
        |part| {
            if let RouteNetlinkMessage::NewRoute(route) = part
                && route.header.table == RouteHeader::RT_TABLE_MAIN
                && route.header.destination_prefix_length == 0
                && route
                    .attributes
                    .contains(&RouteAttribute::Oif(interface.index))
                && !route.attributes.contains(&metrics)
            {
                routes.push(route);
            }
        },
    );
    listed.await.map_err(io::Error::other)?;
    for mut route in routes {
        // The kernel reports flags, such as `linkdown`, that it refuses in a request.
        route.header.flags = RouteFlags::empty();
        route.attributes.retain(|attribute| {
            !matches!(
                attribute,
                RouteAttribute::Metrics(_) | RouteAttribute::CacheInfo(_)
            )
        });
        route.attributes.push(metrics.clone());
        inside
            .execute(NetlinkChange::replace(RouteNetlinkMessage::NewRoute(route)))
            .await?;
    }
    Ok(())
}
