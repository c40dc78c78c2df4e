//! The part of each node in a benchmark: it writes its share of the changes, and records when those of all nodes arrive.

use std::{collections::BTreeMap, time::Duration};

use bincode::{Decode, Encode};
use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use weft_cluster::{
    ControllerError, EndpointRequest, Setup,
    calls::bench::{BENCH_NETWORK, BenchJob, BenchKind, coordinator_of},
};
use weft_core::{
    model::{EndpointId, Key, LimitError, Name, NetworkId, NodeId, TableEntry, TableName, Value},
    netdb::SyncState,
    tables::{ENDPOINTS, OVERLAY_PEERS, TableKey},
    watch::WatchFilter,
    wire::codec,
};
use weft_dns::{NameChange, NameFollower};
use weft_transport::{Stopped, WatcherEvent};

use super::{BenchError, BenchReply, Benchmarks, check_bench_plan, micros};

/// The table with the measured entries. Their keys are numbers.
const ENTRIES_TABLE: &str = "bench";
/// The table with one entry, the list of writers. Its arrival starts the run on a node.
const START_TABLE: &str = "start";
/// Pause before each phase, in which the earlier changes take effect.
pub(super) const PAUSE: Duration = Duration::from_millis(250);
/// How long a request for an incomplete recording waits.
const COLLECT_WAIT: Duration = Duration::from_secs(1);

/// What a node has recorded. Times are microseconds of its monotonic clock.
#[derive(Clone, Default, Debug, Encode, Decode)]
pub(crate) struct Recording {
    /// The changes of this node, numbered over all phases, and when it began them.
    pub(super) writes: Vec<(u32, u64)>,
    /// For each series and each change, when it arrived.
    pub(super) arrivals: Vec<Option<u64>>,
    /// The counters at the start of the run, and when the recording became complete or was requested.
    pub(super) usage: [DaemonUsage; 2],
    /// Whether all changes have arrived.
    pub(super) is_complete: bool,
    /// Whether this node still has changes to write.
    pub(super) is_writing: bool,
    /// The time since its last change, zero while it writes; `None` if it has made none.
    pub(super) idle_us: Option<u64>,
    /// Why this node has not written all its changes.
    pub(super) error: Option<String>,
}

/// Counters of the whole daemon.
#[derive(Clone, Copy, Default, Debug, Encode, Decode)]
pub(super) struct DaemonUsage {
    pub(super) sent_bytes: u64,
    pub(super) processor_us: u64,
}

/// The recording of one run. Its task ends when it is dropped.
pub(super) struct Recorder {
    pub(super) network: NetworkId,
    recording: watch::Receiver<Recording>,
    _task: JoinSet<()>,
}

/// An effect of a change on a node, in the order of the series of one phase.
#[derive(Clone, Copy)]
enum Effect {
    Entry,
    Route,
    Name,
}

/// The state of a recorder's task.
struct RecorderTask {
    bench: Benchmarks,
    job: BenchJob,
    /// The number of each endpoint.
    numbers: BTreeMap<EndpointId, usize>,
    recording: watch::Sender<Recording>,
    /// The number of arrivals that are not recorded.
    missing: watch::Sender<usize>,
    /// Empty until the start.
    writers: watch::Sender<Vec<NodeId>>,
}

/// Returns the entry that starts a run.
pub(super) fn start_entry(writers: &[NodeId]) -> Result<TableEntry, LimitError> {
    entry(START_TABLE, "writers", codec::encode(&writers))
}

fn entry(table: &str, key: &str, value: Vec<u8>) -> Result<TableEntry, LimitError> {
    Ok(TableEntry {
        table: TableName::new(table)?,
        key: Key::new(key.as_bytes())?,
        value: Value::new(value)?,
    })
}

impl Benchmarks {
    /// Starts to record, if this node is ready for it.
    pub(super) async fn start_recorder(
        &self,
        job: BenchJob,
        attached: u32,
    ) -> Result<BenchReply, BenchError> {
        check_bench_plan(&job.plan, 1)?;
        let network = job.network;
        let mut recorder = self.recorder.lock().await;
        if recorder.as_ref().is_some_and(|it| it.network == network) {
            return Ok(BenchReply::Started);
        }
        if let Some(reason) = self.unready_reason(network, attached).await? {
            return Ok(BenchReply::NotYet(reason));
        }
        if job.plan.kind == BenchKind::Endpoints {
            // A node installs routes only in networks in which it has an endpoint.
            let name = format!("node-{}", self.context.node());
            self.create_endpoint(network, &name, None).await?;
            self.endpoints.join(BENCH_NETWORK, &name).await?;
        }
        if job.plan.kind == BenchKind::Convergence {
            let table = TableName::new(ENTRIES_TABLE).map_err(ControllerError::from)?;
            let recorded = self.handle.record_deliveries(network, table).await;
            recorded.map_err(ControllerError::from)?;
        }
        let (sender, recording) = watch::channel(Recording {
            arrivals: vec![None; job.plan.arrivals()],
            usage: [self.usage().await?; 2],
            ..Recording::default()
        });
        let numbered = job.endpoints.iter().copied();
        let task = RecorderTask {
            bench: Self {
                // The task must not keep itself alive.
                recorder: Default::default(),
                ..self.clone()
            },
            numbers: numbered.zip(0..job.plan.count as usize).collect(),
            recording: sender,
            missing: watch::Sender::new(job.plan.arrivals()),
            writers: watch::Sender::default(),
            job,
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(Box::pin(task.run()));
        *recorder = Some(Recorder {
            network,
            recording,
            _task: tasks,
        });
        Ok(BenchReply::Started)
    }

    /// Returns why the first changes would be slower than usual, or `None`.
    async fn unready_reason(
        &self,
        network: NetworkId,
        attached: u32,
    ) -> Result<Option<String>, ControllerError> {
        let record = self.context.network_by_id(network).await.ok();
        let sync = self.handle.synced().borrow().get(&network).copied();
        let setup = if self.is_in_leaderless(network) {
            Setup::Ready
        } else if record.as_ref().and_then(coordinator_of).is_some() {
            self.context.setup(network)
        } else {
            return Ok(Some("it does not know the network".to_owned()));
        };
        let reason = match setup {
            Setup::Pending { reason: Some(why) } => return Ok(Some(why)),
            Setup::Pending { reason: None } | Setup::Removing => "it has not set up the network",
            Setup::Ready if sync.is_none_or(|sync| sync == SyncState::Syncing) => {
                "it has not synced the network"
            }
            Setup::Ready if self.handle.attached(network).await?.len() < attached as usize => {
                "other nodes are not attached to the network"
            }
            Setup::Ready => return Ok(None),
        };
        Ok(Some(reason.to_owned()))
    }

    /// Creates an endpoint, unless an earlier attempt has done that.
    async fn create_endpoint(
        &self,
        network: NetworkId,
        name: &str,
        id: Option<EndpointId>,
    ) -> Result<(), ControllerError> {
        // The network of a later run has the same name.
        let network = self.context.network_by_id(network).await?.name;
        let request = EndpointRequest {
            name: Name::new(name)?,
            aliases: Vec::new(),
            addresses: Vec::new(),
            mac: None,
            id,
        };
        match self.endpoints.create_with(network.as_str(), request).await {
            Ok(_) | Err(ControllerError::EndpointExists { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn recording(
        &self,
        network: NetworkId,
    ) -> Result<watch::Receiver<Recording>, BenchError> {
        match &*self.recorder.lock().await {
            Some(recorder) if recorder.network == network => Ok(recorder.recording.clone()),
            Some(_) | None => Err(BenchError::Unavailable(
                "it has no recording: it was restarted, or the network was removed".to_owned(),
            )),
        }
    }

    /// Returns the recording of this node, when it is complete or after a moment.
    pub(super) async fn collect_own(&self, network: NetworkId) -> Result<Recording, BenchError> {
        let mut recording = self.recording(network).await?;
        let completed = recording.wait_for(|recording| recording.is_complete);
        let _is_late = timeout(COLLECT_WAIT, completed).await.is_err();
        let mut recording = recording.borrow().clone();
        if !recording.is_complete {
            recording.usage[1] = self.usage().await?;
        }
        let idle = |(_, at): &(u32, u64)| micros(&self.context).saturating_sub(*at);
        recording.idle_us = match recording.is_writing {
            true => Some(0),
            false => recording.writes.last().map(idle),
        };
        Ok(recording)
    }

    /// As [`Self::collect_own`], with the mechanism by which each entry has arrived.
    pub(super) async fn collect_with_deliveries(
        &self,
        network: NetworkId,
    ) -> Result<BenchReply, BenchError> {
        let recording = self.collect_own(network).await?;
        let recorded = self
            .handle
            .deliveries()
            .await
            .map_err(ControllerError::from)?;
        let delivery = |number: usize| {
            let key = Key::new(number.to_string().into_bytes()).ok()?;
            recorded.as_ref()?.get(&key).copied()
        };
        let deliveries = (0..recording.arrivals.len()).map(delivery).collect();
        Ok(BenchReply::RecordedWithDeliveries(recording, deliveries))
    }

    async fn usage(&self) -> Result<DaemonUsage, ControllerError> {
        let datagrams = self.handle.status().await?.stats.datagram_bytes_sent;
        let used = getrusage(UsageWho::RUSAGE_SELF).ok();
        let used = used.map(|used| (used.user_time() + used.system_time()).num_microseconds());
        Ok(DaemonUsage {
            sent_bytes: datagrams + self.dialer.tls().stats().bytes_sent,
            processor_us: used.unwrap_or_default().unsigned_abs(),
        })
    }
}

impl RecorderTask {
    async fn run(self) {
        let written = async {
            if let Err(error) = self.take_part().await {
                let error = Some(error.to_string());
                self.recording.send_modify(|it| it.error = error);
            }
        };
        // The followers end with the node.
        let _ = tokio::join!(self.follow_entries(), self.follow_names(), written);
    }

    /// Waits for the start, writes the changes of this node, and waits for those of the others.
    async fn take_part(&self) -> Result<(), ControllerError> {
        let (mut writers, mut missing) = (self.writers.subscribe(), self.missing.subscribe());
        let started = writers.wait_for(|writers| !writers.is_empty()).await;
        let writers = started.map_err(|_closed| Stopped)?.clone();
        let usage = self.bench.usage().await?;
        self.recording.send_modify(|it| it.usage = [usage; 2]);
        let own = self.bench.context.node();
        if let Some(turn) = writers.iter().position(|writer| *writer == own) {
            self.update(|recording| recording.is_writing = true);
            let written = self.write_share(turn, writers.len()).await;
            self.update(|recording| recording.is_writing = false);
            written?;
        }
        let completed = missing.wait_for(|missing| *missing == 0).await.map(drop);
        completed.map_err(|_closed| Stopped)?;
        let usage = self.bench.usage().await?;
        self.recording
            .send_modify(|it| (it.usage[1], it.is_complete) = (usage, true));
        Ok(())
    }

    /// Writes every `writers`th change, beginning with `turn`.
    async fn write_share(&self, turn: usize, writers: usize) -> Result<(), ControllerError> {
        let BenchJob { network, plan, .. } = self.job;
        let Benchmarks {
            handle, endpoints, ..
        } = &self.bench;
        let mut began = Instant::now();
        for phase in 0..plan.phases() {
            if phase > 0 {
                // Otherwise a slow node would never see the endpoint.
                handle.applied(network, plan.timeout()).await?;
                began = Instant::now().max(began + plan.due(plan.count));
            }
            began += PAUSE;
            for number in (0..plan.count).skip(turn).step_by(writers) {
                let name = format!("e{number}");
                let id = self.job.endpoints.get(number as usize).copied();
                if plan.kind == BenchKind::Endpoints && phase == 0 {
                    self.bench.create_endpoint(network, &name, id).await?;
                }
                sleep_until(began + plan.due(number)).await;
                let write = (phase * plan.count + number, micros(&self.bench.context));
                self.update(|recording| recording.writes.push(write));
                let written = match (plan.kind, phase) {
                    (BenchKind::Convergence, _) => {
                        let value = vec![b'x'; plan.size as usize];
                        let entry = entry(ENTRIES_TABLE, &number.to_string(), value)?;
                        handle.put_entry(network, entry).await.map_err(Into::into)
                    }
                    (BenchKind::Endpoints, 0) => {
                        endpoints.join(BENCH_NETWORK, &name).await.map(drop)
                    }
                    (BenchKind::Endpoints, _) => {
                        endpoints.leave(BENCH_NETWORK, &name).await.map(drop)
                    }
                };
                written
                    .inspect_err(|_| self.update(|it| it.writes.truncate(it.writes.len() - 1)))?;
            }
        }
        Ok(())
    }

    /// Records entries, and routes: a route exists when the driver has applied the revision of its entry.
    async fn follow_entries(&self) -> Result<(), Stopped> {
        let network = self.job.network;
        let filter = WatchFilter {
            network: Some(network),
            ..WatchFilter::default()
        };
        let mut watcher = self.bench.handle.watch(filter, None);
        let mut installed = self.bench.attachments.feed_positions();
        // The changes that wait for the driver: revision, endpoint, and whether it exists.
        let mut routes: Vec<(u64, EndpointId, bool)> = Vec::new();
        loop {
            let event = tokio::select! {
                event = watcher.next() => Some(event?),
                Ok(()) = installed.changed(), if !routes.is_empty() => None,
            };
            let mut handle = |table: &TableName, key: &Key, value: Option<&Value>, revision| {
                let route = self.handle_entry(table, key, value);
                routes.extend(route.map(|endpoint| (revision, endpoint, value.is_some())));
            };
            match event {
                Some(WatcherEvent::Snapshot { entries, revision }) => {
                    for entry in entries {
                        handle(&entry.table, &entry.key, Some(&entry.value), revision);
                    }
                }
                Some(WatcherEvent::Change(revised)) => {
                    let (change, revision) = (revised.change, revised.revision);
                    handle(&change.table, &change.key, change.value.as_ref(), revision);
                }
                Some(WatcherEvent::State { .. } | WatcherEvent::Lagged) | None => {}
            }
            let applied = installed.borrow_and_update().get(&network).copied();
            for (_, endpoint, exists) in routes.extract_if(.., |route| Some(route.0) <= applied) {
                self.record_endpoint(Effect::Route, endpoint, exists);
            }
        }
    }

    /// Handles a changed entry. Returns the endpoint if the entry is its route.
    fn handle_entry(
        &self,
        table: &TableName,
        key: &Key,
        value: Option<&Value>,
    ) -> Option<EndpointId> {
        let endpoint = || EndpointId::from_bytes(key.as_bytes());
        if table.as_str() == START_TABLE {
            let writers = codec::decode(value?.as_bytes()).ok()?;
            self.writers.send_replace(writers);
        } else if table.as_str() == ENTRIES_TABLE && value.is_some() {
            self.record(str::from_utf8(key.as_bytes()).ok()?.parse().ok()?, true);
        } else if ENDPOINTS.is(table) {
            self.record_endpoint(Effect::Entry, endpoint()?, value.is_some());
        } else if OVERLAY_PEERS.is(table) {
            return endpoint();
        }
        None
    }

    /// Records names, with the follower that also updates the DNS servers of this node.
    async fn follow_names(&self) -> Result<(), Stopped> {
        if self.job.plan.kind != BenchKind::Endpoints {
            return Ok(());
        }
        let routes = self.bench.attachments.feed_positions();
        let mut names = NameFollower::new(&self.bench.handle, routes);
        let handle = |change: NameChange| {
            if let NameChange::SetEndpoints(records) | NameChange::PutEndpoints(records) = &change {
                for (_, record) in records {
                    self.record_endpoint(Effect::Name, record.id, true);
                }
            } else if let NameChange::RemoveEndpoint(id) = change {
                self.record_endpoint(Effect::Name, id, false);
            }
        };
        names.snapshot().await?.for_each(handle);
        loop {
            handle(names.next().await?);
        }
    }

    fn record_endpoint(&self, effect: Effect, endpoint: EndpointId, exists: bool) {
        let Some(number) = self.numbers.get(&endpoint) else {
            return;
        };
        let join = effect as usize * self.job.plan.count as usize + number;
        if exists {
            self.record(join, true);
        }
        // An endpoint that returns was only hidden while its node was considered down.
        self.record(join + self.job.plan.arrivals() / 2, !exists);
    }

    /// Records the first time of an arrival, or discards it.
    fn record(&self, arrival: usize, has_arrived: bool) {
        let now = micros(&self.bench.context);
        let mut is_changed = false;
        self.update(|recording| {
            if let Some(time) = recording.arrivals.get_mut(arrival)
                && time.is_some() != has_arrived
            {
                (*time, is_changed) = (has_arrived.then_some(now), true);
            }
        });
        self.missing.send_if_modified(|missing| {
            match (is_changed, has_arrived) {
                (true, true) => *missing -= 1,
                (true, false) => *missing += 1,
                (false, _) => {}
            }
            *missing == 0
        });
    }

    /// Changes the recording without waking a reader.
    fn update(&self, change: impl FnOnce(&mut Recording)) {
        self.recording.send_if_modified(|recording| {
            change(recording);
            false
        });
    }
}
