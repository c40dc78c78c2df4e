//! Whether this node can do its job: its faults, its leader and its replica.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{task::spawn_blocking, time::timeout};
use weft_agent::metrics;
use weft_raft::{Raft, RaftStatus, Role};
use weft_state::{
    diagnosis::{Check, Diagnosis, Finding, ReplicaSummary, Severity, fault::NodeFault},
    model::{NetworkId, NetworkRecord, NodeId},
    netdb::{
        SyncState,
        fingerprints::{self, EntryHashes, TableId},
    },
};
use weft_store::Store;
use weft_transport::{Handle, NodeStatus};

use crate::{
    Code, Context, ControllerError, Dependencies, Failure, MemberDirectory, NamedMember,
    TrustServices,
    context::{disk_faults::unreadable, faults::FaultInputs, local_store::LocalStore},
};

/// How long the status waits for the store while the disk fails.
const FAILING_READ_WITHIN: Duration = Duration::from_secs(2);

const NO_LEADER: &str = "the cluster has no leader, so it admits no node with a token, and allocates no networks and addresses";
const DISK_FULL: &str = "the disk is full";

/// The metrics of each member: names without the prefix `weft_`, and their HELP texts.
#[rustfmt::skip]
pub const METRIC_HELP: &[(&str, &str)] = &[
    ("disk_full", "1 if the disk of the data directory is full."),
    ("certificate_expiry_timestamp_seconds", "Time at which the certificate of this node expires."),
    ("endpoints", "Endpoints of this node."),
    ("has_allocator", "0 in a cluster with a secret until its allocator is started. It then has no leader, and no metrics of Raft."),
    ("has_leader", "1 if this node knows a leader."),
    ("leads", "1 if this node is the leader."),
    ("raft_term", "Current Raft term. Frequent changes mean frequent elections."),
    ("raft_applied", "Index of the last applied Raft log entry."),
    ("raft_voters", "Number of voters."),
];

/// The state of this node at one time.
#[doc(hidden)]
pub struct NodeFacts {
    pub networks: Vec<NetworkRecord>,
    pub runtime: NodeStatus,
    pub members: Vec<NamedMember>,
    /// The faults of all [sources](crate::context::faults).
    pub faults: Vec<NodeFault>,
    /// The number of this node's endpoints.
    pub endpoints: usize,
}

/// Collects the state of this node from its parts.
#[doc(hidden)]
pub struct NodeHealth {
    context: Context,
    handle: Handle,
    raft: Raft,
    data_file: Store,
    store: LocalStore,
    members: MemberDirectory,
    trust: Arc<TrustServices>,
    /// The number of this node's endpoints at the last read of the store.
    endpoints: AtomicUsize,
}

impl NodeHealth {
    pub(crate) fn new(
        parts: &Dependencies,
        context: &Context,
        members: &MemberDirectory,
        trust: &Arc<TrustServices>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            data_file: parts.store.clone(),
            store: LocalStore::new(&parts.store),
            members: members.clone(),
            trust: trust.clone(),
            endpoints: AtomicUsize::default(),
        })
    }

    pub async fn facts(&self) -> Result<NodeFacts, ControllerError> {
        let networks = self.context.network_list().await?;
        let runtime = self.handle.status().await?;
        let members = self.members.list().await?;
        let inputs = FaultInputs {
            networks: &networks,
            members: &members,
            stats: &runtime.stats,
        };
        Ok(NodeFacts {
            faults: self.faults(inputs).await?,
            endpoints: self.endpoints.load(Ordering::Relaxed),
            networks,
            runtime,
            members,
        })
    }

    /// Returns all faults, or only that of the disk if it keeps the others from being read.
    async fn faults(&self, inputs: FaultInputs<'_>) -> Result<Vec<NodeFault>, ControllerError> {
        let all = async {
            let endpoints = self.store.query_endpoints(|own| own.all().count()).await?;
            self.endpoints.store(endpoints, Ordering::Relaxed);
            self.context.faults().collect(inputs).await
        };
        let Some(of_disk) = self.context.disk_fault().await else {
            return match all.await {
                Err(ControllerError::Store(error)) => Ok(vec![unreadable(&error)]),
                other => other,
            };
        };
        let read = timeout(FAILING_READ_WITHIN, all).await;
        Ok(read
            .ok()
            .and_then(Result::ok)
            .unwrap_or_else(|| vec![of_disk]))
    }

    /// Asks the leader whether it has a majority. Returns the problem if this node knows a leader and gets no such answer.
    pub async fn check_leader(&self) -> Result<Option<String>, ControllerError> {
        let raft = &self.raft;
        // The status has the problem of the disk.
        let is_paused = raft.status().role == Role::DiskFull;
        if raft.leader().is_none() || is_paused || raft.confirmed().await.is_some() {
            return Ok(None);
        }
        if self.context.disk_fault().await.is_some() {
            return Ok(None);
        }
        if self.trust.certificates.time_left().is_zero() {
            return Ok(Some(
                "the certificate of this node has expired, so the leader rejects it: compare the clocks; if they are right, start this node with its `join` and a current token".to_owned(),
            ));
        }
        let mut names = self.context.admitted_names().await?;
        let leader = raft.leader().and_then(|leader| names.remove(&leader));
        let leader = leader.map_or_else(String::new, |name| format!(" {name}"));
        Ok(Some(format!(
            "the leader{leader} does not answer this node, or has lost its majority, so this node gets no more addresses: check that the TCP port of Weft is open between the nodes"
        )))
    }

    /// Returns the findings of a member without containers.
    pub(crate) async fn diagnose(&self) -> Result<Diagnosis, ControllerError> {
        let unanswered = self.check_leader().await?;
        let NodeFacts {
            faults, members, ..
        } = self.facts().await?;
        let mut findings = Vec::from_iter(faults.into_iter().map(Finding::from));
        findings.extend(unanswered.map(|problem| Check::Leader.problem(problem)));
        findings.extend(
            self.lacks_leader(&members)
                .then(|| Check::Leader.problem(NO_LEADER)),
        );
        findings.extend(
            self.data_file
                .is_full()
                .then(|| Check::Disk.problem(DISK_FULL)),
        );
        let mut diagnosis = Diagnosis {
            findings,
            skipped: Vec::new(),
        };
        diagnosis.skip_dataplane("the node has no data plane");
        diagnosis.keep_causes();
        Ok(diagnosis)
    }

    /// Returns why such a member cannot do its job, the most basic cause first.
    pub async fn problems(&self) -> Result<Vec<String>, ControllerError> {
        let unanswered = self.check_leader().await?;
        let NodeFacts {
            faults, members, ..
        } = self.facts().await?;
        let basic = basic_obstacles(self.lacks_leader(&members), self.data_file.is_full());
        let faults = faults
            .iter()
            .filter(|fault| fault.severity == Severity::Problem);
        let basic = basic.map(|obstacle| obstacle.message);
        Ok(basic
            .chain(faults.map(NodeFault::text))
            .chain(unanswered)
            .collect())
    }

    /// Returns its metrics in the text format of Prometheus.
    pub async fn metrics(&self) -> Result<String, ControllerError> {
        let facts = self.facts().await?;
        let mut values = vec![
            ("disk_full", self.data_file.is_full().into()),
            (
                "certificate_expiry_timestamp_seconds",
                self.trust.certificates.current().expires,
            ),
            ("endpoints", facts.endpoints as u64),
            ("has_allocator", self.context.has_allocator().into()),
        ];
        if self.context.has_allocator() {
            let (raft, leader) = (self.raft.status(), self.leader(&facts.members));
            values.extend([
                ("has_leader", leader.is_some().into()),
                ("leads", (leader == Some(self.context.node())).into()),
                ("raft_term", raft.term),
                ("raft_applied", raft.applied),
                ("raft_voters", raft.voters.len() as u64),
            ]);
        }
        let gauges = Vec::from_iter(METRIC_HELP.iter().filter_map(|&(name, help)| {
            let (_, value) = values.iter().find(|(other, _)| *other == name)?;
            Some((name, help, *value))
        }));
        Ok(metrics::render(self.context.agent(), &facts.faults, &gauges).await?)
    }

    pub(crate) fn leader(&self, members: &[NamedMember]) -> Option<NodeId> {
        live_leader(
            self.context.node(),
            self.raft.leader(),
            &self.raft.status(),
            members,
        )
    }

    fn lacks_leader(&self, members: &[NamedMember]) -> bool {
        self.context.has_allocator() && self.leader(members).is_none()
    }

    /// Returns the digests of this node's tables.
    pub async fn summarise_replica(&self) -> Result<ReplicaSummary, ControllerError> {
        let mut summary = ReplicaSummary::default();
        for (network, state) in self.handle.networks().await? {
            if state == SyncState::Syncing && network != NetworkId::CLUSTER {
                continue;
            }
            let entries = self.handle.list(network, None).await?;
            summary.networks.insert(network);
            summary.entries += entries.len() as u64;
            let digests = spawn_blocking(move || fingerprints::digests(&entries)).await;
            summary
                .digests
                .extend(digests.map_err(|_cancelled| ControllerError::Stopped)?);
        }
        Ok(summary)
    }

    pub async fn hash_entries(
        &self,
        (network, table): TableId,
    ) -> Result<EntryHashes, ControllerError> {
        Ok(fingerprints::hashes(
            &self.handle.list(network, Some(table)).await?,
        ))
    }
}

/// Returns the obstacles of a member that are no faults of a source.
pub fn basic_obstacles(lacks_leader: bool, is_disk_full: bool) -> impl Iterator<Item = Failure> {
    let of_leader = lacks_leader.then(|| Failure::new(Code::NoLeader, NO_LEADER));
    of_leader
        .into_iter()
        .chain(is_disk_full.then(|| Failure::new(Code::NotReady, DISK_FULL)))
}

/// Returns the leader that node `own` knows, unless it is down. Only voters detect missing heartbeats; other nodes keep the last leader
/// until a new one is elected.
pub fn live_leader(
    own: NodeId,
    leader: Option<NodeId>,
    raft: &RaftStatus,
    members: &[NamedMember],
) -> Option<NodeId> {
    let is_down = |node: &NodeId| {
        let mut down = members.iter().filter(|view| !view.member.state.is_alive());
        down.any(|view| view.member.node == *node)
    };
    leader.filter(|leader| raft.voters.contains(&own) || !is_down(leader))
}
