//! The flows without a permission, with the names of their ends.
//!
//! The kernel records addresses. Each node names them while their containers exist, so a job that ran last night is still listed. The
//! node that a user asks merges the logs, and leaves out the flows that are permitted by now.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    AllowList, NetworkPolicy, Permission, PolicyElements, PolicyEndpoint, PolicyMode,
    PolicySnapshot, PolicySource,
    clients::{ClientGroup, ClientNames},
    verdict::{has_permission, permits},
};
use crate::{
    model::{ComposeService, EndpointId, Name, NetworkRecord, Port, PortProtocol, UnixMillis},
    services::names::ALL_NETWORKS,
};

/// Maximum number of flows in a set of the kernel, and in a log. The log then evicts the oldest, and both count as incomplete.
pub const DENIED_FLOWS_MAX: usize = 4_096;
/// Milliseconds for which a flow waits for the names of its ends, and for which it is kept after its last packet.
const NAMED_WITHIN: u64 = 10_000;
const KEPT_FOR: u64 = 7 * 24 * 3_600_000;
/// Milliseconds after which new packets of known flows are stored.
const STORED_EVERY: u64 = 600_000;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// A flow as the kernel has recorded it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DeniedFlow {
    /// The local sender, if no label can permit its packets: they have another source than its own, or no endpoint as their destination.
    pub stray_sender: Option<EndpointId>,
    /// The address of the client.
    pub client: IpAddr,
    /// The address of the server.
    pub server: IpAddr,
    /// The number of the protocol.
    pub protocol: u8,
    /// The port of the server.
    pub port: u16,
}

/// Flows from the replicas or the jobs of one service to one port of a container.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Denial {
    /// The container or host that has sent the last packet.
    pub client: Name,
    /// Up to eight further containers of this row. They have the same aliases, and names that look generated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_clients: Vec<Name>,
    /// The sources that include the client.
    pub sources: BTreeSet<PolicySource>,
    /// The Compose service of the client.
    client_service: Option<ComposeService>,
    /// The Compose service of the server.
    server_service: Option<ComposeService>,
    /// The name of the container, or the address if no label can permit the flow.
    pub server: String,
    /// The name under which a successor of that container would be found.
    pub server_alias: Option<PolicySource>,
    /// The source address, if no label can permit the flow.
    pub address: Option<IpAddr>,
    /// The number of the protocol: 6 for TCP, 17 for UDP.
    pub protocol: u8,
    /// The port of the server; `None` for other protocols.
    pub port: Option<Port>,
    /// Number of packets.
    pub packets: u64,
    /// When the last one was noticed, in milliseconds since 1970.
    pub last_ms: u64,
    /// The permission that it lacks; `None` if no label can permit it, or only together with another service.
    pub allow: Option<Permission>,
}

/// The denied flows of one network.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct NetworkDenials {
    /// The name of the network.
    pub network: Name,
    /// Its mode. With `audit`, the flows have passed.
    pub mode: PolicyMode,
    /// The time since which all nodes have recorded, in milliseconds since 1970.
    pub since_ms: u64,
    /// How often a node has had more flows than it can keep.
    pub overflows: u64,
    /// The flows.
    pub denials: Vec<Denial>,
    /// For each of their servers, the label `weft.allow` with their permissions for ports, unless it would be too large.
    pub labels: BTreeMap<String, String>,
}

/// What distinguishes the rows: the server, the clients, the sender of stray packets, the protocol and the port.
type DenialKey = (String, ClientGroup, Option<Name>, u8, Option<Port>);

/// What a log has recorded since it was created or restored. An eviction does not change it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct DenialCounts {
    /// Number of flows that were new to the log.
    pub flows: u64,
    /// Number of packets.
    pub packets: u64,
}

/// The denied flows of one network on one node.
#[derive(Debug)]
pub struct DenialLog {
    since: UnixMillis,
    /// The flows with an end that is not known yet: their packets, and when they were first read.
    unnamed: BTreeMap<DeniedFlow, (u64, UnixMillis)>,
    named: BTreeMap<DenialKey, Denial>,
    counts: DenialCounts,
    overflows: u64,
    /// When it was stored last; `None` if it has a new flow.
    stored: Option<UnixMillis>,
}

impl DenialLog {
    /// Creates an empty log.
    pub fn new(since: UnixMillis) -> Self {
        Self {
            since,
            unnamed: BTreeMap::new(),
            named: BTreeMap::new(),
            overflows: 0,
            counts: DenialCounts::default(),
            stored: None,
        }
    }

    /// Continues the log of an earlier run.
    pub fn restore(report: NetworkDenials) -> Self {
        let mut log = Self::new(UnixMillis(report.since_ms));
        log.overflows = report.overflows;
        for denial in report.denials {
            merge(&mut log.named, denial);
        }
        log
    }

    /// Returns whether its report should be stored now, and then assumes that it is.
    pub fn take_due(&mut self, now: UnixMillis) -> bool {
        let is_due = self.stored.is_none_or(|at| {
            now.0.abs_diff(at.0) > STORED_EVERY
                && self.named.values().any(|denial| denial.last_ms > at.0)
        });
        if is_due {
            self.stored = Some(now);
        }
        is_due
    }

    /// Handles the flows and their packets that the kernel has recorded since the last call.
    pub fn handle_flows(&mut self, flows: Vec<(DeniedFlow, u64)>, now: UnixMillis) {
        self.overflows += u64::from(flows.len() + self.unnamed.len() >= DENIED_FLOWS_MAX);
        let room = DENIED_FLOWS_MAX.saturating_sub(self.unnamed.len());
        for (flow, packets) in flows.into_iter().take(room) {
            self.unnamed.entry(flow).or_insert((0, now)).0 += packets;
        }
    }

    /// Names the flows whose ends are known, or will not become known. `departures` are about to lose their endpoints.
    pub fn name_flows(
        &mut self,
        policy: &NetworkPolicy,
        elements: &PolicyElements,
        departures: &BTreeSet<IpAddr>,
        now: UnixMillis,
    ) {
        for (flow, (packets, first)) in std::mem::take(&mut self.unnamed) {
            let client = match flow.stray_sender {
                Some(sender) => elements.local(sender),
                None => elements.at(flow.client),
            };
            let server = elements.at(flow.server);
            let is_known = |end: Option<&PolicyEndpoint>| end.is_some_and(|end| !end.is_pending);
            let is_due = (is_known(client) && (flow.stray_sender.is_some() || is_known(server)))
                || now.0.abs_diff(first.0) > NAMED_WITHIN
                || departures.contains(&flow.client)
                || departures.contains(&flow.server);
            if !is_due {
                self.unnamed.insert(flow, (packets, first));
                continue;
            }
            // With `audit`, the nodes of both ends see each packet.
            let client = client.filter(|end| policy.is_enforced() || end.node == elements.node());
            let denial = client.and_then(|client| name(flow, client, server, elements));
            if let Some(denial) = denial {
                let denial = Denial {
                    packets,
                    last_ms: now.0,
                    ..denial
                };
                let before = self.named.len();
                merge(&mut self.named, denial);
                let is_new = self.named.len() > before;
                self.stored.take_if(|_| is_new);
                self.counts.flows += u64::from(is_new);
                self.counts.packets = self.counts.packets.saturating_add(packets);
            }
        }
        self.evict(now);
    }

    /// Returns the flows with names.
    pub fn report(&self, network: &NetworkRecord) -> NetworkDenials {
        NetworkDenials {
            since_ms: self.since.0,
            overflows: self.overflows,
            denials: self.named.values().cloned().collect(),
            ..NetworkDenials::empty(network)
        }
    }

    /// Returns the counters.
    pub fn counts(&self) -> DenialCounts {
        self.counts
    }

    fn evict(&mut self, now: UnixMillis) {
        self.named
            .retain(|_, denial| now.0.saturating_sub(denial.last_ms) < KEPT_FOR);
        let excess = self.named.len().saturating_sub(DENIED_FLOWS_MAX);
        if excess > 0 {
            self.overflows += 1;
            let mut all: Vec<_> = std::mem::take(&mut self.named).into_iter().collect();
            all.sort_by_key(|(_, denial)| denial.last_ms);
            self.named.extend(all.into_iter().skip(excess));
        }
    }
}

impl Denial {
    fn names(&self) -> ClientNames<'_> {
        ClientNames {
            name: &self.client,
            sources: &self.sources,
            service: self.client_service.as_ref(),
        }
    }
}

impl NetworkDenials {
    fn empty(network: &NetworkRecord) -> Self {
        Self {
            network: network.name.clone(),
            mode: NetworkPolicy::of(network).mode,
            since_ms: 0,
            overflows: 0,
            denials: Vec::new(),
            labels: BTreeMap::new(),
        }
    }
}

impl PolicySnapshot {
    /// Merges the reports of the nodes for a network, without the flows that have a permission by now.
    pub fn merge_denials(
        &self,
        network: &NetworkRecord,
        reports: Vec<NetworkDenials>,
    ) -> NetworkDenials {
        let mut merged = NetworkDenials::empty(network);
        let mut all = BTreeMap::new();
        let mut clients = self.endpoints.clients();
        for report in reports {
            merged.since_ms = merged.since_ms.max(report.since_ms);
            merged.overflows += report.overflows;
            for mut denial in report.denials {
                self.refresh_client(&mut denial);
                clients.insert(denial.names());
                merge(&mut all, denial);
            }
        }
        let mut lacking = BTreeMap::<String, (AllowList, Vec<Permission>)>::new();
        for mut denial in all.into_values() {
            let servers = self.servers(&denial);
            let of_network = &self.policy.allow;
            let is_permitted = |server| permits(of_network, &denial.sources, server, denial.port);
            if denial.address.is_none()
                && (has_permission(of_network, &denial.sources, denial.port)
                    || (!servers.is_empty() && servers.iter().all(is_permitted)))
            {
                continue;
            }
            if denial.address.is_none() {
                denial.other_clients = clients.guessed_replicas(denial.names());
                let source = clients.exclusive_source(denial.names());
                denial.allow = source.map(|source| Permission::new(source, denial.port));
            }
            // A permission for another protocol would also open all ports.
            if let Some(permission) = &denial.allow
                && permission.ports.is_some()
            {
                let (_, items) = lacking.entry(denial.server.clone()).or_insert_with(|| {
                    let label = servers.first().and_then(|server| server.allow.clone().ok());
                    (label.unwrap_or_default(), Vec::new())
                });
                items.push(permission.clone());
            }
            merged.denials.push(denial);
        }
        let labels = lacking.into_iter();
        merged.labels = labels
            .filter_map(|(server, (label, items))| Some((server, extended(&label, &items)?)))
            .collect();
        merged
    }

    /// Gives a flow the current aliases of its client, unless different services have a container of that name.
    fn refresh_client(&self, denial: &mut Denial) {
        let mut found = self.named(denial.client.as_str());
        found.retain(|client| client.record.name == denial.client && !client.is_pending);
        if let [client, others @ ..] = &found[..]
            && others
                .iter()
                .all(|other| other.names().group() == client.names().group())
        {
            denial.sources.clone_from(&client.sources);
            denial.client_service.clone_from(&client.service);
        }
    }

    /// Returns the containers with the name of the server, or else its successors. A container of another project is none.
    fn servers(&self, denial: &Denial) -> Vec<PolicyEndpoint> {
        let mut found = self.named(&denial.server);
        found.retain(|server| server.record.name.as_str() == denial.server);
        if found.is_empty()
            && let Some(alias) = &denial.server_alias
        {
            found = self.named(&alias.to_string());
            found.retain(|server| server.service == denial.server_service);
        }
        found
    }

    fn named(&self, name: &str) -> Vec<PolicyEndpoint> {
        let found = self.endpoints.index.containers(name, ALL_NETWORKS);
        let ids = found.iter().map(|container| container.record.id);
        ids.filter_map(|id| self.endpoints.get(id)).collect()
    }
}

/// Returns `None` if the flow has lacked only the knowledge of a new container, or leads to a former one.
fn name(
    flow: DeniedFlow,
    client: &PolicyEndpoint,
    server: Option<&PolicyEndpoint>,
    elements: &PolicyElements,
) -> Option<Denial> {
    let protocol = match flow.protocol {
        TCP => Some(PortProtocol::Tcp),
        UDP => Some(PortProtocol::Udp),
        _ => None,
    };
    let number = flow.port;
    let port = protocol.map(|protocol| Port { protocol, number });
    // A label cannot have the port zero.
    let port = port.filter(|_| number != 0);
    let stray = Denial {
        client: client.record.name.clone(),
        other_clients: Vec::new(),
        sources: client.sources.clone(),
        client_service: client.service.clone(),
        server_service: None,
        server: flow.server.to_string(),
        server_alias: None,
        address: Some(flow.client),
        protocol: flow.protocol,
        port,
        packets: 0,
        last_ms: 0,
        allow: None,
    };
    if flow.stray_sender.is_some() {
        return Some(stray);
    }
    let server =
        server.filter(|end| !permits(elements.of_network(), &client.sources, end, port))?;
    // Only release 0.4.0 shows this source. Later ones select it when they merge the reports.
    let source = client.names().preferred_source(|_| true);
    Some(Denial {
        server: server.record.name.to_string(),
        server_service: server.service.clone(),
        server_alias: server.names().preferred_source(|_| true),
        address: None,
        allow: source.map(|source| Permission::new(source, port)),
        ..stray
    })
}

fn merge(all: &mut BTreeMap<DenialKey, Denial>, mut denial: Denial) {
    let stray_sender = denial.address.map(|_| denial.client.clone());
    let key = (
        denial.server.clone(),
        denial.names().group(),
        stray_sender,
        denial.protocol,
        denial.port,
    );
    if let Some(other) = all.remove(&key) {
        let packets = denial.packets.saturating_add(other.packets);
        if other.last_ms > denial.last_ms {
            denial = other;
        }
        denial.packets = packets;
    }
    all.insert(key, denial);
}

/// Adds permissions to a label; `None` if it would exceed a limit.
fn extended(label: &AllowList, items: &[Permission]) -> Option<String> {
    let all: AllowList = items.iter().chain(label.iter()).cloned().collect();
    let text = all.to_string();
    text.parse::<AllowList>().is_ok().then_some(text)
}
