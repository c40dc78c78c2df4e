//! Finds remote drivers with the plugin getter.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
};

use futures_util::future::BoxFuture;
use tracing_mutex::stdsync::Mutex;
use weft_contract::{DriverSource, IpamDriver, RegistryKind, SourceError, SourceLookup};
use weft_core::model::{Name, driver_name, printable};
use weft_dataplane::Dataplane;
use weft_plugin as plugin;
use weft_plugin::{GetError, Getter, LookupMode, PluginOrigin};

use super::{Remote, RemoteIpam};

/// A driver source that uses the plugin getter.
#[derive(Clone)]
pub struct Plugins {
    getter: Getter,
    links: Arc<dyn Dataplane>,
    /// The ids of the managed plugins in use: one for each user.
    users: Arc<Mutex<Users>>,
}

type Users = BTreeMap<(RegistryKind, Name), Vec<String>>;

impl Plugins {
    /// Creates a source. `links` moves the links that the plugins create.
    pub fn new(getter: Getter, links: Arc<dyn Dataplane>) -> Self {
        Self {
            getter,
            links,
            users: Arc::default(),
        }
    }

    async fn find(&self, name: &Name) -> Result<SourceLookup, SourceError> {
        let plugin = self
            .plugin(
                name,
                plugin::PluginCapability::NETWORK_DRIVER,
                LookupMode::Lookup,
            )
            .await?;
        let has_tables = plugin.can(plugin::PluginCapability::TABLE_DRIVER);
        let remote = Remote::connect(name, plugin.client, has_tables).await;
        let remote = remote.map_err(|error| SourceError::Broken(printable(&error.to_string())))?;
        Ok(remote.with_dataplane(self.links.clone()).found())
    }

    async fn find_ipam(&self, name: &Name) -> Result<Arc<dyn IpamDriver>, SourceError> {
        let capability = plugin::PluginCapability::IPAM_DRIVER;
        let plugin = self.plugin(name, capability, LookupMode::Lookup).await?;
        let remote = RemoteIpam::connect(name, plugin.client).await;
        let remote = remote.map_err(|error| SourceError::Broken(printable(&error.to_string())))?;
        Ok(Arc::new(remote))
    }

    async fn plugin(
        &self,
        name: &Name,
        capability: plugin::PluginCapability,
        mode: LookupMode,
    ) -> Result<plugin::Plugin, SourceError> {
        let name = driver_name::text(name);
        let found = self.getter.get(&name, capability, mode);
        found.await.map_err(|error| match error {
            GetError::NotFound(_) => SourceError::NotFound,
            other @ (GetError::Ambiguous(_)
            | GetError::NotImplemented { .. }
            | GetError::Disabled(_)
            | GetError::Engine(_)
            | GetError::Discovery(_)
            | GetError::Activation { .. }) => SourceError::Broken(printable(&other.to_string())),
        })
    }

    fn with_users<T>(&self, act: impl FnOnce(&mut Users) -> T) -> T {
        // Each change is a single push or pop, so the list of a poisoned lock is valid.
        act(&mut self.users.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl DriverSource for Plugins {
    fn get<'a>(&'a self, name: &'a Name) -> BoxFuture<'a, Result<SourceLookup, SourceError>> {
        Box::pin(self.find(name))
    }

    fn get_ipam<'a>(
        &'a self,
        name: &'a Name,
    ) -> BoxFuture<'a, Result<Arc<dyn IpamDriver>, SourceError>> {
        Box::pin(self.find_ipam(name))
    }

    fn acquire<'a>(
        &'a self,
        kind: RegistryKind,
        name: &'a Name,
    ) -> BoxFuture<'a, Result<(), SourceError>> {
        let capability = match kind {
            RegistryKind::Network | RegistryKind::Allocator => {
                plugin::PluginCapability::NETWORK_DRIVER
            }
            RegistryKind::Ipam => plugin::PluginCapability::IPAM_DRIVER,
        };
        Box::pin(async move {
            let plugin = self.plugin(name, capability, LookupMode::Acquire).await?;
            if let PluginOrigin::Managed(id) = plugin.origin {
                self.with_users(|users| users.entry((kind, name.clone())).or_default().push(id));
            }
            Ok(())
        })
    }

    fn release(&self, kind: RegistryKind, name: &Name) {
        let of = (kind, name.clone());
        if let Some(id) = self.with_users(|users| users.get_mut(&of)?.pop()) {
            self.getter.release(&id);
        }
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<plugin::PluginListed>, SourceError>> {
        Box::pin(async {
            let listed = self.getter.list().await;
            listed.map_err(|error| SourceError::Broken(printable(&error.to_string())))
        })
    }
}
