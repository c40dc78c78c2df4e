//! Raft commands and their results. Both are sent and stored, so new variants are only added at the end.
//!
//! The effect of an action is as fixed as its encoding: during an upgrade, voters of two versions apply the same log. A
//! different behaviour needs a new action.
//!
//! # Add a command
//!
//! 1. Append a variant to `Action`. Give the variant an unreleased version in `Action::version`,
//!    and raise `ACTIONS_VERSION`.
//! 2. Apply the command in `src/control/state/allocator/mod.rs`.
//! 3. If the command adds state, append a `SnapshotPart` in `src/control/state/allocator/snapshot.rs`. Write this part only when the state
//!    exists, so that a rollback remains possible.
//! 4. Add golden files in `src/control/state/allocator/tests/golden.rs`.
//! 5. Call `check_versions` before you propose the command, as `src/control/cluster/networks/update.rs` does.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use bincode::{Decode, Encode};
use zeroize::{Zeroize, ZeroizeOnDrop};

use super::{NetworkSpec, ServiceChange};
use crate::{
    ipam::{COOL_DOWN, DefaultPools, PoolError},
    model::{
        BlockRecord, ClusterId, Family, Hlc, Name, NetworkId, NetworkRecord, NodeId, Prefix, Vni,
    },
    wire::keyring::{ClusterKey, KeyId, Keyring},
};

/// One proposal, as stored in the Raft log.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Proposal {
    /// Time of the proposal, used as the timestamp of cluster log entries.
    pub at: Hlc,
    /// Random id of the request. A repeated request gets the first reply and has no effect.
    pub request: u128,
    /// The requested change.
    pub action: Action,
}

/// A change of the replicated state.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Action {
    /// Initialises the cluster: the first command of every log.
    Genesis {
        /// The cluster.
        cluster: ClusterId,
        /// The certificate of the cluster's CA.
        ca_cert_der: Vec<u8>,
        /// Its private key.
        ca_key_der: Secret,
        /// The keys that encrypt datagrams.
        keyring: Keyring,
        /// The secret part of the join token.
        token_secret: TokenSecret,
        /// The first node.
        founder: NodeId,
        /// Its name.
        name: Name,
    },
    /// Never written. Keeps the positions of the following variants.
    Unused1,
    /// Removes a network and releases its subnets, VNIs and blocks.
    RemoveNetwork {
        /// The network.
        id: NetworkId,
    },
    /// Never written. Keeps the positions of the following variants.
    Unused3,
    /// Never written. Keeps the positions of the following variants.
    Unused4,
    /// Returns a block.
    ReturnBlock {
        /// The network.
        network: NetworkId,
        /// The node that has the lease.
        node: NodeId,
        /// The block.
        prefix: Prefix,
    },
    /// Never written. Keeps the positions of the following variants.
    Unused6,
    /// Removes a node permanently: its id is rejected from now on, and its blocks and its name are released.
    RemoveMember {
        /// The node.
        node: NodeId,
    },
    /// Replaces the secret of the join token.
    RotateToken {
        /// The new value.
        secret: TokenSecret,
    },
    /// Creates a network.
    AllocateNetwork(NetworkSpec),
    /// Gives all leases of a node in a network new numbers, and returns them. Return requests with older numbers are then
    /// rejected.
    RenewLeases {
        /// The network.
        network: NetworkId,
        /// The node that has the leases.
        node: NodeId,
    },
    /// Never written. Keeps the positions of the following variants.
    Unused11,
    /// Leases a requested address. If a block of the node contains it, that lease gets a new number.
    LeaseAddress {
        /// The network.
        network: NetworkId,
        /// The node that uses it.
        node: NodeId,
        /// The address.
        address: IpAddr,
    },
    /// Returns a block, if the lease number is still current.
    ReturnLease {
        /// The network.
        network: NetworkId,
        /// The node that has the lease.
        node: NodeId,
        /// The block.
        prefix: Prefix,
        /// The lease number.
        lease: u64,
    },
    /// Adds a datagram key: nodes decrypt with it from now on, and encrypt with it after it is promoted.
    AddKey {
        /// The new value.
        key: ClusterKey,
    },
    /// Encrypts with this key from now on.
    PromoteKey {
        /// The key.
        id: KeyId,
    },
    /// Removes all datagram keys except the active one.
    RetireKeys,
    /// Replaces the options of a network, if they have not changed since the proposer read them.
    ReplaceOptions {
        /// The network.
        id: NetworkId,
        /// The previous options.
        was: BTreeMap<String, String>,
        /// The new options.
        options: BTreeMap<String, String>,
    },
    /// Admits a node with this public key. A member is admitted again only with the same key.
    AdmitNode {
        /// The node.
        node: NodeId,
        /// Its name, unique in the cluster.
        name: Name,
        /// The SHA-256 of its public key.
        key: [u8; 32],
    },
    /// Stores the public key of a member that was admitted without one: the first node, or a node that an older version
    /// admitted.
    RecordKey {
        /// The node.
        node: NodeId,
        /// The SHA-256 of its public key.
        key: [u8; 32],
    },
    /// Leases another block from the subnets of one address family; its size grows with the number of blocks that the node has.
    LeaseBlock {
        /// The network.
        network: NetworkId,
        /// The node that gets the block.
        node: NodeId,
        /// The address family.
        family: Family,
    },
    /// Never written. Keeps the positions of the following variants.
    Unused21,
    /// Replaces the default pools. Existing subnets do not change.
    SetPools(DefaultPools),
    /// Announces the next CA. It is trusted from now on.
    AnnounceAuthority {
        /// The certificate.
        cert_der: Vec<u8>,
        /// Its private key.
        key_der: Secret,
        /// The same CA, cross-signed by the active CA.
        cross_der: Vec<u8>,
        /// Whether the rotation continues without waiting for unreachable members.
        skips_unreachable: bool,
    },
    /// Makes the announced CA the active one, and replaces the secret of the join token, because tokens pin the former CA.
    PromoteAuthority {
        /// The version of the CA set that the proposer has seen.
        version: u64,
        /// The new secret of the join token.
        secret: TokenSecret,
    },
    /// Removes the former CA: certificates that it signed are rejected from now on.
    RetireAuthority {
        /// The version of the CA set that the proposer has seen.
        version: u64,
    },
    /// Continues the current CA rotation without waiting for unreachable members.
    ForceCaRotation,
    /// Reports all leases of a node after a [recovery](super::Allocator::recover), which may have lost them.
    ReportLeases {
        /// The node.
        node: NodeId,
        /// The recovery that requested the report.
        recovered: Hlc,
        /// The node's blocks, and single addresses of its endpoints.
        owned: Vec<(NetworkId, Prefix)>,
    },
    /// Creates a network with local scope in a separate address space: its subnets may overlap those of networks with global
    /// scope.
    AllocateLocalScope(NetworkSpec),
    /// Admits several nodes like `AdmitNode`. Nodes that cannot be admitted are skipped.
    AdmitNodes(Vec<NodeAdmission>),
    /// Leases another block like `LeaseBlock`, but none that was returned less than `idle` ago. Of several returned blocks, leases
    /// the one that was returned first.
    LeaseIdleBlock {
        /// The network.
        network: NetworkId,
        /// The node that gets the block.
        node: NodeId,
        /// The address family.
        family: Family,
        /// The time since the return, in milliseconds.
        idle: u64,
    },
    /// Leases a part of a block to another node. The holder of the block keeps some parts, and returns the rest.
    SplitLease {
        /// The network.
        network: NetworkId,
        /// The node that has the lease.
        node: NodeId,
        /// The block.
        prefix: Prefix,
        /// The lease number.
        lease: u64,
        /// The parts that the node keeps.
        kept: Vec<Prefix>,
        /// The part for the other node.
        given: Prefix,
        /// The other node.
        to: NodeId,
    },
    /// Makes encryption the default for new overlay networks.
    EncryptByDefault,
    /// Like `ReplaceOptions`, for a network that nodes have set up. Nodes that support the version of this action apply the new
    /// options; older ones would ignore them.
    UpdateNetwork {
        /// The network.
        id: NetworkId,
        /// The previous options.
        was: BTreeMap<String, String>,
        /// The new options.
        options: BTreeMap<String, String>,
    },
    /// Creates, changes or removes a service.
    ChangeService(ServiceChange),
}

/// The newest [version of actions](Action::version).
pub const ACTIONS_VERSION: u8 = 8;

impl Action {
    /// Returns the version of actions that a voter needs to decode this one. Versions up to 3 are not distinguished.
    ///
    /// A new action gets a version that no release has, and an example in the golden file of that version.
    pub fn version(&self) -> u8 {
        match self {
            Self::Genesis { .. }
            | Self::Unused1
            | Self::RemoveNetwork { .. }
            | Self::Unused3
            | Self::Unused4
            | Self::ReturnBlock { .. }
            | Self::Unused6
            | Self::RemoveMember { .. }
            | Self::RotateToken { .. }
            | Self::AllocateNetwork(_)
            | Self::RenewLeases { .. }
            | Self::Unused11
            | Self::LeaseAddress { .. }
            | Self::ReturnLease { .. }
            | Self::AddKey { .. }
            | Self::PromoteKey { .. }
            | Self::RetireKeys
            | Self::ReplaceOptions { .. }
            | Self::AdmitNode { .. }
            | Self::RecordKey { .. }
            | Self::LeaseBlock { .. }
            | Self::Unused21
            | Self::SetPools(_) => 3,
            Self::AnnounceAuthority { .. }
            | Self::PromoteAuthority { .. }
            | Self::RetireAuthority { .. }
            | Self::ForceCaRotation
            | Self::ReportLeases { .. }
            | Self::AllocateLocalScope(_)
            | Self::AdmitNodes(_) => 4,
            Self::LeaseIdleBlock { .. } | Self::SplitLease { .. } => 5,
            Self::EncryptByDefault => 6,
            Self::UpdateNetwork { .. } => 7,
            Self::ChangeService(_) => 8,
        }
    }

    /// Returns whether all members need the [version](Self::version) of this action, not only the voters.
    pub fn concerns_all_members(&self) -> bool {
        matches!(
            self,
            Self::UpdateNetwork { .. } | Self::ChangeService(ServiceChange { spec: Some(_), .. })
        )
    }

    /// Returns the most similar action of an earlier version, for a cluster with voters that cannot decode this one.
    pub fn earlier(&self) -> Option<Self> {
        let Self::LeaseIdleBlock {
            network,
            node,
            family,
            ..
        } = *self
        else {
            return None;
        };
        Some(Self::LeaseBlock {
            network,
            node,
            family,
        })
    }
}

/// A node to admit.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct NodeAdmission {
    /// The node.
    pub node: NodeId,
    /// Its name, unique in the cluster.
    pub name: Name,
    /// The SHA-256 of its public key.
    pub key: [u8; 32],
}

/// The option with requested VNIs: decimal numbers separated by commas, in the order of the subnets.
pub const VXLANID_LIST: &str = "vxlanid_list";

/// Docker's name of the same option.
pub const VXLANID_LIST_DOCKER: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// A requested subnet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct RequestedSubnet {
    /// The requested prefix. `None`: the next free subnet of the default pools. `0.0.0.0/N` or `::/N`: the next free subnet of
    /// that size.
    pub prefix: Option<Prefix>,
    /// The gateway; `None` for the first usable address.
    pub gateway: Option<IpAddr>,
}

/// Secret bytes. Never printed, zeroized when dropped.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Zeroize, ZeroizeOnDrop)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// The secret part of the join token, which authorises a node to join. Never printed, zeroized when dropped.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Zeroize, ZeroizeOnDrop)]
pub struct TokenSecret(pub [u8; 16]);

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(…)")
    }
}

/// The result of an applied command.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum ActionResult {
    /// Applied, without further data.
    Done,
    /// The created network.
    Network(NetworkRecord),
    /// The leased block.
    Block(BlockRecord),
    /// The leased block and its lease number: the number of its cluster log entry.
    Leased(BlockRecord, u64),
    /// All leases of a node in a network, each with its lease number.
    Leases {
        /// The network.
        network: NetworkId,
        /// The node.
        node: NodeId,
        /// The blocks.
        blocks: Vec<(Prefix, u64)>,
    },
    /// The id of the new key.
    Key(KeyId),
}

/// Reason for rejecting a command. No state was changed on any node.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, thiserror::Error)]
pub enum AllocatorError {
    /// The cluster is not initialised.
    #[error("the cluster is not initialised yet")]
    NotInitialised,
    /// The cluster was initialised before.
    #[error("the cluster is already initialised")]
    AlreadyInitialised,
    /// Another network has this name.
    #[error("network {name} exists already")]
    NetworkExists {
        /// The name.
        name: Name,
        /// The id of the existing network.
        id: NetworkId,
    },
    /// There is no such network, or it was removed.
    #[error("there is no network with id {0}")]
    NoSuchNetwork(NetworkId),
    /// The requested subnet overlaps another one.
    #[error("subnet {requested} overlaps {existing}")]
    Overlap {
        /// The requested value.
        requested: Prefix,
        /// The existing prefix.
        existing: Prefix,
    },
    /// The subnet is too small.
    #[error("subnet {0} is too small for a gateway and an endpoint")]
    BadSubnet(Prefix),
    /// The gateway is not a usable address of the subnet.
    #[error("gateway {gateway} is not a usable address of subnet {subnet}")]
    BadGateway {
        /// The requested value.
        gateway: IpAddr,
        /// The subnet.
        subnet: Prefix,
    },
    /// The description of the network exceeds a limit.
    #[error("the description of the network is too large: {len}, at most {limit} are allowed")]
    TooLarge {
        /// The size.
        len: u64,
        /// The limit.
        limit: u64,
    },
    /// Too many subnets.
    #[error("too many subnets: {asked}, at most {limit} are allowed")]
    TooManySubnets {
        /// The requested number.
        asked: u64,
        /// The limit.
        limit: u64,
    },
    /// The default pools have no free subnet.
    #[error(
        "the default pools have no free subnet of length {length}: specify a subnet, or configure more pools"
    )]
    NoFreeSubnet {
        /// The required prefix length.
        length: u8,
    },
    /// Every VNI is in use.
    #[error("no free VNI: remove a network")]
    NoFreeVni,
    /// Another network uses the requested VNI.
    #[error("VNI {0} is in use")]
    VniInUse(Vni),
    /// The list of VNIs is invalid.
    #[error("{VXLANID_LIST}: {entry:?} is not a VNI: specify a number from 1 to 16777215")]
    BadVni {
        /// The invalid part.
        entry: String,
    },
    /// The network has no addresses.
    #[error("network {0} has no subnet")]
    NoSubnet(NetworkId),
    /// Every address of the network is leased.
    #[error("network {0} has no free address")]
    NoFreeAddress(NetworkId),
    /// The address is in no subnet of the network, or is a network, broadcast or gateway address.
    #[error("address {address} is not a usable address of network {network}")]
    BadAddress {
        /// The requested value.
        address: IpAddr,
        /// The network.
        network: NetworkId,
    },
    /// Another node has the lease of the address.
    #[error("address {address} is leased to node {holder}")]
    AddressLeased {
        /// The requested value.
        address: IpAddr,
        /// The node that has the lease.
        holder: NodeId,
    },
    /// The node returns a block that it does not have.
    #[error("node {node} has no lease of block {prefix} in network {network}")]
    NoSuchBlock {
        /// The network.
        network: NetworkId,
        /// The node.
        node: NodeId,
        /// The block.
        prefix: Prefix,
    },
    /// The node is not a member of the cluster.
    #[error("node {0} is not a member of the cluster")]
    NotMember(NodeId),
    /// Another node has this name.
    #[error("the name {name} is used by node {node}")]
    NameTaken {
        /// The name.
        name: Name,
        /// The node with this name.
        node: NodeId,
    },
    /// Another node has this id.
    #[error("the id {node} is used by the node named {name}")]
    IdTaken {
        /// The id.
        node: NodeId,
        /// The name of that node.
        name: Name,
    },
    /// The node was removed; it can join with a new id.
    #[error("node {0} was removed from the cluster")]
    Removed(NodeId),
    /// The requested pool, range or address is invalid.
    #[error(transparent)]
    BadPool(#[from] PoolError),
    /// The address is reserved for an external device.
    #[error("address {0} is reserved for a device outside the cluster")]
    AddressReserved(IpAddr),
    /// A removed node had the address and may still use it; temporary.
    #[error("a removed node may still use address {address}: retry in {seconds} s")]
    AddressInCoolDown {
        /// The requested value.
        address: IpAddr,
        /// The remaining time.
        seconds: u64,
    },
    /// The lease has a newer number: the block is in use.
    #[error("lease {lease} of block {prefix} is outdated")]
    StaleLease {
        /// The block.
        prefix: Prefix,
        /// The lease number in the request.
        lease: u64,
    },
    /// The keyring has changed; the proposer must read it again.
    #[error("key {0} is not in the keyring, or a newer key is active")]
    NoSuchKey(u8),
    /// The options have changed; the proposer must read them again.
    #[error("the options of network {0} were changed in the meantime")]
    NetworkChanged(NetworkId),
    /// The node has the id of a member, and another key; it must use a new id.
    #[error("node {0} is already a member with another key")]
    NotItsKey(NodeId),
    /// The CA rotation is in another state; the proposer must read it again.
    #[error("the state of the CA rotation has changed")]
    AuthoritiesChanged,
    /// After a recovery, a member has not reported its leases yet.
    #[error(
        "the cluster was recovered, and node {0} has not reported its addresses yet: start it, or remove it and wait {rest} s",
        rest = COOL_DOWN.as_secs()
    )]
    LeasesNotReported(NodeId),
}
