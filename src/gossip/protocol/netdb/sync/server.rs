//! Anti-entropy, server side: which parts of the hash tree differ, and which log entries the client lacks.
//!
//! A response is exact and split into pages. **Rule S:** the client advances a log only when it has received all
//! missing log entries up to a signed head.

use std::collections::BTreeMap;

use super::{
    super::{
        logs::{BucketSet, Log, LogStore, Replica, SignedHead, Sums, WIDTH, differing},
        message::{
            Deltas, Fetch, LogCompletion, LogDelta, LogSummary, SEQ_MAX, SyncQuery, SyncRequest,
            SyncResponse, SyncResult,
        },
    },
    LogId, NetDbConfig, RejectReason,
};
use crate::{
    model::{Mutation, NetworkId},
    wire::codec,
};

/// Estimated size of a log in a response without its log entries, in bytes. It counts towards the page size.
const DELTA_HEAD: usize = 128;

/// Answers a request. `synced` states whether the initial sync of the network is complete on this node.
pub(crate) fn answer(
    config: &NetDbConfig,
    store: &mut LogStore,
    request: SyncRequest,
    synced: bool,
) -> Result<SyncResponse, RejectReason> {
    let SyncRequest { network, ask } = request;

    let answer = match ask {
        SyncQuery::Buckets(sums) => {
            let replica = store.replica_mut(network);
            replica.map(|replica| differing_buckets(replica, &sums).map(SyncResult::Differs))
        }
        SyncQuery::Parts(buckets) => {
            let replica = store.replica_mut(network);
            replica.map(|replica| differing_parts(replica, &buckets).map(SyncResult::Differs))
        }
        SyncQuery::Fetch(fetch) => {
            sign_heads(store, network, &fetch.scope);
            let replica = store.replica(network);
            replica.map(|replica| {
                deltas(config, store, replica, &fetch, synced).map(SyncResult::Deltas)
            })
        }
    };
    let answer = answer.transpose()?.unwrap_or(SyncResult::NotCarried);
    Ok(SyncResponse { network, answer })
}

/// Signs the heads of this node's logs in a part of a network.
fn sign_heads(store: &mut LogStore, network: NetworkId, scope: &BucketSet) {
    let replica = store.replica(network);
    let logs = replica.into_iter().flat_map(|it| it.logs_in(scope, None));
    let unsigned = logs.filter(|log| log.current_signed_head().is_none());
    for log in unsigned.map(|log| log.id).collect::<Vec<_>>() {
        store.signed_head(&log);
    }
}

fn differing_buckets(replica: &mut Replica, theirs: &Sums) -> Result<BucketSet, RejectReason> {
    if theirs.len() != WIDTH {
        return Err(RejectReason::Malformed);
    }
    let mask = differing(replica.buckets(), theirs);
    let mut scope = BucketSet::empty();
    for bucket in (0u8..).take(WIDTH).filter(|bucket| mask >> bucket & 1 == 1) {
        scope.push(bucket, u64::MAX);
    }
    Ok(scope)
}

fn differing_parts(
    replica: &mut Replica,
    theirs: &[(u8, Sums)],
) -> Result<BucketSet, RejectReason> {
    let mut scope = BucketSet::empty();
    if theirs.len() > WIDTH || !theirs.windows(2).all(|pair| pair[0].0 < pair[1].0) {
        return Err(RejectReason::Malformed);
    }
    for (bucket, theirs) in theirs {
        if usize::from(*bucket) >= WIDTH || theirs.len() != WIDTH {
            return Err(RejectReason::Malformed);
        }
        scope.push(*bucket, differing(&replica.parts(*bucket), theirs));
    }
    Ok(scope)
}

fn deltas(
    config: &NetDbConfig,
    store: &LogStore,
    replica: &Replica,
    fetch: &Fetch,
    synced: bool,
) -> Result<Deltas, RejectReason> {
    let mut asked = BTreeMap::new();
    for summary in &fetch.logs {
        if summary.log.network != replica.network() || summary.through.max(summary.cut) > SEQ_MAX {
            return Err(RejectReason::Malformed);
        }
        asked.insert(summary.log, summary);
    }
    if !fetch.scope.is_well_formed() {
        return Err(RejectReason::Malformed);
    }
    let mut page = Deltas {
        synced,
        next: None,
        logs: Vec::new(),
    };
    let mut room = config.page;
    let in_range = |log: &&Log| fetch.through.is_none_or(|through| log.id <= through);
    for log in replica
        .logs_in(&fetch.scope, fetch.from)
        .take_while(in_range)
        .filter(|log| store.is_passed_on(&log.id))
    {
        let theirs = asked.get(&log.id).copied();
        let has = theirs.map_or((0, 0), |theirs| (theirs.through, theirs.floor));
        // The peer would reject an unsigned log.
        let Some(signed_head) = log
            .current_signed_head()
            .filter(|signed_head| signed_head.head.is_after(has.0, has.1))
        else {
            continue;
        };
        if room < DELTA_HEAD && !page.logs.is_empty() {
            page.next = Some(log.id);
            break;
        }
        let delta = missing_entries(config, replica, log, signed_head, theirs, &mut room);
        let is_complete = delta.whole.is_some();
        page.logs.push(delta);
        if !is_complete {
            page.next = Some(log.id);
            break;
        }
    }
    Ok(page)
}

/// Collects the log entries that the client lacks, within `room` bytes.
fn missing_entries(
    config: &NetDbConfig,
    replica: &Replica,
    log: &Log,
    signed_head: SignedHead,
    theirs: Option<&LogSummary>,
    room: &mut usize,
) -> LogDelta {
    let through = theirs.map_or(0, |theirs| theirs.through);
    let has = theirs.map_or(0, |theirs| theirs.through.max(theirs.cut));
    let mut entries = Vec::new();
    let mut is_complete = true;
    replica.for_each_entry(log, (has + 1, u64::MAX), |entry| {
        let before = entries.len();
        codec::encode_into(entry, &mut entries);
        // A log entry that is larger than a page is sent alone.
        if entries.len() > *room && (before > 0 || *room < config.page) {
            entries.truncate(before);
            is_complete = false;
        }
        is_complete
    });
    // The client may have received later log entries meanwhile and still be below the floor.
    let is_below = log.floor > through;
    let sends_snapshot = is_below && !config.mutated.has(Mutation::SkipSnapshot);
    let covers = is_complete || config.mutated.has(Mutation::CompleteTruncatedLog);
    let whole = covers.then(|| LogCompletion {
        signed_head,
        kept: sends_snapshot.then(|| log.existing_up_to(log.floor)),
    });
    *room = room.saturating_sub(entries.len() + DELTA_HEAD);
    LogDelta {
        log: log.id,
        entries,
        whole,
    }
}

/// Returns the log id that follows in sort order.
pub(crate) fn next_log_id(log: LogId) -> LogId {
    LogId {
        epoch: log.epoch.saturating_add(1),
        ..log
    }
}
