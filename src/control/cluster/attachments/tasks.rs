//! One task for each network: it waits for the options of the network's allocator, or attaches this node.

use std::collections::BTreeMap;

use tokio::{sync::watch, task::JoinSet};
use tokio_util::sync::CancellationToken;
use weft_state::{
    model::{NetworkId, NetworkRecord},
    tables::NETWORKS,
};
use weft_transport::{RowEvent, Stopped};

use crate::{NetworkAttachments, networks::allocation};

impl NetworkAttachments {
    pub(crate) async fn follow_networks(self) -> Result<(), Stopped> {
        let mut networks = NetworkTasks {
            attachments: self.clone(),
            known: BTreeMap::new(),
            tasks: JoinSet::new(),
        };
        let mut watcher = self.handle.watch_table(NETWORKS);
        loop {
            let event = tokio::select! {
                event = watcher.next() => event?,
                Some(_ended) = networks.tasks.join_next() => continue,
            };
            match event {
                RowEvent::Snapshot(rows) => {
                    networks.handle_list(rows.into_iter().map(|row| row.record).collect());
                }
                RowEvent::Put { row, .. } => networks.add(row.record),
                RowEvent::Removed {
                    key,
                    reason: Some(_),
                } => networks.remove(key),
                // A network keeps running if this node cannot read its new record.
                RowEvent::Removed { reason: None, .. } | RowEvent::Synced => {}
            }
        }
    }
}

/// The networks that this node knows, with their tasks.
struct NetworkTasks {
    attachments: NetworkAttachments,
    known: BTreeMap<NetworkId, NetworkTask>,
    tasks: JoinSet<()>,
}

/// A network with a task.
struct NetworkTask {
    /// Whether the setup waits for an allocation by the network's driver.
    waits: bool,
    /// Stops the task.
    stop: CancellationToken,
    /// The current record.
    record: watch::Sender<NetworkRecord>,
}

impl NetworkTasks {
    fn handle_list(&mut self, records: Vec<NetworkRecord>) {
        let listed = |id: &NetworkId| records.iter().any(|record| record.id == *id);
        let gone: Vec<NetworkId> = self
            .known
            .keys()
            .copied()
            .filter(|id| !listed(id))
            .collect();
        for network in gone {
            self.remove(network);
        }
        for record in records {
            self.add(record);
        }
    }

    fn add(&mut self, record: NetworkRecord) {
        match self.known.get(&record.id) {
            Some(known) if known.waits => known.stop.cancel(),
            Some(known) => {
                if *known.record.borrow() != record {
                    known.record.send_replace(record);
                }
                return;
            }
            None => {}
        }
        let known = NetworkTask {
            waits: allocation::awaits_allocator(&record),
            stop: CancellationToken::new(),
            record: watch::Sender::new(record.clone()),
        };
        let attachments = self.attachments.clone();
        let stop = known.stop.clone();
        if known.waits {
            self.spawn(
                attachments
                    .allocators
                    .allocate_with_retries(record.clone(), stop),
            );
        } else {
            self.spawn(attachments.serve_network(known.record.subscribe(), stop));
        }
        self.known.insert(record.id, known);
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.attachments
            .context
            .monitor()
            .spawn_on(&mut self.tasks, task);
    }

    fn remove(&mut self, network: NetworkId) {
        let Some(known) = self.known.remove(&network) else {
            return;
        };
        known.stop.cancel();
        if known.waits {
            let attachments = self.attachments.clone();
            self.spawn(attachments.allocators.release_with_retries(network));
        }
    }
}
