//! Podman: the program called as a network plugin by netavark (plugin API 1.0.0).
//!
//! `create` prepares Podman's description of a network, which Podman stores. `setup` and `teardown` attach and detach containers. Weft
//! assigns the addresses.
//!
//! If a container ends without `teardown`, its endpoint is removed with its network namespace. If the daemon was not running then, it
//! removes the endpoint 30 s after its start, or earlier if a new container needs the name or the address.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    net::IpAddr,
    path::PathBuf,
    time::Duration,
};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};
use weft_api::{
    client::{Client, ClientError},
    http::{
        services::UpdateEndpoint,
        types::{Code, CreateNetwork, CreateSubnet, Endpoint, NameMethod, Network},
    },
    null_as_default,
};
use weft_controller::engines::unapplied_options::unapplied_options;
use weft_core::{
    keys,
    model::{
        DnsName, Family, INTERNAL_OPTION, LimitError, Mac, MacError, Name, Prefix, Subnet,
        is_internal,
    },
    overlay::is_encrypted,
    policy::{PENDING_LABEL, any_active, differing_option},
};
use weft_dns::{PODMAN_DOMAIN, second_resolver};
use weft_driver::{DriverError, bridge_options};

use super::{
    attachments::{AttachmentSpec, Attachments, ContainerInterface, has_code},
    podman_health::{self, FollowedContainer},
};

/// Maximum length of the input, in bytes.
const INPUT_MAX: u64 = 1024 * 1024;
/// Version of the plugin API.
const API_VERSION: &str = "1.0.0";
/// Maximum number of names of a container.
const NAMES_MAX: usize = 250;
/// How long a container waits for the daemon, its networks and a leader, and the interval of the attempts. At boot, Podman starts each
/// container only once.
const STARTED_WITHIN: Duration = Duration::from_secs(45);
const RETRY_EVERY: Duration = Duration::from_millis(200);

/// A command of the plugin API.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PodmanCommand {
    /// Returns versions.
    Info,
    /// Prepares the description of a new network.
    Create,
    /// Attaches a container with this network namespace.
    Setup(String),
    /// Detaches it.
    Teardown(String),
}

impl PodmanCommand {
    /// Recognises a command by the program's arguments. None of them is a command of `weft` itself.
    pub fn parse(arguments: &[String]) -> Option<Self> {
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        match words[..] {
            ["info"] => Some(Self::Info),
            ["create"] => Some(Self::Create),
            ["setup", netns] if netns.starts_with('/') => Some(Self::Setup(netns.to_owned())),
            ["teardown", netns] => Some(Self::Teardown(netns.to_owned())),
            _ => None,
        }
    }
}

/// Error of a command. Podman shows its text.
#[derive(Debug, thiserror::Error)]
enum PluginError {
    #[error("cannot read the input: {0}")]
    Unreadable(#[from] io::Error),
    #[error("the input is not valid: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("{0}")]
    Name(#[from] LimitError),
    #[error("MAC address {text:?}: {source}")]
    Mac { text: String, source: MacError },
    #[error(
        "network {network} has {}, not {asked}: leave --subnet out, or name one of these",
        all(has)
    )]
    OtherSubnet {
        network: Name,
        has: Vec<Prefix>,
        asked: Prefix,
    },
    #[error(
        "network {network} does not have the option {option}: leave it out, or change the network with `weft network update`"
    )]
    OtherPolicy { network: Name, option: String },
    #[error("leave --ip-range out: `weft network create --ip-range` sets it for all hosts")]
    Range,
    #[error("{0}")]
    Option(#[from] DriverError),
    #[error(
        "leave --route out: Weft cannot apply a route of type {0}, so containers would reach its destination"
    )]
    BlockingRoute(String),
    #[error("{0}")]
    Daemon(#[from] ClientError),
}

fn all(prefixes: &[Prefix]) -> String {
    let all: Vec<String> = prefixes.iter().map(Prefix::to_string).collect();
    all.join(" and ")
}

/// Podman's description of a network. Fields that Weft does not use are returned unchanged.
#[derive(Deserialize, Serialize)]
struct PodmanNetwork {
    name: String,
    id: String,
    #[serde(default, deserialize_with = "null_as_default")]
    subnets: Vec<DescribedSubnet>,
    #[serde(default, deserialize_with = "null_as_default")]
    ipv6_enabled: bool,
    #[serde(default, deserialize_with = "null_as_default")]
    options: BTreeMap<String, String>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Deserialize, Serialize)]
struct DescribedSubnet {
    subnet: Prefix,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gateway: Option<IpAddr>,
    /// Set by `--ip-range`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lease_range: Option<Value>,
}

impl PodmanNetwork {
    /// Returns the name of the network in Weft.
    fn network(&self) -> &str {
        self.options.get(keys::NETWORK).unwrap_or(&self.name)
    }

    fn is_internal(&self) -> bool {
        self.others.get("internal") == Some(&Value::Bool(true))
    }

    /// Returns the type of a route that blocks its destination.
    fn blocking_route(&self) -> Option<&str> {
        let routes = self.others.get("routes")?.as_array()?.iter();
        let mut types = routes.filter_map(|route| route["route_type"].as_str());
        types.find(|kind| !["", "unicast"].contains(kind))
    }
}

/// The input of `setup` and `teardown`.
#[derive(Deserialize)]
struct PodmanContainer {
    container_id: String,
    #[serde(default, deserialize_with = "null_as_default")]
    container_name: String,
    /// Since netavark 1.14.
    #[serde(default)]
    container_hostname: Option<String>,
    network: PodmanNetwork,
    network_options: NetworkOptions,
}

#[derive(Deserialize)]
struct NetworkOptions {
    interface_name: String,
    #[serde(default, deserialize_with = "null_as_default")]
    aliases: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    static_ips: Vec<IpAddr>,
    #[serde(default, deserialize_with = "null_as_default")]
    static_mac: String,
}

/// Runs a command. Returns its output, or an error object as the second case.
pub async fn answer(
    command: PodmanCommand,
    input: impl Read,
    socket: PathBuf,
) -> Result<String, String> {
    let client = Client::new(socket);
    let done = match command {
        PodmanCommand::Info => Ok(json!({
            "version": env!("CARGO_PKG_VERSION"),
            "api_version": API_VERSION,
        })),
        PodmanCommand::Create => create(&client, input).await,
        PodmanCommand::Setup(netns) => setup(client, input, &netns).await,
        PodmanCommand::Teardown(_netns) => teardown(client, input).await,
    };
    match done {
        Ok(Value::Null) => Ok(String::new()),
        Ok(answer) => Ok(answer.to_string()),
        Err(error) => Err(json!({ "error": error.to_string() }).to_string()),
    }
}

fn read<T: for<'de> Deserialize<'de>>(input: impl Read) -> Result<T, PluginError> {
    Ok(serde_json::from_reader(input.take(INPUT_MAX))?)
}

/// Uses the Weft network of that name, or creates it.
async fn create(client: &Client, input: impl Read) -> Result<Value, PluginError> {
    let mut described: PodmanNetwork = read(input)?;
    let mut subnets = described.subnets.iter();
    if subnets.any(|subnet| subnet.lease_range.is_some()) {
        return Err(PluginError::Range);
    }
    if let Some(kind) = described.blocking_route() {
        return Err(PluginError::BlockingRoute(kind.to_owned()));
    }
    let name = Name::new(described.network())?;
    let until = Instant::now() + STARTED_WITHIN;
    let network = loop {
        match find_or_create(client, &name, &described).await {
            // Another host was first, and its network has not arrived here yet.
            Err(PluginError::Daemon(error))
                if has_code(&error, Code::NetworkExists) && Instant::now() < until =>
            {
                sleep(RETRY_EVERY).await;
            }
            found => break found?,
        }
    };
    describe(&mut described, &network)?;
    if is_encrypted(&described.options) && !is_encrypted(&network.options) {
        client.network_encrypt(described.network()).await?;
    }
    Ok(serde_json::to_value(described)?)
}

async fn find_or_create(
    client: &Client,
    name: &Name,
    described: &PodmanNetwork,
) -> Result<Network, PluginError> {
    let network = match client.network(name.as_str()).await {
        Err(error) if has_code(&error, Code::NoSuchNetwork) => {
            let request = network_request(name.clone(), described);
            return Ok(client.network_create(&request).await?);
        }
        found => found?.network,
    };
    let mut added = described.options.clone();
    added.retain(|name, value| network.options.get(name) != Some(value));
    bridge_options::check(
        &added,
        described.is_internal() || is_internal(&network.options),
    )?;
    if let Some(option) = differing_option(&network, &described.options) {
        let network = network.name;
        return Err(PluginError::OtherPolicy { network, option });
    }
    Ok(network)
}

/// Returns the request for a new network. Options without a prefix are those of the network driver.
fn network_request(name: Name, described: &PodmanNetwork) -> CreateNetwork {
    let subnets = described.subnets.iter().map(|subnet| CreateSubnet {
        prefix: Some(subnet.subnet),
        gateway: subnet.gateway,
        ..CreateSubnet::default()
    });
    let mut options = described.options.clone();
    options.remove(keys::NETWORK);
    if described.is_internal() {
        options.insert(INTERNAL_OPTION.to_owned(), "true".to_owned());
    }
    CreateNetwork {
        subnets: subnets.collect(),
        options,
        ipv6: described.ipv6_enabled,
        ..CreateNetwork::overlay(name)
    }
}

/// Adds the subnets, and disables Podman's own address assignment and DNS for the network.
fn describe(described: &mut PodmanNetwork, network: &Network) -> Result<(), PluginError> {
    let has = |asked: &Prefix| network.subnets.iter().any(|subnet| subnet.prefix == *asked);
    let mut asked = described.subnets.iter().map(|subnet| subnet.subnet);
    if let Some(asked) = asked.find(|asked| !has(asked)) {
        return Err(PluginError::OtherSubnet {
            network: network.name.clone(),
            has: network.subnets.iter().map(|subnet| subnet.prefix).collect(),
            asked,
        });
    }
    let subnet = |subnet: &Subnet| DescribedSubnet {
        subnet: subnet.prefix,
        gateway: Some(subnet.gateway),
        lease_range: None,
    };
    described.subnets = network.subnets.iter().map(subnet).collect();
    let mut families = network
        .subnets
        .iter()
        .map(|subnet| Family::of(subnet.gateway));
    described.ipv6_enabled = families.any(|family| family == Family::V6);
    let own = [
        ("ipam_options", json!({ "driver": "none" })),
        ("dns_enabled", json!(false)),
    ];
    let own = own.map(|(name, value)| (name.to_owned(), value));
    described.others.extend(own);
    Ok(())
}

async fn attachments(client: Client, network: &PodmanNetwork) -> Result<Attachments, ClientError> {
    let scope = format!("podman/{}", network.id);
    Attachments::open(client, network.network().to_owned(), &scope).await
}

async fn setup(client: Client, input: impl Read, netns: &str) -> Result<Value, PluginError> {
    let container: PodmanContainer = read(input)?;
    let wanted = wanted(&container)?;
    let attach = async || {
        let attachments = attachments(client.clone(), &container.network).await?;
        let record = attachments.record().await?;
        let mut wanted = wanted.clone();
        // Podman shows the labels only after the start.
        if any_active(&record) {
            wanted
                .labels
                .insert(PENDING_LABEL.to_owned(), String::new());
        }
        let endpoint = attachments
            .attach(&interface(&container), netns, &wanted)
            .await?;
        let resolvers = resolvers(&attachments).await?;
        follow_health(&attachments, &container, record.as_ref(), &endpoint).await;
        Ok(status(&container, &endpoint, &resolvers))
    };
    let until = Instant::now() + STARTED_WITHIN;
    loop {
        match attach().await {
            Err(error) if Instant::now() < until && is_starting(&client, &error).await => {
                sleep(RETRY_EVERY).await;
            }
            attached => return Ok(attached?),
        }
    }
}

/// Starts the reports of a container's labels and health. In a network with services, it is unhealthy until the first one.
///
/// The container starts also if that fails.
async fn follow_health(
    attachments: &Attachments,
    container: &PodmanContainer,
    record: Option<&Network>,
    endpoint: &Endpoint,
) {
    let (client, network) = (&attachments.client, &attachments.network);
    let set_health = async |healthy| {
        let update = UpdateEndpoint {
            healthy: Some(healthy),
            ..UpdateEndpoint::default()
        };
        client
            .endpoint_update(network, &endpoint.id.to_string(), &update)
            .await
    };
    if client
        .services(Some(network))
        .await
        .is_ok_and(|all| !all.is_empty())
    {
        let _ = set_health(false).await;
    }
    let described = &container.network;
    let mut added = described.options.clone();
    added.retain(|name, value| record.is_none_or(|record| record.options.get(name) != Some(value)));
    let followed = FollowedContainer {
        socket: client.socket().to_owned(),
        network: network.clone(),
        endpoint: endpoint.id,
        container: container.container_id.clone(),
        aliases: aliases(container),
        unapplied_options: unapplied_options(&added, described.is_internal()),
        is_of_cni: false,
    };
    if podman_health::start(&followed).is_err() {
        let _ = set_health(true).await;
    }
}

/// Returns whether an error is usual while hosts boot.
async fn is_starting(client: &Client, error: &ClientError) -> bool {
    if has_code(error, Code::NoSuchNetwork) {
        let status = client.status().await;
        return status.is_ok_and(|status| Duration::from_millis(status.uptime_ms) < STARTED_WITHIN);
    }
    let codes = [Code::NotReady, Code::NoLeader, Code::Stopped];
    matches!(
        error,
        ClientError::NoDaemon { .. } | ClientError::Broken { .. }
    ) || codes.into_iter().any(|code| has_code(error, code))
}

/// Returns the name servers for a container, which replace those of the host. It needs none if the daemon answers inside it.
async fn resolvers(attachments: &Attachments) -> Result<Vec<IpAddr>, ClientError> {
    let Some(own) = attachments.resolver else {
        return Ok(Vec::new());
    };
    let names = attachments.client.status().await?.names;
    if names.is_some_and(|names| names.method == NameMethod::Inside) {
        return Ok(Vec::new());
    }
    // The second one resolves external names while the daemon is stopped.
    Ok([own].into_iter().chain(second_resolver(own)).collect())
}

async fn teardown(client: Client, input: impl Read) -> Result<Value, PluginError> {
    let container: PodmanContainer = read(input)?;
    let attachments = attachments(client, &container.network).await?;
    let id = attachments.id(&interface(&container));
    attachments.remove(&id.to_string()).await?;
    Ok(Value::Null)
}

fn interface(container: &PodmanContainer) -> ContainerInterface {
    ContainerInterface {
        container: container.container_id.clone(),
        name: container.network_options.interface_name.clone(),
    }
}

/// Returns the names that stay after a rename. They include the beginning of the container's id, which is its default host name.
fn aliases(container: &PodmanContainer) -> Vec<DnsName> {
    let hostname = container.container_hostname.iter();
    let hostname = hostname.filter(|name| **name != container.container_name);
    let names = container.network_options.aliases.iter().chain(hostname);
    let names = names.filter_map(|name| DnsName::new(name).ok());
    names.take(NAMES_MAX - 1).collect()
}

fn wanted(container: &PodmanContainer) -> Result<AttachmentSpec, PluginError> {
    let options = &container.network_options;
    let name = DnsName::new(&container.container_name);
    let mac = match options.static_mac.as_str() {
        "" => None,
        text => Some(text.parse::<Mac>().map_err(|source| PluginError::Mac {
            text: text.to_owned(),
            source,
        })?),
    };
    Ok(AttachmentSpec {
        names: name.into_iter().chain(aliases(container)).collect(),
        addresses: options.static_ips.clone(),
        mac,
        // The container gets it from a network of the driver `bridge`.
        no_default_route: true,
        labels: Default::default(),
    })
}

/// Returns the status block of an attached container, which `podman inspect` shows.
fn status(container: &PodmanContainer, endpoint: &Endpoint, resolvers: &[IpAddr]) -> Value {
    let subnets = container.network.subnets.iter();
    let gateway = |address: &IpNet| {
        let mut subnets = subnets.clone();
        subnets
            .find(|subnet| subnet.subnet.0.contains(&address.addr()))?
            .gateway
    };
    let addresses = endpoint.address.into_iter().chain(endpoint.second_address);
    let subnets: Vec<Value> = addresses
        .map(|address| json!({ "ipnet": address, "gateway": gateway(&address.0) }))
        .collect();
    let interface = json!({ "mac_address": endpoint.mac, "subnets": subnets });
    // As on a bridge, so that a wildcard in a search domain of the host does not hide containers.
    let domains = Vec::from_iter(resolvers.is_empty().then_some(PODMAN_DOMAIN));
    json!({
        "interfaces": { &container.network_options.interface_name: interface },
        "dns_search_domains": domains,
        "dns_server_ips": resolvers,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network() -> Network {
        serde_json::from_value(json!({
            "id": 1, "name": "app", "driver": "overlay", "options": {},
            "subnets": [{"prefix": "10.0.0.0/24", "gateway": "10.0.0.1", "vni": 4096}],
        }))
        .unwrap()
    }

    fn description(subnets: Value) -> PodmanNetwork {
        serde_json::from_value(json!({
            "name": "app", "id": "82032bce", "driver": "weft", "created": "0001-01-01T00:00:00Z",
            "subnets": subnets, "ipv6_enabled": false, "internal": false, "dns_enabled": true,
            "labels": {"l": "1"}, "options": null,
        }))
        .unwrap()
    }

    #[test]
    fn described_network_has_the_subnets_and_no_ipam_of_podman() {
        let mut described = description(Value::Null);

        describe(&mut described, &network()).unwrap();

        let described = serde_json::to_value(described).unwrap();
        assert_eq!(
            described["subnets"],
            json!([{"subnet": "10.0.0.0/24", "gateway": "10.0.0.1"}])
        );
        assert_eq!(described["ipam_options"], json!({"driver": "none"}));
        assert_eq!(described["dns_enabled"], false);
        assert_eq!(
            (&described["id"], &described["labels"]["l"]),
            (&json!("82032bce"), &json!("1"))
        );
    }

    #[test]
    fn subnet_that_the_network_does_not_have_is_rejected() {
        let mut other = description(json!([{"subnet": "10.9.0.0/24"}]));
        let mut same = description(json!([{"subnet": "10.0.0.0/24"}]));

        let refused = describe(&mut other, &network()).unwrap_err().to_string();

        assert!(
            refused.contains("10.0.0.0/24, not 10.9.0.0/24"),
            "{refused}"
        );
        assert!(describe(&mut same, &network()).is_ok());
    }

    #[test]
    fn container_has_its_names_and_its_default_host_name() {
        let container: PodmanContainer = serde_json::from_value(json!({
            "container_id": "37dd451b87c87ce370641a83", "container_name": "web", "port_mappings": null,
            "network": {"name": "app", "id": "82032bce", "subnets": [{"subnet": "10.0.0.0/24", "gateway": "10.0.0.1", "lease_range": null}]},
            "network_options": {
                "aliases": ["www", "37dd451b87c8"], "interface_name": "eth0", "static_ips": ["10.0.0.9"],
                "static_mac": "02:00:00:00:00:55", "options": null,
            },
        }))
        .unwrap();
        let endpoint: Endpoint = serde_json::from_value(json!({
            "id": "0123456789abcdef0123456789abcdef", "name": "web", "network": 1, "node": "0123456789abcdef",
            "address": "10.0.0.9/24", "mac": "02:00:00:00:00:55", "state": "joined",
        }))
        .unwrap();

        let wanted = wanted(&container).unwrap();
        let status = status(&container, &endpoint, &["10.1.0.1".parse().unwrap()]);

        let names: Vec<String> = wanted.names.iter().map(ToString::to_string).collect();
        assert_eq!(names, ["web", "www", "37dd451b87c8"]);
        assert_eq!(wanted.mac, Some(Mac([2, 0, 0, 0, 0, 0x55])));
        let subnets = json!([{"ipnet": "10.0.0.9/24", "gateway": "10.0.0.1"}]);
        assert_eq!(status["interfaces"]["eth0"]["subnets"], subnets);
        assert_eq!(status["dns_server_ips"], json!(["10.1.0.1"]));
    }

    #[test]
    fn commands_are_recognised_by_their_arguments() {
        let parse = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            PodmanCommand::parse(&words)
        };

        assert_eq!(
            parse("setup /run/netns/c1"),
            Some(PodmanCommand::Setup("/run/netns/c1".into()))
        );
        assert_eq!(parse("create"), Some(PodmanCommand::Create));
        assert_eq!(parse("network create app"), None);
        assert_eq!(parse("status"), None);
        assert_eq!(parse("setup docker"), None);
    }
}
