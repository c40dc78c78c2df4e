//! Ends the claims of this node when it shows a later entry. They then [expire](super::expiry), like an entry at the end of its TTL.
//!
//! A claim is compared with the visible entry after each of its writes, and then with each change. So a later entry also ends it if
//! that is removed again at once. A node without claims reads no changes.

use futures_util::future::OptionFuture;
use weft_protocol::{
    model::{Hlc, NodeId},
    watch::WatchFilter,
};
use weft_transport::{ChangeReader, Stopped};

use super::{pending_removals::Place, request::BATCH_MAX};
use crate::Agent;

/// Runs until the node stops.
pub(super) async fn end_lost(agent: &Agent) -> Result<(), Stopped> {
    let entries = &agent.temporary_entries;
    let mut changes: Option<ChangeReader> = None;
    loop {
        tokio::select! {
            biased;
            Some(read) = OptionFuture::from(changes.as_mut().map(ChangeReader::next)) => {
                let Ok(read) = read? else {
                    changes = None;
                    entries.mark_claims_unchecked();
                    continue;
                };
                let changes = read.batch.changes.into_iter().map(|revised| revised.change);
                for shown in changes.filter(|change| change.value.is_some()) {
                    handle_shown(agent, (shown.network, shown.table, shown.key), shown.written, shown.owner);
                }
            }
            places = entries.next_unchecked_claims(BATCH_MAX) => {
                let revision = *agent.handle.revision().borrow();
                changes.get_or_insert_with(|| ChangeReader::new(agent.handle.clone(), WatchFilter::default(), revision));
                compare(agent, &places).await?;
            }
        }
        if !entries.has_claims() {
            changes = None;
        }
    }
}

async fn compare(agent: &Agent, places: &[Place]) -> Result<(), Stopped> {
    for of_network in places.chunk_by(|a, b| a.0 == b.0) {
        let (network, ..) = of_network[0];
        let keys = of_network
            .iter()
            .cloned()
            .map(|(_, table, key)| (table, key));
        let visible = agent.handle.get_all(network, keys.collect()).await?;
        for shown in visible.into_iter().flatten() {
            handle_shown(
                agent,
                (network, shown.table, shown.key),
                shown.written,
                shown.owner,
            );
        }
    }
    Ok(())
}

fn handle_shown(agent: &Agent, place: Place, written: Hlc, owner: NodeId) {
    // The order is that in which the database selects the visible entry.
    let is_lost = |claimed| {
        (written, owner) > (claimed, agent.node) && !agent.defects.is_active("keep-lost-claims")
    };
    if owner != agent.node {
        agent.temporary_entries.end_claim_if(place, is_lost);
    }
}
