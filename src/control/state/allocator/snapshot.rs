//! Encoding of the state: a version, followed by parts. Each part is decoded separately, so the size limit does not apply to
//! the complete snapshot.

use std::net::IpAddr;

use bincode::{Decode, Encode};

use super::{
    Allocator, AllocatorError, MemberRecord, block::Blocks, ca_rotation::CaRotation,
    keys::ClusterCredentials, log::ClusterLog, recover::MissingReports, reply::StoredReply,
    service::ServiceRegistry,
};
use crate::{
    ipam::DefaultPools,
    model::{
        BlockRecord, Hlc, Name, NetworkId, NetworkRecord, NodeId, OwnedLogEntry, Prefix, UnixMillis,
    },
    wire::codec::{self, CodecError},
};

/// The newest version of the snapshot format. A snapshot has the lowest version that has all its parts, so that an older program
/// can read it until a newer feature is used.
pub const SNAPSHOT_VERSION: u16 = 4;

/// The oldest version that this program reads.
pub const SNAPSHOT_OLDEST: u16 = 3;

/// Error of decoding a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A newer version of Weft wrote it.
    #[error(
        "the snapshot has format version {0}, this version of weft reads {SNAPSHOT_OLDEST} to {SNAPSHOT_VERSION}: upgrade it"
    )]
    Version(u16),
    /// The data is damaged.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The data is inconsistent.
    #[error("the snapshot is inconsistent: duplicate {0}")]
    Twice(&'static str),
    /// The data ends too early, or continues after its end.
    #[error("the snapshot is truncated or has data after its end")]
    Cut,
}

/// One part of the snapshot. New variants are only added at the end.
#[derive(Encode, Decode)]
pub(super) enum SnapshotPart {
    Counters {
        last_network: u32,
        last_vni: u32,
        last_entry_seq: u64,
        floor: u64,
    },
    ClusterCredentials(ClusterCredentials),
    Member(NodeId, Name, Hlc),
    Removed(NodeId),
    Network(NetworkRecord),
    NextBlock(NetworkId, IpAddr),
    Block(BlockRecord),
    LogItem(OwnedLogEntry),
    StoredReply(u128, StoredReply),
    /// End of the snapshot.
    End,
    /// A network, one of its subnets, and the range that its blocks come from.
    Range(NetworkId, Prefix, Prefix),
    QuarantinedSubnet(UnixMillis, Prefix),
    QuarantinedBlock(NetworkId, UnixMillis, Prefix, bool),
    /// Version of the keyring, and time of the last new key.
    Rotated(u64, Hlc),
    /// SHA-256 of a member's public key.
    MemberKey(NodeId, [u8; 32]),
    /// The configured default pools.
    Pools(DefaultPools),
    /// The state of the CA rotation, after the first one has started.
    CaRotation(CaRotation),
    /// Missing lease reports, after the first recovery.
    MissingReports(MissingReports),
    /// This network has local scope: its subnets are in the separate address space. Precedes the `Network` part.
    Apart(NetworkId),
}

impl SnapshotPart {
    /// Returns the first version of the format that has this part.
    pub(super) fn version(&self) -> u16 {
        match self {
            Self::StoredReply(_, reply) => reply_version(reply),
            Self::Counters { .. }
            | Self::ClusterCredentials(_)
            | Self::Member(..)
            | Self::Removed(_)
            | Self::Network(_)
            | Self::NextBlock(..)
            | Self::Block(_)
            | Self::LogItem(_)
            | Self::End
            | Self::Range(..)
            | Self::QuarantinedSubnet(..)
            | Self::QuarantinedBlock(..)
            | Self::Rotated(..)
            | Self::MemberKey(..)
            | Self::Pools(_) => 3,
            Self::CaRotation(_) | Self::MissingReports(_) | Self::Apart(_) => 4,
        }
    }
}

fn reply_version(reply: &StoredReply) -> u16 {
    match reply {
        StoredReply::Refused(error) => error_version(error),
        StoredReply::Done
        | StoredReply::Network(_)
        | StoredReply::Block(_)
        | StoredReply::Leased(..)
        | StoredReply::Leases(..)
        | StoredReply::Key(_) => 3,
    }
}

fn error_version(error: &AllocatorError) -> u16 {
    match error {
        AllocatorError::NotInitialised
        | AllocatorError::AlreadyInitialised
        | AllocatorError::NetworkExists { .. }
        | AllocatorError::NoSuchNetwork(_)
        | AllocatorError::Overlap { .. }
        | AllocatorError::BadSubnet(_)
        | AllocatorError::BadGateway { .. }
        | AllocatorError::TooLarge { .. }
        | AllocatorError::TooManySubnets { .. }
        | AllocatorError::NoFreeSubnet { .. }
        | AllocatorError::NoFreeVni
        | AllocatorError::VniInUse(_)
        | AllocatorError::BadVni { .. }
        | AllocatorError::NoSubnet(_)
        | AllocatorError::NoFreeAddress(_)
        | AllocatorError::BadAddress { .. }
        | AllocatorError::AddressLeased { .. }
        | AllocatorError::NoSuchBlock { .. }
        | AllocatorError::NotMember(_)
        | AllocatorError::NameTaken { .. }
        | AllocatorError::IdTaken { .. }
        | AllocatorError::Removed(_)
        | AllocatorError::BadPool(_)
        | AllocatorError::AddressReserved(_)
        | AllocatorError::AddressInCoolDown { .. }
        | AllocatorError::StaleLease { .. }
        | AllocatorError::NoSuchKey(_)
        | AllocatorError::NetworkChanged(_)
        | AllocatorError::NotItsKey(_) => 3,
        AllocatorError::AuthoritiesChanged | AllocatorError::LeasesNotReported(_) => 4,
    }
}

impl Allocator {
    /// Encodes the state. Equal states give equal bytes.
    pub fn snapshot(&self) -> Vec<u8> {
        let parts = self.parts();
        let versions = parts.iter().map(SnapshotPart::version);
        let version = versions.fold(SNAPSHOT_OLDEST, u16::max);
        let mut bytes = codec::encode(&version);
        for part in parts {
            bytes.extend(codec::encode(&part));
        }
        bytes
    }

    /// Decodes the result of [`Self::snapshot`].
    pub fn restore(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let (version, mut at) = codec::decode_prefix::<u16>(bytes)?;
        if !(SNAPSHOT_OLDEST..=SNAPSHOT_VERSION).contains(&version) {
            return Err(SnapshotError::Version(version));
        }
        let mut restoring = SnapshotDecoder::default();
        while let Some(rest) = bytes.get(at..).filter(|rest| !rest.is_empty()) {
            let (part, used) = codec::decode_prefix(rest)?;
            at += used;
            restoring.add(part)?;
        }
        restoring.finish()
    }

    fn parts(&self) -> Vec<SnapshotPart> {
        let mut parts = vec![SnapshotPart::Counters {
            last_network: self.networks.last,
            last_vni: self.networks.vnis.last,
            last_entry_seq: self.log.last(),
            floor: self.log.floor(),
        }];
        parts.extend(
            self.trust
                .credentials
                .clone()
                .map(SnapshotPart::ClusterCredentials),
        );
        let member = |(node, member): (&NodeId, &MemberRecord)| {
            SnapshotPart::Member(*node, member.name.clone(), member.admitted)
        };
        parts.extend(self.members.members.iter().map(member));
        let keys = self.members.keys.iter();
        parts.extend(keys.map(|(node, key)| SnapshotPart::MemberKey(*node, *key)));
        parts.extend(
            self.members
                .removed
                .iter()
                .copied()
                .map(SnapshotPart::Removed),
        );
        parts.extend(
            self.trust
                .rotated
                .map(|at| SnapshotPart::Rotated(self.trust.ring_version, at)),
        );
        let pools =
            Some(self.networks.pools.clone()).filter(|pools| *pools != DefaultPools::default());
        parts.extend(pools.map(SnapshotPart::Pools));
        let changed = Some(self.trust.authorities.clone())
            .filter(|changed| *changed != CaRotation::default());
        parts.extend(changed.map(SnapshotPart::CaRotation));
        let missing_reports = Some(self.leases.missing_reports.clone())
            .filter(|some| *some != MissingReports::default());
        parts.extend(missing_reports.map(SnapshotPart::MissingReports));
        parts.extend(
            self.networks
                .local_scope
                .iter()
                .copied()
                .map(SnapshotPart::Apart),
        );
        parts.extend(
            self.networks
                .networks
                .values()
                .cloned()
                .map(SnapshotPart::Network),
        );
        let next =
            |(id, blocks): (&NetworkId, &Blocks)| Some(SnapshotPart::NextBlock(*id, blocks.next?));
        parts.extend(self.leases.blocks.iter().filter_map(next));
        for (id, blocks) in &self.leases.blocks {
            let ranges = blocks.ranges.iter();
            parts.extend(ranges.map(|(subnet, range)| SnapshotPart::Range(*id, *subnet, *range)));
        }
        parts.extend(self.leases.records().map(SnapshotPart::Block));
        let quarantined = self.networks.quarantine.iter();
        parts.extend(
            quarantined.map(|(since, prefix, _)| SnapshotPart::QuarantinedSubnet(since, prefix)),
        );
        for (id, blocks) in &self.leases.blocks {
            let quarantined = blocks.quarantine.iter();
            parts.extend(quarantined.map(|(since, prefix, fenced)| {
                SnapshotPart::QuarantinedBlock(*id, since, prefix, fenced)
            }));
        }
        let entries = self.log.log_entries().into_iter();
        parts.extend(entries.map(SnapshotPart::LogItem));
        let reply = |(request, reply): (u128, &StoredReply)| {
            SnapshotPart::StoredReply(request, reply.clone())
        };
        parts.extend(self.replies.iter().map(reply));
        parts.push(SnapshotPart::End);
        parts
    }
}

/// A state that is being decoded, part by part.
#[derive(Default)]
struct SnapshotDecoder {
    state: Allocator,
    log_entries: Vec<OwnedLogEntry>,
    last_entry_seq: u64,
    floor: u64,
    ended: bool,
}

impl SnapshotDecoder {
    fn add(&mut self, part: SnapshotPart) -> Result<(), SnapshotError> {
        if self.ended {
            return Err(SnapshotError::Cut);
        }
        match part {
            SnapshotPart::Counters {
                last_network,
                last_vni,
                last_entry_seq,
                floor,
            } => {
                self.state.networks.last = last_network;
                self.state.networks.vnis.last = last_vni;
                self.last_entry_seq = last_entry_seq;
                self.floor = floor;
            }
            SnapshotPart::ClusterCredentials(credentials) => {
                self.state.trust.credentials = Some(credentials);
            }
            SnapshotPart::Member(node, name, admitted) => {
                self.state
                    .members
                    .members
                    .insert(node, MemberRecord { name, admitted });
            }
            SnapshotPart::MemberKey(node, key) => {
                self.state.members.keys.insert(node, key);
            }
            SnapshotPart::Removed(node) => {
                self.state.members.removed.insert(node);
            }
            SnapshotPart::Rotated(version, at) => {
                self.state.trust.ring_version = version;
                self.state.trust.rotated = Some(at);
            }
            SnapshotPart::Pools(pools) => self.state.networks.pools = pools,
            SnapshotPart::CaRotation(authorities) => self.state.trust.authorities = authorities,
            SnapshotPart::MissingReports(missing_reports) => {
                self.state.leases.missing_reports = missing_reports;
            }
            SnapshotPart::Apart(network) => {
                self.state.networks.local_scope.insert(network);
            }
            SnapshotPart::Network(record) => self.add_network(record)?,
            SnapshotPart::NextBlock(network, next) => {
                self.state.leases.blocks.entry(network).or_default().next = Some(next);
            }
            SnapshotPart::Block(record) => {
                let blocks = self.state.leases.blocks.entry(record.network).or_default();
                if !blocks.insert(record.prefix, record.node) {
                    return Err(SnapshotError::Twice("address block"));
                }
            }
            SnapshotPart::LogItem(log_entry) => self.log_entries.push(log_entry),
            SnapshotPart::StoredReply(request, reply) => self.state.replies.restore(request, reply),
            SnapshotPart::End => self.ended = true,
            SnapshotPart::Range(network, subnet, range) => {
                let blocks = self.state.leases.blocks.entry(network).or_default();
                blocks.ranges.insert(subnet, range);
            }
            SnapshotPart::QuarantinedSubnet(since, prefix) => {
                self.state.networks.quarantine.add(since, prefix, false);
            }
            SnapshotPart::QuarantinedBlock(network, since, prefix, fenced) => {
                let blocks = self.state.leases.blocks.entry(network).or_default();
                blocks.quarantine.add(since, prefix, fenced);
            }
        }
        Ok(())
    }

    fn add_network(&mut self, record: NetworkRecord) -> Result<(), SnapshotError> {
        let space = match self.state.networks.local_scope.contains(&record.id) {
            true => &mut self.state.networks.local_space,
            false => &mut self.state.networks.space,
        };
        for subnet in &record.subnets {
            let taken = space.take(subnet.prefix);
            taken.map_err(|_overlap| SnapshotError::Twice("subnet"))?;
            if let Some(vni) = subnet.vni {
                let taken = self.state.networks.vnis.take(vni);
                taken.map_err(|_in_use| SnapshotError::Twice("VNI"))?;
            }
        }
        if self
            .state
            .networks
            .names
            .insert(record.name.clone(), record.id)
            .is_some()
        {
            return Err(SnapshotError::Twice("network name"));
        }
        self.state.leases.blocks.entry(record.id).or_default();
        self.state.networks.networks.insert(record.id, record);
        Ok(())
    }

    fn finish(mut self) -> Result<Allocator, SnapshotError> {
        if !self.ended {
            return Err(SnapshotError::Cut);
        }
        self.state.services = ServiceRegistry::restore(&self.log_entries);
        self.state.log = ClusterLog::restore(self.last_entry_seq, self.floor, self.log_entries);
        Ok(self.state)
    }
}
