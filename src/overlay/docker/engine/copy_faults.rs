//! The texts about copies in `weft status`.

use weft_controller::PROJECT_LABEL;
use weft_core::{
    diagnosis::quote,
    model::{NetworkRecord, is_internal, printable},
};

use super::{copy_decision::CopyFault, network_lists::NetworkLists, removals::HASH_LABEL};
use crate::definition::{NETWORK_OPTION, NetworkDefinition, project_of};

/// The labels of a network that Compose reads.
const COMPOSE_LABELS: [&str; 3] = [PROJECT_LABEL, "com.docker.compose.network", HASH_LABEL];

/// Returns the text of a fault. That of a problem lacks the name of the network, which the status adds.
pub(super) fn describe(
    fault: CopyFault,
    record: &NetworkRecord,
    lists: &NetworkLists,
    driver: &str,
) -> String {
    let name = record.name.as_str();
    let create = create_command(record, driver);
    let restore = format!("{create}{} {name}", copy_labels(record));
    match fault {
        CopyFault::NotInternal => format!(
            "it is internal, but an older release has created its copy with a default route: stop its containers and run `docker network rm {name}`"
        ),
        CopyFault::NameInUse => {
            let other = lists.named(name).map_or("", |other| other.driver.as_str());
            let is_built_in = ["bridge", "host", "none"].contains(&name);
            let removal = if is_built_in { "" } else { "remove it, or " };
            format!(
                "the engine has another network of this name (driver {other}): {removal}remove the cluster's with `weft network rm {name}`, or create one with another name for this network: {create} NAME"
            )
        }
        CopyFault::NameReserved => {
            let other = lists.ownership.other(name);
            let owner = other
                .and_then(|other| other.project.as_deref())
                .map_or_else(
                    || "other containers".to_owned(),
                    |project| format!("the Compose project {}", printable(project)),
                );
            format!(
                "network {name} is missing in Docker, because {owner} had another network of this name on this host; to give the name to Weft, start a project that defines the network with the driver {driver}, or run `{restore}`"
            )
        }
        CopyFault::ProjectDown => format!(
            "network {name} is missing in Docker, because its Compose project {} is down on this host; for other containers, start that project, or run `{restore}`",
            project(record)
        ),
    }
}

/// Returns the warning about a project that runs in a copy which its last `up` has not created.
pub(super) fn ignored_changes(network: &str, project: &str) -> String {
    format!(
        "changes of network {} in the Compose file of project {} have no effect on this host, because Compose has reused a network that other containers needed or Weft had restored; make them with `weft network update`; this ends after `down` and `up` without other containers in the network",
        printable(network),
        printable(project)
    )
}

/// Returns a warning for each copy of a network that the cluster lacks, as after the node has started with an empty data directory.
pub(super) fn unknown_copies(lists: &NetworkLists, driver: &str) -> impl Iterator<Item = String> {
    let unknown = lists.listed.iter().filter(move |network| {
        let name = network.named_network().unwrap_or(&network.name);
        network.is_of(driver)
            && network.labels.contains_key(NETWORK_OPTION)
            && !lists.ours.contains_key(&network.id)
            && lists.records().all(|record| record.name.as_str() != name)
    });
    unknown.map(|network| {
        let name = printable(&network.name);
        format!(
            "containers cannot use the Docker network {name}, because this cluster has no network of that name: run `docker network rm {name}`, or `weft network create {name}`"
        )
    })
}

/// Returns the command that creates a network of the engine for a network of the cluster, without its name.
fn create_command(record: &NetworkRecord, driver: &str) -> String {
    let internal = if is_internal(&record.options) {
        " --internal"
    } else {
        ""
    };
    let ipv6 = if record.has_ipv6() { " --ipv6" } else { "" };
    // The engine accepts fixed addresses only in given subnets.
    let subnets = record.subnets.iter();
    let subnets = subnets.map(|subnet| format!(" --subnet {}", subnet.prefix));
    format!(
        "docker network create --driver {driver} --ipam-driver {driver}{internal}{ipv6}{} --ipam-opt {NETWORK_OPTION}={}",
        subnets.collect::<String>(),
        record.name
    )
}

/// Returns the flags for the labels by which Compose accepts a copy, and Weft knows that Compose has not created it.
fn copy_labels(record: &NetworkRecord) -> String {
    let mut labels = NetworkDefinition::of(record).unwrap_or_default().labels;
    labels.retain(|key, _| COMPOSE_LABELS.contains(&key.as_str()));
    labels.insert(NETWORK_OPTION.to_owned(), record.id.to_string());
    let flags = labels
        .iter()
        .map(|(key, value)| format!(" --label {key}={}", quote(&printable(value))));
    flags.collect()
}

fn project(record: &NetworkRecord) -> String {
    printable(&project_of(record).unwrap_or_default())
}
