//! The plugins of a host, as a [`DriverSource`](super::DriverSource) lists them.

use std::collections::BTreeSet;

/// A plugin in a list, with its state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PluginListed {
    /// The name for lookups.
    pub name: String,
    /// Its type.
    pub origin: PluginOrigin,
    /// Its address, or `None` if its file cannot be read.
    pub address: Option<String>,
    /// Its state.
    pub state: PluginHealth,
    /// The names of its capabilities, as reported by the plugin.
    pub capabilities: BTreeSet<String>,
    /// The number of users on this node. `None` for a v1 plugin.
    pub users: Option<u32>,
}

/// The type of a plugin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PluginOrigin {
    /// A managed plugin with this id (v2).
    Managed(String),
    /// A plugin with a socket or spec file (v1).
    Legacy,
}

/// The state of a plugin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PluginHealth {
    /// Available.
    Enabled,
    /// Disabled in the engine.
    Disabled,
    /// It does not respond, or its file is invalid.
    Broken(String),
}
