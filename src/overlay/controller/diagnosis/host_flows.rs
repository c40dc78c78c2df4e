//! The packets between two hosts in an observation: gossip, tunnels, and the probes of published ports.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::{net::UdpSocket, time::timeout};
use weft_cluster::{ControllerError, context::OVERLAY, networks::encryption};
use weft_core::{
    diagnosis::{
        Check,
        evidence::{Cause, CauseKind, HostRole, INSIDE_WIREGUARD, PlaceKind},
        firewall::Opening,
        packets::PacketFilter,
    },
    model::{Name, NodeId, Port},
    overlay::{ProbeDepth, WIREGUARD_PREFIX, wireguard_address},
    paths::PairRoute,
    tables::WIREGUARD,
};
use weft_dataplane::{Inspector, WIREGUARD_INTERFACE};
use weft_transport::host_address::is_own;

use super::{
    host::{HostCheckPurpose, OwnHost, tcp, udp},
    observation::{ObservedPlace, PacketObserver, REPEAT_EVERY},
};

/// Time after which the process of WireGuard counts as hung.
const WIREGUARD_WITHIN: Duration = Duration::from_secs(2);
/// Shorter than the first round of a measurement, so that it sends one small and one large probe.
const ONE_ROUND: Duration = Duration::from_millis(150);

/// Packets between this host and another one.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct HostFlow {
    pub(super) peer: NodeId,
    pub(super) subject: HostSubject,
    /// Whether the observing node sends packets itself.
    pub(super) is_active: bool,
}

/// The packets that have failed.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum HostSubject {
    Streams,
    Datagrams,
    Tunnel { port: u16, is_encrypted: bool },
    Published(Port),
}

impl PacketObserver {
    /// Returns the inside of WireGuard if the packets pass it, and the host.
    pub(super) async fn host_places(
        &self,
        flow: &HostFlow,
        is_client: bool,
    ) -> Result<Vec<ObservedPlace>, ControllerError> {
        let handle = &self.handle;
        let members = handle.members().await?;
        let peer = members.iter().find(|member| member.node == flow.peer);
        let (Some(peer), Ok(inspector)) = (peer.map(|peer| peer.addr), Inspector::open(None).await)
        else {
            return Ok(Vec::new());
        };
        let host = self.host.own_host().await?;
        let facts = host.inspect(HostCheckPurpose::Status).await.1;
        let wireguard = handle.record(WIREGUARD, flow.peer).await?;
        let wireguard = wireguard.map(|record| record.endpoint.port());
        let mut role = HostRole {
            openings: host.openings(peer, wireguard),
            closed: host.closed_ports(),
            predicted: facts
                .iter()
                .flat_map(|facts| facts.dropped_ports(&host.closed_ports()))
                .collect(),
            may_accept_others: false,
        };
        let name = self.context.own_name().to_string();
        let mut places = Vec::new();
        let mut known_senders = Vec::new();
        let subject = match flow.subject {
            HostSubject::Streams => vec![tcp(host.setup.port), tcp(peer.port())],
            HostSubject::Datagrams => vec![udp(host.setup.port), udp(peer.port())],
            HostSubject::Tunnel {
                port,
                is_encrypted: false,
            } => {
                known_senders.extend(members.iter().map(|member| member.addr.ip()));
                vec![udp(port)]
            }
            HostSubject::Tunnel {
                port,
                is_encrypted: true,
            } => {
                places.extend(self.inside_wireguard(flow.peer, port, is_client).await);
                // The trace of the host would miss the packets, and report them as lost there.
                if self.avoids_address(flow.peer, peer.ip()) {
                    return Ok(places);
                }
                host.wireguard_port
                    .into_iter()
                    .chain(wireguard)
                    .map(udp)
                    .collect()
            }
            HostSubject::Published(port) => {
                let firewall = facts
                    .as_ref()
                    .filter(|_| !is_client)
                    .map(|facts| &facts.firewall);
                role = host.published_role(firewall, port, peer.ip()).await;
                vec![port]
            }
        };
        let ports = role.openings.iter().map(|(port, ..)| *port);
        let ports: BTreeSet<Port> = ports.chain(subject.iter().copied()).collect();
        let filter = PacketFilter {
            address: peer.ip(),
            ports: ports.into_iter().collect(),
            known_senders,
        };
        let mut facts = self.place_facts(name, PlaceKind::Host(role), filter, !is_client);
        let route = inspector
            .route_facts(peer.ip(), host.setup.address.filter(|own| is_own(*own)))
            .await;
        let interfaces = route
            .interface
            .iter()
            .map(|link| link.name.clone())
            .collect();
        facts.subject = subject;
        facts.route = Some(route);
        places.push(ObservedPlace {
            inspector,
            interfaces,
            facts,
        });
        Ok(places)
    }

    /// Returns whether the encrypted packets of a member have another address than its advertised one: that of a NAT or a relay.
    fn avoids_address(&self, peer: NodeId, advertised: IpAddr) -> bool {
        let plan = self.handle.path_plan().borrow().clone();
        plan.tunnels
            .get(&peer)
            .is_some_and(|tunnel| match tunnel.route {
                PairRoute::Dial(called) => called.ip() != advertised,
                PairRoute::Listen => tunnel.has_nat,
                PairRoute::Port => tunnel.is_needed(),
            })
    }

    async fn inside_wireguard(
        &self,
        peer: NodeId,
        port: u16,
        is_client: bool,
    ) -> Option<ObservedPlace> {
        let opening = vec![inside_wireguard(port)];
        let role = HostRole {
            openings: vec![(udp(port), opening.clone(), opening)],
            ..HostRole::default()
        };
        let filter = PacketFilter {
            address: wireguard_address(peer).into(),
            ports: vec![udp(port)],
            known_senders: Vec::new(),
        };
        let name = format!("{}{INSIDE_WIREGUARD}", self.context.own_name());
        Some(ObservedPlace {
            inspector: Inspector::open(None).await.ok()?,
            interfaces: vec![WIREGUARD_INTERFACE.to_owned()],
            facts: self.place_facts(name, PlaceKind::Host(role), filter, !is_client),
        })
    }

    /// Sends packets to all ports of the other node, so that one remedy opens all that a rule closes. Their fate is in the trace.
    pub(super) async fn stimulate(&self, flow: &HostFlow) {
        let members = self.handle.members().await.unwrap_or_default();
        let peer = members.iter().find(|member| member.node == flow.peer);
        let Some(peer) = peer.filter(|_| flow.is_active) else {
            return;
        };
        let datagram = async {
            let any = if peer.addr.is_ipv4() {
                IpAddr::from([0; 4])
            } else {
                IpAddr::from([0; 16])
            };
            UdpSocket::bind((any, 0))
                .await?
                .send_to(&[], peer.addr)
                .await
        };
        let _traced = tokio::join!(
            timeout(
                ONE_ROUND,
                self.host
                    .measure_tunnels(Some(flow.peer), usize::MAX, ProbeDepth::Quick)
            ),
            self.tls.node_at(peer.addr, REPEAT_EVERY),
            datagram,
        );
    }

    pub(super) async fn hung_wireguard(&self, flow: &HostFlow) -> Option<Cause> {
        let HostSubject::Tunnel {
            is_encrypted: true, ..
        } = flow.subject
        else {
            return None;
        };
        let overlay = Name::new(OVERLAY).ok()?;
        timeout(WIREGUARD_WITHIN, encryption::view(&self.registry, &overlay))
            .await
            .err()?;
        let node = self.context.own_name();
        let text =
            format!("the process weft-wireguard of {node} does not respond, and will be replaced");
        Some(Cause::new(
            CauseKind::Process,
            Check::Kernel,
            self.context.node(),
            text,
        ))
    }
}

impl OwnHost {
    /// Returns each port of the members, with the incoming and the outgoing packets that depend on it. While TCP is closed, the other
    /// node cannot be asked to send its packets, so all ports depend on that.
    fn openings(
        &self,
        peer: SocketAddr,
        wireguard: Option<u16>,
    ) -> Vec<(Port, Vec<Opening>, Vec<Opening>)> {
        let members = self
            .setup
            .peers
            .iter()
            .filter(|address| address.is_ipv4() == peer.is_ipv4());
        let members: BTreeSet<IpNet> = members.copied().map(IpNet::from).collect();
        let opening = |port, is_reply| Opening {
            port,
            peers: members.iter().copied().collect(),
            is_reply,
        };
        let own = self.setup.port;
        let request = |port| vec![opening(udp(port), false)];
        let mut all = vec![(udp(own), request(own), request(peer.port()))];
        for &port in &self.setup.tunnel_ports {
            let mut incoming = request(port);
            let mut outgoing = request(port);
            if Some(port) == self.wireguard_port {
                let inner = self
                    .setup
                    .encrypted_ports
                    .iter()
                    .map(|port| inside_wireguard(*port));
                outgoing = request(wireguard.unwrap_or(port));
                outgoing.extend(inner.clone());
                incoming.extend(inner);
            }
            all.push((udp(port), incoming, outgoing));
        }
        let mut incoming = vec![opening(tcp(own), false), opening(tcp(peer.port()), true)];
        let mut outgoing = vec![opening(tcp(peer.port()), false), opening(tcp(own), true)];
        for (_, more_incoming, more_outgoing) in &all {
            incoming.extend_from_slice(more_incoming);
            outgoing.extend_from_slice(more_outgoing);
        }
        let streams = BTreeSet::from([own, peer.port()]).into_iter();
        all.extend(streams.map(|port| (tcp(port), incoming.clone(), outgoing.clone())));
        all
    }
}

fn inside_wireguard(port: u16) -> Opening {
    Opening {
        port: udp(port),
        peers: vec![WIREGUARD_PREFIX.into()],
        is_reply: false,
    }
}
