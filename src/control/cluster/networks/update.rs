//! Changes the options of a running network, and asks each live node whether the change is in effect.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};
use weft_contract::{DataplaneHealth, DriverError, Options};
use weft_state::{
    allocator::{Action, AllocatorError},
    model::{INTERNAL_OPTION, Name, NetworkId, NetworkRecord, is_internal},
    overlay::is_encrypted,
};
use weft_transport::MemberView;

use super::Networks;
use crate::{
    ControllerError, Setup,
    calls::{
        AskError, RequestLoad,
        requests::{EffectAnswer, MemberRequest, NotInEffect, OptionsQuery},
    },
    context::propose,
    ipam::{check_options, for_driver},
    view::UpdateNetwork,
};

/// The capability of nodes that pass changed options to plugins. On other nodes, the setup of the network would fail.
pub const PLUGIN_UPDATE_CAPABILITY: &str = "plugin-update";

/// How long this node waits for the committed state of the network.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
/// Number of attempts while other requests change the same network. Then the update fails.
const ATTEMPTS: usize = 3;
/// How long a node waits for its driver before it answers that the options are not in effect.
const APPLY_WITHIN: Duration = Duration::from_secs(10);
/// Time limit for the answers of all nodes.
const ANSWERS_WITHIN: Duration = Duration::from_secs(15);

/// The result of an update that the cluster has stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UpdatedNetwork {
    /// The network with its new options.
    pub network: NetworkRecord,
    /// Live nodes on which the options are not in effect. They keep trying.
    pub outdated: Vec<OutdatedNode>,
    /// Nodes that are down. They apply the options when they return.
    pub down: Vec<Name>,
}

/// A live node on which the options of a network are not in effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct OutdatedNode {
    /// The name of the node.
    pub name: Name,
    /// What has failed, and the remedy.
    pub reason: String,
}

impl UpdateNetwork {
    /// Returns the options after this change.
    fn apply(&self, before: &Options) -> Result<Options, DriverError> {
        check_options(&self.options)?;
        let mut options = before.clone();
        for name in &self.remove_options {
            let value = before.get(name).ok_or_else(|| DriverError::Option {
                option: name.clone(),
                value: String::new(),
                expected: "the network has no such option; `weft network inspect` shows them",
            })?;
            check_options(&[(name.clone(), value.clone())].into())?;
            options.remove(name);
        }
        options.extend(self.options.clone());
        if is_internal(&options) != is_internal(before) {
            return Err(DriverError::Option {
                option: INTERNAL_OPTION.to_owned(),
                value: is_internal(&options).to_string(),
                expected: "this option cannot change, because running containers keep their routes: create another network",
            });
        }
        Ok(options)
    }
}

impl Networks {
    /// Changes options of a network through the leader, and waits until the live nodes have applied them.
    pub async fn update(
        &self,
        network: &str,
        request: UpdateNetwork,
    ) -> Result<UpdatedNetwork, ControllerError> {
        let mut attempts = 1;
        let record = loop {
            match self.commit_update(network, &request).await {
                Ok(record) => break record,
                Err(ControllerError::Refused(AllocatorError::NetworkChanged(_)))
                    if attempts < ATTEMPTS =>
                {
                    attempts += 1;
                }
                Err(error) => return Err(self.context.with_names(error).await),
            }
        };
        let mut updated = self.ask_nodes(record).await?;
        if let Some(reason) = self
            .features
            .objection_to_down_node(&request, &updated.network)?
        {
            let down = updated.down.drain(..).map(|name| OutdatedNode {
                name,
                reason: reason.to_owned(),
            });
            updated.outdated.extend(down);
        }
        Ok(updated)
    }

    /// Validates and commits a change. If the network has these options already, no command is written.
    async fn commit_update(
        &self,
        network: &str,
        request: &UpdateNetwork,
    ) -> Result<NetworkRecord, ControllerError> {
        if !self.context.confirm(CONFIRM_WITHIN).await?.is_confirmed() {
            return Err(ControllerError::NoLeader);
        }
        let before = self.context.network(network).await?;
        let mut after = NetworkRecord {
            options: request.apply(&before.options)?,
            ..before.clone()
        };
        self.features.revise(request, &before, &mut after).await?;
        let action = Action::UpdateNetwork {
            id: before.id,
            was: before.options.clone(),
            options: after.options.clone(),
        };
        self.members.check_versions(action.version()).await?;
        if after != before {
            self.check_update(&before, &after).await?;
            propose(&self.raft, action).await?;
        }
        Ok(after)
    }

    pub(super) async fn check_update(
        &self,
        before: &NetworkRecord,
        after: &NetworkRecord,
    ) -> Result<(), ControllerError> {
        // Continue even if the network is not ready: the update may revert one that the driver cannot apply.
        self.context.until_ready(before.id).await;
        let driver = self
            .registry
            .get(&before.driver, self.context.now())
            .await?;
        let is_plugin = driver.address().is_some();
        let network = for_driver(before.clone(), is_plugin);
        let options = for_driver(after.clone(), is_plugin).options;
        driver.check_update(&network, &options).await?;
        if is_plugin {
            self.members
                .check_capability(PLUGIN_UPDATE_CAPABILITY)
                .await?;
        }
        let allocator = self
            .registry
            .get_allocator(&network.driver, self.context.now());
        if let Some(allocator) = allocator.await? {
            allocator.check_update(&network, &options)?;
        }
        if is_encrypted(&after.options) && !is_encrypted(&before.options) {
            self.check_can_encrypt(before).await?;
        }
        Ok(())
    }

    pub(super) async fn ask_nodes(
        &self,
        network: NetworkRecord,
    ) -> Result<UpdatedNetwork, ControllerError> {
        let query = &OptionsQuery {
            network: network.id,
            driver: network.driver.clone(),
            options: network.options.clone(),
        };
        let deadline = Instant::now() + ANSWERS_WITHIN;
        let ask = |member| self.ask_node(member, query, deadline);
        let answers = self.cluster.ask_members(RequestLoad::Change, ask).await?;
        let mut outdated = Vec::new();
        let mut down = Vec::new();
        for (name, answer) in answers {
            match answer {
                Ok(()) => {}
                Err(AskError::Down) => down.push(name),
                Err(error) => {
                    let reason = error.to_string();
                    outdated.push(OutdatedNode { name, reason });
                }
            }
        }
        Ok(UpdatedNetwork {
            network,
            outdated,
            down,
        })
    }

    async fn ask_node(
        &self,
        member: MemberView,
        query: &OptionsQuery,
        deadline: Instant,
    ) -> Result<(), AskError> {
        if member.ours {
            return self.until_in_effect(query).await.map_err(AskError::from);
        }
        let request = MemberRequest::NetworkOptions(query.clone());
        let left = deadline.saturating_duration_since(Instant::now());
        let call = self
            .cluster
            .ask::<EffectAnswer>(member.node, member.addr, &request, left);
        match call.await {
            // Release 0.2.0 does not know the request. The encryption is the only change that it follows.
            Err(AskError::TooOld(_)) if is_encrypted(&query.options) => {
                let encrypted = timeout_at(
                    deadline,
                    self.until_tunnels_encrypted(member.node, query.network),
                );
                let late = |_elapsed| {
                    AskError::TimedOut("its endpoints still have plain tunnels".to_owned())
                };
                encrypted
                    .await
                    .map_err(late)?
                    .map_err(|stopped| AskError::Failed(stopped.to_string()))
            }
            answer => answer?.map_err(AskError::from),
        }
    }

    /// Waits until the driver of this node has applied the options. Otherwise returns the reason.
    pub(crate) async fn until_in_effect(&self, query: &OptionsQuery) -> EffectAnswer {
        let mut applied = self.applied_options.subscribe();
        let reached =
            applied.wait_for(|applied| applied.get(&query.network) == Some(&query.options));
        let is_applied = timeout(APPLY_WITHIN, reached).await.is_ok();
        let driver = self.registry.driver(&query.driver);
        if let Some(DataplaneHealth::Active { mut failures, .. }) =
            driver.and_then(|driver| driver.dataplane_health())
            && let Some(failure) = failures.remove(&query.network)
        {
            return Err(NotInEffect(failure));
        }
        match self.context.setup(query.network) {
            _ if is_applied => {
                let applied =
                    self.features
                        .until_applied(query.network, &query.driver, &query.options);
                Ok(applied.await?)
            }
            Setup::Pending {
                reason: Some(reason),
            } => Err(NotInEffect(reason)),
            Setup::Pending { reason: None } | Setup::Ready | Setup::Removing => {
                Err(NotInEffect(format!(
                    "it has not applied these options within {APPLY_WITHIN:?}: see `weft status` there, and its log; another update may have replaced them"
                )))
            }
        }
    }

    /// Records the options with which the driver has set up a network and all its endpoints. `None` during a setup, and after the removal.
    pub(crate) fn set_applied_options(&self, network: NetworkId, options: Option<&Options>) {
        self.applied_options.send_modify(|applied| {
            match options {
                Some(options) => applied.insert(network, options.clone()),
                None => applied.remove(&network),
            };
        });
    }
}
