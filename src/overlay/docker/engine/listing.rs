//! Types of the engine's API. Unknown fields are ignored, and `null` is the default value.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, SystemTime},
};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use weft_controller::{
    PROJECT_LABEL, UpdateEndpoint,
    engines::{
        own_labels::{OwnLabels, published_ports, with_exposed_port},
        volumes::{ContainerMount, has_state},
    },
};
use weft_core::{
    keys::{self, KeyError},
    model::{ContainerLabels, EndpointId, Prefix},
    services::labels::mark_stateful,
};
use weft_dns::Bridge;
use weft_plugin::null_as_default;

use super::{
    endpoint_id,
    inspection::ImageManifest,
    projects::{NetworkUser, ONE_OFF_LABEL, SERVICE_LABEL, service_of},
};
use crate::definition::{NETWORK_OPTION, RESERVED_OPTION, TextOptions, VERSION_LABEL};

/// Bridge to which the engine connects containers that have no other network with a gateway.
pub(super) const GATEWAY_BRIDGE: &str = "docker_gwbridge";
/// Number of digits of a container's id that the engine resolves. They are also its default host name.
const SHORT_ID: usize = 12;

/// A network. Its containers are listed only if one network is requested.
#[derive(Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineNetwork {
    pub(super) id: String,
    #[serde(default)]
    pub(super) name: String,
    #[serde(default)]
    pub(super) driver: String,
    /// Whether its containers have no route to the host.
    #[serde(default)]
    pub(super) internal: bool,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) options: TextOptions,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) labels: TextOptions,
    #[serde(rename = "IPAM", default)]
    pub(super) ipam: EngineIpam,
    /// By the container's id. While the container is connected: by `ep-` and the id of the endpoint.
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) containers: BTreeMap<String, ListedEndpoint>,
}

impl EngineNetwork {
    /// Returns the interface of a bridge network in the host.
    pub(super) fn bridge_interface(&self) -> Option<String> {
        let id = short_id(&self.id).filter(|_| self.driver == "bridge")?;
        let chosen = self
            .options
            .get("com.docker.network.bridge.name")
            .filter(|name| !name.is_empty());
        Some(chosen.cloned().unwrap_or_else(|| format!("br-{id}")))
    }

    /// Returns whether it belongs to a Weft network. `driver` is the name of Weft's plugin.
    pub(super) fn is_of(&self, driver: &str) -> bool {
        self.driver == driver && !self.options.contains_key(RESERVED_OPTION)
    }

    /// Returns the name of its Weft network, if an option has it.
    pub(super) fn named_network(&self) -> Option<&str> {
        let named = self.options.get(NETWORK_OPTION);
        named
            .or(self.ipam.options.get(NETWORK_OPTION))
            .map(String::as_str)
    }

    /// Returns its subnets.
    pub(super) fn subnets(&self) -> Vec<Prefix> {
        self.ipam
            .config
            .iter()
            .filter_map(IpamConfig::prefix)
            .collect()
    }

    /// Returns the subnets of a bridge. No container has the host's address in them.
    pub(super) fn bridges(&self) -> impl Iterator<Item = Bridge> {
        let configured = self.ipam.config.iter();
        let configured = configured.filter(|_| self.driver == "bridge");
        configured.filter_map(|config| {
            let subnet: IpNet = config.subnet.parse().ok()?;
            // The engine does not list the gateway of its default bridge: it is the first address.
            let gateway = config.gateway().or_else(|| subnet.hosts().next())?;
            Some(Bridge { subnet, gateway })
        })
    }

    /// Returns whether it is a network of the engine's swarm.
    pub(super) fn is_swarm_network(&self) -> bool {
        self.driver == "overlay"
    }
}

#[derive(Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineIpam {
    #[serde(default)]
    pub(super) driver: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) options: TextOptions,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) config: Vec<IpamConfig>,
}

/// A subnet of a network.
#[derive(Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "PascalCase")]
pub(super) struct IpamConfig {
    #[serde(default)]
    subnet: String,
    #[serde(default)]
    gateway: String,
    #[serde(rename = "IPRange", default)]
    range: String,
    #[serde(
        rename = "AuxiliaryAddresses",
        default,
        deserialize_with = "null_as_default"
    )]
    auxiliary: BTreeMap<String, String>,
}

impl IpamConfig {
    pub(super) fn prefix(&self) -> Option<Prefix> {
        self.subnet.parse().ok().map(Prefix)
    }

    /// Returns the gateway. Older engines list it only if the user has chosen it, or no subnet.
    pub(super) fn gateway(&self) -> Option<IpAddr> {
        without_prefix_length(&self.gateway).parse().ok()
    }

    pub(super) fn range(&self) -> Option<Prefix> {
        self.range.parse().ok().map(Prefix)
    }

    /// Returns the addresses that were reserved when the network was created.
    pub(super) fn auxiliary(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.auxiliary.values();
        all.filter_map(|address| without_prefix_length(address).parse().ok())
    }
}

/// The endpoint of a container in a network. Its name is the container's.
#[derive(Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListedEndpoint {
    #[serde(default)]
    pub(super) name: String,
    #[serde(rename = "EndpointID", default)]
    pub(super) id: String,
    #[serde(rename = "IPv4Address", default)]
    address: String,
    #[serde(rename = "IPv6Address", default)]
    second: String,
}

impl ListedEndpoint {
    /// Creates an endpoint without addresses.
    pub(super) fn new(name: String, id: String) -> Self {
        Self {
            name,
            id,
            ..Self::default()
        }
    }

    /// Returns its addresses.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let given = [&self.address, &self.second].into_iter();
        given.filter_map(|text| without_prefix_length(text).parse().ok())
    }
}

/// Returns an address without its prefix length.
fn without_prefix_length(address: &str) -> &str {
    address.split('/').next().unwrap_or(address)
}

/// Returns the beginning of a container's id, which is one of its names.
pub(super) fn short_id(id: &str) -> Option<&str> {
    id.get(..SHORT_ID)
}

/// Encodes a document as the value of a query parameter.
pub(super) fn query_value(document: &serde_json::Value) -> String {
    let text = document.to_string();
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// A container.
#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineContainer {
    /// Its name at the time of the inspection, after a slash.
    #[serde(default)]
    name: String,
    /// The id of its image.
    #[serde(default)]
    pub(super) image: String,
    #[serde(
        rename = "ImageManifestDescriptor",
        default,
        deserialize_with = "null_as_default"
    )]
    pub(super) image_manifest: ImageManifest,
    /// Set by the inspection.
    #[serde(skip)]
    pub(super) own_labels: OwnLabels,
    #[serde(default, deserialize_with = "null_as_default")]
    config: ContainerConfig,
    #[serde(default, deserialize_with = "null_as_default")]
    network_settings: ContainerNetworks,
    #[serde(default, deserialize_with = "null_as_default")]
    host_config: ContainerHostConfig,
    #[serde(default, deserialize_with = "null_as_default")]
    state: ContainerState,
    #[serde(default, deserialize_with = "null_as_default")]
    mounts: Vec<ContainerMount>,
    /// Only in its file.
    #[serde(default)]
    has_been_manually_stopped: bool,
}

#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerState {
    running: bool,
    paused: bool,
    /// Why its last start has failed.
    error: String,
    started_at: String,
    #[serde(deserialize_with = "null_as_default")]
    health: ContainerHealth,
}

#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerHealth {
    status: String,
}

#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
struct HealthCheck {
    #[serde(deserialize_with = "null_as_default")]
    test: Vec<String>,
}

#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerHostConfig {
    auto_remove: bool,
    #[serde(deserialize_with = "null_as_default")]
    restart_policy: RestartPolicy,
    network_mode: String,
    pid_mode: String,
    ipc_mode: String,
    privileged: bool,
    #[serde(deserialize_with = "null_as_default")]
    cap_add: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    port_bindings: BTreeMap<String, serde_json::Value>,
    publish_all_ports: bool,
}

#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
struct RestartPolicy {
    name: String,
}

#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase")]
struct ContainerConfig {
    /// The engine's own DNS server resolves it. Docker 26 and later do not list it among the aliases.
    #[serde(default)]
    hostname: String,
    /// The name of the image, as the user gave it.
    #[serde(default)]
    image: String,
    /// They include those of the image.
    #[serde(default, deserialize_with = "null_as_default")]
    labels: ContainerLabels,
    #[serde(default, deserialize_with = "null_as_default")]
    healthcheck: HealthCheck,
    /// Empty for SIGTERM.
    #[serde(default)]
    stop_signal: String,
    /// The keys are written as `80/tcp`.
    #[serde(default, deserialize_with = "null_as_default")]
    exposed_ports: BTreeMap<String, serde_json::Value>,
}

#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase")]
struct ContainerNetworks {
    /// By name or id, as in the request that created the container.
    #[serde(default, deserialize_with = "null_as_default")]
    networks: BTreeMap<String, NetworkAttachment>,
    /// The path of its network namespace.
    #[serde(default)]
    sandbox_key: String,
}

#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkAttachment {
    #[serde(rename = "NetworkID", default)]
    pub(super) network: String,
    /// Empty unless the container runs.
    #[serde(rename = "EndpointID", default)]
    pub(super) endpoint: String,
    #[serde(default, deserialize_with = "null_as_default")]
    aliases: Vec<String>,
    /// All names, including that of the container, in Docker 25 and later.
    #[serde(rename = "DNSNames", default, deserialize_with = "null_as_default")]
    dns_names: Vec<String>,
    #[serde(rename = "IPAMConfig", default, deserialize_with = "null_as_default")]
    fixed: FixedAddresses,
    /// Each is `TARGET:ALIAS`, or only the target.
    #[serde(default, deserialize_with = "null_as_default")]
    links: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    driver_opts: TextOptions,
    /// Since Docker 28.
    #[serde(default)]
    pub(super) gw_priority: i64,
    #[serde(rename = "GlobalIPv6Address", default)]
    pub(super) ipv6_address: String,
    #[serde(default)]
    pub(super) mac_address: String,
    /// The one that the user has chosen. Only the container's file has it, since Docker 25.
    #[serde(default, deserialize_with = "null_as_default")]
    desired_mac_address: String,
}

impl NetworkAttachment {
    /// Returns the target for each alias of a link, in lower case.
    pub(super) fn links(&self) -> BTreeMap<String, String> {
        let pairs = self
            .links
            .iter()
            .map(|link| link.split_once(':').unwrap_or((link, link)));
        // The engine also has the form `/TARGET:/CONTAINER/ALIAS`.
        let last = |path: &str| path.rsplit('/').next().unwrap_or(path).to_ascii_lowercase();
        pairs
            .map(|(target, alias)| (last(alias), last(target)))
            .collect()
    }
}

/// The values of `--ip` and `--ip6`; empty if not given.
#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default)]
struct FixedAddresses {
    #[serde(rename = "IPv4Address")]
    v4: String,
    #[serde(rename = "IPv6Address")]
    v6: String,
}

impl EngineContainer {
    pub(super) fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    pub(super) fn as_user(&self) -> NetworkUser<'_> {
        let label = |key| self.own_labels.get(key);
        NetworkUser {
            project: label(PROJECT_LABEL),
            service: service_of(label(SERVICE_LABEL), label(ONE_OFF_LABEL)),
            compose_version: label(VERSION_LABEL),
            is_running: self.is_running(),
            networks: Vec::from_iter(self.network_settings.networks.keys().map(String::as_str)),
        }
    }

    /// Returns the MAC address that the user has chosen for the network with this name.
    pub(super) fn chosen_mac(&self, network: &str) -> Option<&String> {
        let attachment = self.network_settings.networks.get(network)?;
        Some(&attachment.desired_mac_address).filter(|mac| !mac.is_empty())
    }

    pub(super) fn is_running(&self) -> bool {
        self.state.running
    }

    /// Returns whether it has a label that needs a network of Weft.
    pub(super) fn has_network_labels(&self) -> bool {
        self.own_labels.first_for_network().is_some()
    }

    pub(super) fn has_published_ports(&self) -> bool {
        self.host_config.publish_all_ports || !self.host_config.port_bindings.is_empty()
    }

    /// Returns its ports that the engine publishes, as the value of a label.
    pub(super) fn published_ports(&self) -> Option<String> {
        let exposed = self.config.exposed_ports.keys();
        let exposed = exposed.filter(|_| self.host_config.publish_all_ports);
        published_ports(self.host_config.port_bindings.keys().chain(exposed))
    }

    /// Returns why its last start has failed. The engine forgets that at the next start.
    pub(super) fn start_error(&self) -> Option<&String> {
        Some(&self.state.error).filter(|error| !error.is_empty())
    }

    /// Returns its aliases in a network, and its host name. The container's own name is not an alias: after a rename it would resolve
    /// until the next inspection.
    pub(super) fn aliases(&self, network: &EngineNetwork) -> impl Iterator<Item = &str> {
        let own = self.name();
        let attachments = self.network_settings.networks.iter();
        let here = attachments.filter(move |(given, attachment)| {
            [&network.id, &network.name].contains(given) || attachment.network == network.id
        });
        let listed = here.flat_map(move |(_, attachment)| {
            let names = attachment.dns_names.iter().filter(move |name| *name != own);
            attachment.aliases.iter().chain(names)
        });
        let all = listed.chain([&self.config.hostname]);
        all.map(String::as_str).filter(|name| !name.is_empty())
    }

    /// Returns the ids of its networks and of its endpoints there. Empty unless it runs.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = (&str, &str)> {
        self.attachments()
            .map(|attachment| (attachment.network.as_str(), attachment.endpoint.as_str()))
    }

    /// Returns the ids of its networks, also while it stops.
    pub(super) fn network_ids(&self) -> impl Iterator<Item = &String> {
        self.network_settings
            .networks
            .values()
            .map(|attachment| &attachment.network)
    }

    /// Returns its settings in each network. Empty unless it runs.
    pub(super) fn attachments(&self) -> impl Iterator<Item = &NetworkAttachment> {
        let attachments = self.network_settings.networks.values();
        attachments.filter(|attachment| !attachment.endpoint.is_empty())
    }

    /// Returns the path of its network namespace.
    pub(super) fn sandbox(&self) -> &str {
        &self.network_settings.sandbox_key
    }

    /// Returns the id of the container that shares its network namespace with this one.
    pub(super) fn main_container(&self) -> Option<&str> {
        self.host_config.network_mode.strip_prefix("container:")
    }

    /// Returns whether it uses a namespace of the container with this id or name.
    pub(super) fn shares_namespace_of(&self, other: &str) -> bool {
        let config = &self.host_config;
        let mut modes = [&config.network_mode, &config.pid_mode, &config.ipc_mode].into_iter();
        modes.any(|mode| mode.strip_prefix("container:") == Some(other))
    }

    /// Returns whether it may create interfaces and firewall rules.
    pub(super) fn is_network_admin(&self) -> bool {
        let mut added = self
            .host_config
            .cap_add
            .iter()
            .map(|name| name.to_ascii_uppercase());
        self.host_config.privileged
            || added.any(|name| name == "ALL" || name.ends_with("NET_ADMIN"))
    }

    pub(super) fn image_name(&self) -> &str {
        &self.config.image
    }

    /// Removes the labels as the engine lists them, and returns them.
    pub(super) fn take_labels(&mut self) -> ContainerLabels {
        std::mem::take(&mut self.config.labels)
    }

    /// Returns its labels; `None` if it has none. `options` names the unapplied options of the endpoint's network.
    pub(super) fn labels(&self, options: &[String]) -> Option<UpdateEndpoint> {
        let mut labels = self.own_labels.report(options);
        let attachments = self.network_settings.networks.values();
        let options = attachments.flat_map(|attachment| attachment.driver_opts.keys());
        let unused = options.filter(|key| keys::is_of_weft(key) && *key != keys::MAC);
        labels.extend(unused.map(|key| keys::unused_label(key, KeyError::EndpointOption)));
        if has_state(&self.mounts) {
            mark_stateful(&mut labels);
        }
        let labels = with_exposed_port(labels, self.config.exposed_ports.keys());
        (!labels.is_empty()).then(|| UpdateEndpoint {
            labels: Some(labels),
            ..UpdateEndpoint::default()
        })
    }

    /// Returns whether one of its endpoints can serve; `None` if it has no health check, and is not paused.
    pub(super) fn is_healthy(&self, endpoint: EndpointId) -> Option<bool> {
        // The state may be from before a restart.
        let mut endpoints = self.endpoints();
        let is_current = endpoints.any(|(_, id)| endpoint_id(id).is_ok_and(|id| id == endpoint));
        if is_current && self.state.paused {
            return Some(false);
        }
        let kind = self.config.healthcheck.test.first()?;
        (kind != "NONE").then(|| is_current && self.state.health.status == "healthy")
    }

    /// Returns the signal that `docker stop` sends, as a name or a number; empty for the default.
    pub(super) fn stop_signal(&self) -> &str {
        &self.config.stop_signal
    }

    /// Returns whether it may request a certain address in the network with this id.
    pub(super) fn has_fixed_address(&self, network: &str) -> bool {
        let mut attachments = self.network_settings.networks.values();
        // Before the first start, the settings lack the id.
        attachments.any(|attachment| {
            [network, ""].contains(&attachment.network.as_str())
                && attachment.fixed != FixedAddresses::default()
        })
    }

    /// Returns whether the engine removes it when it ends.
    pub(super) fn is_temporary(&self) -> bool {
        self.host_config.auto_remove
    }

    /// Returns when it has last started.
    pub(super) fn started_at(&self) -> Option<SystemTime> {
        let parsed = OffsetDateTime::parse(&self.state.started_at, &Rfc3339).ok()?;
        let seconds = u64::try_from(parsed.unix_timestamp()).ok()?;
        SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds, parsed.nanosecond()))
    }

    /// Returns whether it has a restart policy.
    pub(super) fn restarts(&self) -> bool {
        !["", "no"].contains(&self.host_config.restart_policy.name.as_str())
    }

    /// Returns whether its restart policy respects a stop that the engine has stored in its `file`. The engine then never starts it.
    pub(super) fn is_kept_stopped(&self, file: &Self) -> bool {
        self.host_config.restart_policy.name == "unless-stopped" && file.has_been_manually_stopped
    }
}

/// An event of the engine.
#[derive(Deserialize, Debug, Default)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineEvent {
    #[serde(rename = "Type", default)]
    pub(super) kind: String,
    #[serde(default)]
    pub(super) action: String,
    #[serde(default)]
    pub(super) actor: Actor,
    /// Nanoseconds since 1970.
    #[serde(rename = "timeNano", default)]
    pub(super) time: u64,
}

#[derive(Deserialize, Debug, Default)]
pub(super) struct Actor {
    #[serde(rename = "ID", default)]
    pub(super) id: String,
    #[serde(rename = "Attributes", default, deserialize_with = "null_as_default")]
    pub(super) attributes: BTreeMap<String, String>,
}

/// The request that creates a network.
#[derive(Serialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineNetworkRequest<'a> {
    pub(super) name: &'a str,
    pub(super) check_duplicate: bool,
    #[serde(rename = "EnableIPv6")]
    pub(super) enable_ipv6: bool,
    pub(super) internal: bool,
    pub(super) driver: &'a str,
    #[serde(rename = "IPAM")]
    pub(super) ipam: EngineIpamRequest<'a>,
    pub(super) options: TextOptions,
    pub(super) labels: TextOptions,
}

#[derive(Serialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EngineIpamRequest<'a> {
    pub(super) driver: &'a str,
    /// The engine accepts `--ip` only if the subnet was given.
    pub(super) config: Vec<CreatePool>,
    pub(super) options: TextOptions,
}

#[derive(Serialize, Debug)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CreatePool {
    pub(super) subnet: Prefix,
    pub(super) gateway: IpAddr,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn container_has_its_host_name_whatever_the_version_of_the_engine() {
        let network = EngineNetwork {
            id: "n1".to_owned(),
            ..EngineNetwork::default()
        };
        let names = |document: serde_json::Value| {
            let container: EngineContainer = from_value(document).unwrap();
            let names = container.aliases(&network).map(str::to_owned);
            names.collect::<BTreeSet<String>>()
        };

        // `docker run --hostname db1 --network-alias db` with 20.10 and 26.1.
        let old = json!({
            "Config": {"Hostname": "db1"},
            "NetworkSettings": {"Networks": {"app": {"NetworkID": "n1", "Aliases": ["db", "0a1b2c3d4e5f", "db1"]}}},
        });
        let new = json!({
            "Config": {"Hostname": "db1"},
            "NetworkSettings": {"Networks": {"app": {"NetworkID": "n1", "Aliases": ["db"], "DNSNames": null}}},
        });

        let has = |names: &BTreeSet<String>| ["db", "db1"].iter().all(|name| names.contains(*name));
        assert!(has(&names(old)));
        assert!(has(&names(new)));
    }

    #[test]
    fn former_name_of_a_renamed_container_is_not_an_alias() {
        let network = EngineNetwork {
            id: "n1".to_owned(),
            ..EngineNetwork::default()
        };
        let settings =
            json!({"NetworkID": "n1", "Aliases": [], "DNSNames": ["web", "0a1b2c3d4e5f", "blue"]});
        let document = json!({"Name": "/web", "NetworkSettings": {"Networks": {"app": settings}}});

        let container: EngineContainer = from_value(document).unwrap();

        let names: Vec<&str> = container.aliases(&network).collect();
        assert_eq!(names, ["0a1b2c3d4e5f", "blue"]);
    }

    #[test]
    fn bridge_without_a_listed_gateway_has_the_first_address() {
        // The default bridge of engine 20.10.
        let network: EngineNetwork = from_value(json!({
            "Id": "b", "Name": "bridge", "Driver": "bridge", "Options": {},
            "IPAM": {"Driver": "default", "Options": null, "Config": [{"Subnet": "172.17.0.0/16"}]},
        }))
        .unwrap();

        let bridges: Vec<Bridge> = network.bridges().collect();

        assert_eq!(bridges.len(), 1);
        assert_eq!(bridges[0].gateway.to_string(), "172.17.0.1");
    }
}
