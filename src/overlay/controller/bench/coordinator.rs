//! The steps of a run on its coordinator.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};
use weft_cluster::{
    ControllerError,
    calls::{
        AskError, RequestLoad, answer_by, ask_all,
        bench::{BenchJob, BenchKind, BenchPlan, BenchRequest},
        requests::MemberRequest,
    },
    context::entropy,
};
use weft_core::{
    model::{EndpointId, Name, NetworkId, NodeId},
    netdb::Delivery,
};
use weft_transport::MemberView;

use super::{
    BENCH_CAPABILITY, BENCH_MAX, BenchError, BenchReply, BenchRun, Benchmarks, DetailedBenchRun,
    LEADERLESS_BENCH_CAPABILITY, SkippedNode, check_bench_plan, micros,
    network::DOWN_FOR,
    offsets::{OffsetBounds, RemoteClock},
    recorder::{PAUSE, Recording, start_entry},
    results::{NodeRecording, combine},
};

/// Time limit of one call. With packet loss, a new connection is then faster than further retransmissions.
const CALL_WITHIN: Duration = Duration::from_secs(5);
/// How long a request to a live node is repeated, and the pause between the attempts.
const ANSWER_WITHIN: Duration = Duration::from_secs(40);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long a node waits until all others are attached to the network. Then it records without them.
const ATTACHED_WITHIN: Duration = Duration::from_secs(5);
/// Minimum and maximum number of exchanges that compare two clocks, and the pause between them.
const EXCHANGES: (usize, usize) = (10, 30);
const EXCHANGE_PAUSE: Duration = Duration::from_millis(10);
/// Time after which one uncertain result is enough, and after which any result is.
const COMPARE_FOR: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(8));
/// An uncertainty above this, in microseconds, suggests that messages were retransmitted.
const UNCERTAINTY_MAX: f64 = 20_000.0;
/// The resolution of the wall clocks, in microseconds.
const WALL_RESOLUTION: f64 = 1_000.0;
/// How long the coordinator asks the other nodes to detach. They do that later without the request.
const DETACHED_WITHIN: Duration = Duration::from_secs(1);
/// Maximum number of writers. Further nodes only record.
const WRITERS_MAX: usize = 1_000;

/// A node that is asked to take part.
struct Participant {
    member: MemberView,
    name: Name,
    has_dataplane: bool,
}

/// The comparison with the clocks of a node.
#[derive(Clone, Copy)]
struct ComparedClocks {
    monotonic: OffsetBounds,
    wall: OffsetBounds,
}

/// What a node has recorded, and for each change how it has arrived.
type Collected = (Recording, Vec<Option<Delivery>>);

/// The nodes for which a step has failed, with the cause.
type FailedNodes = Vec<(Participant, AskError)>;

impl Participant {
    fn without_recording(self) -> NodeRecording {
        NodeRecording {
            name: self.name,
            has_dataplane: self.has_dataplane,
            wall_ahead_ms: 0,
            clock: None,
            recording: Recording::default(),
            deliveries: Vec::new(),
            has_failed: true,
        }
    }
}

impl Benchmarks {
    /// Runs a benchmark. If the future is dropped, the run ends and its network is removed.
    pub async fn run(&self, plan: BenchPlan) -> Result<BenchRun, BenchError> {
        Ok(self.run_detailed(plan).await?.run)
    }

    /// As [`Self::run`], with details.
    pub async fn run_detailed(&self, plan: BenchPlan) -> Result<DetailedBenchRun, BenchError> {
        let (participants, skipped, alive) = self.participants().await?;
        check_bench_plan(&plan, participants.len())?;
        check_enough(participants.len(), &skipped)?;
        let _permit = self.coordinating.try_acquire().map_err(|_taken| {
            BenchError::Busy("this node runs a benchmark: try again when it has ended".to_owned())
        })?;
        self.check_no_leaderless().await?;
        let is_leaderless = plan.kind == BenchKind::Convergence
            && self
                .members
                .check_capability(LEADERLESS_BENCH_CAPABILITY)
                .await
                .is_ok();
        let network = if is_leaderless {
            self.check_no_network().await?;
            self.create_leaderless().await?
        } else {
            self.create_network(&plan, alive).await?
        };
        tracing::info!(?plan, "benchmark started");
        let endpoints = match plan.kind {
            BenchKind::Convergence => 0..0,
            BenchKind::Endpoints => 0..plan.count,
        };
        let mut rng = entropy();
        let job = BenchJob {
            network,
            plan,
            endpoints: endpoints.map(|_| EndpointId::random(&mut rng)).collect(),
        };
        let nodes: Vec<NodeId> = participants.iter().map(|node| node.member.node).collect();
        let measured = Box::pin(self.measure(&job, participants, skipped, alive));
        let measured = timeout(BENCH_MAX, measured).await;
        let removed = if is_leaderless {
            self.detach_all(network, nodes).await
        } else {
            self.remove_network(network).await
        };
        let mut result = measured.map_err(|_elapsed| {
            BenchError::Unavailable(format!("the benchmark did not end within {BENCH_MAX:?}"))
        })??;
        result.details.gossip = self.handle.gossip_settings().await.ok();
        result.details.notes.extend(removed.err().map(|error| {
            format!("the network of the benchmark is not removed yet, which is retried: {error}")
        }));
        Ok(result)
    }

    /// Ends a run in a network without a record.
    async fn detach_all(
        &self,
        network: NetworkId,
        nodes: Vec<NodeId>,
    ) -> Result<(), ControllerError> {
        self.detach_leaderless(network).await?;
        let deadline = Instant::now() + DETACHED_WITHIN;
        let nodes = nodes.into_iter().map(|node| (node, Some(node)));
        let detach = |node| answer_by(deadline, self.call(node, BenchRequest::Detach(network)));
        ask_all(nodes, RequestLoad::Report, detach).await;
        Ok(())
    }

    /// Returns the nodes that can take part, ordered by name; the other members; and the number of live nodes.
    async fn participants(
        &self,
    ) -> Result<(Vec<Participant>, Vec<SkippedNode>, u32), ControllerError> {
        let mut names = self.context.admitted_names().await?;
        let (mut participants, mut skipped, mut alive) = (Vec::new(), Vec::new(), 0);
        for listed in self.members.list().await? {
            if !listed.member.state.is_alive() {
                continue;
            }
            let Some(name) = names.remove(&listed.member.node) else {
                continue;
            };
            alive += 1;
            let has = |wanted: &str| listed.capabilities.iter().any(|it| it.as_str() == wanted);
            let reason = match &listed.version {
                _ if has(BENCH_CAPABILITY) => {
                    participants.push(Participant {
                        has_dataplane: has("dataplane.kernel"),
                        member: listed.member,
                        name,
                    });
                    continue;
                }
                Some(version) => format!("it runs weft {version}, which cannot record"),
                None => "it is starting".to_owned(),
            };
            skipped.push(SkippedNode { name, reason });
        }
        skipped.extend(names.into_values().map(|name| SkippedNode {
            name,
            reason: AskError::Down.to_string(),
        }));
        participants.sort_by_key(|node| natural_order(&node.name));
        skipped.sort_by(|one, other| one.name.cmp(&other.name));
        Ok((participants, skipped, alive))
    }

    async fn measure(
        &self,
        job: &BenchJob,
        participants: Vec<Participant>,
        mut skipped: Vec<SkippedNode>,
        mut alive: u32,
    ) -> Result<DetailedBenchRun, BenchError> {
        let BenchJob { network, plan, .. } = *job;
        let mut failed = FailedNodes::new();
        let mut nodes = participants.into_iter().map(|node| (node, ())).collect();
        if self.is_in_leaderless(network) {
            nodes = on_each(nodes, &mut failed, |node, ()| self.attach(node, network)).await;
            alive = alive.saturating_sub(failed.len() as u32);
        }
        let nodes = on_each(nodes, &mut failed, |node, ()| self.start(node, job, alive)).await;
        let compare = |node, ()| self.compare_clocks(node, network);
        let nodes = on_each(nodes, &mut failed, compare).await;
        // A member that had failed before the run, and was not detected yet, is like any other one that is down.
        let down = failed.extract_if(.., |(_, error)| matches!(error, AskError::Down));
        skipped.extend(down.map(|(node, error)| SkippedNode {
            name: node.name,
            reason: error.to_string(),
        }));
        let not_measured = failed
            .drain(..)
            .map(|(node, error)| format!("node {} is not measured: {error}", node.name));
        let mut errors: Vec<String> = not_measured.collect();
        if errors.is_empty() {
            check_enough(nodes.len(), &skipped)?;
        }
        check_recording(&nodes, &errors)?;

        let writers = nodes.iter().map(|(it, _)| &it.member);
        let writers = writers.filter(|member| plan.all_nodes || member.ours);
        let writers: Vec<NodeId> = writers.map(|it| it.node).take(WRITERS_MAX).collect();
        let started_ms = self.context.time().wall.0;
        let start = start_entry(&writers).map_err(ControllerError::from)?;
        let written = self.handle.put_entry(network, start).await;
        written.map_err(ControllerError::from)?;
        let phase = PAUSE + plan.due(plan.count) + plan.timeout();
        let deadline = Instant::now() + phase * plan.phases();
        // Requests during the run would disturb it.
        let mut own = self.recording(network).await?;
        let ended = own.wait_for(|own| own.is_complete || own.error.is_some());
        let _is_late = timeout_at(deadline, ended).await.is_err();
        sleep(PAUSE).await;

        let nodes = self.collect_all(job, nodes, deadline, &mut failed).await;
        let compare = |node, (before, collected)| async move {
            let after = self.compare_clocks(node, network).await;
            Ok((before, after.unwrap_or(before), collected))
        };
        let nodes = on_each(nodes, &mut failed, compare).await;
        errors.extend(failed.iter().map(|(node, error)| {
            format!(
                "node {} has failed during the run, so its changes count as missing: {error}",
                node.name
            )
        }));
        check_recording(&nodes, &errors)?;

        let recorded = nodes
            .into_iter()
            .map(
                |(node, (before, after, (recording, deliveries)))| NodeRecording {
                    wall_ahead_ms: (before.wall.measurable_offset(WALL_RESOLUTION) / 1e3).round()
                        as i64,
                    clock: (!node.member.ours).then_some(RemoteClock {
                        before: before.monotonic,
                        after: after.monotonic,
                    }),
                    recording,
                    deliveries,
                    has_failed: false,
                    ..node.without_recording()
                },
            );
        let mut all: Vec<_> = recorded
            .chain(failed.into_iter().map(|(node, _)| node.without_recording()))
            .collect();
        all.sort_by_key(|node| natural_order(&node.name));
        Ok(combine(plan, started_ms, all, skipped, errors))
    }

    async fn attach(&self, node: NodeId, network: NetworkId) -> Result<(), AskError> {
        let coordinator = self.context.node();
        let request = BenchRequest::Attach {
            network,
            coordinator,
        };
        self.ask(node, request, ANSWER_WITHIN).await.map(drop)
    }

    /// Makes a node record.
    async fn start(&self, node: NodeId, job: &BenchJob, alive: u32) -> Result<(), AskError> {
        let request = |attached| BenchRequest::Record {
            job: job.clone(),
            attached,
        };
        match self.ask(node, request(alive), ATTACHED_WITHIN).await {
            Ok(_started) => Ok(()),
            Err(_) => self.ask(node, request(0), ANSWER_WITHIN).await.map(drop),
        }
    }

    async fn compare_clocks(
        &self,
        node: NodeId,
        network: NetworkId,
    ) -> Result<ComparedClocks, AskError> {
        let began = Instant::now();
        let mut compared = self.exchange_time(node, network, ANSWER_WITHIN).await?;
        for done in 1..EXCHANGES.1 {
            let is_certain = compared.monotonic.uncertainty() < UNCERTAINTY_MAX;
            let is_enough = done >= EXCHANGES.0 || (done > 2 && began.elapsed() > COMPARE_FOR.0);
            if (is_certain && is_enough) || began.elapsed() > COMPARE_FOR.1 {
                break;
            }
            sleep(EXCHANGE_PAUSE).await;
            let exchange = self.exchange_time(node, network, Duration::ZERO);
            let limit = if is_certain {
                COMPARE_FOR.0
            } else {
                CALL_WITHIN
            };
            if let Ok(Ok(next)) = timeout(limit, exchange).await {
                compared.wall = compared.wall.refine(next.wall);
                compared.monotonic = compared.monotonic.refine(next.monotonic);
            }
        }
        Ok(compared)
    }

    async fn exchange_time(
        &self,
        node: NodeId,
        network: NetworkId,
        patience: Duration,
    ) -> Result<ComparedClocks, AskError> {
        let wall_micros = || self.context.time().wall.0.saturating_mul(1_000);
        let sent_wall = wall_micros();
        let sent = micros(&self.context);
        let reply = self
            .ask(node, BenchRequest::Time(network), patience)
            .await?;
        let received = micros(&self.context);
        let BenchReply::Time(theirs, their_wall) = reply else {
            return Err(AskError::Failed(
                "it did not answer with its time".to_owned(),
            ));
        };
        Ok(ComparedClocks {
            monotonic: OffsetBounds::of_exchange(sent, theirs, received),
            wall: OffsetBounds::of_exchange(
                sent_wall,
                their_wall.0.saturating_mul(1_000),
                wall_micros(),
            ),
        })
    }

    /// Collects the recordings. If writers are behind their schedule, extends the deadline until the last change has had its time.
    async fn collect_all(
        &self,
        job: &BenchJob,
        nodes: Vec<(Participant, ComparedClocks)>,
        mut deadline: Instant,
        failed: &mut FailedNodes,
    ) -> Vec<(Participant, (ComparedClocks, Collected))> {
        let empty = |(node, clocks)| (node, (clocks, Collected::default()));
        let mut nodes: Vec<_> = nodes.into_iter().map(empty).collect();
        loop {
            let collect = |node, (clocks, _earlier)| async move {
                Ok((clocks, self.collect(node, job.network, deadline).await?))
            };
            nodes = on_each(nodes, failed, collect).await;
            let recordings = || nodes.iter().map(|(_, (_, (recording, _)))| recording);
            let idle = recordings().filter_map(|recording| recording.idle_us).min();
            let idle = idle.map_or(Duration::MAX, Duration::from_micros);
            let left = job.plan.timeout().saturating_sub(idle);
            if left.is_zero() || recordings().all(|recording| recording.is_complete) {
                return nodes;
            }
            deadline = Instant::now() + left;
        }
    }

    /// Returns the recording of a node, when it is complete or at the deadline.
    async fn collect(
        &self,
        node: NodeId,
        network: NetworkId,
        deadline: Instant,
    ) -> Result<Collected, AskError> {
        let request = if self.is_in_leaderless(network) {
            BenchRequest::CollectWithDeliveries(network)
        } else {
            BenchRequest::Collect(network)
        };
        loop {
            let (recording, deliveries) =
                match self.ask(node, request.clone(), ANSWER_WITHIN).await? {
                    BenchReply::Recorded(recording) => (recording, Vec::new()),
                    BenchReply::RecordedWithDeliveries(recording, deliveries) => {
                        (recording, deliveries)
                    }
                    BenchReply::NotYet(_)
                    | BenchReply::Failed(_)
                    | BenchReply::Started
                    | BenchReply::Time(..) => {
                        return Err(AskError::Failed(
                            "it did not answer with its recording".to_owned(),
                        ));
                    }
                };
            if recording.is_complete || Instant::now() >= deadline {
                return Ok((recording, deliveries));
            }
        }
    }

    /// Repeats a request until the node has executed it, at most for `patience` and while the node is alive.
    async fn ask(
        &self,
        node: NodeId,
        request: BenchRequest,
        patience: Duration,
    ) -> Result<BenchReply, AskError> {
        let began = Instant::now();
        loop {
            let error = match self.call(node, request.clone()).await {
                Ok(BenchReply::Failed(reason)) => return Err(AskError::Failed(reason)),
                Ok(BenchReply::NotYet(reason)) => AskError::TimedOut(reason),
                Err(error) => error,
                Ok(reply) => return Ok(reply),
            };
            // Under packet loss a node can be considered down for a moment.
            if began.elapsed() >= DOWN_FOR && self.is_alive(node).await != Ok(true) {
                return Err(AskError::Down);
            }
            if began.elapsed() >= patience {
                return Err(error);
            }
            sleep(RETRY_AFTER).await;
        }
    }

    async fn call(&self, node: NodeId, request: BenchRequest) -> Result<BenchReply, AskError> {
        if node == self.context.node() {
            return Ok(Box::pin(self.answer(request)).await);
        }
        let address = self.handle.address(node).await.ok().flatten();
        let unknown = || AskError::Failed("its address is unknown".to_owned());
        let address = address.ok_or_else(unknown)?;
        let request = MemberRequest::Bench(request);
        self.cluster.ask(node, address, &request, CALL_WITHIN).await
    }
}

/// Executes a step for all nodes. Returns those for which it succeeded, in the same order, and adds the others to `failed`.
async fn on_each<T, U: Send, F: Future<Output = Result<U, AskError>> + Send>(
    nodes: Vec<(Participant, T)>,
    failed: &mut FailedNodes,
    step: impl Fn(NodeId, T) -> F,
) -> Vec<(Participant, U)> {
    let mut participants = Vec::new();
    let mut asked = Vec::new();
    for (participant, value) in nodes {
        let node = participant.member.node;
        asked.push((node, Some((node, value))));
        participants.push(participant);
    }
    let mut results = ask_all(asked, RequestLoad::Change, move |(node, value)| {
        step(node, value)
    })
    .await;
    let mut succeeded = Vec::new();
    for participant in participants {
        match results
            .remove(&participant.member.node)
            .unwrap_or(Err(AskError::Down))
        {
            Ok(value) => succeeded.push((participant, value)),
            Err(error) => failed.push((participant, error)),
        }
    }
    succeeded
}

/// Sorts `n9` before `n10`.
fn natural_order(name: &Name) -> (usize, Name) {
    (name.as_str().len(), name.clone())
}

fn check_enough(participants: usize, skipped: &[SkippedNode]) -> Result<(), BenchError> {
    if participants >= 2 {
        return Ok(());
    }
    let reason = |node: &SkippedNode| format!("; {}: {}", node.name, node.reason);
    let reasons: String = skipped.iter().map(reason).collect();
    Err(BenchError::Unavailable(format!(
        "a benchmark needs at least two live nodes of this release{reasons}"
    )))
}

/// Returns an error unless this node and another one record.
fn check_recording<T>(nodes: &[(Participant, T)], errors: &[String]) -> Result<(), BenchError> {
    match nodes.len() >= 2 && nodes.iter().any(|(it, _)| it.member.ours) {
        true => Ok(()),
        false => Err(BenchError::Unavailable(errors.join("; "))),
    }
}
