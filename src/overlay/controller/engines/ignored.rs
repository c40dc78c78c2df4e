//! Labels and network options that a container runtime has, and that have no effect. The log and the status name them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::PoisonError,
};

use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_cluster::{
    ControllerError, UpdateEndpoint,
    context::{
        OVERLAY,
        faults::{FaultInputs, FaultSource, FoundFaults},
        local_store::LocalStore,
    },
};
use weft_core::{
    diagnosis::{
        fault::{FaultCode, FaultSubject, NodeFault},
        quote,
    },
    keys::{self, KEYS},
    model::{
        ContainerLabels, EndpointId, EndpointRecord, NetworkId, NetworkRecord, is_internal,
        printable,
    },
    services::labels,
};
use weft_driver::bridge_options;

/// Maximum number of images that are remembered as logged. At the limit all are forgotten, and logged again.
const IMAGES_MAX: usize = 1_024;
/// Maximum number of endpoints with a warning. At the limit one is evicted, which may belong to a removed endpoint.
const ENDPOINTS_MAX: usize = 1_024;

/// What Weft ignores of one container.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct IgnoredInput {
    /// The name of its image.
    pub image: String,
    /// The keys of the labels that come from the image.
    pub inherited: Vec<String>,
    /// The keys of Weft's labels that come from the image, and apply because they only restrict.
    pub restricting: Vec<String>,
    /// The keys of the labels that may come from it, because the runtime does not show the image.
    pub unverified: Vec<String>,
    /// Whether labels were left out because of their size.
    pub is_oversized: bool,
    /// The options of the runtime's network that Weft does not apply, as `NAME` or `NAME=VALUE`.
    pub options: Vec<String>,
    /// Has no effect: the daemon reads the bridges of a container from the kernel.
    pub shares_bridge: bool,
}

impl IgnoredInput {
    /// Adds it to the labels of an [`UpdateEndpoint`], unless it is empty.
    pub fn add_to(&self, mut labels: ContainerLabels) -> ContainerLabels {
        if self.needs_warning() {
            let json = serde_json::json!(self).to_string();
            labels.insert(keys::IGNORED.to_owned(), json);
        }
        labels
    }

    fn needs_warning(&self) -> bool {
        let lists = [
            &self.inherited,
            &self.restricting,
            &self.unverified,
            &self.options,
        ];
        self.is_oversized || lists.iter().any(|list| !list.is_empty())
    }

    fn warnings(&self, network: &NetworkRecord, endpoint: &EndpointRecord) -> Vec<NodeFault> {
        let container = &endpoint.name;
        let image = printable(&self.image);
        let warning =
            |message| FaultCode::IgnoredInput.warning(FaultSubject::Endpoint(endpoint.id), message);
        let mut warnings = Vec::new();
        for (keys, effect) in [
            (&self.inherited, "are ignored"),
            (&self.restricting, "apply only as restrictions"),
        ] {
            if !keys.is_empty() {
                let message = format!(
                    "labels of container {container} {effect}, because its image {image} has them: {}",
                    keys.join(", ")
                );
                let remedy = "use an image without them, or set them for the container in another letter case, such as Weft.Service";
                warnings.push(warning(message).with_remedy("; ", remedy));
            }
        }
        if !self.unverified.is_empty() {
            let message = format!(
                "labels of container {container} have no effect: they may come from its image {image}, which was removed or cannot be read"
            );
            warnings.push(warning(message).with_remedy("; ", "create the container again"));
        }
        if self.is_oversized {
            let message = format!(
                "labels of container {container} are too large, so at most those of Weft have an effect"
            );
            warnings.push(warning(message).with_remedy(": ", "remove some"));
        }
        // The others have a warning for the whole cluster.
        let options = self.options.iter();
        let options = options.filter(|option| match option.split_once('=') {
            Some((name, value)) => network.options.get(name).is_none_or(|own| own != value),
            None => !network.options.contains_key(*option),
        });
        warnings.extend(options.map(|option| {
            let message = format!(
                "a network of Docker or Podman for network {} has the option {}, which Weft does not apply",
                network.name,
                printable(option)
            );
            let fault = FaultCode::IgnoredInput.warning(FaultSubject::Network(network.id), message);
            fault.with_remedy(": ", "create it again on this host without the option")
        }));
        warnings
    }
}

/// The reports of the runtimes since the start of this daemon.
pub(crate) struct IgnoredInputs {
    store: LocalStore,
    reports: Mutex<IgnoredReports>,
}

#[derive(Default)]
struct IgnoredReports {
    /// The images and their keys that were logged.
    logged: BTreeSet<(String, String)>,
    by_endpoint: BTreeMap<(NetworkId, EndpointId), IgnoredInput>,
}

impl IgnoredInputs {
    pub(crate) fn new(store: LocalStore) -> Self {
        Self {
            store,
            reports: Mutex::default(),
        }
    }

    /// Records the report in an update, and removes it there.
    pub(crate) fn record(
        &self,
        network: &NetworkRecord,
        endpoint: EndpointId,
        update: &mut UpdateEndpoint,
    ) {
        let Some(labels) = &mut update.labels else {
            return;
        };
        let json = labels.remove(keys::IGNORED);
        let ignored = json.and_then(|json| serde_json::from_str(&json).ok());
        let mut ignored: IgnoredInput = ignored.unwrap_or_default();
        ignored.unverified.retain(|key| is_read(network, key));
        let mut inherited = std::mem::take(&mut ignored.inherited);
        inherited.retain(|key| is_read(network, key));
        // The user has followed the advice of the warning.
        let is_replaced = |key: &String| labels.keys().any(|own| own.eq_ignore_ascii_case(key));
        let remaining = inherited.iter().filter(|key| !is_replaced(key));
        ignored.inherited = keys_of_weft(&remaining.cloned().collect::<Vec<_>>());
        ignored.restricting = keys_of_weft(&ignored.restricting);
        let mut reports = self.lock();
        if !inherited.is_empty() {
            reports.log_once(printable(&ignored.image), printable(&inherited.join(",")));
        }
        reports.by_endpoint.remove(&(network.id, endpoint));
        if ignored.needs_warning() {
            if reports.by_endpoint.len() >= ENDPOINTS_MAX {
                reports.by_endpoint.pop_first();
            }
            reports.by_endpoint.insert((network.id, endpoint), ignored);
        }
    }

    /// Returns the warnings about the options of these networks, and about the containers of this node. Each text occurs once.
    async fn warnings(
        &self,
        networks: &[NetworkRecord],
    ) -> Result<Vec<NodeFault>, ControllerError> {
        let mut warnings: Vec<NodeFault> = networks.iter().flat_map(option_warnings).collect();
        let reported = self.lock().by_endpoint.clone();
        for ((network, id), ignored) in reported {
            let record = networks.iter().find(|record| record.id == network);
            match record.zip(self.store.own_endpoint_by_id(network, id).await?) {
                Some((record, stored)) => warnings.extend(ignored.warnings(record, &stored.record)),
                None => {
                    self.lock().by_endpoint.remove(&(network, id));
                }
            }
        }
        warnings.sort_by_cached_key(NodeFault::text);
        warnings.dedup_by_key(|warning| warning.text());
        Ok(warnings)
    }

    fn lock(&self) -> MutexGuard<'_, IgnoredReports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl IgnoredReports {
    fn log_once(&mut self, image: String, labels: String) {
        if self.logged.len() >= IMAGES_MAX {
            self.logged.clear();
        }
        if self.logged.insert((image.clone(), labels.clone())) {
            tracing::warn!(
                image,
                labels,
                "labels of an image ignored: only those that the user gives to a container have an effect"
            );
        }
    }
}

impl FaultSource for IgnoredInputs {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        self.warnings(inputs.networks).boxed()
    }
}

/// Returns the warnings about a network that a release before 0.4.0 has created.
fn option_warnings(network: &NetworkRecord) -> impl Iterator<Item = NodeFault> {
    let unapplied = bridge_options::unapplied(&network.options, is_internal(&network.options));
    let unapplied = unapplied.filter(|_| network.driver.as_str() == OVERLAY);
    unapplied.map(|option| {
        let name = &network.name;
        let option = quote(&printable(option));
        let message = format!("network {name} has the option {option}, which Weft does not apply");
        let remedy = format!(
            "restrict its containers in another way, then run `weft network update {name} --remove-option {option}`"
        );
        let fault = FaultCode::IgnoredInput.warning(FaultSubject::Network(network.id), message);
        fault.with_remedy(": ", remedy)
    })
}

/// Returns the labels of Weft that are among these keys, in lower case, and the prefixes of those for discovery.
fn keys_of_weft(keys: &[String]) -> Vec<String> {
    let known = KEYS
        .iter()
        .filter(|key| key.of_user.is_some())
        .map(|key| key.name);
    let found = known.filter(|known| keys.iter().any(|key| key.eq_ignore_ascii_case(known)));
    let lower_case = keys.iter().map(|key| key.to_ascii_lowercase());
    let lower_case: Vec<String> = lower_case.filter(|key| key != "traefik.enable").collect();
    let prefixes = ["prometheus.", "traefik."].into_iter();
    let prefixes = prefixes.filter(|prefix| lower_case.iter().any(|key| key.starts_with(prefix)));
    let prefixes = prefixes.map(|prefix| format!("{prefix}*"));
    found.map(str::to_owned).chain(prefixes).collect()
}

/// Returns whether Weft reads labels with this key in a network.
fn is_read(network: &NetworkRecord, key: &str) -> bool {
    let label = ContainerLabels::from([(key.to_owned(), String::new())]);
    keys::is_of_weft(key) || !labels::replicated(network, &network.name, &label).is_empty()
}
