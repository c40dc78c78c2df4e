//! The steps of the demo. Each changes one node and checks the result through the control API of the others.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;
use weft_api::{
    client::{Client, ClientError},
    http::{
        Exit,
        types::{
            Code, CreateEndpoint, CreateNetwork, Endpoint, MemberState, Network, Setup, Status,
        },
    },
};
use weft_core::model::{EndpointId, Name, NodeId};

use super::{
    StepError,
    poll::{self, ExpectedEntries, Polling, expect},
    report::DemoReport,
};
use crate::local::{LocalCluster, StartMode};

/// Time limit for nodes to start and join.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for three Raft voters, and for a new leader.
pub(super) const RAFT_TIMEOUT: Duration = Duration::from_secs(12);
/// Time limit for a change to reach all nodes.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the detection of a failed node.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(8);

/// Number of Raft voters.
const VOTERS: usize = 3;
/// The network in which the demo creates endpoints.
pub(super) const NETWORK: &str = "app";

/// Runs the steps.
pub(super) struct Scenario<'a> {
    pub(super) nodes: &'a mut LocalCluster,
    pub(super) report: &'a mut DemoReport,
    indices: BTreeMap<NodeId, usize>,
}

impl<'a> Scenario<'a> {
    /// Creates a scenario for these nodes, none of which runs yet.
    pub(super) fn new(nodes: &'a mut LocalCluster, report: &'a mut DemoReport) -> Self {
        Self {
            nodes,
            report,
            indices: BTreeMap::new(),
        }
    }

    /// Runs all steps, up to the first that fails.
    pub(super) async fn run(mut self) -> Result<(), StepError> {
        self.members_up().await?;
        self.leader_elected().await?;
        self.network_created().await?;
        let web = self.entry_seen().await?;
        self.entry_gone_on_leave(&web).await?;
        let pair = self.entries_gone_on_kill().await?;
        self.entries_back(&pair).await?;
        self.leader_failover().await?;
        if self.nodes.host(0).is_some() {
            self.traffic().await?;
        }
        Ok(())
    }

    async fn members_up(&mut self) -> Result<(), StepError> {
        let count = self.nodes.len();
        self.report
            .begin("members_up", "starting the nodes; they join with a token");
        let polling = Polling::slow(START_TIMEOUT);
        self.nodes.start(0, &StartMode::Init).await?;
        let first = self.status_once_ready(0, polling).await?;
        let token = call("token", self.client(0).token().await)?.token;
        for index in 1..count {
            let start = StartMode::Join(first.address, token.clone());
            self.nodes.start(index, &start).await?;
        }
        for index in 0..count {
            let status = self.status_once_ready(index, polling).await?;
            self.indices.insert(status.node, index);
        }
        let all_alive = |client: Client| async move {
            let members = client.members().await?;
            let alive = members
                .iter()
                .filter(|member| member.state == MemberState::Alive);
            let alive = alive.count();
            Ok(expect(alive == count, || {
                format!("{alive} of {count} members alive")
            }))
        };
        let running = self.nodes.running();
        poll::until(self.nodes, &running, polling, all_alive).await?;
        self.succeed(&format!("each of {count} nodes sees {count} alive"))
    }

    async fn leader_elected(&mut self) -> Result<(), StepError> {
        self.report
            .begin("leader_elected", "electing a leader, adding voters");
        let leader = self.stable_leader(Polling::slow(RAFT_TIMEOUT)).await?;
        let name = self.nodes.get(leader).name.clone();
        self.succeed(&format!("{name} is the leader, {VOTERS} nodes are voters"))
    }

    async fn network_created(&mut self) -> Result<(), StepError> {
        self.report.begin("network_created", "creating a network");
        let leader = self.stable_leader(Polling::slow(RAFT_TIMEOUT)).await?;
        let other = self.others(leader)[0];
        self.report.restart_clock();
        let request = CreateNetwork::overlay(name(NETWORK));
        let network = call(
            "network create",
            self.client(other).network_create(&request).await,
        )?;
        self.until_listed(&network, CHANGE_TIMEOUT).await?;
        let other = &self.nodes.get(other).name;
        let result = format!("on {other}: {}; all nodes list it", describe(&network));
        self.succeed(&result)
    }

    async fn entry_seen(&mut self) -> Result<Endpoint, StepError> {
        self.report.begin("entry_seen", "joining an endpoint on n1");
        let ready = |client: Client| async move {
            let setup = client.network(NETWORK).await?.setup;
            Ok(expect(setup == Setup::Ready, || {
                format!("the state of the network is {}", setup.as_str())
            }))
        };
        let running = self.nodes.running();
        poll::until(self.nodes, &running, Polling::fast(CHANGE_TIMEOUT), ready).await?;
        let created = self.create(0, "web").await?;
        let (client, id) = (self.client(0), created.id.to_string());
        let endpoints = [created.id];
        let started = self.report.restart_clock();
        // Polls the other nodes while the join is running, to exclude its response time from the measurement.
        let (joined, times) = tokio::join!(
            client.endpoint_join(NETWORK, &id),
            self.until_entries(0, &endpoints, ExpectedEntries::Present, CHANGE_TIMEOUT)
        );
        let (web, times) = (call("endpoint join", joined)?, times?);
        let address = web
            .address
            .map_or_else(String::new, |address| address.to_string());
        self.succeed(&format!(
            "endpoint web {address} joined on n1; peer entry on {}",
            show_times(&times, started)
        ))?;
        Ok(web)
    }

    async fn entry_gone_on_leave(&mut self, web: &Endpoint) -> Result<(), StepError> {
        self.report
            .begin("entry_gone_on_leave", "the endpoint leaves");
        let (client, id) = (self.client(0), web.id.to_string());
        let endpoints = [web.id];
        let started = self.report.restart_clock();
        let (left, times) = tokio::join!(
            client.endpoint_leave(NETWORK, &id),
            self.until_entries(0, &endpoints, ExpectedEntries::Absent, CHANGE_TIMEOUT)
        );
        call("endpoint leave", left)?;
        self.succeed(&format!(
            "web left; entry removed on {}",
            show_times(&times?, started)
        ))
    }

    async fn entries_gone_on_kill(&mut self) -> Result<[EndpointId; 2], StepError> {
        self.report.begin(
            "entries_gone_on_kill",
            "joining two endpoints on n3, killing n3",
        );
        let db = self.create(2, "db").await?;
        let cache = self.create(2, "cache").await?;
        let pair = [self.join(2, &db).await?.id, self.join(2, &cache).await?.id];
        self.until_entries(2, &pair, ExpectedEntries::Present, CHANGE_TIMEOUT)
            .await?;
        let started = self.report.restart_clock();
        self.nodes.kill(2).await?;
        let times = self
            .until_entries(2, &pair, ExpectedEntries::Absent, DETECTION_TIMEOUT)
            .await?;
        self.succeed(&format!(
            "n3 killed; both entries removed on {}",
            show_times(&times, started)
        ))?;
        Ok(pair)
    }

    async fn entries_back(&mut self, pair: &[EndpointId; 2]) -> Result<(), StepError> {
        self.report.begin("entries_back", "restarting n3");
        let started = self.report.restart_clock();
        self.nodes.start(2, &StartMode::Restart).await?;
        let times = self
            .until_entries(2, pair, ExpectedEntries::Present, START_TIMEOUT)
            .await?;
        self.succeed(&format!(
            "n3 restarted; both entries back on {}",
            show_times(&times, started)
        ))
    }

    async fn leader_failover(&mut self) -> Result<(), StepError> {
        self.report.begin(
            "leader_failover",
            "killing the leader, creating a network on another node",
        );
        self.status_once_ready(2, Polling::slow(START_TIMEOUT))
            .await?;
        let leader = self.stable_leader(Polling::slow(RAFT_TIMEOUT)).await?;
        let other = self.others(leader)[0];
        self.report.restart_clock();
        self.nodes.kill(leader).await?;
        let network = self.create_with_retries(other, "after").await?;
        self.until_listed(&network, RAFT_TIMEOUT).await?;
        let new = self.stable_leader(Polling::slow(RAFT_TIMEOUT)).await?;
        let name = |index: usize| self.nodes.get(index).name.as_str();
        let result = format!(
            "{} killed, {} is the new leader; on {}: {}",
            name(leader),
            name(new),
            name(other),
            describe(&network)
        );
        self.succeed(&result)
    }

    /// Creates a network. Retries while the cluster has no leader.
    async fn create_with_retries(
        &mut self,
        index: usize,
        network: &str,
    ) -> Result<Network, StepError> {
        let client = self.client(index);
        let request = CreateNetwork::overlay(name(network));
        let polling = Polling::slow(RAFT_TIMEOUT);
        loop {
            self.nodes.check()?;
            let last = match client.network_create(&request).await {
                Ok(network) => return Ok(network),
                // An earlier attempt succeeded, but its response was lost.
                Err(ClientError::Refused(failure)) if failure.code == Code::NetworkExists => {
                    let listed = call("network ls", client.networks().await)?;
                    let found = listed
                        .into_iter()
                        .find(|network| network.name == request.name);
                    match found {
                        Some(network) => return Ok(network),
                        None => failure.message,
                    }
                }
                Err(error) if is_temporary(&error) => error.to_string(),
                Err(error) => return call("network create", Err(error)),
            };
            polling.wait(|| last).await?;
        }
    }

    async fn until_listed(
        &mut self,
        network: &Network,
        timeout: Duration,
    ) -> Result<(), StepError> {
        let listed = |client: Client| async move {
            let networks = client.networks().await?;
            let count = networks.len();
            Ok(expect(networks.contains(network), || {
                format!("{count} networks, without this one")
            }))
        };
        let running = self.nodes.running();
        poll::until(self.nodes, &running, Polling::fast(timeout), listed).await?;
        Ok(())
    }

    /// Polls all nodes except the one with the endpoints.
    async fn until_entries(
        &mut self,
        owner: usize,
        endpoints: &[EndpointId],
        expected: ExpectedEntries,
        timeout: Duration,
    ) -> Result<Vec<(String, Instant)>, StepError> {
        let others = self.others(owner);
        let observe = |client| poll::entries(client, NETWORK, endpoints, expected);
        poll::until(self.nodes, &others, Polling::fast(timeout), observe).await
    }

    pub(super) async fn status_once_ready(
        &mut self,
        index: usize,
        polling: Polling,
    ) -> Result<Status, StepError> {
        let ready = |client: Client| async move {
            let status = client.status().await?;
            Ok(expect(status.ready, || "the node is not ready".to_owned()))
        };
        poll::until(self.nodes, &[index], polling, ready).await?;
        call("status", self.client(index).status().await)
    }

    /// Waits until all nodes report the same leader and all voters have applied the whole log: then one node can fail.
    pub(super) async fn stable_leader(&mut self, polling: Polling) -> Result<usize, StepError> {
        let is_stable = |client: Client| async move {
            let status = client.status().await?;
            let raft = &status.raft;
            let follows = raft.voters.len() == VOTERS && raft.applied == raft.last_log;
            let is_voter = raft.voters.contains(&status.node);
            Ok(expect(
                status.leader.is_some() && (follows || !is_voter),
                || {
                    let (voters, applied, last) = (raft.voters.len(), raft.applied, raft.last_log);
                    format!(
                        "leader {:?}, {voters} voters, {applied} of {last} applied",
                        status.leader
                    )
                },
            ))
        };
        loop {
            let running = self.nodes.running();
            poll::until(self.nodes, &running, polling, is_stable).await?;
            let mut leaders = Vec::new();
            let mut voters = Vec::new();
            for index in &running {
                let status = call("status", self.client(*index).status().await)?;
                leaders.push(status.leader);
                if status.leader == Some(status.node) {
                    voters = status.raft.voters;
                }
            }
            leaders.dedup();
            if let [Some(leader)] = leaders[..]
                && let Some(index) = self.indices.get(&leader)
                && running.contains(index)
                && voters.len() == VOTERS
            {
                return Ok(*index);
            }
            polling
                .wait(|| format!("leaders {leaders:?}, {} voters", voters.len()))
                .await?;
        }
    }

    pub(super) async fn create(&self, index: usize, endpoint: &str) -> Result<Endpoint, StepError> {
        let request = CreateEndpoint::new(name(endpoint));
        let created = self.client(index).endpoint_create(NETWORK, &request).await;
        call("endpoint create", created)
    }

    async fn join(&self, index: usize, endpoint: &Endpoint) -> Result<Endpoint, StepError> {
        let id = endpoint.id.to_string();
        let joined = self.client(index).endpoint_join(NETWORK, &id).await;
        call("endpoint join", joined)
    }

    pub(super) fn client(&self, index: usize) -> Client {
        self.nodes.get(index).client.clone()
    }

    /// Returns the running nodes except this one.
    pub(super) fn others(&self, excluded: usize) -> Vec<usize> {
        let mut running = self.nodes.running();
        running.retain(|index| *index != excluded);
        running
    }

    pub(super) fn succeed(&mut self, result: &str) -> Result<(), StepError> {
        self.report
            .succeeded(result)
            .map_err(|source| StepError::System {
                operation: "cannot print the result".to_owned(),
                source,
            })
    }
}

/// Returns whether a retry can succeed.
fn is_temporary(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(failure) => failure.code.exit() == Exit::Unavailable,
        ClientError::TimedOut { .. } => true,
        ClientError::NoDaemon { .. }
        | ClientError::Denied { .. }
        | ClientError::Broken { .. }
        | ClientError::Foreign { .. } => false,
    }
}

/// Adds the request to the error of a node.
pub(super) fn call<T>(request: &str, response: Result<T, ClientError>) -> Result<T, StepError> {
    response.map_err(|source| StepError::Request {
        request: request.to_owned(),
        source,
    })
}

fn name(text: &str) -> Name {
    Name::new(text).expect("the names in this file are valid")
}

fn describe(network: &Network) -> String {
    let subnets = network.subnets.iter().map(|subnet| match subnet.vni {
        Some(vni) => format!("subnet {}, VNI {vni}", subnet.prefix),
        None => format!("subnet {}", subnet.prefix),
    });
    let subnets: Vec<String> = subnets.collect();
    format!(
        "network {} has id {}, {}",
        network.name,
        network.id,
        subnets.join(", ")
    )
}

fn show_times(times: &[(String, Instant)], started: Instant) -> String {
    let shown: Vec<String> = times
        .iter()
        .map(|(name, at)| format!("{name} after {}", millis(started, *at)))
        .collect();
    shown.join(", ")
}

fn millis(from: Instant, to: Instant) -> String {
    format!("{:.1} ms", (to - from).as_secs_f64() * 1_000.0)
}
