//! The endpoints of this node, with an indexed copy in memory: a lookup does not read the disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::PoisonError,
};

use redb::TableDefinition;
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use super::{
    Store, StoreError, StoredEndpoint, container_engine, entries, intent, podman_endpoints,
    write_times::{ENDPOINT_TIMES, WriteTimes},
};
use crate::core::{
    model::{EndpointId, EndpointRecord, Key, Name, NetworkId, TableName, UnixMillis},
    wire::codec,
};

/// Endpoints of this node by id.
pub(super) const ENDPOINTS: TableDefinition<'_, u128, &[u8]> =
    TableDefinition::new("weft_endpoints");

/// The index; `None` until the first lookup, and after a failed write.
///
/// **Invariant:** it is updated after the write. So writes of the same endpoint must not overlap; the controller locks its network.
#[derive(Debug, Default)]
pub(super) struct IndexCache(Mutex<Option<EndpointIndex>>);

/// The endpoints of this node by id, network, name, address and published key.
#[derive(Debug, Default)]
pub struct EndpointIndex {
    endpoints: BTreeMap<EndpointId, StoredEndpoint>,
    networks: BTreeSet<(NetworkId, EndpointId)>,
    /// Endpoints that a container engine has created may have the same name.
    names: BTreeSet<(NetworkId, Name, EndpointId)>,
    addresses: BTreeMap<(NetworkId, IpAddr), EndpointId>,
    /// The keys that drivers publish for joined endpoints. Endpoints may share a key.
    keys: BTreeSet<(NetworkId, TableName, Key, EndpointId)>,
}

impl IndexCache {
    pub(super) fn invalidate(&self) {
        *self.lock() = None;
    }

    /// Updates the index after a write.
    fn update<T>(
        &self,
        written: Result<T, StoreError>,
        change: impl FnOnce(&mut EndpointIndex),
    ) -> Result<T, StoreError> {
        if written.is_err() {
            // The write may be on disk.
            self.invalidate();
        } else if let Some(index) = &mut *self.lock() {
            change(index);
        }
        written
    }

    fn lock(&self) -> MutexGuard<'_, Option<EndpointIndex>> {
        self.0.lock().unwrap_or_else(|poisoned| {
            let mut index = PoisonError::into_inner(poisoned);
            // A panic may have left it incomplete. From then on, each query reads the disk.
            *index = None;
            index
        })
    }
}

impl EndpointIndex {
    fn of(endpoints: Vec<StoredEndpoint>) -> Self {
        let mut index = Self::default();
        for endpoint in endpoints {
            index.insert(endpoint);
        }
        index
    }

    fn insert(&mut self, endpoint: StoredEndpoint) {
        let record = &endpoint.record;
        self.remove(record.id);
        let (id, network) = (record.id, record.network);
        self.networks.insert((network, id));
        self.names.insert((network, record.name.clone(), id));
        let addresses = record.addresses().map(|address| address.0.addr());
        self.addresses
            .extend(addresses.map(|address| ((network, address), id)));
        for entry in endpoint.entries.iter().filter(|_| endpoint.joined) {
            self.keys
                .insert((network, entry.table.clone(), entry.key.clone(), id));
        }
        self.endpoints.insert(id, endpoint);
    }

    fn remove(&mut self, id: EndpointId) {
        let Some(StoredEndpoint {
            record, entries, ..
        }) = self.endpoints.remove(&id)
        else {
            return;
        };
        let network = record.network;
        for address in record.addresses() {
            let key = (network, address.0.addr());
            // Another endpoint may have got the address before this one was removed.
            if self.addresses.get(&key) == Some(&id) {
                self.addresses.remove(&key);
            }
        }
        for entry in entries {
            self.keys.remove(&(network, entry.table, entry.key, id));
        }
        self.networks.remove(&(network, id));
        self.names.remove(&(network, record.name, id));
    }

    /// Returns an endpoint.
    pub fn get(&self, id: EndpointId) -> Option<&StoredEndpoint> {
        self.endpoints.get(&id)
    }

    /// Returns the endpoints of all networks.
    #[doc(hidden)]
    pub fn all(&self) -> impl Iterator<Item = &StoredEndpoint> {
        self.endpoints.values()
    }

    /// Returns the endpoints of a network.
    pub fn of_network(&self, network: NetworkId) -> impl Iterator<Item = &StoredEndpoint> {
        let all = (network, EndpointId(0))..=(network, EndpointId(u128::MAX));
        self.networks.range(all).filter_map(|(_, id)| self.get(*id))
    }

    /// Returns the endpoints that have a name in a network, ordered by id.
    pub fn named(&self, network: NetworkId, name: &Name) -> impl Iterator<Item = &StoredEndpoint> {
        let [first, last] = [0, u128::MAX].map(|id| (network, name.clone(), EndpointId(id)));
        self.names
            .range(first..=last)
            .filter_map(|(.., id)| self.get(*id))
    }

    /// Returns whether a driver publishes a key for a joined endpoint.
    #[doc(hidden)]
    pub fn publishes(&self, network: NetworkId, table: &TableName, key: &Key) -> bool {
        let [first, last] =
            [0, u128::MAX].map(|id| (network, table.clone(), key.clone(), EndpointId(id)));
        self.keys.range(first..=last).next().is_some()
    }

    /// Returns the endpoint that has an address in a network.
    pub fn at(&self, network: NetworkId, address: IpAddr) -> Option<&StoredEndpoint> {
        self.get(*self.addresses.get(&(network, address))?)
    }
}

impl Store {
    /// Returns this node's endpoints.
    pub fn endpoints(&self) -> Result<Vec<StoredEndpoint>, StoreError> {
        self.values(ENDPOINTS)
    }

    /// As [`Self::query_endpoints`], but does not block: `None` if the index is not loaded or is locked.
    pub fn try_query_endpoints<T>(&self, query: impl FnOnce(&EndpointIndex) -> T) -> Option<T> {
        self.endpoint_index.0.try_lock().ok()?.as_ref().map(query)
    }

    /// Calls `query` with the index of this node's endpoints, which is loaded if necessary.
    pub fn query_endpoints<T>(
        &self,
        query: impl FnOnce(&EndpointIndex) -> T,
    ) -> Result<T, StoreError> {
        Ok(match &mut *self.endpoint_index.lock() {
            Some(index) => query(index),
            none => query(none.insert(EndpointIndex::of(self.endpoints()?))),
        })
    }

    /// Returns the times of an endpoint's entries.
    #[doc(hidden)]
    pub fn endpoint_times(&self, id: EndpointId) -> Result<WriteTimes, StoreError> {
        self.read(|transaction| WriteTimes::read(&transaction.open_table(ENDPOINT_TIMES)?, id.0))
    }

    /// Stores an endpoint with its entries, and replaces the previous version. The entries have no time.
    pub fn put_endpoint(&self, endpoint: &StoredEndpoint) -> Result<(), StoreError> {
        self.put_timed_endpoint(endpoint, &WriteTimes::default())
    }

    /// As [`Self::put_endpoint`], with the times of the published entries.
    #[doc(hidden)]
    pub fn put_timed_endpoint(
        &self,
        endpoint: &StoredEndpoint,
        times: &WriteTimes,
    ) -> Result<(), StoreError> {
        let written = self.change(|transaction| {
            times.write(
                &mut transaction.open_table(ENDPOINT_TIMES)?,
                endpoint.record.id.0,
            )?;
            if !endpoint.joined {
                entries::remove_of_endpoint(transaction, endpoint.record.id)?;
            }
            let mut table = transaction.open_table(ENDPOINTS)?;
            table.insert(endpoint.record.id.0, codec::encode(endpoint).as_slice())?;
            intent::remove_intents(transaction, endpoint.record.id)
        });
        let index = &self.endpoint_index;
        index.update(written, |index| index.insert(endpoint.clone()))
    }

    /// Removes an endpoint and its entries, if it exists.
    pub fn remove_endpoint(&self, id: EndpointId) -> Result<(), StoreError> {
        let written = self.change(|transaction| {
            transaction.open_table(ENDPOINTS)?.remove(id.0)?;
            transaction.open_table(ENDPOINT_TIMES)?.remove(id.0)?;
            entries::remove_of_endpoint(transaction, id)?;
            podman_endpoints::remove(transaction, id)?;
            container_engine::forget_sandbox(transaction, id)
        });
        self.endpoint_index
            .update(written, |index| index.remove(id))
    }

    /// Removes an endpoint like [`Self::remove_endpoint`], and stores its addresses as former addresses.
    pub fn retire_endpoint(
        &self,
        record: &EndpointRecord,
        now: UnixMillis,
    ) -> Result<(), StoreError> {
        let written = self.change(|transaction| {
            transaction.open_table(ENDPOINTS)?.remove(record.id.0)?;
            transaction
                .open_table(ENDPOINT_TIMES)?
                .remove(record.id.0)?;
            entries::remove_of_endpoint(transaction, record.id)?;
            podman_endpoints::remove(transaction, record.id)?;
            container_engine::forget_sandbox(transaction, record.id)?;
            container_engine::remember_former(transaction, record, now)
        });
        self.endpoint_index
            .update(written, |index| index.remove(record.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::model::{Mac, Prefix, TableEntry, Value};

    #[test]
    fn endpoints_are_found_by_name_and_address_after_each_change() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        store.put_endpoint(&endpoint(1, "web", 1)).unwrap();
        assert_eq!(named(&store, "web"), Some(1));
        assert_eq!(at(&store, 1), Some(1));

        store.put_endpoint(&endpoint(2, "web", 2)).unwrap();
        store.put_endpoint(&endpoint(1, "db", 3)).unwrap();
        assert_eq!(
            (named(&store, "web"), named(&store, "db")),
            (Some(2), Some(1))
        );
        assert_eq!((at(&store, 1), at(&store, 3)), (None, Some(1)));

        store.remove_endpoint(EndpointId(2)).unwrap();
        let of_network = |id| {
            let query = |index: &EndpointIndex| index.of_network(NetworkId(id)).cloned().collect();
            store.try_query_endpoints(query)
        };
        assert_eq!(of_network(1), Some(vec![endpoint(1, "db", 3)]));
        assert_eq!(of_network(2), Some(vec![]));
        assert_eq!((named(&store, "web"), at(&store, 2)), (None, None));
        store.clear().unwrap();
        assert_eq!(of_network(1), None);
        assert_eq!(named(&store, "db"), None);
        store.put_endpoint(&endpoint(3, "db", 3)).unwrap();
        drop(store);
        let store = Store::open(directory.path()).unwrap();
        assert_eq!((named(&store, "db"), at(&store, 3)), (Some(3), Some(3)));
    }

    #[test]
    fn key_is_published_while_one_of_its_endpoints_is_joined() {
        let entry = TableEntry {
            table: TableName::new("t").unwrap(),
            key: Key::new("k").unwrap(),
            value: Value::new("v").unwrap(),
        };
        let with_entry = |id, joined| StoredEndpoint {
            joined,
            entries: vec![entry.clone()],
            ..endpoint(id, "web", 1)
        };
        let mut index = EndpointIndex::of(vec![with_entry(1, true), with_entry(2, true)]);

        index.remove(EndpointId(1));
        assert!(index.publishes(NetworkId(1), &entry.table, &entry.key));
        assert!(!index.publishes(NetworkId(2), &entry.table, &entry.key));

        index.insert(with_entry(2, false));
        assert!(!index.publishes(NetworkId(1), &entry.table, &entry.key));
    }

    fn named(store: &Store, name: &str) -> Option<u128> {
        let name = Name::new(name).unwrap();
        let found = store.query_endpoints(|index| index.named(NetworkId(1), &name).next().cloned());
        found.unwrap().map(|found| found.record.id.0)
    }

    fn at(store: &Store, last: u8) -> Option<u128> {
        let found =
            store.query_endpoints(|index| index.at(NetworkId(1), [10, 0, 0, last].into()).cloned());
        found.unwrap().map(|found| found.record.id.0)
    }

    fn endpoint(id: u128, name: &str, last: u8) -> StoredEndpoint {
        let record = EndpointRecord {
            id: EndpointId(id),
            network: NetworkId(1),
            name: Name::new(name).unwrap(),
            mac: Mac([2; 6]),
            address: Some(Prefix(format!("10.0.0.{last}/24").parse().unwrap())),
            second: None,
        };
        StoredEndpoint {
            record,
            joined: false,
            entries: Vec::new(),
        }
    }
}
