//! Other members at the start of this node: the stored member list, and the search for members.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, sleep, timeout_at},
};
use tokio_util::sync::CancellationToken;
use weft_api::http::types::{Code, Failure};
use weft_controller::Controller;
use weft_core::{
    membership::{MemberStatus, MemberUpdate},
    model::NodeId,
    node::{MEMBERS_REQUEST, decode_member_list},
    wire::codec,
};
use weft_store::Store;
use weft_transport::{
    Handle, MemberView, RetryLog, Stopped,
    streams::{Dialer, Service, StreamError},
};

use super::{address::Advertised, member};
use crate::{DaemonError, config::Seed};

/// Pause after a write of the member list, for each member in it, so that the written bytes per second do not grow with the
/// cluster. A small cluster needs a short pause: after a power failure, the last changes may be its only valid addresses.
const WRITE_PAUSE_PER_MEMBER: Duration = Duration::from_millis(10);
/// Pause after a failed write of the member list.
const WRITE_RETRY_AFTER: Duration = Duration::from_secs(5);
/// Time limit for a response of a possible duplicate of this node, or of a seed.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of remembered addresses that are contacted at a time.
pub(super) const CONCURRENT_REQUESTS_MAX: usize = 32;
/// Interval at which the seeds are asked while no other member is alive.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// Interval at which the seeds are asked while other members are alive.
const ASK_SEEDS_EVERY: Duration = Duration::from_mins(5);

/// Reads the stored member list.
pub(super) fn remembered(store: &Store) -> Result<Vec<MemberUpdate>, DaemonError> {
    let Some(bytes) = store.members()? else {
        return Ok(Vec::new());
    };
    Ok(codec::decode(&bytes).unwrap_or_else(|malformed| {
        tracing::warn!(%malformed, "cannot read the stored member list; it is ignored");
        Vec::new()
    }))
}

/// Passes the stored member list to the node.
pub(super) async fn restore(
    handle: &Handle,
    remembered: Vec<MemberUpdate>,
) -> Result<(), DaemonError> {
    let recalled = handle.apply_members(remembered).await;
    Ok(recalled.map_err(anyhow::Error::from)?)
}

/// Returns the error of a node that was removed from the cluster.
pub(super) fn removed() -> DaemonError {
    let message = "this node was removed from the cluster; to join again, choose another --data-dir, or empty this one";
    Failure::new(Code::Removed, message).into()
}

/// Closes each new connection. Members that start at the same time ask this node, and would otherwise wait until their time limit.
pub(super) async fn close_connections(listener: &TcpListener) -> Infallible {
    while listener.accept().await.is_ok() {}
    std::future::pending().await
}

pub(super) async fn ask(
    dialer: &Dialer,
    node: NodeId,
    addr: SocketAddr,
) -> Result<Bytes, StreamError> {
    let request = Bytes::from_static(MEMBERS_REQUEST);
    dialer
        .call(node, addr, Service::Sync, request, ANSWER_WITHIN)
        .await
}

/// Searches other members while none is alive: after a restart of all hosts, all addresses may have changed or have been exchanged.
///
/// It contacts the seeds and every remembered address, and accepts any member that responds there. While others are alive, it
/// contacts only seeds that are not among them, at a longer interval: after a long partition, both sides may have outdated
/// addresses of each other.
#[derive(Clone)]
pub(super) struct MemberSearch {
    pub(super) controller: Controller,
    pub(super) handle: Handle,
    pub(super) dialer: Dialer,
    pub(super) seeds: watch::Sender<Vec<Seed>>,
    pub(super) advertised: Advertised,
}

impl MemberSearch {
    /// Runs until the node stops.
    pub(super) async fn run(&self) -> Result<(), Stopped> {
        let (log, mut asked, mut turn) = (RetryLog::default(), Instant::now(), 0);
        let mut changed = self.handle.members_changed();
        loop {
            sleep(ASK_EVERY).await;
            let members = self.handle.live_members().await?.into_iter();
            let alive: BTreeSet<NodeId> = members.map(|(node, _)| node).collect();
            let is_alone = alive.len() <= 1;
            if !is_alone && asked.elapsed() < ASK_SEEDS_EVERY {
                // Only a change can leave this node alone.
                let _periodic = timeout_at(asked + ASK_SEEDS_EVERY, changed.changed()).await;
                continue;
            }
            asked = Instant::now();
            let seeds = self.resolve_seeds(&log).await;
            let mut addresses: BTreeSet<SocketAddr> = seeds.into_iter().collect();
            if is_alone {
                addresses.extend(self.remembered(&self.handle.members().await?, turn));
                turn += 1;
            }
            addresses.retain(|address| !self.advertised.reaches_this_daemon(*address));
            let answers = addresses
                .into_iter()
                .map(|addr| self.members_at(&alive, addr));
            for (addr, found) in join_all(answers).await.into_iter().flatten() {
                if log.is_new(addr) {
                    tracing::info!(%addr, "found another member, received its member list");
                }
                self.handle.apply_members(found).await?;
            }
        }
    }

    /// Returns the nodes that complete a handshake at the seeds, or at the next few remembered addresses.
    pub(super) async fn nodes_in_reach(
        &self,
        log: &RetryLog,
        turn: usize,
    ) -> Result<Vec<(NodeId, SocketAddr)>, Stopped> {
        let mut addresses = self.resolve_seeds(log).await;
        let members = self.handle.members().await?;
        addresses.extend(self.remembered(&members, turn));
        // If all addresses have changed, another member may have found this node.
        let nodes = members.iter().map(|member| member.node).collect();
        let claimed = self.handle.claimed_addresses(nodes).await?;
        addresses.extend(claimed.into_iter().take(CONCURRENT_REQUESTS_MAX));
        let plan = self.handle.path_plan().borrow().clone();
        let routes = plan.tunnels.values().filter_map(|tunnel| tunnel.streams);
        let routes = routes.chain(plan.known_addresses.values().copied());
        addresses.extend(routes.take(CONCURRENT_REQUESTS_MAX));
        addresses.retain(|address| !self.advertised.reaches_this_daemon(*address));
        let found =
            (addresses.into_iter()).map(async |addr| Some((self.node_at(addr).await?, addr)));
        Ok(join_all(found.collect::<Vec<_>>())
            .await
            .into_iter()
            .flatten()
            .collect())
    }

    async fn resolve_seeds(&self, log: &RetryLog) -> Vec<SocketAddr> {
        let seeds = self.seeds.borrow().clone();
        member::resolve(&seeds, log).await
    }

    async fn node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.node_within(addr, ANSWER_WITHIN).await.ok()
    }

    pub(super) async fn node_within(
        &self,
        addr: SocketAddr,
        limit: Duration,
    ) -> Result<NodeId, StreamError> {
        let asked = self.dialer.tls().node_at(addr, limit);
        self.dialer.connect_with(addr, asked).await
    }

    /// Returns the next few addresses at which members were last seen. Another member may have one of them now, or the former
    /// address of this node.
    fn remembered(&self, members: &[MemberView], turn: usize) -> Vec<SocketAddr> {
        let others = members.iter().filter(|member| !member.ours);
        let others = others.filter(|member| member.state != MemberStatus::Left);
        let foreign = self.handle.path_history().borrow().foreign.clone();
        let known: Vec<SocketAddr> = others
            .filter(|member| foreign.get(&member.node) != Some(&member.addr))
            .map(|member| member.addr)
            .chain(self.advertised.former)
            .collect();
        let rounds = known.chunks(CONCURRENT_REQUESTS_MAX);
        let round = turn.checked_rem(rounds.len()).unwrap_or(0);
        known
            .chunks(CONCURRENT_REQUESTS_MAX)
            .nth(round)
            .unwrap_or_default()
            .to_vec()
    }

    /// Returns the member list of the node at `addr`, whatever its id. Returns `None` if it is one of `alive`.
    async fn members_at(
        &self,
        alive: &BTreeSet<NodeId>,
        addr: SocketAddr,
    ) -> Option<(SocketAddr, Vec<MemberUpdate>)> {
        let there = self.node_at(addr).await?;
        if alive.contains(&there) {
            return None;
        }
        Some((
            addr,
            self.members_of(there, addr, ANSWER_WITHIN).await.ok()?,
        ))
    }

    /// Returns the member list of a node that this one does not know as alive.
    pub(super) async fn members_of(
        &self,
        there: NodeId,
        addr: SocketAddr,
        limit: Duration,
    ) -> Result<Vec<MemberUpdate>, StreamError> {
        // That node then knows this one, and at which address it was reached. Release 0.1.0 only sends its member list.
        let checked = self
            .controller
            .reachability
            .check_reachability(there, addr)
            .await;
        if let Err(error) = &checked {
            tracing::debug!(%addr, %error, "the member cannot check the address of this node");
        }
        let reply = (self.dialer).call_directly(there, addr, Service::Sync, MEMBERS_REQUEST, limit);
        let members =
            decode_member_list(&reply.await?).map_err(|malformed| StreamError::BadAnswer {
                addr,
                reason: malformed.to_string(),
            })?;
        let is_behind_nat =
            checked.is_ok_and(|checked| !checked.at_advertised && !checked.at_source);
        let mut advertised = members.iter().map(|member| member.identity);
        let is_translated = advertised.any(|member| member.node == there && member.addr != addr);
        // A new address is confirmed on a stream, which would use the tunnel to the former one.
        let has_tunnel = self
            .handle
            .path_plan()
            .borrow()
            .tunnels
            .contains_key(&there);
        if is_behind_nat || is_translated || has_tunnel {
            // The caller notices a stop with its next request.
            let _ = self.handle.add_member_address(there, addr).await;
        }
        Ok(members)
    }
}

/// Stores the address that this node advertises from its next start on.
pub(super) fn store_address(store: &Store, node: NodeId, ip: IpAddr) -> Result<(), DaemonError> {
    let mut members = remembered(store)?;
    for member in &mut members {
        if member.identity.node == node {
            member.identity.addr.set_ip(ip);
        }
    }
    Ok(store.set_members(&codec::encode(&members))?)
}

/// Stores the member list after each change, and once more at the end.
///
/// With a shared secret, a node forgets members that stay away. It then stores `last_others`, the last ones that it has known.
pub(super) async fn remember(
    handle: Handle,
    store: Store,
    mut last_others: Option<Vec<MemberUpdate>>,
    stop: CancellationToken,
) {
    let mut changed = handle.members_changed();
    let (log, mut is_last) = (RetryLog::default(), false);
    // The first list contains the address of this node, which it keeps at the next start.
    changed.mark_changed();
    while !is_last {
        is_last = tokio::select! {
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
        let store = store.clone();
        let written =
            tokio::task::spawn_blocking(move || store.set_members(&codec::encode(&members)));
        let mut pause = WRITE_PAUSE_PER_MEMBER * count;
        if let Ok(Err(error)) = written.await {
            if log.is_new(&error) {
                tracing::warn!(%error, "cannot store the member list, retrying");
            }
            pause = pause.max(WRITE_RETRY_AFTER);
            changed.mark_changed();
        }
        if !is_last {
            tokio::select! {
                () = stop.cancelled() => {}
                () = sleep(pause) => {}
            }
        }
    }
}
