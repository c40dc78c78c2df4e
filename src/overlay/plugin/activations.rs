//! Subscription to activated plugins, starting with those that are already active, as in libnetwork.

use tokio::sync::watch;

use super::{Getter, Plugin, PluginCapability};

/// Activated plugins with a capability, in the order of their activation. If a plugin is activated several times before
/// it is read, it is returned once.
#[derive(Debug)]
pub struct Activations {
    getter: Getter,
    changed: watch::Receiver<u64>,
    capability: PluginCapability,
    delivered: u64,
}

impl Activations {
    pub(super) fn new(getter: Getter, capability: PluginCapability) -> Self {
        Self {
            changed: getter.activated.subscribe(),
            getter,
            capability,
            delivered: 0,
        }
    }

    /// Waits for the next activated plugin.
    pub async fn next(&mut self) -> Plugin {
        loop {
            self.changed.mark_unchanged();
            if let Some(plugin) = self.try_next() {
                return plugin;
            }
            // `getter` contains the sender, so this cannot fail.
            self.changed.changed().await.unwrap_or_default();
        }
    }

    /// Returns the next activated plugin, if there is one.
    pub fn try_next(&mut self) -> Option<Plugin> {
        let (delivered, capability) = (self.delivered, self.capability);
        let (number, plugin) = self.getter.with_state(|state| {
            let later = state
                .active
                .values()
                .filter(|(number, plugin)| *number > delivered && plugin.can(capability));
            later.min_by_key(|(number, _)| *number).cloned()
        })?;
        self.delivered = number;
        Some(plugin)
    }
}
