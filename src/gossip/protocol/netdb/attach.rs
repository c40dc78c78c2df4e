//! The attachments of this node to networks.
//!
//! An *explicit* attachment is an entry of [`ATTACH_TABLE`]. If all nodes write one, a new network costs n² signature checks. So a node
//! can state once that it carries all *listed* networks, which are those in the cluster log. It is then attached to them *implicitly*: it
//! is on their rings, and barriers wait for it. It attaches explicitly with its first write, because that entry names its log.
//!
//! So the cluster scope shows which nodes can have entries in a network, and a network without such a node needs no initial sync.
//!
//! A node without networks restricts its statement to the built-in network. The rings and barriers of the others then skip it.
//!
//! Releases before 0.5.0 know only explicit attachments. While a member lacks the statement, all nodes write them.

use super::{ATTACH_TABLE, LogId, NetDb, WriteError};
use crate::model::{Key, NetworkId, NodeId, Now, TableName, Value};

/// Table of the cluster scope: the nodes that carry all listed networks. The key is the node id (8 bytes, big endian). The value is empty,
/// or the id of the built-in network if the node carries no other one.
pub(crate) const LISTED_TABLE: &str = "weft-7c1e94b2.carries-listed";

impl NetDb {
    /// States that this node calls [`Self::attach_listed`] for each network of the cluster log. Call it before any write.
    pub(crate) fn carry_listed_networks(&mut self) {
        self.store.carry_listed();
    }

    /// As [`Self::carry_listed_networks`], but only for the built-in network.
    pub(crate) fn carry_only_built_in(&mut self) {
        self.store.carry_only_built_in();
    }

    /// Attaches this node to a network, so that it carries the network's entries. Attaching twice is no error.
    pub fn attach(&mut self, now: Now, network: NetworkId) -> Result<(), WriteError> {
        if self.store.our_log(network).is_none() {
            self.write_attachment(now, network)?;
        }
        self.carry(now, network);
        Ok(())
    }

    /// As [`Self::attach`], for a network of the cluster log. It writes no entry if all members know implicit attachments.
    pub(crate) fn attach_listed(&mut self, now: Now, network: NetworkId) -> Result<(), WriteError> {
        if self.store.our_log(network).is_none() {
            let owners = self.store.owners();
            if owners.carries_listed(&self.store.our_scope())
                && !owners.needs_explicit_attachments()
            {
                self.implicit.insert(network);
            } else {
                self.write_attachment(now, network)?;
            }
        }
        self.store.add_listed(network);
        self.carry(now, network);
        Ok(())
    }

    /// Detaches this node from a network. All nodes remove its entries, and this node removes the entries of others.
    pub fn detach(&mut self, now: Now, network: NetworkId) -> Result<(), WriteError> {
        self.deliveries.take_if(|log| log.network() == network);
        if network == NetworkId::CLUSTER || self.own_log(network).is_none() {
            return Err(WriteError::NotAttached(network));
        }
        if !self.implicit.remove(&network) {
            let key = attach_key(network, self.store.our_id());
            let table = TableName::new(ATTACH_TABLE)?;
            let made = self.write(now, self.store.our_scope(), &table, &key, None)?;
            self.store.detach(network, made);
        }
        self.store.remove_network(network);
        self.sync.forget_network(network);
        self.barriers.finish(self.store.owners(), now.instant);
        Ok(())
    }

    /// Returns this node's log in a network that it carries. With an implicit attachment, that is an empty one with the epoch 0.
    pub(super) fn own_log(&self, network: NetworkId) -> Option<LogId> {
        let empty = LogId {
            network,
            ..self.store.our_scope()
        };
        let empty = self.implicit.contains(&network).then_some(empty);
        self.store.our_log(network).or(empty)
    }

    /// Returns the log for a write, and makes an implicit attachment explicit.
    pub(super) fn open_own_log(
        &mut self,
        now: Now,
        network: NetworkId,
    ) -> Result<LogId, WriteError> {
        if self.implicit.contains(&network) {
            return self.write_attachment(now, network);
        }
        (self.store.our_log(network)).ok_or(WriteError::NotAttached(network))
    }

    /// Makes all attachments explicit if a member needs that.
    pub(super) fn attach_for_older_members(&mut self, now: Now) {
        while self.store.owners().needs_explicit_attachments()
            && let Some(&network) = self.implicit.first()
        {
            if let Err(error) = self.write_attachment(now, network) {
                tracing::debug!(%network, %error, "cannot publish an attachment, retrying");
                return;
            }
        }
    }

    /// Writes the statement of [`Self::carry_listed_networks`], if it was made.
    pub(super) fn publish_listed(&mut self, now: Now) -> Result<(), WriteError> {
        let scope = self.store.our_scope();
        if self.store.owners().carries_listed(&scope) {
            let table = TableName::new(LISTED_TABLE)?;
            let key = Key::new(scope.owner.0.to_be_bytes())?;
            let value = if self.store.owners().has_only_built_in(scope.owner) {
                Value::new(NetworkId::BUILT_IN.0.to_be_bytes())?
            } else {
                Value::new([])?
            };
            self.append_entry(now, scope, &table, &key, Some(&value))?;
        }
        Ok(())
    }

    /// Writes the log entry that attaches this node to a network. Returns its new log there.
    pub(super) fn write_attachment(
        &mut self,
        now: Now,
        network: NetworkId,
    ) -> Result<LogId, WriteError> {
        let table = TableName::new(ATTACH_TABLE)?;
        let key = attach_key(network, self.store.our_id());
        let scope = self.store.our_scope();
        let made = self.write(now, scope, &table, &key, Some(&Value::new([])?))?;
        self.implicit.remove(&network);
        Ok(self.store.attach(network, made))
    }

    /// Starts to carry a network, unless this node does.
    fn carry(&mut self, now: Now, network: NetworkId) {
        if self.store.replica(network).is_none() {
            self.store.add_network(network);
            let (sync, mut parts) = self.sync_parts();
            sync.sync_with_neighbours(&mut parts, now.instant, network);
        }
    }
}

pub(super) fn attach_key(network: NetworkId, node: NodeId) -> Key {
    let mut key = network.0.to_be_bytes().to_vec();
    key.extend(node.0.to_be_bytes());
    Key::new(key).expect("twelve bytes are within the limits")
}

/// Returns the network in the key of an attachment, if the key belongs to that node.
pub(super) fn attached_network(key: &[u8], node: NodeId) -> Option<NetworkId> {
    let (network, owner) = key.split_first_chunk()?;
    (owner == node.0.to_be_bytes()).then_some(NetworkId(u32::from_be_bytes(*network)))
}
