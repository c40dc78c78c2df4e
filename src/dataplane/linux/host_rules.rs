//! The nftables rules for interfaces of endpoints in the host's own namespace: their guard, and published ports.
//!
//! A packet for a published port passes the host's INPUT rules like one for a local server. Then a copy goes to the network's
//! gateway, and the packet is dropped. Replies take the same way back. So no packet is forwarded: the FORWARD rules and `ip_forward`
//! do not matter, and the client keeps its address.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use nix::net::if_::if_nametoindex;
use tokio::{sync::Notify, task::JoinSet};

use super::{
    namespace,
    nft::{
        Address, Chain, Hook, InterfaceName, Protocol, Rule, Set, Table, TableFamily, Transaction,
        operand::{self, constant},
        port_key, typed,
    },
};
use crate::core::model::{Family, Port};

const FORWARD: Chain = Chain::filter("forward", Hook::Forward, -10);
const INPUT: Chain = Chain::filter("input", Hook::Input, -10);
/// Before connection tracking, and after the firewall of the host.
const EARLY: Chain = Chain::filter("prerouting", Hook::Prerouting, -310);
const LATE: Chain = Chain::filter("input", Hook::Input, 300);

/// The values `established` and `related` of `ct state`.
const KNOWN_CONNECTIONS: [u32; 2] = [2, 4];
/// ICMP messages that containers may send to a host: echo requests, neighbour solicitations and advertisements.
const ALLOWED_ICMP: [(Family, u8); 4] = [
    (Family::V4, 8),
    (Family::V6, 128),
    (Family::V6, 135),
    (Family::V6, 136),
];

/// The interface of an endpoint in the host's namespace. No packet is forwarded from or to it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HostLink {
    /// The only ports of the host that accept connections through it; `None`: all.
    pub allowed: Option<BTreeSet<Port>>,
    /// The gateways of its network.
    pub gateways: Vec<IpAddr>,
    /// The published ports of that network, each with the addresses at which it is open; empty: all.
    pub published: BTreeMap<Port, BTreeSet<IpAddr>>,
}

/// The rules of a host. They stay when the daemon ends.
#[derive(Default)]
pub struct HostRules {
    /// By the name of the interface.
    links: BTreeMap<String, HostLink>,
    /// `None` until the kernel has the rules of `links`.
    installed: Option<InstalledRules>,
}

struct InstalledRules {
    tables: Arc<[Table; 3]>,
    count: usize,
    /// The indexes of the links.
    indexes: Vec<Option<u32>>,
    _listeners: Vec<JoinSet<()>>,
}

impl HostRules {
    /// Returns whether there are no links.
    pub fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    /// Adds a link, unless it is known.
    pub async fn add(
        &mut self,
        name: &str,
        link: HostLink,
        changed: &Arc<Notify>,
    ) -> io::Result<()> {
        let mut links = self.links.clone();
        links.entry(name.to_owned()).or_insert(link);
        self.set(links, changed).await
    }

    /// Replaces all links, unless the kernel has their rules. `changed` is notified when another program changes these.
    pub async fn set(
        &mut self,
        links: BTreeMap<String, HostLink>,
        changed: &Arc<Notify>,
    ) -> io::Result<()> {
        let indexes = indexes_of(&links);
        let before = self.installed.take();
        if links == self.links && before.as_ref().is_some_and(|it| it.indexes == indexes) {
            self.installed = before;
            return Ok(());
        }
        let tables = before.map_or_else(|| Arc::new(tables()), |before| before.tables);
        self.links = links;
        let (mut count, mut listeners) = (0, Vec::new());
        if self.links.is_empty() {
            delete(&tables).await?;
        } else {
            let [guard, v4, v6] = &*tables;
            count += self.install_guard(guard).await?;
            count += self.install_ports::<Ipv4Addr>(v4, &indexes).await?;
            count += self.install_ports::<Ipv6Addr>(v6, &indexes).await?;
            for table in tables.iter() {
                listeners.push(table.listen(changed.clone()).await?);
            }
        }
        self.installed = Some(InstalledRules {
            tables,
            count,
            indexes,
            _listeners: listeners,
        });
        Ok(())
    }

    /// Lets the next [`Self::set`] install all rules again.
    pub fn invalidate(&mut self) {
        namespace::close_in_background(self.installed.take());
    }

    /// Returns the desired and the actual number of rules.
    pub async fn count(&self) -> io::Result<(usize, usize)> {
        let installed = self.installed.as_ref();
        let installed = installed.ok_or_else(|| io::Error::other("they are not installed"))?;
        if installed.indexes != indexes_of(&self.links) {
            return Err(io::Error::other("they are those of a former interface"));
        }
        let mut actual = 0;
        for table in installed.tables.iter() {
            actual += table.rule_count().await?;
        }
        Ok((installed.count, actual))
    }

    async fn install_guard(&self, table: &Table) -> io::Result<usize> {
        let mut transaction = table.transaction();
        transaction.reset_table().add_chain(&FORWARD);
        for (name, link) in &self.links {
            let interface = InterfaceName::new(name);
            let from_link = || Rule::new().if_equal(operand::input_interface(), interface);
            let to_link = Rule::new().if_equal(operand::output_interface(), interface);
            transaction.add_rule(&FORWARD, from_link().drop());
            transaction.add_rule(&FORWARD, to_link.drop());
            let Some(allowed) = &link.allowed else {
                continue;
            };
            let known = KNOWN_CONNECTIONS
                .map(|state| from_link().if_equal(operand::connection_state(), state));
            let icmp = ALLOWED_ICMP.map(|(family, kind)| from_link().if_icmp(family, kind));
            let ports = allowed.iter().map(|port| {
                let (protocol, number) = port_key(*port);
                let of_protocol = from_link().if_equal(operand::protocol(), protocol);
                of_protocol.if_equal(operand::destination_port(), number)
            });
            transaction.add_chain(&INPUT);
            for rule in known.into_iter().chain(icmp).chain(ports) {
                transaction.add_rule(&INPUT, rule.accept());
            }
            transaction.add_rule(&INPUT, from_link().drop());
        }
        transaction.commit().await?;
        Ok(transaction.rule_count())
    }

    async fn install_ports<A: Address + Copy>(
        &self,
        table: &Table,
        indexes: &[Option<u32>],
    ) -> io::Result<usize> {
        let links = self.links.iter().zip(indexes);
        let links = links.filter(|((_, link), _)| !link.published.is_empty());
        let links = links.filter_map(|((name, link), index)| {
            let gateway = link.gateways.iter().find_map(|it| typed::<A>(*it))?;
            Some((name, link, (gateway, (*index)?)))
        });
        let links: Vec<_> = links.collect();
        if links.is_empty() {
            return table.delete().await.map(|()| 0);
        }
        let mut transaction = table.transaction();
        transaction.reset_table().add_chain(&EARLY).add_chain(&LATE);
        for (name, link, (_, index)) in &links {
            let ports = all_ports(*index);
            let keys = link.published.keys().map(|port| port_key(*port));
            transaction.add_set(&ports).add_elements(&ports, keys);
            let reply = Rule::new()
                .if_equal(operand::input_interface(), InterfaceName::new(name))
                .if_in(operand::protocol().and(operand::source_port()), &ports)
                .if_source_is_local();
            transaction.add_rule(&EARLY, reply.duplicate_to_destination::<A>().drop());
        }
        for rule in local_clients() {
            transaction.add_rule(&EARLY, rule.clone().accept());
            transaction.add_rule(&LATE, rule.accept());
        }
        for (_, link, next_hop) in links {
            add_requests(&mut transaction, link, next_hop);
        }
        transaction.commit().await?;
        Ok(transaction.rule_count())
    }
}

/// Removes the rules that a daemon has left.
pub(super) async fn clear() -> io::Result<()> {
    let tables = tables();
    let deleted = delete(&tables).await;
    namespace::close_in_background(tables);
    deleted
}

fn indexes_of(links: &BTreeMap<String, HostLink>) -> Vec<Option<u32>> {
    let names = links.keys();
    names
        .map(|name| if_nametoindex(name.as_str()).ok())
        .collect()
}

fn tables() -> [Table; 3] {
    [
        Table::new(TableFamily::Inet, "weft-host"),
        Table::new(TableFamily::Ip, "weft-ports"),
        Table::new(TableFamily::Ip6, "weft-ports"),
    ]
}

/// The other tables do not exist without the guard, which is deleted last.
async fn delete(tables: &[Table; 3]) -> io::Result<()> {
    let [guard, ..] = tables;
    // A kernel without nftables has no rules.
    if guard.rule_count().await.is_ok_and(|count| count > 0) {
        for table in tables.iter().rev() {
            table.delete().await?;
        }
    }
    Ok(())
}

fn all_ports(index: u32) -> Set<(Protocol, u16)> {
    Set::new(format!("ports{index}"))
}

/// Matches the host itself and its containers. Their addresses are not unique in the cluster, so a proxy of the daemon serves them.
fn local_clients() -> [Rule; 5] {
    fn from<const N: usize>(prefix: &[u8; N]) -> Rule {
        Rule::new().if_equal(operand::input_interface_prefix(), *prefix)
    }
    [
        from(b"lo\0"),
        from(b"docker"),
        from(b"podman"),
        from(b"cni"),
        from(b"weft"),
    ]
}

/// Adds the rules that send requests to the gateway, and the ICMP errors about their replies: those contain the path MTU.
fn add_requests<A: Address + Copy>(
    transaction: &mut Transaction<'_>,
    link: &HostLink,
    (gateway, index): (A, u32),
) {
    let anywhere = Set::new(format!("anywhere{index}"));
    let at_address = Set::new(format!("at_address{index}"));
    transaction.add_set(&anywhere).add_set(&at_address);
    for (port, addresses) in &link.published {
        let (protocol, number) = port_key(*port);
        transaction.add_elements(
            &anywhere,
            addresses.is_empty().then_some((protocol, number)),
        );
        let addresses = addresses.iter().filter_map(|it| typed::<A>(*it));
        transaction.add_elements(&at_address, addresses.map(|it| ((it, protocol), number)));
    }
    let port = operand::protocol().and(operand::destination_port());
    let address_and_port = operand::destination::<A>()
        .and(operand::protocol())
        .and(operand::destination_port());
    for request in [
        Rule::new().if_in(port, &anywhere),
        Rule::new().if_in(address_and_port, &at_address),
    ] {
        let tracked = request.clone().if_destination_is_local();
        transaction.add_rule(&EARLY, tracked.no_track());
        let sent = request
            .if_destination_is_local()
            .duplicate(constant(gateway), index);
        transaction.add_rule(&LATE, sent.drop());
    }
    // The type of the message, and the positions of the protocol and the source port of the packet in it.
    let (kind, at_protocol, at_port) = match A::FAMILY {
        Family::V4 => (3, 17, 28),
        Family::V6 => (2, 14, 48),
    };
    let quoted = operand::transport_header(at_protocol).and(operand::transport_header(at_port));
    let error = Rule::new()
        .if_icmp(A::FAMILY, kind)
        .if_in(quoted, &all_ports(index))
        .if_destination_is_local();
    transaction.add_rule(&EARLY, error.duplicate(constant(gateway), index));
}
