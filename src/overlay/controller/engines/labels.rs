//! Selects the labels of a container that all nodes receive.

use weft_cluster::endpoints::{
    names::refresh_aliases,
    properties::{record, set_record},
};
use weft_core::{
    keys::CONTAINER_PORTS,
    model::{ContainerLabels, NetworkRecord},
    services::labels,
    tables::CONTAINER_LABELS,
};
use weft_store::StoredEndpoint;
use weft_transport::clock;

use super::unused_keys;

/// Maximum length of [`CONTAINER_PORTS`]. Runtimes send fewer ports; a longer value of another client is ignored.
const PORTS_LENGTH_MAX: usize = 4_096;

pub(crate) fn store(network: &NetworkRecord, endpoint: &mut StoredEndpoint, all: &ContainerLabels) {
    let mut chosen = labels::replicated(network, &endpoint.record.name, all);
    chosen.extend(unused_keys::of_labels(network, all));
    let stored = record(endpoint, CONTAINER_LABELS).unwrap_or_default();
    // A runtime cannot change them while the container runs.
    let ports = all.get(CONTAINER_PORTS).or(stored.get(CONTAINER_PORTS));
    let ports = ports.filter(|ports| ports.len() <= PORTS_LENGTH_MAX);
    chosen.extend(ports.map(|ports| (CONTAINER_PORTS.to_owned(), ports.clone())));
    if let Some(chosen) = labels::changed(stored, chosen, clock::wall()) {
        set_record(
            endpoint,
            CONTAINER_LABELS,
            (!chosen.is_empty()).then_some(&chosen),
        );
        refresh_aliases(endpoint);
    }
}
