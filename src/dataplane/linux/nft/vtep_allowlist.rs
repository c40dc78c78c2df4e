//! Source filters of VXLAN tunnels: an nftables table in the host's namespace. It drops tunnelled packets from nodes
//! that are not members of the network, and those of encrypted networks that do not pass the WireGuard interface.
//!
//! New filters and changed members are written individually. Other changes replace the table in one transaction. The name
//! of each set contains the network, VNI and port, so that a restarted daemon can read the filters from the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use tokio::sync::{Mutex, Notify};

use super::{
    Address, Chain, Hook, InterfaceName, Protocol, Rule, Set, Table, TableFamily, Transaction,
    operand,
};
use crate::{
    DataplaneError, WIREGUARD_INTERFACE,
    core::{
        model::{NetworkId, Vni, Vtep},
        overlay::VtepAllowlist,
    },
    linux::{kernel::netlink::refused, overlay::tunnel_guard::Tunnels},
};

const TABLE: &str = "weft";
/// The chains run shortly before the default priority of filter chains.
const PRIORITY: i32 = -10;
const INPUT: Chain = Chain::filter("input", Hook::Input, PRIORITY);
const OUTPUT: Chain = Chain::filter("output", Hook::Postrouting, PRIORITY);
/// Position of the VNI from the start of the UDP header, in bytes (RFC 7348 §5).
pub(in crate::linux) const VNI_OFFSET: u32 = 12;
/// The end of the set names of an encrypted network.
const ENCRYPTED_SUFFIX: &str = "-encrypted";
/// Minimum time between two reads of the table.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// The same after a change by another program, to slow down a loop in which two programs revert each other's changes.
const CONFLICT_DELAY: Duration = Duration::from_millis(500);

type FilterTable = BTreeMap<TunnelId, VtepAllowlist>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TunnelId {
    network: NetworkId,
    vni: Vni,
}

/// The filters of all networks of this node.
pub(crate) struct VtepAllowlists {
    table: Table,
    /// Whether the kernel supports nftables. If not, the filters are only stored here.
    is_enforced: bool,
    /// The filters in the kernel. `None` if they must be read again.
    cached: Mutex<Option<FilterTable>>,
}

impl VtepAllowlists {
    /// Checks whether nftables works on this host, and returns the error if not.
    pub(crate) async fn open() -> (Arc<Self>, Result<(), DataplaneError>) {
        // Example of the table. It is only checked, not created.
        let allowlist = VtepAllowlist {
            port: 4789,
            members: BTreeSet::new(),
            is_encrypted: true,
        };
        let tunnel = TunnelId {
            network: NetworkId(1),
            vni: Vni::MAX,
        };
        let table = Table::new(TableFamily::Inet, TABLE);
        let works = replacement(&table, &[(tunnel, allowlist)].into())
            .check()
            .await;
        let works = works.map_err(refused("filter tunnelled packets"));
        let allowlists = Self {
            table,
            is_enforced: works.is_ok(),
            cached: Mutex::new(works.is_err().then(FilterTable::new)),
        };
        (Arc::new(allowlists), works)
    }

    /// Returns whether the kernel applies the filters.
    pub(crate) fn is_enforced(&self) -> bool {
        self.is_enforced
    }

    /// Returns whether an encrypted network has tunnels.
    pub(crate) async fn has_encrypted(&self) -> Result<bool, DataplaneError> {
        let mut cached = self.cached.lock().await;
        Ok(encrypted_count(self.cached_or_read(&mut cached).await?) > 0)
    }

    /// Returns the tunnels that have a filter.
    pub(in crate::linux) async fn tunnels(&self) -> Result<Tunnels, DataplaneError> {
        let mut cached = self.cached.lock().await;
        let filters = self.cached_or_read(&mut cached).await?.iter();
        let tunnels = filters.map(|(id, filter)| (id.vni, (id.network, filter.port)));
        Ok(tunnels.collect())
    }

    /// Returns the filters of a network by VNI.
    pub(crate) async fn list(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<Vni, VtepAllowlist>, DataplaneError> {
        let mut cached = self.cached.lock().await;
        let cached = self.cached_or_read(&mut cached).await?;
        let of_network = cached
            .iter()
            .filter(|(tunnel, _)| tunnel.network == network);
        Ok(of_network
            .map(|(tunnel, allowlist)| (tunnel.vni, allowlist.clone()))
            .collect())
    }

    /// Creates, replaces or removes a filter.
    pub(crate) async fn set(
        &self,
        network: NetworkId,
        vni: Vni,
        allowlist: Option<VtepAllowlist>,
    ) -> Result<(), DataplaneError> {
        let tunnel = TunnelId { network, vni };
        if let Some(allowlist) = &allowlist
            && self.is_enforced
            && self.update(tunnel, allowlist).await
        {
            return Ok(());
        }
        self.change(|cached| {
            match allowlist {
                Some(allowlist) => cached.insert(tunnel, allowlist),
                None => cached.remove(&tunnel),
            };
        })
        .await
    }

    /// Writes only the difference of one filter. Returns `false` if the table must be replaced.
    async fn update(&self, tunnel: TunnelId, allowlist: &VtepAllowlist) -> bool {
        let mut cached = self.cached.lock().await;
        let Some(transaction) = cached
            .as_ref()
            .and_then(|filters| difference(&self.table, filters, tunnel, allowlist))
        else {
            return false;
        };
        // Unknown until the transaction has succeeded.
        let mut filters = cached.take().unwrap_or_default();
        if let Err(error) = transaction.commit().await {
            tracing::debug!(%error, "cannot update the nftables table, replacing it");
            // The replacement also restores the filters of other networks, if another program has deleted them.
            *cached = Some(filters);
            return false;
        }
        filters.insert(tunnel, allowlist.clone());
        *cached = Some(filters);
        true
    }

    /// Removes the filters of all networks except these.
    pub(crate) async fn keep_only(
        &self,
        networks: &BTreeSet<NetworkId>,
    ) -> Result<(), DataplaneError> {
        self.change(|cached| cached.retain(|tunnel, _| networks.contains(&tunnel.network)))
            .await
    }

    /// Invalidates the cache, because another program may have changed the table.
    pub(crate) async fn invalidate_cache(&self) {
        if self.is_enforced {
            *self.cached.lock().await = None;
        }
    }

    /// Calls `notify` for each network whose filters another program has changed. Runs until it is dropped.
    pub(crate) async fn watch(&self, notify: impl Fn(NetworkId)) {
        let changed = Arc::<Notify>::default();
        let _listener = match self.table.listen(changed.clone()).await {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!(%error, "cannot receive nftables notifications: changes by other programs are only found by periodic checks");
                return;
            }
        };
        loop {
            changed.notified().await;
            let differing = self.changed_networks().await.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the nftables table {TABLE}, retrying after the next change");
                BTreeSet::new()
            });
            differing.iter().copied().for_each(&notify);
            let delay = if differing.is_empty() {
                DEBOUNCE
            } else {
                CONFLICT_DELAY
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Reads the filters from the kernel and returns the networks whose filters differ from the cached ones.
    async fn changed_networks(&self) -> Result<BTreeSet<NetworkId>, DataplaneError> {
        let mut cached = self.cached.lock().await;
        let before = cached.take();
        let now = cached.insert(self.read().await?);
        let before = before.unwrap_or_else(|| now.clone());
        let tunnels = before.keys().chain(now.keys());
        let differing = tunnels.filter(|tunnel| before.get(tunnel) != now.get(tunnel));
        Ok(differing.map(|tunnel| tunnel.network).collect())
    }

    async fn change(&self, work: impl FnOnce(&mut FilterTable)) -> Result<(), DataplaneError> {
        let mut cached = self.cached.lock().await;
        let mut wanted = self.cached_or_read(&mut cached).await?.clone();
        work(&mut wanted);
        if cached.as_ref() == Some(&wanted) {
            return Ok(());
        }
        if self.is_enforced {
            // Unknown until the transaction has succeeded.
            *cached = None;
            let replaced = replacement(&self.table, &wanted).commit().await;
            replaced.map_err(refused("write the nftables table of tunnels"))?;
        } else if encrypted_count(&wanted) > 0 {
            return Err(refused("reject plain text without nftables")(
                io::ErrorKind::Unsupported.into(),
            ));
        }
        *cached = Some(wanted);
        Ok(())
    }

    async fn cached_or_read<'a>(
        &self,
        cached: &'a mut Option<FilterTable>,
    ) -> Result<&'a FilterTable, DataplaneError> {
        let known = match cached.take() {
            Some(known) => known,
            None => self.read().await?,
        };
        Ok(cached.insert(known))
    }

    /// Reads the filters from the kernel. An incomplete or modified table is treated as missing, so it is created again.
    async fn read(&self) -> Result<FilterTable, DataplaneError> {
        match read_filters(&self.table).await {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::InvalidData
                ) =>
            {
                Ok(FilterTable::new())
            }
            read => read.map_err(refused("read the nftables table of tunnels")),
        }
    }
}

/// Returns the transaction that replaces the table by one with these filters.
fn replacement<'a>(table: &'a Table, filters: &FilterTable) -> Transaction<'a> {
    let mut transaction = table.transaction();
    if filters.is_empty() {
        transaction.delete_table();
        return transaction;
    }
    transaction.reset_table().add_chain(&INPUT);
    if encrypted_count(filters) > 0 {
        transaction.add_chain(&OUTPUT);
    }
    for (tunnel, allowlist) in filters {
        add_filter(&mut transaction, *tunnel, allowlist);
    }
    transaction
}

/// Returns the transaction that adds or updates a filter; `None` if a chain is missing, or if rules would have to be deleted.
fn difference<'a>(
    table: &'a Table,
    filters: &FilterTable,
    tunnel: TunnelId,
    wanted: &VtepAllowlist,
) -> Option<Transaction<'a>> {
    let mut transaction = table.transaction();
    let has_chains = || {
        filters
            .values()
            .any(|other| other.is_encrypted || !wanted.is_encrypted)
    };
    match filters.get(&tunnel) {
        None if has_chains() => add_filter(&mut transaction, tunnel, wanted),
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

/// Adds the sets and rules of one tunnel.
fn add_filter(transaction: &mut Transaction<'_>, tunnel: TunnelId, allowlist: &VtepAllowlist) {
    let [_, vni @ ..] = tunnel.vni.get().to_be_bytes();
    let of_tunnel = Rule::new()
        .if_equal(operand::protocol(), Protocol::UDP)
        .if_equal(operand::destination_port(), allowlist.port)
        .if_equal(operand::transport_header(VNI_OFFSET), vni);
    if allowlist.is_encrypted {
        let wireguard = InterfaceName::new(WIREGUARD_INTERFACE);
        for (chain, interface) in [
            (INPUT, operand::input_interface()),
            (OUTPUT, operand::output_interface()),
        ] {
            let plain_text = of_tunnel.clone().if_not_equal(interface, wireguard);
            transaction.add_rule(&chain, plain_text.count().drop());
        }
    }
    let sets = MemberSets::of(tunnel, allowlist);
    let (v4, v6) = by_family(allowlist.members.iter());
    drop_other_sources(transaction, of_tunnel.clone(), &sets.v4, v4);
    drop_other_sources(transaction, of_tunnel, &sets.v6, v6);
}

fn drop_other_sources<A: Address>(
    transaction: &mut Transaction<'_>,
    of_tunnel: Rule,
    set: &Set<A>,
    members: Vec<A>,
) {
    let from_others = of_tunnel.if_not_in(operand::source(), set);
    transaction.add_set(set).add_elements(set, members);
    transaction.add_rule(&INPUT, from_others.count().drop());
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

async fn read_filters(table: &Table) -> io::Result<FilterTable> {
    let names = table.set_names().await?;
    let mut filters: FilterTable = names
        .iter()
        .filter_map(|name| parse_set_name(name))
        .collect();
    let set_count = 2 * filters.len();
    let rule_count = set_count + 2 * encrypted_count(&filters);
    if names.len() != set_count || table.rule_count().await? != rule_count {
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

fn encrypted_count(filters: &FilterTable) -> usize {
    filters
        .values()
        .filter(|allowlist| allowlist.is_encrypted)
        .count()
}
