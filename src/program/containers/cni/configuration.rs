//! Input of a CNI command: the network configuration, and `CNI_ARGS`.
//!
//! The configuration can also request addresses in `args.cni.ips`, and permissions with the key `weft.allow` in `args.cni.labels`.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf};

use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use weft_api::null_as_default;
use weft_core::{
    keys::{self, KeyError, KeyPlace},
    model::{ContainerLabels, DnsName, Mac},
    policy::ALLOW,
};

use super::{
    super::attachments::{AttachmentSpec, ContainerInterface},
    CniError,
};

/// Maximum number of names of a container.
const NAMES_MAX: usize = 250;
/// Number of digits that are left of a long id in a name, as in container engines.
const SHORT_ID: usize = 12;
/// Minimum number of hexadecimal digits of a random container id.
const RANDOM_ID: usize = 32;
/// Prefix of container ids from `ctr` and `nerdctl`: containerd's default namespace.
const CONTAINERD_NAMESPACE: &str = "default-";

/// The used fields of a network configuration. As in Go, `null` is the same as a missing field.
#[derive(Deserialize)]
pub(super) struct CniConfig {
    #[serde(rename = "cniVersion")]
    pub(super) version: Option<String>,
    /// Name of the network in the runtime.
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) name: String,
    /// Name of the network in Weft, if it differs.
    pub(super) network: Option<String>,
    /// Socket of the control API, if it is not the default.
    pub(super) socket: Option<PathBuf>,
    #[serde(rename = "prevResult")]
    pub(super) previous: Option<Value>,
    /// Resolver configuration for the result.
    pub(super) dns: Option<CniDns>,
    #[serde(
        rename = "runtimeConfig",
        default,
        deserialize_with = "null_as_default"
    )]
    pub(super) runtime: RuntimeConfig,
    #[serde(default, deserialize_with = "null_as_default")]
    args: Args,
    /// Configurations of the plugins that create the uplink.
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) uplink: Vec<Map<String, Value>>,
    /// An IPAM plugin. Weft assigns the addresses itself.
    ipam: Option<Value>,
    /// `None` if the field is missing; empty if it is `null`.
    #[serde(
        rename = "cni.dev/valid-attachments",
        default,
        deserialize_with = "present"
    )]
    valid: Option<Vec<ValidAttachment>>,
}

/// Container-specific additions of the runtime.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct RuntimeConfig {
    /// Requested addresses, with or without a prefix length.
    #[serde(deserialize_with = "null_as_default")]
    ips: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    mac: String,
    #[serde(deserialize_with = "null_as_default")]
    aliases: ContainerAliases,
    dns: Option<RuntimeDns>,
    /// Capabilities for the plugins of the uplink, such as `portMappings`.
    #[serde(flatten)]
    pub(super) others: Map<String, Value>,
}

/// Names of a container: a list, or in Podman a list for each network.
#[derive(Deserialize)]
#[serde(untagged)]
enum ContainerAliases {
    All(Vec<String>),
    ByNetwork(BTreeMap<String, Option<Vec<String>>>),
}

impl Default for ContainerAliases {
    fn default() -> Self {
        Self::All(Vec::new())
    }
}

/// `args` in the network configuration (CNI conventions).
#[derive(Deserialize, Default)]
#[serde(default)]
struct Args {
    #[serde(deserialize_with = "null_as_default")]
    cni: CniArgs,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct CniArgs {
    #[serde(deserialize_with = "null_as_default")]
    ips: Vec<String>,
    /// Objects with `key` and `value`. Any other content is ignored, because other plugins may use it.
    labels: Value,
}

/// Resolver configuration in a network configuration and in a result.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, serde::Serialize)]
#[serde(default)]
pub(super) struct CniDns {
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    nameservers: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    domain: Option<String>,
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    search: Vec<String>,
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    options: Vec<String>,
}

/// The same from the runtime, with other names.
#[derive(Deserialize, Default)]
#[serde(default)]
struct RuntimeDns {
    #[serde(deserialize_with = "null_as_default")]
    servers: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    searches: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    options: Vec<String>,
}

/// An attachment that the runtime still uses.
#[derive(Deserialize)]
struct ValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

impl CniConfig {
    /// Returns the network in Weft.
    pub(super) fn network(&self) -> Result<&str, CniError> {
        let named = self.network.as_deref().filter(|name| !name.is_empty());
        let network = named.unwrap_or(&self.name);
        match network.is_empty() {
            true => Err(CniError::Configuration("`name` is missing")),
            false => Ok(network),
        }
    }

    /// Returns an error if the configuration names an IPAM plugin.
    pub(super) fn check_ipam(&self) -> Result<(), CniError> {
        let ipam = self.ipam.as_ref();
        match ipam.is_none_or(|ipam| ipam.as_object().is_some_and(Map::is_empty)) {
            true => Ok(()),
            false => Err(CniError::Configuration(
                "remove `ipam`: Weft assigns the addresses. `weft network create --subnet` sets the subnet",
            )),
        }
    }

    /// Returns the attachments that the runtime still uses.
    pub(super) fn valid(&self) -> Result<Vec<ContainerInterface>, CniError> {
        // Without the list, GC would remove the attachments of running containers.
        let valid = self.valid.as_ref().ok_or(CniError::Configuration(
            "`cni.dev/valid-attachments` is missing",
        ))?;
        let valid = valid.iter().map(|valid| ContainerInterface {
            container: valid.container.clone(),
            name: valid.ifname.clone(),
        });
        Ok(valid.collect())
    }

    /// Returns the resolver configuration for the container: from the runtime, else from the network configuration.
    pub(super) fn resolver(&self) -> Option<CniDns> {
        let Some(runtime) = &self.runtime.dns else {
            return self.dns.clone();
        };
        let mut dns = self.dns.clone().unwrap_or_default();
        for (target, given) in [
            (&mut dns.nameservers, &runtime.servers),
            (&mut dns.search, &runtime.searches),
            (&mut dns.options, &runtime.options),
        ] {
            if !given.is_empty() {
                target.clone_from(given);
            }
        }
        Some(dns)
    }

    /// Returns the requested properties of a container's endpoint. `args` is the value of `CNI_ARGS`.
    pub(super) fn wanted(&self, container: &str, args: &str) -> Result<AttachmentSpec, CniError> {
        // Unknown keys are ignored: runtimes add their own.
        let args: BTreeMap<&str, &str> =
            args.split(';').filter_map(|a| a.split_once('=')).collect();
        let arg = |name: &str| args.get(name).copied().filter(|value| !value.is_empty());
        let mac = match self.runtime.mac.as_str() {
            "" => arg("MAC"),
            mac => Some(mac),
        };
        let mac = mac.map(str::parse::<Mac>).transpose();
        Ok(AttachmentSpec {
            names: self.names(container, arg),
            addresses: self.addresses(arg("IP"))?,
            mac: mac.map_err(|_no_mac| CniError::Configuration("`mac` is not a MAC address"))?,
            no_default_route: !self.uplink.is_empty(),
            labels: self.labels(arg("WEFT_ALLOW")),
        })
    }

    /// Returns the label for the policy: `WEFT_ALLOW` in `CNI_ARGS`, else that in `args.cni.labels`. Reports Weft's other labels.
    fn labels(&self, arg: Option<&str>) -> ContainerLabels {
        let mut labels = ContainerLabels::new();
        let mut allow = arg;
        for label in self.args.cni.labels.as_array().into_iter().flatten() {
            let key = label["key"].as_str().unwrap_or_default();
            let value = label["value"].as_str();
            if key.eq_ignore_ascii_case(ALLOW) && value.is_some() {
                allow = allow.or(value);
            } else if keys::is_of_weft(key) {
                let checked = value
                    .ok_or(KeyError::Value("a string"))
                    .and_then(|value| keys::check(KeyPlace::ContainerLabel, key, value));
                labels.extend([keys::unused_label(
                    key,
                    checked.err().unwrap_or(KeyError::OtherRuntime),
                )]);
            }
        }
        labels.extend(allow.map(|allow| (ALLOW.to_owned(), allow.to_owned())));
        labels
    }

    /// Returns the requested addresses: the capability `ips`, else `args.cni.ips`. `IP` in `CNI_ARGS` applies to the families that
    /// these lack, because nerdctl passes `--ip` there and `--ip6` in the capability.
    fn addresses(&self, arg: Option<&str>) -> Result<Vec<IpAddr>, CniError> {
        let lists = [&self.runtime.ips, &self.args.cni.ips];
        let given = lists.into_iter().find(|list| !list.is_empty());
        let mut parsed = parse_addresses(given.into_iter().flatten().map(String::as_str))?;
        let mut further = parse_addresses(arg.into_iter().flat_map(|arg| arg.split(',')))?;
        further.retain(|new| parsed.iter().all(|old| old.is_ipv4() != new.is_ipv4()));
        parsed.extend(further);
        match parsed.len() {
            0..=2 => Ok(parsed),
            _ => Err(CniError::Configuration(
                "at most one IPv4 and one IPv6 address can be requested",
            )),
        }
    }

    /// Returns the names of a container. What is not a DNS name is left out.
    fn names<'a>(&'a self, container: &str, arg: impl Fn(&str) -> Option<&'a str>) -> Vec<DnsName> {
        let pod = arg("K8S_POD_NAME").or_else(|| arg("NERDCTL_CNI_DHCP_HOSTNAME"));
        let first = pod.map_or_else(|| name_of(container), str::to_owned);
        let in_namespace = arg("K8S_POD_NAMESPACE").map(|space| format!("{first}.{space}"));
        let own = [Some(first), in_namespace].into_iter().flatten();
        let own = own.filter_map(|name| DnsName::new(&name).ok());
        own.chain(self.aliases()).take(NAMES_MAX).collect()
    }

    /// Returns the names that the runtime gives a container beside its own.
    pub(super) fn aliases(&self) -> Vec<DnsName> {
        let aliases: Vec<&String> = match &self.runtime.aliases {
            ContainerAliases::All(names) => names.iter().collect(),
            ContainerAliases::ByNetwork(all) => {
                let ours = all.get(&self.name).into_iter();
                ours.flatten().flatten().collect()
            }
        };
        let names = aliases
            .into_iter()
            .filter_map(|name| DnsName::new(name).ok());
        names.take(NAMES_MAX - 1).collect()
    }
}

/// Parses addresses, with or without a prefix length.
fn parse_addresses<'a>(texts: impl Iterator<Item = &'a str>) -> Result<Vec<IpAddr>, CniError> {
    let parsed = texts.map(|text| text.trim().split('/').next().unwrap_or_default().parse());
    parsed
        .collect::<Result<_, _>>()
        .map_err(|_no_address| CniError::Configuration("a requested address is not an IP address"))
}

/// Derives a container's name from its id, for runtimes that do not pass a name.
fn name_of(container: &str) -> String {
    let id = container
        .strip_prefix(CONTAINERD_NAMESPACE)
        .unwrap_or(container);
    match id.len() >= RANDOM_ID && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => id[..SHORT_ID].to_owned(),
        false => id.to_owned(),
    }
}

/// Decodes `null` as an empty value that is not missing.
fn present<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    null_as_default(deserializer).map(Some)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(configuration: Value) -> CniConfig {
        serde_json::from_value(configuration).unwrap()
    }

    fn texts(wanted: &AttachmentSpec) -> Vec<String> {
        wanted.names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn null_is_a_missing_field() {
        let empty = read(json!({
            "name": "app", "network": null, "prevResult": null, "ipam": null, "dns": null, "args": null,
            "runtimeConfig": {"ips": null, "mac": null, "aliases": null, "dns": null, "portMappings": null},
            "cni.dev/valid-attachments": null,
        }));
        let without = read(json!({"name": "app", "runtimeConfig": null, "args": {"cni": null}}));

        for configuration in [&empty, &without] {
            let wanted = configuration.wanted("c1", "").unwrap();
            assert_eq!((wanted.addresses, wanted.mac), (Vec::new(), None));
            assert_eq!(configuration.network().unwrap(), "app");
            assert!(configuration.check_ipam().is_ok());
        }
        assert_eq!(empty.valid().unwrap(), []);
        assert!(without.valid().is_err());
    }

    #[test]
    fn other_labels_than_the_permission_are_reported() {
        let labels = ["weft.allow", "weft.alow", "weft.service", "app"]
            .map(|key| json!({"key": key, "value": "web"}));
        let configuration = read(json!({"name": "app", "args": {"cni": {"labels": labels}}}));

        let wanted = configuration.wanted("c1", "").unwrap();

        let expected = [
            (ALLOW.to_owned(), "web".to_owned()),
            keys::unused_label("weft.alow", KeyError::Unknown(ALLOW)),
            keys::unused_label("weft.service", KeyError::OtherRuntime),
        ];
        assert_eq!(wanted.labels, expected.into());
    }

    #[test]
    fn address_and_mac_come_from_the_runtime_or_from_cni_args() {
        let plain = read(json!({"name": "app"}));
        let full = read(json!({"name": "app", "runtimeConfig": {
            "ips": ["10.0.0.9/24", "fd00::9"], "mac": "02:00:00:00:00:09",
        }}));
        let args = "IgnoreUnknown=1;IP=10.0.0.7;MAC=02:00:00:00:00:07";

        let by_args = plain.wanted("c1", args).unwrap();
        let by_runtime = full.wanted("c1", args).unwrap();

        assert_eq!(by_args.addresses, ["10.0.0.7".parse::<IpAddr>().unwrap()]);
        assert_eq!(by_args.mac, Some(Mac([2, 0, 0, 0, 0, 7])));
        assert_eq!(by_runtime.addresses.len(), 2);
        assert_eq!(by_runtime.mac, Some(Mac([2, 0, 0, 0, 0, 9])));
        for refused in ["IP=web", "MAC=1", "IP=10.0.0.1,10.0.0.2,10.0.0.3"] {
            assert!(plain.wanted("c1", refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn address_in_cni_args_is_used_if_the_runtime_requests_only_the_other_family() {
        let only_ipv6 = read(json!({"name": "app", "runtimeConfig": {"ips": ["fd00::9"]}}));

        let wanted = only_ipv6.wanted("c1", "IP=10.0.0.7").unwrap();

        let expected = ["fd00::9", "10.0.0.7"].map(|text| text.parse::<IpAddr>().unwrap());
        assert_eq!(wanted.addresses, expected);
    }

    #[test]
    fn container_is_named_by_its_pod_its_host_name_or_its_id() {
        let plain = read(json!({"name": "app"}));
        let random = format!("default-{}", "0123456789abcdef".repeat(4));
        let names = |container: &str, args: &str| texts(&plain.wanted(container, args).unwrap());

        assert_eq!(
            names(&random, "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web-0"),
            ["web-0", "web-0.shop"]
        );
        assert_eq!(names(&random, "NERDCTL_CNI_DHCP_HOSTNAME=db"), ["db"]);
        assert_eq!(names(&random, ""), ["0123456789ab"]);
        assert_eq!(names("default-web", ""), ["web"]);
        assert_eq!(names("shop-web", ""), ["shop-web"]);
        assert_eq!(names("not a name", ""), [""; 0]);
    }

    #[test]
    fn aliases_are_a_list_or_a_list_for_each_network() {
        let list = read(json!({"name": "app", "runtimeConfig": {"aliases": ["www", "a b"]}}));
        let map = json!({"app": ["www"], "other": ["x"], "third": null});
        let map = read(json!({"name": "app", "runtimeConfig": {"aliases": map}}));

        for configuration in [list, map] {
            assert_eq!(
                texts(&configuration.wanted("c1", "").unwrap()),
                ["c1", "www"]
            );
        }
    }

    #[test]
    fn resolver_of_the_runtime_has_precedence() {
        let dns = json!({"nameservers": ["10.1.0.1"], "domain": "app"});
        let runtime = json!({"dns": {"servers": ["10.1.0.2"], "searches": ["x"]}});

        let plain = read(json!({"name": "app", "dns": dns})).resolver();
        let both = read(json!({"name": "app", "dns": dns, "runtimeConfig": runtime})).resolver();

        assert_eq!(json!(plain), dns);
        let expected = json!({"nameservers": ["10.1.0.2"], "domain": "app", "search": ["x"]});
        assert_eq!(json!(both), expected);
        assert_eq!(read(json!({"name": "app"})).resolver(), None);
    }

    #[test]
    fn ipam_plugin_is_rejected() {
        let ipam = read(json!({"name": "app", "ipam": {"type": "host-local"}}));

        assert!(ipam.check_ipam().is_err());
        assert!(
            read(json!({"name": "app", "ipam": {}}))
                .check_ipam()
                .is_ok()
        );
    }
}
