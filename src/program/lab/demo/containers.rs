//! The steps with traffic: a container on one node uses a server in a container on another node, before and after the leader
//! is killed. Neither node is the leader.

use std::{io, net::Ipv4Addr, time::Duration};

use tokio::{task::JoinSet, time::sleep};
use weft_api::http::types::JoinQuery;
use weft_dataplane::VirtualHost;

use super::{
    StepError,
    poll::Polling,
    scenario::{CHANGE_TIMEOUT, NETWORK, RAFT_TIMEOUT, START_TIMEOUT, Scenario, call},
    traffic::{self, Pinger},
};
use crate::local::StartMode;

/// Time between two pings while a new leader is elected.
const PING_INTERVAL: Duration = Duration::from_millis(10);

/// The containers and their nodes.
struct DemoContainers {
    client: VirtualHost,
    client_node: usize,
    server_node: usize,
    server: Ipv4Addr,
    pinger: Pinger,
    _http: JoinSet<()>,
}

impl Scenario<'_> {
    /// Runs the steps with traffic.
    pub(super) async fn traffic(&mut self) -> Result<(), StepError> {
        let leader = self.restart_stopped().await?;
        let mut containers = self.name_resolved(leader).await?;
        self.ping_answered(&mut containers).await?;
        self.http_answered("http_answered", &containers).await?;
        self.ping_after_failover(leader, &mut containers).await?;
        self.name_after_failover(&containers).await?;
        self.http_answered("http_after_failover", &containers).await
    }

    /// Restarts the node that the previous step killed, and returns the leader.
    async fn restart_stopped(&mut self) -> Result<usize, StepError> {
        self.report
            .begin("name_resolved", "restarting the killed node");
        let running = self.nodes.running();
        let stopped = (0..self.nodes.len()).filter(|index| !running.contains(index));
        for index in stopped.collect::<Vec<_>>() {
            self.nodes.start(index, &StartMode::Restart).await?;
            let polling = Polling::slow(START_TIMEOUT);
            self.status_once_ready(index, polling).await?;
        }
        self.stable_leader(Polling::slow(RAFT_TIMEOUT)).await
    }

    async fn name_resolved(&mut self, leader: usize) -> Result<DemoContainers, StepError> {
        self.report
            .begin("name_resolved", "starting containers on two nodes");
        let others = self.others(leader);
        let (client_node, server_node) = (others[0], others[1]);
        let client = self.container("client").await?;
        self.join_container(client_node, "client", &client).await?;
        self.resolve(server_node, "client").await?;
        let server = self.container("server").await?;
        let text = format!("hello from {}", self.nodes.get(server_node).name);
        let http = traffic::serve(&server, text).await;
        let http = system("cannot start an HTTP server", http)?;

        self.report.restart_clock();
        self.join_container(server_node, "server", &server).await?;
        let address = self.resolve(client_node, "server").await?;
        let pinger = Pinger::open(&client, address).await;
        let containers = DemoContainers {
            client,
            client_node,
            server_node,
            server: address,
            pinger: system("cannot open an ICMP socket", pinger)?,
            _http: http,
        };
        let (client_node, server_node) = self.node_names(&containers);
        self.succeed(&format!(
            "server joined on {server_node}; server.{NETWORK} resolves to {address} on {client_node}"
        ))?;
        Ok(containers)
    }

    async fn ping_answered(&mut self, containers: &mut DemoContainers) -> Result<(), StepError> {
        self.report
            .begin("ping_answered", "sending a ping between the containers");
        system("ping", containers.pinger.ping().await)?;
        let (client_node, server_node) = self.node_names(containers);
        self.succeed(&format!(
            "container on {server_node} answers a container on {client_node}"
        ))
    }

    async fn http_answered(
        &mut self,
        step: &'static str,
        containers: &DemoContainers,
    ) -> Result<(), StepError> {
        self.report
            .begin(step, "sending an HTTP request between the containers");
        let address = containers.server;
        let body = traffic::fetch(&containers.client, address).await;
        let body = system(&format!("GET http://{address}/"), body)?;
        self.succeed(&format!("GET http://{address}/ returns \"{body}\""))
    }

    /// Kills the leader, and sends pings until there is a new one. All must be answered.
    async fn ping_after_failover(
        &mut self,
        leader: usize,
        containers: &mut DemoContainers,
    ) -> Result<(), StepError> {
        self.report.begin(
            "ping_after_failover",
            "killing the leader, sending pings until there is a new one",
        );
        let pinger = &mut containers.pinger;
        let mut answered = 0_u32;
        self.report.restart_clock();
        self.nodes.kill(leader).await?;
        let pings = async {
            loop {
                if let Err(error) = pinger.ping().await {
                    return error;
                }
                answered += 1;
                sleep(PING_INTERVAL).await;
            }
        };
        let new = tokio::select! {
            new = self.stable_leader(Polling::slow(RAFT_TIMEOUT)) => new?,
            error = pings => return system("ping", Err(error)),
        };
        system("ping", pinger.ping().await)?;
        let [killed, new] = [leader, new].map(|index| self.nodes.get(index).name.as_str());
        let pings = answered + 1;
        self.succeed(&format!(
            "{killed} killed, {new} is the new leader; all {pings} pings answered meanwhile"
        ))
    }

    async fn name_after_failover(&mut self, containers: &DemoContainers) -> Result<(), StepError> {
        self.report
            .begin("name_after_failover", "resolving the name of the server");
        let address = self.resolve(containers.client_node, "server").await?;
        let (client_node, _) = self.node_names(containers);
        self.succeed(&format!(
            "server.{NETWORK} resolves to {address} on {client_node}"
        ))
    }

    async fn container(&self, name: &str) -> Result<VirtualHost, StepError> {
        let created = self.nodes.create_container(name).await;
        system(
            "cannot create a container",
            created.map_err(io::Error::other),
        )
    }

    /// Creates an endpoint, and joins the container to the network with it.
    async fn join_container(
        &self,
        node: usize,
        name: &str,
        container: &VirtualHost,
    ) -> Result<(), StepError> {
        let endpoint = self.create(node, name).await?.id.to_string();
        let sandbox = JoinQuery {
            netns: Some(container.path().display().to_string()),
            ..JoinQuery::default()
        };
        let client = self.client(node);
        let joined = client.endpoint_enter(NETWORK, &endpoint, &sandbox).await;
        call("endpoint join", joined)?;
        Ok(())
    }

    /// Asks the DNS server of a node until it knows the endpoint.
    async fn resolve(&self, node: usize, endpoint: &str) -> Result<Ipv4Addr, StepError> {
        let name = format!("{endpoint}.{NETWORK}.");
        let polling = Polling::fast(CHANGE_TIMEOUT);
        loop {
            let resolved = match self.nodes.host(node) {
                Some(host) => traffic::resolve(host, &name).await,
                None => Ok(None),
            };
            match system("DNS query", resolved)? {
                Some(address) => return Ok(address),
                None => polling.wait(|| format!("no address for {name}")).await?,
            }
        }
    }

    /// Returns the names of the client's and the server's node.
    fn node_names(&self, containers: &DemoContainers) -> (String, String) {
        let name = |index: usize| self.nodes.get(index).name.clone();
        (name(containers.client_node), name(containers.server_node))
    }
}

fn system<T>(operation: &str, result: io::Result<T>) -> Result<T, StepError> {
    result.map_err(|source| StepError::System {
        operation: operation.to_owned(),
        source,
    })
}
