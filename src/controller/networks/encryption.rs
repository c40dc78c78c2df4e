//! Encrypted networks: which networks are encrypted, and the exchange of WireGuard keys.
//!
//! **Invariant:** an encrypted network never becomes a plain one. So a stale record cannot make a node send plain text.

use std::{convert::Infallible, time::Duration};

use crate::{
    controller::{
        Context, ControllerError, CreateNetwork, DriverReports, MemberDirectory,
        context::{
            entropy,
            node_records::{self, NodeRecordEvent, NodeRecords},
            table_names::cluster_table,
        },
        status::OVERLAY,
    },
    core::{
        allocator::{Action, ENCRYPTION_TABLE, KEYS_TABLE},
        model::{Name, NetworkId, NetworkRecord, TableName},
        netdb::SyncState,
        overlay::{ENCRYPTED_OPTION, WireguardSecret, is_encrypted, set_encrypted},
    },
    driver::{DriverError, Encryption, EncryptionView, Overlay},
    runtime::{Stopped, WatcherEvent},
    store::NetworkIntent,
};

/// The table of [`WireguardRecord`](crate::core::overlay::WireguardRecord)s.
const WIREGUARD_TABLE: &str = "wireguard";
/// How long a node that has just started waits for the default of the cluster.
const DEFAULT_WITHIN: Duration = Duration::from_secs(10);

/// Adds the option for encryption to a request that does not have it, if that is the default of the cluster.
pub(crate) async fn apply_default(
    context: &Context,
    request: &mut CreateNetwork,
) -> Result<(), ControllerError> {
    if request.driver.as_str() != OVERLAY || request.options.contains_key(ENCRYPTED_OPTION) {
        return Ok(());
    }
    // In the cluster log, the default precedes the admission of every node that joins.
    let handle = &context.parts.handle;
    let mut revision = handle.revision();
    let admitted = async {
        while !context
            .admitted_names()
            .await?
            .contains_key(&context.parts.node)
        {
            revision.changed().await.map_err(|_closed| Stopped)?;
        }
        Ok::<(), ControllerError>(())
    };
    let admitted = tokio::time::timeout(DEFAULT_WITHIN, admitted).await;
    admitted.map_err(|_elapsed| ControllerError::NoLeader)??;
    if !handle
        .list(NetworkId::CLUSTER, Some(table(ENCRYPTION_TABLE)))
        .await?
        .is_empty()
    {
        set_encrypted(&mut request.options);
    }
    Ok(())
}

/// Turns on the encryption of an existing network, unless a node would continue to send plain text or lose its connectivity.
pub(crate) async fn turn_on(
    members: &MemberDirectory,
    mut record: NetworkRecord,
) -> Result<NetworkRecord, ControllerError> {
    let context = &members.context;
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
    let versions = members.actions_versions().await?;
    let endpoints = context.endpoints_of(record.id).await?;
    let keys = context
        .parts
        .handle
        .list(NetworkId::CLUSTER, Some(table(WIREGUARD_TABLE)))
        .await?;
    for (node, name) in context.admitted_names().await? {
        let has_keys = keys.iter().any(|entry| entry.owner == node);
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
            network: record.name,
            node: name,
            reason,
        });
    }
    let was = record.options.clone();
    set_encrypted(&mut record.options);
    let (id, options) = (record.id, record.options.clone());
    context
        .propose(Action::ReplaceOptions { id, was, options })
        .await?;
    Ok(record)
}

/// Stores that a network is encrypted, or restores that option: after a restart, a node may first receive an older record.
pub(crate) async fn pin(
    context: &Context,
    mut record: NetworkRecord,
) -> Result<NetworkRecord, ControllerError> {
    if record.driver.as_str() != OVERLAY {
        return Ok(record);
    }
    let pinned = context.disk(move |store| {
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
pub(crate) async fn view(context: &Context, driver: &Name) -> Option<EncryptionView> {
    context
        .parts
        .registry
        .driver(driver)?
        .encryption_view()
        .await
}

impl DriverReports {
    /// Publishes the public keys before a restarted node becomes ready. Otherwise the other nodes would miss them for a moment, and end
    /// their sessions.
    pub async fn restore_keys(&self, overlay: &Overlay) {
        if let Some(encryption) = overlay.encryption() {
            let record = *encryption.own_record().borrow();
            // `exchange_keys` retries after an error.
            let _ = node_records::put(&self.context, table(WIREGUARD_TABLE), record).await;
        }
    }
}

/// Publishes the public keys of this node, and passes those of other nodes to the driver.
pub(crate) async fn exchange_keys(context: &Context, overlay: &Overlay) -> Result<(), Stopped> {
    let Some(encryption) = overlay.encryption() else {
        return Ok(());
    };
    let own = node_records::publish(
        context,
        table(WIREGUARD_TABLE),
        encryption.own_record(),
        Clone::clone,
    );
    tokio::try_join!(
        own,
        follow_keys(context, encryption),
        rotate_keys(context, encryption)
    )
    .map(drop)
}

async fn follow_keys(context: &Context, encryption: &Encryption) -> Result<Infallible, Stopped> {
    let mut records = NodeRecords::follow(context, table(WIREGUARD_TABLE));
    loop {
        match records.next().await? {
            NodeRecordEvent::Synced => encryption.mark_synced().await,
            NodeRecordEvent::Changed(changed) => {
                for (node, record) in changed {
                    encryption.set_record_of(node, record).await;
                }
            }
        }
    }
}

/// Rotates the key of this node whenever the cluster rotates its keys.
async fn rotate_keys(context: &Context, encryption: &Encryption) -> Result<Infallible, Stopped> {
    let mut watcher = context
        .parts
        .handle
        .watch(cluster_table(table(KEYS_TABLE)), None);
    let mut is_synced = false;
    loop {
        match watcher.next().await? {
            WatcherEvent::State { state, .. } => is_synced |= state == Some(SyncState::Synced),
            WatcherEvent::Change(_) | WatcherEvent::Lagged if is_synced => {
                let key = WireguardSecret::random(&mut entropy());
                encryption.rotate(key).await;
            }
            WatcherEvent::Snapshot { .. } | WatcherEvent::Change(_) | WatcherEvent::Lagged => {}
        }
    }
}

fn table(name: &str) -> TableName {
    TableName::new(name).expect("letters are a table name")
}
