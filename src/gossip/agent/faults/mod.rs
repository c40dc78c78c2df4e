//! The faults of gossip on this node. A background task reports its own to a [`FaultReporter`]; the others follow from the state.

pub mod members;
mod replica_lag;

use std::sync::{Arc, PoisonError, Weak};

use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_protocol::{
    fault::{NodeFault, Severity},
    model::NetworkRecord,
    node::NodeStats,
};
use weft_transport::Stopped;

use crate::{Agent, members::NamedMember};

/// The current faults that one task has found. Each text states what failed and the command or setting that helps.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Faults {
    /// Faults that an operator must fix for this node to work. `weft status --check` fails.
    pub problems: Vec<String>,
    /// Faults of other nodes, and those that this node tolerates.
    pub warnings: Vec<String>,
}

impl Faults {
    /// Returns the texts of faults.
    #[doc(hidden)]
    pub fn of<'a>(faults: impl IntoIterator<Item = &'a NodeFault>) -> Self {
        let mut texts = Self::default();
        for fault in faults {
            match fault.severity {
                Severity::Problem => texts.problems.push(fault.text()),
                Severity::Warning => texts.warnings.push(fault.text()),
            }
        }
        texts
    }
}

/// The state of the cluster, read once for all sources.
#[derive(Clone, Copy)]
pub struct FaultInputs<'a> {
    pub networks: &'a [NetworkRecord],
    pub members: &'a [NamedMember],
    pub stats: &'a NodeStats,
}

/// The faults that a background task has reported last.
#[derive(Default)]
pub struct FaultReporter(Mutex<Vec<NodeFault>>);

impl FaultReporter {
    /// Replaces the faults, and logs those that begin or end.
    pub fn report(&self, found: impl IntoIterator<Item = NodeFault>) {
        let found: Vec<NodeFault> = found.into_iter().collect();
        let before = std::mem::replace(&mut *lock(&self.0), found.clone());
        for fault in found.iter().filter(|fault| !before.contains(fault)) {
            log_fault(fault);
        }
        for fault in before.iter().filter(|fault| !found.contains(fault)) {
            tracing::info!("no longer the case: {}", fault.text());
        }
    }

    pub fn current(&self) -> Vec<NodeFault> {
        lock(&self.0).clone()
    }

    /// Returns the first fault that is a problem.
    pub fn problem(&self) -> Option<NodeFault> {
        let faults = lock(&self.0);
        let is_problem = |fault: &&NodeFault| fault.severity == Severity::Problem;
        faults.iter().find(is_problem).cloned()
    }
}

/// The reporters of a node. All clones share them.
#[derive(Clone, Default)]
pub struct FaultReporters(Arc<Mutex<Vec<Weak<FaultReporter>>>>);

impl FaultReporters {
    /// Adds a reporter until the result and its clones are dropped.
    #[must_use]
    pub fn register(&self) -> Arc<FaultReporter> {
        let reporter = Arc::default();
        let mut all = lock(&self.0);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&reporter));
        reporter
    }

    fn current(&self) -> Vec<NodeFault> {
        let all = Vec::from_iter(lock(&self.0).iter().filter_map(Weak::upgrade));
        all.iter().flat_map(|reporter| reporter.current()).collect()
    }
}

impl Agent {
    /// Returns the current faults, in no order. It waits for no other node.
    pub async fn faults(&self, inputs: FaultInputs<'_>) -> Result<Vec<NodeFault>, Stopped> {
        let FaultInputs { members, stats, .. } = inputs;
        let mut faults = self.reporters.current();
        faults.extend(self.readiness.fault().await?);
        faults.extend(replica_lag::faults(self, inputs).await?);
        faults.extend(self.namesakes.fault(members, self.clock.now().wall));
        faults.extend(members::other_allocators(self.dialer.tls(), members));
        if let Some(own) = members.iter().find(|named| named.member.ours) {
            faults.extend(members::of(stats, own.member.addr, members));
        }
        Ok(faults)
    }
}

/// Logs a fault that has begun.
pub fn log_fault(fault: &NodeFault) {
    tracing::warn!(code = %fault.code.name(), subject = %fault.subject, "{}", fault.text());
}

/// Each change is a single push or replacement, so the value of a poisoned lock is valid.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
