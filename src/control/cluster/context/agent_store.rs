//! The data file as the store of the agent.

use weft_agent::{
    members::MemberStore,
    tables::{EntryStore, Reply},
};
use weft_state::model::{Key, Labels, Name, NetworkId, NetworkRecord, NodeId, TableName};
use weft_store::{EntryWrite, Store, StoreError, StoredValue};

use super::local_store::LocalStore;

impl LocalStore {
    fn reply<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Reply<'_, T> {
        Box::pin(async { Ok(self.access(work).await?) })
    }
}

impl EntryStore for LocalStore {
    fn entries(&self, network: NetworkId) -> Reply<'_, Vec<(TableName, Key, StoredValue)>> {
        self.reply(move |store| store.stored_entries(network))
    }

    fn contains(&self, network: NetworkId, table: TableName, key: Key) -> Reply<'_, bool> {
        self.reply(move |store| Ok(store.timed_entry(network, &table, &key)?.is_some()))
    }

    fn write(
        &self,
        network: NetworkId,
        record: Option<NetworkRecord>,
        writes: Vec<EntryWrite>,
    ) -> Reply<'_, Vec<EntryWrite>> {
        self.reply(move |store| {
            if let Some(record) = &record {
                store.bind_network(record)?;
            }
            store.write_entries(network, &writes)
        })
    }
}

impl MemberStore for LocalStore {
    fn labels(&self) -> Reply<'_, Labels> {
        self.reply(Store::labels)
    }

    fn set_labels(&self, labels: Labels) -> Reply<'_, ()> {
        self.reply(move |store| store.set_labels(&labels))
    }

    fn former_names(&self) -> Reply<'_, Vec<(NodeId, Name)>> {
        self.reply(Store::former_names)
    }

    fn set_former_names(&self, names: Vec<(NodeId, Name)>) -> Reply<'_, ()> {
        self.reply(move |store| store.set_former_names(&names))
    }
}
