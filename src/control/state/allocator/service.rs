//! Services: their addresses are reserved in the network, and no two of them publish the same port.

use std::{collections::BTreeMap, net::IpAddr};

use bincode::{Decode, Encode};

use super::{ActionResult, AllocatorError, block::LeaseTable, log::LogWriter};
use crate::{
    model::{Name, NetworkId, NetworkRecord, OwnedLogEntry, ServiceRecord, ServiceSpec},
    tables::SERVICES,
};

/// Creates, changes or removes a service. Rejected with [`AllocatorError::NetworkChanged`] if the service is not as the proposer has
/// read it, or if another service has one of its published ports.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ServiceChange {
    /// The network.
    pub network: NetworkId,
    /// The name in lower case.
    pub name: Name,
    /// The previous properties; `None` for a new service.
    pub was: Option<ServiceSpec>,
    /// The new properties; `None` removes the service.
    pub spec: Option<ServiceSpec>,
    /// The requested addresses of a new service, which no node may have leased. Other families get the first free address.
    pub addresses: Vec<IpAddr>,
}

/// The services. They are derived from the cluster log, so snapshots need no part for them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ServiceRegistry(BTreeMap<(NetworkId, Name), ServiceRecord>);

impl ServiceRegistry {
    pub(super) fn restore(log_entries: &[OwnedLogEntry]) -> Self {
        let entries = log_entries.iter().filter(|it| SERVICES.is(&it.table));
        let records = entries.filter_map(|it| SERVICES.read_record(it.value.as_ref()?).ok());
        let keyed = records.map(|it| ((it.network, it.name.clone()), it));
        Self(keyed.collect())
    }

    pub(super) fn change(
        &mut self,
        log: &mut LogWriter<'_>,
        leases: &mut LeaseTable,
        network: &NetworkRecord,
        change: &ServiceChange,
    ) -> Result<ActionResult, AllocatorError> {
        let key = (network.id, change.name.clone());
        let existing = self.0.get(&key);
        if existing.map(|it| &it.spec) != change.was.as_ref() {
            return Err(AllocatorError::NetworkChanged(network.id));
        }
        let Some(spec) = &change.spec else {
            if let Some(removed) = self.0.remove(&key) {
                leases.release_reserved(log, network.id, &removed.addresses);
                log.delete(SERVICES, &key);
            }
            return Ok(ActionResult::Done);
        };
        let mut others = self.0.iter().filter(|(other, _)| **other != key);
        let is_taken = !spec.publish.is_empty()
            && others.any(|(_, other)| other.spec.shared_port(spec).is_some());
        if is_taken || spec.check().is_err() {
            return Err(AllocatorError::NetworkChanged(network.id));
        }
        let record = ServiceRecord {
            network: network.id,
            name: change.name.clone(),
            addresses: match existing {
                Some(existing) => existing.addresses.clone(),
                None => leases.reserve_free(log, network, &change.addresses)?,
            },
            spec: spec.clone(),
        };
        log.put(SERVICES.entry(&key, &record));
        self.0.insert(key, record);
        Ok(ActionResult::Done)
    }

    pub(super) fn remove_network(&mut self, log: &mut LogWriter<'_>, network: NetworkId) {
        for (key, _) in self.0.extract_if(.., |(of, _), _| *of == network) {
            log.delete(SERVICES, &key);
        }
    }
}
