//! The members that a node remembers for its next start, and for the time in which it is alone.

use std::{net::IpAddr, sync::Arc, time::Duration};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weft_protocol::{membership::MemberUpdate, model::NodeId};
use weft_transport::{Handle, RetryLog};

use crate::{AgentError, tables::Reply};

/// Pause after a write of the member list, for each member in it, so that the written bytes per second do not grow with the
/// cluster. A small cluster needs a short pause: after a power failure, the last changes may be its only valid addresses.
const WRITE_PAUSE_PER_MEMBER: Duration = Duration::from_millis(10);
/// Pause after a failed write of the member list.
const WRITE_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Keeps the member list, with this node in it.
pub trait KnownMembers: Send + Sync {
    fn members(&self) -> Reply<'_, Vec<MemberUpdate>>;

    fn set_members(&self, members: Vec<MemberUpdate>) -> Reply<'_, ()>;

    /// Gives the next start of a node without a data directory a new id. It keeps its entries and its labels.
    fn forget_id(&self) -> Result<(), AgentError>;
}

/// Sets the address that a node advertises from its next start on.
pub fn set_address(members: &mut [MemberUpdate], node: NodeId, ip: IpAddr) {
    for member in members {
        if member.identity.node == node {
            member.identity.addr.set_ip(ip);
        }
    }
}

/// Stores the member list after each change, and once more at the end.
///
/// With a shared secret, a node forgets members that stay away. It then stores `last_others`, the last ones that it has known.
pub async fn remember(
    handle: Handle,
    store: Arc<dyn KnownMembers>,
    mut last_others: Option<Vec<MemberUpdate>>,
    stop: CancellationToken,
) {
    let mut changed = handle.members_changed();
    let (log, mut is_last) = (RetryLog::default(), false);
    // The first list contains the address of this node, which it keeps at the next start.
    changed.mark_changed();
    while !is_last {
        is_last = tokio::select! {
            biased;
            () = stop.cancelled() => true,
            reported = changed.changed() => reported.is_err(),
        };
        let Ok(mut members) = handle.member_states().await else {
            return;
        };
        // This node is the last one in the list.
        if let Some((last, (_, others))) = last_others.as_mut().zip(members.split_last()) {
            if others.is_empty() {
                members.extend_from_slice(last);
            } else {
                others.clone_into(last);
            }
        }
        let count = u32::try_from(members.len()).unwrap_or(u32::MAX);
        let mut pause = WRITE_PAUSE_PER_MEMBER * count;
        if let Err(error) = store.set_members(members).await {
            if log.is_new(&error) {
                tracing::warn!(%error, "cannot store the member list, retrying");
            }
            pause = pause.max(WRITE_RETRY_AFTER);
            changed.mark_changed();
        }
        if !is_last {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = sleep(pause) => {}
            }
        }
    }
}
