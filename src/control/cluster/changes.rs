//! One watch for the members, networks, services and endpoints of the cluster, and the times at which their changes arrive. A node
//! records these times only for a while after it was asked for them.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::select_all};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
    time::{Instant, sleep_until},
};
use weft_state::{
    netdb::EntryChange,
    tables::{ENDPOINTS, NETWORKS, READINESS, SERVICES},
};
use weft_transport::{Handle, Watcher, WatcherEvent, clock};

use crate::{
    Context, ControllerError, Dependencies, MemberDirectory, MemberWatch, MemberWatchEvent,
    NamedTransition,
};

/// How long a node records after a request.
const RECORDED_FOR: Duration = Duration::from_secs(60);
/// Maximum number of recorded changes. The oldest is dropped.
const RECORDED_MAX: usize = 100;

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

/// The id and the time of each change, oldest first.
type ArrivalLog = VecDeque<(String, i64)>;

/// The answer of a node. Times are microseconds of its wall clock.
#[derive(Serialize, Deserialize)]
#[doc(hidden)]
pub struct NodeArrivals {
    pub now: i64,
    pub changes: ArrivalLog,
}

/// Watches the changes of the cluster, and records when they arrive on this node.
#[doc(hidden)]
pub struct ChangeRecorder {
    context: Context,
    handle: Handle,
    members: MemberDirectory,
    task: Mutex<JoinSet<()>>,
    /// The end of the recording, and the changes so far.
    log: watch::Sender<(Option<Instant>, ArrivalLog)>,
}

impl ChangeRecorder {
    pub(crate) fn new(
        parts: &Dependencies,
        context: &Context,
        members: &MemberDirectory,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            members: members.clone(),
            task: Mutex::default(),
            log: watch::Sender::default(),
        })
    }

    pub async fn own_arrivals(&self) -> NodeArrivals {
        let mut task = self.task.lock().await;
        let (mut was_recording, mut changes) = (false, VecDeque::new());
        self.log.send_modify(|(until, recorded)| {
            was_recording = until.replace(Instant::now() + RECORDED_FOR).is_some();
            changes.clone_from(recorded);
        });
        if !was_recording {
            *task = self
                .context
                .monitor()
                .spawn(record(self.watch_cluster(), self.log.clone()));
        }
        NodeArrivals {
            now: microseconds_now(),
            changes,
        }
    }

    pub fn watch_cluster(&self) -> ClusterChanges {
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

async fn record(mut changes: ClusterChanges, log: watch::Sender<(Option<Instant>, ArrivalLog)>) {
    loop {
        let Some(until) = log.borrow().0 else {
            return;
        };
        tokio::select! {
            change = changes.next() => match change {
                Ok(ClusterChange::Synced) => {}
                Ok(change) => log.send_modify(|(_, recorded)| {
                    recorded.drain(..recorded.len().saturating_sub(RECORDED_MAX - 1));
                    recorded.push_back((change.id(), microseconds_now()));
                }),
                Err(_stopped) => return,
            },
            () = sleep_until(until) => log.send_modify(|log| {
                if log.0 == Some(until) {
                    *log = Default::default();
                }
            }),
        }
    }
}

/// Reads the wall clock.
pub fn microseconds_now() -> i64 {
    i64::try_from(clock::since_epoch().as_micros()).unwrap_or(i64::MAX)
}
