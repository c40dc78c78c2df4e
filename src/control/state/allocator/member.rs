//! The members of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::{ActionResult, AllocatorError, NodeAdmission, log::LogWriter};
use crate::{
    model::{MemberRecord, Name, NodeId},
    tables::{MEMBERS, REMOVED},
};

/// The members, and the nodes that were removed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct MemberRegistry {
    pub(super) members: BTreeMap<NodeId, MemberRecord>,
    /// SHA-256 digests of the members' public keys. The key of the first node is added when it renews its certificate.
    pub(super) keys: BTreeMap<NodeId, [u8; 32]>,
    /// Ids of removed members. They are rejected permanently.
    pub(super) removed: BTreeSet<NodeId>,
}

impl MemberRegistry {
    /// Returns an error if the node is no member.
    pub(super) fn check(&self, node: NodeId) -> Result<(), AllocatorError> {
        match self.members.contains_key(&node) {
            true => Ok(()),
            false => Err(AllocatorError::NotMember(node)),
        }
    }

    /// A repeated admission under the same name succeeds: the first answer was lost.
    pub(super) fn admit(
        &mut self,
        log: &mut LogWriter<'_>,
        node: NodeId,
        name: &Name,
    ) -> Result<ActionResult, AllocatorError> {
        if self.removed.contains(&node) || node == NodeId::CLUSTER {
            return Err(AllocatorError::Removed(node));
        }
        if let Some(member) = self.members.get(&node) {
            if member.name == *name {
                return Ok(ActionResult::Done);
            }
            let name = member.name.clone();
            return Err(AllocatorError::IdTaken { node, name });
        }
        if let Some((holder, _)) = self.members.iter().find(|(_, member)| member.name == *name) {
            return Err(AllocatorError::NameTaken {
                name: name.clone(),
                node: *holder,
            });
        }
        let record = MemberRecord {
            name: name.clone(),
            admitted: log.at,
        };
        log.put(MEMBERS.entry(&node, &record));
        self.members.insert(node, record);
        Ok(ActionResult::Done)
    }

    /// A repeated admission must have the same key: the first answer was lost, or the certificate has expired.
    pub(super) fn admit_with_key(
        &mut self,
        log: &mut LogWriter<'_>,
        node: NodeId,
        name: &Name,
        key: [u8; 32],
    ) -> Result<ActionResult, AllocatorError> {
        let is_member = self.members.contains_key(&node);
        if is_member && self.keys.get(&node) != Some(&key) {
            return Err(AllocatorError::NotItsKey(node));
        }
        let outcome = self.admit(log, node, name)?;
        self.keys.insert(node, key);
        Ok(outcome)
    }

    pub(super) fn admit_all(
        &mut self,
        log: &mut LogWriter<'_>,
        newcomers: &[NodeAdmission],
    ) -> ActionResult {
        for NodeAdmission { node, name, key } in newcomers {
            // The proposer checks with `has_admitted` which nodes were admitted.
            let _passed_over = self.admit_with_key(log, *node, name, *key);
        }
        ActionResult::Done
    }

    /// Returns whether a node is a member under that name and with that key.
    pub(super) fn has_admitted(&self, newcomer: &NodeAdmission) -> bool {
        let member = self.members.get(&newcomer.node);
        member.is_some_and(|member| member.name == newcomer.name)
            && self.keys.get(&newcomer.node) == Some(&newcomer.key)
    }

    pub(super) fn record_key(
        &mut self,
        node: NodeId,
        key: [u8; 32],
    ) -> Result<ActionResult, AllocatorError> {
        self.check(node)?;
        if *self.keys.entry(node).or_insert(key) != key {
            return Err(AllocatorError::NotItsKey(node));
        }
        Ok(ActionResult::Done)
    }

    /// Removes a member. Its blocks must be returned, and [`publish_removal`] must be called.
    pub(super) fn remove(
        &mut self,
        log: &mut LogWriter<'_>,
        node: NodeId,
    ) -> Result<(), AllocatorError> {
        self.check(node)?;
        self.members.remove(&node);
        self.keys.remove(&node);
        self.removed.insert(node);
        log.delete(MEMBERS, &node);
        Ok(())
    }
}

/// Publishes the removal of a member, so that other nodes ignore it.
pub(super) fn publish_removal(log: &mut LogWriter<'_>, node: NodeId) {
    log.put(REMOVED.entry(&node, &()));
}
