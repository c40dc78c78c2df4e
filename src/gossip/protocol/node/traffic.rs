//! Counts the bytes that a node sends, by their purpose.

use super::{COMPRESSED_SYNC, MEMBERS, MEMBERS_IN_BURST, PING, SYNC};
use crate::wire::record::RecordKind;

#[derive(Clone, Copy)]
enum TrafficKind {
    Swim,
    MemberList,
    Push,
    Repair,
    Digest,
    Sync,
    Other,
}

/// In the order of the variants.
const KIND_NAMES: [&str; 7] = [
    "swim",
    "member_list",
    "push",
    "repair",
    "digest",
    "sync",
    "other",
];

/// The bodies of records, requests and responses, without headers and encryption.
#[derive(Debug, Default)]
pub(super) struct SentBytes([u64; KIND_NAMES.len()]);

impl SentBytes {
    pub(super) fn add_record(&mut self, kind: RecordKind, body: &[u8]) {
        let kind = match kind {
            RecordKind::FOCA | RecordKind::MEMBERS => TrafficKind::Swim,
            RecordKind::PUSH => TrafficKind::Push,
            RecordKind::IHAVE
            | RecordKind::PULL
            | RecordKind::PROGRESS_QUERY
            | RecordKind::PROGRESS_REPORT => TrafficKind::Repair,
            RecordKind::DIGEST => TrafficKind::Digest,
            _ => TrafficKind::Other,
        };
        self.0[kind as usize] += body.len() as u64;
    }

    /// Counts a request or a response. The records in streamed datagrams have been counted already.
    pub(super) fn add_stream_message(&mut self, message: &[u8]) {
        let kind = match message.first() {
            Some(&SYNC | &COMPRESSED_SYNC) => TrafficKind::Sync,
            Some(&MEMBERS | &MEMBERS_IN_BURST) => TrafficKind::MemberList,
            Some(&PING) => TrafficKind::Swim,
            Some(_) | None => return,
        };
        self.0[kind as usize] += message.len() as u64;
    }

    pub(super) fn by_kind(&self) -> Vec<(&'static str, u64)> {
        KIND_NAMES.into_iter().zip(self.0).collect()
    }
}
