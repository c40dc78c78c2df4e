//! HELP texts of the metrics of the container network.

use metrics::{describe_counter, describe_gauge};

/// Names without the prefix `weft_`, and their texts.
#[rustfmt::skip]
pub(super) const HELP: &[(&str, &str)] = &[
    ("node", "Former name of weft_node_info."),
    ("ready", "1 if the endpoints of this node are published."),
    ("members_away", "Members whose daemon is down while their endpoints answer."),
    ("path_info", "The kind of the path to a member: direct, tunnel, punched, relayed or missing; always 1."),
    ("stale_endpoints", "Endpoints of members without a daemon for which this node keeps routes and names."),
    ("networks", "Networks by the state of their setup on this node."),
    ("networks_sync", "Networks by the sync state of their entries."),
    ("ipam_addresses", "Addresses of a subnet: capacity, leased and in use."),
    ("ipam_low", "1 if 80 % or more of the subnet is in use."),
    ("service_ready_backends", "Backends of a service on all nodes that are neither unhealthy nor draining."),
    ("policy_denied_flows_total", "Flows without a permission that were new to the list of this node; see weft policy denied."),
    ("policy_denied_packets_total", "Packets without a permission that this node has recorded. With audit, they have passed."),
    ("plugin_up", "1 if a plugin that a network uses works on this node."),
    ("wireguard_info", "The implementation of WireGuard on this node; always 1."),
    ("wireguard_handshake_age_seconds", "Time since the last handshake with a peer; infinite if there was none."),
    ("wireguard_sent_bytes_total", "Bytes sent to a WireGuard peer."),
    ("wireguard_received_bytes_total", "Bytes received from a WireGuard peer."),
    ("ports_limited_total", "Clients of published ports that were not served. Reasons: connections (too many TCP \
        connections), flows (too many UDP flows), no_backend (no backend accepted the client)."),
    ("dns_limited_total", "DNS queries and connections to which a limit applied while the daemon was running. Reasons: \
        waiting_queries (too many queries waited, usually for a name server that does not answer), connections (too many TCP \
        connections), all_containers (the containers together reached their limit), backlog (datagrams arrived faster than \
        the daemon could answer), message_size (a message was too long or had too many records)."),
];

/// Returns the texts of all floors.
pub(super) fn all() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
    HELP.iter()
        .chain(weft_cluster::METRIC_HELP)
        .chain(weft_agent::metrics::HELP)
}

/// Passes all texts to the current recorder.
pub(super) fn describe() {
    for &(name, text) in all() {
        if name.ends_with("_total") {
            describe_counter!(format!("weft_{name}"), text);
        } else {
            describe_gauge!(format!("weft_{name}"), text);
        }
    }
}
