//! Details for diagnosis: drivers, plugins and the data plane.

mod tunnel_guard;
mod underlays;
pub(super) mod warnings;

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use weft_cluster::{
    Cluster, Context, ControllerError, DriverInfo, DriverKind, PluginChecks,
    context::faults::FaultReporter, ipam::NetworkIpam,
};
use weft_core::model::{Name, NetworkRecord};
use weft_driver::{
    DEFAULT_IPAM, DataplaneView, NULL_IPAM, PluginHealth, PluginListed, Registry, RegistryError,
    Scope,
};
use weft_transport::Handle;

use crate::{dataplane::DataplaneSlot, routes::HostRoutes};

/// Reports the state of drivers and plugins.
#[derive(Clone)]
pub struct DriverReports {
    context: Context,
    handle: Handle,
    registry: Arc<Registry>,
    /// The interval at which keys are rotated.
    key_lifetime: Duration,
    plugins: PluginChecks,
    guard_reporter: Arc<FaultReporter>,
    dataplane_faults: Arc<warnings::DataplaneFaults>,
}

impl DriverReports {
    pub(super) fn new(
        cluster: &Cluster,
        routes: &Arc<HostRoutes>,
        dataplane: &DataplaneSlot,
    ) -> Self {
        let (parts, context) = (&cluster.parts, &cluster.context);
        let dataplane_faults = warnings::DataplaneFaults {
            context: context.clone(),
            registry: parts.registry.clone(),
            routes: routes.clone(),
            dataplane: dataplane.clone(),
        };
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            registry: parts.registry.clone(),
            key_lifetime: parts.lifetimes.datagram_key,
            plugins: cluster.plugins.clone(),
            guard_reporter: context.faults().reporter(),
            dataplane_faults: context.faults().register(dataplane_faults),
        }
    }

    /// Lists all drivers of this node: built-in ones, and plugins that are in use.
    pub async fn list(&self) -> Result<Vec<DriverInfo>, ControllerError> {
        let networks = self.context.network_list().await?;
        let using = |uses: &dyn Fn(&NetworkRecord) -> bool| -> Vec<Name> {
            let all = networks.iter().filter(|network| uses(network));
            all.map(|network| network.name.clone()).collect()
        };
        let ipam_of = |network: &NetworkRecord| NetworkIpam::of(network).map(|ipam| ipam.driver);
        let registry = &self.registry;
        let mut views = Vec::new();
        registry.walk(|name, driver| {
            let capability = driver.capability();
            views.push(DriverInfo {
                alive: !driver.session().is_cancelled(),
                data_scope: Some(capability.data_scope),
                connectivity_scope: Some(capability.connectivity_scope),
                networks: using(&|network| network.driver == *name),
                state: driver.describe(),
                ..driver_info(name, DriverKind::Network, driver.address())
            });
            ControlFlow::Continue(())
        });
        let leader = using(&|network| ipam_of(network).is_none() && !network.subnets.is_empty());
        let without_subnets = using(&|network| network.subnets.is_empty());
        for (name, networks) in [(DEFAULT_IPAM, leader), (NULL_IPAM, without_subnets)] {
            let name = Name::new(name).expect("letters are a name");
            views.push(DriverInfo {
                networks,
                ..driver_info(&name, DriverKind::Ipam, None)
            });
        }
        registry.walk_ipams(|name, driver| {
            let ipam = driver.capability();
            views.push(DriverInfo {
                alive: !driver.session().is_cancelled(),
                needs: enabled(&[(ipam.requires_mac, "mac"), (ipam.requires_replay, "replay")]),
                networks: using(&|network| ipam_of(network).as_ref() == Some(name)),
                state: serde_json::json!({ "spaces": driver.spaces() }),
                ..driver_info(name, DriverKind::Ipam, driver.address())
            });
            ControlFlow::Continue(())
        });
        registry.walk_allocators(|name, allocator| {
            let needs = allocator.needs();
            views.push(DriverInfo {
                alive: !allocator.session().is_cancelled(),
                data_scope: Some(Scope::Global),
                needs: enabled(&[
                    (needs.subnets, "subnets"),
                    (needs.vxlan, "vxlan"),
                    (allocator.is_asked(), "asked"),
                ]),
                networks: using(&|network| network.driver == *name),
                ..driver_info(name, DriverKind::Allocator, allocator.address())
            });
            ControlFlow::Continue(())
        });
        let faults = self.plugins.plugin_faults();
        for view in views.iter_mut().filter(|view| !view.built_in) {
            view.problem = faults.get(&view.name).cloned().flatten();
        }
        Ok(views)
    }

    /// Returns the network driver, IPAM driver and allocator with this name. Activates a plugin that is not in use yet.
    pub async fn inspect(&self, name: &Name) -> Result<Vec<DriverInfo>, ControllerError> {
        let registry = &self.registry;
        let network = registry.get(name, self.context.now()).await;
        let is_built_in = matches!(&network, Ok(driver) if driver.address().is_none());
        let error = match network {
            Ok(_) if is_built_in => None,
            network => match (
                network.err(),
                registry.ipam(name, self.context.now()).await.err(),
            ) {
                // Prefer the error of a plugin that exists and failed.
                (Some(RegistryError::NotFound(_)), Some(ipam)) => Some(ipam),
                (Some(network), Some(_)) => Some(network),
                _ => None,
            },
        };
        let mut found = self.list().await?;
        found.retain(|view| view.name == *name);
        match error {
            Some(error) if found.is_empty() => Err(error.into()),
            _ => Ok(found),
        }
    }

    /// Lists the plugins of this host, in use or not.
    pub async fn plugins(&self) -> Result<Vec<PluginListed>, ControllerError> {
        let mut plugins = self.registry.plugins().await?;
        for driver in self.list().await? {
            let is_its = |plugin: &&mut PluginListed| {
                plugin.address == driver.address && plugin.state == PluginHealth::Enabled
            };
            if let Some((plugin, problem)) = plugins.iter_mut().find(is_its).zip(driver.problem) {
                plugin.state = PluginHealth::Broken(problem);
            }
        }
        Ok(plugins)
    }

    /// Compares the desired with the actual kernel state, for one network or for all networks with drivers that support it.
    pub async fn dataplane(
        &self,
        network: Option<&str>,
    ) -> Result<Vec<(NetworkRecord, DataplaneView)>, ControllerError> {
        let networks = self.context.one_network_or_all(network).await?;
        let mut views = Vec::new();
        for record in networks {
            let Some(driver) = self.registry.driver(&record.driver) else {
                continue;
            };
            let view = driver.dataplane(record.id).await;
            views.extend(view.map(|view| (record, view)));
        }
        Ok(views)
    }
}

/// Describes a live driver without features, networks or state.
fn driver_info(name: &Name, kind: DriverKind, address: Option<String>) -> DriverInfo {
    DriverInfo {
        name: name.clone(),
        kind,
        built_in: address.is_none(),
        address,
        alive: true,
        problem: None,
        data_scope: None,
        connectivity_scope: None,
        needs: Vec::new(),
        networks: Vec::new(),
        state: serde_json::Value::Null,
    }
}

/// Returns the names of the flags that are set.
fn enabled(flags: &[(bool, &str)]) -> Vec<String> {
    let enabled = flags.iter().filter(|(is_enabled, _)| *is_enabled);
    enabled.map(|(_, name)| (*name).to_owned()).collect()
}
