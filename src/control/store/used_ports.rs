//! The ports of this host that were in use by other programs when a service wanted them.

use std::collections::BTreeMap;

use super::{Store, StoreError};
use crate::core::{model::Port, wire::codec};

/// The key in the table of single values. The record stays when the node leaves its cluster, because it describes the host.
const USED_PORTS: &str = "used_ports";

impl Store {
    /// Returns the ports, each with a description of its program.
    pub fn used_ports(&self) -> Result<BTreeMap<Port, String>, StoreError> {
        Ok(self.meta(USED_PORTS)?.unwrap_or_default())
    }

    /// Replaces them.
    pub fn set_used_ports(&self, ports: &BTreeMap<Port, String>) -> Result<(), StoreError> {
        self.set_meta(USED_PORTS, &codec::encode(ports))
    }
}
