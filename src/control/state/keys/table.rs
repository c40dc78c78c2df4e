//! The declarations.

use super::{KeyDeclaration, KeyPlace, UserKey, parse_boolean};

/// Declares a constant for each key, and [`KEYS`].
macro_rules! keys {
    (
        of_users { $($key:ident = $name:literal in $($place:ident),+: $accepts:expr, $values:literal, $effect:literal;)* }
        of_weft { $($(#[$doc:meta])* $own:ident = $own_name:literal in $own_place:ident;)* }
    ) => {
        $(pub const $key: &str = $name;)*
        $($(#[$doc])* pub const $own: &str = $own_name;)*

        /// All keys. A name that ends with a dot is a prefix.
        pub const KEYS: &[KeyDeclaration] = &[
            $(KeyDeclaration {
                name: $key,
                places: &[$(KeyPlace::$place),+],
                of_user: Some(UserKey { accepts: $accepts, values: $values, effect: $effect }),
            },)*
            $(KeyDeclaration { name: $own, places: &[KeyPlace::$own_place], of_user: None },)*
        ];
    };
}

keys! {
    of_users {
        SERVICE = "weft.service" in ContainerLabel: by_feature, "a name",
            "the [service](../guides/services.md) of which the container is a backend";
        PUBLISH = "weft.publish" in ContainerLabel: by_feature, "`8080:80,53/udp`",
            "the [published ports](../guides/services.md#published-ports) of the service";
        PORTS = "weft.ports" in ContainerLabel: by_feature, "`80:8080`",
            "the ports of the service's address";
        ON = "weft.on" in ContainerLabel: by_feature, "addresses of hosts",
            "limits the published ports to these addresses";
        STICKY = "weft.sticky" in ContainerLabel: by_feature, "true or false",
            "true sends all connections of a client to the same backend";
        PREFER = "weft.prefer" in ContainerLabel: by_feature, "node or zone",
            "the service prefers [nearby backends](../guides/services.md#nearby-backends)";
        NETWORK = "weft.network" in ContainerLabel, RuntimeOption: by_feature, "the name of a network",
            "the label limits the service and the labels for Traefik and Prometheus to one network; the option selects a Weft network [with another name](../guides/docker.md#under-another-name-or-internal)";
        PROBE = "weft.probe" in ContainerLabel: is_boolean, "true or false",
            "false excludes the container from the probes of the [diagnosis](../guides/troubleshooting.md#probes)";
        REPLICAS = "weft.replicas" in ContainerLabel: is_boolean, "true or false",
            "true suppresses the warning that a container with a volume [runs on several hosts](../guides/docker.md#one-project-on-several-hosts)";
        COMPOSE_NODE = "weft.compose-node" in ContainerLabel: by_feature, "any",
            "marks a node of the [Compose cluster](../guides/experiments.md), in which `weft chaos --compose` may cause faults; the key must be in lower case";
        ALLOW = "weft.allow" in ContainerLabel, NetworkOption: by_feature, "`web:5432,host`",
            "the permitted clients in a [policy](../guides/policy.md)";
        POLICY = "weft.policy" in NetworkOption: by_feature, "open, audit or enforce",
            "the mode of the policy";
        INTERNAL = "weft.internal" in NetworkOption: is_switch, "true or false",
            "an [internal network](networks.md#internal-networks)";
        HOSTS = "weft.hosts" in NetworkOption: by_feature, "all, or a label of nodes",
            "the [hosts](../guides/hosts.md) that join the network";
        LABELS = "weft.labels" in NetworkOption: by_feature, "`traefik.,prometheus.`",
            "the prefixes of [container labels](../guides/hosts.md#prometheus-and-traefik) that all nodes receive";
    }
    of_weft {
        /// What a runtime has left out, as JSON. Daemons of earlier releases would reject another field in the request.
        IGNORED = "weft.ignored" in RuntimeLabel;
        /// The runtime reports the labels later.
        PENDING = "weft.pending" in RuntimeLabel;
        /// The lowest exposed TCP port.
        EXPOSED_PORT = "weft.exposed-port" in RuntimeLabel;
        /// `PROJECT/SERVICE` of a container with a volume.
        STATEFUL = "weft.compose.stateful" in RuntimeLabel;
        /// The ports of a container that its runtime publishes on the host, as in `80/tcp,53/udp`.
        #[doc(hidden)]
        CONTAINER_PORTS = "weft.container-ports" in RuntimeLabel;
        /// Replaces labels that exceed the limit.
        TOO_LARGE = "weft.too-large" in ReplicatedLabel;
        /// The default name of a router and its service.
        TRAEFIK_NAME = "weft.traefik-name" in ReplicatedLabel;
        /// The Compose project of a backend.
        PROJECT = "weft.compose.project" in ReplicatedLabel;
        /// The service has its name from the Compose file.
        DEFAULT_NAME = "weft.compose.default-name" in ReplicatedLabel;
        /// When the node has received the labels.
        SINCE = "weft.compose.since" in ReplicatedLabel;
        /// The other project to which the service belongs.
        OWNER = "weft.compose.owner" in ReplicatedLabel;
        /// Precedes the key of a label that has no effect. Its value is the reason.
        UNUSED = "weft.unused." in RuntimeLabel;
        /// The value of `weft.network` in the other networks of a container.
        OTHER_NETWORK = "weft.other-network" in ReplicatedLabel;
        /// The number of changes of the policy.
        POLICY_REVISION = "weft.policy.revision" in NetworkOption;
        /// The definition in Docker or Compose, as JSON.
        DEFINITION = "weft.docker" in NetworkOption;
        /// The node that runs a benchmark in the network.
        COORDINATOR = "weft.bench" in NetworkOption;
        /// Whether the driver's allocator has answered.
        ALLOCATION_STAGE = "weft.allocation" in NetworkOption;
        /// Why it has failed.
        ALLOCATION_REASON = "weft.allocation.reason" in NetworkOption;
        /// Precedes the options below.
        IPAM = "weft.ipam." in NetworkOption;
        /// The IPAM plugin.
        IPAM_DRIVER = "weft.ipam.driver" in NetworkOption;
        /// Its address space.
        IPAM_SPACE = "weft.ipam.space" in NetworkOption;
        /// Its id of each pool.
        IPAM_POOL = "weft.ipam.pool." in NetworkOption;
        /// The range of each pool.
        IPAM_RANGE = "weft.ipam.range." in NetworkOption;
        /// The reserved addresses of each pool.
        IPAM_RESERVED = "weft.ipam.reserved." in NetworkOption;
        /// Precedes a reserved address. Its value is the name that the network's plugin receives.
        IPAM_AUXILIARY = "weft.ipam.auxiliary." in NetworkOption;
        /// Precedes each of its options.
        IPAM_OPTION = "weft.ipam.option." in NetworkOption;
        /// A Docker network that only keeps bridges out of a subnet.
        RESERVED = "weft.reserved" in RuntimeOption;
        /// The MAC address of a reconnected endpoint.
        MAC = "weft.mac" in RuntimeOption;
        /// Marks the images of local clusters, and so their containers.
        COMPOSE_IMAGE = "weft.compose-image" in RuntimeLabel;
    }
}

fn is_boolean(value: &str) -> bool {
    parse_boolean(value).is_some()
}

/// All releases read each value except `false` as true. This accepts those for which that is the intention.
fn is_switch(value: &str) -> bool {
    value == "false"
        || ["", "1", "on", "true", "yes"].contains(&value.to_ascii_lowercase().as_str())
}

/// For a value that its feature parses together with others. The feature refuses or reports an invalid one.
fn by_feature(_value: &str) -> bool {
    true
}
