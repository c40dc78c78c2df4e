//! Warns of the containers that Podman's resolver takes for internal. It knows neither Weft's networks nor the network `podman`.

use std::collections::BTreeMap;

use weft_core::diagnosis::fault::{FaultCode, FaultSubject, NodeFault};
use weft_store::{Store, StoreError};

use super::PodmanReport;

/// Returns one warning for each container.
pub(super) fn warnings(store: &Store) -> Result<Vec<NodeFault>, StoreError> {
    let mut by_container = BTreeMap::new();
    for (id, json) in store.podman_reports()? {
        if let Ok(report) = serde_json::from_slice::<PodmanReport>(&json)
            && report.lacks_public_names
            && let Some(name) =
                store.query_endpoints(|own| own.get(id).map(|stored| stored.record.name.clone()))?
        {
            let message = format!(
                "container {name} resolves no public names, because Podman's resolver knows it only in internal bridges"
            );
            let remedy = "give it its default route with a bridge from `podman network create`";
            let fault = FaultCode::Names.warning(FaultSubject::Endpoint(id), message);
            by_container.insert(report.container, fault.with_remedy("; ", remedy));
        }
    }
    Ok(by_container.into_values().collect())
}
