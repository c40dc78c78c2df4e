//! The rules of the host that close the other interfaces of containers with an enforced policy.
//!
//! ```text
//! bridge  forward   a default bridge forwards no frame of a neighbour to such a container; marks the frames to its former addresses
//! inet    forward   the host routes only replies and published ports to it
//! inet    hairpin   masquerades the connections to published ports between it and its neighbours, if Docker has no proxy
//! ```
//!
//! A port ends with its container, but an address stays in the rules until the daemon removes it. Meanwhile another container may get
//! that address, so the bridge has the last word on its own frames.
//!
//! A filter in the container would not work: the host masquerades the containers of other bridges with the address of the gateway.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use ipnet::IpNet;
use nix::libc;
use tokio::{sync::Notify, task::JoinSet};

use super::interfaces::SandboxInterface;
use crate::{
    core::model::Family,
    linux::{
        kernel::namespace,
        nft::{
            Address, Chain, Edit, Hook, InterfaceName, Rule, Set, Table, TableFamily,
            operand::{self, destination, input_interface, output_interface, source},
            typed,
        },
    },
};

const TABLE: &str = "weft-uplinks";
/// In the bridge, this is before `br_netfilter` changes the type of a packet.
const FORWARD: Chain = Chain::filter("forward", Hook::Forward, -200);
/// After the NAT rules of the engine.
const HAIRPIN: Chain = Chain::nat("hairpin", Hook::Postrouting, 110);
/// The mark of a frame that a bridge forwards to a closed address, but to no closed port. It ends at the container's namespace.
const OF_OTHER_CONTAINER: u32 = u32::from_be_bytes(*b"wefu");

/// The two tables. They exist only while they protect an interface, and stay when the daemon ends.
pub struct UplinkFilter {
    tables: Vec<Table>,
    /// `None` if the state of the kernel is unknown.
    installed: Option<BTreeSet<UplinkElement>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum UplinkElement {
    /// A port of a default bridge.
    Port(String),
    /// An address, and the interface of the host that leads to it.
    Closed(IpAddr, String),
    /// The address of a [`Self::Closed`]. Two interfaces of the host can lead to the same one.
    Address(IpAddr),
    /// As [`Self::Closed`], for a bridge that the user has created. It is closed only for other bridges, because it may publish ports without NAT.
    Shared(IpAddr, String),
    /// A subnet in which the engine translates only the destination of connections to published ports.
    Hairpin(IpNet),
}

/// The sets of one address family.
struct UplinkSets<A> {
    closed: Set<(A, InterfaceName)>,
    shared: Set<(A, InterfaceName)>,
    /// The addresses of `closed`, in the table of the bridges.
    addresses: Set<A>,
}

impl Default for UplinkFilter {
    fn default() -> Self {
        Self {
            tables: [TableFamily::Inet, TableFamily::Bridge]
                .map(|family| Table::new(family, TABLE))
                .into(),
            installed: None,
        }
    }
}

impl Drop for UplinkFilter {
    fn drop(&mut self) {
        namespace::close_in_background(std::mem::take(&mut self.tables));
    }
}

impl UplinkFilter {
    /// Notifies `changed` when another program changes a table, until the result is dropped.
    pub async fn listen(&self, changed: &Arc<Notify>) -> io::Result<Vec<JoinSet<()>>> {
        let mut listeners = Vec::new();
        for table in &self.tables {
            listeners.push(table.listen(changed.clone()).await?);
        }
        Ok(listeners)
    }

    /// Closes exactly these interfaces, as far as they have a port.
    pub async fn apply(&mut self, interfaces: &[&SandboxInterface]) -> io::Result<()> {
        let desired: BTreeSet<_> = interfaces.iter().copied().flat_map(elements).collect();
        match self.installed.take() {
            Some(before) if before == desired => {}
            _ if desired.is_empty() => self.remove().await?,
            Some(before)
                if !before.is_empty()
                    && hairpins(&before) == hairpins(&desired)
                    && self.change(&before, &desired).await.is_ok() => {}
            _ => self.install(&desired).await?,
        }
        self.installed = Some(desired);
        Ok(())
    }

    /// Lets the next [`Self::apply`] write all rules.
    pub fn invalidate(&mut self) {
        self.installed = None;
    }

    /// Returns whether the kernel has the result of the last [`Self::apply`].
    pub async fn is_intact(&self) -> io::Result<bool> {
        let Some(installed) = &self.installed else {
            return Ok(false);
        };
        let mut differences = 0;
        for table in &self.tables {
            let expected = if installed.is_empty() {
                0
            } else {
                rules(table).len() + hairpin_rules(table, installed).len()
            };
            differences += table.rule_count().await?.abs_diff(expected);
            edit_sets(table, Edit::Compare(table, &mut differences), installed).await?;
        }
        Ok(differences == 0)
    }

    pub(crate) async fn remove(&self) -> io::Result<()> {
        for table in &self.tables {
            // A kernel without nftables has no rules.
            if table.rule_count().await.is_ok() {
                table.delete().await?;
            }
        }
        Ok(())
    }

    async fn install(&self, elements: &BTreeSet<UplinkElement>) -> io::Result<()> {
        for table in &self.tables {
            let mut transaction = table.transaction();
            edit_sets(table, Edit::Create(transaction.reset_table()), elements).await?;
            transaction.add_chain(&FORWARD);
            for rule in rules(table) {
                transaction.add_rule(&FORWARD, rule);
            }
            let masquerades = hairpin_rules(table, elements);
            if !masquerades.is_empty() {
                transaction.add_chain(&HAIRPIN);
            }
            for rule in masquerades {
                transaction.add_rule(&HAIRPIN, rule);
            }
            transaction.commit().await?;
        }
        Ok(())
    }

    async fn change(
        &self,
        before: &BTreeSet<UplinkElement>,
        after: &BTreeSet<UplinkElement>,
    ) -> io::Result<()> {
        for table in &self.tables {
            let mut transaction = table.transaction();
            edit_sets(table, Edit::Delete(&mut transaction), &(before - after)).await?;
            edit_sets(table, Edit::Add(&mut transaction), &(after - before)).await?;
            transaction.commit().await?;
        }
        Ok(())
    }
}

impl<A: Address + Copy> UplinkSets<A> {
    fn new() -> Self {
        let version = if A::FAMILY == Family::V4 { 4 } else { 6 };
        Self {
            closed: Set::new(format!("closed{version}")),
            shared: Set::new(format!("shared{version}")),
            addresses: Set::new(format!("addresses{version}")),
        }
    }

    async fn edit(
        &self,
        edit: &mut Edit<'_, '_>,
        elements: &BTreeSet<UplinkElement>,
    ) -> io::Result<()> {
        let entry =
            |address, link: &str| Some(((typed::<A>(address)?, InterfaceName::new(link)), ()));
        let mut closed = Vec::new();
        let mut shared = Vec::new();
        for element in elements {
            match element {
                UplinkElement::Closed(address, link) => closed.extend(entry(*address, link)),
                UplinkElement::Shared(address, link) => shared.extend(entry(*address, link)),
                UplinkElement::Port(_) | UplinkElement::Address(_) | UplinkElement::Hairpin(_) => {}
            }
        }
        edit.apply(&self.closed, closed).await?;
        edit.apply(&self.shared, shared).await
    }

    async fn edit_addresses(
        &self,
        edit: &mut Edit<'_, '_>,
        elements: &BTreeSet<UplinkElement>,
    ) -> io::Result<()> {
        let mut addresses = Vec::new();
        for element in elements {
            if let UplinkElement::Address(address) = element {
                addresses.extend(typed::<A>(*address).map(|address| (address, ())));
            }
        }
        edit.apply(&self.addresses, addresses).await
    }

    /// With `br_netfilter`, the frames within a bridge also pass the rules of the host.
    fn mark_for_other_container(&self) -> Rule {
        Rule::new()
            .if_in(destination(), &self.addresses)
            .if_not_in(output_interface(), &ports())
            .set_mark(OF_OTHER_CONTAINER)
    }

    fn rules(&self) -> Vec<Rule> {
        let to = |set| Rule::new().if_in(destination().and(output_interface()), set);
        // With `br_netfilter`, the frames within a bridge also pass this chain.
        let from_other_bridge = to(&self.shared)
            .if_equal(
                operand::input_interface_kind(),
                InterfaceName::new("bridge"),
            )
            .if_not_in(destination().and(input_interface()), &self.shared);
        let rules = [to(&self.closed), from_other_bridge].map(|refused| {
            // An invalid packet has no direction. It may belong to a permitted connection, which a reset would end.
            let of_client = refused.clone().if_reply(false);
            [
                of_client.clone().count().reset_tcp(),
                of_client.prohibit(),
                refused.drop(),
            ]
        });
        rules.concat()
    }

    /// Lets the server reply to the host. The bridge would drop a direct reply, or its ARP exchange.
    fn masquerades(&self, network: A, mask: A) -> Vec<Rule> {
        let published = Rule::new()
            .if_destination_was_translated()
            .if_equal(source().masked(mask), network)
            .if_equal(destination().masked(mask), network);
        let rules = [source::<A>(), destination::<A>()].map(|end| {
            published
                .clone()
                .if_in(end.and(output_interface()), &self.closed)
                .masquerade()
        });
        rules.into()
    }
}

fn ports() -> Set<InterfaceName> {
    Set::new("ports")
}

fn elements(interface: &SandboxInterface) -> Vec<UplinkElement> {
    let Some(port) = &interface.port else {
        return Vec::new();
    };
    let link = port.bridge().unwrap_or(&port.link.name);
    let addresses = interface.addresses.iter().map(|address| address.0.addr());
    if port.is_shared() {
        return addresses
            .map(|address| UplinkElement::Shared(address, link.to_owned()))
            .collect();
    }
    let gateways = port.hairpin_gateways.iter();
    let in_bridge = port
        .bridge()
        .map(|_| UplinkElement::Port(port.link.name.clone()));
    addresses
        .flat_map(|address| {
            [
                UplinkElement::Closed(address, link.to_owned()),
                UplinkElement::Address(address),
            ]
        })
        .chain(in_bridge)
        .chain(gateways.map(|gateway| UplinkElement::Hairpin(gateway.0.trunc())))
        .collect()
}

async fn edit_sets(
    table: &Table,
    mut edit: Edit<'_, '_>,
    elements: &BTreeSet<UplinkElement>,
) -> io::Result<()> {
    if table.family == TableFamily::Inet {
        UplinkSets::<Ipv4Addr>::new()
            .edit(&mut edit, elements)
            .await?;
        return UplinkSets::<Ipv6Addr>::new()
            .edit(&mut edit, elements)
            .await;
    }
    UplinkSets::<Ipv4Addr>::new()
        .edit_addresses(&mut edit, elements)
        .await?;
    UplinkSets::<Ipv6Addr>::new()
        .edit_addresses(&mut edit, elements)
        .await?;
    let mut names = Vec::new();
    for element in elements {
        if let UplinkElement::Port(name) = element {
            names.push((InterfaceName::new(name), ()));
        }
    }
    edit.apply(&ports(), names).await
}

fn hairpins(elements: &BTreeSet<UplinkElement>) -> Vec<IpNet> {
    let subnets = elements.iter().filter_map(|element| match element {
        UplinkElement::Hairpin(subnet) => Some(*subnet),
        UplinkElement::Port(_)
        | UplinkElement::Address(_)
        | UplinkElement::Closed(..)
        | UplinkElement::Shared(..) => None,
    });
    subnets.collect()
}

fn hairpin_rules(table: &Table, elements: &BTreeSet<UplinkElement>) -> Vec<Rule> {
    if table.family == TableFamily::Bridge {
        return Vec::new();
    }
    let rules = hairpins(elements)
        .into_iter()
        .flat_map(|subnet| match subnet {
            IpNet::V4(subnet) => UplinkSets::new().masquerades(subnet.network(), subnet.netmask()),
            IpNet::V6(subnet) => UplinkSets::new().masquerades(subnet.network(), subnet.netmask()),
        });
    rules.collect()
}

fn rules(table: &Table) -> Vec<Rule> {
    if table.family == TableFamily::Bridge {
        // `br_netfilter` forwards a frame for the host if it is for a published port.
        let of_neighbour = Rule::new()
            .if_in(output_interface(), &ports())
            .if_not_equal(operand::packet_type(), [libc::PACKET_HOST]);
        return vec![
            of_neighbour.count().drop(),
            UplinkSets::<Ipv4Addr>::new().mark_for_other_container(),
            UplinkSets::<Ipv6Addr>::new().mark_for_other_container(),
        ];
    }
    let permitted = [
        Rule::new().if_reply(true),
        Rule::new().if_destination_was_translated(),
        Rule::new().if_related(),
        Rule::new().if_equal(operand::mark(), OF_OTHER_CONTAINER),
    ];
    [
        permitted.map(Rule::accept).to_vec(),
        UplinkSets::<Ipv4Addr>::new().rules(),
        UplinkSets::<Ipv6Addr>::new().rules(),
    ]
    .concat()
}
