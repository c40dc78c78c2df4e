//! Limits the descriptors and the memory of the DNS process: for each sandbox, and for all together.

use std::{net::IpAddr, time::Duration};

use nix::sys::resource::{Resource, getrlimit};
use tokio::time::sleep;
use weft_dataplane::SandboxId;

use crate::limits::{DnsLimit, QueueOwner, Slot, Slots};

/// Maximum number of TCP connections of a sandbox. A further one waits until it can evict one.
const CONNECTIONS_MAX: usize = 64;
/// Maximum number of forwarded queries and connections of all sandboxes. One sandbox may use all that are free.
const TOTAL_MAX: usize = 4_096;
/// Each of them has at most two descriptors, and half of the descriptors stay free for the servers themselves.
const DESCRIPTORS_PER_SLOT: u64 = 4;
/// Interval at which a waiting connection checks for a slot.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The slots that all sandboxes share. Their owners are the name servers that each sandbox addresses.
#[derive(Clone)]
pub(super) struct ProcessSlots(Slots<(SandboxId, IpAddr)>);

/// The slots of one sandbox. Their owners are the name servers that it addresses.
pub(super) struct SandboxSlots {
    id: SandboxId,
    connections: Slots<IpAddr>,
    process: ProcessSlots,
}

/// The slots of one query or connection.
pub(super) struct Admission {
    /// `None` for a query.
    of_sandbox: Option<Slot<IpAddr>>,
    of_process: Slot<(SandboxId, IpAddr)>,
}

impl ProcessSlots {
    pub(super) fn new() -> Self {
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let possible = usize::try_from(descriptors / DESCRIPTORS_PER_SLOT).unwrap_or(usize::MAX);
        Self(Slots::new(possible.min(TOTAL_MAX), DnsLimit::AllContainers))
    }

    pub(super) fn for_sandbox(&self, id: SandboxId) -> SandboxSlots {
        SandboxSlots {
            id,
            connections: Slots::new(CONNECTIONS_MAX, DnsLimit::Connections),
            process: self.clone(),
        }
    }
}

impl SandboxSlots {
    /// Returns `None` if a query to this server is refused.
    pub(super) fn admit_query(&self, server: IpAddr) -> Option<Admission> {
        Some(Admission {
            of_sandbox: None,
            of_process: self.process.0.acquire((self.id, server))?,
        })
    }

    /// Waits until a connection to this server may be served.
    pub(super) async fn admit_connection(&self, server: IpAddr) -> Admission {
        Admission {
            of_sandbox: Some(until_free(&self.connections, server).await),
            of_process: until_free(&self.process.0, (self.id, server)).await,
        }
    }
}

impl Admission {
    /// Returns `None` if the work is evicted.
    pub(super) async fn run<F: Future>(&self, work: F) -> Option<F::Output> {
        let work = self.of_process.run(work);
        match &self.of_sandbox {
            Some(slot) => slot.run(work).await?,
            None => work.await,
        }
    }

    /// Records that the connection is in use.
    pub(super) fn renew(&self) {
        if let Some(slot) = &self.of_sandbox {
            slot.renew();
        }
        self.of_process.renew();
    }
}

async fn until_free<K: QueueOwner>(slots: &Slots<K>, owner: K) -> Slot<K> {
    loop {
        if let Some(slot) = slots.try_acquire(owner) {
            return slot;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
