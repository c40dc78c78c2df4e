//! Lets a feature list the elements of its sets once, and then create, change or compare them.

use std::{collections::BTreeSet, io};

use super::{Map, Table, Transaction, Value};

/// What to do with the elements of each set.
pub(in crate::linux) enum Edit<'a, 't> {
    /// Creates the set, and adds them.
    Create(&'a mut Transaction<'t>),
    Add(&'a mut Transaction<'t>),
    Delete(&'a mut Transaction<'t>),
    /// Counts the elements that only they or only the kernel's set have.
    Compare(&'a Table, &'a mut usize),
}

impl Edit<'_, '_> {
    pub(in crate::linux) async fn apply<K: Value, V: Value>(
        &mut self,
        map: &Map<K, V>,
        entries: Vec<(K, V)>,
    ) -> io::Result<()> {
        match self {
            Self::Create(transaction) => {
                transaction.add_set(map).add_entries(map, entries);
            }
            Self::Add(transaction) => {
                transaction.add_entries(map, entries);
            }
            Self::Delete(transaction) => {
                transaction.delete_elements(map, entries.into_iter().map(|(key, _)| key));
            }
            Self::Compare(table, differing) => {
                let actual = match table.entries(map).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                    actual => actual?,
                };
                let [desired, actual] = [entries, actual].map(|all| {
                    let all = all
                        .iter()
                        .map(|(key, value)| (key.encode(), value.encode()));
                    all.collect::<BTreeSet<_>>()
                });
                **differing += desired.symmetric_difference(&actual).count();
            }
        }
        Ok(())
    }
}
