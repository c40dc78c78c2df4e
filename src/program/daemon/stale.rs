//! Connects the [stale entries](weft_core::stale) of the node with its overlay driver, which sends their echoes.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc};

use weft_core::{model::NodeId, stale::AwayMember};
use weft_driver::{EchoSender, Overlay};
use weft_store::Store;
use weft_transport::{Handle, Stopped};

use super::{DaemonError, entry_journal::EntryJournal};
use crate::config::Config;

/// Lets the node keep stale entries. If its previous run has left endpoints, it begins with the entries of that run.
pub(super) async fn start(
    config: &Config,
    node: NodeId,
    store: &Store,
    handle: &Handle,
    overlay: &Overlay,
) -> Result<(), DaemonError> {
    let earlier = match store.endpoints()?.iter().any(|endpoint| endpoint.joined) {
        true => EntryJournal::next_to(&config.socket).read(node).await,
        false => Vec::new(),
    };
    let away = handle
        .keep_stale_entries(config.keep_stale_for, earlier)
        .await;
    overlay
        .set_away(nodes(&away.map_err(anyhow::Error::from)?))
        .await;
    Ok(())
}

/// Sends the echoes that are due, until the node stops.
pub(super) async fn send_echoes(
    handle: Handle,
    overlay: Arc<Overlay>,
) -> Result<Infallible, Stopped> {
    let mut sender = EchoSender::new(overlay.clone());
    let (mut answering, mut had_more) = (BTreeSet::new(), false);
    loop {
        handle.until_echoes_due(had_more).await?;
        let exchange = handle.exchange_echoes(sender.take_replies()).await?;
        had_more = exchange.has_more;
        match had_more {
            true => sender.send(&exchange.echoes).await,
            false => sender = EchoSender::new(overlay.clone()),
        }
        log_changes(&mut answering, &exchange.away);
        overlay.set_away(nodes(&exchange.away)).await;
    }
}

fn nodes(away: &[AwayMember]) -> BTreeSet<NodeId> {
    away.iter().map(|member| member.node).collect()
}

fn log_changes(answering: &mut BTreeSet<NodeId>, away: &[AwayMember]) {
    let now = away.iter().filter(|member| member.endpoints > 0);
    let now: BTreeSet<NodeId> = now.map(|member| member.node).collect();
    for node in now.difference(answering) {
        tracing::info!(%node, "daemon of a member is away: its endpoints answer, keeping their routes and names");
    }
    for node in answering.difference(&now) {
        tracing::info!(%node, "routes and names of a member are no longer stale");
    }
    *answering = now;
}
