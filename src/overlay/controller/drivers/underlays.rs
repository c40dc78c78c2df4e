//! Publishes the tunnel endpoint, the MTU and the keys of this node's overlay driver. The drivers of other nodes follow these tables.

use std::{convert::Infallible, sync::Arc, time::Duration};

use rand::RngExt;
use tokio::sync::watch;
use weft_agent::tables::pending_removals::FIRST_RETRY;
use weft_cluster::context::entropy;
use weft_core::{
    model::{NetworkId, NodeId},
    overlay::{ProbeKey, Underlay, UnderlayRecord, WireguardSecret},
    tables::{KEYS, Table, TableRecord, UNDERLAYS, WIREGUARD},
};
use weft_driver::{Encryption, Overlay};
use weft_transport::{PutError, RowEvent, Stopped, clock};

use super::DriverReports;

impl DriverReports {
    /// Publishes the underlay and the WireGuard keys of this node. Returns when the node stops.
    pub async fn exchange_underlays(self, overlay: Arc<Overlay>) {
        if overlay.carries() {
            let Err(Stopped) =
                tokio::try_join!(self.publish_underlay(&overlay), self.publish_keys(&overlay));
        }
    }

    /// Publishes the public keys before a restarted node becomes ready. Otherwise the other nodes would miss them for a moment, and end
    /// their sessions.
    pub async fn restore_keys(&self, overlay: &Overlay) {
        if let Some(encryption) = overlay.encryption() {
            let entry = WIREGUARD.entry(&self.context.node(), &encryption.own_record().borrow());
            // `publish_keys` retries after an error.
            let _ = self
                .handle
                .put_entry_deferred(NetworkId::CLUSTER, entry)
                .await;
        }
    }

    async fn publish_underlay(&self, overlay: &Overlay) -> Result<Infallible, Stopped> {
        let key: ProbeKey = entropy().random();
        overlay.start_probes(self.context.node(), key);
        let record = |&Underlay { vtep, mtu, .. }: &Underlay| UnderlayRecord { vtep, mtu, key };
        self.publish(UNDERLAYS, overlay.underlay_changes(), record)
            .await
    }

    async fn publish_keys(&self, overlay: &Overlay) -> Result<(), Stopped> {
        let Some(encryption) = overlay.encryption() else {
            return Ok(());
        };
        let publish = self.publish(WIREGUARD, encryption.own_record(), Clone::clone);
        tokio::try_join!(publish, self.rotate_keys(encryption)).map(drop)
    }

    /// Rotates the key of this node whenever the cluster rotates its keys. With a shared secret it never does, so a timer replaces that.
    async fn rotate_keys(&self, encryption: &Encryption) -> Result<Infallible, Stopped> {
        while !self.context.has_tokens() {
            // By the wall clock, so that restarts do not postpone it. The id spreads the nodes over the interval.
            let interval = self.key_lifetime.as_millis().max(1);
            let elapsed =
                (u128::from(clock::wall().0) + u128::from(self.context.node().0)) % interval;
            tokio::time::sleep(Duration::from_millis(
                u64::try_from(interval - elapsed).unwrap_or(u64::MAX),
            ))
            .await;
            encryption
                .rotate(WireguardSecret::random(&mut entropy()))
                .await;
        }
        let mut watcher = self.handle.watch_table(KEYS);
        while watcher.next().await? != RowEvent::Synced {}
        loop {
            if watcher.next().await? != RowEvent::Synced {
                let key = WireguardSecret::random(&mut entropy());
                encryption.rotate(key).await;
            }
        }
    }

    /// Publishes the record of this node, and again after each change of its source.
    async fn publish<S, V: TableRecord>(
        &self,
        table: Table<NodeId, V>,
        mut source: watch::Receiver<S>,
        record: impl Fn(&S) -> V,
    ) -> Result<Infallible, Stopped> {
        loop {
            let entry = table.entry(&self.context.node(), &record(&source.borrow_and_update()));
            match self
                .handle
                .put_entry_deferred(NetworkId::CLUSTER, entry)
                .await
            {
                Ok(()) => source.changed().await.map_err(|_gone| Stopped)?,
                Err(PutError::Stopped(stopped)) => return Err(stopped),
                Err(PutError::Write(error)) => {
                    tracing::debug!(table = table.as_str(), %error, "cannot publish the record of this node, retrying");
                    tokio::time::sleep(FIRST_RETRY).await;
                }
            }
        }
    }
}
