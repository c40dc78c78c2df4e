//! Asks each live node whether it can publish ports, and whether a service, or the option for the hosts of a network, is in effect there.

use std::{collections::BTreeSet, time::Duration};

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};
use weft_cluster::{
    ControllerError, ServiceError,
    calls::{
        AskError, RequestLoad,
        requests::{EffectAnswer, EffectQuery, MemberRequest, NotInEffect, PortAnswer, PortQuery},
    },
};
use weft_core::{
    model::{Name, NetworkId, NetworkRecord, Port, ServiceRecord},
    services::{hosts::HOSTS_OPTION, reservations::is_reservation},
};
use weft_raft::ProposeError;
use weft_transport::MemberView;

use super::{Services, hosts::HostReport};

/// Time limit for a node to apply a change, and for its answer.
const APPLY_WITHIN: Duration = Duration::from_secs(15);
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// Interval at which a node checks whether it has received the change.
const CHECK_EVERY: Duration = Duration::from_millis(5);
/// How long it waits until the other nodes know the endpoint of its host.
const KNOWN_WITHIN: Duration = Duration::from_secs(2);

impl Services {
    /// Waits until the hosts that the options of a network select have joined it, and the others have left.
    pub async fn until_hosts_follow(&self, network: &NetworkRecord) -> Result<(), ControllerError> {
        let query = EffectQuery::Hosts(network.id, network.options.get(HOSTS_OPTION).cloned());
        let outcome = || {
            format!(
                "network {} has the option, but a host does not follow it",
                network.name
            )
        };
        self.ask_nodes(&query, outcome).await
    }

    /// Returns the first failure of a live node. `outcome` describes the state after it.
    pub(super) async fn ask_nodes(
        &self,
        query: &EffectQuery,
        outcome: impl FnOnce() -> String,
    ) -> Result<(), ControllerError> {
        let ask = |member| self.ask_node(member, query);
        let answers = self.cluster.ask_members(RequestLoad::Change, ask).await?;
        match of_live_nodes(answers) {
            Ok(_applied) => Ok(()),
            Err((node, error)) => Err(failure_of(outcome(), node, &error)),
        }
    }

    /// Fails if a live node cannot open one of the ports, or if the settings of all exclude one.
    pub(super) async fn ask_for_ports(
        &self,
        query: &PortQuery,
        outcome: impl FnOnce() -> String,
    ) -> Result<(), ControllerError> {
        if query.ports.is_empty() {
            return Ok(());
        }
        let ask = |member| self.ask_node_for_ports(member, query);
        let answers = self.cluster.ask_members(RequestLoad::Change, ask).await?;
        let allowed: BTreeSet<Port> = match of_live_nodes(answers) {
            Ok(ports) => ports.into_iter().flatten().collect(),
            Err((node, error)) => return Err(failure_of(outcome(), node, &error)),
        };
        let Some(port) = query.ports.difference(&allowed).next() else {
            return Ok(());
        };
        let reason = format!(
            "the setting publish-ports excludes port {port}, and no other live node allows it; choose another port"
        );
        Err(not_in_effect(
            outcome(),
            self.context.own_name().clone(),
            reason,
        ))
    }

    /// Checks whether this node can publish ports.
    pub(crate) async fn answer_ports(&self, query: PortQuery) -> PortAnswer {
        let hosts = self.hosts.clone();
        let checked = async move { hosts.check_ports(&query).await };
        let answer = timeout(APPLY_WITHIN, self.context.run_to_completion(checked)).await;
        let answer = answer.map_err(|_late| {
            NotInEffect(format!(
                "the ports are not checked after {APPLY_WITHIN:?}: see the log there"
            ))
        })?;
        answer?
    }

    async fn ask_node(&self, member: MemberView, query: &EffectQuery) -> Result<(), AskError> {
        let answer: EffectAnswer = if member.ours {
            self.until_in_effect(query).await
        } else {
            let request = MemberRequest::Effect(query.clone());
            self.cluster
                .ask(member.node, member.addr, &request, ANSWER_WITHIN)
                .await?
        };
        answer.map_err(AskError::from)
    }

    async fn ask_node_for_ports(
        &self,
        member: MemberView,
        query: &PortQuery,
    ) -> Result<BTreeSet<Port>, AskError> {
        if member.ours {
            return self
                .answer_ports(query.clone())
                .await
                .map_err(AskError::from);
        }
        let request = MemberRequest::Ports(query.clone());
        let call =
            self.cluster
                .ask::<PortAnswer>(member.node, member.addr, &request, ANSWER_WITHIN);
        match call.await {
            // A node of release 0.3.0 reports a port in use when it applies the service.
            Err(AskError::TooOld(_)) => Ok(query.ports.clone()),
            answer => answer?.map_err(AskError::from),
        }
    }

    /// Waits until this node has applied a change. Otherwise returns the reason.
    pub(crate) async fn until_in_effect(&self, query: &EffectQuery) -> EffectAnswer {
        let late = format!("it is not applied after {APPLY_WITHIN:?}: see the log there");
        let applied = timeout(APPLY_WITHIN, self.apply(query).boxed()).await;
        applied.unwrap_or(Err(NotInEffect(late)))
    }

    /// Can be dropped: each step that changes the kernel or a process runs in a task of its own.
    async fn apply(&self, query: &EffectQuery) -> EffectAnswer {
        match query {
            EffectQuery::Service(key, record) => {
                let record = record
                    .clone()
                    .filter(|record| !is_reservation(&record.spec));
                while !self.has_applied(key, record.as_ref()).await? {
                    sleep(CHECK_EVERY).await;
                }
                let is_published = record
                    .as_ref()
                    .is_some_and(|it| !it.spec.publish.is_empty());
                // A command on a node of release 0.3.0 has not asked for the ports.
                if let Some(record) = record
                    .as_ref()
                    .filter(|record| is_published && !record.spec.from_labels)
                {
                    self.answer_ports(PortQuery::new(&record.spec, true))
                        .await?;
                }
                // The record before this one may have had ports.
                if is_published || self.hosts.is_used_when_idle().await {
                    let report = self.reconcile_hosts(key.0).await?;
                    report
                        .of_service(key)
                        .filter(|_| is_published)
                        .map_or(Ok(()), |reason| Err(NotInEffect(reason)))?;
                    self.has_applied(key, record.as_ref()).await?;
                    while is_published && !self.are_ports_served(key.0).await? {
                        sleep(CHECK_EVERY).await;
                    }
                }
                Ok(())
            }
            EffectQuery::Hosts(network, option) => {
                let has_option =
                    |it: NetworkRecord| it.options.get(HOSTS_OPTION) == option.as_ref();
                while !self
                    .context
                    .network_by_id(*network)
                    .await
                    .is_ok_and(has_option)
                {
                    sleep(CHECK_EVERY).await;
                }
                let report = self.reconcile_hosts(*network).await?;
                report
                    .of_network(*network)
                    .map_or(Ok(()), |reason| Err(NotInEffect(reason)))
            }
        }
    }

    async fn has_applied(
        &self,
        key: &(NetworkId, Name),
        record: Option<&ServiceRecord>,
    ) -> Result<bool, NotInEffect> {
        let balancers = self.balancers.clone();
        let key = key.clone();
        let record = record.cloned();
        let applied = async move { balancers.has_applied(&key, record.as_ref()).await };
        let applied = self.context.run_in_task(applied.boxed()).await;
        applied?
    }

    /// Updates the process of the published ports of a network, and returns whether it serves them.
    pub(crate) async fn are_ports_served(&self, network: NetworkId) -> Result<bool, NotInEffect> {
        let ports = self.hosts.ports.clone();
        let served = async move { ports.is_served(network).await };
        let served = self.context.run_in_task(served.boxed()).await;
        served?
    }

    async fn reconcile_hosts(&self, network: NetworkId) -> Result<HostReport, NotInEffect> {
        let hosts = self.hosts.clone();
        let report = self
            .context
            .run_to_completion(async move { hosts.reconcile().await });
        let report = report.await?;
        // Other nodes send no replies to a host that they do not know. A node that does not confirm it fails its own check.
        let _ = self.context.barrier(network, KNOWN_WITHIN).await;
        Ok(report)
    }
}

/// Returns the answers of the live nodes, or the first that has failed. A node that is down applies the change when it returns.
fn of_live_nodes<T>(answers: Vec<(Name, Result<T, AskError>)>) -> Result<Vec<T>, (Name, AskError)> {
    let mut answered = Vec::new();
    for (name, answer) in answers {
        match answer {
            Ok(answer) => answered.push(answer),
            Err(AskError::Down) => {}
            Err(error) => return Err((name, error)),
        }
    }
    Ok(answered)
}

/// A node that does not answer has refused nothing, so that failure is temporary.
fn failure_of(outcome: String, node: Name, error: &AskError) -> ControllerError {
    match error {
        _ if error.is_of_network() => ControllerError::Named {
            text: format!("{outcome}: on node {node}, the request has failed: {error}"),
            error: Box::new(ControllerError::Timeout(ProposeError::Timeout)),
        },
        AskError::Failed(_) | AskError::Invalid(_) => {
            not_in_effect(outcome, node, error.to_string())
        }
        AskError::Down | AskError::TooOld(_) | AskError::TimedOut(_) | AskError::Call(_) => {
            not_in_effect(outcome, node, format!("the request has failed: {error}"))
        }
    }
}

fn not_in_effect(outcome: String, node: Name, reason: String) -> ControllerError {
    ServiceError::NotInEffect {
        outcome,
        node,
        reason,
    }
    .into()
}
