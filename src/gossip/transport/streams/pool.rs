//! The idle connections of a dialer.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use super::{Connection, Limits, Service};
use crate::core::model::NodeId;

/// How long a connection is kept after a sync. The next one is mostly with another member, and each connection costs both a descriptor.
const SYNC_IDLE_FOR: Duration = Duration::from_secs(4);

pub(super) type PeerAddress = (NodeId, SocketAddr);

#[derive(Debug)]
pub(super) struct ConnectionPool {
    per_node: usize,
    in_all: usize,
    idle_for: Duration,
    /// Those of one node are sorted by the time of their last use, oldest first.
    idle: Mutex<BTreeMap<PeerAddress, Vec<IdleConnection>>>,
    kept: Notify,
}

#[derive(Debug)]
struct IdleConnection {
    connection: Connection,
    since: Instant,
    until: Instant,
}

impl ConnectionPool {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            per_node: limits.idle_per_node,
            in_all: limits.idle_in_all,
            idle_for: limits.idle_for,
            idle: Mutex::default(),
            kept: Notify::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.idle().values().map(Vec::len).sum()
    }

    pub(super) fn take(&self, peer: PeerAddress) -> Option<Connection> {
        let mut all = self.idle();
        let idle = all.get_mut(&peer)?;
        let taken = idle.pop();
        if idle.is_empty() {
            all.remove(&peer);
        }
        Some(taken?.connection)
    }

    /// Keeps a connection after a call to a service. If the pool is full, the longest idle one is closed.
    pub(super) fn keep(&self, peer: PeerAddress, connection: Connection, service: Service) {
        let mut all = self.idle();
        if all.get(&peer).map_or(0, Vec::len) >= self.per_node {
            return;
        }
        if all.values().map(Vec::len).sum::<usize>() >= self.in_all {
            let oldest = all.values_mut().min_by_key(|idle| idle[0].since);
            drop(oldest.map(|idle| idle.remove(0)));
            all.retain(|_, idle| !idle.is_empty());
        }
        let since = Instant::now();
        let idle_for = if service == Service::Sync {
            self.shortest_idle_time()
        } else {
            self.idle_for
        };
        all.entry(peer).or_default().push(IdleConnection {
            connection,
            since,
            until: since + idle_for,
        });
        self.kept.notify_one();
    }

    pub(super) fn close(&self, peer: PeerAddress) {
        self.idle().remove(&peer);
    }

    /// Closes the connections that have been idle for too long, and those that the other side has closed.
    pub(super) fn expire(&self, now: Instant) {
        self.idle().retain(|_, idle| {
            idle.retain_mut(|idle| now < idle.until && idle.connection.is_open());
            !idle.is_empty()
        });
    }

    /// Runs for ever. It has no timer while the pool is empty.
    pub(super) async fn close_expired(self: Arc<Self>) {
        loop {
            if self.len() == 0 {
                self.kept.notified().await;
            }
            sleep(self.shortest_idle_time()).await;
            self.expire(Instant::now());
        }
    }

    fn shortest_idle_time(&self) -> Duration {
        self.idle_for.min(SYNC_IDLE_FOR)
    }

    /// No code panics while the map is half changed, so a poisoned lock is valid.
    fn idle(&self) -> MutexGuard<'_, BTreeMap<PeerAddress, Vec<IdleConnection>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
