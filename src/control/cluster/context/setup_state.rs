//! The setup of a network on this node, with the cause of a delay. [`Setup`] is its form in the API, in which the cause is a text.

use weft_contract::{DriverError, RegistryError};
use weft_state::model::{Name, driver_name};

use crate::{ControllerError, Setup};

/// The state after the last step of a setup. The texts are reasons for users.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SetupState {
    /// The allocator of the driver has not answered yet.
    AwaitingAllocator,
    /// The plugin was restarted during the attempt, so the next one decides.
    DriverRestarted(String),
    /// This host lacks the plugin.
    DriverMissing(String),
    /// The attempt has failed for another reason.
    Failed(String),
    Ready,
    Removing,
}

impl SetupState {
    /// Returns the state after a failed attempt for a network of this driver.
    pub(crate) fn after_error(driver: &Name, error: &ControllerError) -> Self {
        let reason = error.to_string();
        if let ControllerError::Driver(DriverError::Restarted { driver: restarted }) = error
            && *restarted == driver_name::text(driver)
        {
            Self::DriverRestarted(reason)
        } else if let ControllerError::Registry(RegistryError::NotFound(missing)) = error
            && missing == driver
        {
            Self::DriverMissing(reason)
        } else {
            Self::Failed(reason)
        }
    }
}

impl From<SetupState> for Setup {
    fn from(state: SetupState) -> Self {
        let reason = match state {
            SetupState::Ready => return Self::Ready,
            SetupState::Removing => return Self::Removing,
            SetupState::AwaitingAllocator => "waiting for the allocator of its driver".to_owned(),
            SetupState::DriverRestarted(reason)
            | SetupState::DriverMissing(reason)
            | SetupState::Failed(reason) => reason,
        };
        Self::Pending {
            reason: Some(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_network_driver_have_their_own_state() {
        let restarted = |driver: &str| {
            let driver = driver.to_owned();
            after(DriverError::Restarted { driver })
        };
        let missing = |driver| after(RegistryError::NotFound(Name::new(driver).unwrap()));

        assert!(matches!(restarted("wire"), SetupState::DriverRestarted(_)));
        assert!(matches!(missing("wire"), SetupState::DriverMissing(_)));
        assert!(matches!(restarted("other"), SetupState::Failed(_)));
        assert!(matches!(missing("other"), SetupState::Failed(_)));
    }

    #[test]
    fn refusal_with_the_text_of_a_restart_is_a_failure() {
        let refused = DriverError::Refused {
            driver: "wire".to_owned(),
            reason: "driver wire was restarted, and its networks are being restored".to_owned(),
        };
        let reason = Some(refused.to_string());

        let state = after(refused);

        assert!(matches!(state, SetupState::Failed(_)));
        assert_eq!(Setup::from(state), Setup::Pending { reason });
    }

    fn after(error: impl Into<ControllerError>) -> SetupState {
        SetupState::after_error(&Name::new("wire").unwrap(), &error.into())
    }
}
