//! The underlays of the nodes. Each node publishes its tunnel endpoint and MTU, and a key for tunnel probes. The overlay driver of the
//! others uses the smallest MTU in a network, and probes the tunnels.

use std::{convert::Infallible, sync::Arc};

use rand::RngExt;

use crate::{
    controller::{
        DriverReports,
        context::{
            entropy,
            node_records::{self, NodeRecordEvent, NodeRecords},
            table_names::cluster_table,
        },
        networks::encryption::{WIREGUARD_TABLE, table},
    },
    core::{
        allocator::KEYS_TABLE,
        model::{NodeId, TableName},
        netdb::SyncState,
        overlay::{ProbeKey, Underlay, UnderlayRecord, WireguardSecret},
    },
    driver::{Encryption, Overlay},
    runtime::{Handle, Stopped, WatcherEvent},
};

impl DriverReports {
    /// Publishes the underlay and the WireGuard keys of this node, and passes those of other nodes to the driver. Returns when the
    /// node stops.
    pub async fn exchange_underlays(self, overlay: Arc<Overlay>) {
        if overlay.carries() {
            let Err(Stopped) = tokio::try_join!(
                publish(&self.handle, self.context.node(), &overlay),
                follow(&self.handle, self.context.node(), &overlay),
                exchange_keys(&self.handle, self.context.node(), &overlay)
            );
        }
    }
}

async fn publish(handle: &Handle, node: NodeId, overlay: &Overlay) -> Result<Infallible, Stopped> {
    let key: ProbeKey = entropy().random();
    overlay.start_probes(node, key);
    let record = |&Underlay { vtep, mtu, .. }: &Underlay| UnderlayRecord { vtep, mtu, key };
    node_records::publish(
        handle,
        node,
        underlays_table(),
        overlay.underlay_changes(),
        record,
    )
    .await
}

async fn follow(handle: &Handle, node: NodeId, overlay: &Overlay) -> Result<Infallible, Stopped> {
    let mut records = NodeRecords::follow(handle, node, underlays_table());
    loop {
        if let NodeRecordEvent::Changed(changed) = records.next().await? {
            for (node, record) in changed {
                overlay.set_underlay_of(node, record);
            }
        }
    }
}

fn underlays_table() -> TableName {
    TableName::new("underlays").expect("letters are a table name")
}

impl DriverReports {
    /// Publishes the public keys before a restarted node becomes ready. Otherwise the other nodes would miss them for a moment, and end
    /// their sessions.
    pub async fn restore_keys(&self, overlay: &Overlay) {
        if let Some(encryption) = overlay.encryption() {
            let record = *encryption.own_record().borrow();
            // `exchange_keys` retries after an error.
            let _ = node_records::put(
                &self.handle,
                self.context.node(),
                table(WIREGUARD_TABLE),
                record,
            )
            .await;
        }
    }
}

/// Publishes the public keys of this node, and passes those of other nodes to the driver.
async fn exchange_keys(handle: &Handle, node: NodeId, overlay: &Overlay) -> Result<(), Stopped> {
    let Some(encryption) = overlay.encryption() else {
        return Ok(());
    };
    let own = node_records::publish(
        handle,
        node,
        table(WIREGUARD_TABLE),
        encryption.own_record(),
        Clone::clone,
    );
    tokio::try_join!(
        own,
        follow_keys(handle, node, encryption),
        rotate_keys(handle, encryption)
    )
    .map(drop)
}

async fn follow_keys(
    handle: &Handle,
    node: NodeId,
    encryption: &Encryption,
) -> Result<Infallible, Stopped> {
    let mut records = NodeRecords::follow(handle, node, table(WIREGUARD_TABLE));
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
async fn rotate_keys(handle: &Handle, encryption: &Encryption) -> Result<Infallible, Stopped> {
    let mut watcher = handle.watch(cluster_table(table(KEYS_TABLE)), None);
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
