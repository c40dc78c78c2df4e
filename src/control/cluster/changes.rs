//! One watch for the members, networks, services and endpoints of the cluster.

use futures_util::{FutureExt, future::select_all};
use weft_core::{
    netdb::EntryChange,
    tables::{ENDPOINTS, NETWORKS, READINESS, SERVICES},
};
use weft_transport::{Watcher, WatcherEvent};

use super::arrivals::ChangeMonitor;
use crate::{ControllerError, MemberWatch, MemberWatchEvent, NamedTransition};

/// A change that every node sees.
#[derive(Clone, Debug)]
pub enum ClusterChange {
    /// Changes follow from now on. At the start, and after some were lost.
    Synced,
    /// The state of a member.
    Member(NamedTransition),
    /// A network, a service, an endpoint, or its readiness.
    Entry(EntryChange),
}

/// The watch.
pub struct ClusterChanges {
    members: MemberWatch,
    tables: [Watcher; 4],
}

impl ChangeMonitor {
    pub(crate) fn watch_cluster(&self) -> ClusterChanges {
        let handle = &self.handle;
        let from = Some(*handle.revision().borrow());
        let filters = [
            NETWORKS.filter(),
            SERVICES.filter(),
            ENDPOINTS.filter(),
            READINESS.filter(),
        ];
        ClusterChanges {
            members: self.members.watch(None),
            tables: filters.map(|filter| handle.watch(filter, from)),
        }
    }
}

impl ClusterChanges {
    /// Waits for the next change. Cancellation loses none.
    pub async fn next(&mut self) -> Result<ClusterChange, ControllerError> {
        loop {
            let tables = self.tables.iter_mut().map(|it| it.next().boxed());
            tokio::select! {
                biased;
                event = self.members.next() => match event? {
                    MemberWatchEvent::Members { .. } => return Ok(ClusterChange::Synced),
                    MemberWatchEvent::Transition(it) => return Ok(ClusterChange::Member(it)),
                    MemberWatchEvent::Lagged => {}
                },
                (event, ..) = select_all(tables) => match event? {
                    WatcherEvent::Snapshot { .. } => return Ok(ClusterChange::Synced),
                    WatcherEvent::Change(it) => return Ok(ClusterChange::Entry(it.change)),
                    WatcherEvent::State { .. } | WatcherEvent::Lagged => {}
                },
            }
        }
    }
}

impl ClusterChange {
    /// Returns a text that is the same on all nodes for this change, and differs from that of other recent ones.
    pub fn id(&self) -> String {
        match self {
            Self::Synced => String::new(),
            Self::Member(named) => {
                let it = &named.view.transition;
                let (node, boot, rejoin) =
                    (it.identity.node, it.identity.boot.0, it.identity.rejoin);
                format!("{node}-{boot}-{rejoin}-{}-{:?}", it.incarnation, it.kind)
            }
            Self::Entry(it) => {
                let key: String = it
                    .key
                    .as_bytes()
                    .iter()
                    .map(|byte| format!("{byte:02x}"))
                    .collect();
                let (written, exists) = (it.written.wall().0, it.value.is_some());
                format!("{}-{key}-{written}-{exists}", it.table)
            }
        }
    }
}
