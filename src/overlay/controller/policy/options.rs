//! Checks requests that set or change the policy of a network.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use weft_cluster::ControllerError;
use weft_core::{
    model::Name,
    policy::{self, MODE_OPTION, NetworkPolicy, POLICY_CAPABILITY},
    tables::CAPABILITIES,
};
use weft_driver::{DriverError, Options};

use super::Policies;

/// Time in which the capabilities of a member that has just started arrive.
const CAPABILITIES_WITHIN: Duration = Duration::from_secs(3);

impl Policies {
    /// Returns an error if a member may ignore a policy. While any network has one, no older node joins or starts, so members that
    /// are down matter only for the first.
    pub(super) async fn check_members(
        &self,
        requested: &NetworkPolicy,
    ) -> Result<(), ControllerError> {
        if !requested.is_active() {
            return Ok(());
        }
        let is_first = !policy::any_active(&self.context.network_list().await?);
        let names = self.context.admitted_names().await?;
        let deadline = Instant::now() + CAPABILITIES_WITHIN;
        let mut changes = self.handle.watch_table(CAPABILITIES);
        let mut capabilities = self.context.node_capabilities().await?;
        while is_first
            && names.keys().any(|node| !capabilities.contains_key(node))
            && let Ok(changed) = timeout_at(deadline, changes.next()).await
        {
            changed?;
            capabilities = self.context.node_capabilities().await?;
        }
        for (node, name) in names {
            let reason = match capabilities.get(&node) {
                Some(has) if !applies_policy(has) => {
                    "runs an older version of weft, which would ignore it: upgrade it first"
                }
                None if is_first => {
                    "is down, and may return with an older version of weft, which would ignore it: start it, or remove it with `weft node rm`"
                }
                Some(_) | None => continue,
            };
            return Err(ControllerError::Named {
                text: format!("cannot set a policy: node {name} {reason}"),
                error: Box::new(ControllerError::Older(node.into())),
            });
        }
        Ok(())
    }
}

pub(super) fn applies_policy(capabilities: &[Name]) -> bool {
    let mut names = capabilities.iter();
    names.any(|name| name.as_str() == POLICY_CAPABILITY)
}

pub(super) fn check_syntax(driver: &Name, options: &Options) -> Result<(), ControllerError> {
    policy::check_options(driver, options).map_err(|error| ControllerError::Named {
        text: error.to_string(),
        error: Box::new(ControllerError::Driver(DriverError::Option {
            option: MODE_OPTION.to_owned(),
            value: options.get(MODE_OPTION).cloned().unwrap_or_default(),
            expected: "the policy is invalid",
        })),
    })
}
