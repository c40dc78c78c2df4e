//! Corrects the boot number of a node that has reached no member at its start.
//!
//! After a rollback of its disk, the members may know a greater number than the file and the clock give. They then drop its datagrams.
//! A number that is ahead of the clock comes only from the file, so a lost start may have had the same one.
//! The number is part of the node's keys and logs, so only a restart can change it.

use std::time::Duration;

use tokio::{task::spawn_blocking, time::sleep};
use weft_agent::search::ask;
use weft_state::{
    membership::MemberStatus,
    model::{Boot, nearest_first},
    node::decode_member_list,
};
use weft_store::Store;
use weft_transport::{Handle, RetryLog, Stopped, clock, streams::Dialer};

/// Pause before each request, and after a failed write.
const RETRY_EVERY: Duration = Duration::from_secs(2);
/// Seconds by which the number can pass a correct clock, after several starts in one second.
pub(super) const AHEAD_MAX: u64 = 10;

/// Returns whether the node must restart. Its next start then has a greater number, also if no member answers.
pub(super) async fn needs_restart(
    handle: &Handle,
    dialer: &Dialer,
    store: &Store,
    own: Boot,
) -> anyhow::Result<bool> {
    let is_ahead = u64::from(own.0) > clock::wall().0 / 1_000 + AHEAD_MAX;
    let may_be_repeated = is_ahead && store.confirmed_boot()? != Some(own);
    let known = known_boot(handle, dialer).await?;
    let Some(boot) = known.filter(|known| *known > own || (*known == own && may_be_repeated))
    else {
        return Ok(false);
    };
    let log = RetryLog::default();
    loop {
        let store = store.clone();
        let Err(error) = spawn_blocking(move || store.confirm_next_boot(boot)).await? else {
            return Ok(true);
        };
        if log.is_new(&error) {
            tracing::warn!(%error, "cannot store the boot number that other members know, retrying");
        }
        sleep(RETRY_EVERY).await;
    }
}

/// Asks one member after another until one answers. Returns the number that it knows for this node.
async fn known_boot(handle: &Handle, dialer: &Dialer) -> Result<Option<Boot>, Stopped> {
    for turn in 0_usize.. {
        sleep(RETRY_EVERY).await;
        let mut members = handle.members().await?;
        let own = members
            .iter()
            .position(|member| member.ours)
            .ok_or(Stopped)?;
        let own = members.remove(own);
        members.retain(|member| member.state != MemberStatus::Left);
        let members = nearest_first(own.node, members, |member| member.node);
        let Some(at) = turn.checked_rem(members.len()) else {
            // With a shared secret, a node knows no member before its search has found one.
            if dialer.tls().has_shared_secret() {
                continue;
            }
            break;
        };
        let reply = ask(dialer, members[at].node, members[at].addr).await;
        let Ok(Ok(listed)) = reply.map(|reply| decode_member_list(&reply)) else {
            continue;
        };
        let found = listed.into_iter().find(|known| {
            // The membership reports a copy that runs at another address.
            let is_copy = known.state.is_alive() && known.identity.addr != own.addr;
            known.identity.node == own.node && !is_copy
        });
        return Ok(found.map(|known| known.identity.boot));
    }
    Ok(None)
}
