//! The services of one network in the kernel. All their state is in the network's namespace, and stays when the daemon ends.

mod host_echoes;
mod port_rules;
mod reply_routes;
mod resets;
pub(super) mod routes;
pub(super) mod rules;
pub(super) mod settings;
mod udp_calls;
mod udp_flows;

use std::{
    collections::BTreeSet,
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use rtnetlink::LinkUnspec;
use tokio::{sync::Notify, task::JoinSet};
use weft_core::services::{BalancerChange, BalancerEntry, flows::FlowTargets};

use self::{
    rules::{BridgeLink, FamilyMaps},
    settings::BalancerSettings,
};
use super::{
    OpenSandbox,
    kernel::{
        link, namespace,
        netlink::{Netlink, NetlinkChange},
    },
    nft::{
        Address, Edit, Protocol, Table, TableFamily, Transaction,
        conntrack::{self, TrackedConnection},
    },
};
use crate::core::model::{Family, PortProtocol};

pub use self::{
    reply_routes::{DivertedReplies, ReplyRoutes, route_replies},
    rules::BalancerLayout,
};

const TABLE: &str = "weft-services";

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
    absent: Vec<(Family, PortProtocol)>,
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
        let Some((mac, bridge)) = link::find_bridge(&netlink).await? else {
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

    /// Replaces all rules, entries and settings. Open connections continue, and outdated ones select a backend again.
    pub async fn install(
        &mut self,
        layout: &BalancerLayout,
        entries: &BTreeSet<BalancerEntry>,
    ) -> io::Result<()> {
        self.installed = None;
        self.absent.clear();
        let loopback = LinkUnspec::new_with_index(routes::LOOPBACK_INDEX).up();
        link::set(&self.netlink, loopback.build()).await?;
        if !self.has_bridge_mac().await? {
            let bridge =
                LinkUnspec::new_with_index(self.bridge.0).address(self.bridge.1.0.to_vec());
            link::set(&self.netlink, bridge.build()).await?;
        }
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
            port_rules::add_bridge_output(&mut of_bridge, layout);
            let gateways = layout.gateways.iter();
            routes.extend(gateways.flat_map(|gateway| {
                routes::reply_routes(*gateway, self.bridge.0, &self.bridge_name)
            }));
        }
        let settings = BalancerSettings::new(layout, &self.bridge_name);
        settings.apply(&self.namespace).await?;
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
        let targets = FlowTargets::new(entries);
        for family in families_of(&layout.gateways) {
            for protocol in [PortProtocol::Udp, PortProtocol::Tcp] {
                let is_outdated = |found: &TrackedConnection| targets.is_outdated(&found.flow);
                self.forget(family, protocol, is_outdated).await?;
            }
        }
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

    /// Returns the number of rules, entries, addresses, settings and UDP flows that differ from these entries.
    pub async fn count_differences(&self, entries: &BTreeSet<BalancerEntry>) -> io::Result<usize> {
        let [v4, v6, bridge] = self.tables();
        let mut rules = 0;
        for table in &self.tables {
            rules += table.rule_count().await?;
        }
        let desired = self.installed.as_ref().map_or(rules + 1, |(_, it)| *it);
        let mut count = rules.abs_diff(desired) + usize::from(!self.has_bridge_mac().await?);
        let (four, six) = (FamilyMaps::<Ipv4Addr>::new(), FamilyMaps::<Ipv6Addr>::new());
        four.edit(Edit::Compare(v4, &mut count), entries).await?;
        six.edit(Edit::Compare(v6, &mut count), entries).await?;
        four.edit_bridge(Edit::Compare(bridge, &mut count), entries)
            .await?;
        six.edit_bridge(Edit::Compare(bridge, &mut count), entries)
            .await?;
        if let Some((layout, _)) = &self.installed {
            let settings = BalancerSettings::new(layout, &self.bridge_name);
            count += settings.count_differences(&self.namespace).await?;
            for gateway in layout
                .gateways
                .iter()
                .filter(|_| layout.has_published_ports)
            {
                count += routes::count_missing_reply_routes(&self.netlink, *gateway, self.bridge.0)
                    .await?;
            }
            let targets = FlowTargets::new(entries);
            for family in families_of(&layout.gateways) {
                let flows = self.connections(family, PortProtocol::Udp).await?;
                let flows = flows.iter().map(|found| &found.flow);
                count += flows.filter(|flow| targets.is_outdated(flow)).count();
            }
        }
        let actual = routes::list_services(&self.netlink).await?;
        let mut desired = services(entries);
        count += actual.symmetric_difference(&desired).count();
        desired.retain(IpAddr::is_ipv6);
        let actual = routes::list_proxies(&self.netlink).await?;
        Ok(count + desired.difference(&actual).count())
    }

    /// Returns whether the namespace has rules of services, also of an earlier run.
    #[doc(hidden)]
    pub async fn has_services(&self) -> io::Result<bool> {
        let [.., bridge] = self.tables();
        Ok(bridge.rule_count().await? > 0)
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
        let removed = change.removed_backends();
        for (protocol, servers) in [
            (PortProtocol::Udp, &change.outdated),
            (PortProtocol::Tcp, &removed),
        ] {
            for family in families_of(servers) {
                let is_outdated = |found: &TrackedConnection| servers.contains(&found.flow.server);
                self.forget(family, protocol, is_outdated).await?;
            }
        }
        Ok(())
    }

    /// Returns the number of TCP connections on which these backends of this host can still send.
    pub async fn open_connections(&self, backends: &BTreeSet<IpAddr>) -> io::Result<usize> {
        let mut count = 0;
        for family in families_of(backends) {
            let listed = conntrack::list(self.table(family), family, PortProtocol::Tcp).await?;
            let open = listed.iter().filter(|found| found.is_open_at_server());
            count += open
                .filter(|found| backends.contains(&found.flow.server))
                .count();
        }
        Ok(count)
    }

    /// Returns whether a TCP connection is open that a daemon of release 0.3.0 has passed from a published port of this host.
    #[doc(hidden)]
    pub async fn has_copied_connections(
        &self,
        entries: &BTreeSet<BalancerEntry>,
    ) -> io::Result<bool> {
        let services = services(entries);
        for family in families_of(&services) {
            let listed = conntrack::list(self.table(family), family, PortProtocol::Tcp).await?;
            let mut open = listed
                .iter()
                .filter(|found| found.is_open())
                .map(|found| found.flow);
            if open.any(|flow| {
                flow.server != flow.destination && !services.contains(&flow.destination)
            }) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Deletes the outdated connections of a kind, except those that are established or have ended.
    async fn forget(
        &mut self,
        family: Family,
        protocol: PortProtocol,
        is_outdated: impl Fn(&TrackedConnection) -> bool,
    ) -> io::Result<()> {
        let listed = match protocol {
            PortProtocol::Udp => {
                let installed = self.installed.as_ref().map(|(layout, _)| layout);
                udp_flows::list(self.table(family), family, installed).await?
            }
            PortProtocol::Tcp => self.connections(family, protocol).await?,
        };
        if listed.is_empty() && !self.absent.contains(&(family, protocol)) {
            self.absent.push((family, protocol));
        }
        for found in &listed {
            if found.can_move() && is_outdated(found) {
                found.delete(self.table(family)).await?;
            }
        }
        Ok(())
    }

    /// Leaves out a search that cannot find a connection, because for each the kernel reads the table of the whole host.
    async fn connections(
        &self,
        family: Family,
        protocol: PortProtocol,
    ) -> io::Result<Vec<TrackedConnection>> {
        let table = self.table(family);
        if self.absent.contains(&(family, protocol)) {
            let used = table.entries(&rules::used_protocols()).await?;
            if !used.contains(&(Protocol::of(protocol), ())) {
                return Ok(Vec::new());
            }
        }
        conntrack::list(table, family, protocol).await
    }

    /// Returns `false` if another program has changed the MAC address, which the rules contain.
    async fn has_bridge_mac(&self) -> io::Result<bool> {
        let found = link::find_index(&self.netlink, self.bridge.0).await;
        let found = found.map_err(io::Error::other)?;
        Ok(found.is_none_or(|bridge| bridge.mac == Some(self.bridge.1)))
    }

    fn table(&self, family: Family) -> &Table {
        let [v4, v6, _] = self.tables();
        match family {
            Family::V4 => v4,
            Family::V6 => v6,
        }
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
        maps.add_bridge_rules(of_bridge, layout, self.bridge);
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

fn families_of<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>) -> BTreeSet<Family> {
    addresses.into_iter().copied().map(Family::of).collect()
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
