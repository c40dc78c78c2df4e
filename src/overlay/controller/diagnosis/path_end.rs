//! Gathers the facts of one end of a traced connection: its sandbox, the kernel state of its network, and its tunnel.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

use futures_util::future::OptionFuture;
use tokio::{
    net::TcpSocket,
    time::{Instant, sleep, timeout},
};
use weft_cluster::ControllerError;
use weft_core::{
    diagnosis::{
        Check, Finding,
        evidence::Cause,
        firewall::{IncomingPacket, Opening},
        packets::PacketHook,
        trace::{EndFacts, EndQuery, KernelFacts, ProbeQuery, SandboxFacts},
    },
    model::{Family, NetworkRecord, Port, PortProtocol},
    overlay::{ComparedItem, ProbeDepth, StateItemKind, TunnelSettings, is_encrypted},
};
use weft_dataplane::{Inspector, OpenSandbox, Pinger};
use weft_dns as dns;

use super::{
    firewall::{self, FirewallError},
    probe::{PROBE_WITHIN, Probe, ProbeKind, ProbeServer, ProbeSource},
    trace::ConnectionTracer,
};

/// Number of pings within the time limit of a probe.
const PINGS: u32 = 3;
/// Time in which the daemon repairs the kernel state.
const REPAIRED_WITHIN: Duration = Duration::from_millis(200);

/// The facts of a sandbox, and why those of its firewall are incomplete.
struct InspectedSandbox {
    facts: SandboxFacts,
    unread: Option<FirewallError>,
}

impl ConnectionTracer {
    pub(super) async fn inspect_end(&self, query: &EndQuery) -> Result<EndFacts, ControllerError> {
        let network = self.context.network_by_id(query.own.network).await?;
        let own = self
            .store
            .own_endpoint_by_id(network.id, query.own.id)
            .await?;
        let service = query.probe.as_ref().and_then(|it| it.service);
        let is_inside = |address: &IpAddr| {
            network
                .subnets
                .iter()
                .any(|it| it.prefix.0.contains(address))
        };
        // Another node must not make a container connect to an address outside of its network.
        if own.is_none()
            || !service
                .iter()
                .map(|it| &it.0)
                .chain([&query.peer_address])
                .all(is_inside)
        {
            let (network, endpoint) = (network.name, query.own.name.to_string());
            return Err(ControllerError::NoSuchEndpoint { network, endpoint });
        }
        let (sandbox, kernel, tunnels, host) = tokio::try_join!(
            Box::pin(self.inspect_sandbox(&network, query)),
            self.inspect_kernel(&network, query),
            self.host
                .measure_tunnels(Some(query.peer_node), usize::MAX, ProbeDepth::Thorough),
            Box::pin(self.host.check_own_host()),
        )?;
        let used = (
            TunnelSettings::port_of(&network),
            is_encrypted(&network.options),
        );
        let mut findings = host.findings;
        if let Some(error) = sandbox.as_ref().and_then(|sandbox| sandbox.unread.as_ref()) {
            let text = format!(
                "the firewall inside {} is not checked: {error}",
                query.own.name
            );
            findings.push(Check::Firewall.warning(text));
        }
        let mut tunnels = tunnels.into_iter();
        let mut facts = EndFacts {
            tunnel: tunnels
                .find(|it| kernel.is_some() && (it.port, it.wireguard_port.is_some()) == used),
            sandbox: sandbox.map(|sandbox| sandbox.facts),
            kernel,
            findings,
        };
        if query.probe.is_some()
            && let Some(cause) = Box::pin(self.explain_path(network, query, &facts)).await
        {
            facts.findings.push(Finding {
                command: cause.command,
                ..Check::Dataplane.problem(cause.text)
            });
        }
        Ok(facts)
    }

    /// Observes the tunnel or the connection of a source, if it has failed.
    async fn explain_path(
        &self,
        network: NetworkRecord,
        query: &EndQuery,
        facts: &EndFacts,
    ) -> Option<Cause> {
        let tunnel = facts.tunnel.as_ref().filter(|tunnel| !tunnel.is_healthy());
        let error = facts
            .sandbox
            .as_ref()
            .and_then(|sandbox| sandbox.connected.clone()?.err());
        if tunnel.is_none() && error.is_none() {
            return None;
        }
        let members = self.client.asked_members().await.ok()?;
        if let Some(tunnel) = tunnel {
            return Some(
                self.peers
                    .explain_tunnel(&members, tunnel, false)
                    .await?
                    .cause,
            );
        }
        let probe = Probe {
            source: ProbeSource::Container(
                self.sandboxes
                    .open_sandbox(&network, query.own.id)
                    .await
                    .ok()??
                    .into(),
            ),
            network: network.into(),
            kind: ProbeKind::Connection {
                target: Box::new(query.peer.clone()),
                node: query.peer_node,
                to: (query.peer_address, query.port?.number).into(),
                server: ProbeServer::Application,
            },
        };
        let error = io::Error::other(error?);
        let cause = self.observer.explain_probe(&members, &probe, &error).await;
        cause.filter(|cause| cause.text != error.to_string())
    }

    /// A difference counts only if it remains after a repair.
    async fn inspect_kernel(
        &self,
        network: &NetworkRecord,
        query: &EndQuery,
    ) -> Result<Option<KernelFacts>, ControllerError> {
        let facts = self.compare_path(network, query).await?;
        let is_as_desired = |it: &KernelFacts| {
            (it.knows_peer || query.peer_node == self.context.node())
                && [&it.forwarding, &it.filters, &it.services]
                    .iter()
                    .all(|it| it.is_empty())
        };
        if facts.as_ref().is_none_or(is_as_desired) {
            return Ok(facts);
        }
        sleep(REPAIRED_WITHIN).await;
        self.compare_path(network, query).await
    }

    async fn compare_path(
        &self,
        network: &NetworkRecord,
        query: &EndQuery,
    ) -> Result<Option<KernelFacts>, ControllerError> {
        let driver = self.registry.driver(&network.driver);
        let view = OptionFuture::from(driver.as_ref().map(|it| it.dataplane(network.id)));
        let Some(view) = view.await.flatten() else {
            return Ok(None);
        };
        let mut facts = KernelFacts {
            is_in_memory: !view.carries_packets,
            knows_peer: (view.compared.iter())
                .any(|it| it.is_of(&query.peer) && it.desired.is_some()),
            forwarding: view.problem.into_iter().collect(),
            ..KernelFacts::default()
        };
        let is_on_path = |it: &&ComparedItem| match it.kind {
            StateItemKind::Link => it.is_of(&query.own) || !it.name.starts_with("endpoint"),
            StateItemKind::Fdb | StateItemKind::Neighbour => it.is_of(&query.peer),
            StateItemKind::Address | StateItemKind::VtepAllowlist => true,
        };
        for item in view
            .compared
            .iter()
            .filter(|it| it.differs())
            .filter(is_on_path)
        {
            match item.kind == StateItemKind::VtepAllowlist {
                true => facts.filters.push(item.describe()),
                false => facts.forwarding.push(item.describe()),
            }
        }
        if query.probe.as_ref().is_some_and(|it| it.service.is_some()) {
            let services = self.services.compare(network.id).await.into_iter();
            facts.services.extend(
                services
                    .filter(ComparedItem::differs)
                    .map(|it| it.describe()),
            );
        }
        Ok(Some(facts))
    }

    async fn inspect_sandbox(
        &self,
        network: &NetworkRecord,
        query: &EndQuery,
    ) -> Result<Option<InspectedSandbox>, ControllerError> {
        let id = query.own.id;
        let stored = self.store.access(move |store| store.sandbox(id)).await?;
        // The sandbox of a virtual machine is not a path.
        let Some(path) = stored
            .map(|it| it.path)
            .filter(|it| Path::new(it).is_absolute())
        else {
            return Ok(None);
        };
        let gateway = network
            .subnets
            .iter()
            .find(|it| it.prefix.0.contains(&query.own_address));
        let dns = gateway.and_then(|it| self.sandbox_dns.server(id, it.gateway));
        let facts = inspect(path, query, dns).await;
        let facts = facts
            .inspect_err(|error| tracing::warn!(%error, "cannot inspect a sandbox for a trace"));
        Ok(facts.ok())
    }
}

/// `dns` is the server at which this node answers in the sandbox.
async fn inspect(
    path: String,
    query: &EndQuery,
    dns: Option<SocketAddr>,
) -> io::Result<InspectedSandbox> {
    let sandbox = OpenSandbox::at(Path::new(&path))?.ok_or(io::ErrorKind::NotFound)?;
    let inspector = Inspector::open(Some(sandbox)).await?;
    let (own, peer) = (query.own_address, query.peer_address);
    let replies_from = query.probe.is_none().then_some(own);
    let mut facts = SandboxFacts {
        path,
        interface: inspector.interface(own, query.own.mac).await?,
        route: inspector.route(peer, replies_from).await,
        ..SandboxFacts::default()
    };
    let mut unread = None;
    if let Some(probe) = &query.probe {
        send_probes(&inspector, query, (probe, dns), &mut facts).await;
    } else if let Some(port) = query.port {
        facts.listening = inspector.listening(port.protocol).await?;
        let packet = IncomingPacket {
            port,
            family: Family::of(own),
            interface: facts.interface.as_ref().map(|it| it.name.clone()),
            source: Some(peer),
            destination: Some(own),
        };
        let (firewall, error) =
            firewall::read(&inspector, &[packet.family], firewall::BRIEF_LIMIT).await;
        unread = error;
        let owner = firewall.dropping(&packet).pop();
        facts.firewall = owner.map(|owner| {
            let command = firewall::open_for_all(&firewall, &owner, &packet);
            // An opening for the source alone leaves the bans of others in effect.
            let for_source = || {
                let peers = Vec::from_iter(packet.source.map(Into::into));
                owner.command_for(
                    PacketHook::Input,
                    &[Opening {
                        port,
                        peers,
                        is_reply: false,
                    }],
                )
            };
            (owner.describe(), command.unwrap_or_else(for_source))
        });
    }
    Ok(InspectedSandbox { facts, unread })
}

async fn send_probes(
    inspector: &Inspector,
    query: &EndQuery,
    (probe, dns): (&ProbeQuery, Option<SocketAddr>),
    facts: &mut SandboxFacts,
) {
    let peer = query.peer_address;
    let mtu = facts.interface.as_ref().map_or(0, |it| it.mtu as usize);
    let pings = async {
        let mut pinger = inspector.run(move || Pinger::open(peer)).await?;
        let small = ping(&mut pinger, 0).await?;
        Ok((small, ping(&mut pinger, mtu).await.is_err()))
    };
    let resolve = probe
        .name
        .as_ref()
        .zip(dns)
        .map(|(name, server)| async move {
            let socket = inspector.run(move || dns::query::connect(server)).await?;
            timeout(
                PROBE_WITHIN,
                dns::query::query(&socket, name, Family::of(peer)),
            )
            .await?
        });
    let connect = |(address, port): (IpAddr, Option<_>)| {
        let port = port.filter(|it: &Port| it.protocol == PortProtocol::Tcp);
        port.map(|port| connect(inspector, (address, port.number).into()))
    };
    let (pings, resolved, connected, balanced): (io::Result<_>, _, _, _) = tokio::join!(
        pings,
        OptionFuture::from(resolve),
        OptionFuture::from(connect((peer, query.port))),
        OptionFuture::from(probe.service.and_then(connect)),
    );
    let micros = |time: io::Result<Duration>| {
        let time = time.map_err(|error| error.to_string())?;
        Ok(u64::try_from(time.as_micros()).unwrap_or(u64::MAX))
    };
    facts.loses_large = pings.as_ref().is_ok_and(|(_, is_lost)| *is_lost);
    facts.ping = Some(micros(pings.map(|(time, _)| time)));
    facts.resolved = resolved.map(|it| it.map_err(|error| error.to_string()));
    (facts.connected, facts.balanced) = (connected.map(micros), balanced.map(micros));
}

async fn ping(pinger: &mut Pinger, size: usize) -> io::Result<Duration> {
    for _ in 1..PINGS {
        if let Ok(time) = pinger.ping(size, PROBE_WITHIN / PINGS).await {
            return Ok(time);
        }
    }
    pinger.ping(size, PROBE_WITHIN / PINGS).await
}

/// Opens a connection, and closes it without data.
async fn connect(inspector: &Inspector, to: SocketAddr) -> io::Result<Duration> {
    let open = if to.is_ipv4() {
        TcpSocket::new_v4
    } else {
        TcpSocket::new_v6
    };
    let (socket, start) = (inspector.run(open).await?, Instant::now());
    timeout(PROBE_WITHIN, socket.connect(to)).await??;
    Ok(start.elapsed())
}
