//! Connects the [stale entries](weft_core::stale) of the node with its overlay driver, which sends their echoes.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::sleep;
use weft_core::{model::NodeId, stale::AwayMember};
use weft_driver::{EchoSender, Overlay};
use weft_store::Store;
use weft_transport::{
    Handle, MemberView, Stopped,
    streams::{Dialer, StreamError},
};

use super::{DaemonError, entry_journal::EntryJournal};
use crate::config::Config;

/// Interval at which the address of a member with stale entries is checked.
const CHECK_EVERY: Duration = Duration::from_millis(500);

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

/// Releases the stale entries of a member when another node answers at its address. That node may belong to another allocator or
/// cluster, and have a network with the same VNI and addresses.
pub(super) async fn release_replaced_hosts(
    handle: Handle,
    dialer: Dialer,
) -> Result<Infallible, Stopped> {
    let is_replaced = async |member: &MemberView| {
        // In another site, a private address may be that of any node.
        if dialer.route(member.node, member.addr) != Some(member.addr) {
            return false;
        }
        match dialer.tls().node_at(member.addr, CHECK_EVERY).await {
            Ok(there) => there != member.node,
            Err(error) => matches!(error, StreamError::ForeignCluster { .. }),
        }
    };
    loop {
        let away = nodes(&handle.away_members().await?);
        if away.is_empty() {
            handle.until_echoes_due(false).await?;
        } else {
            let mut members = handle.members().await?;
            members.retain(|member| away.contains(&member.node));
            let replaced = join_all(Vec::from_iter(members.iter().map(&is_replaced))).await;
            for (member, _) in members
                .iter()
                .zip(replaced)
                .filter(|(_, is_replaced)| *is_replaced)
            {
                tracing::info!(node = %member.node, address = %member.addr, "another node has the address of a member that is down, releasing its routes and names");
                handle.release_stale(member.node).await?;
            }
        }
        sleep(CHECK_EVERY).await;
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
