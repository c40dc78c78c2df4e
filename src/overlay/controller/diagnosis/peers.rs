//! Faults between this node and others: tunnels, streams and datagrams that fail, and members that are down.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc};

use futures_util::future::join_all;
use tokio::{net::TcpStream, time::timeout};
use weft_cluster::Context;
use weft_core::{
    diagnosis::{
        Check, Severity,
        absence::{AbsentMember, AddressAnswer},
        evidence::Cause,
        failures::ProbeFailure,
        host::UNREACHABLE,
    },
    model::NodeId,
    overlay::TunnelResult,
    paths::TunnelPlan,
};
use weft_transport::{
    Handle,
    streams::{Dialer, StreamError, Tls},
};

use super::{
    DiagnosisInputs,
    calls::AskedMembers,
    host::{HostInspector, udp},
    host_flows::{HostFlow, HostSubject},
    observation::{Observation, PacketObserver},
    probe::PROBE_WITHIN,
};

/// Number of members that are down and are contacted. Further ones are only listed.
const CONTACTED_MAX: usize = 8;

/// Explains the faults between this node and others.
pub(crate) struct PeerChecks {
    context: Context,
    handle: Handle,
    tls: Tls,
    dialer: Dialer,
    host: Arc<HostInspector>,
    observer: Arc<PacketObserver>,
}

impl PeerChecks {
    pub(super) fn new(
        inputs: &DiagnosisInputs<'_>,
        host: &Arc<HostInspector>,
        observer: &Arc<PacketObserver>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            handle: inputs.cluster.parts.handle.clone(),
            tls: inputs.cluster.parts.tls.clone(),
            dialer: inputs.cluster.parts.dialer.clone(),
            host: host.clone(),
            observer: observer.clone(),
        })
    }

    /// Observes a faulty tunnel. Without an exact cause, the check of the result is `Tunnels`.
    pub(super) async fn explain_tunnel(
        &self,
        members: &AskedMembers,
        tunnel: &TunnelResult,
        lacks_datagrams: bool,
    ) -> Option<ProbeFailure> {
        let subject = HostSubject::Tunnel {
            port: tunnel.port,
            is_encrypted: tunnel.wireguard_port.is_some(),
        };
        let mut cause = self
            .observe_hosts(members, tunnel.node, subject, true)
            .await?;
        if !cause.is_exact() {
            cause.check = Check::Tunnels;
            if tunnel.wireguard_port.is_none() && self.must_stay_closed(tunnel.port).await {
                cause.text += "; this host does not have its advertised address, as behind NAT: do not forward this port, but run `weft network encrypt` for their networks";
            }
        }
        let port = tunnel.wireguard_port.unwrap_or(tunnel.port);
        let explains: &[Check] = if lacks_datagrams {
            &[Check::Tunnels, Check::Gossip]
        } else {
            &[Check::Tunnels]
        };
        self.between(
            members,
            tunnel.node,
            &format!("tunnel packets to {port}/udp"),
            cause,
            explains,
        )
    }

    async fn must_stay_closed(&self, port: u16) -> bool {
        let host = self.host.own_host().await;
        host.is_ok_and(|host| host.closed_ports().contains(&udp(port)))
    }

    /// Observes the datagrams of gossip, which do not arrive.
    pub(super) async fn explain_datagrams(
        &self,
        members: &AskedMembers,
        peer: NodeId,
    ) -> Option<ProbeFailure> {
        let cause = self
            .observe_hosts(members, peer, HostSubject::Datagrams, true)
            .await?;
        self.between(
            members,
            peer,
            "the datagrams of gossip",
            cause,
            &[Check::Gossip],
        )
    }

    /// Observes the connections to a member that has not answered. Returns `None` if it accepts one now, and for a member that is
    /// down unless this host has the cause. With `asks_peer`, the member observes its end too, which may take seconds longer.
    pub(super) async fn explain_streams(
        &self,
        members: &AskedMembers,
        peer: NodeId,
        asks_peer: bool,
    ) -> Option<ProbeFailure> {
        // The packets of such a pair do not use the advertised addresses. The paths report its faults.
        let plan = self.handle.path_plan().borrow().clone();
        let has_tunnel = plan.tunnels.get(&peer).is_some_and(TunnelPlan::is_needed);
        let member = members.get(&peer).filter(|_| !has_tunnel)?;
        let address = member.listed.as_ref()?.member.addr;
        let observed = self.observe_hosts(members, peer, HostSubject::Streams, asks_peer);
        let (cause, answer) = tokio::join!(observed, self.contact(peer, address));
        let cause = cause.filter(|_| answer != AddressAnswer::Member);
        let cause = match cause.filter(|cause| cause.is_exact() || answer == AddressAnswer::None) {
            Some(cause) if cause.is_exact() || member.is_alive() => cause,
            _ if answer == AddressAnswer::Member || !member.is_alive() => return None,
            _ => self
                .observer
                .unknown_cause(format!("{}: {answer}", member.name)),
        };
        let explains = if cause.is_exact() {
            &UNREACHABLE[..]
        } else {
            &[]
        };
        self.between(
            members,
            peer,
            &format!("connections to {}/tcp", address.port()),
            cause,
            explains,
        )
    }

    /// Connects to the members that are down.
    pub(super) async fn contact_absent(
        &self,
        members: &AskedMembers,
    ) -> BTreeMap<NodeId, AbsentMember> {
        let absent = members
            .iter()
            .filter(|(node, member)| !member.is_alive() && **node != self.context.node());
        let contacted = absent.enumerate().map(async |(number, (node, member))| {
            let mut answer = None;
            if let Some(listed) = member.listed.as_ref().filter(|_| number < CONTACTED_MAX) {
                answer = Some(self.contact(*node, listed.member.addr).await);
            }
            (
                *node,
                AbsentMember {
                    name: member.name.clone(),
                    answer,
                },
            )
        });
        join_all(contacted.collect::<Vec<_>>())
            .await
            .into_iter()
            .collect()
    }

    pub(super) async fn contact(&self, node: NodeId, address: SocketAddr) -> AddressAnswer {
        let Some(address) = self.dialer.route(node, address) else {
            return AddressAnswer::None;
        };
        let connected = timeout(PROBE_WITHIN, TcpStream::connect(address));
        match tokio::join!(connected, self.tls.node_at(address, PROBE_WITHIN)) {
            (_, Ok(found)) if found == node => AddressAnswer::Member,
            (_, Ok(_)) => AddressAnswer::OtherNode,
            (_, Err(StreamError::ForeignCluster { .. })) => AddressAnswer::OtherCluster,
            (Ok(Ok(_)), Err(StreamError::NotSent { .. })) => AddressAnswer::Hangs,
            (Ok(Ok(_)), Err(_)) => AddressAnswer::OtherProgram,
            (Ok(Err(error)), _) if error.kind() == io::ErrorKind::ConnectionRefused => {
                AddressAnswer::Refused
            }
            (Ok(Err(_)) | Err(_), _) => AddressAnswer::None,
        }
    }

    async fn observe_hosts(
        &self,
        members: &AskedMembers,
        peer: NodeId,
        subject: HostSubject,
        asks_peer: bool,
    ) -> Option<Cause> {
        let observation = |peer, is_client| Observation {
            is_client,
            inner: None,
            host: Some(HostFlow {
                peer,
                subject,
                is_active: true,
            }),
        };
        let there = observation(self.context.node(), false);
        self.observer
            .find_cause(
                members,
                &observation(peer, true),
                asks_peer.then_some((peer, &there)),
            )
            .await
    }

    fn between(
        &self,
        members: &AskedMembers,
        peer: NodeId,
        what: &str,
        cause: Cause,
        explains: &[Check],
    ) -> Option<ProbeFailure> {
        let mut names = [self.context.own_name(), &members.get(&peer)?.name];
        names.sort();
        let [one, other] = names;
        Some(ProbeFailure {
            severity: Severity::Problem,
            effect: format!("{what} fail between {one} and {other}"),
            explains: if cause.is_exact() {
                explains.to_vec()
            } else {
                Vec::new()
            },
            cause,
        })
    }
}
