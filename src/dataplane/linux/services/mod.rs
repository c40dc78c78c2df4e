//! The services of one network in the kernel. All their state is in the network's namespace, and stays when the daemon ends.

mod routes;
mod rules;

use std::{
    collections::BTreeSet,
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use rtnetlink::LinkUnspec;
use tokio::{sync::Notify, task::JoinSet};

use self::rules::{BridgeLink, Edit, FamilyMaps};
pub use self::{routes::route_replies, rules::BalancerLayout};
use super::{
    OpenSandbox, link, name, namespace,
    netlink::{Netlink, NetlinkChange},
    nft::{Address, Protocol, Table, TableFamily, Transaction, conntrack},
};
use crate::core::{
    model::Family,
    overlay::LinkId,
    services::{BalancerChange, BalancerEntry},
};

const TABLE: &str = "weft-services";

/// Settings under `/proc/sys/net`, for all interfaces and for the bridge. A new namespace inherits those of IPv4 from the host.
const INTERFACE_SYSCTLS: [(&str, &str, &str); 3] = [
    ("ipv4", "rp_filter", "0"),
    ("ipv4", "arp_ignore", "0"),
    ("ipv6", "proxy_ndp", "1"),
];
/// Settings for the neighbours of the bridge. A new backend gets connections before the engine has set its interface up, and by
/// default the next request for its MAC address would follow after a second.
const NEIGHBOUR_SYSCTLS: [(&str, &str); 3] = [
    ("proxy_delay", "0"),
    ("retrans_time_ms", "40"),
    ("mcast_solicit", "75"),
];
/// The other settings. Refusals need the mark of their request. A segment outside of the tracked window must be translated, too.
const SYSCTLS: [(&str, &str); 5] = [
    ("ipv4/fwmark_reflect", "1"),
    ("ipv6/fwmark_reflect", "1"),
    ("bridge/bridge-nf-call-iptables", "0"),
    ("bridge/bridge-nf-call-ip6tables", "0"),
    ("netfilter/nf_conntrack_tcp_be_liberal", "1"),
];

/// The connection to the namespace of a network, which it keeps alive.
pub struct KernelBalancer {
    namespace: fs::File,
    netlink: Netlink,
    bridge: BridgeLink,
    bridge_name: String,
    /// Those of the families `ip`, `ip6` and `bridge`.
    tables: Vec<Table>,
    /// The layout and the number of rules after the last complete installation.
    installed: Option<(BalancerLayout, usize)>,
    /// The kinds of connections that a search since then has found none of.
    absent: Vec<(Family, Protocol)>,
    listeners: Vec<JoinSet<()>>,
}

impl Drop for KernelBalancer {
    fn drop(&mut self) {
        namespace::close_in_background(std::mem::take(&mut self.tables));
    }
}

impl KernelBalancer {
    /// Opens the namespace of a network. Returns `None` if it has no bridge.
    pub async fn open(namespace: OpenSandbox) -> io::Result<Option<Self>> {
        let namespace = namespace.file;
        let netlink = namespace::inside(namespace.try_clone()?, Netlink::open).await?;
        let mut links = link::list(&netlink).await.map_err(io::Error::other)?;
        links.retain(|link| matches!(name::id_of(&link.name), Some(LinkId::Bridge(_))));
        let Some((mac, bridge)) = links.pop().and_then(|link| Some((link.mac?, link))) else {
            return Ok(None);
        };
        let table = |family| Ok(Table::in_namespace(namespace.try_clone()?, family, TABLE));
        let families = [TableFamily::Ip, TableFamily::Ip6, TableFamily::Bridge];
        Ok(Some(Self {
            tables: families.into_iter().map(table).collect::<io::Result<_>>()?,
            namespace,
            netlink,
            bridge: (bridge.index, mac),
            bridge_name: bridge.name,
            installed: None,
            absent: Vec::new(),
            listeners: Vec::new(),
        }))
    }

    /// Notifies `changed` when another program changes a table.
    pub async fn listen(&mut self, changed: &Arc<Notify>) -> io::Result<()> {
        for table in &self.tables {
            self.listeners.push(table.listen(changed.clone()).await?);
        }
        Ok(())
    }

    /// Returns whether [`Self::change`] is enough for this layout.
    pub fn has_layout(&self, layout: &BalancerLayout) -> bool {
        self.installed.as_ref().is_some_and(|(it, _)| it == layout)
    }

    /// Replaces all rules and entries. Open connections continue.
    pub async fn install(
        &mut self,
        layout: &BalancerLayout,
        entries: &BTreeSet<BalancerEntry>,
    ) -> io::Result<()> {
        self.installed = None;
        self.absent.clear();
        let loopback = LinkUnspec::new_with_index(routes::LOOPBACK_INDEX).up();
        link::set(&self.netlink, loopback.build()).await?;
        let [v4, v6, bridge] = self.tables();
        let mut of_bridge = bridge.transaction();
        of_bridge.reset_table();
        let mut rules = 0;
        if layout.gateways.iter().any(IpAddr::is_ipv4) {
            rules += self
                .install_family::<Ipv4Addr>(v4, layout, entries, &mut of_bridge)
                .await?;
        }
        if layout.gateways.iter().any(IpAddr::is_ipv6) {
            rules += self
                .install_family::<Ipv6Addr>(v6, layout, entries, &mut of_bridge)
                .await?;
        }
        let mut routes = Vec::new();
        if layout.has_published_ports {
            rules::add_bridge_output(&mut of_bridge, layout);
            let gateways = layout.gateways.iter();
            routes.extend(gateways.flat_map(|it| routes::reply_route(*it, self.bridge.0)));
        }
        self.configure(layout).await?;
        of_bridge.commit().await?;
        rules += of_bridge.rule_count();
        let (desired, actual) = (
            services(entries),
            routes::list_services(&self.netlink).await?,
        );
        let stale = actual.difference(&desired).copied();
        routes.extend(stale.flat_map(|it| routes::remove_service(it, self.bridge.0)));
        routes.extend(
            desired
                .into_iter()
                .flat_map(|it| routes::add_service(it, self.bridge.0)),
        );
        self.execute(routes).await?;
        self.installed = Some((layout.clone(), rules));
        Ok(())
    }

    /// Changes entries. After an error, [`Self::install`] is needed.
    pub async fn change(&mut self, change: &BalancerChange) -> io::Result<()> {
        let installed = self.installed.take();
        let [v4, v6, bridge] = self.tables();
        // The replies of a backend must be translated from its first connection on.
        let mut of_bridge = bridge.transaction();
        let (four, six) = (FamilyMaps::<Ipv4Addr>::new(), FamilyMaps::<Ipv6Addr>::new());
        let BalancerChange { removed, added, .. } = change;
        four.edit_bridge(Edit::Delete(&mut of_bridge), removed)
            .await?;
        six.edit_bridge(Edit::Delete(&mut of_bridge), removed)
            .await?;
        four.edit_bridge(Edit::Add(&mut of_bridge), added).await?;
        six.edit_bridge(Edit::Add(&mut of_bridge), added).await?;
        of_bridge.commit().await?;
        change_family(&four, v4, change).await?;
        change_family(&six, v6, change).await?;
        let gone = services(removed)
            .into_iter()
            .flat_map(|it| routes::remove_service(it, self.bridge.0));
        let new = services(added)
            .into_iter()
            .flat_map(|it| routes::add_service(it, self.bridge.0));
        self.execute(gone.chain(new).collect()).await?;
        self.installed = installed;
        Ok(())
    }

    /// Returns the number of rules, entries and addresses that differ from these.
    pub async fn count_differences(&self, entries: &BTreeSet<BalancerEntry>) -> io::Result<usize> {
        let [v4, v6, bridge] = self.tables();
        let mut rules = 0;
        for table in &self.tables {
            rules += table.rule_count().await?;
        }
        let desired = self.installed.as_ref().map_or(rules + 1, |(_, it)| *it);
        let mut count = rules.abs_diff(desired);
        let (four, six) = (FamilyMaps::<Ipv4Addr>::new(), FamilyMaps::<Ipv6Addr>::new());
        four.edit(Edit::Compare(v4, &mut count), entries).await?;
        six.edit(Edit::Compare(v6, &mut count), entries).await?;
        four.edit_bridge(Edit::Compare(bridge, &mut count), entries)
            .await?;
        six.edit_bridge(Edit::Compare(bridge, &mut count), entries)
            .await?;
        let actual = routes::list_services(&self.netlink).await?;
        Ok(count + actual.symmetric_difference(&services(entries)).count())
    }

    /// Removes all services.
    pub async fn clear(&mut self) -> io::Result<()> {
        self.installed = None;
        for table in self.tables.iter().rev() {
            table.delete().await?;
        }
        let addresses = routes::list_services(&self.netlink).await?.into_iter();
        self.execute(
            addresses
                .flat_map(|it| routes::remove_service(it, self.bridge.0))
                .collect(),
        )
        .await
    }

    /// Lets outdated UDP flows, and the unanswered TCP connections to removed backends, select a backend again.
    pub async fn forget_connections(&mut self, change: &BalancerChange) -> io::Result<()> {
        for family in [Family::V4, Family::V6] {
            (self.forget(family, Protocol::UDP, change.outdated.clone())).await?;
            (self.forget(family, Protocol::TCP, change.removed_backends())).await?;
        }
        Ok(())
    }

    /// Returns the number of open TCP connections to these backends of this host.
    pub async fn open_connections(&self, backends: &BTreeSet<IpAddr>) -> io::Result<usize> {
        let [table, ..] = self.tables();
        conntrack::count_open(table, backends).await
    }

    /// Leaves out a search that cannot find a connection, because for each the kernel reads the table of the whole host.
    async fn forget(
        &mut self,
        family: Family,
        protocol: Protocol,
        mut servers: BTreeSet<IpAddr>,
    ) -> io::Result<()> {
        servers.retain(|it| Family::of(*it) == family);
        let ([v4, v6, _], kind) = (self.tables(), (family, protocol));
        let table = if family == Family::V4 { v4 } else { v6 };
        let is_absent = self.absent.contains(&kind);
        if servers.is_empty()
            || (is_absent
                && !(table.entries(&rules::used_protocols()).await?).contains(&(protocol, ())))
        {
            return Ok(());
        }
        if !conntrack::delete(table, protocol, &servers).await? && !is_absent {
            self.absent.push(kind);
        }
        Ok(())
    }

    fn tables(&self) -> &[Table; 3] {
        self.tables
            .first_chunk()
            .expect("`open` creates three tables")
    }

    /// Replaces the table of a family, and adds its part of the bridge's table. Returns the number of rules in the first.
    async fn install_family<A: Address + Copy>(
        &self,
        table: &Table,
        layout: &BalancerLayout,
        entries: &BTreeSet<BalancerEntry>,
        of_bridge: &mut Transaction<'_>,
    ) -> io::Result<usize> {
        let maps = FamilyMaps::<A>::new();
        maps.edit_bridge(Edit::Create(of_bridge), entries).await?;
        maps.add_bridge_rules(of_bridge, self.bridge);
        let mut transaction = table.transaction();
        maps.edit(Edit::Create(transaction.reset_table()), entries)
            .await?;
        maps.add_rules(&mut transaction, layout, self.bridge);
        transaction.commit().await?;
        Ok(transaction.rule_count())
    }

    async fn execute(&self, changes: Vec<NetlinkChange>) -> io::Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let executed = self.netlink.execute_all(changes).await;
        executed.map_err(|(_number, error)| error)
    }

    /// Writes only settings that differ, because `/proc/sys` may be read-only. Those of missing modules do not matter.
    async fn configure(&self, layout: &BalancerLayout) -> io::Result<()> {
        let bridge = &self.bridge_name;
        let mut settings = Vec::from(SYSCTLS.map(|(path, value)| (path.to_owned(), value)));
        for (name, value) in NEIGHBOUR_SYSCTLS {
            let paths = ["ipv4", "ipv6"].map(|family| format!("{family}/neigh/{bridge}/{name}"));
            settings.extend(paths.map(|path| (path, value)));
        }
        for (family, name, value) in INTERFACE_SYSCTLS {
            let paths = ["all", bridge].map(|link| format!("{family}/conf/{link}/{name}"));
            settings.extend(paths.map(|path| (path, value)));
        }
        let has_ipv6 = layout.gateways.iter().any(IpAddr::is_ipv6);
        settings.retain(|(path, _)| has_ipv6 || !path.starts_with("ipv6"));
        namespace::inside(self.namespace.try_clone()?, move || {
            for (path, value) in settings {
                let path = format!("/proc/sys/net/{path}");
                if fs::read_to_string(&path).is_ok_and(|actual| actual.trim() != value) {
                    let named = |error: io::Error| io::Error::other(format!("{path}: {error}"));
                    fs::write(&path, value).map_err(named)?;
                }
            }
            Ok(())
        })
        .await
    }
}

async fn change_family<A: Address + Copy>(
    maps: &FamilyMaps<A>,
    table: &Table,
    change: &BalancerChange,
) -> io::Result<()> {
    let mut transaction = table.transaction();
    maps.edit(Edit::Delete(&mut transaction), &change.removed)
        .await?;
    maps.edit(Edit::Add(&mut transaction), &change.added)
        .await?;
    transaction.commit().await
}

fn services(entries: &BTreeSet<BalancerEntry>) -> BTreeSet<IpAddr> {
    let service = |entry: &BalancerEntry| {
        if let BalancerEntry::Service(address) = entry {
            return Some(*address);
        }
        None
    };
    entries.iter().filter_map(service).collect()
}
