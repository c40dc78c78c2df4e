//! Weft's own tables in the network database, each with its name, scope, key and record.
//!
//! The three tables that [`netdb`](crate::netdb) needs for its own protocol are declared there.
//!
//! # Names
//!
//! Users and drivers choose the names of their tables freely, and their entries are stored on disk. So a new built-in table cannot
//! have an ordinary name: it begins with [`RESERVED_PREFIX`]. [`Table::new`] checks this during compilation. The tables of release
//! 0.2.0 keep their names.
//!
//! # Fields
//!
//! The encoding of a record has no field tags, and older nodes reject additional bytes. So **a released record never changes**. A new
//! field is the record of a new table with the same key, as [`DNS_NAMES`] is for [`NAMES`]. Its entry is written before the main
//! record, and a missing entry means the default value. Older nodes replicate the new table without reading it.

mod key;
mod stored;
mod table;

use std::net::SocketAddr;

#[doc(hidden)]
pub use self::stored::{EntryLifetime, EntryWrite, StoredValue};
pub use self::{
    key::{KeyMaterial, TableKey},
    table::{RESERVED_PREFIX, Row, RowError, Table, TableRecord, TableScope},
};
use crate::{
    model::{
        BlockRecord, CapabilitiesRecord, ComposeService, ContainerLabels, DnsNamesRecord,
        EndpointId, EndpointRecord, Hlc, HostRecord, LabelsRecord, LeaderRecord, MemberRecord,
        Name, NamesRecord, NetworkId, NetworkRecord, NodeId, NodeRecord, PeerRecord, PolicyRecord,
        Prefix, ReadinessRecord, ServiceRecord, TableName,
    },
    paths::{PathsRecord, UnderlayRecord, WireguardRecord},
};
use TableScope::{ClusterLog, Networks, Nodes};

/// The networks.
pub const NETWORKS: Table<NetworkId, NetworkRecord> = Table::released("networks", ClusterLog);

/// The address blocks that are leased to nodes.
pub const BLOCKS: Table<(NetworkId, Prefix), BlockRecord> = Table::released("blocks", ClusterLog);

/// The admitted members, up or down.
pub const MEMBERS: Table<NodeId, MemberRecord> = Table::released("members", ClusterLog);

/// The removed members. Other nodes ignore their messages.
pub const REMOVED: Table<NodeId, ()> = Table::released("removed", ClusterLog);

/// The versions of the keyring and of the authorities, big endian. Nodes fetch the keys themselves from a voter over TLS.
pub const KEYS: Table<KeyMaterial, [u8; 8]> = Table::released("keys", ClusterLog);

/// The members that must report their leases after a recovery, with the time of the recovery.
pub const CLAIMS: Table<NodeId, Hlc> = Table::released("claims", ClusterLog);

/// Has an entry if new overlay networks are encrypted by default.
pub const ENCRYPTION: Table<(), ()> = Table::released("encryption", ClusterLog);

/// The services.
pub const SERVICES: Table<(NetworkId, Name), ServiceRecord> =
    Table::new("weft-7c1e94b2.services", ClusterLog);

/// Name and version of each node. A node is ready when it has this entry.
pub const NODES: Table<NodeId, NodeRecord> = Table::released("nodes", Nodes);

/// The labels of the nodes that have any.
pub const LABELS: Table<NodeId, LabelsRecord> = Table::released("labels", Nodes);

/// The optional features of each node.
pub const CAPABILITIES: Table<NodeId, CapabilitiesRecord> = Table::released("capabilities", Nodes);

/// The nodes that consider themselves the Raft leader. The entry with the highest term is valid.
pub const LEADER: Table<NodeId, LeaderRecord> = Table::released("leader", Nodes);

/// The prefixes that each node routes. Automatic subnets avoid them.
pub const ROUTES: Table<NodeId, Vec<Prefix>> = Table::released("routes", Nodes);

/// The addresses from which the containers and virtual machines of each node can send: their subnets, and those of the host.
pub const HOST_ADDRESSES: Table<NodeId, Vec<Prefix>> =
    Table::new("weft-7c1e94b2.host-addresses", Nodes);

/// The tunnel endpoint of each node. Nodes of release 0.1.0, which do not respond to probes, have no entry.
pub const UNDERLAYS: Table<NodeId, UnderlayRecord> = Table::released("underlays", Nodes);

/// The public keys of the nodes that can encrypt.
pub const WIREGUARD: Table<NodeId, WireguardRecord> = Table::released("wireguard", Nodes);

/// The nodes that a NAT or a stateful firewall separates from a member.
#[doc(hidden)]
pub const PATHS: Table<NodeId, PathsRecord> = Table::new("weft-7c1e94b2.paths", Nodes);

/// The public addresses of each node besides the advertised one, in a cluster with such nodes.
#[doc(hidden)]
pub const PUBLIC_ADDRESSES: Table<NodeId, Vec<SocketAddr>> =
    Table::new("weft-7c1e94b2.public-addresses", Nodes);

/// The endpoints that have joined.
pub const ENDPOINTS: Table<EndpointId, EndpointRecord> = Table::released("endpoints", Networks);

/// The additional names of endpoints.
pub const NAMES: Table<EndpointId, NamesRecord> = Table::released("names", Networks);

/// The names of endpoints that are too long for [`NAMES`].
pub const DNS_NAMES: Table<EndpointId, DnsNamesRecord> =
    Table::released("weft.dns-names", Networks);

/// The endpoints that are unhealthy or draining.
pub const READINESS: Table<EndpointId, ReadinessRecord> =
    Table::new("weft-7c1e94b2.readiness", Networks);

/// The replicated labels of containers.
pub const CONTAINER_LABELS: Table<EndpointId, ContainerLabels> =
    Table::new("weft-7c1e94b2.labels", Networks);

/// The endpoints of hosts that a user has joined.
pub const HOSTS: Table<EndpointId, HostRecord> = Table::new("weft-7c1e94b2.hosts", Networks);

/// The permissions in the labels of containers.
pub const POLICY: Table<EndpointId, PolicyRecord> = Table::new("weft-7c1e94b2.policy", Networks);

/// The Compose services of containers, in networks with a policy.
#[doc(hidden)]
pub const COMPOSE_SERVICES: Table<EndpointId, ComposeService> =
    Table::new("weft-7c1e94b2.compose", Networks);

/// The locations of endpoints. This table belongs to the overlay driver.
pub const OVERLAY_PEERS: Table<EndpointId, PeerRecord> = Table::released("overlay_peers", Networks);

/// Returns whether a table has properties of endpoints that do not come from their driver.
pub fn describes_endpoints(table: &TableName) -> bool {
    NAMES.is(table)
        || DNS_NAMES.is(table)
        || READINESS.is(table)
        || CONTAINER_LABELS.is(table)
        || HOSTS.is(table)
        || POLICY.is(table)
        || COMPOSE_SERVICES.is(table)
}

/// Returns whether a table of a network is Weft's own, so that users cannot write it.
pub fn is_reserved(table: &TableName) -> bool {
    ENDPOINTS.is(table) || NAMES.is(table) || DNS_NAMES.is(table) || has_reserved_prefix(table)
}

/// Returns whether a name begins with [`RESERVED_PREFIX`].
pub fn has_reserved_prefix(table: &TableName) -> bool {
    table.as_str().starts_with(RESERVED_PREFIX)
}
