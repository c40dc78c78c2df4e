//! The tunnel guard: nftables rules that let only the host itself send to the tunnels of the cluster.
//!
//! The source filter of a tunnel trusts the addresses of members. A host shares its address with its users, and with the containers and
//! virtual machines that it masquerades; these guests can also forge that of another member. Only their own host can tell their packets
//! from those of a tunnel. So each member has these rules, also without an endpoint, and they stay when its daemon ends.
//!
//! If a network with a new port is created while the daemon is away, the rules recognise forged packets to that port only by their
//! VXLAN header.

mod rules;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    net::IpAddr,
    sync::Arc,
};

use tokio::{
    sync::{Mutex, Notify},
    task::JoinSet,
};
use weft_core::overlay::kernel_version;

use crate::{
    DataplaneError,
    core::model::{NetworkId, Vni},
    linux::{
        kernel::{namespace, netlink::refused},
        nft::{Table, TableFamily},
    },
};

const TABLE: &str = "weft-guard";
/// Earlier kernels do not show the last hook where a packet came from.
const KERNEL_MIN: [u32; 3] = [5, 5, 0];

/// The network and the UDP port of each tunnel of this host.
pub(crate) type Tunnels = BTreeMap<Vni, (NetworkId, u16)>;

/// The rules of this host.
pub struct TunnelGuard {
    table: Table,
    state: Mutex<GuardState>,
    /// Notified after a change by another program, and after a failed write.
    outdated: Arc<Notify>,
}

#[derive(Default)]
struct GuardState {
    /// `None` before the start, after the removal, and on a kernel that lacks a feature.
    desired: Option<GuardSettings>,
    /// What the kernel has. `None` if that is not known.
    installed: Option<InstalledGuard>,
    /// A failure that no further write repairs.
    unsupported: Option<DataplaneError>,
    listener: Option<JoinSet<()>>,
}

struct InstalledGuard {
    settings: GuardSettings,
    rule_count: usize,
}

/// The values that the rules depend on.
#[derive(Clone, PartialEq, Eq)]
struct GuardSettings {
    /// The address of this node.
    address: IpAddr,
    /// The UDP ports of all overlay networks.
    ports: BTreeSet<u16>,
    tunnels: Tunnels,
}

impl GuardSettings {
    fn all_ports(&self) -> BTreeSet<u16> {
        &self.ports | &self.tunnel_ports()
    }

    fn tunnel_ports(&self) -> BTreeSet<u16> {
        self.tunnels.values().map(|(_, port)| *port).collect()
    }

    /// Returns the number of rules that depend on the tunnels: a lookup for each port, and one rule for each tunnel.
    fn tag_count(&self) -> usize {
        self.tunnel_ports().len() + self.tunnels.len()
    }
}

impl TunnelGuard {
    pub(crate) fn new() -> Self {
        Self {
            table: Table::new(TableFamily::Inet, TABLE),
            state: Mutex::default(),
            outdated: Arc::default(),
        }
    }

    /// Takes over the rules of an earlier run. Their ports stay guarded until [`Self::set_ports`].
    pub(crate) async fn start(&self, address: IpAddr, tunnels: Tunnels) {
        let mut state = self.state.lock().await;
        let mut settings = GuardSettings {
            address,
            ports: BTreeSet::new(),
            tunnels,
        };
        match self.listen_if_supported(&settings).await {
            Ok(listener) => state.listener = Some(listener),
            Err(error) => {
                let what = "install the rules that guard the tunnels, which need Linux 5.5 with nftables and nft_fib_inet";
                state.unsupported = Some(refused(what)(error));
                return;
            }
        }
        // Without a table, or with a damaged one, there are no ports to keep.
        let ports = self.table.entries(&rules::ports()).await;
        settings.ports = ports.into_iter().flatten().map(|(port, ())| port).collect();
        state.desired = Some(settings);
        self.write_or_retry(&mut state).await;
    }

    /// Sets the UDP ports of the overlay networks, for the next [`Self::reconcile`]. An incomplete list removes no port.
    pub async fn set_ports(&self, ports: BTreeSet<u16>, is_complete: bool) {
        if let Some(desired) = &mut self.state.lock().await.desired {
            desired.ports.retain(|_| !is_complete);
            desired.ports.extend(ports);
        }
    }

    /// Compares the rules with the kernel, and writes them if they differ. Returns why the tunnels are not guarded.
    pub async fn reconcile(&self) -> Result<(), DataplaneError> {
        let mut state = self.state.lock().await;
        if let Some(installed) = &state.installed
            && self.table.rule_count().await.ok() != Some(installed.rule_count)
        {
            state.installed = None;
        }
        self.write(&mut state).await?;
        state.unsupported.clone().map_or(Ok(()), Err)
    }

    /// Waits until the rules need [`Self::reconcile`].
    pub async fn until_outdated(&self) {
        self.outdated.notified().await;
    }

    /// Lets the next [`Self::reconcile`] write all rules.
    pub async fn invalidate(&self) {
        self.state.lock().await.installed = None;
    }

    /// Removes the rules, because this host is no member any more.
    pub async fn remove(&self) -> Result<(), DataplaneError> {
        let mut state = self.state.lock().await;
        *state = GuardState::default();
        // A kernel without nftables has no rules.
        if self.table.rule_count().await.is_ok() {
            let deleted = self.table.delete().await;
            deleted.map_err(refused("remove the rules that guard the tunnels"))?;
        }
        Ok(())
    }

    /// Adds a tunnel that has a source filter, or with `None` removes it.
    pub(crate) async fn set_tunnel(&self, network: NetworkId, vni: Vni, port: Option<u16>) {
        let mut state = self.state.lock().await;
        let Some(GuardSettings { tunnels, .. }) = &mut state.desired else {
            return;
        };
        match (port, tunnels.get(&vni)) {
            (Some(port), known) if known != Some(&(network, port)) => {
                tunnels.insert(vni, (network, port))
            }
            // The VNI may have passed to another network.
            (None, Some((owner, _))) if *owner == network => tunnels.remove(&vni),
            _ => return,
        };
        self.write_or_retry(&mut state).await;
    }

    /// Adds the rule of a network's bridge, unless its namespace has it.
    pub(crate) async fn protect_network(&self, network: NetworkId, namespace: File) {
        if self.state.lock().await.desired.is_none() {
            return;
        }
        let table = Table::in_namespace(namespace, TableFamily::Bridge, TABLE);
        let added = async {
            let mut transaction = table.transaction();
            if table.rule_count().await? == 0 {
                rules::replace_bridge_table(&mut transaction, network);
            }
            transaction.commit().await
        };
        if let Err(error) = added.await {
            let what = "add a rule of the nftables family bridge";
            self.state.lock().await.unsupported = Some(refused(what)(error));
            self.outdated.notify_one();
        }
        namespace::close_in_background(table);
    }

    async fn listen_if_supported(&self, settings: &GuardSettings) -> io::Result<JoinSet<()>> {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
        if kernel_version(&release) < KERNEL_MIN {
            return Err(io::Error::other(format!("this is {}", release.trim())));
        }
        let mut transaction = self.table.transaction();
        rules::replace_table(&mut transaction, settings);
        transaction.check().await?;
        self.table.listen(self.outdated.clone()).await
    }

    /// Leaves a failure to the caller of [`Self::reconcile`], which reports it and retries.
    async fn write_or_retry(&self, state: &mut GuardState) {
        if self.write(state).await.is_err() {
            self.outdated.notify_one();
        }
    }

    async fn write(&self, state: &mut GuardState) -> Result<(), DataplaneError> {
        let Some(desired) = &state.desired else {
            return Ok(());
        };
        // Unknown until the transaction has succeeded.
        let before = state.installed.take();
        let written = self.write_difference(before, desired).await;
        state.installed = Some(InstalledGuard {
            rule_count: written.map_err(refused("write the rules that guard the tunnels"))?,
            settings: desired.clone(),
        });
        Ok(())
    }

    /// Returns the number of rules in the table.
    async fn write_difference(
        &self,
        before: Option<InstalledGuard>,
        desired: &GuardSettings,
    ) -> io::Result<usize> {
        let ports = desired.all_ports();
        let mut transaction = self.table.transaction();
        match before.filter(|before| before.settings.all_ports() == ports) {
            Some(before) if before.settings.tunnels == desired.tunnels => Ok(before.rule_count),
            _ if ports.is_empty() => self.table.delete().await.map(|()| 0),
            Some(before) => {
                rules::replace_tags(&mut transaction, desired);
                transaction.commit().await?;
                Ok(before.rule_count - before.settings.tag_count() + desired.tag_count())
            }
            None => {
                rules::replace_table(&mut transaction, desired);
                transaction.commit().await?;
                Ok(transaction.rule_count())
            }
        }
    }
}
