//! Anti-entropy, client side: root hashes are compared in datagrams, differences are fetched on streams.
//!
//! If the root hash of a peer differs, this node compares the buckets of the hash tree with it, then the parts of the
//! differing buckets if they contain many logs. Then it sends its progress in the remaining logs, and receives the
//! log entries that it lacks. So the cost depends on the difference, not on the size of the network.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::{
    super::{
        BODY_MAX,
        gossip::{Gossip, QueuedMessage},
        logs::{BucketSet, Log, LogStore, LogUpdateSource, Replica},
        message::{
            Fetch, LogSummary, ProgressQuery, SyncQuery, SyncRequest, SyncResponse, SyncResult,
        },
        write::CLUSTER_LOG,
    },
    AntiEntropy, LogId, RejectReason, SyncContext, SyncFailure, SyncState,
    pages::{PageResult, PartialLog, RequestedPage},
    server::next_log_id,
};
use crate::{
    model::{Instant, NetworkId, NodeId, Now},
    wire::codec,
};

/// Limit of logs in one request. Further ones follow in the next request.
const FETCH_LOGS: usize = 1024;
/// A network with at most this many logs is fetched without comparing buckets first.
const FEW_LOGS: usize = 64;
/// Number of logs in differing buckets above which the parts of these buckets are compared.
const MANY_LOGS: usize = 256;
/// The same for each of these buckets. Its sums are as long as the summaries of this many logs.
const MANY_LOGS_PER_BUCKET: usize = 32;
/// How long a part is requested from one member only.
const EXCLUSIVE_FOR: Duration = Duration::from_millis(500);
/// An overloaded node waits this long for a response before it asks a second member for the same network.
const SINGLE_FOR: Duration = Duration::from_secs(2);
/// After a sync it pauses for this many times the delay of its timers, because digests always differ while many nodes write.
const DELAYS_PER_PAUSE: u32 = 4;
/// Timeout of a request.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a member is asked again that did not answer.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Longest delay before a member is asked again whose stream does not answer.
pub const STREAM_RETRIED_AFTER: Duration = CALL_TIMEOUT.saturating_add(RETRY_AFTER);
/// Identifies a request on a stream, so that a late response is not matched with a later request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CallId {
    /// The node that is asked.
    pub to: NodeId,
    name: CallKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CallKind {
    Sync(u64),
    Foreign(Instant),
    Datagrams,
}

impl CallId {
    /// Creates an id for a request of another module, from its start time. Its result does not affect any sync.
    pub fn external(to: NodeId, made: Instant) -> Self {
        let name = CallKind::Foreign(made);
        Self { to, name }
    }

    /// Creates an id for a request that concerns datagrams to a node. Release 0.1.0 does not offer these requests.
    pub fn datagrams(to: NodeId) -> Self {
        let name = CallKind::Datagrams;
        Self { to, name }
    }

    /// Returns whether the request concerns datagrams.
    pub fn is_datagrams(self) -> bool {
        self.name == CallKind::Datagrams
    }

    /// Returns the start time of a request of another module.
    pub fn started_at(self) -> Option<Instant> {
        match self.name {
            CallKind::Sync(_) | CallKind::Datagrams => None,
            CallKind::Foreign(made) => Some(made),
        }
    }
}

/// A request to send on a stream. Pass the response to [`NetDb::handle_stream_reply`](super::super::NetDb::handle_stream_reply).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamCall {
    /// Identifies the request and its receiver.
    pub id: CallId,
    /// The encoded request.
    pub request: Vec<u8>,
}

/// The next step of a sync with one member, for one network.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SyncStep {
    Compare,
    CompareParts(BucketSet),
    Fetch(BucketSet, Option<LogId>),
}

#[derive(Debug)]
pub(crate) struct SyncCall {
    number: u64,
    pub(crate) network: NetworkId,
    pub(crate) step: SyncStep,
    /// The last log in a fetch request, if there were more.
    through: Option<LogId>,
    pub(super) started: Instant,
    pub(crate) until: Instant,
    /// Whether logs in the request have been dropped since. Then the response is based on outdated state.
    pub(crate) is_outdated: bool,
}

/// Scheduled and running syncs. Each member gets one request at a time.
#[derive(Default, Debug)]
pub(crate) struct SyncClient {
    pub(crate) scheduled: BTreeMap<(NodeId, NetworkId), SyncStep>,
    pub(crate) in_flight: BTreeMap<NodeId, SyncCall>,
    retry_at: BTreeMap<NodeId, Instant>,
    /// Number of consecutive pages without new data that promised more.
    pub(crate) empty_pages: BTreeMap<NodeId, u32>,
    /// The beginning of a log that continues on the next page.
    pub(crate) cut: BTreeMap<NodeId, PartialLog>,
    /// For each network, until when an overloaded node starts no further sync.
    paused: BTreeMap<NetworkId, Instant>,
    calls: VecDeque<StreamCall>,
    /// Number of requests so far, and of their bytes.
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

impl SyncClient {
    /// Removes and returns a running request, unless it was cancelled.
    fn end_call(&mut self, id: CallId) -> Option<SyncCall> {
        let in_flight = self.in_flight.get(&id.to);
        in_flight.filter(|call| id.name == CallKind::Sync(call.number))?;
        self.in_flight.remove(&id.to)
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.scheduled
            .retain(|(scheduled, _), _| *scheduled != node);
        self.in_flight.remove(&node);
        self.retry_at.remove(&node);
        self.empty_pages.remove(&node);
        self.cut.remove(&node);
    }

    pub(crate) fn forget_network(&mut self, network: NetworkId) {
        self.scheduled
            .retain(|(_, scheduled), _| *scheduled != network);
        self.paused.remove(&network);
        for call in self.in_flight.values_mut() {
            call.is_outdated |= call.network == network;
        }
    }

    /// Repeats the running requests, because logs were dropped that may return. The responses to the former requests
    /// are ignored.
    pub(crate) fn repeat_in_flight(&mut self) {
        for (&node, call) in self
            .in_flight
            .iter_mut()
            .filter(|(_, call)| !call.is_outdated)
        {
            call.is_outdated = true;
            let scheduled = self.scheduled.entry((node, call.network));
            scheduled.or_insert_with(|| call.step.clone());
        }
    }

    /// Returns the next request to send on a stream.
    pub(crate) fn poll_call(&mut self) -> Option<StreamCall> {
        self.calls.pop_front()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let calls = self.in_flight.values().map(|call| call.until);
        calls.chain(self.retry_at.values().copied()).min()
    }

    /// Returns the part of a step to request from a member now; `None` if other members are being asked for all of
    /// it.
    ///
    /// So a sync is distributed over several members that have the missing data, for example after a partition, and no
    /// data arrives twice. If no part is left, the states are compared again after the next response. If one response
    /// does not contain everything, the other members share the rest.
    fn exclude_in_flight(
        &self,
        now: Instant,
        with: NodeId,
        network: NetworkId,
        step: SyncStep,
    ) -> Option<SyncStep> {
        let SyncStep::Fetch(mut scope, from) = step else {
            return Some(step);
        };
        for asked in self.in_flight_parts(now, network) {
            scope.subtract(asked);
        }
        let mut waiting = self.scheduled.keys();
        if from.is_some() && waiting.any(|(other, of)| *other != with && *of == network) {
            scope.halve();
        }
        (!scope.is_empty()).then_some(SyncStep::Fetch(scope, from))
    }

    /// Returns whether a recent request for a network has no response yet.
    pub(super) fn is_asking(&self, now: Instant, network: NetworkId) -> bool {
        let is_recent = |call: &SyncCall| call.until + SINGLE_FOR > now + CALL_TIMEOUT;
        let mut calls = self.in_flight.values();
        calls.any(|call| call.network == network && is_recent(call))
    }

    /// Returns whether a request for a network that was sent before a time has no response yet.
    pub(super) fn has_call_before(&self, time: Instant, network: NetworkId) -> bool {
        let mut calls = self.in_flight.values();
        calls.any(|call| call.network == network && call.until < time + CALL_TIMEOUT)
    }

    /// Returns the parts of a network that were recently requested from members.
    fn in_flight_parts(
        &self,
        now: Instant,
        network: NetworkId,
    ) -> impl Iterator<Item = &BucketSet> {
        let calls = self.in_flight.values();
        let counts = calls.filter(move |call| {
            call.network == network
                && !call.is_outdated
                && call.until + EXCLUSIVE_FOR > now + CALL_TIMEOUT
        });
        counts.filter_map(|call| match &call.step {
            SyncStep::Fetch(scope, _) => Some(scope),
            SyncStep::Compare | SyncStep::CompareParts(_) => None,
        })
    }

    /// Builds the request for a step.
    fn build_query(
        &self,
        store: &mut LogStore,
        with: NodeId,
        network: NetworkId,
        step: &SyncStep,
    ) -> Option<SyncQuery> {
        let replica = store.replica_mut(network)?;
        Some(match step {
            SyncStep::Compare => SyncQuery::Buckets(replica.buckets().to_vec()),
            SyncStep::CompareParts(scope) => {
                let buckets = scope.buckets();
                SyncQuery::Parts(buckets.map(|at| (at, replica.parts(at))).collect())
            }
            SyncStep::Fetch(scope, from) => {
                let cut = self.cut.get(&with);
                let cut = cut.filter(|cut| Some(cut.log) == *from);
                let summary = |log: &Log| LogSummary {
                    log: log.id,
                    through: log.through,
                    floor: log.floor,
                    cut: cut
                        .filter(|cut| cut.log == log.id)
                        .map_or(0, |cut| cut.through),
                };
                let new = cut.filter(|cut| replica.log(&cut.log).is_none());
                let new = new.map(|cut| LogSummary {
                    log: cut.log,
                    through: 0,
                    floor: 0,
                    cut: cut.through,
                });
                let stored = replica.logs_in(scope, *from).map(summary);
                let mut logs = new.into_iter().chain(stored).peekable();
                let named: Vec<LogSummary> = logs.by_ref().take(FETCH_LOGS).collect();
                let last = named.last().map(|summary| summary.log);
                SyncQuery::Fetch(Fetch {
                    scope: scope.clone(),
                    from: *from,
                    through: last.filter(|_| logs.peek().is_some()),
                    logs: named,
                })
            }
        })
    }
}

impl AntiEntropy {
    /// Returns whether an overloaded node is busy with a sync of this network, or has just finished one. Another one would cost a TLS
    /// handshake and bring the same entries. Later digests show what is still missing.
    pub(super) fn is_sync_paused(&self, gossip: &Gossip, now: Instant, network: NetworkId) -> bool {
        let until = self.client.paused.get(&network);
        gossip.is_overloaded()
            && (self.client.is_asking(now, network) || until.is_some_and(|until| *until > now))
    }

    pub(crate) fn schedule_sync(&mut self, store: &LogStore, with: NodeId, network: NetworkId) {
        // A node that is not a member cannot be called, so the request would never finish.
        if !store.owners().is_alive(with) {
            return;
        }
        let scheduled = self.client.scheduled.entry((with, network));
        scheduled.or_insert(SyncStep::Compare);
    }

    /// Compares all shared networks with a member immediately instead of at its next digest.
    pub(crate) fn sync_with(&mut self, parts: &mut SyncContext<'_>, now: Instant, node: NodeId) {
        for network in parts.store.networks() {
            if parts.store.owners().is_attached(node, network) {
                self.schedule_sync(parts.store, node, network);
            }
        }
        self.start_sync(parts, now, node);
    }

    /// Fetches one log from a node, because a log entry does not fit into a datagram.
    pub(crate) fn fetch_log(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Instant,
        with: NodeId,
        log: LogId,
    ) {
        if !parts.store.owners().is_alive(with) {
            return;
        }
        let scheduled = self.client.scheduled.entry((with, log.network));
        scheduled.or_insert_with(|| SyncStep::Fetch(BucketSet::around(&log), None));
        self.start_sync(parts, now, with);
    }

    /// Cancels requests that timed out, and starts the next ones.
    pub(super) fn retry_syncs(&mut self, parts: &mut SyncContext<'_>, now: Instant) {
        let in_flight = self.client.in_flight.iter();
        let late = in_flight.filter(|(_, call)| call.until <= now);
        let id = |(&to, call): (&NodeId, &SyncCall)| CallId {
            to,
            name: CallKind::Sync(call.number),
        };
        let late: Vec<CallId> = late.map(id).collect();
        for call in late {
            self.handle_failed(parts, now, call);
        }
        self.client.retry_at.retain(|_, until| *until > now);
        self.start_syncs(parts, now);
    }

    /// Starts the next scheduled request for every member.
    fn start_syncs(&mut self, parts: &mut SyncContext<'_>, now: Instant) {
        let scheduled = self.client.scheduled.keys();
        let nodes: BTreeSet<NodeId> = scheduled.map(|(node, _)| *node).collect();
        for node in nodes {
            self.start_sync(parts, now, node);
        }
    }

    /// Starts the next scheduled request for a member, unless one is running or other members are being asked for the
    /// same parts.
    pub(crate) fn start_sync(&mut self, parts: &mut SyncContext<'_>, now: Instant, with: NodeId) {
        if self.client.in_flight.contains_key(&with) || self.client.retry_at.contains_key(&with) {
            return;
        }
        let range = (with, NetworkId(0))..=(with, NetworkId(u32::MAX));
        let scheduled = self.client.scheduled.range(range);
        let mut steps = scheduled.filter_map(|(&(_, network), step)| {
            let is_single = parts.gossip.is_overloaded() || self.burst.covers(network);
            if is_single && self.client.is_asking(now, network) {
                return None;
            }
            let step = current_step(parts.store, network, step);
            // In a lossy network or during the initial sync of a small one, a quick response matters more than duplicate data.
            let is_urgent = parts.gossip.is_lossy()
                || (self.initial.contains_key(&network) && !parts.store.ring(network).is_large());
            let step = match is_urgent {
                true => step,
                false => self.client.exclude_in_flight(now, with, network, step)?,
            };
            Some((network, step))
        });
        let Some((network, step)) = steps.next() else {
            return;
        };
        self.client.scheduled.remove(&(with, network));
        let Some(ask) = self.client.build_query(parts.store, with, network, &step) else {
            return;
        };
        let through = match &ask {
            SyncQuery::Fetch(fetch) => fetch.through,
            SyncQuery::Buckets(_) | SyncQuery::Parts(_) => None,
        };
        self.client.count += 1;
        let number = self.client.count;
        let call = SyncCall {
            number,
            network,
            step,
            through,
            started: now,
            until: now + CALL_TIMEOUT,
            is_outdated: false,
        };
        self.client.in_flight.insert(with, call);
        let request = codec::encode(&SyncRequest { network, ask });
        self.client.bytes += request.len() as u64;
        let id = CallId {
            to: with,
            name: CallKind::Sync(number),
        };
        self.client.calls.push_back(StreamCall { id, request });
    }

    /// Handles the response to a [`StreamCall`]. A response to a cancelled request is ignored.
    pub(crate) fn handle_reply(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Now,
        id: CallId,
        reply: &[u8],
    ) -> Result<(), RejectReason> {
        let Some(call) = self.client.end_call(id) else {
            return Ok(());
        };
        let from = id.to;
        self.lag.handle_response(from);
        self.postpone_hedge(parts, now.instant, call.network);
        if call.is_outdated {
            self.start_sync(parts, now.instant, from);
            return Ok(());
        }
        if parts.gossip.is_overloaded() {
            let until = now.instant + DELAYS_PER_PAUSE * parts.gossip.delay();
            self.client.paused.insert(call.network, until);
            if self.is_synced(call.network) {
                let scheduled = &mut self.client.scheduled;
                scheduled.retain(|(_, network), _| *network != call.network);
            }
        }
        let network = call.network;
        let started = call.started;
        let taken = codec::decode::<SyncResponse>(reply)
            .map_err(|_counted| RejectReason::Malformed)
            .and_then(|reply| self.apply_response(parts, now, from, call, reply));
        if let Err(refusal) = taken {
            parts.store.rejections.count(refusal);
            let failure = SyncFailure::Rejected(Some(refusal));
            self.lag.handle_failure(started, from, network, failure);
            self.client.retry_at.insert(from, now.instant + RETRY_AFTER);
        }
        self.start_sync(parts, now.instant, from);
        // The parts that this member was asked for may now be requested from others.
        self.start_syncs(parts, now.instant);
        taken
    }

    fn apply_response(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Now,
        from: NodeId,
        call: SyncCall,
        reply: SyncResponse,
    ) -> Result<(), RejectReason> {
        if reply.network != call.network {
            return Err(RejectReason::Malformed);
        }
        match (call.step, reply.answer) {
            (_, SyncResult::NotCarried) => Ok(()),
            (SyncStep::Compare | SyncStep::CompareParts(_), SyncResult::Differs(scope))
                if !scope.is_well_formed() =>
            {
                Err(RejectReason::Malformed)
            }
            (SyncStep::Compare | SyncStep::CompareParts(_), SyncResult::Differs(scope))
                if scope.is_empty() =>
            {
                self.lag.handle_confirmation(call.network);
                Ok(())
            }
            (SyncStep::Compare, SyncResult::Differs(scope)) => {
                let replica = parts.store.replica(call.network);
                let least = MANY_LOGS.max(MANY_LOGS_PER_BUCKET * scope.buckets().count());
                let many = replica
                    .is_some_and(|replica| replica.logs_in(&scope, None).nth(least).is_some());
                let next = if many {
                    SyncStep::CompareParts(scope)
                } else {
                    SyncStep::Fetch(scope, None)
                };
                self.schedule_step(from, call.network, next);
                Ok(())
            }
            (SyncStep::CompareParts(asked), SyncResult::Differs(scope))
                if !scope.is_within(&asked) =>
            {
                Err(RejectReason::Inconsistent)
            }
            (SyncStep::CompareParts(_), SyncResult::Differs(scope)) => {
                self.schedule_step(from, call.network, SyncStep::Fetch(scope, None));
                Ok(())
            }
            (SyncStep::Fetch(scope, start), SyncResult::Deltas(page)) => {
                self.record_peer_state(from, call.network, page.synced);
                let requested = RequestedPage {
                    deltas: &page,
                    network: call.network,
                    scope: &scope,
                    from: start,
                    through: call.through,
                };
                let taken = self.apply_page(parts, now, from, requested)?;
                self.client
                    .check_progress(from, taken.is_new_data || page.next.is_none())?;
                if !taken.is_complete {
                    // Rejected data may be accepted later. Until then this part is not complete.
                    let failure = SyncFailure::Rejected(None);
                    (self.lag).handle_failure(call.started, from, call.network, failure);
                    self.client.retry_at.insert(from, now.instant + RETRY_AFTER);
                    return Ok(());
                }
                // Skips the rest of a log that has expired here.
                let ends_in = page.logs.last().map(|delta| delta.log);
                let is_expired = ends_in == page.next && !self.client.cut.contains_key(&from);
                let next = page
                    .next
                    .map(|next| if is_expired { next_log_id(next) } else { next });
                match next.or(call.through.map(next_log_id)) {
                    Some(next) if start.is_some_and(|start| next < start) => {
                        Err(RejectReason::Malformed)
                    }
                    // An empty page that does not advance would be requested forever.
                    Some(next) if page.logs.is_empty() && start == Some(next) => {
                        Err(RejectReason::Malformed)
                    }
                    Some(next) => {
                        self.schedule_step(from, call.network, SyncStep::Fetch(scope, Some(next)));
                        Ok(())
                    }
                    None => {
                        self.lag.handle_confirmation(call.network);
                        self.mark_range_synced(now.instant, call.network, &scope, page.synced);
                        Ok(())
                    }
                }
            }
            (_, SyncResult::Differs(_) | SyncResult::Deltas(_)) => Err(RejectReason::Malformed),
        }
    }

    /// Applies a page of missing log entries. A joining node does not forward them. A synced node pushes small pages, and
    /// sends its neighbours a digest for large ones.
    fn apply_page(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Now,
        from: NodeId,
        page: RequestedPage<'_>,
    ) -> Result<PageResult, RejectReason> {
        let network = page.network;
        let passes_on = self.is_synced(network) && !self.burst.covers(network);
        let bytes = page.deltas.logs.iter().map(|delta| delta.entries.len());
        let is_little = bytes.sum::<usize>() <= BODY_MAX;
        let source = LogUpdateSource {
            from,
            is_forwarded: passes_on && (is_little || parts.gossip.is_lossy()),
        };
        let logs = |store: &LogStore| store.replica(network).map(Replica::log_count);
        let before = logs(parts.store);
        let taken = self.client.apply_page(parts, now, source, page)?;
        if logs(parts.store) > before {
            self.burst.extend();
        }
        if passes_on && !source.is_forwarded && taken.is_new_data {
            self.announce_change(parts, network, from);
        }
        Ok(taken)
    }

    pub(crate) fn schedule_step(&mut self, with: NodeId, network: NetworkId, step: SyncStep) {
        let is_nothing = matches!(&step, SyncStep::Fetch(scope, _) if scope.is_empty());
        if !is_nothing {
            self.client.scheduled.insert((with, network), step);
        }
    }

    /// Handles the failure of a [`StreamCall`].
    pub(crate) fn handle_failed(&mut self, parts: &mut SyncContext<'_>, now: Instant, id: CallId) {
        let Some(call) = self.client.end_call(id) else {
            return;
        };
        let to = id.to;
        self.client.retry_at.insert(to, now + RETRY_AFTER);
        let SyncCall { network, step, .. } = call;
        if call.is_outdated {
            return;
        }
        (self.lag).handle_failure(call.started, to, network, SyncFailure::Unanswered);
        announce_own_logs(parts, to, network);
        self.client.scheduled.entry((to, network)).or_insert(step);
        // All networks that were scheduled with this member are affected.
        let range = (to, NetworkId(0))..=(to, NetworkId(u32::MAX));
        let scheduled = self.client.scheduled.range(range);
        let joining = scheduled.filter(|((_, network), _)| self.initial.contains_key(network));
        let joining: Vec<(NetworkId, SyncStep)> = joining
            .map(|((_, network), step)| (*network, step.clone()))
            .collect();
        for (network, step) in joining {
            self.set_state(network, SyncState::Degraded);
            // Requests its share from another member too.
            let ring = parts.store.ring(network);
            if let Some(other) = parts.gossip.pick_other(ring, Some(to)) {
                self.client
                    .scheduled
                    .entry((other, network))
                    .or_insert(step);
                self.start_sync(parts, now, other);
            }
        }
    }
}

/// Sends a member that cannot be called how far the logs reach that this node writes. If it lacks entries, it pulls or reports them.
fn announce_own_logs(parts: &mut SyncContext<'_>, to: NodeId, network: NetworkId) {
    let of_cluster = (network == NetworkId::CLUSTER).then_some(CLUSTER_LOG);
    for log in parts.store.our_log(network).into_iter().chain(of_cluster) {
        if let Some(signed) = parts.store.signed_head(&log) {
            let seq = signed.head.through;
            let query = QueuedMessage::ProgressQuery(ProgressQuery { log, seq });
            parts.gossip.queues().send_control(to, query);
        }
    }
}

/// Returns the step to run for a scheduled one: a small network is fetched without comparing.
fn current_step(store: &LogStore, network: NetworkId, step: &SyncStep) -> SyncStep {
    let replica = store.replica(network);
    let is_small = replica.is_some_and(|replica| replica.logs().nth(FEW_LOGS).is_none());
    match step {
        SyncStep::Compare if is_small => SyncStep::Fetch(BucketSet::whole(), None),
        step @ (SyncStep::Compare | SyncStep::CompareParts(_) | SyncStep::Fetch(..)) => {
            step.clone()
        }
    }
}
