//! Plugin getter. It searches the managed plugins of the Docker engine (v2) first, then sockets and spec files (v1).
//!
//! **Invariant:** a v1 plugin is only used if the engine has no managed plugin with this name. If the managed plugin is
//! disabled or lacks the capability, or if the engine does not respond, the result is an error. Otherwise a v1 plugin
//! could replace a managed one.
//!
//! Every call has a deadline, and every response a size limit. A failed activation is cached for some time, so that
//! concurrent callers do not wait for it one after the other.

mod activations;
mod breaker;
mod client;
mod discovery;
mod document;
mod go_json;
mod managed;
mod null;
mod response;
mod tls;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, PoisonError},
    time::Duration,
};

use serde::Deserialize;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing_mutex::stdsync::Mutex;

#[doc(hidden)]
pub use null::null_as_default;
pub use weft_contract::{PluginHealth, PluginListed, PluginOrigin};

pub use activations::Activations;
pub use client::{CallError, Client, LateResponse, PluginAddress, SocketIdentity};
pub use discovery::{Directories, DiscoveryError};
pub use document::Lines;
pub use managed::EngineError;
pub use response::{ReadError, ResponseStream};
pub use tls::TlsFiles;

/// A plugin type or protocol that a caller needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PluginCapability(&'static str);

impl PluginCapability {
    /// Network driver: libnetwork's remote driver protocol.
    pub const NETWORK_DRIVER: Self = Self("NetworkDriver");
    /// Network driver that also exchanges table entries with other nodes, see `docs/reference/drivers.md`.
    pub const TABLE_DRIVER: Self = Self("weft.TableDriver/1.0");
    /// IPAM driver: allocates pools and addresses with libnetwork's remote IPAM protocol.
    pub const IPAM_DRIVER: Self = Self("IpamDriver");

    /// Returns the name in the activation response of a v1 plugin, for example `NetworkDriver`.
    pub fn as_str(self) -> &'static str {
        self.0
    }

    /// Returns the name in the configuration of a managed plugin, for example `docker.networkdriver/1.0`.
    fn managed(self) -> String {
        let name = self.0.to_ascii_lowercase();
        if name.contains('/') {
            return name;
        }
        format!("docker.{name}/1.0")
    }
}

/// Whether a lookup changes the number of users of a managed plugin. Users of v1 plugins are not counted.
///
/// There is no mode to decrease the number: [`Getter::release`] needs no lookup, so that it also works while the engine
/// is down or after the plugin was disabled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LookupMode {
    /// The number does not change.
    Lookup,
    /// Adds a user.
    Acquire,
}

/// An available plugin.
#[derive(Clone, Debug)]
pub struct Plugin {
    /// The name under which it was found. The name of a managed plugin includes its tag.
    pub name: String,
    /// Its type.
    pub origin: PluginOrigin,
    /// The client for calls.
    pub client: Client,
    capabilities: BTreeSet<String>,
    socket: Option<SocketIdentity>,
}

impl Plugin {
    /// Returns whether the plugin has a capability.
    pub fn can(&self, capability: PluginCapability) -> bool {
        match self.origin {
            PluginOrigin::Managed(_) => {
                let name = capability.managed();
                let mut all = self.capabilities.iter();
                all.any(|found| found.eq_ignore_ascii_case(&name))
            }
            PluginOrigin::Legacy => self.capabilities.contains(capability.as_str()),
        }
    }

    /// Returns whether both are the same process, judging by the address and the identity of the socket.
    fn is(&self, other: &Self) -> bool {
        self.client.address() == other.client.address() && self.socket == other.socket
    }

    /// Returns the names of its capabilities, as reported by the plugin.
    pub fn capabilities(&self) -> impl Iterator<Item = &str> {
        self.capabilities.iter().map(String::as_str)
    }
}

impl Plugin {
    fn into_listed(self, state: PluginHealth) -> PluginListed {
        PluginListed {
            name: self.name,
            origin: self.origin,
            address: Some(self.client.address().to_string()),
            state,
            capabilities: self.capabilities,
            users: None,
        }
    }
}

/// Error of a lookup. The number of users was not changed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum GetError {
    /// Neither the engine nor the plugin directories contain it. The name is wrong, or the plugin is not installed.
    #[error("plugin {0:?} not found")]
    NotFound(String),
    /// The name is a prefix of several ids. The caller must use a longer prefix.
    #[error("plugin id {0:?} is ambiguous: several plugin ids begin with it")]
    Ambiguous(String),
    /// The plugin does not have the requested capability.
    #[error("plugin {name:?} does not implement {}", capability.as_str())]
    NotImplemented {
        /// The name of the plugin.
        name: String,
        /// The capability.
        capability: PluginCapability,
    },
    /// The plugin is disabled in the engine.
    #[error("plugin {0:?} is disabled: run `docker plugin enable {0}`")]
    Disabled(String),
    /// The engine does not respond, so it is not known whether the plugin is managed. The engine must be started or
    /// repaired.
    #[error("cannot get the plugins of the Docker engine: {0}")]
    Engine(#[from] Arc<EngineError>),
    /// A file of the plugin is invalid. The operator must correct it.
    #[error(transparent)]
    Discovery(#[from] Arc<DiscoveryError>),
    /// The activation of the plugin failed. The operator must check the plugin.
    #[error("plugin {name:?} cannot be activated: {source}")]
    Activation {
        /// The name of the plugin.
        name: String,
        /// The error of the last attempt.
        source: Arc<CallError>,
    },
}

/// Time limits of the getter.
#[derive(Clone, Copy, Debug)]
pub struct GetterTimings {
    /// For one call, from connecting to the last byte of the response.
    pub call: Duration,
    /// For one attempt to activate a plugin, and for one request to the engine.
    pub handshake: Duration,
    /// Delay after the first failed connection attempt. It doubles with each further attempt.
    pub first_retry: Duration,
    /// Maximum sum of the delays. Then the activation fails.
    pub give_up: Duration,
    /// How long a failed activation is cached.
    pub remember_failure: Duration,
}

impl Default for GetterTimings {
    /// The delays of Docker (1, 2, 4 and 8 s), and deadlines that Docker does not have.
    fn default() -> Self {
        Self {
            call: Duration::from_secs(30),
            handshake: Duration::from_secs(5),
            first_retry: Duration::from_secs(1),
            give_up: Duration::from_secs(15),
            remember_failure: Duration::from_secs(10),
        }
    }
}

/// Configuration of the getter.
#[derive(Clone, Debug, Default)]
pub struct GetterConfig {
    /// The engine's socket, or `None` to ignore managed plugins. If the socket does not exist, there is no engine.
    pub engine: Option<PathBuf>,
    /// The directories of v1 plugins.
    pub directories: Directories,
    /// Names to ignore, for example the plugin of this program.
    pub ignored: BTreeSet<String>,
    /// The time limits.
    pub timings: GetterTimings,
}

/// Finds plugins and caches activated ones. Clones share the cache.
#[derive(Clone, Debug)]
pub struct Getter {
    config: Arc<GetterConfig>,
    state: Arc<Mutex<GetterCache>>,
    activated: Arc<watch::Sender<u64>>,
}

/// The cache. Each map has at most one entry for each plugin on the host, or [`FAILURES_MAX`] entries.
#[derive(Default, Debug)]
struct GetterCache {
    /// Activated plugins by name, with the sequence number of the activation.
    active: BTreeMap<String, (u64, Plugin)>,
    activations: u64,
    failures: BTreeMap<String, ActivationFailure>,
    /// Number of users of managed plugins by id.
    users: BTreeMap<String, u32>,
}

/// A failed activation. It is cached until a time, and only while the socket is the same.
#[derive(Clone, Debug)]
struct ActivationFailure {
    until: Instant,
    socket: Option<SocketIdentity>,
    error: GetError,
}

/// Maximum number of cached failures. At the limit, all are deleted.
const FAILURES_MAX: usize = 256;

#[derive(Deserialize)]
struct Activation {
    #[serde(rename = "Implements", default)]
    implements: Option<BTreeSet<String>>,
}

impl Getter {
    /// Creates a getter. Does not search yet.
    pub fn new(config: GetterConfig) -> Self {
        Self {
            config: Arc::new(config),
            state: Arc::default(),
            activated: Arc::new(watch::Sender::new(0)),
        }
    }

    /// Finds a managed plugin by id, name or id prefix, or else a v1 plugin by name.
    pub async fn get(
        &self,
        name: &str,
        capability: PluginCapability,
        mode: LookupMode,
    ) -> Result<Plugin, GetError> {
        if name.is_empty() || self.config.ignored.contains(name) {
            return Err(GetError::NotFound(name.to_owned()));
        }
        match self.managed(name).await? {
            Some((mut plugin, is_enabled)) => {
                plugin.socket = plugin.client.socket_identity().await;
                self.use_managed(plugin, is_enabled, capability, mode)
            }
            None => self.legacy(name, capability).await,
        }
    }

    /// Returns all plugins with the capability: enabled managed ones, then v1 plugins. Plugins that do not respond are
    /// skipped without retries.
    pub async fn all(&self, capability: PluginCapability) -> Result<Vec<Plugin>, GetError> {
        let listed = managed::list(&self.config).await.map_err(Arc::new)?;
        let mut found: Vec<Plugin> = listed
            .iter()
            .filter(|managed| managed.is_enabled)
            .map(|managed| managed.plugin(&self.config))
            .filter(|plugin| plugin.can(capability))
            .collect();
        for plugin in &mut found {
            plugin.socket = plugin.client.socket_identity().await;
            self.record_active(plugin);
        }
        for name in discovery::scan(&self.config.directories).await {
            if self.config.ignored.contains(&name) || found.iter().any(|plugin| plugin.name == name)
            {
                continue;
            }
            let Ok(Some(address)) = discovery::find(&self.config.directories, &name).await else {
                continue;
            };
            let plugin = match self.cached(&name, &address).await {
                Some(plugin) => Ok(plugin),
                None => self.activate(&name, address).await,
            };
            found.extend(plugin.ok().filter(|plugin| plugin.can(capability)));
        }
        Ok(found)
    }

    /// Returns all plugins with their states, regardless of their capabilities. There are no retries for plugins that
    /// do not respond.
    pub async fn list(&self) -> Result<Vec<PluginListed>, GetError> {
        let managed = managed::list(&self.config).await.map_err(Arc::new)?;
        let mut found: Vec<PluginListed> = managed
            .iter()
            .map(|managed| {
                let state = if managed.is_enabled {
                    PluginHealth::Enabled
                } else {
                    PluginHealth::Disabled
                };
                let users = Some(self.users(&managed.id));
                let listed = managed.plugin(&self.config).into_listed(state);
                PluginListed { users, ..listed }
            })
            .collect();
        for name in discovery::scan(&self.config.directories).await {
            if self.config.ignored.contains(&name)
                || found.iter().any(|existing| existing.name == name)
            {
                continue;
            }
            if let Some(listed) = self.describe(name).await {
                found.push(listed);
            }
        }
        Ok(found)
    }

    /// Returns the state of a v1 plugin, or `None` if it no longer exists.
    async fn describe(&self, name: String) -> Option<PluginListed> {
        let broken = |name, address: Option<&PluginAddress>, reason: String| PluginListed {
            name,
            origin: PluginOrigin::Legacy,
            address: address.map(ToString::to_string),
            state: PluginHealth::Broken(reason),
            capabilities: BTreeSet::new(),
            users: None,
        };
        let address = match discovery::find(&self.config.directories, &name).await {
            Ok(address) => address?,
            Err(error) => return Some(broken(name, None, error.to_string())),
        };
        // Not from the cache: a plugin that was killed leaves its socket.
        match self.activate(&name, address.clone()).await {
            Ok(plugin) => Some(plugin.into_listed(PluginHealth::Enabled)),
            Err(error) => Some(broken(name, Some(&address), error.to_string())),
        }
    }

    /// Removes a user of the managed plugin with this id. Has no effect if there are none.
    pub fn release(&self, id: &str) {
        self.with_state(|state| {
            if let Some(users) = state.users.get_mut(id) {
                *users = users.saturating_sub(1);
            }
            state.users.retain(|_, users| *users > 0);
        });
    }

    /// Returns the number of users of a managed plugin on this node.
    pub fn users(&self, id: &str) -> u32 {
        self.with_state(|state| state.users.get(id).copied().unwrap_or(0))
    }

    /// Returns a subscription to activated plugins with a capability, starting with those that are already active.
    pub fn activations(&self, capability: PluginCapability) -> Activations {
        Activations::new(self.clone(), capability)
    }

    async fn managed(&self, name: &str) -> Result<Option<(Plugin, bool)>, GetError> {
        let listed = managed::list(&self.config).await.map_err(Arc::new)?;
        let found = managed::resolve(&listed, name)?;
        Ok(found.map(|managed| (managed.plugin(&self.config), managed.is_enabled)))
    }

    fn use_managed(
        &self,
        plugin: Plugin,
        is_enabled: bool,
        capability: PluginCapability,
        mode: LookupMode,
    ) -> Result<Plugin, GetError> {
        if !plugin.can(capability) {
            let name = plugin.name;
            return Err(GetError::NotImplemented { name, capability });
        }
        if !is_enabled {
            return Err(GetError::Disabled(plugin.name));
        }
        if let (PluginOrigin::Managed(id), LookupMode::Acquire) = (&plugin.origin, mode) {
            self.with_state(|state| *state.users.entry(id.clone()).or_default() += 1);
        }
        self.record_active(&plugin);
        Ok(plugin)
    }

    async fn legacy(&self, name: &str, capability: PluginCapability) -> Result<Plugin, GetError> {
        let found = discovery::find(&self.config.directories, name)
            .await
            .map_err(Arc::new)?;
        let address = found.ok_or_else(|| GetError::NotFound(name.to_owned()))?;
        let plugin = match self.cached(name, &address).await {
            Some(plugin) => plugin,
            None => self.activate_with_retries(name, address).await?,
        };
        if !plugin.can(capability) {
            let name = plugin.name;
            return Err(GetError::NotImplemented { name, capability });
        }
        Ok(plugin)
    }

    /// Returns the cached plugin, unless its address has changed or it was restarted.
    async fn cached(&self, name: &str, address: &PluginAddress) -> Option<Plugin> {
        let known =
            self.with_state(|state| state.active.get(name).map(|(_, plugin)| plugin.clone()))?;
        let is_there = known.client.address() == address
            && known.client.socket_identity().await == known.socket;
        is_there.then_some(known)
    }

    /// Activates a v1 plugin. Retries if the connection fails, because the plugin may be starting.
    async fn activate_with_retries(
        &self,
        name: &str,
        address: PluginAddress,
    ) -> Result<Plugin, GetError> {
        let started = Instant::now();
        let timings = self.config.timings;
        let socket = Client::new(address.clone(), timings.call)
            .socket_identity()
            .await;
        let remembered = self.with_state(|state| state.failures.get(name).cloned());
        if let Some(failure) =
            remembered.filter(|existing| started < existing.until && existing.socket == socket)
        {
            tracing::debug!(
                plugin = name,
                until = ?failure.until,
                "activation failed recently, not retrying yet"
            );
            return Err(failure.error);
        }
        let mut waits = retries(timings.first_retry, timings.give_up);
        let error = loop {
            let error = match self.activate(name, address.clone()).await {
                Ok(plugin) => return Ok(plugin),
                Err(error) => error,
            };
            let is_starting =
                matches!(&error, GetError::Activation { source, .. } if source.is_unreachable());
            match waits.next() {
                Some(wait) if is_starting => sleep(wait).await,
                Some(_) | None => break error,
            }
        };
        self.with_state(|state| {
            if state.failures.len() == FAILURES_MAX {
                state.failures.clear();
            }
            let failure = ActivationFailure {
                until: Instant::now() + timings.remember_failure,
                socket,
                error: error.clone(),
            };
            state.failures.insert(name.to_owned(), failure);
        });
        Err(error)
    }

    async fn activate(&self, name: &str, address: PluginAddress) -> Result<Plugin, GetError> {
        let timings = self.config.timings;
        let client = Client::new(address, timings.call);
        let socket = client.socket_identity().await;
        let activation: Activation = client
            .call_within(
                "Plugin.Activate",
                &serde_json::Value::Null,
                timings.handshake,
            )
            .await
            .map_err(|source| GetError::Activation {
                name: name.to_owned(),
                source: Arc::new(source),
            })?;
        let plugin = Plugin {
            name: name.to_owned(),
            origin: PluginOrigin::Legacy,
            client,
            capabilities: activation.implements.unwrap_or_default(),
            socket,
        };
        self.record_active(&plugin);
        Ok(plugin)
    }

    /// Caches a plugin and notifies subscribers, once for each socket.
    fn record_active(&self, plugin: &Plugin) {
        let number = self.with_state(|state| {
            state.failures.remove(&plugin.name);
            let known = state.active.get(&plugin.name);
            if known.is_some_and(|(_, known)| known.is(plugin)) {
                return None;
            }
            state.activations += 1;
            state
                .active
                .insert(plugin.name.clone(), (state.activations, plugin.clone()));
            Some(state.activations)
        });
        if let Some(number) = number {
            tracing::info!(plugin = plugin.name, address = %plugin.client.address(), "plugin activated");
            self.activated.send_replace(number);
        }
    }

    /// Calls `act` with the locked state. `act` must not block.
    fn with_state<T>(&self, act: impl FnOnce(&mut GetterCache) -> T) -> T {
        act(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Returns the delays between attempts. Each is twice as long as the one before, and their sum is at most `give_up`.
fn retries(first: Duration, give_up: Duration) -> impl Iterator<Item = Duration> {
    let mut next = first;
    let mut waited = Duration::ZERO;
    std::iter::from_fn(move || {
        let wait = next;
        waited += wait;
        next *= 2;
        (waited <= give_up).then_some(wait)
    })
}

#[cfg(test)]
mod tests;
