//! Applies the rule of the [founding id](crate::core::wire::founding) to frames, and remembers the allocators that it has refused.
//!
//! In a cluster with a shared secret, the body of each frame between members begins with the id of its sender, or with zeros.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use bytes::{Buf, Bytes};
use tokio::time::Instant;
use tracing_mutex::stdsync::Mutex;

use super::CallRejection;
use crate::core::wire::founding::{FOUNDING_LEN, Founding, FoundingId};

/// For how long another allocator is remembered after its last sign. The search for members asks its address more often.
const REMEMBERED_FOR: Duration = Duration::from_secs(15);
/// Limit of remembered allocators. Further ones are refused without a record.
const REMEMBERED_MAX: usize = 8;

/// Cheap to clone; all clones share their state.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct AllocatorGuard {
    founding: Founding,
    /// For each other allocator: an address of one of its nodes, and the time of the last sign from there.
    others: Arc<Mutex<BTreeMap<FoundingId, (SocketAddr, Instant)>>>,
}

impl AllocatorGuard {
    pub(super) fn new(founding: Founding) -> Self {
        Self {
            founding,
            others: Arc::default(),
        }
    }

    pub fn founding(&self) -> &Founding {
        &self.founding
    }

    /// Returns the other allocators, each with the address of one of its nodes. The port is 0 if that node has only called this one.
    pub fn others(&self) -> Vec<(FoundingId, SocketAddr)> {
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        others.retain(|_, (_, at)| at.elapsed() < REMEMBERED_FOR);
        others
            .iter()
            .map(|(id, (address, _))| (*id, *address))
            .collect()
    }

    /// Records a sign of another allocator. An address with a port stays while its node answers.
    pub(crate) fn record(&self, id: FoundingId, address: SocketAddr) {
        let mut others = self.others.lock().unwrap_or_else(PoisonError::into_inner);
        let is_replaced = match others.get(&id) {
            Some((known, at)) => {
                *known == address || known.port() == 0 || at.elapsed() > REMEMBERED_FOR / 2
            }
            None => others.len() < REMEMBERED_MAX,
        };
        if is_replaced {
            others.insert(id, (address, Instant::now()));
        }
    }

    /// Removes the id from the body of a frame. Fails if the sender has another allocator.
    pub(super) fn admit(
        &self,
        mut body: Bytes,
        sender: SocketAddr,
    ) -> Result<Bytes, CallRejection> {
        let Some(mark) = body.first_chunk() else {
            return Err(CallRejection("the frame has no founding id".to_owned()));
        };
        if let Err(theirs) = self.founding.admit(*mark) {
            self.record(theirs, sender);
            return Err(CallRejection(format!(
                "the node at {} has another allocator",
                sender.ip()
            )));
        }
        body.advance(FOUNDING_LEN);
        Ok(body)
    }
}

/// Returns the limit of a body with or without the id.
pub(super) fn body_limit(guard: Option<&AllocatorGuard>) -> usize {
    super::BODY_MAX + guard.map_or(0, |_| FOUNDING_LEN)
}
