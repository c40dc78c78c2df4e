//! Networks that Compose has created and that no host uses. `docker compose down` removes only the copy of one host, so such a network
//! stays until another one needs its subnet.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use weft_cluster::{
    Cluster, Context, ControllerError, CreateNetwork, Networks,
    calls::{AskError, ClusterClient, RequestLoad, requests::MemberRequest},
    context::local_store::LocalStore,
};
use weft_core::{
    allocator::AllocatorError,
    keys,
    model::{NetworkId, NetworkRecord, Prefix},
    policy::{self, NetworkPolicy},
    services::reservations::is_reservation,
    tables::SERVICES,
};
use weft_transport::{Handle, MemberView};

/// Option of a network with its definition in Docker or Compose.
pub const DEFINITION_OPTION: &str = keys::DEFINITION;
/// The label in that definition with the name of the Compose project.
pub const PROJECT_LABEL: &str = "com.docker.compose.project";
/// Time limit for the answer of a node.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// The containers of this host's engine, running or not.
pub trait EngineContainers: Send + Sync {
    /// Returns whether one is in the engine's network with this id. `true` if the engine does not answer.
    fn use_network<'a>(&'a self, id: &'a str) -> BoxFuture<'a, bool>;

    /// Waits until the engine has answered a request, or is known not to run.
    fn until_answered(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// Finds and removes such networks.
#[doc(hidden)]
pub struct UnusedNetworks {
    context: Context,
    handle: Handle,
    cluster: ClusterClient,
    store: LocalStore,
    networks: Networks,
    engine_containers: watch::Sender<Option<Arc<dyn EngineContainers>>>,
}

impl UnusedNetworks {
    pub(crate) fn new(cluster: &Cluster) -> Arc<Self> {
        Arc::new(Self {
            context: cluster.context.clone(),
            handle: cluster.parts.handle.clone(),
            cluster: ClusterClient::new(&cluster.parts, &cluster.context),
            store: cluster.store.clone(),
            networks: cluster.networks.clone(),
            engine_containers: watch::Sender::default(),
        })
    }

    /// Returns whether the engine has a container in a network, running or not. `true` if that is unknown.
    pub(crate) async fn has_containers(&self, network: NetworkId) -> bool {
        let Ok(mut copies) = self.store.access(|store| store.engine_networks()).await else {
            return true;
        };
        copies.retain(|_, copied| *copied == network);
        let engine = self.engine_containers.borrow().clone();
        for id in copies.keys() {
            if let Some(engine) = &engine
                && engine.use_network(id).await
            {
                return true;
            }
        }
        false
    }

    /// See [`EngineContainers::until_answered`]. Returns at once without an engine.
    pub(crate) async fn until_engine_answers(&self) {
        let engine = self.engine_containers.borrow().clone();
        if let Some(engine) = engine {
            engine.until_answered().await;
        }
    }

    /// Lets [`Self::free_subnet_of_compose`] consider the stopped containers of this host.
    pub fn set_engine_containers(&self, containers: Arc<dyn EngineContainers>) {
        self.engine_containers.send_replace(Some(containers));
    }

    /// As [`Networks::create`], but unused networks of Compose do not block the subnets.
    pub async fn create_replacing_unused(
        &self,
        request: CreateNetwork,
    ) -> Result<NetworkRecord, ControllerError> {
        let created = Box::pin(self.networks.create(request.clone())).await;
        if !matches!(
            created,
            Err(ControllerError::Refused(AllocatorError::Overlap { .. }))
        ) {
            return created;
        }
        for subnet in request.subnets.iter().filter_map(|subnet| subnet.prefix) {
            self.free_subnet_of_compose(subnet).await?;
        }
        Box::pin(self.networks.create(request)).await
    }

    /// Removes the unused networks of Compose that overlap a subnet. One with a changed policy stays, because the request may come
    /// from a former file of its project.
    pub async fn free_subnet_of_compose(&self, subnet: Prefix) -> Result<(), ControllerError> {
        for network in self.context.network_list().await? {
            let mut prefixes = network.subnets.iter().map(|other| other.prefix.0);
            if prefixes.any(|other| other.contains(&subnet.0) || subnet.0.contains(&other))
                && !has_changed_policy(&network)
            {
                self.remove_if_unused(&network).await?;
            }
        }
        Ok(())
    }

    /// Removes a network if Compose has created it and no host uses it. It counts as used if a member does not answer. Returns whether
    /// it no longer exists.
    pub async fn remove_if_unused(&self, network: &NetworkRecord) -> Result<bool, ControllerError> {
        if !is_of_compose(network) || !self.is_unused(network).await? {
            return Ok(false);
        }
        tracing::info!(network = %network.name, "removing an unused network of Compose: a new network needs its name or its subnet");
        match self.networks.remove(network.name.as_str()).await {
            Ok(()) | Err(ControllerError::NoSuchNetwork(_)) => Ok(true),
            Err(ControllerError::NetworkInUse { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn is_unused(&self, network: &NetworkRecord) -> Result<bool, ControllerError> {
        let services = self.handle.rows(SERVICES).await?;
        let mut specs = services
            .iter()
            .filter(|row| row.record.network == network.id)
            .map(|row| &row.record.spec);
        if specs.any(|spec| !spec.from_labels && !is_reservation(spec)) {
            return Ok(false);
        }
        let ask = |member| self.is_used_on(member, network.id);
        let answers = self.cluster.ask_members(RequestLoad::Report, ask).await?;
        Ok(answers
            .iter()
            .all(|(_, answer)| matches!(answer, Ok(false))))
    }

    async fn is_used_on(&self, member: MemberView, network: NetworkId) -> Result<bool, AskError> {
        if member.ours {
            return Ok(self.networks.is_used_here(network).await);
        }
        let request = MemberRequest::NetworkUse(network);
        self.cluster
            .ask(member.node, member.addr, &request, ANSWER_WITHIN)
            .await
    }
}

fn is_of_compose(network: &NetworkRecord) -> bool {
    definition(network)["labels"][PROJECT_LABEL].is_string()
}

/// A replaced network has no revision, but keeps the permissions of the former files.
fn has_changed_policy(network: &NetworkRecord) -> bool {
    NetworkPolicy::of(network).is_active()
        && (policy::revision(network) > 0 || definition(network)["former_allow"].is_array())
}

/// Returns null if the network was not created through Docker.
fn definition(network: &NetworkRecord) -> serde_json::Value {
    let text = network.options.get(DEFINITION_OPTION);
    text.and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}
