//! The [paths](weft_state::paths) to the members: this node's entry, and the faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::FutureExt;
use weft_agent::tables::pending_removals::{FIRST_RETRY, remove_entry};
use weft_contract::WIREGUARD_INTERFACE;
use weft_state::{
    diagnosis::{
        Severity,
        fault::{FaultCode, FaultSubject, NodeFault},
        list,
    },
    model::{NetworkId, NodeId},
    paths::{PathFault, PathKind, PathsRecord, PathsView},
    tables::{OVERLAY_PEERS, PATHS},
};
use weft_transport::{Handle, PutError, RetryLog, Stopped};

use super::MemberDirectory;
use crate::{
    Context, ControllerError, NamedMember,
    context::{
        faults::{FaultInputs, FaultSource, FoundFaults},
        lookups::is_plain,
    },
};

/// Pause after a failed write to the disk.
const STORE_RETRY_AFTER: Duration = Duration::from_secs(5);

impl MemberDirectory {
    /// Returns the paths to the members.
    #[doc(hidden)]
    pub async fn paths(&self) -> Result<PathsView, ControllerError> {
        Ok(self.handle.paths().await?)
    }

    /// Has an entry while a NAT or a firewall separates this node from a member.
    pub(crate) async fn publish_paths(self) -> Result<(), Stopped> {
        let node = self.context.node();
        let mut plan = self.handle.path_plan();
        let mut published = None;
        loop {
            let record = PathsRecord::of(&plan.borrow_and_update());
            if record != published && !self.write_paths(node, record).await? {
                tokio::time::sleep(FIRST_RETRY).await;
                continue;
            }
            published = record;
            plan.changed().await.map_err(|_closed| Stopped)?;
        }
    }

    /// Stores the lasting results of the pairs.
    pub(crate) async fn store_path_history(self) -> Result<(), Stopped> {
        let mut changes = self.handle.path_history();
        let log = RetryLog::default();
        loop {
            changes.changed().await.map_err(|_closed| Stopped)?;
            let history = changes.borrow_and_update().clone();
            let stored = (self.store).access(move |store| store.set_path_history(&history));
            if let Err(error) = stored.await {
                if log.is_new(&error) {
                    tracing::warn!(%error, "cannot store which members need a tunnel, retrying");
                }
                changes.mark_changed();
                tokio::time::sleep(STORE_RETRY_AFTER).await;
            }
        }
    }

    /// Returns whether the entry was written or removed.
    async fn write_paths(
        &self,
        node: NodeId,
        record: Option<PathsRecord>,
    ) -> Result<bool, Stopped> {
        let Some(record) = record else {
            let entry = (NetworkId::CLUSTER, PATHS.name(), PATHS.key(&node));
            return Ok(remove_entry(&self.handle, &entry).await);
        };
        let entry = PATHS.entry(&node, &record);
        match self.handle.put_entry(NetworkId::CLUSTER, entry).await {
            Err(PutError::Stopped(stopped)) => Err(stopped),
            written => Ok(written.is_ok()),
        }
    }
}

/// Returns whether any pair of the cluster has a lasting need for a tunnel.
pub(crate) async fn has_tunnels(handle: &Handle) -> Result<bool, Stopped> {
    let is_needed_here = PathsRecord::of(&handle.path_plan().borrow()).is_some();
    Ok(is_needed_here || !handle.rows(PATHS).await?.is_empty())
}

/// Returns whether a pair needs a tunnel, or will: a NAT has just appeared, or a member behind it is switched off.
pub(crate) async fn expects_tunnels(
    context: &Context,
    handle: &Handle,
) -> Result<bool, ControllerError> {
    let paths = handle.paths().await?;
    if paths.peers.values().any(|peer| peer.is_pending) || has_tunnels(handle).await? {
        return Ok(true);
    }
    let separated = separated_members(handle);
    if separated.is_empty() {
        return Ok(false);
    }
    let admitted = context.admitted_names().await?;
    Ok(separated.iter().any(|node| admitted.contains_key(node)))
}

/// Returns the members that plain VXLAN cannot reach because of a NAT or a stateful firewall.
pub(crate) fn separated_members(handle: &Handle) -> BTreeSet<NodeId> {
    handle.path_history().borrow().separated.clone()
}

/// Finds the members without a working path.
pub(super) struct PathFaults {
    pub(super) handle: Handle,
}

impl FaultSource for PathFaults {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let found = async move {
            let mut found = faults(&self.handle.paths().await?, inputs.members);
            let beyond_nat = separated_members(&self.handle);
            let plan = self.handle.path_plan().borrow().clone();
            let needed = plan.tunnels.iter().filter(|(_, tunnel)| tunnel.is_needed());
            let others = needed
                .map(|(node, _)| *node)
                .filter(|node| !beyond_nat.contains(node))
                .collect();
            for (nodes, obstacle, severity) in [
                (&beyond_nat, "NAT or a firewall", Severity::Problem),
                (&others, "a firewall or a missing route", Severity::Warning),
            ] {
                found.extend(
                    self.divided_networks(inputs, nodes, obstacle, severity)
                        .await?,
                );
            }
            Ok(found)
        };
        found.boxed()
    }
}

impl PathFaults {
    /// Finds the plain networks with endpoints on both sides of an obstacle.
    async fn divided_networks(
        &self,
        inputs: FaultInputs<'_>,
        beyond: &BTreeSet<NodeId>,
        obstacle: &str,
        severity: Severity,
    ) -> Result<Vec<NodeFault>, Stopped> {
        let is_cut_off = |named: &&NamedMember| beyond.contains(&named.member.node);
        let cut_off: Vec<_> = inputs.members.iter().filter(is_cut_off).collect();
        let own = inputs.members.iter().find(|named| named.member.ours);
        let Some(own) = own.filter(|_| !cut_off.is_empty()) else {
            return Ok(Vec::new());
        };
        let mut found = Vec::new();
        for network in inputs.networks.iter().filter(|network| is_plain(network)) {
            let rows = self.handle.rows(OVERLAY_PEERS.of(network.id)).await?;
            let owners: BTreeSet<NodeId> = rows.iter().map(|row| row.owner).collect();
            let has_endpoints = |named: &&NamedMember| owners.contains(&named.member.node);
            let others: Vec<_> = cut_off.iter().copied().filter(has_endpoints).collect();
            if others.is_empty() || !has_endpoints(&own) {
                continue;
            }
            let name = &network.name;
            let message = format!(
                "network {name} is not encrypted, and its packets cannot pass {obstacle} between this node and {}",
                names(&others)
            );
            let fault = FaultCode::Path.fault(severity, subject(&others), message);
            found.push(fault.with_remedy(": ", format!("run `weft network encrypt {name}`")));
        }
        Ok(found)
    }
}

fn names(members: &[&NamedMember]) -> String {
    list(members.iter().map(|named| match &named.name {
        Some(name) => name.to_string(),
        None => named.member.node.to_string(),
    }))
}

fn subject(members: &[&NamedMember]) -> FaultSubject {
    FaultSubject::Nodes(members.iter().map(|named| named.member.node).collect())
}

/// What is wrong with a pair. The members with the same cause share a fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PathCause {
    AllUdpBlocked,
    /// With the port of WireGuard there.
    DialFails(u16),
    TunnelFails,
    NoRelay,
    Unsupported,
    /// The tunnel works, but the pair should not need it.
    Firewall,
}

fn faults(paths: &PathsView, members: &[NamedMember]) -> Vec<NodeFault> {
    let own = members.iter().find(|named| named.member.ours);
    let port = own.map_or(0, |own| own.member.addr.port());
    let mut groups = BTreeMap::<PathCause, Vec<&NamedMember>>::new();
    for named in members {
        let Some(peer) = paths.peers.get(&named.member.node) else {
            continue;
        };
        let health = named.member.health;
        let is_silent = health.probes > 0 && health.direct == 0;
        let cause = match peer.fault {
            Some(PathFault::TunnelToMember(_)) if paths.is_udp_blocked => PathCause::AllUdpBlocked,
            Some(PathFault::TunnelToMember(endpoint)) => PathCause::DialFails(endpoint.port()),
            Some(PathFault::TunnelFromMember) => PathCause::TunnelFails,
            Some(PathFault::NoRelay) => PathCause::NoRelay,
            None if peer.is_unsupported && paths.is_behind_nat && is_silent => {
                PathCause::Unsupported
            }
            None if !peer.has_nat && peer.kind != PathKind::Direct => PathCause::Firewall,
            None => continue,
        };
        groups.entry(cause).or_default().push(named);
    }
    let describe = |(cause, members): (PathCause, Vec<&NamedMember>)| {
        let (message, remedy) = cause.describe(&names(&members), port);
        // A public node serves its other members.
        let is_problem = paths.is_behind_nat && cause != PathCause::Firewall;
        let severity = if is_problem {
            Severity::Problem
        } else {
            Severity::Warning
        };
        let fault = FaultCode::Path.fault(severity, subject(&members), message);
        fault.with_remedy(": ", remedy)
    };
    groups.into_iter().map(describe).collect()
}

impl PathCause {
    fn describe(self, names: &str, port: u16) -> (String, String) {
        let inside = format!(
            "the firewalls of both hosts must accept TCP and UDP port {port} on the interface {WIREGUARD_INTERFACE}"
        );
        match self {
            Self::AllUdpBlocked => (
                format!("this host is behind NAT or a firewall, and reaches {names} over TCP, but gets no answer over UDP"),
                "allow outgoing UDP in the router and the network of this host, and open the UDP ports of Weft there; Weft does not work without UDP".to_owned(),
            ),
            Self::DialFails(wireguard) => (
                format!("the tunnel to {names} does not work"),
                format!("open UDP port {wireguard} there; {inside}"),
            ),
            Self::TunnelFails => (
                format!("the daemon of {names} runs, but the tunnel does not work"),
                format!("`weft doctor` there shows the cause; {inside}"),
            ),
            Self::NoRelay => (
                format!("this node and {names} cannot connect to each other, and no relay connects them"),
                format!("both must reach TCP and UDP port {port} of a member without `relay = \"never\"`; `weft doctor` there shows whether it can relay"),
            ),
            Self::Unsupported => (
                format!("this host is behind NAT or a firewall, and {names} cannot use a tunnel"),
                "upgrade it to weft 0.4.0, and run it as root with WireGuard or /dev/net/tun; a node of the library has no tunnels, so it must reach this host directly".to_owned(),
            ),
            Self::Firewall => (
                format!("the advertised addresses do not connect this node and {names} in both directions, so they use a tunnel, and only encrypted networks work"),
                format!("to avoid it, repair the link between these addresses, or open TCP and UDP port {port} on it"),
            ),
        }
    }
}
