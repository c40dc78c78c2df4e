//! Creates the parts of a member, each with the ones that it uses.

use std::{net::SocketAddr, sync::Arc};

use tokio_util::sync::CancellationToken;
use weft_agent::members::capabilities::BUILT_IN_CAPABILITY;
use weft_state::{model::Name, paths::PATHS_CAPABILITY, policy::POLICY_CAPABILITY};

use crate::{
    AddMemberError, AddedMember, AddressLeases, AllocatorStart, ChangeRecorder, Context,
    Dependencies, EPHEMERAL_CAPABILITY, Endpoints, EntryPublisher, IpamDrivers, MemberDirectory,
    NetworkAllocators, NetworkAttachments, NetworkTables, Networks, NodeHealth,
    PLUGIN_UPDATE_CAPABILITY, PeerReachability, PluginChecks, Restores, TrustServices,
    context::{local_store::LocalStore, network_locks::NetworkLocks},
    feature::{NetworkFeature, NetworkFeatures},
    reads_actions,
    trust::{ephemeral::EphemeralMembers, invitations::Invitations},
    without_containers::WithoutContainers,
};

/// The operations of one member. Each part has one domain, and uses only those before it.
#[doc(hidden)]
#[derive(Clone)]
pub struct Cluster {
    pub parts: Arc<Dependencies>,
    pub context: Context,
    pub store: LocalStore,
    pub locks: Arc<NetworkLocks>,
    pub features: NetworkFeatures,
    pub publisher: EntryPublisher,
    pub members: MemberDirectory,
    pub reachability: PeerReachability,
    pub trust: Arc<TrustServices>,
    pub ipam: IpamDrivers,
    pub networks: Networks,
    pub addresses: AddressLeases,
    pub endpoints: Endpoints,
    pub tables: NetworkTables,
    pub attachments: NetworkAttachments,
    pub plugins: PluginChecks,
    pub restores: Arc<Restores>,
    pub allocator_start: Arc<AllocatorStart>,
    pub health: Arc<NodeHealth>,
    pub changes: Arc<ChangeRecorder>,
    invitations: Arc<Invitations>,
    pub(crate) ephemeral: Arc<EphemeralMembers>,
    pub(crate) left: CancellationToken,
    _own_extension: Option<Arc<WithoutContainers>>,
}

impl Cluster {
    /// Creates a member that has no container network. [`Self::run`] must run concurrently.
    pub fn without_containers(parts: Dependencies) -> Self {
        let cluster = Self::new(parts);
        let extension = Arc::new(WithoutContainers {
            context: cluster.context.clone(),
            networks: cluster.networks.clone(),
            health: cluster.health.clone(),
            changes: cluster.changes.clone(),
        });
        let feature: Arc<dyn NetworkFeature> = extension.clone();
        cluster.features.register(extension.clone(), &[feature]);
        Self {
            _own_extension: Some(extension),
            ..cluster
        }
    }

    /// Creates a member that still needs [its extension](NetworkFeatures::register).
    pub fn new(parts: Dependencies) -> Self {
        let context = Context::new(&parts);
        let locks = NetworkLocks::new(context.agent().entry_locks.clone());
        let locks = context.faults().register(locks);
        let features = NetworkFeatures::default();
        let publisher = EntryPublisher::new(&parts, &context, &locks, &features);
        let members = MemberDirectory::new(&parts, &context);
        let ipam = IpamDrivers::new(&parts, &context, &locks);
        let allocators = NetworkAllocators::new(&parts, &context, &locks);
        let networks = Networks::new(&parts, &context, &members, &ipam, &allocators, &features);
        let addresses = AddressLeases::new(&parts, &context, &locks, &members);
        let endpoints = Endpoints::new(
            &parts, &context, &locks, &publisher, &ipam, &addresses, &features,
        );
        let tables = NetworkTables::new(&parts, &context, &endpoints);
        let reachability = PeerReachability::new(context.agent());
        let attachments = NetworkAttachments::new(
            &parts,
            &context,
            &locks,
            &publisher,
            &ipam,
            &allocators,
            &endpoints,
            &networks,
            &tables,
            &features,
        );
        let trust = Arc::new(TrustServices::new(&parts, &context));
        let restores = Restores::new(
            &parts,
            &context,
            &trust,
            &publisher,
            &addresses,
            &endpoints,
            &attachments,
            &features,
        );
        Self {
            plugins: PluginChecks::new(&parts, &context),
            restores: Arc::new(restores),
            allocator_start: AllocatorStart::new(&parts, &context, &members),
            health: NodeHealth::new(&parts, &context, &members, &trust),
            changes: ChangeRecorder::new(&parts, &context, &members),
            invitations: Invitations::new(&parts, &context, &trust, &reachability),
            ephemeral: EphemeralMembers::new(&parts, &trust.removal),
            store: LocalStore::new(&parts.store),
            parts: Arc::new(parts),
            context,
            locks,
            features,
            publisher,
            members,
            reachability,
            trust,
            ipam,
            networks,
            addresses,
            endpoints,
            tables,
            attachments,
            left: CancellationToken::new(),
            _own_extension: None,
        }
    }

    /// Admits the host that waits at one of these addresses, and waits until it is a working member.
    pub async fn add_member(
        &self,
        addresses: &[SocketAddr],
    ) -> Result<AddedMember, AddMemberError> {
        self.context.require_tokens()?;
        self.invitations
            .add_member(addresses, Arc::new(self.clone()))
            .await
    }
}

/// Returns the capabilities of a node: its `own`, and those that each member has.
#[doc(hidden)]
pub fn capabilities(wire_version: u8, own: &[&str]) -> Vec<Name> {
    let wire = format!("wire.{wire_version}");
    // It knows that paths and policies exist, so it cannot harm them. Only a node with a data plane needs more.
    let common = [
        &wire,
        PLUGIN_UPDATE_CAPABILITY,
        PATHS_CAPABILITY,
        POLICY_CAPABILITY,
        EPHEMERAL_CAPABILITY,
        BUILT_IN_CAPABILITY,
    ];
    let names = own.iter().chain(&common);
    let names = names.map(|word| Name::new(word).expect("letters and digits are a name"));
    names.chain([reads_actions()]).collect()
}
