//! Source filters of VXLAN tunnels: an nftables table in the host's namespace. It drops tunnelled packets from nodes
//! that are not members of the network, and those of encrypted networks that do not pass the WireGuard interface.
//!
//! New filters and changed members are written individually. Other changes replace the table in one transaction. The name
//! of each set contains the network, VNI and port, so that a restarted daemon can read the filters from the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use tokio::sync::{Mutex, Notify};

use super::{
    filter_rules::{self, Direction, list, value},
    netlink::{
        self as nftables, Attributes, NftMessageType, TABLE as IN_TABLE, attribute, attributes,
        text,
    },
};
use crate::{
    DataplaneError,
    core::{
        model::{Family, NetworkId, Vni, Vtep},
        overlay::VtepAllowlist,
    },
    linux::netlink::refused,
};

const TABLE: &str = "weft";
/// The chains with their hooks: packets to this host, and packets from it after all routing decisions.
const INPUT: (&str, u32) = ("input", 1);
const OUTPUT: (&str, u32) = ("output", 4);
/// The end of the set names of an encrypted network.
const ENCRYPTED: &str = "-encrypted";
/// Maximum number of set elements in a message, because a message is limited to 64 KiB.
const NAMED: usize = 1_000;
/// Minimum time between two reads of the table.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// The same after a change by another program, to slow down a loop in which two programs revert each other's changes.
const CONFLICT_DELAY: Duration = Duration::from_millis(500);

type FilterTable = BTreeMap<(NetworkId, Vni), VtepAllowlist>;

/// The filters of all networks of this node.
pub(crate) struct VtepAllowlists {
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
        let sample = FilterTable::from([((NetworkId(1), Vni::MAX), allowlist)]);
        let works = nftables::check(&table(&sample)).await;
        let works = works.map_err(refused("filter tunnelled packets"));
        let allowlists = Self {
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
        Ok(encrypted(self.known(&mut cached).await?).next().is_some())
    }

    /// Returns the filters of a network by VNI.
    pub(crate) async fn list(
        &self,
        network: NetworkId,
    ) -> Result<BTreeMap<Vni, VtepAllowlist>, DataplaneError> {
        let mut cached = self.cached.lock().await;
        let cached = self.known(&mut cached).await?;
        let of_network = cached.iter().filter(|((of, _), _)| *of == network);
        Ok(of_network
            .map(|((_, vni), allowlist)| (*vni, allowlist.clone()))
            .collect())
    }

    /// Creates, replaces or removes a filter.
    pub(crate) async fn set(
        &self,
        network: NetworkId,
        vni: Vni,
        allowlist: Option<VtepAllowlist>,
    ) -> Result<(), DataplaneError> {
        if let Some(allowlist) = &allowlist
            && self.is_enforced
            && self.update((network, vni), allowlist).await
        {
            return Ok(());
        }
        self.change(|cached| {
            match allowlist {
                Some(allowlist) => cached.insert((network, vni), allowlist),
                None => cached.remove(&(network, vni)),
            };
        })
        .await
    }

    /// Writes only the difference of one filter. Returns `false` if the table must be replaced.
    async fn update(&self, place: (NetworkId, Vni), allowlist: &VtepAllowlist) -> bool {
        let mut cached = self.cached.lock().await;
        let Some(changes) = cached
            .as_ref()
            .and_then(|table| difference(table, place, allowlist))
        else {
            return false;
        };
        // Unknown until the transaction has succeeded.
        let mut table = cached.take().unwrap_or_default();
        if !changes.is_empty()
            && let Err(error) = nftables::change(&changes).await
        {
            tracing::debug!(%error, "cannot update the nftables table, replacing it");
            // The replacement also restores the filters of other networks, if another program has deleted them.
            *cached = Some(table);
            return false;
        }
        table.insert(place, allowlist.clone());
        *cached = Some(table);
        true
    }

    /// Removes the filters of all networks except these.
    pub(crate) async fn keep_only(
        &self,
        networks: &BTreeSet<NetworkId>,
    ) -> Result<(), DataplaneError> {
        self.change(|cached| cached.retain(|(network, _), _| networks.contains(network)))
            .await
    }

    /// Invalidates the cache, because another program may have changed the table.
    pub(crate) async fn forget(&self) {
        if self.is_enforced {
            *self.cached.lock().await = None;
        }
    }

    /// Calls `notify` for each network whose filters another program has changed. Runs until it is dropped.
    pub(crate) async fn watch(&self, notify: impl Fn(NetworkId)) {
        let changed = Arc::<Notify>::default();
        let _listener = match nftables::listen(TABLE, changed.clone()) {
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
            let rest = if differing.is_empty() {
                DEBOUNCE
            } else {
                CONFLICT_DELAY
            };
            tokio::time::sleep(rest).await;
        }
    }

    /// Reads the filters from the kernel and returns the networks whose filters differ from the cached ones.
    async fn changed_networks(&self) -> Result<BTreeSet<NetworkId>, DataplaneError> {
        let mut cached = self.cached.lock().await;
        let before = cached.take();
        let now = cached.insert(ask().await?);
        let before = before.unwrap_or_else(|| now.clone());
        let places = before.keys().chain(now.keys());
        let differing = places.filter(|place| before.get(place) != now.get(place));
        Ok(differing.map(|(network, _)| *network).collect())
    }

    async fn change(&self, work: impl FnOnce(&mut FilterTable)) -> Result<(), DataplaneError> {
        let mut cached = self.cached.lock().await;
        let mut wanted = self.known(&mut cached).await?.clone();
        work(&mut wanted);
        if cached.as_ref() == Some(&wanted) {
            return Ok(());
        }
        if self.is_enforced {
            // Unknown until the transaction has succeeded.
            *cached = None;
            put(&wanted).await?;
        } else if encrypted(&wanted).next().is_some() {
            return Err(refused("reject plain text without nftables")(
                io::ErrorKind::Unsupported.into(),
            ));
        }
        *cached = Some(wanted);
        Ok(())
    }

    async fn known<'a>(
        &self,
        cached: &'a mut Option<FilterTable>,
    ) -> Result<&'a FilterTable, DataplaneError> {
        let known = match cached.take() {
            Some(known) => known,
            None => ask().await?,
        };
        Ok(cached.insert(known))
    }
}

async fn put(cached: &FilterTable) -> Result<(), DataplaneError> {
    let put = nftables::change(&table(cached)).await;
    put.map_err(refused("write the nftables table of tunnels"))
}

/// Returns the changes that replace the table by one with these filters. The attribute numbers here and below are those
/// of the kernel's `nf_tables.h`.
fn table(cached: &FilterTable) -> Vec<(NftMessageType, Attributes)> {
    let in_table = Attributes::default().text(IN_TABLE, TABLE);
    // Create the table first, because deleting a missing table is an error.
    let mut changes = vec![
        (NftMessageType::NewTable, in_table.clone()),
        (NftMessageType::DeleteTable, in_table.clone()),
    ];
    if cached.is_empty() {
        return changes;
    }
    changes.push((NftMessageType::NewTable, in_table.clone()));
    changes.push((NftMessageType::NewChain, chain(in_table.clone(), INPUT)));
    if encrypted(cached).next().is_some() {
        changes.push((NftMessageType::NewChain, chain(in_table, OUTPUT)));
    }
    for (place, allowlist) in cached {
        changes.extend(new_filter(*place, allowlist));
    }
    changes
}

/// Returns the changes that add or update a filter; `None` if a chain is missing, or if rules would have to be deleted.
fn difference(
    table: &FilterTable,
    place: (NetworkId, Vni),
    now: &VtepAllowlist,
) -> Option<Vec<(NftMessageType, Attributes)>> {
    let Some(before) = table.get(&place) else {
        let has_chains = table
            .values()
            .any(|other| other.is_encrypted || !now.is_encrypted);
        return has_chains.then(|| new_filter(place, now));
    };
    if (before.port, before.is_encrypted) != (now.port, now.is_encrypted) {
        return None;
    }
    let mut changes = Vec::new();
    for family in Family::BOTH {
        let set = (&*set_name(place, now, family), family);
        changes.extend(elements(
            NftMessageType::NewElements,
            set,
            &(&now.members - &before.members),
        ));
        changes.extend(elements(
            NftMessageType::DeleteElements,
            set,
            &(&before.members - &now.members),
        ));
    }
    Some(changes)
}

/// Returns the sets and rules of one tunnel.
fn new_filter(
    place: (NetworkId, Vni),
    allowlist: &VtepAllowlist,
) -> Vec<(NftMessageType, Attributes)> {
    let in_table = || Attributes::default().text(IN_TABLE, TABLE);
    let new_rule = |chain, rule| {
        (
            NftMessageType::NewRule,
            in_table().text(2, chain).nested(4, &rule),
        )
    };
    let tunnel = (place.1, allowlist.port);
    let mut changes = Vec::new();
    if allowlist.is_encrypted {
        for ((chain, _), direction) in [(INPUT, Direction::In), (OUTPUT, Direction::Out)] {
            changes.push(new_rule(
                chain,
                filter_rules::drop_plain_text(tunnel, direction),
            ));
        }
    }
    for (number, family) in (2 * place.1.get()..).zip(Family::BOTH) {
        let name = set_name(place, allowlist, family);
        // The numbers of nft's types `ipv4_addr` and `ipv6_addr`, and their lengths.
        let (kind, length) = match family {
            Family::V4 => (7, 4),
            Family::V6 => (8, 16),
        };
        let set = in_table().text(2, &name).number(3, 0);
        let set = set.number(4, kind).number(5, length).number(10, number);
        changes.push((NftMessageType::NewSet, set));
        changes.extend(elements(
            NftMessageType::NewElements,
            (&name, family),
            &allowlist.members,
        ));
        changes.push(new_rule(
            INPUT.0,
            filter_rules::drop_other_sources(tunnel, family, &name),
        ));
    }
    changes
}

/// Returns the changes that add or delete those members that have the family of a set.
fn elements(
    kind: NftMessageType,
    (set, family): (&str, Family),
    members: &BTreeSet<Vtep>,
) -> Vec<(NftMessageType, Attributes)> {
    let addresses = members.iter().map(|vtep| vtep.0);
    let addresses: Vec<IpAddr> = addresses.filter(|ip| Family::of(*ip) == family).collect();
    let messages = addresses.chunks(NAMED).map(|addresses| {
        let in_set = Attributes::default().text(IN_TABLE, TABLE).text(2, set);
        (kind, in_set.nested(3, &list(addresses.iter().map(element))))
    });
    messages.collect()
}

/// Returns the VNIs and ports of the encrypted tunnels.
fn encrypted(cached: &FilterTable) -> impl Iterator<Item = (Vni, u16)> {
    let encrypted = cached
        .iter()
        .filter(|(_, allowlist)| allowlist.is_encrypted);
    encrypted.map(|((_, vni), allowlist)| (*vni, allowlist.port))
}

fn set_name((network, vni): (NetworkId, Vni), allowlist: &VtepAllowlist, family: Family) -> String {
    let family = match family {
        Family::V4 => 4,
        Family::V6 => 6,
    };
    let port = allowlist.port;
    let end = if allowlist.is_encrypted {
        ENCRYPTED
    } else {
        ""
    };
    format!("n{network}-vni{vni}-port{port}-ip{family}{end}")
}

/// Returns a chain that runs shortly before the default priority of filter chains.
fn chain(in_table: Attributes, (name, hook): (&str, u32)) -> Attributes {
    const PRIORITY: i32 = -10;
    let hook = Attributes::default().number(1, hook);
    let hook = hook.bytes(2, &PRIORITY.to_be_bytes());
    in_table.text(3, name).nested(4, &hook).text(7, "filter")
}

fn element(ip: &IpAddr) -> Attributes {
    let value = match ip {
        IpAddr::V4(ip) => value(&ip.octets()),
        IpAddr::V6(ip) => value(&ip.octets()),
    };
    Attributes::default().nested(1, &value)
}

/// Reads the filters from the kernel. An incomplete or modified table is treated as missing, so it is created again.
async fn ask() -> Result<FilterTable, DataplaneError> {
    match read().await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(FilterTable::new()),
        read => read.map_err(refused("read the nftables table of tunnels")),
    }
}

async fn read() -> io::Result<FilterTable> {
    let in_table = Attributes::default().text(IN_TABLE, TABLE);
    let is_ours = |one: &Vec<u8>| text(one, IN_TABLE) == Some(TABLE);
    let sets = nftables::list(NftMessageType::GetSets, &in_table).await?;
    let (mut cached, mut count) = (FilterTable::new(), 0);
    for set in sets.iter().filter(|set| is_ours(set)) {
        count += 1;
        let Some((name, (place, port))) =
            text(set, 2).and_then(|name| Some((name, read_name(name)?)))
        else {
            continue;
        };
        let of_set = in_table.clone().text(2, name);
        let elements = nftables::list(NftMessageType::GetElements, &of_set).await?;
        let elements = elements.iter().filter_map(|part| attribute(part, 3));
        let members = elements
            .flat_map(attributes)
            .filter_map(|(_, element)| read_element(element));
        let allowlist = cached.entry(place).or_insert_with(|| VtepAllowlist {
            port,
            members: BTreeSet::new(),
            is_encrypted: name.ends_with(ENCRYPTED),
        });
        allowlist.members.extend(members);
    }
    let rules = nftables::list(NftMessageType::GetRules, &in_table).await?;
    let rules = rules.iter().filter(|rule| is_ours(rule)).count();
    let is_complete = rules == count + 2 * encrypted(&cached).count() && count == 2 * cached.len();
    Ok(if is_complete {
        cached
    } else {
        FilterTable::new()
    })
}

fn read_name(name: &str) -> Option<((NetworkId, Vni), u16)> {
    let mut parts = name.split('-');
    let network = parts.next()?.strip_prefix('n')?.parse().ok()?;
    let vni = parts.next()?.strip_prefix("vni")?.parse().ok()?;
    let port = parts.next()?.strip_prefix("port")?.parse().ok()?;
    Some(((NetworkId(network), Vni::new(vni)?), port))
}

fn read_element(element: &[u8]) -> Option<Vtep> {
    let value = attribute(attribute(element, 1)?, 1)?;
    let v4 = <[u8; 4]>::try_from(value).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(value).map(IpAddr::from))
        .ok()
        .map(Vtep)
}
