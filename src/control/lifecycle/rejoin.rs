//! Replaces the expired certificate of a running node, for example after a long outage of the leader.
//!
//! Members reject that certificate, so the node cannot renew it. It joins again with its token, as it does at a start, and keeps its
//! id and its key.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context;
use tokio::time::sleep;
use weft_cluster::Cluster;
use weft_store::Store;
use weft_transport::{
    Backoff, RetryLog, clock,
    join::{self, JoinError},
};

use crate::{MemberSettings, member, read_text};

/// Limit of a pause before the expiry. The clock may jump meanwhile.
const CHECK_EVERY: Duration = Duration::from_mins(1);
/// Time limit of one attempt, and the pause after it.
const JOINED_WITHIN: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn when_expired(
    cluster: Arc<Cluster>,
    store: Store,
    settings: MemberSettings,
    advertised: SocketAddr,
) {
    let log = RetryLog::default();
    let mut pauses = Backoff::new((RETRY_AFTER, CHECK_EVERY));
    loop {
        let left = cluster.trust.certificates.time_left();
        let mut is_refused = false;
        if left.is_zero()
            && !cluster.trust.certificates.holds_authority()
            && let Err(error) = join_again(&cluster, &store, &settings, advertised, &log).await
        {
            is_refused = !is_unanswered(&error);
            if log.is_new(&error) {
                tracing::warn!(%error, "the certificate has expired, and this node cannot join again yet");
            }
        }
        // A removed node would fill the log of the leader.
        if !is_refused {
            pauses.reset();
        }
        sleep(left.clamp(pauses.next_delay(), CHECK_EVERY)).await;
    }
}

fn is_unanswered(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(JoinError::GaveUp { .. }))
}

/// Tries once for a node that starts. Returns whether it has joined, or may do so later: it has a token that no member has refused.
pub(crate) async fn may_succeed(
    cluster: &Cluster,
    store: &Store,
    settings: &MemberSettings,
    advertised: SocketAddr,
) -> bool {
    let joined = join_again(cluster, store, settings, advertised, &RetryLog::default()).await;
    joined.map_or_else(|error| is_unanswered(&error), |()| true)
}

async fn join_again(
    cluster: &Cluster,
    store: &Store,
    settings: &MemberSettings,
    advertised: SocketAddr,
    log: &RetryLog,
) -> anyhow::Result<()> {
    let token = match (&settings.token, &settings.token_file) {
        (Some(token), _) => token.parse()?,
        (None, Some(path)) => read_text(path)?.parse()?,
        (None, None) => anyhow::bail!("it has no setting `token`"),
    };
    let identity = store.identity()?.context("it has left its cluster")?;
    let newcomer = member::returning(&identity, advertised)?;
    // The members that it knows also serve if the seeds are gone.
    let mut seeds = member::resolve(settings, log).await;
    for named in cluster.members.list().await? {
        let member = named.member;
        if !member.ours && member.state.is_alive() && seeds.len() < member::ADDED_SEEDS_MAX {
            seeds.extend((!seeds.contains(&member.addr)).then_some(member.addr));
        }
    }
    let mut rng = clock::entropy();
    let joined = join::join_logged(&seeds, (&newcomer, &token), JOINED_WITHIN, &mut rng, log);
    let admission = joined.await?;
    (cluster.trust.certificates)
        .replace(&admission.credentials)
        .await?;
    tracing::info!(through = %admission.seed, "joined again, with a new certificate");
    Ok(())
}
