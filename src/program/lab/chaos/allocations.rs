//! Runs the clients that create networks and endpoints, and checks that their history is linearizable.
//!
//! Each network name, VNI, subnet and address of a network is a lock. A network or endpoint takes it when it is created and releases
//! it when it is removed. A rejection because a name, VNI or subnet is in use is a read of the lock.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{task::JoinSet, time::sleep};
use weft_api::http::types::Network;

use super::{
    clients::{self, ClientState, Worker},
    history::{Call, CallResult, LockViolation, Record, Recorder, check_all},
    linear, networks,
    report::{ChaosCheck, ChaosReport, ChaosViolation},
};
use crate::{cluster::NodeSlot, cluster::recovery::until};

/// Number of clients per node.
const CLIENTS: usize = 2;
/// Number of operations that are printed of an invalid history, up to the one that cannot be ordered.
const SHOWN: usize = 24;
/// Maximum number of invalid lock histories that are printed.
const LOCKS_SHOWN: usize = 5;

pub(super) struct AllocationClients {
    slots: Vec<NodeSlot>,
    shared: Arc<ClientState>,
    workers: JoinSet<()>,
    _observers: JoinSet<()>,
}

impl AllocationClients {
    /// Starts the clients. Each node has created an endpoint that is never removed.
    pub(super) async fn start(
        slots: &[NodeSlot],
        permanent: Vec<Network>,
        recorder: &Recorder,
        seed: u64,
    ) -> Self {
        let shared = Arc::new(ClientState::new(recorder.clone(), permanent, slots.len()));
        let (mut workers, mut observers) = (JoinSet::new(), JoinSet::new());
        create_permanent(slots, &shared).await;
        for slot in slots {
            for number in 0..CLIENTS {
                let seed = seed
                    .wrapping_mul(1_000)
                    .wrapping_add((slot.node * CLIENTS + number) as u64);
                workers.spawn(Worker::new(slot.clone(), shared.clone(), seed).run());
            }
            observers.spawn(clients::observe(slot.clone(), shared.clone()));
        }
        Self {
            slots: slots.to_vec(),
            shared,
            workers,
            _observers: observers,
        }
    }

    /// Waits until the clients have made this number of calls.
    pub(super) async fn until_calls(&self, calls: u64) {
        while self.shared.calls.load(Ordering::Relaxed) < calls {
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Ends the clients after their current calls, and records the final state of the recovered cluster.
    pub(super) async fn finish(&mut self, limit: Duration) -> anyhow::Result<()> {
        self.shared.over.store(true, Ordering::Relaxed);
        while self.workers.join_next().await.is_some() {}
        let recorder = &self.shared.recorder;
        create_permanent(&self.slots, &self.shared).await;
        for slot in &self.slots {
            clients::observe_once(slot, recorder, Call::ListEndpointsFinal).await?;
        }
        let (called, networks) = until(limit, async || {
            let called = recorder.now();
            Ok(networks::agreed(&self.slots)
                .await
                .map(|networks| (called, networks)))
        })
        .await?;
        let listed = networks.iter().filter_map(clients::made).collect();
        recorder.keep(
            0,
            (Call::ListNetworksAgreed, called),
            CallResult::Networks(listed),
        );
        Ok(())
    }
}

async fn create_permanent(slots: &[NodeSlot], shared: &Arc<ClientState>) {
    let create = |slot: &NodeSlot| Worker::new(slot.clone(), shared.clone(), 0).create_permanent();
    join_all(slots.iter().map(create)).await;
}

/// Checks a complete history.
pub(super) fn check(records: &[Record], report: &mut ChaosReport) {
    match check_all(records) {
        Ok(locks) => report.allocations_checked = locks,
        Err(broken) => {
            let is_too_hard =
                |lock: &&LockViolation| matches!(lock.violation, linear::Violation::TooHard);
            let (undecided, wrong): (Vec<_>, Vec<_>) = broken.iter().partition(is_too_hard);
            let describe = |lock| ChaosViolation::new(ChaosCheck::Allocations, show(lock));
            for (locks, list) in [
                (wrong, &mut report.violations),
                (undecided, &mut report.not_judged),
            ] {
                list.extend(locks.into_iter().take(LOCKS_SHOWN).map(describe));
            }
        }
    }
}

/// Counts the calls by type and result.
pub(super) fn count(records: &[Record]) -> BTreeMap<&'static str, BTreeMap<String, u64>> {
    let mut calls: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for record in records {
        let kind = match record.call {
            Call::CreateNetwork { .. } => "create network",
            Call::RemoveNetwork { .. } => "remove network",
            Call::CreateEndpoint { address: None, .. } => "create endpoint",
            Call::CreateEndpoint { .. } => "create endpoint with an address",
            Call::RemoveEndpoint { .. } => "remove endpoint",
            Call::ListEndpoints | Call::ListEndpointsFinal => "list endpoints",
            Call::ListNetworks | Call::ListNetworksAgreed | Call::LoseNode => continue,
        };
        let outcome = match &record.outcome {
            CallResult::Done
            | CallResult::Network(_)
            | CallResult::Endpoint(_)
            | CallResult::Networks(_)
            | CallResult::Endpoints(_) => "ok".to_owned(),
            CallResult::NameTaken => "name taken".to_owned(),
            CallResult::InUse => "in use".to_owned(),
            CallResult::Refused(code) => code.clone(),
            CallResult::Unknown(_) => "unknown".to_owned(),
        };
        *calls.entry(kind).or_default().entry(outcome).or_default() += 1;
    }
    calls
}

fn show(broken: &LockViolation) -> String {
    let operations = &broken.operations;
    let (problem, until) = match &broken.violation {
        linear::Violation::NotLinearizable { stuck, .. } => {
            let at = operations.iter().position(|operation| operation == stuck);
            (
                "no order of the calls explains their results",
                at.unwrap_or(0) + 4,
            )
        }
        linear::Violation::TooHard => ("too many calls overlap to check them", operations.len()),
    };
    let until = until.min(operations.len());
    let seconds = |micros: u64| format!("{:.3} s", micros as f64 / 1e6);
    let shown = operations[until.saturating_sub(SHOWN)..until]
        .iter()
        .map(|operation| {
            let answered = operation.answered.map_or_else(|| "?".to_owned(), seconds);
            format!(
                "{:?} {} to {answered}",
                operation.lock_operation,
                seconds(operation.called)
            )
        });
    format!(
        "{}: {problem}: {}",
        broken.lock,
        Vec::from_iter(shown).join("; ")
    )
}
