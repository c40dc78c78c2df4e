//! The tables of the cluster scope that the overlay driver follows: the underlays and WireGuard keys of other nodes.

use weft_contract::{ObjectType, TableEvent, TableInterest};
use weft_core::{
    model::NodeId,
    tables::{Table, TableRecord, UNDERLAYS, WIREGUARD},
};

use super::Overlay;

impl Overlay {
    pub(super) fn cluster_interests(&self) -> Vec<TableInterest> {
        if !self.carries() {
            return Vec::new();
        }
        let interest = |table| TableInterest {
            table,
            object: ObjectType::Opaque,
        };
        [UNDERLAYS.name(), WIREGUARD.name()].map(interest).into()
    }

    pub(super) async fn handle_cluster_events(&self, events: &[TableEvent]) {
        for event in events {
            if let Some((node, record)) = read(UNDERLAYS, event) {
                self.set_underlay_of(node, record);
            }
            if let Some((encryption, (node, record))) =
                self.encryption().zip(read(WIREGUARD, event))
            {
                encryption.set_record_of(node, record).await;
            }
        }
    }

    pub(super) async fn mark_cluster_synced(&self) {
        if let Some(encryption) = self.encryption() {
            encryption.mark_synced().await;
        }
    }
}

/// Returns the node of an event in this table, and its record unless it is removed or invalid.
fn read<V: TableRecord>(
    table: Table<NodeId, V>,
    event: &TableEvent,
) -> Option<(NodeId, Option<V>)> {
    if !table.is(&event.table) {
        return None;
    }
    let node = table.read_key(event.owner, &event.key).ok()?;
    let record = event.value.as_ref().map(|value| table.read_record(value));
    Some((node, record.and_then(Result::ok)))
}
