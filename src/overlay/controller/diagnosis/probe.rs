//! One probe from a container or from the namespace of a network, and the explanation of its failure.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::future::try_join_all;
use tokio::time::timeout;
use weft_core::{
    diagnosis::{
        Check,
        evidence::{Cause, CauseKind},
    },
    model::{EndpointId, EndpointRecord, Family, Name, NetworkRecord, NodeId},
    overlay::{TunnelSettings, is_encrypted},
};
use weft_dataplane::{Inspector, connect_from, ends_in_weft, send_syn, transfer};
use weft_dns as dns;

use super::{
    calls::AskedMembers,
    host::{tcp, udp},
    host_flows::{HostFlow, HostSubject},
    observation::{InnerFlow, Observation, PacketObserver, repeat_during},
    sandboxes::OwnSandbox,
};

/// Time limit of a probe: longer than the first retransmission of TCP.
pub(super) const PROBE_WITHIN: Duration = Duration::from_millis(1_500);
/// Number of queries in a probe of names. Each has another source port, as those of an application.
const QUERIES: usize = 4;
/// Addresses for documentation (RFC 5737, RFC 3849). They stand for a client of a published port, and for a name server.
pub(super) const OUTSIDE_V4: [u8; 4] = [203, 0, 113, 1];
const OUTSIDE_V6: [u16; 8] = [0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1];

#[derive(Clone)]
pub(super) struct Probe {
    pub(super) network: Arc<NetworkRecord>,
    pub(super) source: ProbeSource,
    pub(super) kind: ProbeKind,
}

#[derive(Clone)]
pub(super) enum ProbeSource {
    Container(Arc<OwnSandbox>),
    /// The namespace of the network, from which the process of published ports connects.
    Ports(Arc<Inspector>),
}

#[derive(Clone)]
pub(super) enum ProbeKind {
    /// Sends no packet.
    Interface,
    Name {
        server: SocketAddr,
        name: String,
    },
    Connection {
        target: Box<EndpointRecord>,
        node: NodeId,
        to: SocketAddr,
        server: ProbeServer,
    },
    Service {
        name: Name,
        to: SocketAddr,
        target_port: u16,
    },
}

/// What accepts a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeServer {
    /// Weft, at a port of the application.
    Redirected {
        closed_port: u16,
    },
    /// Weft, at its own port, which the firewall of a container need not permit.
    OwnPort {
        closed_port: Option<u16>,
    },
    Application,
    /// The kernel of the application, which gets only a SYN: the policy permits no other port.
    Unopened,
}

impl Probe {
    pub(super) async fn attempt(&self) -> io::Result<()> {
        let inspector = match &self.source {
            ProbeSource::Container(sandbox) => &sandbox.inspector,
            ProbeSource::Ports(inspector) => inspector,
        };
        let client = |to: &SocketAddr| self.sandbox().is_none().then(|| outside(to.ip()));
        let late = |what| move |_elapsed| io::Error::new(io::ErrorKind::TimedOut, what);
        match &self.kind {
            ProbeKind::Interface => self.check_interface().await,
            ProbeKind::Name { server, name } => {
                let family = Family::of(self.own_address(server.ip()));
                let queries = (0..QUERIES).map(|_| async {
                    let socket = inspector.visit(|| dns::query::connect(*server))?;
                    let found = dns::query::query(&socket, name, family).await?;
                    let address = found.first().copied();
                    address.ok_or_else(|| io::Error::other("the answer has no address"))
                });
                timeout(PROBE_WITHIN, try_join_all(queries))
                    .await
                    .map_err(late("the query is not answered"))?
                    .map(drop)
            }
            ProbeKind::Connection {
                to,
                server: ProbeServer::Application,
                ..
            } => {
                let connected = timeout(PROBE_WITHIN, connect_from(inspector, client(to), *to));
                connected
                    .await
                    .map_err(late("the connection is not answered"))?
            }
            ProbeKind::Connection {
                to,
                server: ProbeServer::Unopened,
                ..
            }
            | ProbeKind::Service { to, .. } => send_syn(inspector, *to, PROBE_WITHIN).await,
            ProbeKind::Connection { to, server, .. } => {
                if let ProbeServer::Redirected { closed_port }
                | ProbeServer::OwnPort {
                    closed_port: Some(closed_port),
                } = *server
                    && self.sandbox().is_some()
                    && !ends_in_weft(inspector, (to.ip(), closed_port).into()).await
                {
                    return send_syn(inspector, *to, PROBE_WITHIN).await;
                }
                transfer(inspector, client(to), *to, PROBE_WITHIN).await
            }
        }
    }

    async fn check_interface(&self) -> io::Result<()> {
        let Some(sandbox) = self.sandbox() else {
            return Ok(());
        };
        let actual = sandbox.interface().await?;
        let difference = sandbox
            .expected
            .difference(actual.as_ref(), "the container");
        difference.map_or(Ok(()), |text| Err(io::Error::other(text)))
    }

    pub(super) fn sandbox(&self) -> Option<&OwnSandbox> {
        match &self.source {
            ProbeSource::Container(sandbox) => Some(sandbox),
            ProbeSource::Ports(_) => None,
        }
    }

    /// Returns whether a container has refused only the invented client of a published port.
    pub(super) fn may_spare_clients(&self, cause: &Cause) -> bool {
        self.sandbox().is_none() && cause.is_of_container && cause.selects_peers
    }

    /// Returns the destination, if it is a container.
    pub(super) fn target(&self) -> Option<(NodeId, EndpointId)> {
        let ProbeKind::Connection { target, node, .. } = &self.kind else {
            return None;
        };
        Some((*node, target.id))
    }

    /// Returns the address of the source in the family of another one, or else its first.
    fn own_address(&self, other: IpAddr) -> IpAddr {
        let addresses = self
            .sandbox()
            .map_or(&[][..], |sandbox| &sandbox.expected.addresses);
        let same = addresses
            .iter()
            .find(|own| own.is_ipv4() == other.is_ipv4());
        same.or(addresses.first())
            .copied()
            .unwrap_or(outside(other))
    }

    /// Describes what does not work if it fails.
    pub(super) fn effect(&self, own: &Name, members: &AskedMembers) -> String {
        let source = match self.sandbox() {
            Some(sandbox) => sandbox.describe(own),
            None => format!("an outside client of a published port of {own}"),
        };
        match &self.kind {
            ProbeKind::Interface => {
                format!("{source} is cut off from network {}", self.network.name)
            }
            ProbeKind::Name { .. } => format!("{source} resolves no names"),
            ProbeKind::Service { name, to, .. } => {
                format!("{source} does not reach service {name} at {to}")
            }
            ProbeKind::Connection {
                target,
                node,
                to,
                server,
            } => {
                let node = members.get(node).map_or(own, |member| &member.name);
                let place = match server {
                    ProbeServer::OwnPort { .. } => to.ip().to_string(),
                    ProbeServer::Redirected { .. }
                    | ProbeServer::Application
                    | ProbeServer::Unopened => to.to_string(),
                };
                format!(
                    "{source} does not reach {} on {node} at {place}",
                    target.name
                )
            }
        }
    }

    fn flow(&self, peer: IpAddr, ports: Vec<weft_core::model::Port>) -> InnerFlow {
        InnerFlow {
            network: self.network.id,
            endpoint: self.sandbox().map(|sandbox| sandbox.endpoint),
            own: self.own_address(peer),
            peer,
            peer_mac: None,
            ports,
            is_local: false,
        }
    }
}

impl PacketObserver {
    /// Repeats a failed probe under observation. Returns `None` if it succeeds now.
    pub(super) async fn explain_probe(
        &self,
        members: &AskedMembers,
        probe: &Probe,
        error: &io::Error,
    ) -> Option<Cause> {
        let (client, server) = self.observations(probe);
        let server = server
            .as_ref()
            .map(|(node, observation)| (*node, observation));
        let found = self.find_cause(members, &client, server);
        let (cause, has_succeeded) =
            repeat_during(found, async || probe.attempt().await.is_ok()).await;
        let is_of_name = matches!(probe.kind, ProbeKind::Name { .. });
        let cause = cause.filter(|cause| {
            // The engine translates each query for its resolver.
            let is_of_engine =
                matches!(probe.kind, ProbeKind::Name { server, .. } if server.ip().is_loopback());
            !is_of_engine || cause.kind != CauseKind::Translation
        });
        let mut cause = cause.unwrap_or_else(|| {
            let node = self.context.own_name();
            self.unknown_cause(if is_of_name && error.kind() == io::ErrorKind::TimedOut {
                format!(
                    "no rule drops the query, and the process weft-dns of {node} does not answer it"
                )
            } else {
                error.to_string()
            })
        });
        if cause.check == Check::Dataplane && is_of_name {
            cause.check = Check::Names;
        }
        (!has_succeeded).then_some(cause)
    }

    fn observations(&self, probe: &Probe) -> (Observation, Option<(NodeId, Observation)>) {
        let here = |inner| Observation {
            is_client: true,
            inner: Some(inner),
            host: None,
        };
        let local = |peer: SocketAddr| InnerFlow {
            is_local: true,
            ..probe.flow(peer.ip(), vec![udp(peer.port())])
        };
        let (target, node, to) = match &probe.kind {
            ProbeKind::Interface => return (here(local((OUTSIDE_V4, 9).into())), None),
            ProbeKind::Name { server, .. } => return (here(local(*server)), None),
            ProbeKind::Service {
                to, target_port, ..
            } => {
                return (
                    here(probe.flow(to.ip(), vec![tcp(to.port()), tcp(*target_port)])),
                    None,
                );
            }
            ProbeKind::Connection {
                target, node, to, ..
            } => (target, *node, to),
        };
        let own = self.context.node();
        let tunnel = |peer| {
            let subject = HostSubject::Tunnel {
                port: TunnelSettings::port_of(&probe.network),
                is_encrypted: is_encrypted(&probe.network.options),
            };
            (node != own).then_some(HostFlow {
                peer,
                subject,
                is_active: false,
            })
        };
        let outgoing = InnerFlow {
            peer_mac: Some(target.mac),
            ..probe.flow(to.ip(), vec![tcp(to.port())])
        };
        let incoming = InnerFlow {
            endpoint: Some(target.id),
            own: outgoing.peer,
            peer: outgoing.own,
            peer_mac: probe.sandbox().map(|sandbox| sandbox.expected.mac),
            ..outgoing.clone()
        };
        let server = Observation {
            is_client: false,
            inner: Some(incoming),
            host: tunnel(own),
        };
        (
            Observation {
                host: tunnel(node),
                ..here(outgoing)
            },
            Some((node, server)),
        )
    }
}

/// Returns an address outside of all networks, in the family of another one.
pub(super) fn outside(family: IpAddr) -> IpAddr {
    if family.is_ipv4() {
        OUTSIDE_V4.into()
    } else {
        OUTSIDE_V6.into()
    }
}
