//! Encrypted datagrams: a header with the sender, and a payload that only the receiver's cluster can read.
//!
//! ```text
//! version u8 | key id u8 | sender u64 | boot u32 | counter u64 | payload | tag (16)      all big endian
//! └────────────────────── header ──────────────────────┘
//! ```
//!
//! The associated data are the header, the cluster id and the receiver's id, so a datagram for another cluster or node
//! fails authentication. The key is derived for each sender and boot (HKDF-SHA256, RFC 5869), and the nonce is the
//! counter. Boot ids are never reused and the counter only grows, so no nonce is used twice while the program runs.
//!
//! A node with a [founding id](super::founding) sets the highest bit of the version, and appends the id to the header.
//!
//! A virtual machine that resumes from a memory snapshot continues with an old counter, and cannot detect
//! this. Therefore the cipher is AES-256-GCM-SIV (RFC 8452): with a repeated nonce, an observer only learns whether two
//! datagrams are equal. Versions 1 and 2 use AES-256-GCM, which a repeated nonce breaks. They are sent only to nodes that
//! do not support version 3, and in the first datagram to a node that has just started.
//!
//! **Invariant:** [`Opener`] changes only its counters before a datagram has been authenticated.
//!
//! Limitation: after a restart of the receiver the replay windows are empty, so a recorded datagram can be replayed
//! once. Its records therefore contain the boot id of their recipient, or of the member that they describe
//! ([`super::record`]).

use std::collections::{BTreeMap, VecDeque};

use aws_lc_rs::{
    aead::{
        AES_256_GCM, AES_256_GCM_SIV, Aad, Algorithm, LessSafeKey, NONCE_LEN, Nonce, UnboundKey,
    },
    hkdf,
};
use bytes::{BufMut, Bytes, BytesMut};

use super::{
    DATAGRAM_MAX, PAYLOAD_MAX,
    founding::{FOUNDING_LEN, Founding, FoundingId},
    keyring::{ClusterKey, KEYS_MAX, KeyId, Keyring},
    replay::ReplayWindow,
    versions::{NEWEST, OLDEST},
};
use crate::model::{Boot, ClusterId, NodeId};

/// Length of the header in bytes.
pub const HEADER_LEN: usize = 1 + 1 + 8 + 4 + 8;

/// Length of the authentication tag in bytes.
pub const TAG_LEN: usize = 16;

/// Limit of senders that a receiver remembers. At the limit the sender that was silent longest is forgotten, with its
/// boot id and replay window.
pub const SENDERS_MAX: usize = 16_384;

/// Limit of the senders whose derived keys are cached. A key needs 0.7 kB, and a few microseconds to derive it again.
const CACHED_SENDERS_MAX: usize = 128;

/// The bit of the first byte that announces a founding id.
const HAS_FOUNDING: u8 = 0x80;

const AAD_MAX: usize = HEADER_LEN + FOUNDING_LEN + 16 + 8;

/// Size of the memory blocks that payloads and datagrams share.
const CHUNK_LEN: usize = 16 * 1024;

/// The cipher of each version, and the salt for key derivation, so that a datagram cannot be decrypted as another version.
const CIPHERS: [(&Algorithm, &[u8]); VERSIONS] = [
    (&AES_256_GCM, b"weft datagram 1"),
    (&AES_256_GCM, b"weft datagram 2"),
    (&AES_256_GCM_SIV, b"weft datagram 3"),
];

const VERSIONS: usize = (NEWEST - OLDEST + 1) as usize;

/// Error of encrypting a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The payload is too long. Send it in several datagrams.
    #[error("a payload of {len} bytes is too long for a datagram; the limit is {PAYLOAD_MAX}")]
    TooLong {
        /// Length of the payload in bytes.
        len: usize,
    },
    /// All counters of this boot have been used. Restart the program.
    #[error("all datagram counters of this boot are used; restart the program")]
    Exhausted,
}

/// The reason why a datagram was dropped. Only counters were changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// Shorter than header and tag.
    #[error("datagram is too short")]
    TooShort,
    /// Longer than [`DATAGRAM_MAX`].
    #[error("datagram is too long")]
    TooLong,
    /// This program does not support the version: upgrade one of the nodes.
    #[error("unsupported wire version {0}; this program supports {OLDEST} to {NEWEST}")]
    Version(u8),
    /// The key ring does not contain the key. Another node may have a newer ring.
    #[error("encrypted with key {}, which is not in the key ring", .0.0)]
    UnknownKey(KeyId),
    /// Authentication failed: encrypted with another key, for another cluster or node, or modified in transit.
    #[error("authentication failed")]
    Forged,
    /// Received before, or older than the replay window.
    #[error("replayed datagram")]
    Replayed,
    /// Sent before the last restart of its sender.
    #[error("sent before the last restart of the sender")]
    OldBoot,
    /// Sent with this node's own id: reflected, or another node has the same id.
    #[error("sent with the id of this node")]
    FromOurselves,
}

/// Number of dropped datagrams by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rejections {
    /// [`Rejected::TooShort`].
    pub too_short: u64,
    /// [`Rejected::TooLong`].
    pub too_long: u64,
    /// [`Rejected::Version`].
    pub version: u64,
    /// [`Rejected::UnknownKey`].
    pub unknown_key: u64,
    /// [`Rejected::Forged`].
    pub forged: u64,
    /// [`Rejected::Replayed`].
    pub replayed: u64,
    /// [`Rejected::OldBoot`].
    pub old_boot: u64,
    /// [`Rejected::FromOurselves`].
    pub from_ourselves: u64,
}

impl Rejections {
    /// Returns the number of all dropped datagrams.
    pub fn total(&self) -> u64 {
        self.too_short
            + self.too_long
            + self.version
            + self.unknown_key
            + self.forged
            + self.replayed
            + self.old_boot
            + self.from_ourselves
    }

    fn count(&mut self, rejected: Rejected) {
        let reason = match rejected {
            Rejected::TooShort => &mut self.too_short,
            Rejected::TooLong => &mut self.too_long,
            Rejected::Version(_) => &mut self.version,
            Rejected::UnknownKey(_) => &mut self.unknown_key,
            Rejected::Forged => &mut self.forged,
            Rejected::Replayed => &mut self.replayed,
            Rejected::OldBoot => &mut self.old_boot,
            Rejected::FromOurselves => &mut self.from_ourselves,
        };
        *reason += 1;
    }
}

/// The unencrypted header of a datagram.
#[derive(Clone, Copy)]
struct Header {
    version: u8,
    key: KeyId,
    sender: NodeId,
    boot: Boot,
    counter: u64,
    founding: Option<FoundingId>,
}

impl Header {
    fn len(&self) -> usize {
        HEADER_LEN + self.founding.map_or(0, |_| FOUNDING_LEN)
    }

    fn write(&self, mut out: impl BufMut) {
        out.put_u8(self.version | self.founding.map_or(0, |_| HAS_FOUNDING));
        out.put_u8(self.key.0);
        out.put_u64(self.sender.0);
        out.put_u32(self.boot.0);
        out.put_u64(self.counter);
        if let Some(id) = self.founding {
            out.put_slice(&id.to_bytes());
        }
    }

    /// Reads the header, and checks the length of the datagram.
    fn read(datagram: &[u8], newest: u8, accepts_founding: bool) -> Result<Self, Rejected> {
        let (fixed, sealed) = datagram
            .split_first_chunk::<HEADER_LEN>()
            .ok_or(Rejected::TooShort)?;
        let [mut version, key, rest @ ..] = *fixed;
        let mut founding = None;
        let mut sealed_len = sealed.len();
        if accepts_founding && version & HAS_FOUNDING != 0 {
            let id = sealed.first_chunk().ok_or(Rejected::TooShort)?;
            founding = Some(FoundingId::from_bytes(*id).ok_or(Rejected::Forged)?);
            version &= !HAS_FOUNDING;
            sealed_len -= FOUNDING_LEN;
        }
        if sealed_len < TAG_LEN {
            return Err(Rejected::TooShort);
        }
        if sealed_len > DATAGRAM_MAX - HEADER_LEN {
            return Err(Rejected::TooLong);
        }
        if !(OLDEST..=newest).contains(&version) {
            return Err(Rejected::Version(version));
        }
        let number = |range: std::ops::Range<usize>| {
            rest[range]
                .iter()
                .fold(0u64, |number, byte| (number << 8) | u64::from(*byte))
        };
        Ok(Self {
            version,
            key: KeyId(key),
            sender: NodeId(number(0..8)),
            boot: Boot(number(8..12) as u32),
            counter: number(12..20),
            founding,
        })
    }

    fn nonce(&self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[NONCE_LEN - 8..].copy_from_slice(&self.counter.to_be_bytes());
        Nonce::assume_unique_for_key(nonce)
    }
}

fn associated_data<'a>(
    buffer: &'a mut [u8; AAD_MAX],
    header: &[u8],
    cluster: ClusterId,
    receiver: NodeId,
) -> Aad<&'a [u8]> {
    let mut rest = &mut buffer[..];
    rest.put_slice(header);
    rest.put_u128(cluster.0);
    rest.put_u64(receiver.0);
    let len = AAD_MAX - rest.len();
    Aad::from(&buffer[..len])
}

/// Derives the key of a sender for one version.
fn derive(version: u8, key: &ClusterKey, (sender, boot): (NodeId, Boot)) -> LessSafeKey {
    let (cipher, salt) = CIPHERS[usize::from(version - OLDEST)];
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&key.0);
    let context: [&[u8]; 2] = [&sender.0.to_be_bytes(), &boot.0.to_be_bytes()];
    let derived = secret
        .expand(&context, cipher)
        .expect("the key is shorter than the longest output of HKDF");
    LessSafeKey::new(UnboundKey::from(derived))
}

/// Extends the empty `chunk` by `len` zero bytes. Memory is allocated in blocks of [`CHUNK_LEN`].
fn zeroes(chunk: &mut BytesMut, len: usize) -> &mut [u8] {
    if chunk.capacity() < len {
        chunk.reserve(CHUNK_LEN.max(len));
    }
    chunk.resize(len, 0);
    chunk
}

/// Encrypts the datagrams of this node.
///
/// **Invariant:** there is only one `Sealer` for a node and boot; otherwise a nonce would be used twice.
pub struct Sealer {
    cluster: ClusterId,
    node: NodeId,
    boot: Boot,
    key_id: KeyId,
    /// One key for each version.
    keys: [LessSafeKey; VERSIONS],
    counter: u64,
    founding: Option<Founding>,
    chunk: BytesMut,
}

/// Derives the keys of a sender for all versions.
fn derive_all(key: &ClusterKey, sender: (NodeId, Boot)) -> [LessSafeKey; VERSIONS] {
    std::array::from_fn(|at| derive(OLDEST + at as u8, key, sender))
}

impl Sealer {
    /// Creates the sealer of `node` for this boot. It encrypts with the primary key of the ring.
    pub fn new(cluster: ClusterId, node: NodeId, boot: Boot, keyring: &Keyring) -> Self {
        let (key_id, key) = keyring.primary();
        Self {
            cluster,
            node,
            boot,
            key_id,
            keys: derive_all(key, (node, boot)),
            counter: 0,
            founding: None,
            chunk: BytesMut::new(),
        }
    }

    /// Sends the founding id from the time at which this node has one.
    pub(crate) fn set_founding(&mut self, founding: Founding) {
        self.founding = Some(founding);
    }

    /// Switches to the primary key of another ring. The counter continues, because a key may return.
    pub fn set_keyring(&mut self, keyring: &Keyring) {
        let (key_id, key) = keyring.primary();
        self.key_id = key_id;
        self.keys = derive_all(key, (self.node, self.boot));
    }

    /// Returns an encrypted datagram that only `to` accepts, in the oldest version.
    pub fn seal(&mut self, to: NodeId, payload: &[u8]) -> Result<Bytes, SealError> {
        self.seal_in(OLDEST, to, payload)
    }

    /// Returns an encrypted datagram that only `to` accepts, in the given version.
    pub fn seal_in(&mut self, version: u8, to: NodeId, payload: &[u8]) -> Result<Bytes, SealError> {
        if payload.len() > PAYLOAD_MAX {
            return Err(SealError::TooLong { len: payload.len() });
        }
        let counter = self.counter.checked_add(1).ok_or(SealError::Exhausted)?;
        self.counter = counter;
        let header = Header {
            version: version.clamp(OLDEST, NEWEST),
            key: self.key_id,
            sender: self.node,
            boot: self.boot,
            counter,
            founding: self.founding.as_ref().and_then(Founding::id),
        };

        Ok(self.seal_with(header, to, payload))
    }

    fn seal_with(&mut self, header: Header, to: NodeId, payload: &[u8]) -> Bytes {
        let datagram = zeroes(&mut self.chunk, header.len() + payload.len() + TAG_LEN);
        let (clear, sealed) = datagram.split_at_mut(header.len());
        header.write(&mut *clear);
        let mut buffer = [0; AAD_MAX];
        let associated = associated_data(&mut buffer, clear, self.cluster, to);
        let (text, tag) = sealed.split_at_mut(payload.len());
        self.keys[usize::from(header.version - OLDEST)]
            .seal_out_of_place_scatter(header.nonce(), associated, payload, text, &[], tag)
            .expect("a datagram is shorter than what AES-GCM can seal");
        self.chunk.split().freeze()
    }
}

/// The content of an authentic datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenedDatagram {
    /// The sender.
    pub from: NodeId,
    /// The boot id of the sender.
    pub boot: Boot,
    /// The version of the datagram.
    pub version: u8,
    /// The decrypted payload.
    pub payload: Bytes,
}

/// A sender of authentic datagrams.
struct Sender {
    boot: Boot,
    /// The derived keys for this boot: one for each used key of the ring, only for the newest version that the sender
    /// has used.
    keys: Vec<(u8, KeyId, LessSafeKey)>,
    window: ReplayWindow,
    /// When its last datagram arrived, as a count of decrypted datagrams.
    last_received: u64,
}

/// Decrypts the datagrams for this node.
pub struct Opener {
    cluster: ClusterId,
    node: NodeId,
    newest: u8,
    keyring: Keyring,
    senders: BTreeMap<NodeId, Sender>,
    senders_max: usize,
    /// The senders whose keys were derived last, oldest first.
    derived_for: VecDeque<NodeId>,
    opened: u64,
    rejections: Rejections,
    founding: Option<Founding>,
    /// The id in the last datagram, if it is that of another allocator.
    foreign: Option<FoundingId>,
    chunk: BytesMut,
}

impl Opener {
    /// Creates the opener of `node`.
    pub fn new(cluster: ClusterId, node: NodeId, keyring: Keyring) -> Self {
        Self {
            cluster,
            node,
            newest: NEWEST,
            keyring,
            senders: BTreeMap::new(),
            senders_max: SENDERS_MAX,
            derived_for: VecDeque::new(),
            opened: 0,
            rejections: Rejections::default(),
            founding: None,
            foreign: None,
            chunk: BytesMut::new(),
        }
    }

    /// Rejects versions newer than `newest`.
    pub fn reading_up_to(self, newest: u8) -> Self {
        Self {
            newest: newest.clamp(OLDEST, NEWEST),
            ..self
        }
    }

    /// Switches to another key ring. Boot ids and replay windows remain.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        for sender in self.senders.values_mut() {
            sender.keys.retain(|(_, id, _)| {
                keyring
                    .get(*id)
                    .is_some_and(|key| self.keyring.get(*id) == Some(key))
            });
        }
        self.keyring = keyring;
    }

    /// Applies the rule of the founding id to each datagram.
    pub(crate) fn set_founding(&mut self, founding: Founding) {
        self.founding = Some(founding);
    }

    /// Returns the id in the last datagram, if that was dropped because it is the id of another allocator.
    pub(crate) fn foreign_allocator(&self) -> Option<FoundingId> {
        self.foreign
    }

    /// Forgets the keys and the replay window of a sender that has been gone for long.
    pub(crate) fn forget(&mut self, sender: NodeId) {
        self.senders.remove(&sender);
    }

    /// Returns the number of dropped datagrams by reason.
    pub fn rejections(&self) -> &Rejections {
        &self.rejections
    }

    /// Returns the number of decrypted datagrams.
    pub fn opened(&self) -> u64 {
        self.opened
    }

    /// Decrypts a datagram, or returns why it is dropped.
    pub fn open(&mut self, datagram: &[u8]) -> Result<OpenedDatagram, Rejected> {
        self.foreign = None;
        let opened = self.try_open(datagram);
        match &opened {
            Ok(_) => self.opened += 1,
            // The counters would suggest an attack or another secret.
            Err(_) if self.foreign.is_some() => {}
            Err(rejected) => self.rejections.count(*rejected),
        }
        opened
    }

    fn try_open(&mut self, datagram: &[u8]) -> Result<OpenedDatagram, Rejected> {
        let header = Header::read(datagram, self.newest, self.founding.is_some())?;
        let (clear, sealed) = datagram.split_at(header.len());
        if header.sender == self.node {
            return Err(Rejected::FromOurselves);
        }
        let cluster_key = self
            .keyring
            .get(header.key)
            .ok_or(Rejected::UnknownKey(header.key))?;

        let known = self.senders.get(&header.sender);
        if known.is_some_and(|sender| header.boot < sender.boot) {
            return Err(Rejected::OldBoot);
        }
        let current = known.filter(|sender| header.boot == sender.boot);
        if current.is_some_and(|sender| !sender.window.is_fresh(header.counter)) {
            return Err(Rejected::Replayed);
        }
        let cached = current.and_then(|sender| sender.key(header.version, header.key));
        let derived = match cached {
            Some(_) => None,
            None => {
                let sender = (header.sender, header.boot);
                Some(derive(header.version, cluster_key, sender))
            }
        };
        let key = cached.or(derived.as_ref()).ok_or(Rejected::Forged)?;

        let mut buffer = [0; AAD_MAX];
        let associated = associated_data(&mut buffer, clear, self.cluster, self.node);
        let (text, tag) = sealed.split_at(sealed.len() - TAG_LEN);
        let plain = zeroes(&mut self.chunk, text.len());
        if key
            .open_separate_gather(header.nonce(), associated, text, tag, plain)
            .is_err()
        {
            self.chunk.clear();
            return Err(Rejected::Forged);
        }
        let payload = self.chunk.split().freeze();
        self.remember(header, derived);
        if let Some((founding, theirs)) = self.founding.as_ref().zip(header.founding)
            && !founding.adopt(theirs)
        {
            self.foreign = Some(theirs);
            return Err(Rejected::Forged);
        }
        Ok(OpenedDatagram {
            from: header.sender,
            boot: header.boot,
            version: header.version,
            payload,
        })
    }

    /// Updates the sender's state after an authentic datagram, and caches its derived key.
    fn remember(&mut self, header: Header, derived: Option<LessSafeKey>) {
        if !self.senders.contains_key(&header.sender) && self.senders.len() >= self.senders_max {
            self.evict_least_recent();
        }
        let sender = self
            .senders
            .entry(header.sender)
            .or_insert_with(|| Sender::new(header.boot));
        if sender.boot < header.boot {
            *sender = Sender::new(header.boot);
        }
        sender.last_received = self.opened;
        sender.window.mark(header.counter);
        if let Some(key) = derived {
            sender.keep(header, key);
            self.derived_for.retain(|node| *node != header.sender);
            self.derived_for.push_back(header.sender);
        }
        if self.derived_for.len() > CACHED_SENDERS_MAX
            && let Some(oldest) = self.derived_for.pop_front()
            && let Some(sender) = self.senders.get_mut(&oldest)
        {
            sender.keys = Vec::new();
        }
    }

    fn evict_least_recent(&mut self) {
        let silent = self
            .senders
            .iter()
            .min_by_key(|(_, sender)| sender.last_received)
            .map(|(node, _)| *node);
        if let Some(node) = silent {
            self.senders.remove(&node);
        }
    }
}

impl Sender {
    fn new(boot: Boot) -> Self {
        Self {
            boot,
            keys: Vec::new(),
            window: ReplayWindow::default(),
            last_received: 0,
        }
    }

    /// Caches a derived key. Keys of older versions are not cached: only late datagrams use them, and there is one
    /// sender for every other node.
    fn keep(&mut self, header: Header, key: LessSafeKey) {
        let newest = self.keys.iter().map(|(version, ..)| *version).max();
        if newest.is_some_and(|newest| header.version < newest) {
            return;
        }
        self.keys.retain(|(version, ..)| *version == header.version);
        if self.keys.len() < KEYS_MAX {
            self.keys.reserve_exact(1);
            self.keys.push((header.version, header.key, key));
        }
    }

    fn key(&self, version: u8, id: KeyId) -> Option<&LessSafeKey> {
        self.keys
            .iter()
            .find(|(of, known, _)| (*of, *known) == (version, id))
            .map(|(_, _, key)| key)
    }
}

#[cfg(test)]
mod tests;
