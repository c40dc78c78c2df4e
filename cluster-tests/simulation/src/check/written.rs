//! All entries that the owners wrote, as reference for the replicas. No entry id is used for two writes.

use std::collections::BTreeMap;

use weft_core::{
    model::Value,
    netdb::{LogId, WriteId},
};
use weft_sim::EntryAddress;

use super::Violation;

const PROPERTY: &str = "an entry id identifies one write";

/// The address and value of a write; `None` for a delete.
pub(super) type Write = (EntryAddress, Option<Value>);

/// All writes of the owners.
#[derive(Default, Debug)]
pub struct WriteHistory {
    logs: BTreeMap<LogId, BTreeMap<u64, Write>>,
    twice: Option<String>,
}

impl WriteHistory {
    /// Records a write of an owner.
    pub fn note(&mut self, version: WriteId, address: &EntryAddress, value: Option<&Value>) {
        let log = self.logs.entry(version.log).or_default();
        let write = (address.clone(), value.cloned());
        if let Some(former) = log.insert(version.seq, write) {
            self.twice = Some(format!("{version:?} was already used for {former:?}"));
        }
    }

    /// Returns the writes of a log, or `None` if there are none.
    pub fn log(&self, log: &LogId) -> Option<&BTreeMap<u64, Write>> {
        self.logs.get(log)
    }

    /// Checks the property.
    pub fn check(&self) -> Result<(), Violation> {
        Violation::fail_if_some(PROPERTY, self.twice.as_ref())
    }
}
