//! Operations of a machine's users: attaching to networks and writing entries. They are stored on its disk first.

use super::{observer::Observer, world::Simulation};
use weft_core::{
    model::{Key, NetworkId, TableName, Value},
    netdb::{PutMode, WriteError, WriteId},
    node::Node,
};

impl<O: Observer> Simulation<O> {
    /// Attaches a machine to a network and stores that on its disk.
    pub fn attach(&mut self, at: usize, network: NetworkId) {
        if !self.accepts_writes(at) {
            return;
        }
        let attach = self.attach_function(at);
        if self
            .with(at, |node, now| attach(node, now, network))
            .is_some_and(|attached| attached.is_ok())
        {
            self.machines[at].disk.attached.insert(network);
        }
    }

    /// Detaches a machine from a network and stores that on its disk.
    pub fn detach(&mut self, at: usize, network: NetworkId) {
        if !self.accepts_writes(at) {
            return;
        }
        if self
            .with(at, |node, now| node.detach(now, network))
            .is_some_and(|detached| detached.is_ok())
        {
            let disk = &mut self.machines[at].disk;
            disk.attached.remove(&network);
            disk.entries.retain(|(of, ..), _| *of != network);
        }
    }

    /// Writes an entry owned by a machine, also to its disk.
    pub fn put(
        &mut self,
        at: usize,
        address: (NetworkId, TableName, Key),
        value: Value,
    ) -> Option<WriteId> {
        if !self.accepts_writes(at) {
            return None;
        }
        let (network, table, key) = &address;
        let put =
            |node: &mut Node, now| node.put(now, (*network, table, key), &value, PutMode::Upsert);
        let written: Result<WriteId, WriteError> = self.with(at, put)?;
        let version = written.ok()?;
        let wrote = (&address, Some(&value));
        self.observer.wrote(at, version, wrote);
        self.machines[at].disk.entries.insert(address, value);
        Some(version)
    }

    /// Deletes an entry owned by a machine, also from its disk.
    pub fn delete(&mut self, at: usize, address: &(NetworkId, TableName, Key)) -> Option<WriteId> {
        if !self.accepts_writes(at) {
            return None;
        }
        let (network, table, key) = address;
        let deleted = self.with(at, |node, now| node.delete(now, (*network, table, key)))?;
        self.machines[at].disk.entries.remove(address);
        let version = deleted.ok()?;
        self.observer.wrote(at, version, (address, None));
        Some(version)
    }
}
