//! The creation of networks with plugins. The protocol has no call that validates a network, so the first setup decides.

use std::time::Duration;

use weft_contract::PluginOrigin;
use weft_state::model::{Name, NetworkRecord, driver_name};

use super::Networks;
use crate::{ControllerError, CreateNetwork, context::setup_state::SetupState};

/// Time limit for the first setup: longer than a call and its reversal.
const SETUP_WITHIN: Duration = Duration::from_secs(40);
/// Number of digits of a plugin's id in `docker plugin ls`.
const SHORT_ID: usize = 12;

impl Networks {
    /// Replaces ids of managed plugins by their names, because each host has another id for the same plugin.
    pub(super) async fn replace_plugin_ids(
        &self,
        request: &mut CreateNetwork,
    ) -> Result<(), ControllerError> {
        let is_id = |name: &&mut Name| {
            name.as_str().len() >= SHORT_ID
                && name.as_str().bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        let ipam = request.ipam.as_mut().map(|ipam| &mut ipam.driver);
        for driver in [&mut request.driver].into_iter().chain(ipam).filter(is_id) {
            let mut plugins = self.registry.plugins().await?.into_iter();
            let found = plugins.find(|plugin| matches!(&plugin.origin, PluginOrigin::Managed(id) if id.starts_with(driver.as_str())));
            if let Some(Ok(name)) = found.map(|plugin| driver_name::parse(&plugin.name)) {
                *driver = name;
            }
        }
        Ok(())
    }

    /// Waits until the plugin of this node has created a new network, or has failed to.
    pub(super) async fn until_accepted(
        &self,
        network: &NetworkRecord,
    ) -> Result<(), ControllerError> {
        let driver = driver_name::text(&network.driver).into_owned();
        let outcome = |state: Option<&SetupState>| match state? {
            SetupState::Ready => Some(Ok(())),
            SetupState::Removing => Some(Err("another request has removed it".to_owned())),
            SetupState::DriverMissing(reason) | SetupState::Failed(reason) => {
                Some(Err(reason.clone()))
            }
            SetupState::AwaitingAllocator | SetupState::DriverRestarted(_) => None,
        };
        let mut setups = self.context.setup_states();
        let decided = setups.wait_for(|setups| outcome(setups.get(&network.id)).is_some());
        let decided = match tokio::time::timeout(SETUP_WITHIN, decided).await {
            Ok(Ok(setups)) => outcome(setups.get(&network.id)),
            Ok(Err(_)) | Err(_) => None,
        };
        let decided = decided.unwrap_or_else(|| {
            Err(format!(
                "driver {driver} has not set it up within {SETUP_WITHIN:?}"
            ))
        });
        decided.map_err(|reason| ControllerError::NotAllocated {
            network: network.name.clone(),
            reason,
        })
    }
}
