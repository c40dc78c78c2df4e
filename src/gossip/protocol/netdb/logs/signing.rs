//! Signatures of logs: an owner signs the head of its log, and other nodes accept only signed logs.
//!
//! The head contains the number of the newest log entry, the floor, and the [root hash](super::merkle) of all existing
//! log entries. So a node that forwards a log can neither add, omit nor restore log entries. This costs 90 bytes per
//! flush, and 40 µs at each receiver.

use std::{collections::BTreeMap, sync::Arc};

use bincode::{
    Decode, Encode,
    de::Decoder,
    enc::Encoder,
    error::{DecodeError, EncodeError},
};

use super::{
    super::message::{SEQ_MAX, decode_entries},
    LogEntry, LogId, RejectReason, Replica,
    replica::ENTRIES_MAX,
    validation::check_entry,
};
use crate::{
    model::{NetworkId, NodeId},
    wire::{
        codec,
        signature::{EMPTY_SIGNATURE, Hash, PublicKey, Signature, Signer, hash},
    },
};

/// Typical size of an encoded log entry in bytes.
pub(crate) const ENTRY_LEN: usize = 64;

/// Table of the cluster scope: the certificate of each node, which contains its public key. The key is the node id (8
/// bytes, big endian).
pub(crate) const IDENTITY_TABLE: &str = "identity";

/// The head of a log with the signature of its owner.
///
/// A head begins with the number of a log entry. A 0 before it stands for an empty signature, which releases before 0.6.0 do not have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SignedHead {
    pub(crate) head: LogHead,
    pub(crate) signature: Signature,
}

impl Encode for SignedHead {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        if self.signature == EMPTY_SIGNATURE || self.head.through == 0 {
            (0_u64, self.head).encode(encoder)
        } else {
            (self.head, self.signature).encode(encoder)
        }
    }
}

impl<C> Decode<C> for SignedHead {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let through = u64::decode(decoder)?;
        if through == 0 {
            return Ok(Self {
                head: LogHead::decode(decoder)?,
                signature: EMPTY_SIGNATURE,
            });
        }
        let (floor, entries, root, signature) = Decode::decode(decoder)?;
        let head = LogHead {
            through,
            floor,
            entries,
            root,
        };
        Ok(Self { head, signature })
    }
}

bincode::impl_borrow_decode!(SignedHead);

/// A [`SignedHead`] in a stored log. Without its empty signature, it needs half the memory.
#[derive(Clone, Debug)]
pub(crate) enum StoredHead {
    Signed(Arc<SignedHead>),
    Unsigned(Arc<LogHead>),
}

impl StoredHead {
    pub(crate) fn new(signed: SignedHead) -> Self {
        if signed.signature == EMPTY_SIGNATURE {
            Self::Unsigned(Arc::new(signed.head))
        } else {
            Self::Signed(Arc::new(signed))
        }
    }

    pub(crate) fn get(&self) -> SignedHead {
        match self {
            Self::Signed(signed) => **signed,
            Self::Unsigned(head) => SignedHead {
                head: **head,
                signature: EMPTY_SIGNATURE,
            },
        }
    }
}

/// The state of a log that its owner signs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct LogHead {
    /// The number of the newest log entry.
    pub(crate) through: u64,
    pub(crate) floor: u64,
    /// The number of existing log entries.
    pub(crate) entries: u64,
    pub(crate) root: Hash,
}

impl LogHead {
    /// Returns the bytes that are signed.
    pub(crate) fn signed_bytes(&self, log: &LogId) -> Vec<u8> {
        codec::encode(&("weft log", log, self))
    }

    /// Returns whether this head is newer than the given position: it has later log entries or a higher floor.
    pub(crate) fn is_after(&self, through: u64, floor: u64) -> bool {
        (self.through, self.floor) > (through, floor)
    }

    fn is_well_formed(&self) -> bool {
        self.floor <= self.through && self.through <= SEQ_MAX && self.entries <= ENTRIES_MAX as u64
    }
}

/// A log entry and its hash.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HashedEntry<'a> {
    pub(crate) entry: LogEntry<'a>,
    pub(crate) hash: Hash,
}

impl<'a> HashedEntry<'a> {
    /// Hashes the canonical encoding of a log entry, because a received one may be encoded differently.
    pub(crate) fn new(entry: LogEntry<'a>, buffer: &mut Vec<u8>) -> Self {
        buffer.clear();
        codec::encode_into(&entry, buffer);
        Self {
            entry,
            hash: hash(buffer),
        }
    }

    /// Hashes several log entries.
    pub(crate) fn all(entries: &[LogEntry<'a>]) -> Vec<Self> {
        let mut buffer = Vec::new();
        let hashed = entries.iter().map(|entry| Self::new(*entry, &mut buffer));
        hashed.collect()
    }
}

/// Decodes and sorts the log entries of a record or a page.
pub(crate) fn read_entries(bytes: &[u8]) -> Result<Vec<LogEntry<'_>>, RejectReason> {
    let mut entries = Vec::with_capacity(bytes.len() / ENTRY_LEN);
    for entry in decode_entries(bytes) {
        let entry = entry.map_err(|_counted| RejectReason::Malformed)?;
        check_entry(&entry)?;
        entries.push(entry);
    }
    entries.sort_by_key(|entry| entry.seq);
    entries.dedup_by_key(|entry| entry.seq);
    Ok(entries)
}

/// Signs and verifies log heads, and caches the public keys of the owners.
#[derive(Debug)]
pub(crate) struct Verifier {
    signer: Arc<dyn Signer>,
    /// Each with the hash of the certificate that proved it.
    keys: BTreeMap<NodeId, (PublicKey, Option<Hash>)>,
}

impl Verifier {
    pub(crate) fn new(signer: Arc<dyn Signer>) -> Self {
        Self {
            signer,
            keys: BTreeMap::new(),
        }
    }

    /// Returns this node's certificate.
    pub(crate) fn identity(&self) -> Option<Arc<[u8]>> {
        self.signer.identity()
    }

    /// Discards the cached public keys after a change of the trusted authorities.
    pub(crate) fn forget_keys(&mut self) {
        self.keys.clear();
    }

    pub(crate) fn forget_key(&mut self, owner: NodeId) {
        self.keys.remove(&owner);
    }

    /// Signs a head, if this node may sign for the owner of the log.
    pub(crate) fn sign(&self, log: &LogId, head: LogHead) -> Option<SignedHead> {
        let signature = self.signer.sign(log.owner, &head.signed_bytes(log))?;
        Some(SignedHead { head, signature })
    }

    /// Verifies the signature of a head. Returns an error if it is invalid, and `false` if the public key of the
    /// owner is not known yet. The certificate with the key may be among `entries` or in the `cluster` scope.
    pub(crate) fn verify(
        &mut self,
        cluster: &Replica,
        log: &LogId,
        entries: &[HashedEntry<'_>],
        signed_head: &SignedHead,
    ) -> Result<bool, RejectReason> {
        if !signed_head.head.is_well_formed() {
            return Err(RejectReason::Malformed);
        }
        let Some(key) = self.key_of(cluster, log, entries) else {
            return Ok(false);
        };
        let signed = signed_head.head.signed_bytes(log);
        let is_valid = self
            .signer
            .has_signed((log.owner, &key), &signed, &signed_head.signature);
        match (is_valid, log.owner) {
            (true, _) => Ok(true),
            (false, NodeId::CLUSTER) => Err(RejectReason::NotCaSigned),
            (false, _) => Err(RejectReason::Forged),
        }
    }

    /// Returns the public key of a log's owner: from a certificate among `entries`, from the cache, or from the
    /// cluster scope.
    fn key_of(
        &mut self,
        cluster: &Replica,
        log: &LogId,
        entries: &[HashedEntry<'_>],
    ) -> Option<PublicKey> {
        let is_identity = |hashed: &&HashedEntry<'_>| hashed.entry.table == IDENTITY_TABLE;
        let offered = entries.iter().rev().find(is_identity);
        let offered = offered.filter(|_| log.network == NetworkId::CLUSTER);
        let offered = offered.and_then(|hashed| hashed.entry.value);
        let proven = offered.and_then(|identity| self.prove(log.owner, Some(identity)));
        proven
            .or_else(|| Some(self.keys.get(&log.owner)?.0.clone()))
            .or_else(|| self.prove(log.owner, stored_identity(cluster, log.owner).as_deref()))
    }

    /// Returns the key in a valid certificate of the owner. The same certificate is verified only once.
    fn prove(&mut self, owner: NodeId, identity: Option<&[u8]>) -> Option<PublicKey> {
        let digest = identity.map(hash);
        let cached = self.keys.get(&owner).filter(|(_, known)| *known == digest);
        if let Some((key, _)) = cached {
            return Some(key.clone());
        }
        let key = self.signer.key_of(owner, identity)?;
        if !key.is_empty() {
            self.keys.insert(owner, (key.clone(), digest));
        }
        Some(key)
    }
}

/// Returns the certificate that a node has published in its own log.
fn stored_identity(cluster: &Replica, node: NodeId) -> Option<Vec<u8>> {
    let mut identity = None;
    for id in cluster.logs_of(node) {
        let stored = cluster.entry_number(&id, IDENTITY_TABLE, &node.0.to_be_bytes());
        if let Some((log, seq)) = cluster.log(&id).zip(stored) {
            cluster.for_each_entry(log, (seq, seq), |entry| {
                identity = entry.value.map(Vec::from);
                false
            });
        }
    }
    identity
}
