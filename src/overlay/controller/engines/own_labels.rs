//! Separates the labels that the user gave a container from those of its image. Docker and Podman list both in one map.
//!
//! **Invariant:** a label with the same key and value as in the image has no effect, unless it only turns other labels off.
//!
//! The labels of Compose count whenever Compose has created the container. The node stores the keys of a Docker container's own
//! labels, so they survive the removal of its image. If the image was removed before the container first ran in a Weft network, no
//! label counts.

use std::collections::BTreeSet;

use crate::IgnoredInput;
use weft_core::{
    keys::{KeyError, is_of_runtime, is_of_weft, needs_network, unused_label},
    model::{ContainerLabels, Port},
    services::{discovery::EXPOSED_PORT, labels::NETWORK},
};

/// Maximum size of a container's own labels, in bytes. Beyond it, only those of Weft and Compose count, and the status shows that.
const OWN_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of the keys that are named as ignored, in bytes. Further ones are ignored too.
const NAMED_BYTES_MAX: usize = 32 * 1024;
/// Maximum number of published ports of a container that `weft policy ls` shows. It omits the highest ones.
const PUBLISHED_MAX: usize = 256;
const TRAEFIK_ENABLE: &str = "traefik.enable";
const COMPOSE_PREFIX: &str = "com.docker.compose.";
/// Labels that Compose gives to containers, and not to the images that it builds.
const OF_COMPOSE_CONTAINERS: [&str; 2] = [
    "com.docker.compose.config-hash",
    "com.docker.compose.container-number",
];

/// The labels of a container that count, and those that do not.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct OwnLabels {
    labels: ContainerLabels,
    ignored: IgnoredInput,
    keys: Option<BTreeSet<String>>,
}

impl OwnLabels {
    /// Selects from all labels of a container. `of_image` is `None` if the image is unknown; then no label counts.
    pub fn new(all: ContainerLabels, image: &str, of_image: Option<&ContainerLabels>) -> Self {
        let Some(of_image) = of_image else {
            let ignored = IgnoredInput {
                image: image.to_owned(),
                unverified: named_keys(all.into_keys()),
                ..IgnoredInput::default()
            };
            return Self {
                ignored,
                ..Self::default()
            };
        };
        let own = all
            .iter()
            .filter(|(key, value)| of_image.get(*key) != Some(value));
        let keys = own.map(|(key, _)| key.clone()).collect();
        Self::with_keys(all, image, keys)
    }

    /// The same with the keys of the labels that differ from those of the image.
    pub fn with_keys(all: ContainerLabels, image: &str, keys: BTreeSet<String>) -> Self {
        let (mut labels, inherited) = split(all, &keys);
        let restricting = labels
            .keys()
            .filter(|key| is_of_weft(key) && !keys.contains(*key));
        let mut ignored = IgnoredInput {
            image: image.to_owned(),
            inherited: named_keys(inherited.into_keys()),
            restricting: named_keys(restricting.cloned()),
            ..IgnoredInput::default()
        };
        ignored.is_oversized = size(&labels) > OWN_BYTES_MAX;
        if ignored.is_oversized {
            labels.retain(|key, _| is_of_weft(key) || key.starts_with(COMPOSE_PREFIX));
            if size(&labels) > OWN_BYTES_MAX {
                labels.clear();
            }
        }
        let keys_size: usize = keys.iter().map(String::len).sum();
        let keys = (1..=OWN_BYTES_MAX).contains(&keys_size).then_some(keys);
        Self {
            labels,
            ignored,
            keys,
        }
    }

    /// Returns the argument for [`Self::with_keys`]; `None` if it is unknown, empty or larger than [`OWN_BYTES_MAX`].
    pub fn keys(&self) -> Option<&BTreeSet<String>> {
        self.keys.as_ref()
    }

    /// Returns the first key that the user has set, and that has no effect outside the networks of Weft.
    pub fn first_for_network(&self) -> Option<&String> {
        self.keys.iter().flatten().find(|key| needs_network(key))
    }

    /// Returns the value of a label that counts.
    pub fn get(&self, key: &str) -> Option<&String> {
        self.labels.get(key)
    }

    /// Returns whether the labels of the image were known.
    pub fn is_verified(&self) -> bool {
        self.ignored.unverified.is_empty()
    }

    /// Returns the labels for the daemon. `options` names the unapplied options of the runtime's network.
    pub fn report(&self, options: &[String]) -> ContainerLabels {
        let ignored = IgnoredInput {
            options: options.to_vec(),
            ..self.ignored.clone()
        };
        let labels = self.labels.iter().map(|(key, value)| {
            // In 0.4.0, a user can set the default port.
            if is_of_runtime(key) && key != EXPOSED_PORT {
                unused_label(key, KeyError::Private)
            } else {
                (key.clone(), value.clone())
            }
        });
        ignored.add_to(labels.collect())
    }
}

/// Adds the lowest exposed TCP port to labels for Traefik, as their default. The ports are written as `80/tcp`.
pub fn with_exposed_port<'a>(
    mut labels: ContainerLabels,
    exposed: impl Iterator<Item = &'a String>,
) -> ContainerLabels {
    let tcp = exposed.filter_map(|port| port.strip_suffix("/tcp")?.parse::<u16>().ok());
    if let Some(port) = tcp.min()
        && labels
            .keys()
            .any(|key| key.to_ascii_lowercase().starts_with("traefik."))
    {
        labels.insert(EXPOSED_PORT.to_owned(), port.to_string());
    }
    labels
}

/// Returns the value of the label for the ports that a runtime publishes, which are written as `80/tcp`; `None` without any.
pub fn published_ports<'a>(ports: impl Iterator<Item = &'a String>) -> Option<String> {
    let ports = BTreeSet::from_iter(ports.filter_map(|port| port.parse::<Port>().ok()));
    let texts = Vec::from_iter(ports.iter().take(PUBLISHED_MAX).map(Port::to_string));
    (!texts.is_empty()).then(|| texts.join(","))
}

/// Returns the labels that count, and the others.
fn split(all: ContainerLabels, own: &BTreeSet<String>) -> (ContainerLabels, ContainerLabels) {
    // Compose sets the project and the service of each container, and the same values in the image that it has built.
    let is_of_compose = OF_COMPOSE_CONTAINERS.iter().any(|key| own.contains(*key));
    let lower_case: BTreeSet<String> = own.iter().map(|key| key.to_ascii_lowercase()).collect();
    // The user may have given the same label, and without it the others could lack their authentication or TLS.
    let missing = all.keys().map(|key| key.to_ascii_lowercase());
    let missing = missing.filter(|key| !lower_case.contains(key) && key != TRAEFIK_ENABLE);
    let incomplete: BTreeSet<&str> = missing.filter_map(|key| document(&key)).collect();
    all.into_iter().partition(|(key, value)| {
        if own.contains(key) {
            return document(key).is_none_or(|document| !incomplete.contains(document));
        }
        (is_of_compose && key.starts_with(COMPOSE_PREFIX))
            || only_restricts(key, value, &lower_case)
    })
}

/// Returns whether a label of the image only limits the effect of the user's labels. `own` has their keys in lower case.
fn only_restricts(key: &str, value: &str, own: &BTreeSet<String>) -> bool {
    let key = key.to_ascii_lowercase();
    let is_disabled = key == TRAEFIK_ENABLE && value.trim().eq_ignore_ascii_case("false");
    (key == NETWORK || is_disabled) && !own.contains(&key)
}

/// Returns the discovery document to which a label belongs.
fn document(key: &str) -> Option<&'static str> {
    let (first, _) = key.split_once('.')?;
    let mut documents = ["prometheus", "traefik"].into_iter();
    documents.find(|document| first.eq_ignore_ascii_case(document))
}

/// Returns the keys that fit into [`NAMED_BYTES_MAX`], those of Weft first.
fn named_keys(keys: impl Iterator<Item = String>) -> Vec<String> {
    let mut keys: Vec<String> = keys.collect();
    keys.sort_by_key(|key| !is_of_weft(key));
    let mut free = NAMED_BYTES_MAX;
    keys.retain(|key| {
        let left = free.checked_sub(key.len() + 1);
        free = left.unwrap_or(free);
        left.is_some()
    });
    keys
}

fn size(labels: &ContainerLabels) -> usize {
    let sizes = labels.iter().map(|(key, value)| key.len() + value.len());
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_of_the_image_does_not_count_unless_the_user_has_changed_it() {
        let image = "WEFT.Publish=22 weft.service=db prometheus.port=80";

        let own = own_labels(image, "weft.service=web weft.publish=22");

        assert_eq!(own.labels, labels("weft.service=web weft.publish=22"));
        assert_eq!(own.ignored.inherited, ["WEFT.Publish", "prometheus.port"]);
    }

    #[test]
    fn service_of_compose_counts_only_for_a_container_of_compose() {
        let built = "com.docker.compose.service=db";
        let hash = "com.docker.compose.config-hash=1";

        let of_compose = own_labels(built, hash);
        let pretended = own_labels(&format!("{built} {hash}"), "");

        assert_eq!(of_compose.labels, labels(&format!("{built} {hash}")));
        assert_eq!(pretended.labels, labels(""));
    }

    #[test]
    fn image_cannot_remove_a_restriction_by_repeating_it() {
        let restrictions = "weft.network=back traefik.enable=false";
        let service = format!("{restrictions} weft.service=web");
        let authentication = "traefik.http.routers.web.middlewares=auth";
        let router = format!("{authentication} Traefik.http.routers.open.rule=x");

        let repeated = own_labels(restrictions, &service);
        let incomplete = own_labels(authentication, &router);

        assert_eq!(repeated.labels, labels(&service));
        assert_eq!(repeated.ignored.restricting, ["weft.network"]);
        assert_eq!(incomplete.labels, labels(""));
    }

    #[test]
    fn restriction_of_the_image_defines_no_service_and_yields_to_the_user() {
        let of_user = "Weft.Network=front Weft.Ports=80 weft.service=web";

        let alone = own_labels("weft.ports=22 weft.service=db", "");
        let replaced = own_labels("weft.network=back weft.ports=22", of_user);

        assert_eq!(alone.labels, labels(""));
        assert_eq!(replaced.labels, labels(of_user));
    }

    #[test]
    fn image_does_not_choose_the_ports_of_a_service() {
        let own = own_labels("weft.ports=80:9000", "weft.service=api");

        assert_eq!(own.labels, labels("weft.service=api"));
    }

    #[test]
    fn labels_for_a_document_count_again_when_the_user_replaces_those_of_the_image() {
        let of_user = "prometheus.port=80 Prometheus.Scheme=https";

        let incomplete = own_labels("prometheus.scheme=https", "prometheus.port=80");
        let complete = own_labels("prometheus.scheme=https", of_user);

        assert_eq!(incomplete.labels, labels(""));
        assert_eq!(complete.labels, labels(of_user));
    }

    #[test]
    fn no_label_counts_if_the_image_is_unknown() {
        let own = OwnLabels::new(labels("weft.service=db"), "box", None);

        assert!(own.labels.is_empty() && !own.is_verified());
    }

    #[test]
    fn oversized_labels_are_reduced_to_those_of_weft() {
        let large = "x".repeat(OWN_BYTES_MAX);

        let own = own_labels(
            &format!("{large}=1"),
            &format!("a={large} b=1 weft.service=db"),
        );

        assert_eq!(own.labels, labels("weft.service=db"));
        assert!(own.ignored.is_oversized && own.ignored.inherited.is_empty());
    }

    /// Merges the labels as the runtimes do.
    fn own_labels(of_image: &str, of_user: &str) -> OwnLabels {
        let all = labels(&format!("{of_image} {of_user}"));
        OwnLabels::new(all, "box", Some(&labels(of_image)))
    }

    fn labels(text: &str) -> ContainerLabels {
        let pairs = text.split(' ').filter_map(|label| label.split_once('='));
        pairs
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }
}
