//! The sets, chains and rules of the source filters.
//!
//! The name of each set contains the network, VNI and port, so that a restarted daemon can read the filters from the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use weft_core::overlay::VtepAllowlist;

use super::{
    Address, Chain, Hook, InterfaceName, Operand, Protocol, Rule, Set, Table, Transaction, operand,
};
use crate::{
    WIREGUARD_INTERFACE,
    core::model::{NetworkId, Vni, Vtep},
};

/// The chains run shortly before the default priority of filter chains.
const PRIORITY: i32 = -10;
/// Position of the VNI from the start of the UDP header, in bytes (RFC 7348 §5).
const VNI_OFFSET: u32 = 12;
/// The end of the set names of an encrypted network.
const ENCRYPTED_SUFFIX: &str = "-encrypted";

pub(super) type FilterTable = BTreeMap<TunnelId, VtepAllowlist>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TunnelId {
    pub(super) network: NetworkId,
    pub(super) vni: Vni,
}

/// How a packet finds the rules of its tunnel. Both layouts have the same sets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum RuleLayout {
    /// A lookup of its VNI leads to a chain with only these rules.
    #[default]
    Indexed,
    /// It passes the rules of all tunnels. Releases before 0.5.0 take any other layout for a damaged table, and would drop the packets
    /// of each network until they have set it up again.
    Flat,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FilterDirection {
    Input,
    /// Only for encrypted networks.
    Output,
}

impl FilterDirection {
    fn of(allowlist: &VtepAllowlist) -> impl Iterator<Item = Self> {
        let output = allowlist.is_encrypted.then_some(Self::Output);
        std::iter::once(Self::Input).chain(output)
    }

    fn base_chain(self) -> Chain {
        match self {
            Self::Input => Chain::filter("input", Hook::Input, PRIORITY),
            Self::Output => Chain::filter("output", Hook::Postrouting, PRIORITY),
        }
    }

    fn lookup_chain(self, port: u16) -> Chain {
        Chain::regular(format!("{}-port{port}", self.base_chain().name()))
    }

    /// Two networks share the chain while a VNI passes from one to the other.
    fn tunnel_chain(self, port: u16, vni: Vni) -> Chain {
        Chain::regular(format!("{}-vni{vni}-port{port}", self.base_chain().name()))
    }
}

/// Returns the VNI in the VXLAN header of a packet.
pub(in crate::linux) fn packet_vni() -> Operand<[u8; 3]> {
    operand::transport_header(VNI_OFFSET)
}

/// Returns a value for [`packet_vni`].
pub(in crate::linux) fn vni_bytes(vni: Vni) -> [u8; 3] {
    let [_, bytes @ ..] = vni.get().to_be_bytes();
    bytes
}

/// Returns the transaction that replaces the table by one with these filters.
pub(super) fn replacement<'a>(
    table: &'a Table,
    filters: &FilterTable,
    layout: RuleLayout,
) -> Transaction<'a> {
    let mut transaction = table.transaction();
    if filters.is_empty() {
        transaction.delete_table();
        return transaction;
    }
    transaction.reset_table();
    for (tunnel, allowlist) in filters {
        add_sets(&mut transaction, *tunnel, allowlist);
    }
    replace_rules(&mut transaction, filters, layout);
    transaction
}

/// Replaces the rules of these filters, and keeps their sets.
pub(super) fn replace_rules(
    transaction: &mut Transaction<'_>,
    filters: &FilterTable,
    layout: RuleLayout,
) {
    for chain in base_chains(filters).chain(regular_chains(filters)) {
        transaction.add_chain(&chain).flush_chain(&chain);
    }
    for (tunnel, allowlist) in filters {
        add_rules(transaction, *tunnel, allowlist, layout);
    }
    if layout == RuleLayout::Indexed {
        replace_lookups(transaction, filters);
    }
}

/// Returns the chains that only [`RuleLayout::Indexed`] uses.
pub(super) fn regular_chains(filters: &FilterTable) -> impl Iterator<Item = Chain> {
    (lookups(filters).into_iter()).flat_map(|((direction, port), vnis)| {
        let of_tunnels = (vnis.into_iter()).map(move |vni| direction.tunnel_chain(port, vni));
        of_tunnels.chain([direction.lookup_chain(port)])
    })
}

/// Returns the transaction that adds or updates a filter in an indexed table; `None` if rules would have to be deleted.
pub(super) fn difference<'a>(
    table: &'a Table,
    filters: &FilterTable,
    tunnel: TunnelId,
    wanted: &VtepAllowlist,
) -> Option<Transaction<'a>> {
    let mut transaction = table.transaction();
    match filters.get(&tunnel) {
        None if !filters.is_empty() => {
            add_sets(&mut transaction, tunnel, wanted);
            for direction in FilterDirection::of(wanted) {
                transaction.add_chain(&direction.tunnel_chain(wanted.port, tunnel.vni));
            }
            add_rules(&mut transaction, tunnel, wanted, RuleLayout::Indexed);
            replace_lookups(&mut transaction, filters.iter().chain([(&tunnel, wanted)]));
        }
        Some(before)
            if before.port == wanted.port && before.is_encrypted == wanted.is_encrypted =>
        {
            let sets = MemberSets::of(tunnel, wanted);
            let (added_v4, added_v6) = by_family(wanted.members.difference(&before.members));
            let (removed_v4, removed_v6) = by_family(before.members.difference(&wanted.members));
            transaction
                .add_elements(&sets.v4, added_v4)
                .add_elements(&sets.v6, added_v6)
                .delete_elements(&sets.v4, removed_v4)
                .delete_elements(&sets.v6, removed_v6);
        }
        None | Some(_) => return None,
    }
    Some(transaction)
}

fn base_chains(filters: &FilterTable) -> impl Iterator<Item = Chain> {
    let directions = BTreeSet::from_iter(filters.values().flat_map(FilterDirection::of));
    directions.into_iter().map(FilterDirection::base_chain)
}

/// Returns the VNIs of each direction and port.
fn lookups<'a>(
    filters: impl IntoIterator<Item = (&'a TunnelId, &'a VtepAllowlist)>,
) -> BTreeMap<(FilterDirection, u16), BTreeSet<Vni>> {
    let mut lookups = BTreeMap::<_, BTreeSet<_>>::new();
    for (tunnel, allowlist) in filters {
        for direction in FilterDirection::of(allowlist) {
            let vnis = lookups.entry((direction, allowlist.port)).or_default();
            vnis.insert(tunnel.vni);
        }
    }
    lookups
}

/// Gives the base chains one rule for each port, which leads to the lookup of the VNI.
fn replace_lookups<'a>(
    transaction: &mut Transaction<'_>,
    filters: impl IntoIterator<Item = (&'a TunnelId, &'a VtepAllowlist)>,
) {
    let mut flushed = None;
    for ((direction, port), vnis) in lookups(filters) {
        let base = direction.base_chain();
        if flushed.replace(direction) != Some(direction) {
            transaction.add_chain(&base).flush_chain(&base);
        }
        let lookup = direction.lookup_chain(port);
        let chains = (vnis.iter()).map(|vni| (vni_bytes(*vni), direction.tunnel_chain(port, *vni)));
        transaction.add_chain(&lookup).flush_chain(&lookup);
        transaction.add_rule(&lookup, Rule::new().go_to_by(packet_vni(), chains.clone()));
        // The lookup can miss while these rules are replaced.
        for (vni, chain) in chains {
            transaction.add_rule(
                &lookup,
                Rule::new().if_equal(packet_vni(), vni).go_to(chain),
            );
        }
        transaction.add_rule(&base, to_port(port).go_to(lookup));
    }
}

fn add_sets(transaction: &mut Transaction<'_>, tunnel: TunnelId, allowlist: &VtepAllowlist) {
    let sets = MemberSets::of(tunnel, allowlist);
    let (v4, v6) = by_family(allowlist.members.iter());
    transaction.add_set(&sets.v4).add_elements(&sets.v4, v4);
    transaction.add_set(&sets.v6).add_elements(&sets.v6, v6);
}

fn add_rules(
    transaction: &mut Transaction<'_>,
    tunnel: TunnelId,
    allowlist: &VtepAllowlist,
    layout: RuleLayout,
) {
    let of_tunnel = || match layout {
        RuleLayout::Indexed => Rule::new(),
        RuleLayout::Flat => to_port(allowlist.port).if_equal(packet_vni(), vni_bytes(tunnel.vni)),
    };
    let mut add_drop = |direction: FilterDirection, packets: Rule| {
        let chain = match layout {
            RuleLayout::Indexed => direction.tunnel_chain(allowlist.port, tunnel.vni),
            RuleLayout::Flat => direction.base_chain(),
        };
        transaction.add_rule(&chain, packets.count().drop());
    };
    if allowlist.is_encrypted {
        let wireguard = InterfaceName::new(WIREGUARD_INTERFACE);
        for (direction, interface) in [
            (FilterDirection::Input, operand::input_interface()),
            (FilterDirection::Output, operand::output_interface()),
        ] {
            add_drop(direction, of_tunnel().if_not_equal(interface, wireguard));
        }
    }
    let sets = MemberSets::of(tunnel, allowlist);
    add_drop(FilterDirection::Input, from_others(of_tunnel(), &sets.v4));
    add_drop(FilterDirection::Input, from_others(of_tunnel(), &sets.v6));
}

fn from_others<A: Address>(packets: Rule, members: &Set<A>) -> Rule {
    packets.if_not_in(operand::source(), members)
}

fn to_port(port: u16) -> Rule {
    Rule::new()
        .if_equal(operand::protocol(), Protocol::UDP)
        .if_equal(operand::destination_port(), port)
}

/// The sets with the members of a tunnel.
struct MemberSets {
    v4: Set<Ipv4Addr>,
    v6: Set<Ipv6Addr>,
}

impl MemberSets {
    fn of(tunnel: TunnelId, allowlist: &VtepAllowlist) -> Self {
        let TunnelId { network, vni } = tunnel;
        let prefix = format!("n{network}-vni{vni}-port{}", allowlist.port);
        let suffix = if allowlist.is_encrypted {
            ENCRYPTED_SUFFIX
        } else {
            ""
        };
        Self {
            v4: Set::new(format!("{prefix}-ip4{suffix}")),
            v6: Set::new(format!("{prefix}-ip6{suffix}")),
        }
    }
}

/// Returns the filter that the name of a set describes, without members.
fn parse_set_name(name: &str) -> Option<(TunnelId, VtepAllowlist)> {
    let mut parts = name.split('-');
    let network = NetworkId(parts.next()?.strip_prefix('n')?.parse().ok()?);
    let vni = Vni::new(parts.next()?.strip_prefix("vni")?.parse().ok()?)?;
    let allowlist = VtepAllowlist {
        port: parts.next()?.strip_prefix("port")?.parse().ok()?,
        members: BTreeSet::new(),
        is_encrypted: name.ends_with(ENCRYPTED_SUFFIX),
    };
    Some((TunnelId { network, vni }, allowlist))
}

/// Reads the filters. Fails with `InvalidData` unless the rules are complete in this layout, or with `None` in any.
pub(super) async fn read_filters(
    table: &Table,
    layout: Option<RuleLayout>,
) -> io::Result<FilterTable> {
    let mut names = table.set_names().await?;
    names.retain(|name| !name.starts_with("__"));
    let mut filters: FilterTable = names
        .iter()
        .filter_map(|name| parse_set_name(name))
        .collect();
    let set_count = 2 * filters.len();
    let flat = set_count + 2 * encrypted_count(&filters);
    let of_lookups = lookups(&filters).into_values().map(|vnis| 2 + vnis.len());
    let indexed = flat + of_lookups.sum::<usize>();
    let found = table.rule_count().await?;
    let is_complete = match layout {
        Some(RuleLayout::Indexed) => found == indexed,
        Some(RuleLayout::Flat) => found == flat,
        None => found == indexed || found == flat,
    };
    if names.len() != set_count || !is_complete {
        return Err(io::ErrorKind::InvalidData.into());
    }
    for (tunnel, allowlist) in &mut filters {
        let sets = MemberSets::of(*tunnel, allowlist);
        let v4 = table.entries(&sets.v4).await?.into_iter();
        let v6 = table.entries(&sets.v6).await?.into_iter();
        allowlist.members.extend(v4.map(|(ip, ())| Vtep(ip.into())));
        allowlist.members.extend(v6.map(|(ip, ())| Vtep(ip.into())));
    }
    Ok(filters)
}

fn by_family<'a>(members: impl Iterator<Item = &'a Vtep>) -> (Vec<Ipv4Addr>, Vec<Ipv6Addr>) {
    let (mut v4, mut v6) = (Vec::new(), Vec::new());
    for member in members {
        match member.0 {
            IpAddr::V4(ip) => v4.push(ip),
            IpAddr::V6(ip) => v6.push(ip),
        }
    }
    (v4, v6)
}

pub(super) fn encrypted_count(filters: &FilterTable) -> usize {
    filters
        .values()
        .filter(|allowlist| allowlist.is_encrypted)
        .count()
}
