//! Encrypted networks: which networks are encrypted.
//!
//! **Invariant:** an encrypted network never becomes a plain one. So a stale record cannot make a node send plain text.

use std::time::Duration;

use weft_contract::{DriverError, EncryptionView, Registry};
use weft_state::{
    allocator::Action,
    model::{Name, NetworkId, NetworkRecord, NodeId, PeerRecord},
    overlay::{ENCRYPTED_OPTION, is_encrypted, set_encrypted, wireguard_node},
    tables::{ENCRYPTION, NODES, OVERLAY_PEERS, Row, WIREGUARD},
};
use weft_store::NetworkIntent;
use weft_transport::{Handle, Stopped};

use crate::{
    Context, ControllerError, CreateNetwork, Networks, OutdatedNode, UpdatedNetwork,
    context::{OVERLAY, local_store::LocalStore, lookups::is_plain, propose},
    members::paths::{expects_tunnels, separated_members},
};

/// How long a node that has just started waits for the default of the cluster.
const DEFAULT_WITHIN: Duration = Duration::from_secs(10);

impl Networks {
    /// Adds the option for encryption to a request that does not have it, if that is the default of the cluster, or if a NAT or
    /// a stateful firewall separates two members.
    pub(super) async fn apply_default_encryption(
        &self,
        request: &mut CreateNetwork,
    ) -> Result<(), ControllerError> {
        if request.driver.as_str() != OVERLAY || request.options.contains_key(ENCRYPTED_OPTION) {
            return Ok(());
        }
        let handle = &self.handle;
        if self.context.has_tokens() {
            self.until_admitted().await?;
        } else {
            self.context.until_confirmed(DEFAULT_WITHIN).await?;
        }
        if handle.record(ENCRYPTION, ()).await?.is_some()
            || expects_tunnels(&self.context, handle).await?
        {
            set_encrypted(&mut request.options);
        }
        Ok(())
    }

    /// In the cluster log, the default precedes the admission of every node that joins.
    async fn until_admitted(&self) -> Result<(), ControllerError> {
        let mut revision = self.handle.revision();
        let admitted = async {
            while !self
                .context
                .admitted_names()
                .await?
                .contains_key(&self.context.node())
            {
                revision.changed().await.map_err(|_closed| Stopped)?;
            }
            Ok::<(), ControllerError>(())
        };
        let admitted = tokio::time::timeout(DEFAULT_WITHIN, admitted).await;
        admitted.map_err(|_elapsed| ControllerError::NoLeader)?
    }

    /// Turns on the encryption of an existing network. It uses an older action than other updates, because release 0.2.0 follows
    /// this change.
    pub(super) async fn turn_on_encryption(
        &self,
        mut record: NetworkRecord,
    ) -> Result<NetworkRecord, ControllerError> {
        if record.driver.as_str() != OVERLAY {
            return Err(ControllerError::from(DriverError::Option {
                option: "driver".to_owned(),
                value: record.driver.to_string(),
                expected: "only networks of the driver overlay can be encrypted",
            }));
        }
        if is_encrypted(&record.options) {
            return Ok(record);
        }
        let before = record.clone();
        set_encrypted(&mut record.options);
        self.check_update(&before, &record).await?;
        let was = before.options;
        let (id, options) = (record.id, record.options.clone());
        propose(&self.raft, Action::ReplaceOptions { id, was, options }).await?;
        Ok(record)
    }

    /// Waits until every node encrypts the network. The error names those that have not confirmed it.
    pub(super) async fn until_encrypted(
        &self,
        record: NetworkRecord,
    ) -> Result<NetworkRecord, ControllerError> {
        let UpdatedNetwork {
            network,
            outdated,
            down,
        } = self.ask_nodes(record).await?;
        let down = down.into_iter().map(|name| OutdatedNode {
            name,
            reason: "it is down".to_owned(),
        });
        let unconfirmed: Vec<_> = outdated.into_iter().chain(down).collect();
        let Some(first) = unconfirmed.first() else {
            return Ok(network);
        };
        let nodes: Vec<_> = unconfirmed
            .iter()
            .map(|it| format!("{} ({})", it.name, it.reason))
            .collect();
        Err(ControllerError::Named {
            text: format!(
                "the encryption of network {} is turned on, but these nodes have not confirmed it, and may still send plain text: {}; start them or remove them with `weft node rm`, and repeat this command",
                network.name,
                nodes.join(", ")
            ),
            error: Box::new(ControllerError::CannotEncrypt {
                network: network.name,
                node: first.name.clone(),
                reason: "has not confirmed the encryption",
            }),
        })
    }

    /// Waits until all endpoints of a node have a tunnel through WireGuard. This is the confirmation of release 0.2.0.
    pub(super) async fn until_tunnels_encrypted(
        &self,
        node: NodeId,
        network: NetworkId,
    ) -> Result<(), Stopped> {
        let mut changes = self.handle.revision();
        loop {
            changes.mark_unchanged();
            let peers = self.handle.rows(OVERLAY_PEERS.of(network)).await?;
            let is_plain = |row: &Row<_, PeerRecord>| {
                row.owner == node && wireguard_node(row.record.vtep).is_none()
            };
            // The entries of a node that is down are hidden.
            if !peers.iter().any(is_plain) && self.handle.record(NODES, node).await?.is_some() {
                return Ok(());
            }
            changes.changed().await.map_err(|_closed| Stopped)?;
        }
    }

    /// Returns an error if a node would continue to send plain text, or lose its connectivity.
    pub(super) async fn check_can_encrypt(
        &self,
        record: &NetworkRecord,
    ) -> Result<(), ControllerError> {
        let versions = self.members.actions_versions().await?;
        let endpoints = self.context.endpoints_of(record.id).await?;
        let keys = self.handle.rows(WIREGUARD).await?;
        for (node, name) in self.context.admitted_names().await? {
            let has_keys = keys.iter().any(|row| row.key == node);
            let reason = match versions.get(&node) {
                None => {
                    "is down and may continue to send plain text: start it, or remove it with `weft node rm`"
                }
                Some(version) if *version < Action::EncryptByDefault.version() => {
                    "runs an older version of weft, which would continue to send plain text: upgrade it first"
                }
                Some(_) if !has_keys && endpoints.iter().any(|endpoint| endpoint.node == node) => {
                    "has endpoints in it and cannot encrypt: `weft status` on that node shows the reason"
                }
                Some(_) => continue,
            };
            return Err(ControllerError::CannotEncrypt {
                network: record.name.clone(),
                node: name,
                reason,
            });
        }
        Ok(())
    }
}

/// Refuses the first endpoint of this node in a plain overlay network if another one is beyond a NAT.
///
/// Any other obstacle may pass, and so may one in a network that this node has used. The status reports these.
pub(crate) async fn check_plain_join(
    context: &Context,
    handle: &Handle,
    store: &LocalStore,
    network: NetworkId,
) -> Result<(), ControllerError> {
    let beyond_nat = separated_members(handle);
    if beyond_nat.is_empty() {
        return Ok(());
    }
    let network = context.network_by_id(network).await?;
    if !is_plain(&network) {
        return Ok(());
    }
    let peers = handle.rows(OVERLAY_PEERS.of(network.id)).await?;
    let Some(beyond) = peers.iter().find(|row| beyond_nat.contains(&row.owner)) else {
        return Ok(());
    };
    let containers = store.access(|store| store.containers()).await?;
    let mut former = containers
        .values()
        .flat_map(|container| &container.addresses);
    if peers.iter().any(|row| row.owner == context.node())
        || former.any(|(of, _)| *of == network.id)
    {
        return Ok(());
    }
    let Some(node) = context.admitted_names().await?.remove(&beyond.owner) else {
        return Ok(());
    };
    let name = network.name;
    Err(ControllerError::Named {
        text: format!(
            "network {name} is not encrypted, and its packets cannot pass NAT or a firewall between this node and {node}: run `weft network encrypt {name}`"
        ),
        error: Box::new(ControllerError::CannotEncrypt {
            network: name,
            node,
            reason: "is only reached through a tunnel",
        }),
    })
}

/// Stores that a network is encrypted, or restores that option: after a restart, a node may first receive an older record.
pub(crate) async fn pin(
    store: &LocalStore,
    mut record: NetworkRecord,
) -> Result<NetworkRecord, ControllerError> {
    if record.driver.as_str() != OVERLAY {
        return Ok(record);
    }
    let pinned = store.access(move |store| {
        let intent = (NetworkIntent::Encrypt, record.id);
        match (
            store.has_network_intent(intent)?,
            is_encrypted(&record.options),
        ) {
            (true, false) => set_encrypted(&mut record.options),
            (false, true) => store.put_network_intent(intent, &record.driver)?,
            (true, true) | (false, false) => {}
        }
        Ok(record)
    });
    pinned.await
}

/// Returns the state of a driver's encryption.
pub async fn view(registry: &Registry, driver: &Name) -> Option<EncryptionView> {
    registry.driver(driver)?.encryption_view().await
}
