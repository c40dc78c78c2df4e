//! Maps table names to small numbers, so that an entry does not store the name of its table.

use std::collections::BTreeMap;

use crate::model::TableName;

/// Limit of tables in one network. At the limit, this node begins no further one. It still accepts those of other nodes, up to the
/// range of [`TableId`], because they may have been written at the same time.
const TABLES_MAX: usize = 4096;

/// The number of a table, valid only on this node and in this network.
pub(crate) type TableId = u16;

/// The tables of one network.
#[derive(Clone, Default, Debug)]
pub(crate) struct Tables {
    slots: Vec<TableSlot>,
    ids: BTreeMap<TableName, TableId>,
    /// The numbers of tables whose last key was removed.
    unused: Vec<TableId>,
}

#[derive(Clone, Debug)]
struct TableSlot {
    name: TableName,
    keys: usize,
}

impl Tables {
    pub(crate) fn find(&self, name: &str) -> Option<TableId> {
        self.ids.get(name).copied()
    }

    /// Returns whether this node may begin so many tables.
    pub(crate) fn has_room_for(&self, new: usize) -> bool {
        new == 0 || self.ids.len() + new <= TABLES_MAX
    }

    /// Returns the tables by their numbers, with the counts of their stored keys.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&TableName, usize)> {
        let used = self.slots.iter().filter(|slot| slot.keys > 0);
        used.map(|slot| (&slot.name, slot.keys))
    }

    /// Returns the number of a table. `None` if the name is invalid or no number is free.
    pub(crate) fn intern(&mut self, name: &str) -> Option<TableId> {
        if let Some(id) = self.find(name) {
            return Some(id);
        }
        let name = TableName::new(name).ok()?;
        let id = self.unused.pop();
        let id = id.or_else(|| TableId::try_from(self.slots.len()).ok())?;
        self.ids.insert(name.clone(), id);
        match self.slots.get_mut(usize::from(id)) {
            Some(slot) => slot.name = name,
            None => self.slots.push(TableSlot { name, keys: 0 }),
        }
        Some(id)
    }

    pub(crate) fn add_key(&mut self, id: TableId) {
        self.slots[usize::from(id)].keys += 1;
    }

    /// Counts a removed key. The table ends with its last one.
    pub(crate) fn remove_key(&mut self, id: TableId) {
        let slot = &mut self.slots[usize::from(id)];
        slot.keys -= 1;
        if slot.keys == 0 {
            self.ids.remove(&slot.name);
            self.unused.push(id);
        }
    }

    /// Returns the name of a table.
    pub(crate) fn name(&self, id: TableId) -> &TableName {
        &self.slots[usize::from(id)].name
    }
}
