//! Access to the settings of the gossip of entries, and to the recording of how entries arrive.

use std::collections::BTreeMap;

use super::{Handle, Stopped};
use crate::core::{
    model::{Key, NetworkId, TableName},
    netdb::Delivery,
};

impl Handle {
    /// See [`NetDb::set_direct_up_to`](crate::core::netdb::NetDb::set_direct_up_to).
    pub async fn set_direct_up_to(&self, members: usize) -> Result<(), Stopped> {
        self.ask(move |node, _| node.set_direct_up_to(members))
            .await
    }

    /// See [`NetDb::gossip_settings`](crate::core::netdb::NetDb::gossip_settings).
    pub async fn gossip_settings(&self) -> Result<String, Stopped> {
        self.ask(|node, _| node.netdb().gossip_settings()).await
    }

    /// See [`NetDb::record_deliveries`](crate::core::netdb::NetDb::record_deliveries).
    pub async fn record_deliveries(
        &self,
        network: NetworkId,
        table: TableName,
    ) -> Result<(), Stopped> {
        self.ask(move |node, _| node.record_deliveries(network, table))
            .await
    }

    /// See [`NetDb::deliveries`](crate::core::netdb::NetDb::deliveries).
    pub async fn deliveries(&self) -> Result<Option<BTreeMap<Key, Delivery>>, Stopped> {
        self.ask(|node, _| node.netdb().deliveries().cloned()).await
    }
}
