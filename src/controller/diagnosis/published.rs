//! Checks the published ports of this host from outside: other members send probes through its firewall, and the rules show what happens
//! to other senders.
//!
//! A restriction that may be intended is only a warning: a rate limit, a port that is closed to some senders or in one address family,
//! and a firewall between the members. For UDP ports, and in a cluster of one node, only the rules are read.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{OptionFuture, join_all};
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use weft_core::{
    diagnosis::{
        Check, Finding, Severity,
        evidence::{CauseKind, HostRole},
        failures::ProbeFailure,
        firewall::{Firewall, FirewallOwner, IncomingPacket, Opening},
        list,
    },
    model::{Family, NetworkId, NodeId, Port, PortProtocol},
    paths::PairRoute,
};
use weft_dataplane::{Inspector, TransferServer, send_syn, transfer};
use weft_transport::{
    Handle,
    clock::entropy,
    host_address::{host_addresses, is_own},
};

use super::{
    DiagnosisInputs,
    calls::{AskedMembers, BRIEF_ANSWER_WITHIN, DiagnosisClient, DiagnosisQuery},
    host::{HostInspector, OwnHost},
    host_flows::{HostFlow, HostSubject},
    observation::{Observation, PacketObserver, repeat_during},
    probe::{PROBE_WITHIN, outside},
    sandboxes::ProbeSandboxes,
};
use crate::{Context, ControllerError, Service, Services};

/// Numbers of the ports that are probed, and of the members that send.
const PORTS_MAX: usize = 16;
const SENDERS: usize = 2;
/// Number of closed ports that are observed and reported. The next request finds further ones.
const OBSERVED_MAX: usize = 8;
/// Time limit for the answer of the process.
const PROCESS_WITHIN: Duration = Duration::from_secs(3);

/// A port that this host serves.
pub(super) struct PublishedPort {
    pub(super) port: Port,
    /// What it is, in a sentence.
    title: String,
    /// Whether it is open at the address of this node, so that members can probe it.
    is_at_node: bool,
    /// The members that reach it, and those that do not.
    pub(super) reached_by: Vec<NodeId>,
    closed_to: Vec<NodeId>,
    /// Whether a connection has opened, and failed later.
    has_stalled: bool,
    server: Option<Arc<PortServer>>,
}

/// The result of the probes of a member.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum PortAnswer {
    Open,
    Closed,
    Stalls,
}

/// Receives the connections of probes to published ports, until it is dropped.
struct PortServer {
    _task: JoinSet<io::Result<()>>,
}

impl PortServer {
    /// Returns `None` if the kernel cannot redirect them.
    async fn start(ports: &[u16], address: IpAddr) -> Option<Arc<Self>> {
        let host = Inspector::open(None).await.ok()?;
        let server = TransferServer::open(&host, vec![address], ports).await;
        let server = server.ok()?;
        server.drop_translated().await.ok()?;
        let mut task = JoinSet::new();
        task.spawn(async move { server.serve().await });
        Some(Arc::new(Self { _task: task }))
    }
}

/// Probes and traces the published ports of this host.
pub(crate) struct PortChecks {
    pub(super) context: Context,
    pub(super) handle: Handle,
    pub(super) services: Services,
    pub(super) client: Arc<DiagnosisClient>,
    pub(super) host: Arc<HostInspector>,
    pub(super) sandboxes: Arc<ProbeSandboxes>,
    pub(super) observer: Arc<PacketObserver>,
}

impl PortChecks {
    pub(super) fn new(
        inputs: &DiagnosisInputs<'_>,
        client: &Arc<DiagnosisClient>,
        host: &Arc<HostInspector>,
        sandboxes: &Arc<ProbeSandboxes>,
        observer: &Arc<PacketObserver>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.context.clone(),
            handle: inputs.parts.handle.clone(),
            services: inputs.services.clone(),
            client: client.clone(),
            host: host.clone(),
            sandboxes: sandboxes.clone(),
            observer: observer.clone(),
        })
    }

    /// Returns those ports of these services on which this host listens for other hosts, after the members have probed them.
    pub(super) async fn probe_ports(
        &self,
        members: &AskedMembers,
        host: &OwnHost,
        services: &[Service],
    ) -> Vec<PublishedPort> {
        let mut ports = open_ports(host, services, self.context.own_name().as_str()).await;
        ports.shuffle(&mut entropy());
        ports.truncate(PORTS_MAX);
        let mut probed: Vec<_> = ports
            .iter_mut()
            .filter(|open| open.is_at_node && open.port.protocol == PortProtocol::Tcp)
            .collect();
        let numbers: Vec<u16> = probed.iter().map(|open| open.port.number).collect();
        let mut senders: Vec<NodeId> = members
            .iter()
            .filter(|(node, member)| {
                member.is_alive() && **node != self.context.node() && !numbers.is_empty()
            })
            .map(|(node, _)| *node)
            .collect();
        senders.shuffle(&mut entropy());
        senders.truncate(SENDERS);
        // Behind NAT, the router may change the time to live.
        let address = host
            .setup
            .address
            .filter(|own| is_own(*own) && !senders.is_empty());
        let server = address.map(|own| PortServer::start(&numbers, own));
        let server = OptionFuture::from(server).await.flatten();
        let answers = senders
            .iter()
            .map(|sender| self.request_probes(members, *sender, numbers.clone(), server.is_some()));
        for (sender, answers) in senders.iter().zip(join_all(answers).await) {
            for (open, answer) in probed.iter_mut().zip(answers.into_iter().flatten()) {
                open.has_stalled |= answer == PortAnswer::Stalls;
                let senders = if answer == PortAnswer::Open {
                    &mut open.reached_by
                } else {
                    &mut open.closed_to
                };
                senders.push(*sender);
                open.server.clone_from(&server);
            }
        }
        ports
    }

    /// Returns `None` if the member cannot be asked.
    async fn request_probes(
        &self,
        members: &AskedMembers,
        sender: NodeId,
        ports: Vec<u16>,
        is_redirected: bool,
    ) -> Option<Vec<PortAnswer>> {
        let query = DiagnosisQuery::ProbePorts {
            node: self.context.node(),
            ports,
            is_redirected,
        };
        self.client
            .ask_within(members.get(&sender)?, &query, BRIEF_ANSWER_WITHIN)
            .await
            .ok()
    }

    /// Probes ports at the address of a member.
    pub(super) async fn probe_member(
        &self,
        node: NodeId,
        ports: &[u16],
        is_redirected: bool,
    ) -> Result<Vec<PortAnswer>, ControllerError> {
        let (Some(address), Ok(host)) = (
            self.handle.address(node).await?,
            Inspector::open(None).await,
        ) else {
            return Ok(Vec::new());
        };
        // The address of a member behind NAT may be that of another machine here.
        let plan = self.handle.path_plan().borrow().clone();
        let tunnel = plan.tunnels.get(&node);
        if tunnel.is_some_and(|tunnel| tunnel.has_nat && tunnel.route != PairRoute::Dial(address)) {
            return Ok(Vec::new());
        }
        let sent = ports.iter().take(PORTS_MAX).map(|port| {
            let to = SocketAddr::new(address.ip(), *port);
            let host = &host;
            // Only the SYN reaches the real socket, and only the connection has large packets.
            async move {
                let large = is_redirected.then(|| transfer(host, None, to, PROBE_WITHIN));
                let (small, large) =
                    tokio::join!(send_syn(host, to, PROBE_WITHIN), OptionFuture::from(large));
                small.map(|()| match large {
                    Some(Err(error)) if error.kind() == io::ErrorKind::TimedOut => {
                        PortAnswer::Stalls
                    }
                    Some(Err(_)) => PortAnswer::Closed,
                    Some(Ok(())) | None => PortAnswer::Open,
                })
            }
        });
        // A daemon without privileges cannot send them.
        let results = join_all(sent).await.into_iter();
        let known =
            results.take_while(|result| self.context.dataplane().is_some() || result.is_ok());
        Ok(known
            .map(|result| result.unwrap_or(PortAnswer::Closed))
            .collect())
    }

    /// Observes the probes of the ports that a member does not reach.
    pub(super) async fn explain_ports(
        &self,
        members: &AskedMembers,
        ports: &[PublishedPort],
    ) -> Vec<ProbeFailure> {
        let closed = ports.iter().filter(|open| !open.closed_to.is_empty());
        let (to_all, to_some): (Vec<_>, Vec<_>) =
            closed.partition(|open| open.reached_by.is_empty());
        let observed = to_all.iter().chain(&to_some).take(OBSERVED_MAX);
        let explained = join_all(observed.map(|open| self.explain_port(members, open))).await;
        explained.into_iter().flatten().collect()
    }

    async fn explain_port(
        &self,
        members: &AskedMembers,
        open: &PublishedPort,
    ) -> Option<ProbeFailure> {
        let own = self.context.node();
        let sender = *open.closed_to.first()?;
        let observation = |peer, is_client| {
            let flow = HostFlow {
                peer,
                subject: HostSubject::Published(open.port),
                is_active: false,
            };
            Observation {
                is_client,
                inner: None,
                host: Some(flow),
            }
        };
        let (here, there) = (observation(sender, false), observation(own, true));
        let found = self
            .observer
            .find_cause(members, &here, Some((sender, &there)));
        let attempt = async || {
            self.request_probes(
                members,
                sender,
                vec![open.port.number],
                open.server.is_some(),
            )
            .await
                == Some(vec![PortAnswer::Open])
        };
        let (cause, has_succeeded) = repeat_during(found, attempt).await;
        // The member may still repeat a SYN. Without the server, it would reach the application once the port is open.
        sleep(PROBE_WITHIN).await;
        // The members stand in for clients, and a firewall between the hosts may admit only a load balancer.
        let may_spare_clients = cause.as_ref().is_some_and(|cause| {
            let is_elsewhere = cause.kind == CauseKind::Unknown || cause.node != own;
            is_elsewhere || (cause.selects_peers && !open.has_stalled)
        });
        let is_partial = !open.reached_by.is_empty() || may_spare_clients;
        let mut cause = cause.unwrap_or_else(|| {
            self.observer
                .unknown_cause("the packets arrive, but the port does not accept them".to_owned())
        });
        let senders = open
            .closed_to
            .iter()
            .filter_map(|node| Some(&members.get(node)?.name));
        if cause.check == Check::Dataplane {
            cause.check = Check::Services;
        }
        (!has_succeeded).then(|| ProbeFailure {
            severity: if is_partial {
                Severity::Warning
            } else {
                Severity::Problem
            },
            effect: format!("{} is closed to {}", open.title, list(senders)),
            cause,
            explains: Vec::new(),
        })
    }

    /// Starts the repair of settings that only real connections to published ports depend on. A probe has its own time to live.
    pub(super) async fn compare_settings(&self, network: NetworkId) {
        // The report must not be late. The periodic comparison follows in any case.
        let _ = timeout(
            PROBE_WITHIN,
            Box::pin(self.services.balancers.compare(network)),
        )
        .await;
    }

    /// Returns the problem if the process of the published ports of a network does not respond.
    pub(super) async fn check_port_process(&self, network: NetworkId) -> Option<Finding> {
        let answered = self.services.are_ports_served(network);
        // Its failures are in the status.
        timeout(PROCESS_WITHIN, answered).await.err()?;
        let text = "the published ports do not work, because the process weft-ports does not respond; it will be replaced";
        Some(Check::Services.problem(text))
    }
}

impl OwnHost {
    /// Returns what the rules of the firewall show about a port for which no member has reported a failure.
    pub(super) async fn predict_port(
        &self,
        firewall: &Firewall,
        open: &PublishedPort,
    ) -> Option<Finding> {
        if !open.closed_to.is_empty() || !open.is_at_node {
            return None;
        }
        let title = &open.title;
        let own = self.setup.address?;
        if open.reached_by.is_empty()
            && let Some(owner) = closed_to_all(firewall, open.port, own)
        {
            return Some(closed_port(&owner, title, open.port));
        }
        let (other, version) = if own.is_ipv4() {
            (Ipv6Addr::UNSPECIFIED.into(), 6)
        } else {
            (Ipv4Addr::UNSPECIFIED.into(), 4)
        };
        if let Some(owner) = closed_to_all(firewall, open.port, other) {
            let text = format!("{} closes {title} for IPv{version}", owner.describe());
            return Some(Check::Firewall.warning(text));
        }
        let host = Inspector::open(None).await.ok()?;
        let interface = host.route(outside(own), None).await;
        let interface = interface.or_else(|| outer_interfaces(own).pop_first());
        let owner = dropping(firewall, open.port, own, interface, Some(outside(own)))?;
        Some(Check::Firewall.warning(format!(
            "{title} is open only to some senders in {}",
            owner.describe()
        )))
    }

    /// Returns what a firewall must accept for a published port. `firewall` is `None` on the host of the client.
    pub(super) async fn published_role(
        &self,
        firewall: Option<&Firewall>,
        port: Port,
        peer: IpAddr,
    ) -> HostRole {
        let Some(firewall) = firewall else {
            return HostRole::default();
        };
        let opening = |is_reply| {
            vec![Opening {
                port,
                peers: Vec::new(),
                is_reply,
            }]
        };
        let interface = match Inspector::open(None).await {
            Ok(host) => host.route(peer, None).await,
            Err(_) => None,
        };
        let of_peer = dropping(firewall, port, peer, interface, Some(peer));
        HostRole {
            openings: vec![(port, opening(false), opening(true))],
            closed: Vec::new(),
            may_accept_others: closed_to_all(firewall, port, peer).is_none(),
            predicted: of_peer
                .into_iter()
                .map(|owner| (owner.clone(), closed_port(&owner, "it", port)))
                .collect(),
        }
    }
}

/// Returns a chain that drops the packets of all senders, if one does at each interface. `family` is any address.
fn closed_to_all(firewall: &Firewall, port: Port, family: IpAddr) -> Option<FirewallOwner> {
    let interfaces = outer_interfaces(family).into_iter();
    let owners = interfaces.map(|name| dropping(firewall, port, family, Some(name), None));
    owners.collect::<Option<Vec<_>>>()?.pop()
}

fn dropping(
    firewall: &Firewall,
    port: Port,
    family: IpAddr,
    interface: Option<String>,
    source: Option<IpAddr>,
) -> Option<FirewallOwner> {
    let packet = IncomingPacket {
        port,
        family: Family::of(family),
        interface,
        source,
        destination: None,
    };
    firewall.dropping(&packet).pop()
}

/// Returns the interfaces at which clients may arrive.
fn outer_interfaces(family: IpAddr) -> BTreeSet<String> {
    let addresses = host_addresses().into_iter();
    addresses
        .filter(|(net, name)| net.addr().is_ipv4() == family.is_ipv4() && name != "lo")
        .map(|(_, name)| name)
        .collect()
}

fn closed_port(owner: &FirewallOwner, title: &str, port: Port) -> Finding {
    let finding = Check::Firewall.problem(format!("{} closes {title}", owner.describe()));
    finding.fixed_by(owner.command([port].into_iter()))
}

async fn open_ports(host: &OwnHost, services: &[Service], node: &str) -> Vec<PublishedPort> {
    let mut ports = Vec::new();
    for protocol in [PortProtocol::Tcp, PortProtocol::Udp] {
        let published = services.iter().flat_map(|service| {
            service
                .spec
                .publish
                .iter()
                .map(move |mapping| (service, mapping.port))
        });
        let published: Vec<_> = published
            .filter(|(_, port)| port.protocol == protocol)
            .collect();
        if published.is_empty() {
            continue;
        }
        let listening = async { Inspector::open(None).await?.listening(protocol).await };
        let listening: BTreeSet<u16> = listening
            .await
            .iter()
            .flatten()
            .map(SocketAddr::port)
            .collect();
        for (service, port) in published
            .into_iter()
            .filter(|(_, port)| listening.contains(&port.number))
        {
            let on = &service.spec.on;
            ports.push(PublishedPort {
                port,
                title: format!("port {port} of service {} on {node}", service.name),
                is_at_node: host
                    .setup
                    .address
                    .is_some_and(|own| on.is_empty() || on.contains(&own)),
                reached_by: Vec::new(),
                closed_to: Vec::new(),
                has_stalled: false,
                server: None,
            });
        }
    }
    ports
}
