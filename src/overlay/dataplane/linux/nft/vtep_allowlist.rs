//! Source filters of VXLAN tunnels: an nftables table in the host's namespace. It drops tunnelled packets from nodes
//! that are not members of the network, and those of encrypted networks that do not pass the WireGuard interface.
//!
//! New filters and changed members are written individually. Other changes replace the table in one transaction.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use tokio::sync::{Mutex, Notify, watch};
use weft_core::overlay::VtepAllowlist;

use super::{
    Table, TableFamily,
    vtep_rules::{
        FilterTable, RuleLayout, TunnelId, difference, encrypted_count, read_filters,
        regular_chains, replace_rules, replacement,
    },
};
use crate::{
    DataplaneError,
    core::model::{NetworkId, Vni},
    linux::{kernel::netlink::refused, overlay::tunnel_guard::Tunnels},
};

const TABLE: &str = "weft";
/// Minimum time between two reads of the table.
const DEBOUNCE: Duration = Duration::from_millis(50);
/// The same after a change by another program, to slow down a loop in which two programs revert each other's changes.
const CONFLICT_DELAY: Duration = Duration::from_millis(500);

/// The filters of all networks of this node.
pub(crate) struct VtepAllowlists {
    table: Table,
    /// Whether the kernel supports nftables. If not, the filters are only stored here.
    is_enforced: bool,
    /// The filters in the kernel. `None` if they must be read again.
    cached: Mutex<Option<FilterTable>>,
    /// The layout that this process has written last; `None` before that. It changes only while `cached` is locked.
    layout: watch::Sender<Option<RuleLayout>>,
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
        let works = replacement(&table, &[(tunnel, allowlist)].into(), RuleLayout::Indexed)
            .check()
            .await;
        let works = works.map_err(refused("filter tunnelled packets"));
        let allowlists = Self {
            table,
            is_enforced: works.is_ok(),
            cached: Mutex::new(works.is_err().then(FilterTable::new)),
            layout: watch::Sender::default(),
        };
        (Arc::new(allowlists), works)
    }

    /// Returns whether the kernel applies the filters.
    pub(crate) fn is_enforced(&self) -> bool {
        self.is_enforced
    }

    /// Writes the rules in another layout. The filters stay in effect meanwhile.
    pub(crate) async fn set_layout(&self, layout: RuleLayout) -> Result<(), DataplaneError> {
        let mut cached = self.cached.lock().await;
        let filters = self.cached_or_read(&mut cached).await?;
        if !self.is_enforced || filters.is_empty() {
            return Ok(());
        }
        let mut rules = self.table.transaction();
        replace_rules(&mut rules, filters, layout);
        let written = rules.commit().await;
        written.map_err(refused("write the nftables rules of tunnels"))?;
        self.layout.send_replace(Some(layout));
        if layout == RuleLayout::Flat {
            // Some kernels release the chains of a deleted rule only after its transaction.
            let mut unused = self.table.transaction();
            for chain in regular_chains(filters) {
                unused.delete_chain(&chain);
            }
            if let Err(error) = unused.commit().await {
                tracing::debug!(%error, "cannot delete the empty chains of tunnels, ignored");
            }
        }
        Ok(())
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
            .filter(|_| *self.layout.borrow() == Some(RuleLayout::Indexed))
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
            let layout = self.layout.borrow().unwrap_or_default();
            let replaced = replacement(&self.table, &wanted, layout).commit().await;
            replaced.map_err(refused("write the nftables table of tunnels"))?;
            self.layout.send_replace(Some(layout));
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
        let layout = *self.layout.borrow();
        match read_filters(&self.table, layout).await {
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
