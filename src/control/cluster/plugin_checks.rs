//! Checks the plugins that networks use, and the addresses that these plugins assign.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::sync::watch;
use weft_contract::{Registry, RegistryError, Scope};
use weft_state::{
    diagnosis::{
        Severity,
        fault::{FaultCode, FaultSubject, NodeFault},
    },
    model::{Name, NetworkRecord, driver_name},
    tables::{ENDPOINTS, NETWORKS},
};
use weft_store::EndpointIndex;
use weft_transport::{Handle, Stopped};

use crate::{
    Context, ControllerError, Dependencies,
    context::{faults::FaultReporter, local_store::LocalStore, setup_state::SetupState},
    ipam::NetworkIpam,
};

/// Pause between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// Time after which a plugin that is being activated is reported.
const ACTIVATED_WITHIN: Duration = Duration::from_secs(5);
/// Maximum number of reported duplicate addresses of a network.
const DUPLICATES_MAX: usize = 4;

/// Why a plugin cannot be used. The texts are reasons for users.
enum PluginFault {
    NotInstalled(String),
    Failed(String),
}

impl PluginFault {
    fn of_setup(state: &SetupState) -> Option<Self> {
        match state {
            SetupState::DriverMissing(reason) => Some(Self::NotInstalled(reason.clone())),
            SetupState::DriverRestarted(reason) | SetupState::Failed(reason) => {
                Some(Self::Failed(reason.clone()))
            }
            SetupState::AwaitingAllocator | SetupState::Ready | SetupState::Removing => None,
        }
    }

    fn describe(&self, plugin: &Name, network: &Name) -> NodeFault {
        let name = driver_name::text(plugin);
        let subject = FaultSubject::Plugin(plugin.clone());
        match self {
            // A cluster may use a plugin on some hosts only.
            Self::NotInstalled(_) => {
                let message = format!(
                    "plugin {name} is not installed, so network {network} cannot be used on this host"
                );
                FaultCode::PluginMissing.warning(subject, message)
            }
            Self::Failed(reason) => {
                let message = format!("plugin {name} of network {network} does not work: {reason}");
                let fault = FaultCode::PluginFailed.problem(subject, message);
                fault.with_remedy("; ", "see its log, and restart it")
            }
        }
    }

    fn into_reason(self) -> String {
        let (Self::NotInstalled(reason) | Self::Failed(reason)) = self;
        reason
    }
}

/// Checks the drivers that networks use, unless they are built in.
#[doc(hidden)]
#[derive(Clone)]
pub struct PluginChecks {
    context: Context,
    handle: Handle,
    registry: Arc<Registry>,
    store: LocalStore,
    /// The plugins in use, each with the reason if it does not work.
    plugin_faults: watch::Sender<BTreeMap<Name, Option<String>>>,
    plugin_reporter: Arc<FaultReporter>,
}

impl PluginChecks {
    pub(crate) fn new(parts: &Dependencies, context: &Context) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            registry: parts.registry.clone(),
            store: LocalStore::new(&parts.store),
            plugin_faults: watch::Sender::default(),
            plugin_reporter: context.faults().reporter(),
        }
    }

    /// Checks the plugins while networks use any.
    pub(crate) async fn check_plugins(self) -> Result<(), Stopped> {
        let mut watcher = self.handle.watch_table(NETWORKS);
        let mut networks = BTreeMap::new();
        let mut pause = std::pin::pin!(tokio::time::sleep(CHECK_EVERY));
        let mut results = self.plugin_faults.subscribe();
        loop {
            let is_needed = !results.borrow_and_update().is_empty() || !networks.is_empty();
            tokio::select! {
                // The check of a request can end after the removal of the last network.
                Ok(()) = results.changed() => {}
                event = watcher.next() => {
                    event?.apply(&mut networks, |network| self.plugins_of(&network).next().map(|_| network.clone()));
                }
                () = &mut pause, if is_needed => {
                    if let Err(ControllerError::Stopped) = self.check_once(networks.values().collect()).await {
                        return Err(Stopped);
                    }
                    pause.set(tokio::time::sleep(CHECK_EVERY));
                }
            }
        }
    }

    /// Checks the plugins now if one of them has no result yet, as after a start. It would otherwise count as working.
    pub async fn check_new_plugins(&self) -> Result<(), ControllerError> {
        let mut networks = self.context.network_list().await?;
        networks.retain(|network| self.plugins_of(network).next().is_some());
        let checked = self.plugin_faults();
        let are_checked = |network| {
            self.plugins_of(network)
                .all(|plugin| checked.contains_key(&plugin))
        };
        if networks.iter().all(are_checked) {
            return Ok(());
        }
        Box::pin(self.check_once(networks.iter().collect())).await
    }

    /// Returns the plugins that networks use, each with the reason if it does not work.
    pub fn plugin_faults(&self) -> BTreeMap<Name, Option<String>> {
        self.plugin_faults.borrow().clone()
    }

    fn plugins_of(&self, network: &NetworkRecord) -> impl Iterator<Item = Name> + use<> {
        let driver = self.registry.driver(&network.driver);
        let is_plugin = driver.is_none_or(|driver| driver.address().is_some());
        let ipam = NetworkIpam::of(network).map(|ipam| ipam.driver);
        is_plugin
            .then(|| network.driver.clone())
            .into_iter()
            .chain(ipam)
    }

    async fn check_once(&self, networks: Vec<&NetworkRecord>) -> Result<(), ControllerError> {
        let mut users = BTreeMap::<Name, Vec<&NetworkRecord>>::new();
        let mut found = Vec::new();
        for network in networks {
            for plugin in self.plugins_of(network) {
                users.entry(plugin).or_default().push(network);
            }
            self.find_duplicates(network, &mut found).await?;
        }
        let faults = join_all(
            users
                .iter()
                .map(|(plugin, networks)| self.fault(plugin, networks)),
        )
        .await;
        for ((plugin, networks), fault) in users.iter().zip(&faults) {
            if let Some(fault) = fault {
                found.push(fault.describe(plugin, &networks[0].name));
            }
            if matches!(fault, Some(PluginFault::NotInstalled(_))) {
                found.extend(self.find_unserved_endpoints(plugin, networks).await?);
            }
        }
        let reasons = faults
            .into_iter()
            .map(|fault| fault.map(PluginFault::into_reason));
        self.plugin_faults
            .send_replace(users.into_keys().zip(reasons).collect());
        self.plugin_reporter.report(found);
        Ok(())
    }

    /// Returns the problem of a program that has endpoints of a driver which it has not registered. A daemon may still get the plugin.
    async fn find_unserved_endpoints(
        &self,
        driver: &Name,
        networks: &[&NetworkRecord],
    ) -> Result<Option<NodeFault>, ControllerError> {
        let is_program = !self.context.agent().front_end().is_daemon;
        for NetworkRecord { id, name, .. } in networks.iter().filter(|_| is_program) {
            let id = *id;
            let has_none = move |own: &EndpointIndex| own.of_network(id).next().is_none();
            if !self.store.query_endpoints(has_none).await? {
                let message = format!("the endpoints of this node in network {name} lack a driver");
                let remedy = format!("register {driver} in the builder, or remove them");
                let fault = FaultCode::PluginMissing.problem(FaultSubject::Network(id), message);
                return Ok(Some(fault.with_remedy(": ", remedy)));
            }
        }
        Ok(None)
    }

    async fn fault(&self, plugin: &Name, networks: &[&NetworkRecord]) -> Option<PluginFault> {
        let now = self.context.now();
        let connected: Vec<_> = networks
            .iter()
            .filter(|network| network.driver == *plugin)
            .collect();
        let fault = if connected.is_empty() {
            match activated(self.registry.ipam(plugin, now)).await {
                Ok(ipam) => ipam.check_health().await.map(PluginFault::Failed),
                Err(fault) => Some(fault),
            }
        } else {
            match activated(self.registry.get(plugin, now)).await {
                Ok(driver) => driver.check_health().await.map(PluginFault::Failed),
                Err(fault) => Some(fault),
            }
        };
        let states = self.context.setup_states();
        let states = states.borrow();
        let mut setups = connected
            .iter()
            .filter_map(|network| states.get(&network.id));
        fault.or_else(|| setups.find_map(PluginFault::of_setup))
    }

    /// Reports addresses that several endpoints have. The plugins of different hosts may not coordinate.
    async fn find_duplicates(
        &self,
        network: &NetworkRecord,
        found: &mut Vec<NodeFault>,
    ) -> Result<(), ControllerError> {
        let driver = self.registry.driver(&network.driver);
        let is_shared =
            driver.is_some_and(|driver| driver.capability().connectivity_scope == Scope::Global);
        if !is_shared || (NetworkIpam::of(network).is_none() && !network.subnets.is_empty()) {
            return Ok(());
        }
        let rows = self.handle.rows(ENDPOINTS.of(network.id)).await?;
        let mut holders = BTreeMap::<IpAddr, Vec<_>>::new();
        for row in &rows {
            for address in row.record.addresses() {
                holders.entry(address.0.addr()).or_default().push(row);
            }
        }
        let duplicates = holders.into_iter().filter(|(_, rows)| rows.len() > 1);
        for (address, rows) in duplicates.take(DUPLICATES_MAX) {
            let [one, other] = self.context.endpoint_labels([rows[0], rows[1]]).await?;
            let message = format!(
                "{one} and {other} both have the address {address} in network {}",
                network.name
            );
            let remedy = "remove one of them, and let the plugins of the hosts share their state";
            let severity = if rows.iter().any(|row| row.owner == self.context.node()) {
                Severity::Problem
            } else {
                Severity::Warning
            };
            let subject = FaultSubject::Network(network.id);
            let fault = FaultCode::DuplicateAddress.fault(severity, subject, message);
            found.push(fault.with_remedy(": ", remedy));
        }
        Ok(())
    }
}

/// Waits for the lookup of a plugin, which itself retries for much longer.
async fn activated<T>(
    lookup: impl Future<Output = Result<T, RegistryError>>,
) -> Result<T, PluginFault> {
    match tokio::time::timeout(ACTIVATED_WITHIN, lookup).await {
        Ok(Ok(plugin)) => Ok(plugin),
        Ok(Err(RegistryError::Plugin { reason, .. })) => Err(PluginFault::Failed(reason)),
        Ok(Err(error @ RegistryError::NotFound(_))) => {
            Err(PluginFault::NotInstalled(error.to_string()))
        }
        Ok(Err(error)) => Err(PluginFault::Failed(error.to_string())),
        Err(_elapsed) => Err(PluginFault::Failed(format!(
            "it cannot be activated within {ACTIVATED_WITHIN:?}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_plugin_is_a_warning_and_a_failing_one_a_problem() {
        let name = Name::new("wire").unwrap();
        let reason = RegistryError::NotFound(name.clone()).to_string();
        let severity = |state| {
            Some(
                PluginFault::of_setup(&state)?
                    .describe(&name, &name)
                    .severity,
            )
        };

        assert_eq!(
            severity(SetupState::DriverMissing(reason.clone())),
            Some(Severity::Warning)
        );
        assert_eq!(
            severity(SetupState::Failed(reason)),
            Some(Severity::Problem)
        );
        assert_eq!(severity(SetupState::AwaitingAllocator), None);
    }
}
