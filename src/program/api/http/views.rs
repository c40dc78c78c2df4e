//! Converts results of the controller to the JSON types of the control API.

use std::collections::BTreeMap;

use weft_cluster::{Code, Failure};
use weft_controller::{EndpointView, NamedMember, NetworkView, StatusView};
use weft_core::{
    model::{Name, NetworkId, NetworkRecord, NodeId},
    netdb::{self, EntryView, RemovalReason},
    watch::RevisedChange,
};
use weft_transport::streams::StreamStats;

use super::{
    counters, encryption, members,
    types::{
        Blob, Change, ChangeKind, ClockStatus, Endpoint, Entry, NetworkCounts, NetworkDetail,
        RaftSummary, Setup, Status, SyncCounts, SyncState,
    },
};

/// Names of nodes and networks, if known.
pub(super) struct NameIndex {
    pub(super) nodes: BTreeMap<NodeId, Name>,
    networks: BTreeMap<NetworkId, Name>,
}

impl NameIndex {
    pub(super) fn of(members: &[NamedMember], networks: &[NetworkRecord]) -> Self {
        let node = |view: &NamedMember| Some((view.member.node, view.name.clone()?));
        let network = |record: &NetworkRecord| (record.id, record.name.clone());
        Self {
            nodes: members.iter().filter_map(node).collect(),
            networks: networks.iter().map(network).collect(),
        }
    }
}

/// Converts the status. A node is ready once its own record is in the network database, because a starting node writes that record
/// after it has restored its endpoints and entries.
pub(super) fn status(
    view: StatusView,
    members: &[NamedMember],
    streams: &StreamStats,
) -> Result<Status, Failure> {
    let ours = members
        .iter()
        .find(|view| view.member.ours)
        .ok_or_else(|| Failure::new(Code::Failed, "this node is missing in its own member list"))?;
    let counters = counters::of(&view.runtime, streams)
        .into_iter()
        .map(|count| (count.key(), count.value));
    let leader = view.live_leader(members);
    let uptime = view.runtime.uptime.as_millis();
    Ok(Status {
        version: view.version.to_owned(),
        cluster: view.cluster,
        node: view.node,
        name: view.name,
        address: ours.member.addr,
        ready: ours.version.is_some(),
        uptime_ms: u64::try_from(uptime).unwrap_or(u64::MAX),
        leader,
        raft: RaftSummary {
            role: view.raft.role.as_str().to_owned(),
            term: view.raft.term,
            voters: view.raft.voters,
            learners: view.raft.learners,
            applied: view.raft.applied,
            last_log: view.raft.last_log,
            waits: None,
        },
        members: members::counts(members),
        networks: network_counts(&view.networks),
        sync: sync_counts(&view.runtime.networks),
        cluster_sync: cluster_sync(&view.runtime.networks),
        endpoints: view.endpoints as u64,
        disk: view.disk,
        certificate: Some(view.certificate),
        clock: Some(ClockStatus {
            ahead_ms: view.runtime.stats.clocks.offset.map(i64::wrapping_neg),
            compared: view.runtime.stats.clocks.members as u64,
        }),
        problems: view.faults.problems,
        encryption: view
            .encryption
            .map(|view| encryption::show(view, &NameIndex::of(members, &[]).nodes)),
        dataplane: view.dataplane,
        docker: view.docker,
        dns: None,
        names: None,
        warnings: view.faults.warnings,
        counters: counters.collect(),
    })
}

fn network_counts(setups: &BTreeMap<NetworkId, Setup>) -> NetworkCounts {
    let mut counts = NetworkCounts::default();
    for setup in setups.values() {
        match setup {
            Setup::Ready => counts.ready += 1,
            Setup::Pending { .. } => counts.pending += 1,
            Setup::Removing => counts.removing += 1,
        }
    }
    counts
}

fn sync_counts(states: &[(NetworkId, SyncState)]) -> SyncCounts {
    let mut counts = SyncCounts::default();
    let carried = states.iter();
    for (_, state) in
        carried.filter(|(network, _)| ![NetworkId::CLUSTER, NetworkId::BUILT_IN].contains(network))
    {
        match state {
            SyncState::Syncing => counts.syncing += 1,
            SyncState::Synced => counts.synced += 1,
            SyncState::Degraded => counts.degraded += 1,
        }
    }
    counts
}

fn cluster_sync(states: &[(NetworkId, SyncState)]) -> Option<SyncState> {
    let mut states = states.iter();
    let found = states.find(|(network, _)| *network == NetworkId::CLUSTER);
    found.map(|(_, state)| *state)
}

pub(super) fn network_detail(view: NetworkView, names: &NameIndex) -> NetworkDetail {
    let endpoints = view.endpoints.into_iter();
    NetworkDetail {
        network: view.record,
        setup: view.setup,
        sync: view.sync,
        endpoints: endpoints.map(|view| endpoint(view, names)).collect(),
        driver_state: view.driver_state,
        engine_problem: view.engine_problem,
        encryption: view
            .encryption
            .map(|view| encryption::show(view, &names.nodes)),
    }
}

pub(super) fn endpoint(view: EndpointView, names: &NameIndex) -> Endpoint {
    Endpoint {
        id: view.record.id,
        name: view.record.name,
        network: view.record.network,
        network_name: names.networks.get(&view.record.network).cloned(),
        node: view.node,
        node_name: names.nodes.get(&view.node).cloned(),
        address: view.record.address,
        second_address: view.record.second,
        mac: view.record.mac,
        state: view.state,
        sandbox: view.sandbox,
    }
}

pub(super) fn entry(view: EntryView) -> Entry {
    Entry {
        network: view.network,
        table: view.table,
        key: Blob(view.key.into_bytes()),
        value: Blob(view.value.into_bytes()),
        owner: view.owner,
        written_ms: view.written.wall().0,
        ours: view.ours,
    }
}

pub(super) fn change(revised: RevisedChange) -> Change {
    let RevisedChange { revision, change } = revised;
    Change {
        revision,
        kind: change_kind(change.kind),
        network: change.network,
        table: change.table,
        key: Blob(change.key.into_bytes()),
        value: change.value.map(|value| Blob(value.into_bytes())),
        previous: change.previous.map(|value| Blob(value.into_bytes())),
        owner: change.owner,
        written_ms: change.written.wall().0,
        ours: change.ours,
    }
}

pub(super) fn change_kind(kind: netdb::EntryChangeKind) -> ChangeKind {
    match kind {
        netdb::EntryChangeKind::Created => ChangeKind::Created,
        netdb::EntryChangeKind::Updated => ChangeKind::Updated,
        netdb::EntryChangeKind::Deleted(RemovalReason::Removed) => ChangeKind::Removed,
        netdb::EntryChangeKind::Deleted(RemovalReason::OwnerLeft) => ChangeKind::OwnerLeft,
        netdb::EntryChangeKind::Deleted(RemovalReason::OwnerDown) => ChangeKind::OwnerDown,
        netdb::EntryChangeKind::Deleted(RemovalReason::Detached) => ChangeKind::Detached,
    }
}
