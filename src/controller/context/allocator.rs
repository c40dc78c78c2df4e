//! Whether the cluster has an allocator. One that was formed from a secret has none: it has members, and the built-in network.

use weft_core::{allocator::AllocatorError, model::NetworkId};

use crate::{Context, ControllerError};

const WITHOUT_ALLOCATOR: &str = "this cluster was formed from a secret and has no allocator";

impl Context {
    /// Returns whether the cluster has a Raft leader, unless that has failed.
    #[doc(hidden)]
    pub fn has_allocator(&self) -> bool {
        !self.has_shared_secret
    }

    /// Fails unless the cluster has an allocator.
    #[doc(hidden)]
    pub fn require_allocator(&self) -> Result<(), ControllerError> {
        if self.has_allocator() {
            return Ok(());
        }
        Err(refusal(format!(
            "{WITHOUT_ALLOCATOR}, so it has no leader, networks or addresses: use the tables of `_cluster`, or a cluster with join tokens"
        )))
    }

    /// Fails unless a leader admits the members, and manages their keys.
    pub(crate) fn require_tokens(&self) -> Result<(), ControllerError> {
        if !self.has_shared_secret {
            return Ok(());
        }
        Err(refusal(format!(
            "{WITHOUT_ALLOCATOR}: each node with the secret is a member, and one that stays down disappears by itself. To exclude a node or to renew the keys, replace the secret: restart each node with the secrets OLD,NEW, then with NEW,OLD, then with NEW"
        )))
    }

    /// Fails if no network can exist.
    pub(super) fn check_has_networks(&self, wanted: &str) -> Result<(), ControllerError> {
        if self.has_allocator() {
            return Ok(());
        }
        Err(ControllerError::Named {
            text: format!(
                "there is no network {wanted}: {WITHOUT_ALLOCATOR}; `weft table` works with `_cluster`"
            ),
            error: Box::new(ControllerError::NoSuchNetwork(wanted.to_owned())),
        })
    }

    /// Attaches this node to a network.
    pub(crate) async fn attach(&self, network: NetworkId) -> Result<(), ControllerError> {
        // With tokens, not all members carry the built-in network: it is not in their cluster log.
        if network == NetworkId::BUILT_IN && !self.has_shared_secret {
            return Ok(self.handle.attach(network).await?);
        }
        Ok(self.handle.attach_listed(network).await?)
    }
}

impl ControllerError {
    /// Returns whether the operation has failed because the cluster has no allocator.
    #[doc(hidden)]
    pub fn needs_allocator(&self) -> bool {
        matches!(self, Self::Refused(AllocatorError::NotInitialised))
            || matches!(self, Self::Named { error, .. } if error.needs_allocator())
    }
}

fn refusal(text: String) -> ControllerError {
    ControllerError::Named {
        text,
        error: Box::new(ControllerError::Refused(AllocatorError::NotInitialised)),
    }
}
