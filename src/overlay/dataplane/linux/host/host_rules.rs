//! The nftables rules for interfaces of endpoints in the host's own namespace.
//!
//! Release 0.3.0 served published ports with rules that copied their packets to the network's gateway, and the replies back. After an
//! upgrade, such rules remain for the TCP connections that are still open: they take the segments that belong to no socket of the host.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use nix::net::if_::if_nametoindex;
use tokio::{sync::Notify, task::JoinSet};

use crate::{
    core::model::{Family, Port, PortProtocol},
    linux::{
        kernel::namespace,
        nft::{
            Address, Chain, Hook, InterfaceName, Protocol, Rule, Set, Table, TableFamily,
            Transaction,
            operand::{self, constant},
            port_key,
            tcp_flag::SYN,
            typed,
        },
    },
};

const FORWARD: Chain = Chain::filter("forward", Hook::Forward, -10);
const INPUT: Chain = Chain::filter("input", Hook::Input, -10);
/// Before connection tracking, and after the firewall of the host.
const EARLY: Chain = Chain::filter("prerouting", Hook::Prerouting, -310);
const LATE: Chain = Chain::filter("input", Hook::Input, 300);

/// The values `established` and `related` of `ct state`.
const KNOWN_CONNECTIONS: [u32; 2] = [2, 4];
/// The values `new` and `invalid`.
const UNKNOWN_CONNECTIONS: [u32; 2] = [8, 1];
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
    /// The published ports of that network with open TCP connections of release 0.3.0, each with its addresses.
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

    /// Returns whether the kernel has rules for the published ports of release 0.3.0.
    #[doc(hidden)]
    pub async fn has_port_rules() -> bool {
        let tables = tables();
        let mut count = 0;
        for table in &tables[1..] {
            // A kernel without nftables has no rules.
            count += table.rule_count().await.unwrap_or_default();
        }
        namespace::close_in_background(tables);
        count > 0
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
        let links = Set::new("links");
        let mut transaction = table.transaction();
        transaction
            .reset_table()
            .add_chain(&FORWARD)
            .add_set(&links);
        transaction.add_elements(
            &links,
            self.links.keys().map(|name| InterfaceName::new(name)),
        );
        for interface in [operand::input_interface(), operand::output_interface()] {
            transaction.add_rule(&FORWARD, Rule::new().if_in(interface, &links).drop());
        }
        if self.links.values().any(|link| link.allowed.is_some()) {
            self.restrict_input(&mut transaction);
        }
        transaction.commit().await?;
        Ok(transaction.rule_count())
    }

    /// Adds the rules of the links with allowed ports. Their number is constant, because each packet to the host passes them.
    fn restrict_input(&self, transaction: &mut Transaction<'_>) {
        let restricted = Set::new("restricted");
        let open_ports = Set::new("open_ports");
        transaction.add_set(&restricted).add_set(&open_ports);
        for (name, link) in &self.links {
            if let Some(allowed) = &link.allowed {
                let interface = InterfaceName::new(name);
                let ports = allowed.iter().map(|port| port_key(*port));
                let ports = ports.map(|(protocol, number)| ((interface, protocol), number));
                transaction.add_elements(&restricted, [interface]);
                transaction.add_elements(&open_ports, ports);
            }
        }
        let of_others = Rule::new().if_not_in(operand::input_interface(), &restricted);
        let known =
            KNOWN_CONNECTIONS.map(|state| Rule::new().if_equal(operand::connection_state(), state));
        let icmp = ALLOWED_ICMP.map(|(family, kind)| Rule::new().if_icmp(family, kind));
        let key = operand::input_interface()
            .and(operand::protocol())
            .and(operand::destination_port());
        let to_open_port = Rule::new().if_in(key, &open_ports);
        transaction.add_chain(&INPUT);
        for rule in [of_others]
            .into_iter()
            .chain(known)
            .chain(icmp)
            .chain([to_open_port])
        {
            transaction.add_rule(&INPUT, rule.accept());
        }
        transaction.add_rule(&INPUT, Rule::new().drop());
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
        for (name, link, (gateway, index)) in links {
            let ports = Set::<u16>::new(format!("ports{index}"));
            let tcp = link
                .published
                .keys()
                .filter(|port| port.protocol == PortProtocol::Tcp);
            transaction
                .add_set(&ports)
                .add_elements(&ports, tcp.map(|port| port.number));
            let reply = Rule::new()
                .if_equal(operand::input_interface(), InterfaceName::new(name))
                .if_equal(operand::protocol(), Protocol::TCP)
                .if_in(operand::source_port(), &ports)
                .if_source_is_local();
            transaction.add_rule(&EARLY, reply.duplicate_to_destination::<A>().drop());
            for state in UNKNOWN_CONNECTIONS {
                let request = Rule::new()
                    .if_tcp_flags(SYN, 0)
                    .if_in(operand::destination_port(), &ports)
                    .if_equal(operand::connection_state(), state);
                transaction.add_rule(&LATE, request.duplicate(constant(gateway), index).drop());
            }
        }
        transaction.commit().await?;
        Ok(transaction.rule_count())
    }
}

/// Removes the rules that a daemon has left.
pub(crate) async fn clear() -> io::Result<()> {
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
