//! Records: the messages in a datagram. Each has a kind and a length, so that a node can skip unknown kinds.
//!
//! `kind u8 | length u16, big endian | body`. This allows nodes of different versions in one cluster during an
//! upgrade.

use bytes::Bytes;

use super::PAYLOAD_MAX;
use crate::model::Boot;

/// Size of a record header in bytes.
pub const RECORD_HEADER_LEN: usize = 3;

/// The longest body of a record in bytes.
pub const BODY_MAX: usize = PAYLOAD_MAX - RECORD_HEADER_LEN;

/// Size of a [`RecordKind::RECIPIENT_BOOT`] record in bytes, with its header.
pub const RECIPIENT_BOOT_LEN: usize = RECORD_HEADER_LEN + 4;

/// The kind of a record. Numbers are never reused. A receiver skips and counts unknown kinds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RecordKind(pub u8);

impl RecordKind {
    /// A SWIM packet, for `membership`.
    pub const FOCA: Self = Self(1);
    /// Recent changes of members, for `membership`.
    pub const MEMBERS: Self = Self(2);
    /// Log entries, for `netdb`.
    pub const PUSH: Self = Self(3);
    /// Announcement of log entries that the sender has, for `netdb`.
    pub const IHAVE: Self = Self(4);
    /// Request for log entries, for `netdb`.
    pub const PULL: Self = Self(5);
    /// Root hashes, for `netdb`.
    pub const DIGEST: Self = Self(6);
    /// Request for the receiver's progress in a log, for `netdb`.
    pub const PROGRESS_QUERY: Self = Self(7);
    /// The sender's progress in a log, for `netdb`.
    pub const PROGRESS_REPORT: Self = Self(8);
    /// The newest wire version that the sender supports, one byte, for [`versions`](super::versions).
    pub const VERSION: Self = Self(9);
    /// The boot id of the recipient to which the following log entries and digests apply, four bytes.
    pub const RECIPIENT_BOOT: Self = Self(10);
    /// The wall clock of the sender, for `node`. Release 0.1.0 skips it.
    pub const CLOCK: Self = Self(11);
    /// The sender checks that its pushes arrive, for `netdb`. It has no body. Releases before 0.4.0 skip it.
    pub const CHECKS_PUSHES: Self = Self(12);
    /// A message about the path between two nodes, for `paths`. Releases before 0.4.0 skip it.
    pub const PATH: Self = Self(13);
}

/// The record does not fit into the rest of the datagram. Send the batch and start another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a record with a header of {RECORD_HEADER_LEN} and a body of {body} bytes does not fit into the {left} free bytes of the datagram"
)]
pub struct DatagramFull {
    /// Length of the body in bytes.
    pub body: usize,
    /// Free bytes in the datagram, including the record header.
    pub left: usize,
}

/// A record is longer than the rest of the payload. The records before it are valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("truncated record")]
pub struct TruncatedRecord;

/// The records of one datagram, up to [`PAYLOAD_MAX`] bytes.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    bytes: Vec<u8>,
    recipient_boot: Option<Boot>,
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a record.
    pub fn push(&mut self, kind: RecordKind, body: &[u8]) -> Result<(), DatagramFull> {
        let left = PAYLOAD_MAX - self.bytes.len();
        let full = DatagramFull {
            body: body.len(),
            left,
        };
        if RECORD_HEADER_LEN + body.len() > left {
            return Err(full);
        }
        let length = u16::try_from(body.len()).map_err(|_longer_than_a_datagram| full)?;
        self.bytes.push(kind.0);
        self.bytes.extend_from_slice(&length.to_be_bytes());
        self.bytes.extend_from_slice(body);
        Ok(())
    }

    /// Adds the boot id of the recipient for the following records, unless the batch already contains it.
    pub fn set_recipient_boot(&mut self, boot: Boot) -> Result<(), DatagramFull> {
        if self.recipient_boot != Some(boot) {
            self.push(RecordKind::RECIPIENT_BOOT, &boot.0.to_be_bytes())?;
            self.recipient_boot = Some(boot);
        }
        Ok(())
    }

    /// Returns whether a record with a body of `body` bytes fits.
    pub fn has_room_for(&self, body: usize) -> bool {
        self.bytes.len() + RECORD_HEADER_LEN + body <= PAYLOAD_MAX
    }

    /// Returns whether the batch contains no record.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns the length of the payload in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the payload.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Removes all records and keeps the allocated memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.recipient_boot = None;
    }

    /// Returns the payload.
    pub fn into_bytes(self) -> Bytes {
        self.bytes.into()
    }
}

/// Returns the records of a payload. A truncated record ends the iteration with an error.
pub fn records(
    payload: &[u8],
) -> impl Iterator<Item = Result<(RecordKind, &[u8]), TruncatedRecord>> {
    let mut rest = payload;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let record = split_record(rest);
        rest = record.map_or(&[], |(_, _, after)| after);
        Some(record.map(|(kind, body, _)| (kind, body)))
    })
}

fn split_record(bytes: &[u8]) -> Result<(RecordKind, &[u8], &[u8]), TruncatedRecord> {
    let (&[kind, high, low], rest) = bytes.split_first_chunk().ok_or(TruncatedRecord)?;
    let length = usize::from(u16::from_be_bytes([high, low]));
    let (body, after) = rest.split_at_checked(length).ok_or(TruncatedRecord)?;
    Ok((RecordKind(kind), body, after))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn batch_has_the_documented_format() {
        let mut batch = Batch::new();

        batch.push(RecordKind::FOCA, b"hi").unwrap();
        batch.push(RecordKind::DIGEST, b"").unwrap();

        assert_eq!(batch.as_bytes(), [1, 0, 2, b'h', b'i', 6, 0, 0]);
    }

    #[test]
    fn unknown_record_kind_is_skipped() {
        let mut batch = Batch::new();
        batch.push(RecordKind(200), b"from the future").unwrap();
        batch.push(RecordKind::PUSH, b"known").unwrap();

        let known: Vec<_> = records(batch.as_bytes())
            .map(Result::unwrap)
            .filter(|(kind, _)| *kind == RecordKind::PUSH)
            .collect();

        assert_eq!(known, [(RecordKind::PUSH, &b"known"[..])]);
    }

    #[test]
    fn records_before_a_truncated_one_are_valid() {
        let mut batch = Batch::new();
        batch.push(RecordKind::FOCA, b"whole").unwrap();
        batch.push(RecordKind::FOCA, b"cut").unwrap();
        let cut = &batch.as_bytes()[..batch.len() - 1];

        let found: Vec<_> = records(cut).collect();

        assert_eq!(
            found,
            [Ok((RecordKind::FOCA, &b"whole"[..])), Err(TruncatedRecord)]
        );
    }

    #[test]
    fn batch_is_limited_to_one_datagram() {
        let mut batch = Batch::new();
        assert!(!batch.has_room_for(BODY_MAX + 1));
        assert!(batch.push(RecordKind::PUSH, &[0; BODY_MAX + 1]).is_err());
        assert!(batch.has_room_for(BODY_MAX));

        batch.push(RecordKind::PUSH, &[0; BODY_MAX]).unwrap();

        assert_eq!(batch.len(), PAYLOAD_MAX);
        assert_eq!(
            batch.push(RecordKind::PUSH, &[]),
            Err(DatagramFull { body: 0, left: 0 })
        );
    }

    proptest! {
        #[test]
        fn encoded_batch_can_be_decoded(bodies in proptest::collection::vec((any::<u8>(), proptest::collection::vec(any::<u8>(), 0..100)), 0..13)) {
            let mut batch = Batch::new();
            for (kind, body) in &bodies {
                batch.push(RecordKind(*kind), body).unwrap();
            }

            let payload = batch.into_bytes();

            let found: Vec<_> = records(&payload).map(|record| record.map(|(kind, body)| (kind.0, body.to_vec()))).collect();
            prop_assert_eq!(found, bodies.into_iter().map(Ok).collect::<Vec<_>>());
        }

        #[test]
        fn random_bytes_cause_no_panic(payload in proptest::collection::vec(any::<u8>(), 0..2_000)) {
            let found = records(&payload).count();

            prop_assert!(found <= payload.len());
        }
    }
}
