//! What the tasks of one start of a node share.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use weft_protocol::{
    front_end::FrontEnd,
    model::{Name, NetworkId, NodeId, inserted},
    tables::{MEMBERS, NODES},
};
use weft_transport::{Handle, PutError, Stopped, clock::Clock, streams::Dialer};

use crate::{
    AgentError,
    faults::FaultReporters,
    members::{namesakes::Namesakes, removed::RemovedNodes},
    operations::Operations,
    readiness::TableReadiness,
    tables::{EntryLocks, pending_removals::PendingRemovals, temporary_entries::TemporaryEntries},
};

/// The version of the program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Selects deliberate defects, which prove that the checks of chaos tests can fail.
#[derive(Clone, Copy)]
pub struct Defects(pub fn(&str) -> bool);

impl Defects {
    pub const NONE: Self = Self(|_| false);

    pub(crate) fn is_active(self, defect: &str) -> bool {
        self.0(defect)
    }
}

/// The identity of a node, its event loop, and the parts that tables and members both need. Clones are cheap.
#[derive(Clone)]
pub struct Agent {
    pub node: NodeId,
    pub name: Name,
    pub handle: Handle,
    pub dialer: Dialer,
    pub clock: Clock,
    pub operations: Operations,
    pub readiness: Arc<TableReadiness>,
    pub reporters: FaultReporters,
    pub removed_nodes: RemovedNodes,
    pub entry_locks: Arc<EntryLocks>,
    pub removals: Arc<PendingRemovals>,
    pub temporary_entries: Arc<TemporaryEntries>,
    pub(crate) namesakes: Arc<Namesakes>,
    pub(crate) defects: Defects,
    front_end: Arc<OnceLock<&'static FrontEnd>>,
}

impl Agent {
    /// The event loop and the dialer must belong to the same node.
    pub fn new(name: Name, handle: Handle, dialer: Dialer, clock: Clock, defects: Defects) -> Self {
        let front_end = Arc::default();
        Self {
            node: dialer.tls().node(),
            operations: Operations::default(),
            readiness: Arc::new(TableReadiness::new(handle.clone(), Arc::clone(&front_end))),
            reporters: FaultReporters::default(),
            removed_nodes: RemovedNodes::new(handle.clone()),
            entry_locks: Arc::default(),
            removals: Arc::default(),
            temporary_entries: Arc::default(),
            namesakes: Arc::new(Namesakes::new(&name, &handle, &dialer)),
            name,
            handle,
            dialer,
            clock,
            defects,
            front_end,
        }
    }

    /// Returns how remedies name the settings of this node.
    pub fn front_end(&self) -> &'static FrontEnd {
        self.front_end.get().unwrap_or(&FrontEnd::PROGRAM)
    }

    /// Only the first call has an effect.
    pub fn set_front_end(&self, front_end: &'static FrontEnd) {
        self.front_end.get_or_init(|| front_end);
    }

    /// Returns `false` if the members were admitted with tokens.
    pub fn has_secret(&self) -> bool {
        self.dialer.tls().has_shared_secret()
    }

    /// Attaches this node to a network.
    pub async fn attach(&self, network: NetworkId) -> Result<(), PutError> {
        // With tokens, not all members carry the built-in network: it is not in their cluster log.
        if network == NetworkId::BUILT_IN && !self.has_secret() {
            return self.handle.attach(network).await;
        }
        self.handle.attach_listed(network).await
    }

    /// Announces that this node leaves the cluster, and waits until the messages are sent.
    pub async fn announce_leave(&self) -> Result<(), Stopped> {
        self.handle.leave().await?;
        // The event loop sends the messages before it answers again.
        self.handle.now().await.map(drop)
    }

    /// Returns the names of the live nodes, from their own records.
    pub async fn node_names(&self) -> Result<BTreeMap<NodeId, Name>, Stopped> {
        let rows = self.handle.rows(NODES).await?.into_iter();
        Ok(inserted(rows.map(|row| (row.key, row.record.name))))
    }

    /// Returns the members in the cluster log.
    pub async fn registered_names(&self) -> Result<BTreeMap<NodeId, Name>, Stopped> {
        let rows = self.handle.rows(MEMBERS).await?.into_iter();
        Ok(inserted(rows.map(|row| (row.key, row.record.name))))
    }

    /// Returns the name of a node. The record of a down node is hidden, so its name comes from its admission.
    pub async fn name_of(&self, node: NodeId) -> Result<Option<Name>, Stopped> {
        if let Some(record) = self.handle.record(NODES, node).await? {
            return Ok(Some(record.name));
        }
        let admitted = self.handle.record(MEMBERS, node).await?;
        Ok(admitted.map(|record| record.name))
    }

    /// Adds the owner's name to an error that contains only its id.
    pub(crate) async fn name_owner(&self, mut error: AgentError) -> AgentError {
        if let AgentError::NotOwner { owner } | AgentError::EntryExists { owner } = &mut error {
            owner.name = self.name_of(owner.node).await.unwrap_or_default();
        }
        error
    }
}
