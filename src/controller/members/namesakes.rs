//! Other members with the name of this node, in a cluster with a shared secret. No leader keeps names unique there.
//!
//! Such a member is usually this node's predecessor, which has crashed and is not down yet. Its entries would prevent the first writes.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::{
    sync::OnceCell,
    time::{sleep, timeout},
};
use weft_core::{
    diagnosis::{
        Severity,
        fault::{FaultCode, FaultSubject},
    },
    model::{Name, NodeId},
    tables::NODES,
};
use weft_transport::{Handle, Stopped, clock, streams::Tls};

use crate::{
    Dependencies,
    context::faults::{FaultInputs, FaultSource, FoundFaults, known_faults},
};

/// Time in which the members notice the end of a predecessor.
const DOWN_WITHIN: Duration = Duration::from_secs(15);
/// Interval of the check during that time.
const CHECK_EVERY: Duration = Duration::from_millis(20);

pub(crate) struct Namesakes {
    node: NodeId,
    name: Name,
    handle: Handle,
    tls: Tls,
    predecessors_are_down: OnceCell<()>,
}

impl Namesakes {
    pub(super) fn new(parts: &Dependencies) -> Self {
        Self {
            node: parts.node,
            name: parts.name.clone(),
            handle: parts.handle.clone(),
            tls: parts.tls.clone(),
            predecessors_are_down: OnceCell::new_with(
                (!parts.tls.has_shared_secret()).then_some(()),
            ),
        }
    }

    /// Waits until each other member with this name is down or has answered, for a limited time. Only the first call does that.
    pub(crate) async fn until_predecessors_are_down(&self) -> Result<(), Stopped> {
        let wait = || {
            Box::pin(async {
                let rows = self.handle.rows(NODES).await?.into_iter();
                let namesakes =
                    rows.filter(|row| row.record.name == self.name && row.key != self.node);
                let decided = try_join_all(Vec::from_iter(
                    namesakes.map(|row| self.until_decided(row.key)),
                ));
                // After the time limit, the status reports the duplicate.
                timeout(DOWN_WITHIN, decided)
                    .await
                    .map_or(Ok(()), |decided| decided.map(drop))
            })
        };
        self.predecessors_are_down
            .get_or_try_init(wait)
            .await
            .copied()
    }

    async fn until_decided(&self, node: NodeId) -> Result<(), Stopped> {
        let Some(address) = self.handle.address(node).await? else {
            return Ok(());
        };
        let is_down = async {
            while self.handle.is_alive(node).await? {
                sleep(CHECK_EVERY).await;
            }
            Ok(())
        };
        let answers = async {
            self.tls
                .node_at(address, DOWN_WITHIN)
                .await
                .is_ok_and(|there| there == node)
        };
        tokio::select! {
            down = is_down => down,
            true = answers => Ok(()),
        }
    }
}

impl FaultSource for Namesakes {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let named = inputs
            .members
            .iter()
            .filter(|named| named.name.as_ref() == Some(&self.name));
        let members = named.map(|named| &named.member);
        let Some(own) = members
            .clone()
            .find(|member| member.ours && self.tls.has_shared_secret())
        else {
            return known_faults(Vec::new());
        };
        let now = clock::wall();
        let running = members.filter(|member| {
            let known_for = Duration::from_millis(now.0.saturating_sub(member.since.0));
            !member.ours
                && member.state.is_alive()
                && (member.health.direct > 0 || known_for > DOWN_WITHIN)
        });
        let fault = running
            .min_by_key(|member| (member.boot, member.node))
            .map(|other| {
                let is_newer = (own.boot, own.node) > (other.boot, other.node);
                let severity = if is_newer {
                    Severity::Problem
                } else {
                    Severity::Warning
                };
                let message = format!(
                    "the member at {} also has the name {}",
                    other.addr, self.name
                );
                let fault = FaultCode::DuplicateName.fault(
                    severity,
                    FaultSubject::Nodes(vec![other.node]),
                    message,
                );
                fault.with_remedy(": ", "give each node a name of its own")
            });
        known_faults(Vec::from_iter(fault))
    }
}
