//! A Compose project from a seed, and the same project as commands of Podman.

use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use serde_json::{Map, Value, json};

use cluster_tests::cluster::PublicDns;

pub(super) const IMAGE: &str = "resolvers";
/// A service that ends at once, and its profile. `down` leaves its container.
pub(super) const JOB: &str = "migrate";
/// The first id of the user namespaces.
pub(super) const FIRST_ID: u32 = 200_000;
/// The published port of the servers that bind an address of their container.
pub(super) const BOUND_PORT: u16 = 3_000;
const NETWORKS: [&str; 5] = ["back", "default", "front", "mid.net", "zone"];
const SERVICES: [&str; 6] = ["web", "db", "cache", "job_runner", "proxy", "api"];
/// They collide with each other, with services and with public names.
const ALIASES: [&str; 7] = [
    "db",
    "DB",
    "store",
    "my_store",
    "Mail",
    "auth.example.com",
    "db.example.com",
];
const HOST_NAMES: [&str; 3] = ["store", "box1", "node.example.com"];
const LINK_ALIASES: [&str; 3] = ["db", "peer", "old.example.com"];
/// The name in `extra_hosts`.
pub(super) const EXTRA_HOST: &str = "store";

/// One of the two ways in which a project runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Variant {
    /// With bridges on the first host.
    Bridges,
    /// With Weft on both hosts.
    Weft,
}

#[derive(Debug)]
pub(super) struct Project {
    pub(super) name: String,
    pub(super) networks: Vec<ProjectNetwork>,
    pub(super) services: Vec<ProjectService>,
    /// Whether each host also has the service [`JOB`].
    pub(super) has_job: bool,
}

#[derive(Debug)]
pub(super) struct ProjectNetwork {
    key: &'static str,
    /// Its name in the engine.
    pub(super) name: String,
    pub(super) is_weft: bool,
    pub(super) is_internal: bool,
    ipv6_subnet: Option<String>,
}

#[derive(Debug)]
pub(super) struct ProjectService {
    pub(super) name: &'static str,
    /// Its host in [`Variant::Weft`].
    host: usize,
    /// Empty for a sidecar.
    pub(super) attachments: Vec<ServiceAttachment>,
    /// The container that shares its network namespace with this service.
    pub(super) sidecar_of: Option<String>,
    replicas: usize,
    pub(super) host_name: Option<&'static str>,
    /// A container and its alias.
    pub(super) link: Option<(String, &'static str)>,
    has_own_resolver: bool,
    pub(super) search_domain: Option<&'static str>,
    resolver_option: Option<&'static str>,
    has_extra_host: bool,
    has_user_namespace: bool,
    pub(super) firewall: Option<ContainerFirewall>,
    pub(super) restart: Option<&'static str>,
}

#[derive(Debug)]
pub(super) struct ServiceAttachment {
    /// An index of [`Project::networks`].
    pub(super) network: usize,
    pub(super) aliases: Vec<&'static str>,
    priority: u8,
    gateway_priority: i8,
}

/// What a container permits besides HTTP, [`BOUND_PORT`] and established connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ContainerFirewall {
    /// The loopback interface and port 53.
    LoopbackAndDns,
    /// The address of its name server and port 53.
    NameServer,
    /// Everything, except the packets of one user.
    AllButOneUser,
    /// The packets of root.
    OnlyRoot,
}

impl Project {
    pub(super) fn generate(seed: u64) -> Self {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut project = Self {
            name: format!("p{seed}"),
            networks: Vec::new(),
            services: Vec::new(),
            has_job: false,
        };
        let mut keys = NETWORKS;
        keys.shuffle(random);
        for (number, key) in keys
            .into_iter()
            .take(random.random_range(1..=4))
            .enumerate()
        {
            project.networks.push(ProjectNetwork {
                key,
                name: format!("{}_{key}", project.name),
                is_weft: number == 0 || random.random_bool(0.6),
                is_internal: random.random_bool(0.25),
                ipv6_subnet: random
                    .random_bool(0.35)
                    .then(|| format!("fd00:51:{number}::/64")),
            });
        }
        for name in SERVICES.into_iter().take(random.random_range(3..=6)) {
            let service = project.generate_service(name, random);
            // Compose would give a sidecar the namespace of any replica.
            let main = (project.services.iter())
                .position(|main| service.sidecar_of == Some(project.container(main, 1)));
            if let Some(main) = main {
                project.services[main].replicas = 1;
            }
            project.services.push(service);
        }
        project
    }

    fn generate_service(&self, name: &'static str, random: &mut StdRng) -> ProjectService {
        let mut numbers: Vec<usize> = (0..self.networks.len()).collect();
        numbers.shuffle(random);
        numbers.truncate(random.random_range(1..=3));
        let has_bridge = numbers.iter().any(|number| !self.networks[*number].is_weft);
        let attach = |network| ServiceAttachment {
            network,
            aliases: (0..2)
                .filter_map(|_| maybe(random, 0.5, &ALIASES))
                .collect(),
            priority: random.random_range(0..3),
            gateway_priority: maybe(random, 0.3, &[-1, 1, 2]).unwrap_or(0),
        };
        let attachments = numbers.into_iter().map(attach).collect();
        let others = self.services.iter();
        let others: Vec<_> = others.filter(|other| other.sidecar_of.is_none()).collect();
        let other = others.choose(random).copied();
        let link = other.zip(maybe(random, 0.4, &LINK_ALIASES));
        let firewalls = [
            ContainerFirewall::LoopbackAndDns,
            ContainerFirewall::NameServer,
            ContainerFirewall::AllButOneUser,
            ContainerFirewall::OnlyRoot,
        ];
        let mut service = ProjectService {
            name,
            // A bridge exists on one host.
            host: usize::from(!has_bridge && random.random_bool(0.6)),
            attachments,
            sidecar_of: None,
            replicas: maybe(random, 0.2, &[2]).unwrap_or(1),
            host_name: maybe(random, 0.3, &HOST_NAMES),
            link: link.map(|(target, alias)| (self.container(target, 1), alias)),
            has_own_resolver: random.random_bool(0.2),
            search_domain: maybe(random, 0.3, &["corp.test", "example.com"]),
            resolver_option: maybe(random, 0.3, &["ndots:2", "use-vc", "edns0"]),
            has_extra_host: random.random_bool(0.2),
            has_user_namespace: random.random_bool(0.4),
            firewall: maybe(random, 0.4, &firewalls),
            restart: None,
        };
        if service.has_user_namespace {
            // It would also block the engine, and Docker 20.10 then sends no answer.
            service
                .firewall
                .take_if(|firewall| *firewall == ContainerFirewall::OnlyRoot);
        }
        match other.filter(|_| random.random_bool(0.15)) {
            Some(main) => main.sidecar(name, self.container(main, 1)),
            None => service,
        }
    }

    /// Follows the manual for Docker before 25: a container with an internal bridge gets its default route from a bridge.
    pub(super) fn avoid_internal_routes(&mut self) {
        for service in &self.services {
            let networks = self.networks_of(service);
            let mut routed = networks.iter().filter(|network| !network.is_internal);
            if !self.is_isolated(service) && routed.all(|network| network.is_weft) {
                for attachment in &service.attachments {
                    let network = &mut self.networks[attachment.network];
                    network.is_internal &= network.is_weft;
                }
            }
        }
    }

    /// Returns the names of all containers, each with its service.
    pub(super) fn containers(&self) -> impl Iterator<Item = (String, &ProjectService)> {
        self.services.iter().flat_map(move |service| {
            (1..=service.replicas).map(move |number| (self.container(service, number), service))
        })
    }

    /// Returns the networks of a service.
    pub(super) fn networks_of(&self, service: &ProjectService) -> Vec<&ProjectNetwork> {
        let attachments = service.attachments.iter();
        attachments
            .map(|attachment| &self.networks[attachment.network])
            .collect()
    }

    /// Returns whether all networks of a service are internal.
    pub(super) fn is_isolated(&self, service: &ProjectService) -> bool {
        self.networks_of(service)
            .iter()
            .all(|network| network.is_internal)
    }

    /// Returns the networks that the services of a host use.
    pub(super) fn networks_on(&self, variant: Variant, host: usize) -> Vec<&ProjectNetwork> {
        let is_used = |network: &&ProjectNetwork| {
            let mut used = self
                .services_on(variant, host)
                .flat_map(|service| self.networks_of(service));
            used.any(|used| used.key == network.key)
        };
        self.networks.iter().filter(is_used).collect()
    }

    /// Returns the Compose file of a host. Its networks have the revision as a label.
    pub(super) fn compose_file(
        &self,
        variant: Variant,
        host: usize,
        has_gateway_priority: bool,
        revision: usize,
    ) -> String {
        let services = self.services_on(variant, host).map(|service| {
            let definition = self.compose_service(service, has_gateway_priority);
            (service.name.to_owned(), definition)
        });
        let networks = self.networks_on(variant, host).into_iter().map(|network| {
            let mut definition = json!({"internal": network.is_internal, "ipam": {}});
            definition["labels"] = json!({"revision": revision.to_string()});
            if network.driver(variant) == "weft" {
                definition["labels"]["prunable"] = json!("true");
                definition["driver"] = json!("weft");
                definition["ipam"]["driver"] = json!("weft");
            }
            if let Some(subnet) = &network.ipv6_subnet {
                definition["enable_ipv6"] = json!(true);
                definition["ipam"]["config"] = json!([{"subnet": subnet}]);
            }
            (network.key.to_owned(), definition)
        });
        let mut services: Map<String, Value> = services.collect();
        let networks: Map<String, Value> = networks.collect();
        if self.has_job {
            let keys = Vec::from_iter(networks.keys());
            let job =
                json!({"image": IMAGE, "command": "sleep 0", "profiles": [JOB], "networks": keys});
            services.insert(JOB.to_owned(), job);
        }
        json!({"version": "2.4", "services": services, "networks": networks}).to_string()
    }

    /// Returns the file of a project without Weft that uses the same network names.
    pub(super) fn neighbour_file(&self) -> String {
        let keys = Vec::from_iter(self.networks.iter().map(|network| network.key));
        let networks = Map::from_iter(keys.iter().map(|key| ((*key).to_owned(), json!({}))));
        let service = json!({"image": IMAGE, "command": "sleep 3600", "stop_signal": "KILL", "networks": keys});
        json!({"version": "2.4", "services": {"neighbour": service}, "networks": networks})
            .to_string()
    }

    fn compose_service(&self, service: &ProjectService, has_gateway_priority: bool) -> Value {
        let networks = service.attachments.iter().map(|attachment| {
            let mut aliases = attachment.aliases.clone();
            aliases.dedup();
            let mut settings = json!({"aliases": aliases, "priority": attachment.priority});
            if has_gateway_priority {
                settings["gw_priority"] = json!(attachment.gateway_priority);
            }
            (self.networks[attachment.network].key.to_owned(), settings)
        });
        let main = self
            .containers()
            .find(|(name, _)| service.sidecar_of.as_ref() == Some(name));
        let ports = ["tcp", "udp"].map(|protocol| format!("{BOUND_PORT}/{protocol}"));
        let mut definition = json!({
            "image": IMAGE,
            "command": service.command(),
            "stop_signal": "KILL",
            "restart": service.restart,
            "scale": service.replicas,
            "networks": main.is_none().then(|| networks.collect::<Map<_, _>>()),
            "network_mode": main.map(|(_, main)| format!("service:{}", main.name)),
            "ports": (!self.is_isolated(service)).then_some(ports),
            "hostname": service.host_name,
            "external_links": service.link.as_ref().map(|(target, alias)| [format!("{target}:{alias}")]),
            "dns": service.has_own_resolver.then_some([PublicDns::OTHER_SERVER]),
            "dns_search": service.search_domain.map(|domain| [domain]),
            "dns_opt": service.resolver_option.map(|option| [option]),
            "extra_hosts": service.has_extra_host.then(|| [format!("{EXTRA_HOST}:192.0.2.1")]),
            "userns_mode": (!service.has_user_namespace).then_some("host"),
        });
        if let Some(keys) = definition.as_object_mut() {
            keys.retain(|_, value| !value.is_null());
        }
        definition
    }

    /// Returns the commands that start the containers of a host. Podman has no links and no priorities.
    pub(super) fn podman_script(&self, variant: Variant, host: usize) -> String {
        let mut lines = vec!["podman network create --ipv6 --disable-dns podman6".to_owned()];
        for network in self.networks_on(variant, host) {
            let mut words = vec![format!(
                "podman network create --driver {}",
                network.driver(variant)
            )];
            words.extend(network.is_internal.then(|| "--internal".to_owned()));
            words.extend(network.ipv6_subnet.is_some().then(|| "--ipv6".to_owned()));
            lines.push(format!("{} {}", words.join(" "), network.name));
        }
        for (name, service) in self
            .containers()
            .filter(|(_, service)| service.host(variant) == host)
        {
            let options = self.podman_options(service, variant).join(" ");
            lines.push(format!(
                "podman run --detach --name {name} {options} {IMAGE} {}",
                service.command()
            ));
        }
        lines.join("\n")
    }

    fn podman_options(&self, service: &ProjectService, variant: Variant) -> Vec<String> {
        if let Some(main) = &service.sidecar_of {
            return vec![format!("--network container:{main}")];
        }
        let mut options = Vec::new();
        for attachment in &service.attachments {
            let aliases = attachment.aliases.iter().chain([&service.name]);
            let aliases: Vec<String> = aliases.map(|alias| format!("alias={alias}")).collect();
            let network = &self.networks[attachment.network].name;
            options.push(format!("--network {network}:{}", aliases.join(",")));
        }
        options.extend(service.host_name.map(|name| format!("--hostname {name}")));
        options.extend(
            service
                .search_domain
                .map(|domain| format!("--dns-search {domain}")),
        );
        options.extend(
            service
                .resolver_option
                .map(|option| format!("--dns-option {option}")),
        );
        let (internal, routed): (Vec<_>, Vec<_>) = self
            .networks_of(service)
            .into_iter()
            .partition(|network| network.is_internal);
        // Each family gets its default route from a bridge.
        let lacks_route = |wants_ipv6: bool| {
            let mut networks = routed
                .iter()
                .filter(|network| !wants_ipv6 || network.ipv6_subnet.is_some())
                .peekable();
            networks.peek().is_some() && networks.all(|network| network.driver(variant) == "weft")
        };
        // Podman numbers the other interfaces in a random order.
        let uplink = |network| {
            format!(
                "--network {network}:interface_name=eth{}",
                service.attachments.len()
            )
        };
        let flags = [
            (lacks_route(true), uplink("podman6")),
            (lacks_route(false) && !lacks_route(true), uplink("podman")),
            (
                // Podman's resolver ignores it for the queries from an internal network.
                service.has_own_resolver && internal.is_empty(),
                format!("--dns {}", PublicDns::OTHER_SERVER),
            ),
            (
                service.has_extra_host,
                format!("--add-host {EXTRA_HOST}:192.0.2.1"),
            ),
            (
                service.has_user_namespace,
                format!("--uidmap 0:{FIRST_ID}:65536"),
            ),
        ];
        options.extend(
            flags
                .into_iter()
                .filter_map(|(is_set, flag)| is_set.then_some(flag)),
        );
        options
    }

    fn services_on(&self, variant: Variant, host: usize) -> impl Iterator<Item = &ProjectService> {
        self.services
            .iter()
            .filter(move |service| service.host(variant) == host)
    }

    fn container(&self, service: &ProjectService, number: usize) -> String {
        format!("{}_{}_{number}", self.name, service.name)
    }
}

impl ProjectNetwork {
    pub(super) fn has_ipv6(&self) -> bool {
        self.ipv6_subnet.is_some()
    }

    pub(super) fn driver(&self, variant: Variant) -> &'static str {
        if self.is_weft && variant == Variant::Weft {
            "weft"
        } else {
            "bridge"
        }
    }
}

impl ProjectService {
    pub(super) fn host(&self, variant: Variant) -> usize {
        match variant {
            Variant::Bridges => 0,
            Variant::Weft => self.host,
        }
    }

    fn command(&self) -> &'static str {
        if self.sidecar_of.is_some() {
            "sleep 900"
        } else {
            "httpd -f -h /www"
        }
    }

    /// Returns a service in the network namespace of one of this service's containers.
    fn sidecar(&self, name: &'static str, container: String) -> Self {
        Self {
            name,
            attachments: Vec::new(),
            sidecar_of: Some(container),
            replicas: 1,
            host_name: None,
            link: None,
            has_own_resolver: false,
            search_domain: None,
            resolver_option: None,
            has_extra_host: false,
            ..*self
        }
    }
}

/// Returns one of the values with this probability.
fn maybe<T: Copy>(random: &mut StdRng, probability: f64, values: &[T]) -> Option<T> {
    let chosen = values.choose(random).copied();
    chosen.filter(|_| random.random_bool(probability))
}
