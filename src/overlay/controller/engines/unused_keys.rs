//! Reports the `weft.*` labels and options that have no effect. Earlier releases accepted them, so they are not refused.
//!
//! Such a label is stored with its endpoint, because only Docker reports labels again after a restart.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use serde::Deserialize;
use weft_cluster::{
    context::{
        OVERLAY,
        faults::{FaultInputs, FaultSource, FoundFaults},
        local_store::LocalStore,
    },
    endpoints::properties::indexed_record,
};
use weft_core::{
    diagnosis::{
        fault::{FaultCode, FaultSubject, NodeFault},
        label, quote,
    },
    keys::{self, KeyError, KeyPlace},
    model::{ContainerLabels, NetworkId, NetworkRecord, printable},
    policy::{AllowList, NetworkPolicy},
    tables::CONTAINER_LABELS,
};
use weft_store::{EndpointIndex, StoredEndpoint};

use crate::PROJECT_LABEL;

/// Maximum number of such labels of a container, and of characters of each text. Further labels are reported when these are corrected.
const LABELS_MAX: usize = 8;
const LENGTH_MAX: usize = 80;
/// The labels that count in each letter case of their key. For the others, the last one counts.
const COMBINED: [&str; 3] = [keys::ALLOW, keys::NETWORK, keys::REPLICAS];

pub(crate) struct UnusedKeys(pub(crate) LocalStore);

/// The part of a network's definition in Docker that Weft copies, and may not apply.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CopiedDefinition {
    labels: BTreeMap<String, String>,
    options: BTreeMap<String, String>,
    ipam_options: BTreeMap<String, String>,
}

/// Returns the labels to store for those that have no effect in a network.
pub(crate) fn of_labels(network: &NetworkRecord, all: &ContainerLabels) -> ContainerLabels {
    let shorten = |text: &str| text.chars().take(LENGTH_MAX).collect::<String>();
    let of_weft = all.iter().filter(|(key, _)| keys::is_of_weft(key));
    let last = BTreeMap::from_iter(
        of_weft
            .clone()
            .map(|(key, value)| (key.to_ascii_lowercase(), value)),
    );
    let unused = of_weft.filter_map(|(key, value)| {
        if key.eq_ignore_ascii_case(keys::NETWORK) && value.trim() != network.name.as_str() {
            return Some((keys::OTHER_NETWORK.to_owned(), value.trim().to_owned()));
        }
        if keys::is_of_runtime(key) {
            return key
                .starts_with(keys::UNUSED)
                .then(|| (key.clone(), value.clone()));
        }
        let name = key.to_ascii_lowercase();
        let is_replaced = last.get(&name) != Some(&value) && !COMBINED.contains(&name.as_str());
        let invalid = keys::check(KeyPlace::ContainerLabel, key, value).err();
        let reason = invalid.or(is_replaced.then_some(KeyError::Repeated))?;
        Some(keys::unused_label(key, reason))
    });
    let stored = unused.map(|(key, value)| (shorten(&key), shorten(&value)));
    stored.take(LABELS_MAX).collect()
}

impl FaultSource for UnusedKeys {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let found = async move {
            let mut faults = Vec::new();
            for network in inputs.networks {
                faults.extend(option_warnings(network));
                faults.extend(definition_warnings(network));
            }
            let names = inputs
                .networks
                .iter()
                .map(|network| (network.name.to_string(), network.id));
            let networks = BTreeMap::from_iter(names);
            let of_labels = self.0.query_endpoints(move |own| {
                let endpoints = networks
                    .values()
                    .flat_map(|network| own.of_network(*network));
                Vec::from_iter(
                    endpoints.flat_map(|endpoint| label_warnings(endpoint, own, &networks)),
                )
            });
            faults.extend(of_labels.await?);
            // A container in several networks has one warning.
            faults.sort_by_cached_key(NodeFault::text);
            faults.dedup_by_key(|fault| fault.text());
            Ok(faults)
        };
        found.boxed()
    }
}

fn label_warnings(
    stored: &StoredEndpoint,
    own: &EndpointIndex,
    networks: &BTreeMap<String, NetworkId>,
) -> impl Iterator<Item = NodeFault> {
    let endpoint = &stored.record;
    let labels = indexed_record(own, stored, CONTAINER_LABELS).unwrap_or_default();
    labels.into_iter().filter_map(move |(key, value)| {
        let (key, effect) = if key == keys::OTHER_NETWORK {
            let named = match networks.get(&value) {
                None => "none of the networks in `weft network ls`",
                Some(network) if own.named(*network, &endpoint.name).next().is_none() => {
                    "a network that the container is not in"
                }
                Some(_) => return None,
            };
            (
                keys::NETWORK,
                format!("names {named}, so its service has no effect"),
            )
        } else {
            (
                key.strip_prefix(keys::UNUSED)?,
                format!("has no effect, because {}", printable(&value)),
            )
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
        if key == keys::INTERNAL {
            let message = format!(
                "the option {key} of network {} counts as true, because {reason}",
                network.name
            );
            let fault = FaultCode::IgnoredInput.warning(FaultSubject::Network(network.id), message);
            return Some(fault.with_remedy(
                ": ",
                "create the network again with one of these, in lower case",
            ));
        }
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
    if definition.labels.contains_key(PROJECT_LABEL) {
        faults.extend(policy_warnings(network, &definition.options));
    }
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

/// Reports where the options of the last Compose file permit more than the network does.
fn policy_warnings(network: &NetworkRecord, options: &BTreeMap<String, String>) -> Vec<NodeFault> {
    let name = &network.name;
    let warning = |what: String, option: String| {
        let message = format!("a Compose file of network {name} has {what}");
        let remedy = format!(
            "correct the file and run `docker compose down` and `up`, or apply it with `weft network update {name} --option {}`",
            quote(&option)
        );
        let fault = FaultCode::IgnoredInput.warning(FaultSubject::Network(network.id), message);
        fault.with_remedy(": ", remedy)
    };
    let current = NetworkPolicy::of(network);
    let requested = NetworkPolicy::read(&network.driver, options);
    let mut faults = Vec::new();
    if options.contains_key(keys::POLICY) && requested.mode < current.mode {
        let option = format!("{}={}", keys::POLICY, label(requested.mode));
        faults.push(warning(
            format!("{option}, but cannot weaken the policy"),
            option,
        ));
    }
    let removed = requested
        .allow
        .iter()
        .filter(|item| !current.allow.includes(item));
    let removed: AllowList = removed.cloned().collect();
    if removed != AllowList::default() {
        let all: AllowList = current
            .allow
            .iter()
            .chain(removed.iter())
            .cloned()
            .collect();
        let key = keys::ALLOW;
        let what = format!("{removed} in {key}, but cannot restore a removed permission");
        faults.push(warning(what, format!("{key}={all}")));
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
