//! The findings of this node, and those of all nodes.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::OptionFuture;
use tokio::time::timeout;
use weft_core::{
    diagnosis::{
        Check, Diagnosis, Finding,
        cluster::{ClusterStatus, NodeReport, tunnel_findings},
        list,
    },
    model::{Name, NodeId},
    overlay::{ProbeDepth, TunnelResult, TunnelSettings, is_encrypted},
    tables::WIREGUARD,
};
use weft_dataplane::Missing;
use weft_driver::TunnelRequest;
use weft_transport::clock;

use super::{
    DaemonListeners, HostSetup,
    calls::{AskedMembers, DiagnosisQuery},
    host::{HostCheckPurpose, check_host_for},
};
use crate::{
    Controller, ControllerError, DataplaneReadiness, EngineView, NamedMember, StatusView,
    status::{NodeInspection, OVERLAY},
};

/// Time limit for the answer of the leader.
const LEADER_WITHIN: Duration = Duration::from_secs(2);
/// Number of tunnels that all nodes together measure for the status of the cluster, and the least for each node. The others keep
/// their last result.
const CLUSTER_TUNNELS: (usize, usize) = (2_500, 8);
/// Number of measured tunnels up to which each gets enough probes to show packet loss.
const THOROUGH_MAX: usize = 100;

impl Controller {
    /// Must be called before the node answers requests.
    #[doc(hidden)]
    pub fn set_listeners(&self, listeners: DaemonListeners) {
        self.diagnosis.listeners.get_or_init(|| listeners);
    }

    /// Runs all checks of this node.
    pub async fn diagnose(&self) -> Result<Diagnosis, ControllerError> {
        let members = self.asked_members().await?;
        let leader = async { timeout(LEADER_WITHIN, self.check_leader()).await };
        let (report, leader) = tokio::join!(
            self.report_for(HostCheckPurpose::Doctor, usize::MAX, depth(members.len())),
            leader
        );
        let NodeReport {
            node,
            mut diagnosis,
            tunnels,
            ..
        } = report?;
        let leader =
            leader.unwrap_or_else(|_| Ok(Some("the leader does not answer in time".into())));
        diagnosis
            .findings
            .extend(leader?.map(|it| Check::Leader.problem(it)));
        diagnosis.findings.extend(down_members(&members));
        let names = members.iter().filter(|(_, it)| it.is_alive());
        let names = names.map(|(node, it)| (*node, it.name.clone())).collect();
        let faulty = tunnel_findings(tunnels.iter().map(|it| (node, it)), &names);
        diagnosis
            .findings
            .extend(faulty.into_iter().map(|it| it.finding));
        if tunnels.is_empty() {
            diagnosis.skip(
                Check::Tunnels,
                "no other node has containers in the networks of this one",
            );
        }
        diagnosis.keep_causes();
        Ok(diagnosis)
    }

    /// Asks all members for their findings.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, ControllerError> {
        let members = self.asked_members().await?;
        let count = members.len().max(1);
        let query = DiagnosisQuery::Report {
            tunnels: (CLUSTER_TUNNELS.0 / count).max(CLUSTER_TUNNELS.1),
            depth: depth(count * count),
        };
        let ask = |member| self.ask::<NodeReport>(member, &query);
        let (mut reports, silent) = Self::collect_answers(&members, ask).await;
        let status = ClusterStatus::new(reports.values().cloned().collect(), silent);
        if (status.findings.iter()).all(|it| it.finding.check != Check::Tunnels) {
            return Ok(status);
        }
        // The probes of all nodes at once may have overloaded one. So only the nodes that saw a fault measure again.
        let has_fault = |report: &NodeReport| report.tunnels.iter().any(|it| !it.is_healthy());
        let mut again = self.asked_members().await?;
        again.retain(|node, _| reports.get(node).is_some_and(has_fault));
        reports.extend(
            Self::collect_answers(&again, |it| self.ask(it, &query))
                .await
                .0,
        );
        Ok(ClusterStatus::new(
            reports.into_values().collect(),
            status.silent,
        ))
    }

    /// Runs the checks of the host, which `weft status` needs on top of [`Self::status`].
    #[doc(hidden)]
    pub async fn check_own_host(&self) -> Result<Diagnosis, ControllerError> {
        Ok(check_host_for(HostCheckPurpose::Status, &self.host_setup().await?).await)
    }

    async fn host_setup(&self) -> Result<HostSetup, ControllerError> {
        let handle = &self.parts.handle;
        let own = handle.own_state().await?.identity;
        let mut setup = HostSetup {
            address: Some(own.addr.ip()),
            port: (self.diagnosis.listeners.get()).map_or(own.addr.port(), |it| it.port),
            peers: Vec::new(),
            tunnel_ports: BTreeSet::new(),
            encrypted_ports: BTreeSet::new(),
            data: self.parts.store.path().to_owned(),
        };
        let others = handle.members().await?.into_iter().filter(|it| !it.ours);
        setup.peers.extend(others.map(|it| it.addr.ip()));
        let wireguard = handle.record(WIREGUARD, own.node).await?;
        let mut networks = self.context.network_list().await?;
        networks.retain(|it| it.driver.as_str() == OVERLAY);
        if networks.is_empty() {
            setup.tunnel_ports.insert(TunnelSettings::PORT);
        }
        for network in networks {
            let port = TunnelSettings::port_of(&network);
            match is_encrypted(&network.options) {
                true => {
                    setup
                        .tunnel_ports
                        .extend(wireguard.as_ref().map(|it| it.endpoint.port()));
                    setup.encrypted_ports.insert(port)
                }
                false => setup.tunnel_ports.insert(port),
            };
        }
        Ok(setup)
    }

    /// Measures the tunnels of the overlay driver.
    pub(crate) async fn measure_tunnels(
        &self,
        node: Option<NodeId>,
        limit: usize,
        depth: ProbeDepth,
    ) -> Result<Vec<TunnelResult>, ControllerError> {
        let request = TunnelRequest {
            node,
            limit,
            depth,
            slowdown: self.parts.handle.slowdown().await?,
        };
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let driver = self.parts.registry.driver(&overlay);
        let measured = driver.as_ref().map(|it| it.measure_tunnels(request));
        Ok(OptionFuture::from(measured).await.unwrap_or_default())
    }

    pub(super) async fn report(
        &self,
        tunnels: usize,
        depth: ProbeDepth,
    ) -> Result<NodeReport, ControllerError> {
        self.report_for(HostCheckPurpose::Status, tunnels, depth)
            .await
    }

    async fn report_for(
        &self,
        purpose: HostCheckPurpose,
        tunnels: usize,
        depth: ProbeDepth,
    ) -> Result<NodeReport, ControllerError> {
        // Afterwards, because other work would delay the responses.
        let tunnels = self.measure_tunnels(None, tunnels, depth).await?;
        let mut diagnosis = check_host_for(purpose, &self.host_setup().await?).await;
        self.networks.find_route_overlaps().await;
        let NodeInspection {
            view,
            members,
            faults,
        } = self.inspect().await?;
        let findings = &mut diagnosis.findings;
        let reported = faults.into_iter().map(Finding::from);
        // The measurement above is newer.
        findings.extend(reported.filter(|finding| finding.check != Check::Tunnels));
        findings.extend(self.engine.state().iter().flat_map(engine_findings));
        findings.extend(self.certificate_finding(&view));
        add_states(&view, &members, &mut diagnosis);
        diagnosis.keep_causes();
        Ok(NodeReport {
            node: view.node,
            name: view.name,
            diagnosis,
            tunnels,
        })
    }

    /// A node renews its certificate after two thirds of its lifetime.
    fn certificate_finding(&self, view: &StatusView) -> Option<Finding> {
        let validity = self.parts.tls.validity();
        let now = clock::wall()
            .0
            .saturating_add_signed(view.runtime.stats.clocks.correction());
        let left = validity.until.0.saturating_sub(now);
        if left == 0 {
            let expired = Check::Certificate.problem("the certificate of this node has expired");
            return Some(expired.fixed_by("weft up --join MEMBER --token TOKEN"));
        }
        (left < validity.until.0.saturating_sub(validity.from.0) / 6).then(|| {
            let hours = left / 3_600_000;
            Check::Certificate.warning(format!(
                "the certificate of this node expires in {hours} h, and was not renewed: the node must reach a leader before that"
            ))
        })
    }
}

/// Adds the findings for the fields of the status.
fn add_states(view: &StatusView, members: &[NamedMember], diagnosis: &mut Diagnosis) {
    let findings = &mut diagnosis.findings;
    if view.live_leader(members).is_none() {
        findings.push(Check::Leader.problem(
            "there is no leader, so networks and members cannot be changed: start the voters that `weft cluster voters` shows as down",
        ));
    }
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
                kernel_finding(reason, Missing::text_needs_root(reason))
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
        for check in [Check::Kernel, Check::Dataplane, Check::Names] {
            diagnosis.skip(check, "the node runs with --dataplane none");
        }
    }
    if view.docker.is_none() {
        for check in [Check::Engine, Check::Swarm] {
            diagnosis.skip(check, "the node serves no Docker engine");
        }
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

fn depth(tunnels: usize) -> ProbeDepth {
    match tunnels <= THOROUGH_MAX {
        true => ProbeDepth::Thorough,
        false => ProbeDepth::Quick,
    }
}

/// Members whose daemon is away have their own finding.
fn down_members(members: &AskedMembers) -> Option<Finding> {
    let down = members.values().filter(|it| !it.is_alive());
    let down = down.filter(|it| {
        it.listed
            .as_ref()
            .is_none_or(|listed| listed.away.is_none())
    });
    let names: Vec<&Name> = down.map(|it| &it.name).collect();
    let first = names.first()?;
    Some(Check::Members.warning(format!(
        "down: {}; start the daemon there, or remove a lost host with `weft node rm {first}`",
        list(&names)
    )))
}
