//! Details for diagnosis: drivers, plugins, the data plane, and single endpoints.

pub(super) mod underlays;
pub(super) mod warnings;

use std::{ops::ControlFlow, time::Duration, vec};

use super::{
    Context, ControllerError, DriverInfo, DriverKind, EndpointDetailView, Endpoints, EntryDetail,
    Networks, endpoints::publish::entry_keys, ipam::NetworkIpam,
};
use crate::{
    core::{
        model::{Name, NetworkRecord, TableEntry},
        netdb::EntryView,
    },
    driver::{DEFAULT_IPAM, DataplaneView, Driver, NULL_IPAM, PluginListed, RegistryError, Scope},
    store::StoredEndpoint,
};

/// Maximum number of table entries that a driver is asked to decode.
const EXPLAINED_MAX: usize = 64;

/// Reports the state of drivers and plugins.
#[derive(Clone)]
pub struct DriverReports {
    pub(super) context: Context,
    pub(super) networks: Networks,
}

impl DriverReports {
    /// Lists all drivers of this node: built-in ones, and plugins that are in use.
    pub async fn list(&self) -> Result<Vec<DriverInfo>, ControllerError> {
        let networks = self.context.network_list().await?;
        let using = |uses: &dyn Fn(&NetworkRecord) -> bool| -> Vec<Name> {
            let all = networks.iter().filter(|network| uses(network));
            all.map(|network| network.name.clone()).collect()
        };
        let ipam_of = |network: &NetworkRecord| NetworkIpam::of(network).map(|ipam| ipam.driver);
        let registry = &self.context.parts.registry;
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
        Ok(views)
    }

    /// Returns the network driver, IPAM driver and allocator with this name. Activates a plugin that is not in use yet.
    pub async fn inspect(&self, name: &Name) -> Result<Vec<DriverInfo>, ControllerError> {
        let registry = &self.context.parts.registry;
        let network = registry.get(name, self.context.now()).await;
        let is_built_in = matches!(&network, Ok(driver) if driver.address().is_none());
        let refused = match network {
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
        match refused {
            Some(refused) if found.is_empty() => Err(refused.into()),
            _ => Ok(found),
        }
    }

    /// Lists the plugins of this host, in use or not.
    pub async fn plugins(&self) -> Result<Vec<PluginListed>, ControllerError> {
        Ok(self.context.parts.registry.plugins().await?)
    }

    /// Compares the desired with the actual kernel state, for one network or for all networks with drivers that support it.
    pub async fn dataplane(
        &self,
        network: Option<&str>,
    ) -> Result<Vec<(NetworkRecord, DataplaneView)>, ControllerError> {
        let networks = match network {
            Some(network) => vec![self.context.network(network).await?],
            None => self.context.network_list().await?,
        };
        let mut views = Vec::new();
        for record in networks {
            let Some(driver) = self.context.parts.registry.driver(&record.driver) else {
                continue;
            };
            let view = driver.dataplane(record.id).await;
            views.extend(view.map(|view| (record, view)));
        }
        Ok(views)
    }
}

impl Endpoints {
    /// Returns an endpoint and its table entries. For a local endpoint, also the nodes that may not have applied these entries.
    pub async fn inspect(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<EndpointDetailView, ControllerError> {
        let network = self.context.network(network).await?;
        let all = self.context.endpoints_of(network.id).await?;
        let by_name = |ours: bool| {
            all.iter().find(|one| {
                (one.node == self.context.parts.node) == ours
                    && one.record.name.as_str() == endpoint
            })
        };
        let by_id = || all.iter().find(|one| one.record.id.to_string() == endpoint);
        let found = by_name(true).or_else(|| by_name(false)).or_else(by_id);
        let view = found
            .cloned()
            .ok_or_else(|| ControllerError::NoSuchEndpoint {
                network: network.name.clone(),
                endpoint: endpoint.to_owned(),
            })?;
        let own = self.context.own_endpoints(network.id).await?;
        let stored = own.into_iter().find(|own| own.record.id == view.record.id);
        let applied = match &stored {
            Some(_) => Some(self.context.barrier(network.id, Duration::ZERO).await?),
            None => None,
        };
        let driver = self.context.driver(&network).await.ok();
        let mut entries = Vec::new();
        for entry in self.context.parts.handle.list(network.id, None).await? {
            let explained = match &driver {
                Some(driver) if entries.len() < EXPLAINED_MAX => explain(&**driver, &entry).await,
                Some(_) | None => None,
            };
            let is_its = match &stored {
                Some(stored) => is_of(stored, &entry),
                None => {
                    let key = view.record.id.0.to_be_bytes();
                    let is_described = explained
                        .as_ref()
                        .is_some_and(|explained| explained.endpoint == Some(view.record.id));
                    entry.owner == view.node && (is_described || *entry.key.as_bytes() == key)
                }
            };
            if is_its {
                entries.push(EntryDetail { entry, explained });
            }
        }
        let dataplane = match &driver {
            Some(driver) => driver.dataplane(network.id).await,
            None => None,
        };
        let dataplane = dataplane.map(|mut seen| {
            seen.compared.retain(|one| one.is_of(&view.record));
            (network.clone(), seen)
        });
        Ok(EndpointDetailView {
            dataplane,
            view,
            driver: network.driver,
            entries,
            applied,
        })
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

/// Asks a driver to decode an entry. Returns `None` if the driver cannot decode it or fails.
async fn explain(driver: &dyn Driver, entry: &EntryView) -> Option<crate::driver::Decoded> {
    let asked = TableEntry {
        table: entry.table.clone(),
        key: entry.key.clone(),
        value: entry.value.clone(),
    };
    match driver.decode(&asked).await {
        Ok(explained) => explained,
        Err(error) => {
            tracing::debug!(%error, "a driver failed to decode a table entry");
            None
        }
    }
}

fn is_of(stored: &StoredEndpoint, entry: &EntryView) -> bool {
    let place = (entry.network, entry.table.clone(), entry.key.clone());
    entry.ours && entry_keys(stored).contains(&place)
}
