//! No nonce is reused with the same key: each combination of key id, sender, boot and counter occurs in only one
//! datagram.

use std::collections::BTreeMap;

use super::Violation;
use crate::trace::Trace;

/// Length of a datagram header up to the counter: version, key id, sender, boot, counter.
const HEAD: usize = 1 + 1 + 8 + 4 + 8;

/// The headers of all sent datagrams, each with the hash of its datagram.
#[derive(Default, Debug)]
pub struct Nonces {
    seen: BTreeMap<[u8; HEAD], Trace>,
    twice: Option<[u8; HEAD]>,
}

impl Nonces {
    /// Records a sent datagram.
    pub fn note(&mut self, datagram: &[u8]) {
        let Some(head) = datagram.first_chunk::<HEAD>() else {
            return;
        };
        let mut trace = Trace::default();
        trace.note(datagram);
        if self
            .seen
            .insert(*head, trace)
            .is_some_and(|former| former != trace)
        {
            self.twice = Some(*head);
        }
    }

    /// Checks the property.
    pub fn check(&self) -> Result<(), Violation> {
        let twice = |head| format!("two different datagrams have the header {head:02x?}");
        Violation::fail_if_some("no nonce is reused", self.twice.map(twice).as_ref())
    }

    /// Returns the number of recorded datagrams.
    pub fn len(&self) -> usize {
        self.seen.len()
    }

    /// Returns whether no datagram was recorded.
    pub fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }
}
