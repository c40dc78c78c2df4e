//! The [paths](weft_core::paths) to the members: this node's entry, and the faults.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use weft_core::{
    diagnosis::{
        Severity,
        fault::{FaultCode, FaultSubject, NodeFault},
        list,
    },
    model::{NetworkId, NodeId},
    paths::{PathFault, PathKind, PathsRecord, PathsView},
    tables::PATHS,
};
use weft_dataplane::WIREGUARD_INTERFACE;
use weft_transport::{Handle, PutError, Stopped};

use super::MemberDirectory;
use crate::{
    ControllerError, NamedMember,
    context::{
        faults::{FaultInputs, FaultSource, FoundFaults},
        pending_removals::{FIRST_RETRY, remove_entry},
    },
};

impl MemberDirectory {
    /// Returns the paths to the members.
    #[doc(hidden)]
    pub async fn paths(&self) -> Result<PathsView, ControllerError> {
        Ok(self.handle.paths().await?)
    }

    /// Has an entry while this node needs a tunnel to a member.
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

/// Returns whether any pair of the cluster needs a tunnel.
pub(crate) async fn has_tunnels(handle: &Handle) -> Result<bool, Stopped> {
    let is_needed_here = PathsRecord::of(&handle.path_plan().borrow()).is_some();
    Ok(is_needed_here || !handle.rows(PATHS).await?.is_empty())
}

/// Finds the members without a working path.
pub(super) struct PathFaults(pub(super) Handle);

impl FaultSource for PathFaults {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        async move { Ok(faults(&self.0.paths().await?, inputs.members)) }.boxed()
    }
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
    /// The tunnel works, but no NAT explains why the pair needs it.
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
        let names = members.iter().map(|named| match &named.name {
            Some(name) => name.to_string(),
            None => named.member.node.to_string(),
        });
        let nodes = members.iter().map(|named| named.member.node).collect();
        let (message, remedy) = cause.describe(&list(names), port);
        // A public node serves its other members.
        let is_problem = paths.is_behind_nat && cause != PathCause::Firewall;
        let severity = if is_problem {
            Severity::Problem
        } else {
            Severity::Warning
        };
        let fault = FaultCode::Path.fault(severity, FaultSubject::Nodes(nodes), message);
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
                format!("this host is behind NAT, and reaches {names} over TCP, but gets no answer over UDP"),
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
                format!("this host is behind NAT, and {names} cannot use a tunnel"),
                "upgrade it to weft 0.4.0, and run it as root with WireGuard or /dev/net/tun".to_owned(),
            ),
            Self::Firewall => (
                format!("the advertised addresses do not connect this node and {names} in both directions, so they use a tunnel, and only encrypted networks work"),
                format!("to avoid it, open TCP and UDP port {port} between them"),
            ),
        }
    }
}
