//! Asks addresses for members, and for their member lists.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};
use weft_protocol::{
    membership::{MemberStatus, MemberUpdate},
    model::NodeId,
    node::{MEMBERS_REQUEST, SeedList},
};
use weft_transport::{
    Handle, MemberView, RetryLog, Stopped,
    streams::{Dialer, DirectSession, Service, StreamError},
};

use super::resolve;
use crate::{
    address::{Advertised, HostPort},
    host::Host,
    reachability::{CHECKED_WITHIN, PeerReachability},
};

/// Time limit for a response of a possible duplicate of this node, or of a seed.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of remembered addresses that are contacted at a time.
pub(super) const CONCURRENT_REQUESTS_MAX: usize = 32;
/// Interval at which the seeds are asked while no other member is alive.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// Interval at which the seeds are asked while other members are alive.
const ASK_SEEDS_EVERY: Duration = Duration::from_mins(5);

/// Requests the member list of a node.
pub async fn ask(dialer: &Dialer, node: NodeId, addr: SocketAddr) -> Result<Bytes, StreamError> {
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
pub struct MemberSearch {
    pub reachability: PeerReachability,
    pub host: Arc<dyn Host>,
    pub handle: Handle,
    pub dialer: Dialer,
    pub seeds: watch::Sender<Vec<HostPort>>,
    pub advertised: Advertised,
}

impl MemberSearch {
    /// Runs until the node stops.
    pub async fn run(&self) -> Result<(), Stopped> {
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
            addresses.retain(|address| !self.advertised.reaches_this_node(*address));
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
    pub async fn nodes_in_reach(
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
        addresses.retain(|address| !self.advertised.reaches_this_node(*address));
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
        resolve(&*self.host, &seeds, log).await
    }

    async fn node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        let asked = self.dialer.node_at(addr, ANSWER_WITHIN);
        self.dialer.connect_with(addr, asked).await.ok()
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
        let list = self
            .members_of(self.dialer.session(there, addr), ANSWER_WITHIN)
            .await
            .ok()?;
        Some((addr, list.members))
    }

    /// Returns the member list of a node that this one does not know as alive.
    pub(super) async fn members_of(
        &self,
        mut session: DirectSession<'_>,
        limit: Duration,
    ) -> Result<SeedList, StreamError> {
        let (there, addr) = (session.node(), session.address());
        // That node then knows this one, and at which address it was reached. Release 0.1.0 only sends its member list.
        let checked = self
            .reachability
            .check_in(&mut session, CHECKED_WITHIN)
            .await;
        if let Err(error) = &checked {
            tracing::debug!(%addr, %error, "the member cannot check the address of this node");
        }
        let reply = session.call(Service::Sync, MEMBERS_REQUEST, limit).await?;
        // The first sync follows.
        session.keep();
        let list = SeedList::decode(&reply).map_err(|malformed| StreamError::BadAnswer {
            addr,
            reason: malformed.to_string(),
        })?;
        let is_behind_nat =
            checked.is_ok_and(|checked| !checked.at_advertised && !checked.at_source);
        let mut advertised = list.members.iter().map(|member| member.identity);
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
        Ok(list)
    }
}
