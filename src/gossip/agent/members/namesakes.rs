//! Other members with the name of this node, in a cluster with a shared secret. No leader keeps names unique there.
//!
//! Such a member is usually this node's predecessor, which has crashed and is not down yet. Its entries would prevent the first writes.

use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use tokio::{sync::OnceCell, time::timeout};
use weft_protocol::{
    fault::{FaultCode, FaultSubject, NodeFault, Severity},
    model::{Name, NodeId, UnixMillis},
    tables::NODES,
};
use weft_transport::{Handle, Stopped, streams::Dialer};

use super::NamedMember;

/// Time in which the members notice the end of a predecessor.
const DOWN_WITHIN: Duration = Duration::from_secs(15);

pub(crate) struct Namesakes {
    node: NodeId,
    name: Name,
    handle: Handle,
    dialer: Dialer,
    predecessors_are_down: OnceCell<()>,
}

impl Namesakes {
    pub(crate) fn new(name: &Name, handle: &Handle, dialer: &Dialer) -> Self {
        let tls = dialer.tls();
        Self {
            node: tls.node(),
            name: name.clone(),
            handle: handle.clone(),
            dialer: dialer.clone(),
            predecessors_are_down: OnceCell::new_with((!tls.has_shared_secret()).then_some(())),
        }
    }

    /// Waits until each other member with this name is down or has answered, for a limited time. Only the first call does that.
    pub(crate) fn until_predecessors_are_down(&self) -> BoxFuture<'_, Result<(), Stopped>> {
        Box::pin(async move {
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
        })
    }

    fn until_decided(&self, node: NodeId) -> BoxFuture<'_, Result<(), Stopped>> {
        Box::pin(async move {
            let Some(address) = self.handle.address(node).await? else {
                return Ok(());
            };
            let is_down = self
                .handle
                .until(move |own, _| !own.membership().is_alive(node));
            let answers = async {
                self.dialer
                    .node_at(address, DOWN_WITHIN)
                    .await
                    .is_ok_and(|there| there == node)
            };
            tokio::select! {
                biased;
                down = is_down => down,
                true = answers => Ok(()),
            }
        })
    }

    /// Returns the fault if a running member has the name of this node.
    pub(crate) fn fault(&self, members: &[NamedMember], now: UnixMillis) -> Option<NodeFault> {
        let named = members
            .iter()
            .filter(|named| named.name.as_ref() == Some(&self.name));
        let members = named.map(|named| &named.member);
        let has_secret = self.dialer.tls().has_shared_secret();
        let own = members.clone().find(|member| member.ours && has_secret)?;
        let running = members.filter(|member| {
            let known_for = Duration::from_millis(now.0.saturating_sub(member.since.0));
            !member.ours
                && member.state.is_alive()
                && (member.health.direct > 0 || known_for > DOWN_WITHIN)
        });
        running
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
            })
    }
}
