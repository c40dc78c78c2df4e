//! What Podman's plugin has reported about endpoints. It does not repeat that after a restart of this node.

use redb::{ReadableTable, TableDefinition, WriteTransaction};

use super::{StorageFault, Store, StoreError, endpoints::ENDPOINTS, write_times::remove_orphans};
use crate::core::model::EndpointId;

/// By endpoint. The controller encodes the values.
const REPORTS: TableDefinition<'_, u128, &[u8]> = TableDefinition::new("weft_podman_endpoints");

/// Creates the table, and removes the reports of endpoints that an earlier release has removed.
pub(super) fn open_table(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    remove_orphans(transaction, REPORTS, ENDPOINTS)
}

pub(super) fn remove(transaction: &WriteTransaction, id: EndpointId) -> Result<(), StorageFault> {
    transaction.open_table(REPORTS)?.remove(id.0)?;
    Ok(())
}

impl Store {
    /// Returns the report about an endpoint.
    #[doc(hidden)]
    pub fn podman_report(&self, id: EndpointId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|transaction| {
            let found = transaction.open_table(REPORTS)?.get(id.0)?;
            Ok(found.map(|bytes| bytes.value().to_vec()))
        })
    }

    /// Returns all reports.
    #[doc(hidden)]
    pub fn podman_reports(&self) -> Result<Vec<(EndpointId, Vec<u8>)>, StoreError> {
        self.read(|transaction| {
            let mut reports = Vec::new();
            for row in transaction.open_table(REPORTS)?.iter()? {
                let (id, report) = row?;
                reports.push((EndpointId(id.value()), report.value().to_vec()));
            }
            Ok(reports)
        })
    }

    /// Stores a report until its endpoint is removed.
    #[doc(hidden)]
    pub fn put_podman_report(&self, id: EndpointId, report: &[u8]) -> Result<(), StoreError> {
        self.write(|transaction| {
            if transaction.open_table(ENDPOINTS)?.get(id.0)?.is_some() {
                transaction.open_table(REPORTS)?.insert(id.0, report)?;
            }
            Ok(())
        })
    }
}
