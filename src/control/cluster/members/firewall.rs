//! Whether this node is behind a stateful firewall without NAT, as a home with IPv6 is.
//!
//! Replies pass such a firewall, so gossip seems to work, and no address shows it. The evidence is a member that answers this node, but
//! cannot connect to it. A broken link fails in both directions, and a firewall that has let members in before counts as a fault.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use tokio::time::sleep;
use weft_agent::reachability::PeerReachability;
use weft_state::{model::NodeId, paths::PairRoute};
use weft_transport::{Backoff, Handle, Stopped, host_address::host_addresses};

use crate::context::local_store::LocalStore;

/// Number of failed connections in a row that show a firewall. Overload or the end of a fault may explain one.
const FAILURES: usize = 2;
/// Time limit for an answer. An overloaded member waits several times longer than usual for its connection.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// First and longest interval at which a running check looks whether a NAT has made it unnecessary.
const CHECKS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(250));
/// Delay until a member that has not answered is asked again.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// Asks a member to connect to this node, and reports a firewall to the paths. Returns `false` if the member has not answered.
pub async fn detect_firewall(
    reachability: &PeerReachability,
    handle: &Handle,
    node: NodeId,
    address: SocketAddr,
) -> Result<bool, Stopped> {
    if handle.paths().await?.is_behind_nat {
        return Ok(true);
    }
    let own = handle.own_state().await?.identity.addr.ip();
    let asked = async {
        for _ in 0..FAILURES {
            match reachability
                .check_within(node, address, ANSWER_WITHIN)
                .await
            {
                Ok(answer) if answer.at_advertised || answer.source != own => return Ok(true),
                Ok(_) => {}
                Err(_silent) => return Ok(false),
            }
        }
        tracing::info!(%node, "a firewall keeps a member from connecting to this node, opening a tunnel");
        handle.report_firewall(node).await.map(|()| true)
    };
    let has_nat = async {
        let mut checks = Backoff::new(CHECKS);
        while !handle.paths().await?.is_behind_nat {
            checks.wait().await;
        }
        Ok(true)
    };
    tokio::select! {
        result = asked => result,
        result = has_nat => result,
    }
}

/// Asks each member to which this node opens a tunnel: after a restart, an upgrade, or a join through a host of the same site.
pub(crate) async fn watch_for_firewall(
    reachability: PeerReachability,
    handle: Handle,
    store: LocalStore,
) -> Result<(), Stopped> {
    let mut plans = handle.path_plan();
    let mut callers = reachability.direct_callers();
    let own = handle.own_state().await?.identity.addr.ip();
    let mut farthest = FarthestCaller::read(store, own).await;
    let mut decided = BTreeSet::new();
    loop {
        let current = callers.borrow_and_update().clone();
        farthest.update(current).await;
        let plan = plans.borrow_and_update().clone();
        decided.retain(|node| plan.tunnels.contains_key(node));
        let mut is_pending = false;
        for (&node, tunnel) in &plan.tunnels {
            let PairRoute::Dial(address) = tunnel.route else {
                continue;
            };
            if decided.contains(&node)
                || farthest.was_open_to(address.ip())
                || detect_firewall(&reachability, &handle, node, address).await?
            {
                decided.insert(node);
            } else {
                is_pending = true;
            }
        }
        tokio::select! {
            changed = plans.changed() => changed.map_err(|_closed| Stopped)?,
            Ok(()) = callers.changed() => {}
            () = sleep(RETRY_AFTER), if is_pending => {}
        }
    }
}

/// The most distant member that has connected to this node at its current address. A neighbour does not pass the router.
struct FarthestCaller {
    store: LocalStore,
    own: IpAddr,
    subnets: Vec<IpNet>,
    caller: Option<IpAddr>,
}

impl FarthestCaller {
    async fn read(store: LocalStore, own: IpAddr) -> Self {
        let stored = store.access(move |store| store.farthest_caller(own)).await;
        let caller = stored.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read whether members have reached this node, checking again");
            None
        });
        let subnets = host_addresses()
            .into_iter()
            .map(|(subnet, _)| subnet)
            .collect();
        Self {
            store,
            own,
            subnets,
            caller,
        }
    }

    async fn update(&mut self, callers: BTreeSet<IpAddr>) {
        let own = self.own;
        for caller in callers {
            if self.was_open_to(caller) {
                continue;
            }
            self.caller = Some(caller);
            let stored = (self.store).access(move |store| store.set_farthest_caller(own, caller));
            if let Err(error) = stored.await {
                tracing::warn!(%error, "cannot store that members reach this node");
            }
        }
    }

    /// Returns whether a member that is at least as far away has connected.
    fn was_open_to(&self, member: IpAddr) -> bool {
        let is_neighbour = |ip: IpAddr| self.subnets.iter().any(|subnet| subnet.contains(&ip));
        (self.caller).is_some_and(|caller| is_neighbour(member) || !is_neighbour(caller))
    }
}
