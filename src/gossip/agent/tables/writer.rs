//! Writes the entries of users: first to the store, then to the database.
//!
//! Requests wait in a queue for the lock of their network's entries. Its next holder commits them as a group, with one sync of the disk and one
//! signature. Each request is checked before that, so a crash cannot publish a refused write.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use tokio::sync::{Semaphore, oneshot};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_protocol::{
    model::{
        EndpointId, Hlc, Key, LimitError, NetworkId, TableEntry, TableName, UnixMillis, Value,
    },
    netdb::PutMode,
    tables::{EntryLifetime, EntryWrite, StoredValue, is_reserved},
};
use weft_transport::clock::boot_time;

use super::{
    EntryStore, Networks, WrittenNetwork,
    commit_delay::CommitDelay,
    request::{BATCH_BYTES_MAX, BATCH_MAX, PutOptions, TableOperation},
    temporary_entries::EntryEnd,
};
use crate::{Agent, AgentError};

/// Limit of the requests in all queues. Further callers wait, and leave no work behind if they give up.
const QUEUED_MAX: usize = 4_096;

pub(super) struct TableWriter {
    agent: Agent,
    store: Arc<dyn EntryStore>,
    networks: Option<Arc<dyn Networks>>,
    queues: Mutex<BTreeMap<NetworkId, VecDeque<QueuedWrite>>>,
    capacity: Arc<Semaphore>,
    delay: CommitDelay,
}

struct QueuedWrite {
    network: WrittenNetwork,
    table: TableName,
    operation: TableOperation,
    reply: oneshot::Sender<Result<(), AgentError>>,
}

/// The change of one key, after all checks.
struct CheckedWrite {
    stored: EntryWrite,
    ttl: Option<Duration>,
    /// Only the lifetime changes, which other nodes do not know.
    is_renewal: bool,
}

impl TableWriter {
    pub(super) fn new(
        agent: Agent,
        store: Arc<dyn EntryStore>,
        networks: Option<Arc<dyn Networks>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            agent,
            store,
            networks,
            queues: Mutex::default(),
            capacity: Arc::new(Semaphore::new(QUEUED_MAX)),
            delay: CommitDelay::default(),
        })
    }

    /// Executes an operation completely or not at all. The removal of a key that this node has not stored fails with `NoSuchEntry`.
    pub(super) async fn write(
        self: &Arc<Self>,
        network: WrittenNetwork,
        table: TableName,
        operation: TableOperation,
    ) -> Result<(), AgentError> {
        let permit = self.capacity.clone().acquire_owned().await;
        let this = self.clone();
        let written = async move {
            let _permit = permit;
            let id = network.id();
            let (reply, mut replied) = oneshot::channel();
            this.queues().entry(id).or_default().push_back(QueuedWrite {
                network,
                table,
                operation,
                reply,
            });
            this.delay.handle_request();
            loop {
                tokio::select! {
                    biased;
                    result = &mut replied => return result.unwrap_or(Err(AgentError::Broken("a write of entries panicked"))),
                    _lock = this.agent.entry_locks.lock(id) => Box::pin(this.commit_next_group(id)).await,
                }
            }
        };
        match self.agent.operations.run(Box::pin(written)).await? {
            Ok(()) => Ok(()),
            Err(error) => Err(self.agent.name_owner(error).await),
        }
    }

    async fn commit_next_group(&self, network: NetworkId) {
        let queued = || self.queues().get(&network).map_or(0, VecDeque::len);
        self.delay.wait(network, queued).await;
        let group = self.take_group(network);
        // After a limit or an error of the disk, each request gets its own result.
        let results = if group.len() > 1 {
            self.commit(network, &group).await.ok()
        } else {
            None
        };
        self.delay.handle_commit(network, group.len() + queued());
        let mut results = results.into_iter().flatten();
        for request in group {
            let result = match results.next() {
                Some(result) => result,
                None => self
                    .commit(network, std::slice::from_ref(&request))
                    .await
                    .and_then(Result::from_iter),
            };
            // The receiver is dropped only when the node stops.
            let _ = request.reply.send(result);
        }
    }

    /// Takes requests from the front of a queue, up to the size of one batch, or up to one that depends on an earlier one.
    fn take_group(&self, network: NetworkId) -> Vec<QueuedWrite> {
        let mut queues = self.queues();
        let mut queue = queues.remove(&network).unwrap_or_default();
        let mut written = BTreeSet::new();
        let mut has_claim = false;
        let mut count = 0;
        let mut bytes = 0;
        let fitting = queue.iter().take_while(|request| {
            let keys = request.operation.keys(&request.table);
            // A put keeps a claim, so it depends on one too.
            let is_dependent = (request.operation.is_conditional() || has_claim)
                && keys.iter().any(|key| written.contains(key));
            has_claim |= request.operation.is_claim();
            count += keys.len();
            bytes += request.operation.bytes();
            written.extend(keys);
            !is_dependent && count <= BATCH_MAX && bytes <= BATCH_BYTES_MAX
        });
        let length = fitting.count();
        let group = queue.drain(..length).collect();
        if !queue.is_empty() {
            queues.insert(network, queue);
        }
        group
    }

    /// Returns the result of each request, or an error if none was executed.
    async fn commit(
        &self,
        network: NetworkId,
        group: &[QueuedWrite],
    ) -> Result<Vec<Result<(), AgentError>>, AgentError> {
        let puts = group
            .iter()
            .filter(|request| matches!(request.operation, TableOperation::Put(..)));
        let keys = puts
            .flat_map(|request| request.operation.keys(&request.table))
            .collect();
        let checks = join_all(group.iter().map(|request| self.check(request)));
        let (checked, room) = tokio::join!(checks, self.agent.handle.check_room(network, keys));
        let mut writes = Vec::new();
        let results = checked
            .into_iter()
            .map(|checked| checked.map(|new| writes.extend(new)))
            .collect();
        if let Some(last) = group.last().filter(|_| !writes.is_empty()) {
            room?;
            self.apply(last.network.clone(), writes).await?;
            self.agent.readiness.send_early_write().await?;
        }
        Ok(results)
    }

    fn check<'a>(
        &'a self,
        request: &'a QueuedWrite,
    ) -> BoxFuture<'a, Result<Vec<CheckedWrite>, AgentError>> {
        Box::pin(async move {
            self.check_writable(request).await?;
            let network = request.network.id();
            let table = request.table.clone();
            let key = match &request.operation {
                TableOperation::Put(entries, options) => {
                    return self.check_put(request, entries, options).await;
                }
                TableOperation::Remove(key) => key.clone(),
            };
            if !self
                .store
                .contains(network, table.clone(), key.clone())
                .await?
            {
                return Err(AgentError::NoSuchEntry);
            }
            Ok(vec![CheckedWrite {
                stored: EntryWrite {
                    table,
                    key,
                    content: None,
                },
                ttl: None,
                is_renewal: false,
            }])
        })
    }

    /// Rejects entries and tables that Weft or a driver writes.
    async fn check_writable(&self, request: &QueuedWrite) -> Result<(), AgentError> {
        let QueuedWrite {
            network,
            table,
            operation,
            ..
        } = request;
        let mut is_of_driver = false;
        if let Some(networks) = &self.networks {
            let taken = networks
                .keys_of_driver(network.id(), operation.keys(table))
                .await?;
            is_of_driver = !taken.is_empty() || networks.is_driver_table(network.id(), table);
        }
        if is_of_driver || is_reserved(table) {
            return Err(AgentError::ReservedTable(table.to_string()));
        }
        Ok(())
    }

    async fn check_put(
        &self,
        request: &QueuedWrite,
        entries: &[(Key, Value)],
        options: &PutOptions,
    ) -> Result<Vec<CheckedWrite>, AgentError> {
        let QueuedWrite {
            network,
            table,
            operation,
            ..
        } = request;
        let endpoint = match &options.endpoint {
            Some(wanted) => Some(self.joined_endpoint(network, wanted).await?),
            None => None,
        };
        let entries = Vec::from_iter(entries.iter().cloned().map(|(key, value)| TableEntry {
            table: table.clone(),
            key,
            value,
        }));
        let written = self
            .prepare(network.id(), &entries, options.condition())
            .await?;
        let visible = match options.ttl {
            Some(_) => {
                self.agent
                    .handle
                    .get_all(network.id(), operation.keys(table))
                    .await?
            }
            None => vec![None; entries.len()],
        };
        let now = self.agent.clock.now().wall;
        let period = options
            .ttl
            .map(|ttl| now..UnixMillis(now.0 + ttl.as_millis() as u64));
        let lifetime = EntryLifetime { endpoint, period };
        let checked =
            entries
                .into_iter()
                .zip(visible)
                .map(|(TableEntry { table, key, value }, visible)| {
                    let place = (network.id(), table.clone(), key.clone());
                    let claimed = self.agent.temporary_entries.get(&place).claimed;
                    let renewed = visible.filter(|visible| {
                        visible.ours && visible.value == value && !options.is_claim
                    });
                    // Only a claim takes a key back, so other writes keep the time of one. Its successor may not have arrived yet.
                    let kept = claimed
                        .filter(|_| !options.is_claim)
                        .or(renewed.as_ref().map(|visible| visible.written));
                    let content = Some(StoredValue {
                        value,
                        written: kept.unwrap_or(written),
                        lifetime: lifetime.clone(),
                        is_claim: options.is_claim || claimed.is_some(),
                    });
                    CheckedWrite {
                        stored: EntryWrite {
                            table,
                            key,
                            content,
                        },
                        ttl: options.ttl,
                        is_renewal: renewed.is_some(),
                    }
                });
        Ok(checked.collect())
    }

    /// Returns the time for these entries. The error of a batch names its first refused key.
    async fn prepare(
        &self,
        network: NetworkId,
        entries: &[TableEntry],
        mode: Option<PutMode>,
    ) -> Result<Hlc, AgentError> {
        let prepared = self
            .agent
            .handle
            .prepare_put(network, entries.to_vec(), mode)
            .await;
        if prepared.is_err() && entries.len() > 1 {
            for entry in entries {
                if let Err(error) = self
                    .agent
                    .handle
                    .prepare_put(network, vec![entry.clone()], mode)
                    .await
                {
                    let error = Box::new(self.agent.name_owner(error.into()).await);
                    let text = format!(
                        "key {:?}: {error}; no entry was written",
                        String::from_utf8_lossy(entry.key.as_bytes())
                    );
                    return Err(AgentError::Named { text, error });
                }
            }
        }
        Ok(prepared?)
    }

    async fn joined_endpoint(
        &self,
        network: &WrittenNetwork,
        wanted: &str,
    ) -> Result<EndpointId, AgentError> {
        let (WrittenNetwork::Listed(network), Some(networks)) = (network, &self.networks) else {
            return Err(AgentError::Named {
                text:
                    "`_cluster` has no endpoints: its entries end with their node or with their TTL"
                        .to_owned(),
                error: Box::new(LimitError::Empty { what: "a network" }.into()),
            });
        };
        networks.joined_endpoint(network, wanted).await
    }

    async fn apply(
        &self,
        written: WrittenNetwork,
        writes: Vec<CheckedWrite>,
    ) -> Result<(), AgentError> {
        let network = written.id();
        let stored = Vec::from_iter(writes.iter().map(|write| write.stored.clone()));
        let record = match written {
            WrittenNetwork::Listed(record) => Some(record),
            WrittenNetwork::BuiltIn => None,
        };
        let undo = self.store.write(network, record, stored).await?;

        let temporary = &self.agent.temporary_entries;
        let publishing = temporary.publishing.read().await;
        let mut puts = Vec::new();
        let mut removed = BTreeSet::new();
        for write in &writes {
            let EntryWrite {
                table,
                key,
                content,
            } = write.stored.clone();
            let place = (network, table.clone(), key.clone());
            if write.is_renewal && !temporary.is_withdrawn(&place) {
                continue;
            }
            if let Some(StoredValue { value, written, .. }) = content {
                removed.remove(&place);
                puts.push((TableEntry { table, key, value }, written));
            } else {
                removed.insert(place);
            }
        }
        if !puts.is_empty()
            && let Err(error) = self.agent.handle.put_timed(network, puts, false).await
        {
            drop(publishing);
            self.store.write(network, None, undo).await?;
            return Err(error.into());
        }

        let now = boot_time();
        for CheckedWrite { stored, ttl, .. } in writes {
            let place = (network, stored.table, stored.key);
            let deadline = ttl.map(|ttl| now + ttl);
            let end = stored
                .content
                .map(|content| EntryEnd::of(&content, deadline));
            self.agent.removals.cancel(&place);
            temporary.set(place, end.unwrap_or_default());
        }
        self.agent
            .removals
            .remove_or_add(&self.agent.handle, Vec::from_iter(removed))
            .await;
        Ok(())
    }

    fn queues(&self) -> MutexGuard<'_, BTreeMap<NetworkId, VecDeque<QueuedWrite>>> {
        // A request that is lost in a panic gets an error.
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
