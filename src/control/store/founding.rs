//! The founding id of a node in a cluster with a shared secret.
//!
//! **Invariant:** the id is on disk no later than any data of the allocator. A node adopts it in memory, and each write stores it.

use redb::{ReadableTable, WriteTransaction};

use super::{
    StorageFault, Store, StoreError,
    file::{META, SHARED_SECRET},
};
use crate::core::{
    allocator::Action,
    wire::{
        codec,
        founding::{Founding, FoundingId},
    },
};

pub(super) const FOUNDING: &str = "founding";
/// The first commands of an allocator that this node starts.
pub(super) const PENDING_START: &str = "pending_start";

#[doc(hidden)]
impl Store {
    /// Returns the id, which the datagrams and the streams of this node share. [`Self::clear`] keeps it in memory.
    pub fn founding(&self) -> &Founding {
        &self.founding
    }

    /// Stores an adopted id now.
    pub fn store_founding(&self) -> Result<(), StoreError> {
        if self.meta(FOUNDING)? == self.founding.id() {
            return Ok(());
        }
        self.write(|_| Ok(()))
    }

    /// Stores the commands that start an allocator, and then adopts its id. Returns `false` if this node has adopted another one.
    pub fn begin_allocator(&self, id: FoundingId, commands: &[Action]) -> Result<bool, StoreError> {
        self.write(|transaction| {
            let mut meta = transaction.open_table(META)?;
            if meta.get(FOUNDING)?.is_none() {
                meta.insert(FOUNDING, codec::encode(&id).as_slice())?;
                meta.insert(PENDING_START, codec::encode(&commands).as_slice())?;
            }
            Ok(())
        })?;
        let is_ours = self.founding.adopt(id);
        self.store_founding()?;
        Ok(is_ours)
    }

    /// Returns the commands of [`Self::begin_allocator`], until [`Self::end_allocator_start`].
    pub fn pending_allocator_start(&self) -> Result<Option<Vec<Action>>, StoreError> {
        self.meta(PENDING_START)
    }

    /// Called when all these commands are committed.
    pub fn end_allocator_start(&self) -> Result<(), StoreError> {
        self.write(|transaction| {
            transaction.open_table(META)?.remove(PENDING_START)?;
            Ok(())
        })
    }
}

impl Store {
    /// Adds the id in memory to a transaction. It replaces that of a start which has lost against another allocator.
    pub(super) fn add_founding(&self, transaction: &WriteTransaction) -> Result<(), StorageFault> {
        let Some(id) = self.founding.id() else {
            return Ok(());
        };
        let bytes = codec::encode(&id);
        let mut meta = transaction.open_table(META)?;
        let is_stored = meta
            .get(FOUNDING)?
            .is_some_and(|stored| stored.value() == bytes);
        if !is_stored && meta.get(SHARED_SECRET)?.is_some() {
            meta.insert(FOUNDING, bytes.as_slice())?;
            meta.remove(PENDING_START)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adopted_id_is_stored_with_the_next_write_of_any_data() {
        let directory = tempfile::tempdir().unwrap();
        let store = store_with_secret(directory.path());

        assert!(store.founding().adopt(id(1)));
        store.set_members(b"members").unwrap();
        drop(store);

        assert_eq!(
            Store::open(directory.path()).unwrap().founding().id(),
            Some(id(1))
        );
    }

    #[test]
    fn start_that_loses_against_another_allocator_leaves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let store = store_with_secret(directory.path());
        assert!(store.founding().adopt(id(1)));

        assert!(
            !store
                .begin_allocator(id(2), &[Action::EncryptByDefault])
                .unwrap()
        );
        drop(store);

        let store = Store::open(directory.path()).unwrap();
        assert_eq!(store.founding().id(), Some(id(1)));
        assert_eq!(store.pending_allocator_start().unwrap(), None);
    }

    #[test]
    fn node_that_has_left_has_no_id() {
        let directory = tempfile::tempdir().unwrap();
        let store = store_with_secret(directory.path());
        assert!(store.begin_allocator(id(1), &[]).unwrap());

        store.clear().unwrap();
        drop(store);

        let store = Store::open(directory.path()).unwrap();
        assert_eq!(store.founding().id(), None);
        assert_eq!(store.pending_allocator_start().unwrap(), None);
    }

    fn store_with_secret(directory: &std::path::Path) -> Store {
        let store = Store::open(directory).unwrap();
        store.set_meta(SHARED_SECRET, &[]).unwrap();
        store
    }

    fn id(byte: u8) -> FoundingId {
        FoundingId::from_bytes([byte; 8]).unwrap()
    }
}
