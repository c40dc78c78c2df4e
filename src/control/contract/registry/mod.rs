//! The registry of drivers by name.
//!
//! An unknown name is looked up in the [`DriverSource`], with a deadline and without holding a lock. If the source does
//! not know the name either, this result is cached for [`NOT_FOUND_FOR`], so that repeated requests do not overload the
//! source.

mod listed;

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tracing_mutex::stdsync::{Mutex, MutexGuard};

pub use self::listed::{PluginHealth, PluginListed, PluginOrigin};
use super::{Agreed, Allocation, Capability, Driver, IpamDriver, NetworkAllocator, Null};
use crate::core::model::{Instant, LimitError, Name, driver_name};

/// How long an unsuccessful lookup is cached. Short, so that a newly installed plugin is found quickly.
pub const NOT_FOUND_FOR: Duration = Duration::from_secs(2);

/// Time limit for finding and activating a driver: the 15 s of retries for a plugin that is starting, and 5 s for the
/// last attempt. With a shorter limit, the cause of the failure would not be reported.
pub const SOURCE_DEADLINE: Duration = Duration::from_secs(20);

/// Maximum number of cached unsuccessful lookups. At the limit, all are deleted, and the source is searched again.
const MISSES_MAX: usize = 256;

/// The origin of a driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// Part of Weft. Its name cannot be reused.
    BuiltIn,
    /// A plugin. A new registration with the same name replaces it.
    Plugin,
}

/// The kind of a driver. Names are unique only within a kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RegistryKind {
    /// Network driver.
    Network,
    /// IPAM driver: allocates pools and addresses.
    Ipam,
    /// Network allocator: allocates resources once in the cluster.
    Allocator,
}

/// The name of the built-in IPAM: the cluster's address pools and the blocks of each node. The name is reserved, but
/// there is no driver object.
pub const DEFAULT_IPAM: &str = "default";
/// The name of the IPAM driver without addresses: the network has no subnets, and the network driver may assign
/// addresses.
pub const NULL_IPAM: &str = "null";

/// Error of a registration or lookup.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The name is blank or has invalid characters.
    #[error("driver: {0}")]
    Name(#[from] LimitError),
    /// A built-in driver has this name. Choose another.
    #[error("driver {0} is built in and cannot be replaced")]
    BuiltIn(Name),
    /// The [`Notify`] callback rejected the driver.
    #[error("driver {name} was not accepted: {reason}")]
    Vetoed {
        /// The driver.
        name: Name,
        /// The reason.
        reason: String,
    },
    /// There is neither a built-in driver nor a plugin with this name.
    #[error("there is no driver {}: it is not built in, and no plugin of that name was found", driver_name::text(.0))]
    NotFound(Name),
    /// The plugin exists, but does not work.
    #[error("driver plugin {}: {reason}", driver_name::text(name))]
    Plugin {
        /// The driver.
        name: Name,
        /// The reason.
        reason: String,
    },
    /// The lookup of the plugin timed out.
    #[error(
        "driver plugin {} did not respond within {deadline:?}",
        driver_name::text(name)
    )]
    Slow {
        /// The driver.
        name: Name,
        /// The time limit.
        deadline: Duration,
    },
}

/// Error of a driver source.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SourceError {
    /// There is no driver with this name.
    #[error("not found")]
    NotFound,
    /// The driver exists, but does not work.
    #[error("{0}")]
    Broken(String),
}

/// The result of a lookup in a driver source.
pub struct SourceLookup {
    /// The driver.
    pub driver: Arc<dyn Driver>,
    /// The allocator of its networks. `None` if they need no resources that are allocated once in the cluster.
    pub allocator: Option<Arc<dyn NetworkAllocator>>,
}

/// Finds drivers that are not built in.
pub trait DriverSource: Send + Sync {
    /// Finds and activates a network driver.
    fn get<'a>(&'a self, name: &'a Name) -> BoxFuture<'a, Result<SourceLookup, SourceError>>;

    /// Finds and activates an IPAM driver.
    fn get_ipam<'a>(
        &'a self,
        _name: &'a Name,
    ) -> BoxFuture<'a, Result<Arc<dyn IpamDriver>, SourceError>> {
        Box::pin(std::future::ready(Err(SourceError::NotFound)))
    }

    /// Returns all plugins of this host, including unused ones.
    fn list(&self) -> BoxFuture<'_, Result<Vec<PluginListed>, SourceError>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Called when a network of this node starts to use a driver of this source.
    fn acquire<'a>(
        &'a self,
        _kind: RegistryKind,
        _name: &'a Name,
    ) -> BoxFuture<'a, Result<(), SourceError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Called when a network no longer uses the driver.
    fn release(&self, _kind: RegistryKind, _name: &Name) {}
}

/// The reason for which [`Notify`] rejected a driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Veto(pub String);

/// A callback for each new driver, before its registration. It may reject the driver. It must not block, but may use
/// the registry.
pub type Notify = Arc<dyn Fn(&Name, Capability) -> Result<(), Veto> + Send + Sync>;

/// A driver with its origin.
struct Registration<T: ?Sized> {
    origin: Origin,
    driver: Arc<T>,
}

impl<T: ?Sized> Clone for Registration<T> {
    fn clone(&self) -> Self {
        let (origin, driver) = (self.origin, self.driver.clone());
        Self { origin, driver }
    }
}

type Registrations<T> = BTreeMap<Name, Registration<T>>;

#[derive(Default)]
struct Contents {
    drivers: Registrations<dyn Driver>,
    ipams: Registrations<dyn IpamDriver>,
    allocators: Registrations<dyn NetworkAllocator>,
    misses: BTreeMap<(RegistryKind, Name), Instant>,
}

/// Network drivers, IPAM drivers and network allocators by name, in three independent maps.
#[derive(Default)]
pub struct Registry {
    contents: Mutex<Contents>,
    source: Option<Arc<dyn DriverSource>>,
    notify: Option<Notify>,
}

impl Registry {
    /// Creates a registry without drivers and without a source.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a registry with the built-in drivers: this one as `overlay`, and `null`.
    pub fn built_in(overlay: Arc<impl Driver + 'static>) -> Self {
        let registry = Self::new();
        let nothing = Agreed(Allocation::default());
        registry
            .register("overlay", Origin::BuiltIn, overlay)
            .and_then(|()| registry.register("null", Origin::BuiltIn, Arc::new(Null)))
            .and_then(|()| {
                let origin = Origin::BuiltIn;
                registry.register_allocator("overlay", origin, Arc::new(Agreed::OVERLAY))?;
                registry.register_allocator("null", origin, Arc::new(nothing))
            })
            .expect("valid names can be registered in an empty registry");
        registry
    }

    /// Sets the source for names that are not registered.
    pub fn with_source(mut self, source: Arc<dyn DriverSource>) -> Self {
        self.source = Some(source);
        self
    }

    /// Sets the callback for new drivers.
    pub fn with_notify(mut self, notify: Notify) -> Self {
        self.notify = Some(notify);
        self
    }

    /// Registers a driver. A built-in driver cannot be replaced; a plugin is replaced by the next registration with its
    /// name.
    pub fn register(
        &self,
        name: &str,
        origin: Origin,
        driver: Arc<dyn Driver>,
    ) -> Result<(), RegistryError> {
        let name = Name::new(name)?;
        check_free(&self.contents().drivers, &name)?;
        self.announce(&name, &*driver)?;
        // Check again, because `notify` ran without the lock.
        let mut contents = self.contents();
        check_free(&contents.drivers, &name)?;
        contents
            .misses
            .remove(&(RegistryKind::Network, name.clone()));
        contents
            .drivers
            .insert(name, Registration { origin, driver });
        Ok(())
    }

    /// Registers a network allocator by the same rules. A driver with the same name is not required.
    pub fn register_allocator(
        &self,
        name: &str,
        origin: Origin,
        driver: Arc<dyn NetworkAllocator>,
    ) -> Result<(), RegistryError> {
        let name = Name::new(name)?;
        let mut contents = self.contents();
        check_free(&contents.allocators, &name)?;
        let registration = Registration { origin, driver };
        contents.allocators.insert(name, registration);
        Ok(())
    }

    /// Returns a registered driver.
    pub fn driver(&self, name: &Name) -> Option<Arc<dyn Driver>> {
        let contents = self.contents();
        Some(contents.drivers.get(name.as_str())?.driver.clone())
    }

    /// Returns a registered network allocator, unless its plugin has lost its state.
    pub fn allocator(&self, name: &Name) -> Option<Arc<dyn NetworkAllocator>> {
        let contents = self.contents();
        let found = &contents.allocators.get(name.as_str())?.driver;
        (!found.session().is_cancelled()).then(|| found.clone())
    }

    /// Returns whether a driver or an allocator with this name is registered.
    pub fn has(&self, name: &Name) -> bool {
        let contents = self.contents();
        contents.drivers.contains_key(name.as_str())
            || contents.allocators.contains_key(name.as_str())
    }

    /// Calls `visit` for each driver until it breaks. Uses a snapshot, so `visit` may change the registry.
    pub fn walk(&self, visit: impl FnMut(&Name, &Arc<dyn Driver>) -> ControlFlow<()>) {
        let snapshot = self.contents().drivers.clone();
        walk(&snapshot, visit);
    }

    /// Like [`Self::walk`], for IPAM drivers.
    pub fn walk_ipams(&self, visit: impl FnMut(&Name, &Arc<dyn IpamDriver>) -> ControlFlow<()>) {
        let snapshot = self.contents().ipams.clone();
        walk(&snapshot, visit);
    }

    /// Like [`Self::walk`], for network allocators.
    pub fn walk_allocators(
        &self,
        visit: impl FnMut(&Name, &Arc<dyn NetworkAllocator>) -> ControlFlow<()>,
    ) {
        let snapshot = self.contents().allocators.clone();
        walk(&snapshot, visit);
    }

    /// Adds a network of this node to the users of a driver. Drivers from a source are reported to it.
    pub async fn acquire(&self, kind: RegistryKind, name: &Name) -> Result<(), SourceError> {
        match &self.source {
            Some(source) if !self.is_built_in(kind, name) => source.acquire(kind, name).await,
            Some(_) | None => Ok(()),
        }
    }

    /// Removes a network from the users of a driver.
    pub fn release(&self, kind: RegistryKind, name: &Name) {
        if let Some(source) = &self.source {
            source.release(kind, name);
        }
    }

    fn is_built_in(&self, kind: RegistryKind, name: &Name) -> bool {
        let contents = self.contents();
        let origin = match kind {
            RegistryKind::Network => origin(&contents.drivers, name),
            RegistryKind::Ipam => origin(&contents.ipams, name),
            RegistryKind::Allocator => origin(&contents.allocators, name),
        };
        origin == Some(Origin::BuiltIn)
    }

    /// Returns all plugins of the source.
    pub async fn plugins(&self) -> Result<Vec<PluginListed>, SourceError> {
        match &self.source {
            Some(source) => source.list().await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns a driver. If it is not registered, searches the source.
    pub async fn get(&self, name: &Name, now: Instant) -> Result<Arc<dyn Driver>, RegistryError> {
        if let Some(driver) = self.current_driver(name) {
            return Ok(driver);
        }
        let found = self
            .ask(RegistryKind::Network, name, now, |source| source.get(name))
            .await?;
        self.keep(name, found)
    }

    /// Returns the allocator of a driver's networks. If it is not registered, searches the source. `None` if the driver
    /// has none.
    pub async fn get_allocator(
        &self,
        name: &Name,
        now: Instant,
    ) -> Result<Option<Arc<dyn NetworkAllocator>>, RegistryError> {
        if let Some(allocator) = self.allocator(name) {
            return Ok(Some(allocator));
        }
        self.get(name, now).await?;
        Ok(self.allocator(name))
    }

    /// Registers an IPAM driver by the same rules as a network driver.
    pub fn register_ipam(
        &self,
        name: &str,
        origin: Origin,
        driver: Arc<dyn IpamDriver>,
    ) -> Result<(), RegistryError> {
        let name = Name::new(name)?;
        if [DEFAULT_IPAM, NULL_IPAM].contains(&name.as_str()) {
            return Err(RegistryError::BuiltIn(name));
        }
        let mut contents = self.contents();
        check_free(&contents.ipams, &name)?;
        contents.misses.remove(&(RegistryKind::Ipam, name.clone()));
        contents.ipams.insert(name, Registration { origin, driver });
        Ok(())
    }

    /// Returns an IPAM driver. If it is not registered or its plugin has lost its state, searches the source.
    pub async fn ipam(
        &self,
        name: &Name,
        now: Instant,
    ) -> Result<Arc<dyn IpamDriver>, RegistryError> {
        let existing = |contents: &Contents| {
            let driver = &contents.ipams.get(name.as_str())?.driver;
            (!driver.session().is_cancelled()).then(|| driver.clone())
        };
        let known = existing(&self.contents());
        if let Some(driver) = known {
            driver.look().await;
            if !driver.session().is_cancelled() {
                return Ok(driver);
            }
        }
        let driver = self
            .ask(RegistryKind::Ipam, name, now, |source| {
                source.get_ipam(name)
            })
            .await?;
        let mut contents = self.contents();
        // A concurrent call may have registered the driver already.
        if let Some(first) = existing(&contents) {
            return Ok(first);
        }
        let registration = Registration {
            origin: Origin::Plugin,
            driver: driver.clone(),
        };
        contents.ipams.insert(name.clone(), registration);
        Ok(driver)
    }

    /// Searches the source with a time limit, unless a recent search was unsuccessful.
    async fn ask<'a, T>(
        &'a self,
        kind: RegistryKind,
        name: &Name,
        now: Instant,
        question: impl FnOnce(&'a dyn DriverSource) -> BoxFuture<'a, Result<T, SourceError>>,
    ) -> Result<T, RegistryError> {
        let not_found = || RegistryError::NotFound(name.clone());
        let source = self.source.as_deref().ok_or_else(not_found)?;
        if self.has_recent_miss(kind, name, now) {
            return Err(not_found());
        }
        let answer = tokio::time::timeout(SOURCE_DEADLINE, question(source)).await;
        let answer = answer.map_err(|_elapsed| RegistryError::Slow {
            name: name.clone(),
            deadline: SOURCE_DEADLINE,
        })?;
        answer.map_err(|error| match error {
            SourceError::NotFound => {
                self.remember_miss(kind, name, now);
                not_found()
            }
            SourceError::Broken(reason) => RegistryError::Plugin {
                name: name.clone(),
                reason,
            },
        })
    }

    /// Returns a registered driver, unless its plugin has lost its state. Then the source provides a new instance.
    fn current_driver(&self, name: &Name) -> Option<Arc<dyn Driver>> {
        let driver = self.driver(name)?;
        (!driver.session().is_cancelled()).then_some(driver)
    }

    fn announce(&self, name: &Name, driver: &dyn Driver) -> Result<(), RegistryError> {
        let Some(notify) = &self.notify else {
            return Ok(());
        };
        notify(name, driver.capability()).map_err(|Veto(reason)| RegistryError::Vetoed {
            name: name.clone(),
            reason,
        })
    }

    /// Registers a driver from the source, unless a concurrent call has already done so. All callers must get the same
    /// instance, because a remote driver stores which calls its plugin has executed.
    fn keep(&self, name: &Name, found: SourceLookup) -> Result<Arc<dyn Driver>, RegistryError> {
        let SourceLookup { driver, allocator } = found;
        self.announce(name, &*driver)?;
        let mut contents = self.contents();
        contents
            .misses
            .remove(&(RegistryKind::Network, name.clone()));
        if let Some(existing) = contents.drivers.get(name.as_str())
            && !existing.driver.session().is_cancelled()
        {
            return Ok(existing.driver.clone());
        }
        let origin = Origin::Plugin;
        let registration = Registration {
            origin,
            driver: driver.clone(),
        };
        contents.drivers.insert(name.clone(), registration);
        // A built-in allocator is not replaced, because a driver may use it instead of its own.
        if check_free(&contents.allocators, name).is_ok() {
            contents.allocators.remove(name);
            if let Some(driver) = allocator {
                let registration = Registration { origin, driver };
                contents.allocators.insert(name.clone(), registration);
            }
        }
        Ok(driver)
    }

    fn has_recent_miss(&self, kind: RegistryKind, name: &Name, now: Instant) -> bool {
        let contents = self.contents();
        let missed = contents.misses.get(&(kind, name.clone()));
        missed.is_some_and(|at| now.saturating_duration_since(*at) < NOT_FOUND_FOR)
    }

    fn remember_miss(&self, kind: RegistryKind, name: &Name, now: Instant) {
        let mut contents = self.contents();
        if contents.misses.len() >= MISSES_MAX {
            contents.misses.clear();
        }
        contents.misses.insert((kind, name.clone()), now);
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        // Each change is a single insert or remove, so the contents of a poisoned lock are valid.
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn check_free<T: ?Sized>(existing: &Registrations<T>, name: &Name) -> Result<(), RegistryError> {
    match origin(existing, name) {
        Some(Origin::BuiltIn) => Err(RegistryError::BuiltIn(name.clone())),
        Some(Origin::Plugin) | None => Ok(()),
    }
}

fn origin<T: ?Sized>(existing: &Registrations<T>, name: &Name) -> Option<Origin> {
    existing.get(name.as_str()).map(|existing| existing.origin)
}

fn walk<T: ?Sized>(
    snapshot: &Registrations<T>,
    mut visit: impl FnMut(&Name, &Arc<T>) -> ControlFlow<()>,
) {
    for (name, registration) in snapshot {
        if visit(name, &registration.driver).is_break() {
            break;
        }
    }
}

#[cfg(test)]
mod tests;
