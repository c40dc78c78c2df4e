//! The data file of a node: identity, start counter, endpoints and their entries, state for a container engine, Raft log, known
//! members.
//!
//! **Invariants:** a write is on disk when the call returns (fsync). After a crash or on a full disk it is complete or absent.
//! Only one daemon uses the file. Calls block until the disk has answered: async tasks call them on a thread for blocking work.

use weft_state as core;

mod container_engine;
mod containers;
mod decisions;
mod endpoints;
mod entries;
mod error;
mod fault_point;
mod file;
mod founding;
mod health;
mod host_memberships;
mod intent;
mod medium;
mod own_label_keys;
mod podman_endpoints;
mod policies;
mod record;
mod used_ports;
mod write_times;

/// A disk that fails on request, for tests. The program does not refer to it, so the linker omits it.
#[expect(clippy::unwrap_used, reason = "a test may panic")]
pub mod faulty_disk;
#[cfg(test)]
mod golden;
#[cfg(test)]
mod tests;

use std::{
    net::IpAddr,
    path::Path,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use redb::{
    Durability, ReadTransaction, ReadableTable, TableDefinition, TableHandle, WriteTransaction,
};

use self::{
    endpoints::{ENDPOINTS, IndexCache},
    entries::ENTRIES,
    fault_point::FaultPoint,
    file::{DataFile, META},
};
use crate::core::{
    model::{Boot, ClusterId, Generation, Labels, Name, NodeId},
    paths::PathHistory,
    wire::{codec, founding::Founding},
};

pub use container_engine::{EngineNotes, FormerAddress, StoredSandbox};
pub use containers::StoredContainer;
pub use endpoints::EndpointIndex;
#[doc(hidden)]
pub use entries::{EntryLifetime, EntryWrite, StoredValue};
pub use error::StorageFault;
pub use error::StoreError;
pub use fault_point::FaultSide;
pub use file::FILE_NAME;
pub use intent::{AddressIntent, NetworkIntent};
pub use record::{NodeIdentity, StoredEndpoint};
#[doc(hidden)]
pub use write_times::WriteTimes;

const IDENTITY: &str = "identity";
const STARTS: &str = "starts";
const CONFIRMED_BOOT: &str = "confirmed_boot";
const MEMBERS: &str = "members";
const LABELS: &str = "labels";
const ACROSS_NAT: &str = "across_nat";
const DIRECT_PAIRS: &str = "direct_pairs";
const FARTHEST_CALL: &str = "farthest_call";
const FOREIGN_ADDRESSES: &str = "foreign_addresses";
const FORMER_NAMES: &str = "former_names";
const LEFT: &str = "left";
const LISTED_ADDRESSES: &str = "listed_addresses";
const CREATED: &str = "created";

/// The open data file. Clones share it; it is closed when the last one is dropped.
#[derive(Clone, Debug)]
pub struct Store {
    file: Arc<DataFile>,
    endpoint_index: Arc<IndexCache>,
    fault_point: FaultPoint,
    founding: Founding,
}

impl Store {
    /// Opens the file in the data directory. Creates both if necessary.
    pub fn open(directory: &Path) -> Result<Self, StoreError> {
        Self::of(DataFile::open(directory)?)
    }

    /// Creates a store without a file.
    #[doc(hidden)]
    pub fn in_memory() -> Result<Self, StoreError> {
        Self::of(DataFile::in_memory()?)
    }

    fn of(file: DataFile) -> Result<Self, StoreError> {
        let store = Self {
            file: Arc::new(file),
            endpoint_index: Arc::default(),
            fault_point: FaultPoint::default(),
            founding: Founding::default(),
        };
        store.write(create_tables)?;
        if let Some(id) = store.meta(founding::FOUNDING)? {
            let _is_first = store.founding.adopt(id);
        }
        Ok(store)
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Returns the data directory; `None` for a store in memory.
    #[doc(hidden)]
    pub fn directory(&self) -> Option<&Path> {
        self.path().parent()
    }

    /// Returns whether the file has been deleted since it was opened. Writes still succeed then.
    #[doc(hidden)]
    pub fn is_deleted(&self) -> bool {
        self.file.is_deleted()
    }

    /// Returns whether a write failed because the disk is full, and there is still no space.
    pub fn is_full(&self) -> bool {
        self.file.is_full()
    }

    /// Returns whether the file is a copy of the one for which [`Self::mark_as_original`] was called: it has another time of creation.
    /// A snapshot of a whole disk is not recognised, and neither is a copy on a file system without that time.
    pub fn is_copy(&self) -> Result<bool, StoreError> {
        let times = self.meta::<Duration>(CREATED)?.zip(self.created());
        Ok(times.is_some_and(|(stored, actual)| stored != actual))
    }

    /// Stores when the file was created, if that has changed.
    pub fn mark_as_original(&self) -> Result<(), StoreError> {
        match self.created() {
            Some(time) if self.meta(CREATED)? != Some(time) => {
                self.set_meta(CREATED, &codec::encode(&time))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn created(&self) -> Option<Duration> {
        let created = self.path().metadata().ok()?.created().ok()?;
        created.duration_since(UNIX_EPOCH).ok()
    }

    /// Returns the identity of this node; `None` if it belongs to no cluster.
    pub fn identity(&self) -> Result<Option<NodeIdentity>, StoreError> {
        self.meta(IDENTITY)
    }

    /// Stores the identity of this node as a cluster member.
    pub fn set_identity(&self, identity: &NodeIdentity) -> Result<(), StoreError> {
        self.set_meta(IDENTITY, &codec::encode(identity))
    }

    /// Stores the identity of a node of a cluster with a shared secret. Earlier releases cannot open the file afterwards.
    #[doc(hidden)]
    pub fn set_identity_with_secret(&self, identity: &NodeIdentity) -> Result<(), StoreError> {
        self.write(|transaction| {
            let mut meta = transaction.open_table(META)?;
            meta.insert(IDENTITY, codec::encode(identity).as_slice())?;
            meta.insert(file::SHARED_SECRET, [].as_slice())?;
            drop(meta);
            file::set_format(transaction, false)
        })
    }

    /// Returns whether this node belongs to a cluster with a shared secret.
    #[doc(hidden)]
    pub fn has_shared_secret(&self) -> Result<bool, StoreError> {
        Ok(self.meta::<()>(file::SHARED_SECRET)?.is_some())
    }

    /// Counts a start. Returns a generation and a boot id that were never used before.
    pub fn start(&self, unix_seconds: u64) -> Result<(Generation, Boot), StoreError> {
        self.write(|transaction| {
            let mut table = transaction.open_table(META)?;
            let last = match table.get(STARTS)? {
                Some(bytes) => codec::decode::<Boot>(bytes.value())?,
                None => Boot::default(),
            };
            let boot = Boot::after(last, unix_seconds);
            table.insert(STARTS, codec::encode(&boot).as_slice())?;
            container_engine::check_former(transaction, &mut table, last, boot)?;
            entries::handle_start(transaction, last, boot)?;
            Ok((Generation::begun_by(boot), boot))
        })
    }

    /// Makes the next boot number greater than `known`, the one that another member has for this node, and notes that it is checked.
    #[doc(hidden)]
    pub fn confirm_next_boot(&self, known: Boot) -> Result<(), StoreError> {
        let (_, boot) = self.start(known.0.into())?;
        self.set_meta(CONFIRMED_BOOT, &codec::encode(&Boot::after(boot, 0)))
    }

    /// Returns the last number that [`Self::confirm_next_boot`] has prepared.
    #[doc(hidden)]
    pub fn confirmed_boot(&self) -> Result<Option<Boot>, StoreError> {
        self.meta(CONFIRMED_BOOT)
    }

    /// Returns the stored list of members, in the encoding of the caller.
    pub fn members(&self) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(META)?;
            Ok(table.get(MEMBERS)?.map(|bytes| bytes.value().to_vec()))
        })
    }

    /// Stores the list of members.
    pub fn set_members(&self, members: &[u8]) -> Result<(), StoreError> {
        self.set_meta(MEMBERS, members)
    }

    /// Returns the labels that were set while the node was running.
    pub fn labels(&self) -> Result<Labels, StoreError> {
        Ok(self.meta(LABELS)?.unwrap_or_default())
    }

    /// Stores these labels, and replaces the previous ones.
    pub fn set_labels(&self, labels: &Labels) -> Result<(), StoreError> {
        self.set_meta(LABELS, &codec::encode(labels))
    }

    /// Returns what this node has learnt about its paths to the members.
    #[doc(hidden)]
    pub fn path_history(&self) -> Result<PathHistory, StoreError> {
        Ok(PathHistory {
            direct: self.meta(DIRECT_PAIRS)?.unwrap_or_default(),
            separated: self.meta(ACROSS_NAT)?.unwrap_or_default(),
            foreign: self.meta(FOREIGN_ADDRESSES)?.unwrap_or_default(),
            listed: self.meta(LISTED_ADDRESSES)?.unwrap_or_default(),
        })
    }

    /// Stores the parts that have changed. Each has a key of its own, because release 0.4.0 reads the separated members.
    #[doc(hidden)]
    pub fn set_path_history(&self, history: &PathHistory) -> Result<(), StoreError> {
        let stored = self.path_history()?;
        if stored.separated != history.separated {
            self.set_meta(ACROSS_NAT, &codec::encode(&history.separated))?;
        }
        if stored.direct != history.direct {
            self.set_meta(DIRECT_PAIRS, &codec::encode(&history.direct))?;
        }
        if stored.foreign != history.foreign {
            self.set_meta(FOREIGN_ADDRESSES, &codec::encode(&history.foreign))?;
        }
        if stored.listed != history.listed {
            self.set_meta(LISTED_ADDRESSES, &codec::encode(&history.listed))?;
        }
        Ok(())
    }

    /// Returns the source of the most distant member that has connected while this node had the address `own`.
    #[doc(hidden)]
    pub fn farthest_caller(&self, own: IpAddr) -> Result<Option<IpAddr>, StoreError> {
        let stored: Option<(IpAddr, IpAddr)> = self.meta(FARTHEST_CALL)?;
        Ok(stored.and_then(|(address, caller)| (address == own).then_some(caller)))
    }

    /// Replaces that source. Earlier releases ignore it.
    #[doc(hidden)]
    pub fn set_farthest_caller(&self, own: IpAddr, caller: IpAddr) -> Result<(), StoreError> {
        self.set_meta(FARTHEST_CALL, &codec::encode(&(own, caller)))
    }

    /// Returns the names of members that were removed.
    #[doc(hidden)]
    pub fn former_names(&self) -> Result<Vec<(NodeId, Name)>, StoreError> {
        Ok(self.meta(FORMER_NAMES)?.unwrap_or_default())
    }

    /// Stores these names, and replaces the previous ones. Earlier releases ignore them.
    #[doc(hidden)]
    pub fn set_former_names(&self, names: &[(NodeId, Name)]) -> Result<(), StoreError> {
        self.set_meta(FORMER_NAMES, &codec::encode(&names.to_vec()))
    }

    /// Returns the cluster that this node has left last.
    pub fn left(&self) -> Result<Option<ClusterId>, StoreError> {
        self.meta(LEFT)
    }

    /// Stores that this node is leaving a cluster. [`Self::clear`] keeps this.
    pub fn set_left(&self, cluster: ClusterId) -> Result<(), StoreError> {
        self.set_meta(LEFT, &codec::encode(&cluster))
    }

    /// Deletes everything except the start counter, the used ports and the records about the engine: the node has left its cluster.
    pub fn clear(&self) -> Result<(), StoreError> {
        self.clear_except(&[container_engine::RECORDS.name()])
    }

    /// As [`Self::clear`], but keeps the labels and the entries, for a node without endpoints that joins its cluster again.
    #[doc(hidden)]
    pub fn clear_membership(&self) -> Result<(), StoreError> {
        let labels = self.labels()?;
        self.clear_except(&[
            ENTRIES.name(),
            write_times::ENTRY_TIMES.name(),
            entries::TEMPORARY.name(),
            entries::BUILT_IN.name(),
            entries::CLAIMS.name(),
            entries::TEMPORARY_AS_OF.name(),
            decisions::NETWORKS.name(),
        ])?;
        self.set_labels(&labels)
    }

    fn clear_except(&self, kept: &[&str]) -> Result<(), StoreError> {
        let cleared = self.write(|transaction| {
            let names: Vec<_> = transaction.list_tables()?.collect();
            for name in names
                .into_iter()
                .filter(|table| table.name() != META.name() && !kept.contains(&table.name()))
            {
                transaction.delete_table(name)?;
            }
            create_tables(transaction)?;
            transaction.open_table(META)?.remove(file::SHARED_SECRET)?;
            file::set_format(transaction, false)?;
            let mut meta = transaction.open_table(META)?;
            meta.remove(IDENTITY)?;
            meta.remove(founding::FOUNDING)?;
            meta.remove(founding::PENDING_START)?;
            meta.remove(MEMBERS)?;
            meta.remove(LABELS)?;
            meta.remove(ACROSS_NAT)?;
            meta.remove(DIRECT_PAIRS)?;
            meta.remove(FARTHEST_CALL)?;
            meta.remove(FOREIGN_ADDRESSES)?;
            meta.remove(FORMER_NAMES)?;
            meta.remove(LISTED_ADDRESSES)?;
            meta.remove(CREATED)?;
            meta.remove(policies::POLICIES)?;
            Ok(())
        });
        self.endpoint_index.invalidate();
        cleared
    }

    /// Aborts the process, as by SIGKILL, before or after the n-th write of an endpoint or entry from now on.
    #[cfg(any(debug_assertions, feature = "mutations"))]
    pub fn abort_at(&self, side: FaultSide, write: u32) {
        self.fault_point.set(side, write);
    }

    /// Activates a deliberate defect: [`Self::remove_entry`] has no effect from now on.
    #[cfg(any(debug_assertions, feature = "mutations"))]
    pub fn keep_removed_entries(&self) {
        self.fault_point.keep_removed_entries();
    }

    /// Runs a write of endpoints or entries, with the fault points around it.
    fn change<T>(
        &self,
        body: impl Fn(&WriteTransaction) -> Result<T, StorageFault>,
    ) -> Result<T, StoreError> {
        self.fault_point.pass(FaultSide::Before);
        let value = self.write(body)?;
        self.fault_point.pass(FaultSide::After);
        Ok(value)
    }

    /// Runs `body` in one durable write transaction. For modules with their own tables in the file.
    pub fn write<T>(
        &self,
        body: impl Fn(&WriteTransaction) -> Result<T, StorageFault>,
    ) -> Result<T, StoreError> {
        self.write_with(Durability::Immediate, body)
    }

    /// Like [`Self::write`], but does not wait for the disk: a crash may revert it, until a later durable write.
    pub fn write_lazily<T>(
        &self,
        body: impl Fn(&WriteTransaction) -> Result<T, StorageFault>,
    ) -> Result<T, StoreError> {
        self.write_with(Durability::None, body)
    }

    fn write_with<T>(
        &self,
        durability: Durability,
        body: impl Fn(&WriteTransaction) -> Result<T, StorageFault>,
    ) -> Result<T, StoreError> {
        self.file.write(durability, |transaction| {
            let value = body(transaction)?;
            self.add_founding(transaction)?;
            Ok(value)
        })
    }

    /// Runs `body` on the current state. For modules with their own tables in the file.
    pub fn read<T>(
        &self,
        body: impl Fn(&ReadTransaction) -> Result<T, StorageFault>,
    ) -> Result<T, StoreError> {
        self.file.read(body)
    }

    /// Returns all values of a table.
    fn values<K: redb::Key + 'static, T: bincode::Decode<()>>(
        &self,
        table: TableDefinition<'_, K, &'static [u8]>,
    ) -> Result<Vec<T>, StoreError> {
        self.read(|transaction| {
            let rows = transaction.open_table(table)?;
            let mut values = Vec::new();
            for row in rows.iter()? {
                values.push(codec::decode(row?.1.value())?);
            }
            Ok(values)
        })
    }

    fn meta<T: bincode::Decode<()>>(&self, name: &str) -> Result<Option<T>, StoreError> {
        self.read(|transaction| {
            let bytes = transaction.open_table(META)?.get(name)?;
            Ok(bytes
                .map(|bytes| codec::decode(bytes.value()))
                .transpose()?)
        })
    }

    fn set_meta(&self, name: &str, value: &[u8]) -> Result<(), StoreError> {
        self.write(|transaction| {
            transaction.open_table(META)?.insert(name, value)?;
            Ok(())
        })
    }
}

/// Creates the tables that do not exist.
fn create_tables(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    transaction.open_table(ENDPOINTS)?;
    entries::create_tables(transaction)?;
    write_times::open_tables(transaction)?;
    intent::create_tables(transaction)?;
    containers::create_table(transaction)?;
    own_label_keys::create_table(transaction)?;
    podman_endpoints::open_table(transaction)?;
    policies::create_table(transaction)?;
    decisions::create_tables(transaction)?;
    container_engine::create_tables(transaction)
}
