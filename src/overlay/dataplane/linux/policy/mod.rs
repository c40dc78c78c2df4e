//! The policy of one network in the kernel. All its state is in the network's namespace, and stays when the daemon ends.

mod reversed_udp;
mod rules;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use tokio::{sync::Notify, task::JoinSet};
use weft_core::policy::{DeniedFlow, PolicyChange, PolicyElement};

use self::rules::{FlowKey, PolicySets};
use super::{
    BalancerLayout, OpenConnection, OpenSandbox,
    kernel::{link, namespace, netlink::Netlink},
    nft::{Address, Edit, InterfaceName, Table, TableFamily},
    services::settings::BalancerSettings,
};
use crate::core::model::{EndpointId, Mac};

pub use self::rules::PolicyLayout;

const TABLE: &str = "weft-policy";

/// The connection to the namespace of a network, which it keeps alive.
pub struct KernelPolicy {
    namespace: File,
    netlink: Netlink,
    /// That of the family `inet`, and that of the bridge.
    tables: Vec<Table>,
    /// The port of each local endpoint in the sets.
    links: BTreeMap<EndpointId, InterfaceName>,
    installed: Option<Installation>,
    listeners: Vec<JoinSet<()>>,
}

/// What the last complete installation has used.
struct Installation {
    layout: PolicyLayout,
    bridge_mac: Mac,
    rules: usize,
}

impl Drop for KernelPolicy {
    fn drop(&mut self) {
        namespace::close_in_background(std::mem::take(&mut self.tables));
    }
}

impl KernelPolicy {
    /// Opens the namespace of a network. Returns `None` if it has no bridge.
    pub async fn open(namespace: OpenSandbox) -> io::Result<Option<Self>> {
        let namespace = namespace.file;
        let netlink = namespace::inside(namespace.try_clone()?, Netlink::open).await?;
        if link::find_bridge(&netlink).await?.is_none() {
            return Ok(None);
        }
        let table = |family| Ok(Table::in_namespace(namespace.try_clone()?, family, TABLE));
        let tables = [TableFamily::Inet, TableFamily::Bridge].map(table);
        Ok(Some(Self {
            tables: tables.into_iter().collect::<io::Result<_>>()?,
            namespace,
            netlink,
            links: BTreeMap::new(),
            installed: None,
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

    /// Returns whether [`Self::change`] is enough.
    pub fn is_installed(&self) -> bool {
        self.installed.is_some()
    }

    /// Requires [`Self::install`] before the next change.
    pub fn invalidate(&mut self) {
        self.installed = None;
    }

    /// Returns whether both tables have rules, also of an earlier run.
    pub async fn has_rules(&self) -> io::Result<bool> {
        let [inet, bridge] = self.tables();
        Ok(inet.rule_count().await? > 0 && bridge.rule_count().await? > 0)
    }

    /// Replaces all rules, elements and settings. Recorded flows are lost.
    ///
    /// The kernel may not have tracked the open connections, and needs to know their clients to let those with a permission continue.
    pub async fn install(
        &mut self,
        layout: &PolicyLayout,
        elements: &BTreeSet<PolicyElement>,
        open_connections: &[OpenConnection],
        link_name: impl Fn(EndpointId) -> String,
    ) -> io::Result<()> {
        self.installed = None;
        self.links = links(elements, link_name).collect();
        let found = link::find_bridge(&self.netlink).await?;
        let (bridge_mac, link) = found.ok_or(io::ErrorKind::NotFound)?;
        // The checks exist before the bridge passes packets to them.
        let [inet, bridge] = self.tables();
        let mut checks = inet.transaction();
        rules::edit_inet(Edit::Create(checks.reset_table()), elements).await?;
        rules::add_inet_rules(&mut checks, layout, open_connections);
        checks.commit().await?;
        // The settings of conntrack exist only after a rule has loaded its module.
        settings(layout, &link.name).apply(&self.namespace).await?;
        let mut of_bridge = bridge.transaction();
        let edit = Edit::Create(of_bridge.reset_table());
        rules::edit_bridge(edit, elements, &self.links).await?;
        rules::add_bridge_rules(&mut of_bridge, layout, bridge_mac);
        of_bridge.commit().await?;
        self.installed = Some(Installation {
            layout: layout.clone(),
            bridge_mac,
            rules: checks.rule_count() + of_bridge.rule_count(),
        });
        Ok(())
    }

    /// Changes elements. After an error, [`Self::install`] is needed.
    pub async fn change(
        &mut self,
        change: &PolicyChange,
        link_name: impl Fn(EndpointId) -> String,
    ) -> io::Result<()> {
        let installed = self.installed.take();
        let added: BTreeMap<_, _> = links(&change.added, link_name).collect();
        self.links.extend(&added);
        let [inet, bridge] = self.tables();
        let mut checks = inet.transaction();
        rules::edit_inet(Edit::Delete(&mut checks), &change.removed).await?;
        rules::edit_inet(Edit::Add(&mut checks), &change.added).await?;
        checks.commit().await?;
        let mut of_bridge = bridge.transaction();
        rules::edit_bridge(Edit::Delete(&mut of_bridge), &change.removed, &self.links).await?;
        rules::edit_bridge(Edit::Add(&mut of_bridge), &change.added, &self.links).await?;
        of_bridge.commit().await?;
        for endpoint in ports(&change.removed).filter(|endpoint| !added.contains_key(endpoint)) {
            self.links.remove(&endpoint);
        }
        self.installed = installed;
        Ok(())
    }

    /// Returns the number of rules, elements and settings that differ from these elements.
    pub async fn count_differences(
        &self,
        elements: &BTreeSet<PolicyElement>,
        link_name: impl Fn(EndpointId) -> String,
    ) -> io::Result<usize> {
        let found = link::find_bridge(&self.netlink).await?;
        let Some((installed, (mac, link))) = self.installed.as_ref().zip(found) else {
            return Ok(1);
        };
        let [inet, bridge] = self.tables();
        let rules = inet.rule_count().await? + bridge.rule_count().await?;
        let mut count = rules.abs_diff(installed.rules) + usize::from(mac != installed.bridge_mac);
        rules::edit_inet(Edit::Compare(inet, &mut count), elements).await?;
        let links = links(elements, link_name).collect();
        rules::edit_bridge(Edit::Compare(bridge, &mut count), elements, &links).await?;
        let settings = settings(&installed.layout, &link.name);
        Ok(count + settings.count_differences(&self.namespace).await?)
    }

    /// Removes the recorded flows from the kernel, and returns each with its packets.
    pub async fn take_denied(&self) -> io::Result<Vec<(DeniedFlow, u64)>> {
        let mut flows = self.take_denied_of::<Ipv4Addr>().await?;
        flows.extend(self.take_denied_of::<Ipv6Addr>().await?);
        Ok(flows)
    }

    /// Removes the policy.
    pub async fn clear(&mut self) -> io::Result<()> {
        self.installed = None;
        for table in self.tables.iter().rev() {
            table.delete().await?;
        }
        Ok(())
    }

    async fn take_denied_of<A: Address + Copy + Into<IpAddr>>(
        &self,
    ) -> io::Result<Vec<(DeniedFlow, u64)>> {
        let flow = |(((client, server), protocol), port): FlowKey<A>, stray_sender| DeniedFlow {
            stray_sender,
            client: client.into(),
            server: server.into(),
            protocol: protocol.0,
            port,
        };
        let sets = PolicySets::<A>::new();
        let [inet, bridge] = self.tables();
        let denied = inet.take_counted(&sets.denied).await?.into_iter();
        let stray = bridge.take_counted(&sets.stray).await?.into_iter();
        let stray = stray.filter_map(|((key, link), packets)| {
            let (sender, _) = self.links.iter().find(|(_, name)| **name == link)?;
            Some((flow(key, Some(*sender)), packets))
        });
        let denied = denied.map(|(key, packets)| (flow(key, None), packets));
        Ok(denied.chain(stray).collect())
    }

    fn tables(&self) -> &[Table; 2] {
        let tables = self.tables.first_chunk();
        tables.expect("`open` creates two tables")
    }
}

fn settings(layout: &PolicyLayout, bridge: &str) -> BalancerSettings {
    let subnets = layout.subnets.iter();
    let without_ports = BalancerLayout {
        gateways: subnets.map(|subnet| subnet.0.addr()).collect(),
        has_published_ports: false,
        host: None,
    };
    BalancerSettings::new(&without_ports, bridge).with_reply_timeouts()
}

/// Returns the local endpoints whose ports are among these elements.
fn ports(elements: &BTreeSet<PolicyElement>) -> impl Iterator<Item = EndpointId> {
    elements.iter().filter_map(|element| {
        let PolicyElement::Mac(endpoint, _) = element else {
            return None;
        };
        Some(*endpoint)
    })
}

fn links(
    elements: &BTreeSet<PolicyElement>,
    link_name: impl Fn(EndpointId) -> String,
) -> impl Iterator<Item = (EndpointId, InterfaceName)> {
    ports(elements).map(move |endpoint| (endpoint, InterfaceName::new(&link_name(endpoint))))
}
