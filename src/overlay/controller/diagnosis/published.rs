//! Checks the published ports of this host from outside: other members send probes through its firewall, and the rules show what happens
//! to other senders.
//!
//! A restriction that may be intended is only a warning: a port that is closed to some senders or in one address family, and a firewall
//! between the members. For a port that gets no probes, only the rules are read, and it is listed as not checked.

use std::{
    collections::{BTreeMap, BTreeSet},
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
use weft_cluster::{Context, ControllerError};
use weft_core::{
    diagnosis::{
        Check, Diagnosis, Finding, Severity,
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
    firewall,
    host::{HostInspector, OwnHost},
    host_flows::{HostFlow, HostSubject},
    observation::{Observation, PacketObserver, repeat_during},
    probe::{PROBE_WITHIN, outside},
    sandboxes::ProbeSandboxes,
};
use crate::{Service, Services, dataplane::DataplaneSlot};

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
    /// Why this node has requested no probes, or has not observed them.
    skipped: Option<SkippedPort>,
}

/// Why a published port is not checked.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
pub(super) enum SkippedPort {
    #[error("probes use only TCP")]
    Udp,
    #[error("members probe only the address of the node")]
    OtherAddress,
    #[error(
        "the firewall limits the rate of connections, so probes could lock out members or clients"
    )]
    RateLimit,
    #[error("the rules of the firewall are unknown, and probes could get the members banned")]
    UnknownRules,
    #[error("a check probes {PORTS_MAX} random ports")]
    TooMany,
    #[error("no other member can probe the host")]
    NoSender,
    #[error("probes fail, but a check explains only {OBSERVED_MAX} ports")]
    Unobserved,
}

impl PublishedPort {
    pub(super) fn skipped(&self) -> Option<SkippedPort> {
        let has_no_answer = self.reached_by.is_empty() && self.closed_to.is_empty();
        self.skipped
            .or(has_no_answer.then_some(SkippedPort::NoSender))
    }
}

/// Lists the ports that are not checked.
pub(super) fn report_skipped(ports: &[PublishedPort], diagnosis: &mut Diagnosis) {
    let mut by_reason = BTreeMap::<_, BTreeSet<Port>>::new();
    for open in ports {
        if let Some(reason) = open.skipped() {
            by_reason.entry(reason).or_default().insert(open.port);
        }
    }
    for (reason, ports) in by_reason {
        diagnosis.skip(
            Check::Services,
            format!("published port {}: {reason}", list(ports)),
        );
    }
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
    dataplane: DataplaneSlot,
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
            context: inputs.cluster.context.clone(),
            dataplane: inputs.dataplane.clone(),
            handle: inputs.cluster.parts.handle.clone(),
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
        let is_sender = |node: &NodeId| *node != self.context.node();
        let able = members.iter().filter(|(_, member)| member.can_probe());
        let mut senders: Vec<NodeId> = able.map(|(node, _)| *node).filter(is_sender).collect();
        senders.shuffle(&mut entropy());
        senders.truncate(SENDERS);
        let listed = senders
            .iter()
            .filter_map(|node| members.get(node)?.listed.as_ref());
        let sources: Vec<IpAddr> = listed.map(|listed| listed.member.addr.ip()).collect();
        host.skip_limited(&mut ports, &sources).await;
        let mut probed: Vec<_> = ports
            .iter_mut()
            .filter(|open| open.skipped.is_none())
            .collect();
        for open in probed.split_off(probed.len().min(PORTS_MAX)) {
            open.skipped = Some(SkippedPort::TooMany);
        }
        let numbers: Vec<u16> = probed.iter().map(|open| open.port.number).collect();
        senders.retain(|_| !numbers.is_empty());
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
        probed.retain(|open| !open.closed_to.is_empty());
        probed.sort_by_key(|open| open.reached_by.len());
        for open in probed.into_iter().skip(OBSERVED_MAX) {
            open.skipped = Some(SkippedPort::Unobserved);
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
        let known = results.take_while(|result| self.dataplane.get().is_some() || result.is_ok());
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
        let observed = ports
            .iter()
            .filter(|open| !open.closed_to.is_empty() && open.skipped.is_none());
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
    /// Marks the ports at which the probes of these senders could count towards a ban.
    async fn skip_limited(&self, ports: &mut [PublishedPort], senders: &[IpAddr]) {
        let probed = Vec::from_iter(ports.iter_mut().filter(|open| open.skipped.is_none()));
        let Some(own) = self.setup.address.filter(|own| !own.is_loopback()) else {
            return;
        };
        if probed.is_empty() || senders.is_empty() {
            return;
        }
        let family = Family::of(own);
        let rules = async {
            let host = Inspector::open(None).await.ok()?;
            let (rules, error) = firewall::read_limits(&host, &[family]).await;
            error.is_none().then_some(rules)
        };
        let rules = rules.await;
        for open in probed {
            let is_counted = |rules: &Firewall, sender: &IpAddr| {
                rules.counts_sender(&IncomingPacket {
                    port: open.port,
                    family,
                    interface: None,
                    // A member with a tunnel may send from another address.
                    source: Some(*sender).filter(|sender| self.setup.peers.contains(sender)),
                    destination: None,
                })
            };
            open.skipped = match &rules {
                Some(rules) => (senders.iter().any(|sender| is_counted(rules, sender)))
                    .then_some(SkippedPort::RateLimit),
                None => Some(SkippedPort::UnknownRules),
            };
        }
    }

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
            && let Some(closed) = closed_to_all(firewall, open.port, own)
        {
            return Some(closed.finding(firewall, title));
        }
        let (other, version) = if own.is_ipv4() {
            (Ipv6Addr::UNSPECIFIED.into(), 6)
        } else {
            (Ipv4Addr::UNSPECIFIED.into(), 4)
        };
        if let Some(closed) = closed_to_all(firewall, open.port, other) {
            let text = format!(
                "{} closes {title} for IPv{version}",
                closed.owner.describe()
            );
            return Some(Check::Firewall.warning(text));
        }
        let host = Inspector::open(None).await.ok()?;
        let interface = host.route(outside(own), None).await;
        let interface = interface.or_else(|| outer_interfaces(own).pop_first());
        let owner = dropping(firewall, open.port, own, interface, Some(outside(own)))?.owner;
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
                .map(|closed| (closed.owner.clone(), closed.finding(firewall, "it")))
                .collect(),
        }
    }
}

/// Returns a chain that drops the packets of all senders, if one does at each interface. `family` is any address.
fn closed_to_all(firewall: &Firewall, port: Port, family: IpAddr) -> Option<ClosedPort> {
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
) -> Option<ClosedPort> {
    let packet = IncomingPacket {
        port,
        family: Family::of(family),
        interface,
        source,
        destination: None,
    };
    let owner = firewall.dropping(&packet).pop()?;
    Some(ClosedPort { owner, packet })
}

/// Returns the interfaces at which clients may arrive.
fn outer_interfaces(family: IpAddr) -> BTreeSet<String> {
    let addresses = host_addresses().into_iter();
    addresses
        .filter(|(net, name)| net.addr().is_ipv4() == family.is_ipv4() && name != "lo")
        .map(|(_, name)| name)
        .collect()
}

/// A packet to a published port, and the chain that drops it.
struct ClosedPort {
    owner: FirewallOwner,
    packet: IncomingPacket,
}

impl ClosedPort {
    fn finding(&self, firewall: &Firewall, title: &str) -> Finding {
        let finding = Check::Firewall.problem(format!("{} closes {title}", self.owner.describe()));
        finding.opened_by(firewall::open_for_all(firewall, &self.owner, &self.packet))
    }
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
            let address = host.setup.address;
            let is_at_node = address.is_some_and(|own| on.is_empty() || on.contains(&own));
            ports.push(PublishedPort {
                port,
                title: format!("port {port} of service {} on {node}", service.name),
                is_at_node,
                skipped: match protocol {
                    PortProtocol::Udp => Some(SkippedPort::Udp),
                    PortProtocol::Tcp => (!is_at_node).then_some(SkippedPort::OtherAddress),
                },
                reached_by: Vec::new(),
                closed_to: Vec::new(),
                has_stalled: false,
                server: None,
            });
        }
    }
    ports
}
