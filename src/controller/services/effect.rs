//! Asks each live node whether a service, or the option for the hosts of a network, is in effect there.

use std::time::Duration;

use bincode::{Decode, Encode};
use futures_util::{FutureExt, StreamExt, stream};
use tokio::time::{sleep, timeout};

use super::{Services, hosts::HostReport};
use crate::{
    controller::{ControllerError, ServiceError, trust::requests::TrustRequest},
    core::{
        model::{Name, NetworkId, NetworkRecord, ServiceRecord},
        services::hosts::HOSTS_OPTION,
        wire::codec,
    },
    runtime::{MemberView, streams::Service},
};

/// Time limit for a node to apply a change, and for its answer.
const APPLY_WITHIN: Duration = Duration::from_secs(15);
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// Interval at which a node checks whether it has received the change.
const CHECK_EVERY: Duration = Duration::from_millis(5);
/// How long it waits until the other nodes know the endpoint of its host.
const KNOWN_WITHIN: Duration = Duration::from_secs(2);
/// Maximum number of nodes that are asked at the same time. The others are asked afterwards.
const CALLS_MAX: usize = 32;

/// A change that a node must apply before it answers.
#[derive(Clone, Encode, Decode)]
pub(crate) enum EffectQuery {
    /// A service has this record; `None` after its removal.
    Service((NetworkId, Name), Option<ServiceRecord>),
    /// The option for the hosts of a network has this value.
    Hosts(NetworkId, Option<String>),
}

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
        let mut names = self.context.admitted_names().await?;
        let members = self.handle.members().await?.into_iter();
        let alive = members.filter(|member| member.state.is_alive());
        let alive = alive.filter_map(|member| Some((names.remove(&member.node)?, member)));
        let answers = stream::iter(alive.collect::<Vec<_>>()).map(|(name, member)| async move {
            Some((name, self.ask_node(&member, query).await.err()?))
        });
        let answers: Vec<_> = answers.buffer_unordered(CALLS_MAX).collect().await;
        let Some((node, reason)) = answers.into_iter().flatten().min() else {
            return Ok(());
        };
        let outcome = outcome();
        Err(ServiceError::NotInEffect {
            outcome,
            node,
            reason,
        }
        .into())
    }

    async fn ask_node(&self, member: &MemberView, query: &EffectQuery) -> Result<(), String> {
        if member.ours {
            return self.until_in_effect(query).await;
        }
        let request = codec::encode(&TrustRequest::Effect(query.clone())).into();
        let call = (self.dialer).call(
            member.node,
            member.addr,
            Service::Keys,
            request,
            ANSWER_WITHIN,
        );
        let answer = call
            .await
            .map_err(|error| format!("the request has failed: {error}"))?;
        codec::decode(&answer).map_err(|error| error.to_string())?
    }

    /// Waits until this node has applied a change. Otherwise returns the reason.
    pub(crate) async fn until_in_effect(&self, query: &EffectQuery) -> Result<(), String> {
        let late = format!("it is not applied after {APPLY_WITHIN:?}: see the log there");
        let applied = timeout(APPLY_WITHIN, self.apply(query).boxed()).await;
        applied.unwrap_or(Err(late))
    }

    async fn apply(&self, query: &EffectQuery) -> Result<(), String> {
        match query {
            EffectQuery::Service(key, record) => {
                while !self.balancers.has_applied(key, record.as_ref()).await? {
                    sleep(CHECK_EVERY).await;
                }
                let is_published = record
                    .as_ref()
                    .is_some_and(|it| !it.spec.publish.is_empty());
                if is_published || (record.is_none() && self.hosts.is_used()) {
                    let report = self.reconcile_hosts(key.0).await?;
                    report
                        .of_service(key)
                        .filter(|_| is_published)
                        .map_or(Ok(()), Err)?;
                    self.balancers.has_applied(key, record.as_ref()).await?;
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
                report.of_network(*network).map_or(Ok(()), Err)
            }
        }
    }

    async fn reconcile_hosts(&self, network: NetworkId) -> Result<HostReport, String> {
        let hosts = self.hosts.clone();
        let report = self
            .context
            .run_to_completion(async move { hosts.reconcile().await });
        let report = report.await.map_err(|error| error.to_string())?;
        // Other nodes send no replies to a host that they do not know. A node that does not confirm it fails its own check.
        let _ = self.context.barrier(network, KNOWN_WITHIN).await;
        Ok(report)
    }
}
