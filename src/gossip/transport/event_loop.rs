//! The event loop: one task owns the node. It reads the UDP socket, the commands and the clock, and sends the node's
//! output.
//!
//! Each turn reads the socket first, then handles the deadlines, then a limited amount of other work. So the answer to a probe waits
//! for at most one turn, and no member is suspected while its answer is in the socket.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use super::{
    clock::Clock,
    conditions::WaitingConditions,
    handle::{self, Handle, LoopCommand, SyncStates},
    path_sockets::{PathDatagram, PathSockets},
    sockets::{DatagramSocket, tunnel_address},
    stale::StaleWork,
    streams::{Dialer, Service, StreamError},
    tasks::scheduled,
    waiting_reads::{ReadSource, WaitingRead, WaitingReads},
};
use crate::core::{
    membership::MembershipEvent,
    model::{Instant, NodeId, Vtep, inserted},
    netdb::{BarrierId, BarrierResult, CallId},
    node::{Node, NodeConfig, NodeEvent},
    paths::wireguard_node,
    paths::{CALL_WITHIN, PROBE_PREFIX, PathCall, PathCallResult, PathHistory, PathPlan},
    watch::EntryScope,
};

/// Capacity of the command queue. When it is full, callers wait.
const COMMANDS_MAX: usize = 1024;
/// Maximum number of commands in one turn. Their changes share datagrams.
const BATCH: usize = 128;
/// Maximum number of datagrams in one turn. They are only decrypted, and their membership records handled.
const DATAGRAMS_MAX: usize = 1024;
/// Maximum number of records of the network DB in one turn. Each may need the verification of a signature.
const RECORDS_MAX: usize = 32;
/// Maximum time that datagrams wait for announced writes. Each receiver then verifies one signature for all of them.
const DEFER_MAX: Duration = Duration::from_millis(10);
/// Limit of the time for which an overloaded node lets datagrams collect. Waking up costs it more than a datagram, and so does waking
/// each reader of the changes. The limit is well below the timeout of a probe.
const READ_PAUSE_MAX: Duration = Duration::from_millis(40);
/// Maximum number of concurrent stream requests. Further ones stay in the node's queue.
const CALLS_MAX: usize = 32;
/// The same for the calls that check paths. Most of them wait for an address that does not answer.
const PATH_CALLS_MAX: usize = 256;
/// Timeout of a stream request.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of the receive buffer: one byte more than the longest valid datagram, to detect longer ones.
const READ_MAX: usize = crate::core::wire::FOUNDED_DATAGRAM_MAX + 1;

/// A completed stream request.
type Called = (CallId, Result<Bytes, StreamError>);

/// The loop's state.
pub(super) struct EventLoop {
    node: Node,
    clock: Clock,
    socket: Box<dyn DatagramSocket>,
    dialer: Dialer,
    commands: mpsc::Receiver<LoopCommand>,
    calls: JoinSet<Called>,
    flush_paths: Option<fn(&mut Self)>,
    path_sockets: PathSockets,
    path_calls: JoinSet<(NodeId, SocketAddr, PathCallResult)>,
    plan: watch::Sender<Arc<PathPlan>>,
    plan_version: u64,
    path_history: watch::Sender<PathHistory>,
    observed: watch::Sender<BTreeSet<SocketAddr>>,
    /// Number of datagrams that members have sent to this node's current address.
    received: Arc<AtomicU64>,
    revision: watch::Sender<u64>,
    members: watch::Sender<u64>,
    /// Number of member state transitions.
    transitions: watch::Sender<u64>,
    synced: watch::Sender<SyncStates>,
    stale: watch::Sender<StaleWork>,
    unknown_keys: watch::Sender<u64>,
    duplicates: watch::Sender<Option<SocketAddr>>,
    reads: WaitingReads,
    conditions: WaitingConditions,
    /// Reads that had no answer when they were sent. They do not wake the loop.
    new_reads: mpsc::Receiver<WaitingRead>,
    /// No datagram is sent before this time, because more writes follow.
    deferred_until: Option<Instant>,
    /// The callers that wait for each barrier. The network database limits their number.
    barriers: BTreeMap<BarrierId, oneshot::Sender<BarrierResult>>,
}

impl EventLoop {
    /// Creates the loop and a handle to it.
    pub(super) fn new(
        config: NodeConfig,
        socket: Box<dyn DatagramSocket>,
        dialer: Dialer,
        clock: Clock,
    ) -> (Self, Handle) {
        let (sender, commands) = mpsc::channel(COMMANDS_MAX);
        let (members, members_seen) = watch::channel(0);
        let listening = socket.local_addr().ok();
        let in_tunnels = listening.and_then(|listening| tunnel_address(config.node, listening));
        let (path_history, path_history_seen) = watch::channel(PathHistory::default());
        let (observed, observed_seen) = watch::channel(BTreeSet::new());
        let (plan, plan_seen) = watch::channel(Arc::default());
        let mut node = Node::new(config, clock.now());
        if let Some(guard) = dialer.tls().allocator_guard() {
            node.use_shared_secret(guard.founding());
        }
        let (revision, revision_seen) = watch::channel(node.history().revision());
        let (transitions, transitions_seen) =
            watch::channel(node.membership().history().revision());
        let (synced, synced_seen) = watch::channel(inserted(node.netdb().networks()));
        let (stale, stale_seen) = watch::channel(StaleWork::default());
        let (unknown_keys, unknown_keys_seen) = watch::channel(0);
        let (duplicates, duplicates_seen) = watch::channel(None);
        let (reads, new_reads) = mpsc::channel(COMMANDS_MAX);
        let received = Arc::<AtomicU64>::default();
        let event_loop = Self {
            duplicates,
            unknown_keys,
            reads: WaitingReads::default(),
            conditions: WaitingConditions::default(),
            new_reads,
            deferred_until: None,
            node,
            clock,
            socket,
            dialer,
            commands,
            calls: JoinSet::new(),
            flush_paths: None,
            path_sockets: PathSockets::new(in_tunnels),
            path_calls: JoinSet::new(),
            plan,
            plan_version: 0,
            path_history,
            observed,
            received: received.clone(),
            revision,
            members,
            transitions,
            synced,
            stale,
            barriers: BTreeMap::new(),
        };
        (
            event_loop,
            Handle {
                commands: sender,
                reads,
                unknown_keys: unknown_keys_seen,
                duplicates: duplicates_seen,
                received,
                revision: revision_seen,
                members: members_seen,
                transitions: transitions_seen,
                synced: synced_seen,
                stale: stale_seen,
                plan: plan_seen,
                path_history: path_history_seen,
                observed: observed_seen,
                scope: EntryScope::Visible,
            },
        )
    }

    /// Runs until `stop` is cancelled.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let (mut buffer, mut paused_until) = (vec![0; READ_MAX], None);
        let mut received_at = tokio::time::Instant::now();
        loop {
            self.flush().await;
            let checked_until = self.conditions.check(&self.node, &self.clock);
            let is_behind = self.node.backlog() > 0 || !self.commands.is_empty();
            if is_behind {
                // Only then does the runtime notice that the socket is readable.
                tokio::task::yield_now().await;
            }
            let deadlines = self
                .node
                .poll_timeout()
                .into_iter()
                .chain(self.deferred_until)
                .chain(checked_until);
            let deadline = deadlines.min().map(|at| self.clock.to_tokio(at));
            let sleep = async {
                match deadline.into_iter().chain(paused_until).min() {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let mut command = None;
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(called) = self.calls.join_next(), if !self.calls.is_empty() => {
                    if let Ok((node, answer)) = called {
                        self.answered(node, answer);
                    }
                }
                Some(called) = self.path_calls.join_next(), if !self.path_calls.is_empty() => {
                    if let Ok((node, address, result)) = called {
                        self.node.handle_path_call_result(self.clock.now(), node, address, result);
                    }
                }
                Some(first) = self.commands.recv() => command = Some(first),
                Some(datagram) = self.path_sockets.next() => self.receive_on_path(&datagram),
                () = std::future::ready(()), if is_behind => {}
                () = poll_fn(|context| self.socket.poll_readable(context)), if paused_until.is_none() => {}
                () = sleep => {}
            }
            let now = tokio::time::Instant::now();
            let is_due = deadline.is_some_and(|at| at <= now);
            if is_due || paused_until.is_none_or(|until| until <= now) {
                let pause = self.node.netdb().overload_delay().min(READ_PAUSE_MAX);
                let count = self.read(&mut buffer);
                // Single datagrams are not delayed.
                let is_busy = count > 1 || (count == 1 && now < received_at + pause);
                let is_paused = is_busy && count < DATAGRAMS_MAX && !pause.is_zero();
                paused_until = is_paused.then(|| now + pause);
                if count > 0 {
                    received_at = now;
                }
            }
            if is_due {
                self.node.handle_timeout(self.clock.now());
                self.dialer.tls().time().set(&self.node.compare_clocks());
            }
            if self.node.backlog() > RECORDS_MAX {
                self.flush().await;
            }
            self.node.handle_backlog(self.clock.now(), RECORDS_MAX);
            if let Some(command) = command.or_else(|| self.commands.try_recv().ok()) {
                self.handle_commands(command);
            }
        }
    }

    fn handle_commands(&mut self, command: LoopCommand) {
        self.handle_command(command);
        for _ in 1..BATCH {
            let Ok(command) = self.commands.try_recv() else {
                break;
            };
            self.handle_command(command);
        }
    }

    fn handle_command(&mut self, command: LoopCommand) {
        let now = self.clock.now();
        match command {
            LoopCommand::Do(f) => f(&mut self.node, now),
            LoopCommand::Write(f) => {
                f(&mut self.node, now);
                self.deferred_until = None;
            }
            LoopCommand::WriteDeferred(f) => {
                f(&mut self.node, now);
                self.deferred_until.get_or_insert(now.instant + DEFER_MAX);
            }
            LoopCommand::UpdateAttachments(f) => {
                f(&mut self.node, now);
                self.show_synced();
            }
            LoopCommand::ServePaths(flush) => self.flush_paths = Some(flush),
            LoopCommand::Read(read) => self.with_reads(|reads, source| reads.add(source, read)),
            LoopCommand::Until(condition) => self.conditions.add(condition),
            LoopCommand::Await {
                version,
                limit,
                reply,
            } => {
                // Abandoned barriers must not use up the limit.
                for (id, _) in self.barriers.extract_if(.., |_, reply| reply.is_closed()) {
                    self.node.cancel_barrier(id);
                }
                let id = self.node.applied(now, version, now.instant + limit);
                self.barriers.insert(id, reply);
            }
        }
    }

    fn with_reads(&mut self, f: impl FnOnce(&mut WaitingReads, &ReadSource<'_>)) {
        let source = ReadSource {
            history: self.node.history(),
            states: &self.synced.borrow(),
        };
        f(&mut self.reads, &source);
    }

    fn show_synced(&mut self) {
        let states: SyncStates = inserted(self.node.netdb().networks());
        self.synced.send_if_modified(|shown| {
            let differs = *shown != states;
            *shown = states;
            differs
        });
        self.with_reads(WaitingReads::check_all);
    }

    /// Reads the waiting datagrams, and returns their number.
    fn read(&mut self, buffer: &mut [u8]) -> usize {
        while let Some(datagram) = self.path_sockets.try_next() {
            self.receive_on_path(&datagram);
        }
        for count in 0..DATAGRAMS_MAX {
            match self.socket.try_receive(buffer) {
                Ok((length, from)) => {
                    let is_authentic = self.receive(from, &buffer[..length]);
                    if is_authentic && !is_in_tunnel(from) {
                        self.socket.confirm_sender();
                        if let Some(link) = self.dialer.private_link() {
                            link.record_answer(from.ip());
                        }
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return count,
                // An earlier datagram reached a closed port, and the kernel reports that here. The failure detector
                // notices the failed node without it.
                Err(error) => tracing::trace!(%error, "socket error"),
            }
        }
        DATAGRAMS_MAX
    }

    /// Returns whether the datagram is from a member.
    fn receive(&mut self, from: SocketAddr, datagram: &[u8]) -> bool {
        // Responses must not wait.
        self.deferred_until = None;
        let before = self.accepted();
        let taken = (self.node).receive_datagram_from(self.clock.now(), from, datagram);
        if let Err(error) = &taken {
            tracing::trace!(%from, %error, "datagram dropped");
            if let Some((id, guard)) = self
                .node
                .foreign_allocator()
                .zip(self.dialer.tls().allocator_guard())
            {
                guard.record(id, from);
            }
        }
        if self.accepted() != before && !is_in_tunnel(from) {
            self.received.fetch_add(1, Ordering::Relaxed);
        }
        // The node ignores a probe to this socket without decrypting it.
        taken.is_ok() && datagram.first() != Some(&PROBE_PREFIX)
    }

    fn receive_on_path(&mut self, datagram: &PathDatagram) {
        let PathDatagram {
            port,
            source,
            bytes,
        } = datagram;
        if port.is_none() {
            self.receive(*source, bytes);
            return;
        }
        let taken = (self.node).receive_path_datagram(self.clock.now(), *port, *source, bytes);
        if let Err(error) = taken {
            tracing::trace!(%source, %error, "datagram dropped");
        }
    }

    /// Publishes a changed plan, and sends the datagrams and the calls of the paths.
    pub(super) fn flush_paths(&mut self) {
        while self.plan_version != self.node.paths().version() {
            self.plan_version = self.node.paths().version();
            let plan = self.node.paths().plan();
            for port in self
                .path_sockets
                .update(&plan.ports, !plan.tunnels.is_empty())
            {
                self.node.handle_port_in_use(self.clock.now(), port);
            }
            if **self.plan.borrow() != plan {
                self.dialer.set_routes(&plan);
                self.plan.send_replace(Arc::new(plan));
            }
            let history = self.node.paths().history();
            if *self.path_history.borrow() != history {
                self.dialer.set_foreign(&history);
                self.path_history.send_replace(history);
            }
            let observed = self.node.paths().observed_addresses();
            if *self.observed.borrow() != observed {
                self.observed.send_replace(observed);
            }
        }
        while let Some(outgoing) = self.node.poll_port_transmit() {
            if self.dialer.admit_datagram(outgoing.transmit.to)
                && let Err(error) = self.path_sockets.send(&outgoing)
            {
                tracing::trace!(to = %outgoing.transmit.to, %error, "datagram not sent");
            }
        }
        while self.path_calls.len() < PATH_CALLS_MAX
            && let Some(call) = self.node.poll_path_call()
        {
            let called = call_path(self.dialer.clone(), call);
            self.path_calls.spawn_on(called, self.dialer.runtime());
        }
    }

    /// Returns the number of SWIM packets for the current identity of this node. Those for a former address are stale.
    fn accepted(&self) -> u64 {
        let stats = self.node.membership().stats();
        stats.packets - stats.stale
    }

    fn answered(&mut self, call: CallId, answer: Result<Bytes, StreamError>) {
        let now = self.clock.now();
        match answer {
            Ok(reply) => {
                if let Err(error) = self.node.handle_stream_reply(now, call, &reply) {
                    tracing::warn!(node = %call.to, %error, "invalid response on a stream, ignored");
                }
            }
            Err(StreamError::NotOffered { .. }) => self.node.handle_stream_not_offered(now, call),
            Err(error) => {
                tracing::debug!(node = %call.to, %error, "stream request failed");
                if matches!(error, StreamError::NotValidNow { .. }) {
                    self.node.handle_expired_certificate(call.to);
                }
                self.node.handle_stream_failed(now, call);
            }
        }
    }

    fn report_duplicate(&self, event: &MembershipEvent) {
        if let MembershipEvent::DuplicateId {
            node,
            holder,
            other,
        } = *event
        {
            let own = self.node.membership().as_member().identity;
            if node == own.node {
                self.duplicates.send_replace(
                    [holder, other]
                        .into_iter()
                        .find(|address| *address != own.addr),
                );
            }
        }
    }

    /// Sends the pending output of the node and notifies waiting callers.
    async fn flush(&mut self) {
        if let Some(flush_paths) = self.flush_paths {
            flush_paths(self);
        }
        self.deferred_until
            .take_if(|until| *until <= self.clock.now().instant);
        while self.deferred_until.is_none()
            && let Some(transmit) = self.node.poll_transmit()
        {
            let (to, datagram) = (transmit.to, &transmit.datagram);
            if !self.dialer.admit_datagram(to) {
                continue;
            }
            let sent = match self.path_sockets.tunnel().filter(|_| is_in_tunnel(to)) {
                Some(tunnel) => tunnel.send_to(datagram, to).await,
                None => poll_fn(|context| self.socket.poll_send(context, datagram, to)).await,
            };
            if let Err(error) = sent {
                tracing::trace!(%to, %error, "datagram not sent");
            }
        }
        while self.calls.len() < CALLS_MAX
            && let Some(call) = self.node.poll_stream()
        {
            let Some(addr) = self.node.address_for(call.id) else {
                self.node.handle_stream_failed(self.clock.now(), call.id);
                continue;
            };
            let dialer = self.dialer.clone();
            let service = match call.id.is_datagrams() {
                true => Service::Datagrams,
                false => Service::Sync,
            };
            let called = async move {
                let request = Bytes::from(call.request);
                (
                    call.id,
                    dialer
                        .call(call.id.to, addr, service, request, CALL_TIMEOUT)
                        .await,
                )
            };
            // Not on this thread: a TLS handshake costs as much as many probes.
            self.calls
                .spawn_on(scheduled(called), self.dialer.runtime());
        }
        let mut members = false;
        let mut changed = false;
        while let Some(event) = self.node.poll_event() {
            match event {
                NodeEvent::Member(event) => {
                    handle::log(&event);
                    self.report_duplicate(&event);
                    members = true;
                }
                NodeEvent::Changed => changed = true,
                NodeEvent::Synced(network, state) => {
                    handle::log_state(network, state);
                    self.show_synced();
                }
                NodeEvent::Barrier(id, applied) => {
                    if let Some(reply) = self.barriers.remove(&id) {
                        // The caller may have stopped waiting.
                        let _ = reply.send(applied);
                    }
                }
            }
        }
        if changed {
            self.revision.send_replace(self.node.history().revision());
            self.with_reads(WaitingReads::handle_changes);
        }
        // After the revision and the states were published: a reader that has not seen the new ones has sent its read by now.
        while let Ok(read) = self.new_reads.try_recv() {
            self.with_reads(|reads, source| reads.add(source, read));
        }
        let unknown = self.node.messages_with_unknown_key();
        self.unknown_keys
            .send_if_modified(|seen| std::mem::replace(seen, unknown) != unknown);
        if members {
            self.members.send_modify(|count| *count += 1);
        }
        let work = StaleWork::of(self.node.stale(), &self.clock);
        self.stale
            .send_if_modified(|seen| std::mem::replace(seen, work) != work);
        let newest = self.node.membership().history().revision();
        self.transitions
            .send_if_modified(|seen| std::mem::replace(seen, newest) != newest);
    }
}

fn is_in_tunnel(address: SocketAddr) -> bool {
    wireguard_node(Vtep(address.ip())).is_some()
}

async fn call_path(dialer: Dialer, call: PathCall) -> (NodeId, SocketAddr, PathCallResult) {
    let PathCall {
        to,
        address,
        request,
    } = call;
    let answer = dialer.call_directly(to, address, Service::Reachability, &request, CALL_WITHIN);
    let result = match answer.await {
        Ok(reply) => PathCallResult::Answered(reply.into()),
        Err(StreamError::Refused(_) | StreamError::NotOffered { .. }) => {
            PathCallResult::Unsupported
        }
        Err(error) => {
            tracing::debug!(node = %to, %error, "member is not reached at this address");
            PathCallResult::Failed
        }
    };
    (to, address, result)
}
