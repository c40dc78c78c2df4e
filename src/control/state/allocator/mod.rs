//! The replicated state machine: networks, VNIs, address pools, address blocks, keys, members. `Proposal` → `apply` → `ActionResult`.
//!
//! **Invariants:** `apply` depends only on the state and the command, so every voter computes the same state. A rejected
//! command has no effect. Networks never share a VNI or overlapping subnets, and nodes never share an address block. A
//! repeated request gets its first reply. The state that every node needs is published as entries of the cluster log.

mod address_search;
mod block;
mod ca_rotation;
mod command;
mod crowding;
mod keys;
mod lease_client;
mod log;
mod member;
mod network;
mod network_spec;
mod overlay;
mod pools;
mod recover;
mod reply;
mod service;
mod snapshot;
mod vni;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use address_search::{AddressSearch, SearchStep, TransferReply, WantedAddress};
pub use block::block_length;
pub use command::{
    ACTIONS_VERSION, Action, ActionResult, AllocatorError, NodeAdmission, Proposal,
    RequestedSubnet, Secret, TokenSecret, VXLANID_LIST, VXLANID_LIST_DOCKER,
};
pub use crowding::PlannedLeases;
pub use keys::ClusterCredentials;
pub use lease_client::{
    LeaseClient, LeaseReply, LeaseRequest, LeaseStep, ReturnableLease, Transfer,
};
pub use log::TOMBSTONES_MAX;
pub use network::SUBNETS_MAX;
pub use network_spec::{AVOIDED_PREFIXES_MAX, NetworkSpec, RESERVED_ADDRESSES_MAX, SubnetSpec};
pub use overlay::vxlanid_option;
pub use pools::site_of;
pub use recover::{ReceivedLog, StateComparison, recovery_seconds, recovery_skip};
pub use reply::REPLIES_MAX;
pub use service::ServiceChange;
pub use snapshot::{SNAPSHOT_OLDEST, SNAPSHOT_VERSION, SnapshotError};
pub use vni::VNI_FIRST;

use self::{
    block::{LeaseTable, LeaseTarget},
    keys::ClusterTrust,
    log::ClusterLog,
    member::MemberRegistry,
    network::NetworkRegistry,
    reply::StoredReplies,
    service::ServiceRegistry,
};
use super::{
    ipam::DefaultPools,
    model::{
        BlockRecord, ClusterId, Family, Hlc, NetworkId, NetworkRecord, NodeId, OwnedLogEntry,
        Prefix, Subnet, UnixMillis,
    },
    wire::{ca_rotation::CommittedAuthorities, founding::FoundingId, keyring::CommittedKeyring},
};

pub use crate::{
    model::MemberRecord,
    tables::former_names::{
        BLOCKS_TABLE, CLAIMS_TABLE, ENCRYPTION_TABLE, KEYS_TABLE, MEMBERS_TABLE, NETWORKS_TABLE,
        POOLS_TABLE, REMOVED_TABLE,
    },
};

/// The replicated state of every voter.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Allocator {
    trust: ClusterTrust,
    members: MemberRegistry,
    networks: NetworkRegistry,
    leases: LeaseTable,
    services: ServiceRegistry,
    replies: StoredReplies,
    log: ClusterLog,
}

impl Allocator {
    /// Applies one command, in the order of the Raft log.
    pub fn apply(&mut self, command: &Proposal) -> Result<ActionResult, AllocatorError> {
        if let Some(reply) = self.replies.get(command.request) {
            return self.repeat_reply(reply.clone());
        }
        let reply = self.apply_new(command);
        self.replies.keep(command.request, &reply);
        reply
    }

    fn apply_new(
        &mut self,
        Proposal { at, action, .. }: &Proposal,
    ) -> Result<ActionResult, AllocatorError> {
        let is_genesis = matches!(action, Action::Genesis { .. });
        if self.trust.credentials.is_none() && !is_genesis {
            return Err(AllocatorError::NotInitialised);
        }
        let (log, trust) = (&mut self.log.at(*at), &mut self.trust);
        match action {
            Action::Genesis { founder, name, .. } => {
                trust.initialise(action)?;
                self.members.admit(log, *founder, name)
            }
            Action::AllocateNetwork(spec) => self.allocate_network(*at, spec, false),
            Action::AllocateLocalScope(spec) => self.allocate_network(*at, spec, true),
            Action::SetPools(pools) => self.networks.set_pools(log, pools),
            Action::EncryptByDefault => Ok(network::encrypt_by_default(log)),
            Action::RemoveNetwork { id } => {
                self.networks.remove(*at, *id)?;
                self.services.remove_network(log, *id);
                self.leases.remove_network(log, *id);
                network::publish_removal(log, *id);
                Ok(ActionResult::Done)
            }
            Action::ReplaceOptions { id, was, options }
            | Action::UpdateNetwork { id, was, options } => {
                self.networks.replace_options(log, *id, was, options)
            }
            Action::ChangeService(change) => {
                let network = self.networks.get(change.network)?;
                self.services.change(log, &mut self.leases, network, change)
            }
            Action::RemoveMember { node } => {
                self.members.remove(log, *node)?;
                self.leases.quarantine_blocks_of(log, *node);
                self.leases.mark_removed(log, *node);
                member::publish_removal(log, *node);
                Ok(ActionResult::Done)
            }
            Action::AdmitNode { node, name, key } => {
                self.members.admit_with_key(log, *node, name, *key)
            }
            Action::AdmitNodes(newcomers) => Ok(self.members.admit_all(log, newcomers)),
            Action::RecordKey { node, key } => self.members.record_key(*node, *key),
            Action::RotateToken { secret } => trust.rotate_token(secret),
            Action::AddKey { key } => trust.add_key(log, key),
            Action::PromoteKey { id } => trust.promote_key(log, *id),
            Action::RetireKeys => trust.retire_keys(log),
            Action::AnnounceAuthority { .. } => trust.announce_authority(log, action),
            Action::PromoteAuthority { version, secret } => {
                trust.promote_authority(log, *version, secret)
            }
            Action::RetireAuthority { version } => trust.retire_authority(log, *version),
            Action::ForceCaRotation => trust.force_ca_rotation(log),
            Action::LeaseBlock {
                network,
                node,
                family,
            } => self.lease_block(*at, *network, *node, *family, None),
            Action::LeaseIdleBlock {
                network,
                node,
                family,
                idle,
            } => self.lease_block(*at, *network, *node, *family, Some(*idle)),
            Action::LeaseAddress {
                network,
                node,
                address,
            } => {
                let request = LeaseTarget {
                    network: *network,
                    node: *node,
                    subnets: subnets_for(&self.networks, &self.members, *network, *node)?,
                };
                self.leases.lease_address(log, request, *address)
            }
            Action::RenewLeases { network, node } => {
                subnets_for(&self.networks, &self.members, *network, *node)?;
                Ok(self.leases.renew_leases(log, *network, *node))
            }
            Action::ReturnBlock {
                network,
                node,
                prefix,
            } => self
                .leases
                .return_block(log, *network, *node, *prefix, None),
            Action::ReturnLease {
                network,
                node,
                prefix,
                lease,
            } => self
                .leases
                .return_block(log, *network, *node, *prefix, Some(*lease)),
            Action::SplitLease { network, to, .. } => {
                subnets_for(&self.networks, &self.members, *network, *to)?;
                self.leases.split_lease(log, action)
            }
            Action::ReportLeases {
                node,
                recovered,
                owned,
            } => {
                self.members.check(*node)?;
                self.leases
                    .handle_report(log, &self.networks.networks, *node, *recovered, owned);
                Ok(ActionResult::Done)
            }
            Action::Unused1
            | Action::Unused3
            | Action::Unused4
            | Action::Unused6
            | Action::Unused11
            | Action::Unused21 => Ok(ActionResult::Done),
        }
    }

    fn lease_block(
        &mut self,
        at: Hlc,
        network: NetworkId,
        node: NodeId,
        family: Family,
        idle: Option<u64>,
    ) -> Result<ActionResult, AllocatorError> {
        let subnets = subnets_for(&self.networks, &self.members, network, node)?;
        let subnets = subnets.iter();
        let subnets = subnets.filter(|subnet| Family::of(subnet.gateway) == family);
        let subnets: Vec<Subnet> = subnets.cloned().collect();
        let request = LeaseTarget {
            network,
            node,
            subnets: &subnets,
        };
        let log = &mut self.log.at(at);
        match idle {
            Some(idle) => self.leases.lease_idle_block(log, request, idle),
            None => self.leases.lease_next_block(log, request),
        }
    }

    fn allocate_network(
        &mut self,
        at: Hlc,
        spec: &NetworkSpec,
        is_local_scope: bool,
    ) -> Result<ActionResult, AllocatorError> {
        let site = site_of(self.cluster().ok_or(AllocatorError::NotInitialised)?);
        let log = &mut self.log.at(at);
        let (record, specs) = self.networks.allocate(log, site, spec, is_local_scope)?;
        self.leases.reserve_addresses(log, &record, &specs);
        Ok(ActionResult::Network(record))
    }

    /// Returns the cluster log entries since the last call, with consecutive numbers.
    pub fn take_new_entries(&mut self) -> Vec<OwnedLogEntry> {
        self.log.take_new()
    }

    /// Returns the complete cluster log: current entries, tombstones, and the floor up to which tombstones were removed.
    pub fn cluster_log(&self) -> (Vec<OwnedLogEntry>, u64) {
        (self.log.log_entries(), self.log.floor())
    }

    /// Returns the floor of the cluster log.
    pub fn floor(&self) -> u64 {
        self.log.floor()
    }

    /// Returns the number of the newest entry of the cluster log.
    pub fn last_entry_seq(&self) -> u64 {
        self.log.last()
    }

    /// Returns the cluster id; `None` before the cluster is initialised.
    pub fn cluster(&self) -> Option<ClusterId> {
        let credentials = self.trust.credentials.as_ref()?;
        Some(credentials.cluster)
    }

    /// Returns the founding id; `None` in a cluster with tokens.
    #[doc(hidden)]
    pub fn founding(&self) -> Option<FoundingId> {
        FoundingId::of_state(self.cluster().filter(|_| self.trust.keys().is_none())?)
    }

    /// Returns certificate and private key of the active CA; `None` before the cluster is initialised, and with a shared secret.
    pub fn ca(&self) -> Option<(&[u8], &Secret)> {
        let credentials = self.trust.keys()?;
        Some((&credentials.ca_cert_der, &credentials.ca_key_der))
    }

    /// Returns the secret of the join token; `None` like [`Self::ca`].
    pub fn token_secret(&self) -> Option<&TokenSecret> {
        let credentials = self.trust.keys()?;
        Some(&credentials.token_secret)
    }

    /// Returns all members.
    pub fn members(&self) -> &BTreeMap<NodeId, MemberRecord> {
        &self.members.members
    }

    /// Returns the digest of a member's public key, if it is known.
    pub fn member_key(&self, node: NodeId) -> Option<&[u8; 32]> {
        self.members.keys.get(&node)
    }

    /// Returns whether the node was removed. Then its certificate is rejected.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.members.removed.contains(&node)
    }

    /// Returns all networks.
    pub fn networks(&self) -> &BTreeMap<NetworkId, NetworkRecord> {
        &self.networks.networks
    }

    /// Returns the prefixes of a network that were returned less than the cool-down ago.
    pub fn in_cool_down(&self, network: NetworkId, now: UnixMillis) -> Vec<Prefix> {
        let blocks = self.leases.blocks.get(&network);
        let mut quarantine = blocks
            .map(|blocks| blocks.quarantine.clone())
            .unwrap_or_default();
        quarantine.end_cool_downs(now);
        quarantine.iter().map(|(_, prefix, _)| prefix).collect()
    }

    /// Returns all address blocks.
    pub fn blocks(&self) -> impl Iterator<Item = BlockRecord> {
        self.leases.records()
    }

    /// Returns the keyring; `None` like [`Self::ca`].
    pub fn ring(&self) -> Option<CommittedKeyring> {
        self.trust.ring()
    }

    /// Returns the time of the last new key. The leader uses it to schedule the next rotation.
    pub fn rotated(&self) -> Option<Hlc> {
        self.trust.rotated
    }

    /// Returns the CAs that every member must trust; `None` like [`Self::ca`].
    pub fn authorities(&self) -> Option<CommittedAuthorities> {
        self.trust.committed_authorities()
    }

    /// Returns whether a node is a member under that name and with that key.
    pub fn has_admitted(&self, newcomer: &NodeAdmission) -> bool {
        self.members.has_admitted(newcomer)
    }

    /// Returns the configured default pools.
    pub fn pools(&self) -> &DefaultPools {
        &self.networks.pools
    }
}

/// Returns the subnets in which a node may lease addresses.
fn subnets_for<'a>(
    networks: &'a NetworkRegistry,
    members: &MemberRegistry,
    network: NetworkId,
    node: NodeId,
) -> Result<&'a [Subnet], AllocatorError> {
    members.check(node)?;
    let record = networks.get(network)?;
    match record.subnets.is_empty() {
        true => Err(AllocatorError::NoSubnet(network)),
        false => Ok(&record.subnets),
    }
}
