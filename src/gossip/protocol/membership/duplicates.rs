//! Detects the second copies of received records.

use std::{collections::VecDeque, time::Duration};

use crate::model::{Instant, NodeId, mix};

/// Number of remembered records. At the limit the oldest is dropped; its copy would be handled again, which costs a
/// reply but is harmless.
const RECENT_MAX: usize = 512;

/// Recently received records, by sender and hash.
#[derive(Debug)]
pub(super) struct DuplicateFilter {
    recent: VecDeque<SeenRecord>,
    memory: Duration,
}

#[derive(Debug)]
struct SeenRecord {
    arrived: Instant,
    from: NodeId,
    digest: u64,
}

impl DuplicateFilter {
    /// Remembers each record for `memory`. That is longer than the delay between copies and shorter than any intended
    /// repetition.
    pub(super) fn new(memory: Duration) -> Self {
        Self {
            recent: VecDeque::new(),
            memory,
        }
    }

    /// Records a received record. Returns whether the same node sent the same bytes a moment ago.
    pub(super) fn is_duplicate(&mut self, now: Instant, from: NodeId, body: &[u8]) -> bool {
        let memory = self.memory;
        let is_over =
            |record: &mut SeenRecord| now.saturating_duration_since(record.arrived) > memory;
        while self.recent.pop_front_if(is_over).is_some() {}
        let digest = digest(body);
        let mut recent = self.recent.iter();
        if recent.any(|record| record.from == from && record.digest == digest) {
            return true;
        }
        if self.recent.len() >= RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(SeenRecord {
            arrived: now,
            from,
            digest,
        });
        false
    }
}

fn digest(body: &[u8]) -> u64 {
    body.chunks(8).fold(body.len() as u64, |state, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(state ^ u64::from_le_bytes(word))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_start(Duration::from_millis(millis))
    }

    #[test]
    fn second_copy_is_distinguished_from_repetition() {
        let mut recent = DuplicateFilter::new(Duration::from_millis(30));

        assert!(!recent.is_duplicate(at(0), NodeId(1), b"ping"));
        assert!(recent.is_duplicate(at(10), NodeId(1), b"ping"));
        assert!(!recent.is_duplicate(at(10), NodeId(2), b"ping"));
        assert!(!recent.is_duplicate(at(10), NodeId(1), b"pong"));
        assert!(!recent.is_duplicate(at(31), NodeId(1), b"ping"));
    }

    #[test]
    fn number_of_remembered_records_is_limited() {
        let mut recent = DuplicateFilter::new(Duration::from_millis(30));

        for number in 0..10_000u32 {
            recent.is_duplicate(at(0), NodeId(1), &number.to_be_bytes());
        }

        assert_eq!(recent.recent.len(), RECENT_MAX);
    }
}
