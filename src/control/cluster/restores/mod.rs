//! Consistency after a restore from a backup: the leader's state may lack decisions that other nodes have acted on.
//!
//! Each node stores how far it has received the cluster log, and asks every new leader to compare its state with that. A leader
//! with a rolled-back state stops deciding until it is recovered. After a recovery, each node reports what it knows.
//!
//! With a shared secret, a new node is one that the state lacks too, so its first report registers it.

pub(super) mod backup;
mod received;
mod registration;
mod report;

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use rand::seq::SliceRandom;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use weft_agent::members::capabilities::remove_light_nodes;
use weft_raft::Raft;
use weft_state::{
    allocator::{ReceivedLog, StateComparison},
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    membership::MemberStatus,
    model::{Hlc, LeaderRecord, NodeId, nearest_first},
    tables::{CAPABILITIES, CLAIMS, LEADER},
};
use weft_store::Store;
use weft_transport::{
    Backoff, Handle, RowEvent, Stopped, clock,
    streams::{StreamError, Tls},
};

use super::{
    AddressLeases, Context, ControllerError, Dependencies, Endpoints, EntryPublisher,
    NetworkAttachments, TrustServices,
    calls::{AskError, requests::MemberRequest},
    context::{faults::FaultReporter, local_store::LocalStore},
    feature::NetworkFeatures,
    members::versions::actions_version,
};

/// First and maximum pause before a comparison is repeated.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// How long a starting node waits for the first answer, and for its report, before it publishes its stored endpoints.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
const REPORT_WITHIN: Duration = Duration::from_secs(15);
/// Number of members that a starting node asks for the leader's answer, and the delay between these requests.
const ASKED_MAX: usize = 8;
const ASK_EVERY: Duration = Duration::from_millis(250);
/// Number of members that know no leader at which an attempt ends, unless it can ask all members.
const UNKNOWN_MAX: usize = 2;
/// Number of attempts that go to the nearest members. Later ones go to random members, which may be in another part of the cluster.
const NEAR_ATTEMPTS: usize = 6;
/// How long this node waits for the committed state.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
/// The version of actions of the first release that answers a comparison.
const COMPARES_SINCE: u8 = 7;

/// Compares the leader's state with what this node knows, and repairs differences.
#[derive(Clone)]
pub struct Restores {
    context: Context,
    handle: Handle,
    raft: Raft,
    tls: Tls,
    store: LocalStore,
    trust: Arc<TrustServices>,
    publisher: Arc<EntryPublisher>,
    addresses: Arc<AddressLeases>,
    endpoints: Arc<Endpoints>,
    attachments: Arc<NetworkAttachments>,
    features: NetworkFeatures,
    progress: watch::Sender<ComparisonProgress>,
    /// The position of the Raft state at the start; `None` when a leader has accepted this node's history.
    uncompared: watch::Sender<Option<ReceivedLog>>,
    /// Why this node gets no addresses.
    faults: Arc<FaultReporter>,
    /// The time up to which a member has received decisions that this leader lacks.
    lacks_until: watch::Sender<Option<Hlc>>,
    /// Whether the registration removes a node that has the name of this one, and is down.
    replaces: Arc<AtomicBool>,
}

/// Whether the stored endpoints may be published.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum ComparisonProgress {
    #[default]
    Asking,
    /// They may conflict with the leader's state.
    Reporting,
    /// They do not, or no leader has answered.
    Done,
}

impl Restores {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        trust: &Arc<TrustServices>,
        publisher: &EntryPublisher,
        addresses: &AddressLeases,
        endpoints: &Endpoints,
        attachments: &NetworkAttachments,
        features: &NetworkFeatures,
    ) -> Self {
        let faults = context.faults().reporter();
        faults.report(awaited_reports(&parts.raft, context.node()));
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            tls: parts.tls.clone(),
            store: LocalStore::new(&parts.store),
            trust: trust.clone(),
            publisher: Arc::new(publisher.clone()),
            addresses: Arc::new(addresses.clone()),
            endpoints: Arc::new(endpoints.clone()),
            attachments: Arc::new(attachments.clone()),
            features: features.clone(),
            progress: watch::Sender::default(),
            uncompared: watch::Sender::new(Some(received::loaded_log(&parts.raft))),
            faults,
            lacks_until: watch::Sender::default(),
            replaces: Arc::default(),
        }
    }

    /// Waits until this node is the only voter, and lacks decisions. Returns the time up to which a member has received them.
    pub async fn until_recovery_is_due(&self) -> Hlc {
        let mut lacks_until = self.lacks_until.subscribe();
        loop {
            let until = *lacks_until.borrow_and_update();
            if let Some(until) =
                until.filter(|_| self.raft.status().voters == [self.context.node()])
            {
                return until;
            }
            // `self` has a sender, so the channel stays open.
            let _ = lacks_until.changed().await;
        }
    }

    /// Waits until the stored endpoints are known not to conflict with the leader's state. Containers also start without a leader, so
    /// the time is limited.
    pub(super) async fn until_compared(&self) {
        let mut progress = self.progress.subscribe();
        let is_answered = |it: &ComparisonProgress| *it != ComparisonProgress::Asking;
        if timeout(ANSWER_WITHIN, progress.wait_for(is_answered))
            .await
            .is_ok()
        {
            let is_done = |it: &ComparisonProgress| *it == ComparisonProgress::Done;
            let _late = timeout(REPORT_WITHIN, progress.wait_for(is_done))
                .await
                .is_err();
        }
    }

    /// Compares the state of this node with what another one has received. `None` unless this node is the leader.
    pub(super) async fn answer(
        &self,
        node: NodeId,
        received: ReceivedLog,
    ) -> Option<StateComparison> {
        let own = self.context.node();
        if self.raft.leader() != Some(own) || self.raft.confirmed().await?.leader != own {
            return None;
        }
        let now = Hlc::default().tick(clock::wall());
        let result = self.raft.read(|state| state.compare(node, received, now));
        if result == StateComparison::RolledBack && self.lacks_until.borrow().is_none() {
            self.raft.reject_proposals();
            let node = self.name_of(node).await;
            tracing::warn!(
                node,
                "the state of this leader lacks decisions that a member has received: it was restored or rolled back"
            );
            self.faults.report([rolled_back()]);
            self.lacks_until.send_replace(Some(received.until));
        }
        let is_rolled_back = self.lacks_until.borrow().is_some();
        Some(if is_rolled_back {
            StateComparison::RolledBack
        } else {
            result
        })
    }

    /// Compares with each new leader, and repeats that until its state is complete.
    pub(super) async fn run(self) -> Result<(), Stopped> {
        let (mut leaders, mut claims) = (
            self.handle.watch_table(LEADER),
            self.handle.watch_table(CLAIMS),
        );
        let (mut backoff, mut is_report_due) = (Backoff::new(RETRY), false);
        let (mut term, mut attempt) = (None, 0);
        let mut needs_registration = self.context.needs_registration();
        if let Err(error) = self.store.access(Store::store_founding).await {
            tracing::warn!(%error, "cannot store the founding id; the next write stores it");
        }
        loop {
            let compared = Box::pin(self.compare(attempt, &mut is_report_due)).await;
            attempt += 1;
            let is_settled = match compared {
                Ok(is_settled) => is_settled,
                Err(ControllerError::Stopped) => return Err(Stopped),
                Err(error) if !is_report_due => {
                    tracing::debug!(%error, "cannot compare the state with that of the leader, retrying");
                    false
                }
                Err(error) => {
                    let error = self.context.with_names(error).await;
                    let message = if self.context.is_registered().await? {
                        format!(
                            "the cluster was recovered, and this node cannot report its state yet: {error}"
                        )
                    } else {
                        format!(
                            "this node cannot register with the allocator, so it gets no endpoints: {error}"
                        )
                    };
                    self.faults
                        .report([FaultCode::Restore.problem(FaultSubject::ThisNode, message)]);
                    false
                }
            };
            if is_settled {
                backoff.reset();
            }
            let node = self.context.node();
            let mut retry = std::pin::pin!(backoff.wait());
            loop {
                tokio::select! {
                    () = &mut retry, if !is_settled => break,
                    Ok(()) = needs_registration.changed() => break,
                    event = leaders.next() => if is_new_term(event?, &mut term, is_settled) { break },
                    event = claims.next() => if event?.into_rows().iter().any(|row| row.key == node) { break },
                }
            }
        }
    }

    /// Returns whether the state is complete. `is_report_due` stays set until all steps of a report have succeeded.
    async fn compare(
        &self,
        attempt: usize,
        is_report_due: &mut bool,
    ) -> Result<bool, ControllerError> {
        let result = self.ask(attempt).await?;
        if result == Some(StateComparison::RolledBack) {
            self.progress.send_replace(ComparisonProgress::Reporting);
            self.addresses.distrust_leases().await;
            self.faults.report([rolled_back()]);
            return Ok(false);
        }
        let is_accepted = result.is_some() || self.is_leader_older().await?;
        if is_accepted {
            self.uncompared.send_replace(None);
        }
        // A leader before release 0.3.0 only requests the report in the cluster log.
        let is_claimed = self
            .handle
            .record(CLAIMS, self.context.node())
            .await?
            .is_some();
        let is_lacking =
            result == Some(StateComparison::ReportDue) && self.wants_registration().await?;
        *is_report_due |= is_claimed || is_lacking;
        if *is_report_due {
            self.progress.send_replace(ComparisonProgress::Reporting);
            self.report().await?;
            *is_report_due = false;
            self.faults
                .report(awaited_reports(&self.raft, self.context.node()));
            return Ok(false);
        }
        let problem = match result {
            Some(StateComparison::WaitsFor(node)) if self.trust.removal.is_removed(node) => {
                let message = format!(
                    "the cluster was recovered, and leases no addresses for five minutes after the removal of node {node}, which may still use its own"
                );
                Some(FaultCode::Restore.problem(FaultSubject::Nodes(vec![node]), message))
            }
            Some(StateComparison::WaitsFor(node)) => {
                let message = format!(
                    "the cluster was recovered, and leases no addresses until {} has reported its own",
                    self.name_of(node).await
                );
                let remedy = "start it, or remove it with `weft node rm` and wait five minutes; if its host is off, `--powered-off` skips the wait";
                let fault = FaultCode::Restore.problem(FaultSubject::Nodes(vec![node]), message);
                Some(fault.with_remedy(": ", remedy))
            }
            // The leader may be restarting for its recovery.
            None if *self.progress.borrow() == ComparisonProgress::Reporting => return Ok(false),
            None => awaited_reports(&self.raft, self.context.node()),
            Some(_) => None,
        };
        self.progress.send_replace(ComparisonProgress::Done);
        let is_settled = problem.is_none() && is_accepted;
        self.faults.report(problem);
        Ok(is_settled)
    }

    async fn is_leader_older(&self) -> Result<bool, ControllerError> {
        let Some(leader) = self.raft.leader() else {
            return Ok(false);
        };
        let capabilities = self.handle.record(CAPABILITIES, leader).await?;
        let reads = capabilities.map(|it| actions_version(&it.capabilities));
        Ok(reads.is_some_and(|version| version < COMPARES_SINCE))
    }

    /// Asks the leader, or members that may know it: this node may have just started, or have other datagram keys than the leader.
    async fn ask(&self, attempt: usize) -> Result<Option<StateComparison>, ControllerError> {
        let (node, received) = (self.context.node(), self.received().await?);
        let peers = match self.raft.leader() {
            Some(leader) if leader == node => return Ok(self.answer(node, received).await),
            Some(leader) => Vec::from_iter(
                self.handle
                    .address(leader)
                    .await?
                    .map(|addr| (leader, addr)),
            ),
            None if received.position == 0 || self.raft.status().voters == [node] => Vec::new(),
            None => self.members_to_ask(attempt).await?,
        };
        let request = &MemberRequest::Compare(node, received);
        let answers = (0..).zip(peers).map(|(turn, peer)| async move {
            sleep(ASK_EVERY * turn).await;
            let answer = self.trust.client.try_ask_voter(peer, request).await;
            if !matches!(answer, Err(AskError::Call(StreamError::WrongNode { .. }))) {
                return answer.ok();
            }
            // A restored node has a new id, and usually the address of the lost one.
            let (_, addr) = peer;
            let there = self.tls.node_at(addr, ANSWER_WITHIN).await.ok();
            let there = there.filter(|there| *there != node)?;
            Some(self.trust.client.ask_voter((there, addr), request).await)
        });
        Ok(first_comparison(answers.collect()).await)
    }

    /// Returns several members for the first attempt, because some may be gone, and later one.
    async fn members_to_ask(&self, attempt: usize) -> Result<Vec<(NodeId, SocketAddr)>, Stopped> {
        let mut members = self.handle.members().await?;
        members.retain(|member| !member.ours && member.state != MemberStatus::Left);
        remove_light_nodes(&self.handle, &mut members, |member| member.node).await?;
        let is_first = *self.progress.borrow() == ComparisonProgress::Asking;
        if is_first || attempt < NEAR_ATTEMPTS {
            members = nearest_first(self.context.node(), members, |member| member.node);
            if !is_first {
                members.truncate(UNKNOWN_MAX);
            }
        }
        if !is_first {
            members.shuffle(&mut clock::entropy());
        }
        let chosen = members.iter().take(if is_first { ASKED_MAX } else { 1 });
        Ok(chosen.map(|member| (member.node, member.addr)).collect())
    }

    async fn name_of(&self, node: NodeId) -> String {
        let name = self
            .context
            .admitted_names()
            .await
            .unwrap_or_default()
            .remove(&node);
        name.map_or_else(|| node.to_string(), |name| name.to_string())
    }
}

/// Returns the first answer of a member that knows the leader. A request yields `None` if it fails, and `Some(None)` without a leader.
async fn first_comparison(
    mut requests: FuturesUnordered<impl Future<Output = Option<Option<StateComparison>>>>,
) -> Option<StateComparison> {
    // Only a restored voter itself may know that it leads. In a small cluster, it is among these members.
    let asks_all = requests.len() < ASKED_MAX;
    let mut unknown = 0;
    while asks_all || unknown < UNKNOWN_MAX {
        match requests.next().await? {
            Some(Some(answer)) => return Some(answer),
            Some(None) => unknown += 1,
            None => {}
        }
    }
    None
}

/// Returns the problem of the only voter while its recovered state lacks reports. It knows that before its first comparison.
fn awaited_reports(raft: &Raft, node: NodeId) -> Option<NodeFault> {
    let now = Hlc::default().tick(clock::wall());
    let lacks_reports = raft.read(|state| {
        state.members().contains_key(&node)
            && state.compare(node, ReceivedLog::default(), now) != StateComparison::Complete
    });
    let message =
        "the cluster was recovered, and leases no addresses until all members have reported";
    (lacks_reports && raft.status().voters == [node])
        .then(|| FaultCode::Restore.problem(FaultSubject::ThisNode, message))
}

/// Returns the problem while the voters are not recovered.
fn rolled_back() -> NodeFault {
    let message = "the voters lack decisions that a member has received, because their data was restored or rolled back";
    let remedy = "stop one voter, and run `weft cluster recover --keep OTHER_VOTER … --yes` there";
    let fault = FaultCode::Restore.problem(FaultSubject::ThisNode, message);
    fault.with_remedy(": ", remedy)
}

/// Returns whether an event shows a term that was not compared. The first known term is that of a comparison that has succeeded.
fn is_new_term(
    event: RowEvent<NodeId, LeaderRecord>,
    known: &mut Option<u64>,
    is_settled: bool,
) -> bool {
    if let RowEvent::Removed { .. } = event {
        // A leader that was rolled back may use a term again.
        *known = Some(0);
    }
    let newest = event
        .into_rows()
        .into_iter()
        .map(|row| row.record.term)
        .max();
    newest.is_some_and(|term| {
        known
            .replace(term)
            .map_or(!is_settled, |known| known != term)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_small_cluster_is_asked_until_a_member_knows_the_leader() {
        let known = Some(StateComparison::ReportDue);
        let last_knows = |members: usize| {
            let answers = std::iter::repeat_n(None, members - 1).chain([known]);
            first_comparison(
                answers
                    .map(|answer| std::future::ready(Some(answer)))
                    .collect(),
            )
        };

        assert_eq!(last_knows(ASKED_MAX - 1).await, known);
        assert_eq!(last_knows(ASKED_MAX).await, None);
    }
}
