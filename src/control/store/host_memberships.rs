//! The networks that the host has joined for a command or an option. Release 0.3.0 also joined it for a published port, and did not
//! store the reason.

use std::collections::BTreeSet;

use super::{Store, StoreError};
use crate::core::{model::NetworkId, wire::codec};

/// The key in the table of single values.
const HOST_MEMBERSHIPS: &str = "host_memberships";

impl Store {
    /// Returns the networks.
    #[doc(hidden)]
    pub fn host_memberships(&self) -> Result<BTreeSet<NetworkId>, StoreError> {
        Ok(self.meta(HOST_MEMBERSHIPS)?.unwrap_or_default())
    }

    /// Adds or removes one. It writes only if that is a change.
    #[doc(hidden)]
    pub fn set_host_membership(
        &self,
        network: NetworkId,
        is_member: bool,
    ) -> Result<(), StoreError> {
        let mut networks = self.host_memberships()?;
        let is_changed = if is_member {
            networks.insert(network)
        } else {
            networks.remove(&network)
        };
        if is_changed {
            self.set_meta(HOST_MEMBERSHIPS, &codec::encode(&networks))?;
        }
        Ok(())
    }
}
