//! Reports the `weft.*` labels and options that have no effect. Earlier releases accepted them, so they are not refused.
//!
//! Such a label is stored with its endpoint, because only Docker reports labels again after a restart.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use serde::Deserialize;
use weft_core::{
    diagnosis::{
        fault::{FaultCode, FaultSubject, NodeFault},
        quote,
    },
    keys::{self, KeyPlace},
    model::{ContainerLabels, EndpointRecord, NetworkRecord, printable},
    tables::CONTAINER_LABELS,
};

use super::properties::record;
use crate::context::{
    OVERLAY,
    faults::{FaultInputs, FaultSource, FoundFaults},
    local_store::LocalStore,
};

/// Maximum number of such labels of a container, and of characters of each text. Further labels are reported when these are corrected.
const LABELS_MAX: usize = 8;
const LENGTH_MAX: usize = 64;

pub(super) struct UnusedKeys(pub(super) LocalStore);

/// The part of a network's definition in Docker that Weft only copies.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CopiedDefinition {
    labels: BTreeMap<String, String>,
    ipam_options: BTreeMap<String, String>,
}

/// Returns the labels to store for those that have no effect in a network. Values are left out, because they may be secrets.
pub(super) fn of_labels(network: &NetworkRecord, all: &ContainerLabels) -> ContainerLabels {
    let shorten = |text: &str| text.chars().take(LENGTH_MAX).collect::<String>();
    let unused = all.iter().filter_map(|(key, value)| {
        if key.eq_ignore_ascii_case(keys::NETWORK) && value.trim() != network.name.as_str() {
            return Some((keys::NETWORK, shorten(value.trim())));
        }
        let checked = keys::check(KeyPlace::ContainerLabel, key, value);
        checked.is_err().then(|| (key.as_str(), String::new()))
    });
    let stored = unused.map(|(key, value)| (format!("{}{}", keys::UNUSED, shorten(key)), value));
    stored.take(LABELS_MAX).collect()
}

impl FaultSource for UnusedKeys {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let found = async move {
            let mut faults = Vec::new();
            for network in inputs.networks {
                faults.extend(option_warnings(network));
                faults.extend(definition_warnings(network));
                let id = network.id;
                let labelled = self.0.query_endpoints(move |own| {
                    let labelled = own.of_network(id).filter_map(|stored| {
                        record(stored, CONTAINER_LABELS)
                            .map(|labels| (stored.record.clone(), labels))
                    });
                    Vec::from_iter(labelled)
                });
                for (endpoint, labels) in labelled.await? {
                    faults.extend(label_warnings(&endpoint, &labels, inputs.networks));
                }
            }
            // A container in several networks has one warning.
            faults.sort_by_cached_key(NodeFault::text);
            faults.dedup_by_key(|fault| fault.text());
            Ok(faults)
        };
        found.boxed()
    }
}

fn label_warnings(
    endpoint: &EndpointRecord,
    stored: &ContainerLabels,
    networks: &[NetworkRecord],
) -> impl Iterator<Item = NodeFault> {
    stored.iter().filter_map(move |(key, value)| {
        let key = key.strip_prefix(keys::UNUSED)?;
        let effect = match keys::check(KeyPlace::ContainerLabel, key, value) {
            Err(error) => format!("has no effect, because {error}"),
            Ok(())
                if key == keys::NETWORK
                    && networks
                        .iter()
                        .all(|network| network.name.as_str() != value) =>
            {
                "names none of the networks in `weft network ls`, so its service has no effect"
                    .to_owned()
            }
            Ok(()) => return None,
        };
        let message = format!(
            "the label {} of container {} {effect}",
            printable(key),
            endpoint.name
        );
        let fault = FaultCode::IgnoredInput.warning(FaultSubject::Endpoint(endpoint.id), message);
        Some(fault.with_remedy(": ", "correct or remove it"))
    })
}

fn option_warnings(network: &NetworkRecord) -> impl Iterator<Item = NodeFault> {
    network.options.iter().filter_map(|(key, value)| {
        let reason = if key == keys::ALLOW && network.driver.as_str() != OVERLAY {
            format!("it needs the driver {OVERLAY}")
        } else {
            keys::check(KeyPlace::NetworkOption, key, value)
                .err()?
                .to_string()
        };
        let remedy = format!(
            "run `weft network update {} --remove-option {}`",
            network.name,
            quote(&printable(key))
        );
        Some(network_warning(network, "option", key, &reason).with_remedy(": ", remedy))
    })
}

fn definition_warnings(network: &NetworkRecord) -> Vec<NodeFault> {
    let text = network.options.get(keys::DEFINITION);
    let definition: CopiedDefinition = text
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    let mut faults = Vec::new();
    for (kind, place, pairs) in [
        ("label", KeyPlace::NetworkLabel, definition.labels),
        (
            "IPAM option",
            KeyPlace::RuntimeOption,
            definition.ipam_options,
        ),
    ] {
        for (key, value) in pairs {
            if let Err(error) = keys::check(place, &key, &value) {
                let fault = network_warning(network, kind, &key, &error.to_string());
                faults.push(fault.with_remedy(": ", "options belong in `driver_opts` or `--opt`"));
            }
        }
    }
    faults
}

fn network_warning(network: &NetworkRecord, kind: &str, key: &str, reason: &str) -> NodeFault {
    let message = format!(
        "the {kind} {} of network {} has no effect, because {reason}",
        printable(key),
        network.name
    );
    FaultCode::IgnoredInput.warning(FaultSubject::Network(network.id), message)
}
