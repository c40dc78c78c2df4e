//! The findings of this node. It measures first, and then observes the probes that have failed.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures_util::future::{OptionFuture, join_all};
use serde::{Deserialize, Serialize};
use weft_cluster::{
    Context, ControllerError, Networks, NodeHealth, PluginChecks, context::local_store::LocalStore,
};
use weft_core::{
    diagnosis::{
        Check, Diagnosis, Finding, Severity,
        absence::{self, AbsentMember},
        cluster::{NodeReport, tunnel_findings},
        failures::{self, ProbeFailure},
        quote,
    },
    model::{Name, NodeId},
    overlay::{ProbeDepth, TunnelResult},
};
use weft_dataplane::Missing;
use weft_raft::Raft;
use weft_transport::{Handle, clock, streams::Tls};

use super::{
    DiagnosisInputs,
    calls::{AskedMembers, DiagnosisClient},
    connections::ConnectionChecks,
    host::{HostCheckPurpose, HostInspector, OwnHost},
    needs::missing_leader,
    peers::PeerChecks,
    published::{PortChecks, PublishedPort, report_skipped},
};
use crate::{
    DataplaneReadiness, EngineEndpoints, EngineView, HostRoutes, Services, StatusView,
    UnusedNetworks,
    status::{NodeInspection, StatusReporter},
};

/// Number of measured tunnels up to which each gets enough probes to show packet loss.
const THOROUGH_MAX: usize = 100;
/// Number of pairs of containers that `weft doctor` probes.
const DOCTOR_PAIRS: usize = 32;
/// Number of other nodes for which each kind of fault is observed.
const OBSERVED_MAX: usize = 2;
/// Time in which the Docker engine must answer, unless this host is overloaded.
const ENGINE_WITHIN: Duration = Duration::from_secs(3);

/// The answer of a node to the status of the cluster.
#[derive(Serialize, Deserialize)]
pub(super) struct ProbedReport {
    #[serde(flatten)]
    pub(super) report: NodeReport,
    /// `None` from release 0.3.0.
    #[serde(default)]
    pub(super) failures: Option<Vec<ProbeFailure>>,
}

/// What only the node that a user has asked finds out, because it concerns the whole cluster.
pub(super) struct ClusterOverview {
    pub(super) absent: BTreeMap<NodeId, AbsentMember>,
    pub(super) findings: Vec<Finding>,
    pub(super) failures: Vec<ProbeFailure>,
}

/// The results of the probes of this node.
struct Measured {
    tunnels: Vec<TunnelResult>,
    ports: Vec<PublishedPort>,
    failures: Vec<ProbeFailure>,
    diagnosis: Diagnosis,
}

/// Combines all checks of this node.
pub struct NodeDoctor {
    pub(super) context: Context,
    pub(super) handle: Handle,
    raft: Raft,
    tls: Tls,
    pub(super) store: LocalStore,
    pub(super) networks: Networks,
    engine: EngineEndpoints,
    services: Services,
    plugins: PluginChecks,
    routes: Arc<HostRoutes>,
    unused_networks: Arc<UnusedNetworks>,
    pub(super) health: Arc<NodeHealth>,
    reporter: Arc<StatusReporter>,
    client: Arc<DiagnosisClient>,
    host: Arc<HostInspector>,
    peers: Arc<PeerChecks>,
    ports: Arc<PortChecks>,
    connections: Arc<ConnectionChecks>,
    pub(super) sockets: OnceLock<Vec<PathBuf>>,
}

impl NodeDoctor {
    pub(super) fn new(
        inputs: &DiagnosisInputs<'_>,
        client: &Arc<DiagnosisClient>,
        host: &Arc<HostInspector>,
        peers: &Arc<PeerChecks>,
        ports: &Arc<PortChecks>,
        connections: &Arc<ConnectionChecks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            handle: inputs.cluster.parts.handle.clone(),
            raft: inputs.cluster.parts.raft.clone(),
            tls: inputs.cluster.parts.tls.clone(),
            store: LocalStore::new(&inputs.cluster.parts.store),
            networks: inputs.cluster.networks.clone(),
            engine: inputs.engine.clone(),
            services: inputs.services.clone(),
            plugins: inputs.cluster.plugins.clone(),
            routes: inputs.routes.clone(),
            unused_networks: inputs.unused_networks.clone(),
            health: inputs.cluster.health.clone(),
            reporter: inputs.reporter.clone(),
            client: client.clone(),
            host: host.clone(),
            peers: peers.clone(),
            ports: ports.clone(),
            connections: connections.clone(),
            sockets: OnceLock::new(),
        })
    }

    pub fn set_socket_files(&self, sockets: Vec<PathBuf>) {
        self.sockets.get_or_init(|| sockets);
    }

    pub(crate) async fn diagnose(&self) -> Result<Diagnosis, ControllerError> {
        let members = self.client.asked_members().await?;
        let examined = self.examine(
            HostCheckPurpose::Doctor,
            usize::MAX,
            depth(members.len()),
            DOCTOR_PAIRS,
        );
        let (mut answer, overview) =
            tokio::try_join!(Box::pin(examined), self.cluster_overview(&members))?;
        answer.report.diagnosis.findings.extend(overview.findings);
        answer
            .failures
            .get_or_insert_default()
            .extend(overview.failures);
        let (report, hints) = answer.own_findings(&members);
        let NodeReport {
            node,
            mut diagnosis,
            tunnels,
            ..
        } = report;
        let names = members.iter().filter(|(_, member)| member.is_alive());
        let names = names
            .map(|(node, member)| (*node, member.name.clone()))
            .collect();
        let results = tunnels.iter().map(|tunnel| (node, tunnel));
        for mut found in tunnel_findings(results, &names) {
            add_hint(&mut found.finding, &hints, &members);
            diagnosis.findings.push(found.finding);
        }
        if tunnels.is_empty() {
            diagnosis.skip(
                Check::Tunnels,
                "no other node has containers in the networks of this one",
            );
        }
        diagnosis.keep_causes();
        Ok(diagnosis)
    }

    pub(super) async fn cluster_overview(
        &self,
        members: &AskedMembers,
    ) -> Result<ClusterOverview, ControllerError> {
        let down = members.iter().filter(|(_, member)| !member.is_alive());
        let observed = down
            .take(OBSERVED_MAX)
            .map(|(node, _)| self.peers.explain_streams(members, *node, false));
        let (absent, failures) =
            tokio::join!(self.peers.contact_absent(members), join_all(observed));
        let present = members.values().filter(|member| member.is_alive());
        let present: Vec<&Name> = present.map(|member| &member.name).collect();
        // Members with containers that answer have their own finding.
        let down = absent
            .iter()
            .filter(|(node, _)| members.get(node).is_some_and(|member| !member.is_away()));
        let down: Vec<AbsentMember> = down.map(|(_, member)| member.clone()).collect();
        let leader = self.raft.leader().and_then(|leader| members.get(&leader));
        // `weft node rm` refuses a member that is not registered with the allocator.
        let registered = self.context.registered_names().await?;
        let can_remove = leader.is_some_and(|leader| leader.is_alive())
            && absent.iter().all(|(node, _)| registered.contains_key(node));
        let mut findings = absence::findings(&down, &present, can_remove);
        findings.extend(self.address_findings(members).await?);
        let failures = failures.into_iter().flatten().collect();
        Ok(ClusterOverview {
            absent,
            findings,
            failures,
        })
    }

    /// Answers the status of the cluster. Release 0.3.0 sends no `pairs`, and reads no failures.
    pub(super) async fn report(
        &self,
        tunnels: usize,
        depth: ProbeDepth,
        pairs: Option<usize>,
    ) -> Result<ProbedReport, ControllerError> {
        let examined = self.examine(HostCheckPurpose::Status, tunnels, depth, pairs.unwrap_or(0));
        let answer = Box::pin(examined).await?;
        if pairs.is_some() {
            return Ok(answer);
        }
        let (report, _) = answer.own_findings(&self.client.asked_members().await?);
        Ok(ProbedReport {
            report,
            failures: None,
        })
    }

    async fn examine(
        &self,
        purpose: HostCheckPurpose,
        tunnels: usize,
        depth: ProbeDepth,
        pairs: usize,
    ) -> Result<ProbedReport, ControllerError> {
        let members = self.client.asked_members().await?;
        let host = self.host.own_host().await?;
        let measured = Box::pin(self.measure(&members, &host, tunnels, depth, pairs));
        let (measured, (), hung_engine) = tokio::try_join!(
            measured,
            self.plugins.check_new_plugins(),
            self.find_hung_engine()
        )?;
        let Measured {
            tunnels,
            ports,
            failures,
            diagnosis: of_probes,
        } = measured;
        let (mut diagnosis, facts) = host.inspect(purpose).await;
        as_predictions(&mut diagnosis.findings, &tunnels);
        diagnosis.skipped.extend(of_probes.skipped);
        report_skipped(&ports, &mut diagnosis);
        let findings = &mut diagnosis.findings;
        findings.extend(of_probes.findings);
        for (facts, port) in facts.iter().cycle().zip(&ports) {
            findings.extend(host.predict_port(&facts.firewall, port).await);
        }
        self.routes.read().await;
        let NodeInspection {
            view,
            members: listed,
            faults,
        } = self.reporter.inspect().await?;
        let reported = faults.into_iter().map(Finding::from);
        // The measurement above is newer.
        findings.extend(reported.filter(|finding| finding.check != Check::Tunnels));
        let engine = self.engine.full_state().await?;
        findings.extend(engine.iter().flat_map(engine_findings));
        findings.extend(hung_engine);
        findings.extend(self.certificate_finding(&view));
        findings.extend(self.file_findings().await?);
        if self.context.has_allocator() && view.live_leader(&listed).is_none() {
            findings.retain(|finding| finding.check != Check::Leader);
            findings.push(missing_leader(&view, &members));
        }
        add_states(&view, &mut diagnosis);
        diagnosis.keep_causes();
        let report = NodeReport {
            node: view.node,
            name: view.name,
            diagnosis,
            tunnels,
        };
        Ok(ProbedReport {
            report,
            failures: Some(failures),
        })
    }

    /// Asks an engine that seems to run, because its stored state does not change while it hangs.
    async fn find_hung_engine(&self) -> Result<Option<Finding>, ControllerError> {
        if self
            .engine
            .state()
            .is_none_or(|engine| engine.version.is_none())
        {
            return Ok(None);
        }
        let limit = ENGINE_WITHIN * self.handle.slowdown().await?;
        let answered =
            tokio::time::timeout(limit, self.unused_networks.until_engine_answers()).await;
        let text = format!("the Docker engine runs, but has not answered within {limit:?}");
        Ok(answered.is_err().then(|| Check::Engine.warning(text)))
    }

    /// Sends the probes, and explains those that fail. Without a budget of pairs, it measures only the tunnels.
    async fn measure(
        &self,
        members: &AskedMembers,
        host: &OwnHost,
        tunnels: usize,
        depth: ProbeDepth,
        pairs: usize,
    ) -> Result<Measured, ControllerError> {
        let mut services = Vec::new();
        let mut with_ports = Vec::new();
        if pairs > 0 {
            with_ports = self.host.overlay_networks().await?;
            with_ports.retain(|network| self.services.serves_ports(network.id));
            for network in &with_ports {
                services.extend(self.services.list(Some(network.name.as_str())).await?);
            }
        }
        let (tunnels, attempts, ports, leader, hung) = tokio::join!(
            self.host.measure_tunnels(None, tunnels, depth),
            Box::pin(self.connections.probe_connections(members, pairs)),
            self.ports.probe_ports(members, host, &services),
            OptionFuture::from((pairs > 0).then(|| self.leader_finding())),
            join_all(
                with_ports
                    .iter()
                    .map(|network| self.ports.check_port_process(network.id))
            ),
        );
        let tunnels = tunnels?;
        let mut attempts = attempts?;
        let faulty: Vec<_> = tunnels
            .iter()
            .filter(|tunnel| !tunnel.is_healthy())
            .collect();
        // In a large cluster, few nodes have a budget, so few observe the same fault.
        let limit = if pairs > 0 { OBSERVED_MAX } else { 0 };
        let blocked = OptionFuture::from((pairs > 0).then(|| self.handle.status()))
            .await
            .transpose()?;
        let blocked = blocked.iter().map(|status| &status.stats.blocked_udp);
        let blocked: BTreeSet<NodeId> = blocked
            .flat_map(|blocked| blocked.to.iter().chain(&blocked.from))
            .copied()
            .collect();
        // The observation of a tunnel covers all ports between two hosts.
        let behind: BTreeSet<NodeId> = faulty.iter().map(|tunnel| tunnel.node).collect();
        attempts.forget_paths_to(&behind);
        let unobserved = blocked.iter().filter(|_| behind.is_disjoint(&blocked));
        let (of_tunnels, of_datagrams, of_streams, of_connections, mut failures) = tokio::join!(
            join_all(faulty.iter().take(limit).map(|tunnel| {
                self.peers
                    .explain_tunnel(members, tunnel, blocked.contains(&tunnel.node))
            })),
            join_all(
                unobserved
                    .take(1)
                    .map(|node| self.peers.explain_datagrams(members, *node))
            ),
            join_all(
                attempts
                    .unreachable
                    .iter()
                    .take(limit)
                    .map(|node| self.peers.explain_streams(members, *node, false))
            ),
            Box::pin(self.connections.explain_connections(members, &attempts)),
            Box::pin(self.ports.explain_ports(members, &ports)),
        );
        // After the observations, which must still see the cause of a failed probe.
        join_all(
            with_ports
                .iter()
                .map(|network| self.ports.compare_settings(network.id)),
        )
        .await;
        let of_hosts = [of_tunnels, of_datagrams, of_streams].into_iter();
        failures.extend(of_hosts.flatten().flatten().chain(of_connections));
        attempts
            .diagnosis
            .findings
            .extend(leader.transpose()?.flatten());
        attempts
            .diagnosis
            .findings
            .extend(hung.into_iter().flatten().next());
        Ok(Measured {
            tunnels,
            ports,
            failures,
            diagnosis: attempts.diagnosis,
        })
    }

    /// A node renews its certificate after two thirds of its lifetime.
    fn certificate_finding(&self, view: &StatusView) -> Option<Finding> {
        let validity = self.tls.validity();
        let now = clock::wall()
            .0
            .saturating_add_signed(view.runtime.stats.clocks.correction());
        let left = validity.until.0.saturating_sub(now);
        if left == 0 {
            let text = "the certificate of this node has expired: restart it with --join and the token that `weft token` shows on a member";
            return Some(Check::Certificate.problem(text));
        }
        (left < validity.until.0.saturating_sub(validity.from.0) / 6).then(|| {
            let hours = left / 3_600_000;
            Check::Certificate.warning(format!(
                "the certificate of this node expires in {hours} h, and was not renewed: the node must reach a leader before that"
            ))
        })
    }

    pub async fn check_tunnels(&self) -> Result<Option<String>, ControllerError> {
        let measured = self
            .host
            .measure_tunnels(None, usize::MAX, ProbeDepth::Reachability);
        let blocked = measured.await?.into_iter().filter(|it| it.is_blocked());
        let nodes: BTreeSet<NodeId> = blocked.map(|it| it.node).collect();
        if nodes.is_empty() {
            return Ok(None);
        }
        let names = self.context.names_of(nodes).await?;
        let names: Vec<&str> = names.iter().map(Name::as_str).collect();
        Ok(Some(format!(
            "containers of this node cannot reach those of {}: `weft doctor` looks for the cause",
            names.join(", ")
        )))
    }
}

/// Adds the findings for the fields of the status.
fn add_states(view: &StatusView, diagnosis: &mut Diagnosis) {
    let findings = &mut diagnosis.findings;
    if view.disk.full {
        let file = view.disk.file.display();
        findings.retain(|it| it.check != Check::Disk);
        findings.push(Check::Disk.problem(format!("no space is left for {file}: free some space")));
    }
    for (state, reason) in view
        .dataplane
        .iter()
        .flat_map(|it| it.problems.iter().map(move |text| (it.state, text)))
    {
        findings.push(match state {
            DataplaneReadiness::Unavailable => {
                with_restart(kernel_finding(reason, Missing::text_needs_root(reason)))
            }
            DataplaneReadiness::Ready
            | DataplaneReadiness::Degraded
            | DataplaneReadiness::Disabled => Check::Dataplane.problem(reason),
        });
    }
    let encryption = view.encryption.as_ref().filter(|it| it.is_needed);
    if let Some(reason) = encryption.and_then(|it| it.implementation.as_ref().err()) {
        let text = format!("WireGuard fails, so encrypted networks have no connectivity: {reason}");
        findings.push(Check::Kernel.problem(text));
    }
    if (view.dataplane.as_ref()).is_none_or(|it| it.state == DataplaneReadiness::Disabled) {
        diagnosis.skip_dataplane(if view.dataplane.is_some() {
            "the node runs with --dataplane none"
        } else {
            "the node has no data plane"
        });
    }
    if view.docker.is_none() {
        for check in [Check::Engine, Check::Swarm] {
            diagnosis.skip(check, "the node serves no Docker engine");
        }
    } else if view.endpoints > 0 {
        diagnosis.skip(
            Check::Engine,
            "the engine's rules for connections from containers to the outside",
        );
    }
}

/// Returns the finding for a missing requirement of the data plane.
pub fn kernel_finding(missing: &str, needs_root: bool) -> Finding {
    let text = format!("containers have no connectivity, because this host lacks {missing}");
    if needs_root {
        Check::Kernel.problem(format!("{text}: run the daemon as root"))
    } else {
        let finding = Check::Kernel.problem(text);
        finding.fixed_by("modprobe --all bridge veth vxlan nf_tables")
    }
}

/// Adds the restart to a remedy, because the daemon opens the data plane only at its start.
fn with_restart(mut finding: Finding) -> Finding {
    match (&mut finding.command, own_unit()) {
        (Some(command), Some(unit)) => {
            *command += &format!(" && systemctl restart {}", quote(&unit));
        }
        (Some(_), None) => finding.text += "; restart the daemon after the fix",
        (None, _) => {}
    }
    finding
}

/// Returns the system service of which this is the main process.
fn own_unit() -> Option<String> {
    let main = std::env::var("SYSTEMD_EXEC_PID").ok()?;
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let (_, unit) = groups
        .lines()
        .find_map(|line| line.rsplit_once("/system.slice/"))?;
    (main == std::process::id().to_string()).then(|| unit.to_owned())
}

/// Returns the faults of a Docker engine.
pub fn engine_findings(engine: &EngineView) -> Vec<Finding> {
    let stopped = Check::Engine.warning("the Docker engine does not run");
    let stopped = engine
        .version
        .is_none()
        .then(|| stopped.fixed_by("systemctl start docker"));
    let problems = engine.dns_blocked.iter().chain(&engine.problems);
    (stopped.into_iter())
        .chain(problems.map(|it| Check::Engine.problem(it)))
        .chain(engine.untested.iter().map(|it| Check::Engine.warning(it)))
        .chain(
            engine
                .swarm_conflict
                .iter()
                .map(|it| Check::Swarm.problem(it)),
        )
        .collect()
}

pub(super) fn depth(tunnels: usize) -> ProbeDepth {
    match tunnels <= THOROUGH_MAX {
        true => ProbeDepth::Thorough,
        false => ProbeDepth::Quick,
    }
}

impl ProbedReport {
    /// Adds the failures to the findings of the node. Also returns where the packets of faulty tunnels were last seen.
    fn own_findings(self, members: &AskedMembers) -> (NodeReport, Vec<String>) {
        let mut report = self.report;
        let failures = self.failures.into_iter().flatten();
        let (hints, located): (Vec<_>, Vec<_>) =
            failures.partition(|failure| failure.cause.check == Check::Tunnels);
        for (node, mut finding) in failures::group(located) {
            if let Some((command, member)) = finding
                .command
                .take_if(|_| node != report.node)
                .zip(members.get(&node))
            {
                finding.text += &format!("; on {}, run `{command}`", member.name);
            }
            report.add_cause(finding);
        }
        report.diagnosis.keep_causes();
        (
            report,
            hints.into_iter().map(|hint| hint.cause.text).collect(),
        )
    }
}

/// Adds to the finding of a faulty tunnel where its packets were last seen.
pub(super) fn add_hint(finding: &mut Finding, hints: &[String], members: &AskedMembers) {
    let nodes_in = |text: &str| -> BTreeSet<&Name> {
        let words: BTreeSet<&str> = text.split([' ', ',', ';']).collect();
        let names = members.values().map(|member| &member.name);
        names.filter(|name| words.contains(name.as_str())).collect()
    };
    if finding.check != Check::Tunnels {
        return;
    }
    let nodes = nodes_in(&finding.text);
    if let Some(hint) = hints.iter().find(|hint| nodes_in(hint).is_subset(&nodes)) {
        finding.text += &format!("; {hint}");
    }
}

/// Turns the closed ports that the rules of the firewall suggest into warnings, because only a failed probe is a problem. They are
/// left out if the tunnels work in spite of them.
fn as_predictions(findings: &mut Vec<Finding>, tunnels: &[TunnelResult]) {
    let tunnels_work = !tunnels.is_empty() && tunnels.iter().all(|tunnel| !tunnel.is_blocked());
    findings.retain_mut(|finding| {
        if finding.check != Check::Firewall || finding.explains.is_empty() {
            return true;
        }
        finding.severity = Severity::Warning;
        let explained = std::mem::take(&mut finding.explains);
        !tunnels_work || explained.iter().any(|check| *check != Check::Tunnels)
    });
}
