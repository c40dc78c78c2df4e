//! Checks the engine's version, and whether its swarm conflicts with Weft's networks.

use std::collections::BTreeMap;

use serde::Deserialize;
use weft_core::{
    allocator::VNI_FIRST,
    model::{NetworkRecord, Vni},
    overlay::TunnelSettings,
};
use weft_plugin::null_as_default;

use super::{bridge_pools::BridgePool, listing::EngineNetwork};

/// The oldest and the newest API version that Weft is tested with, and the names of these engines.
const TESTED: (ApiVersion, ApiVersion) = (ApiVersion(1, 41), ApiVersion(1, 51));
const TESTED_ENGINES: &str = "20.10 to 28.5 (API 1.41 to 1.51)";

/// The option of a swarm's network with its VXLAN ids.
const SWARM_VNIS: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// The option of a network of Weft that chooses its port.
const PORT_OPTION: &str = TunnelSettings::PORT_OPTION;

/// A version of the API, for example `1.41`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ApiVersion(u32, u32);

impl ApiVersion {
    fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }
}

/// The engine's version.
#[derive(Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct EngineVersion {
    pub(super) version: String,
    api_version: String,
    experimental: bool,
    #[serde(deserialize_with = "null_as_default")]
    components: Vec<EngineComponent>,
}

#[derive(Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
struct EngineComponent {
    name: String,
}

impl EngineVersion {
    /// Returns whether this is Podman, which offers Docker's API but not its plugins.
    pub(super) fn is_podman(&self) -> bool {
        self.components
            .iter()
            .any(|component| component.name == "Podman Engine")
    }

    /// Returns whether it is newer than the tested ones. Newer engines keep the plugin protocol, so they usually work.
    pub(super) fn is_newer(&self) -> bool {
        ApiVersion::parse(&self.api_version).is_some_and(|api| api > TESTED.1)
    }

    /// Returns whether its bridges masquerade IPv6. Before Docker 27, that is an experimental setting.
    pub(super) fn masquerades_ipv6(&self) -> bool {
        self.experimental || self.release() >= Some((27, 0))
    }

    /// Returns whether it locks the name of a network during the creation.
    pub(super) fn locks_network_names(&self) -> bool {
        self.release() >= Some((25, 0))
    }

    /// Returns whether it gives the containers of an internal bridge a gateway.
    pub(super) fn has_internal_gateways(&self) -> bool {
        self.release().is_some_and(|release| release < (25, 0))
    }

    /// Returns a warning if it writes the IPv4 addresses of IPAM plugins as IPv6 addresses. No response of a plugin avoids that.
    pub(super) fn mapped_addresses(&self) -> Option<String> {
        let is_affected = ((28, 0)..(29, 1)).contains(&self.release()?);
        is_affected.then(|| format!(
            "Docker {} writes the address of a container in a Weft network to its /etc/hosts as ::ffff:A.B.C.D, so `hostname -i` prints that form, and musl finds no IPv4 address for the host name; upgrade to Docker 29.1, or let such programs use the name of the container or its service",
            self.version
        ))
    }

    /// Returns the major and the minor version.
    fn release(&self) -> Option<(u32, u32)> {
        let mut numbers = self.version.split('.').map(|number| number.parse().ok());
        numbers.next()?.zip(numbers.next()?)
    }

    /// Returns a note if Weft is not tested with this version.
    pub(super) fn untested(&self) -> Option<String> {
        let Self {
            version,
            api_version,
            ..
        } = self;
        let is = match ApiVersion::parse(api_version) {
            Some(api) if api < TESTED.0 => "older than",
            Some(api) if api > TESTED.1 => "newer than",
            Some(_) => return None,
            None => "not one of",
        };
        Some(format!(
            "Docker engine {version} (API {api_version}) is {is} the versions that Weft is tested with: {TESTED_ENGINES}"
        ))
    }
}

/// The engine's information about its swarm and its address pools.
#[derive(Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct EngineInfo {
    #[serde(deserialize_with = "null_as_default")]
    swarm: Swarm,
    /// Empty unless they are configured.
    #[serde(deserialize_with = "null_as_default")]
    pub(super) default_address_pools: Vec<BridgePool>,
    pub(super) docker_root_dir: Option<String>,
}

#[derive(Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Swarm {
    local_node_state: String,
    /// Only managers have it.
    #[serde(deserialize_with = "null_as_default")]
    cluster: SwarmCluster,
}

#[derive(Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmCluster {
    /// 0: the default port.
    #[serde(deserialize_with = "null_as_default")]
    data_path_port: u16,
}

impl EngineInfo {
    /// Returns whether its membership in a swarm is final. While it joins one, the swarm's networks exist before the state is `active`,
    /// and no event announces that.
    pub(super) fn is_settled(&self, listed: &[EngineNetwork]) -> bool {
        match self.swarm.local_node_state.as_str() {
            "active" => true,
            "pending" => false,
            _ => !listed.iter().any(EngineNetwork::is_swarm_network),
        }
    }

    /// Describes a conflict of its swarm with Weft's networks. Both use VXLAN, and the kernel allows one tunnel for each pair of VXLAN id
    /// and port.
    pub(super) fn swarm_conflict(
        &self,
        listed: &[EngineNetwork],
        wanted: &[&NetworkRecord],
    ) -> Option<String> {
        if self.swarm.local_node_state != "active" {
            return None;
        }
        let port = match self.swarm.cluster.data_path_port {
            0 => TunnelSettings::PORT,
            port => port,
        };
        let on_port: Vec<&&NetworkRecord> = wanted
            .iter()
            .filter(|network| port_of(network) == Some(port))
            .collect();
        let theirs = vnis_of_swarm(listed);
        let taken = on_port.iter().find_map(|network| {
            let ours = network.subnets.iter().filter_map(|subnet| subnet.vni);
            let (vni, other) = ours
                .filter_map(|vni| Some((vni, theirs.get(&vni)?)))
                .next()?;
            Some(format!(
                "and VXLAN id {vni} for its network {other}, like Weft for network {}: the one that is created second on this host has no connection to other hosts",
                network.name
            ))
        });
        let how = match (taken, on_port.first()) {
            (Some(taken), _) => taken,
            (None, Some(network)) => format!(
                "like network {} of Weft: both allocate VXLAN ids from {VNI_FIRST}, so they may choose the same id",
                network.name
            ),
            (None, None) if wanted.is_empty() && port == TunnelSettings::PORT => {
                "like networks of Weft by default".to_owned()
            }
            (None, None) => return None,
        };
        Some(format!(
            "the Docker engine is in a swarm, which uses UDP port {port} for its tunnels, {how}; create Weft's networks with -o {PORT_OPTION}=PORT, or the swarm with --data-path-port"
        ))
    }
}

/// Returns the port of a network's tunnels, if it has any.
fn port_of(network: &NetworkRecord) -> Option<u16> {
    let has_tunnels = network.subnets.iter().any(|subnet| subnet.vni.is_some());
    has_tunnels.then(|| TunnelSettings::port_of(network))
}

fn vnis_of_swarm(listed: &[EngineNetwork]) -> BTreeMap<Vni, &str> {
    let mut vnis = BTreeMap::new();
    for network in listed.iter().filter(|network| network.is_swarm_network()) {
        let list = network.options.get(SWARM_VNIS).map(String::as_str);
        let numbers = list.unwrap_or_default().split(',');
        let read = numbers.filter_map(|text| text.trim().parse().ok().and_then(Vni::new));
        vnis.extend(read.map(|vni| (vni, network.name.as_str())));
    }
    vnis
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_core::model::{Name, NetworkId, Prefix, Subnet};

    use super::*;

    #[test]
    fn older_or_newer_engine_is_reported() {
        let version = |text: &str| EngineVersion {
            version: "28.2.2".to_owned(),
            api_version: text.to_owned(),
            ..EngineVersion::default()
        };

        for tested in ["1.41", "1.45", "1.51"] {
            assert_eq!(version(tested).untested(), None);
        }
        for (text, is) in [
            ("1.40", "older than"),
            ("1.9", "older than"),
            ("1.52", "newer than"),
            ("2.0", "newer than"),
            ("", "not one of"),
        ] {
            let message = version(text).untested().unwrap();
            let expected = format!(
                "Docker engine 28.2.2 (API {text}) is {is} the versions that Weft is tested with: 20.10 to 28.5 (API 1.41 to 1.51)"
            );
            assert_eq!(message, expected);
        }
    }

    #[test]
    fn engines_that_write_mapped_addresses_are_reported() {
        let is_reported = |version: &str| {
            let engine: EngineVersion =
                serde_json::from_value(json!({"Version": version})).unwrap();
            engine.mapped_addresses().is_some()
        };

        let reported = [
            "27.5.1",
            "28.0.0",
            "28.5.2+dfsg1",
            "29.0.4",
            "29.1.0",
            "dev",
        ]
        .map(is_reported);

        assert_eq!(reported, [false, true, true, true, false, false]);
    }

    #[test]
    fn engine_that_joins_a_swarm_is_not_settled() {
        let enters = |state: &str| EngineInfo {
            swarm: Swarm {
                local_node_state: state.to_owned(),
                ..Swarm::default()
            },
            ..EngineInfo::default()
        };
        let ingress = [listed("ingress", "4096")];

        assert!(enters("active").is_settled(&ingress));
        assert!(enters("inactive").is_settled(&[]));
        assert!(!enters("inactive").is_settled(&ingress));
        assert!(!enters("pending").is_settled(&[]));
    }

    #[test]
    fn swarm_conflicts_if_its_tunnels_use_the_same_port() {
        let manager = |port: u16| host(json!({"Cluster": {"DataPathPort": port}}));
        let worker = host(json!({"Cluster": null}));
        let (app, apart) = (
            network("app", &[4096], None),
            network("apart", &[4097], Some("4790")),
        );
        let plain = network("plain", &[], None);
        let ingress = [listed("ingress", "4096"), listed("backend", "5000,5001")];
        let none: [EngineNetwork; 0] = [];

        let both = manager(0)
            .swarm_conflict(&ingress, &[&plain, &app])
            .unwrap();
        assert!(
            both.contains("VXLAN id 4096 for its network ingress, like Weft for network app"),
            "{both}"
        );
        let same_port = worker.swarm_conflict(&none, &[&app]).unwrap();
        assert!(
            same_port.contains("like network app of Weft: both allocate"),
            "{same_port}"
        );
        let no_network = worker.swarm_conflict(&ingress, &[]).unwrap();
        assert!(no_network.contains("by default"), "{no_network}");
        for (host, wanted) in [
            (&manager(7777), vec![&app]),
            (&worker, vec![&apart]),
            (&worker, vec![&plain]),
            (&EngineInfo::default(), vec![&app]),
        ] {
            assert_eq!(host.swarm_conflict(&ingress, &wanted), None);
        }
        assert!(
            manager(4790)
                .swarm_conflict(&none, &[&app, &apart])
                .is_some()
        );
    }

    fn host(more: serde_json::Value) -> EngineInfo {
        let mut swarm = json!({"LocalNodeState": "active"});
        swarm["Cluster"] = more["Cluster"].clone();
        serde_json::from_value(json!({"Swarm": swarm})).unwrap()
    }

    fn listed(name: &str, vnis: &str) -> EngineNetwork {
        serde_json::from_value(json!({
            "Id": name, "Name": name, "Driver": "overlay", "Options": {SWARM_VNIS: vnis},
        }))
        .unwrap()
    }

    fn network(name: &str, vnis: &[u32], port: Option<&str>) -> NetworkRecord {
        let vnis = match vnis {
            [] => vec![None],
            vnis => vnis.iter().map(|vni| Vni::new(*vni)).collect(),
        };
        let subnet = |vni| Subnet {
            prefix: Prefix("10.0.0.0/24".parse().unwrap()),
            gateway: "10.0.0.1".parse().unwrap(),
            vni,
        };
        let option = port.map(|port| (PORT_OPTION.to_owned(), port.to_owned()));
        NetworkRecord {
            id: NetworkId(1),
            name: Name::new(name).unwrap(),
            driver: Name::new("overlay").unwrap(),
            options: option.into_iter().collect(),
            subnets: vnis.into_iter().map(subnet).collect(),
        }
    }
}
