//! Traffic in an overlay network. The namespace of each node is an endpoint, and a backend of a service. It sends pings to the next
//! node all the time; the checks try all pairs and the service. With a policy, it also connects to a port that no label permits.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, OnceLock, PoisonError},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use futures_util::future::{join_all, try_join_all};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket},
    task::JoinSet,
    time::{sleep, timeout},
};
use tracing_mutex::stdsync::Mutex;
use weft_api::http::{
    services::UpdateEndpoint,
    types::{CreateEndpoint, EndpointState, JoinQuery},
};
use weft_core::{model::Name, policy::ALLOW};
use weft_dataplane::VirtualHost;

use super::{
    history::Recorder,
    networks::{MAIN, SERVICE, SERVICE_ADDRESS},
    report::PingReport,
};
use crate::{
    cluster::{LabCluster, NodeSlot, recovery::until},
    demo::traffic::{Pinger, resolve},
    error::ToolFailure,
};

/// The port of the service.
const PORT: u16 = 19_338;
/// The port that the policy closes.
const DENIED_PORT: u16 = 19_339;
/// Maximum number of connections for each backend. A random choice misses a given backend in fewer than one of 10^8 attempts.
const CONNECTIONS_PER_BACKEND: usize = 20;
/// Time limit of a connection with its answer.
const CONNECTED_WITHIN: Duration = Duration::from_secs(2);
/// Pause between two pings of a node.
const PING_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct PingTraffic {
    reports: Vec<Arc<Mutex<PingReport>>>,
    /// The address of each node's endpoint.
    addresses: Vec<Ipv4Addr>,
    /// The first connection that the policy should have denied. `None` without a policy.
    undenied: Option<Arc<OnceLock<String>>>,
    /// The pings and the servers.
    tasks: JoinSet<()>,
}

impl PingTraffic {
    pub(super) fn new(nodes: usize) -> Self {
        Self {
            reports: (0..nodes).map(|_| Arc::default()).collect(),
            addresses: Vec::new(),
            undenied: None,
            tasks: JoinSet::new(),
        }
    }

    /// Makes [`Self::renew`] label the endpoints, and start the connections without a permission.
    pub(super) fn expect_policy(&mut self) {
        self.undenied = Some(Arc::default());
    }

    /// Starts the pings and the servers. A restarted container or a replaced node needs a new endpoint and new sockets for that.
    pub(super) async fn renew(
        &mut self,
        cluster: &LabCluster,
        recorder: &Recorder,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let slots = cluster.daemons();
        let has_policy = self.undenied.is_some();
        let joins = slots.iter().map(async |slot| {
            let netns = match cluster.project() {
                Some(_) => "/proc/1/ns/net".to_owned(),
                None => cluster.host(slot.node)?.path().display().to_string(),
            };
            let joined = until(limit, async || Ok(join(slot, &netns, has_policy).await)).await;
            joined.with_context(|| format!("{} cannot join an endpoint", slot.name))
        });
        self.addresses = try_join_all(joins).await?;
        self.tasks.shutdown().await;
        for (slot, report) in slots.iter().zip(&self.reports) {
            let host = cluster.host(slot.node)?;
            let next = self.addresses[(slot.node + 1) % slots.len()];
            let pinger = until(limit, async || {
                Ok(Pinger::open(&host, next).await.map_err(Into::into))
            })
            .await;
            let pinger =
                pinger.with_context(|| ToolFailure(format!("{} cannot send pings", slot.name)))?;
            self.tasks
                .spawn(send(pinger, report.clone(), recorder.clone()));
            let own = self.addresses[slot.node];
            let listener = listen(&host, (own, PORT)).await?;
            self.tasks.spawn(serve(listener, slot.node));
            if let Some(undenied) = &self.undenied {
                let listener = listen(&host, (own, DENIED_PORT)).await?;
                let name = slot.name.clone();
                self.tasks
                    .spawn(record_connection(listener, name, undenied.clone()));
                self.tasks.spawn(connect_without_permission(host, next));
            }
        }
        Ok(())
    }

    /// Returns an error if a connection without a permission was accepted at any time.
    pub(super) fn check_policy(&self) -> anyhow::Result<()> {
        match self.undenied.as_ref().and_then(|first| first.get()) {
            Some(connection) => bail!("{connection}"),
            None => Ok(()),
        }
    }

    /// Waits until the endpoint of each node has reached that of each other one.
    pub(super) async fn check_pairs(
        &self,
        cluster: &LabCluster,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let ping_all = async |from: &NodeSlot| {
            let host = cluster.host(from.node)?;
            for (to, address) in cluster
                .daemons()
                .iter()
                .zip(&self.addresses)
                .filter(|(to, _)| to.node != from.node)
            {
                let ping = async || anyhow::Ok(Pinger::open(&host, *address).await?.ping().await?);
                let answered = until(limit, async || Ok(ping().await)).await;
                answered.with_context(|| {
                    format!(
                        "the endpoint of {} does not reach that of {}",
                        from.name, to.name
                    )
                })?;
            }
            anyhow::Ok(())
        };
        check_each(cluster.daemons(), ping_all).await
    }

    /// Waits until the endpoint of each node has reached each backend through the service, by its name.
    pub(super) async fn check_service(cluster: &LabCluster, limit: Duration) -> anyhow::Result<()> {
        let connect = async |from: &NodeSlot| {
            let host = cluster.host(from.node)?;
            let connected = until(limit, async || {
                Ok(reach_backends(&host, cluster.daemons()).await)
            })
            .await;
            connected.with_context(|| {
                format!(
                    "the endpoint of {} does not reach the service {SERVICE}",
                    from.name
                )
            })
        };
        check_each(cluster.daemons(), connect).await
    }

    /// Ends the traffic, and returns the result of each node.
    pub(super) fn end(self) -> Vec<PingReport> {
        let reports = self.reports.iter();
        reports
            .map(|report| {
                report
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .clone()
            })
            .collect()
    }
}

/// Runs a check on all nodes at the same time. Returns the error of the first node that fails, with the names of the others.
async fn check_each(
    slots: &[NodeSlot],
    check: impl AsyncFn(&NodeSlot) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let results = join_all(slots.iter().map(|slot| check(slot))).await;
    let mut failed = slots
        .iter()
        .zip(results)
        .filter_map(|(slot, result)| Some((slot.name.as_str(), result.err()?)));
    let Some((name, first)) = failed.next() else {
        return Ok(());
    };
    let others: Vec<&str> = failed.map(|(name, _)| name).collect();
    if others.is_empty() {
        return Err(first);
    }
    Err(first.context(format!(
        "the check fails on {name}, and also fails on {}",
        others.join(", ")
    )))
}

/// Joins the namespace of a node, unless it is joined, and returns its address.
async fn join(slot: &NodeSlot, netns: &str, has_policy: bool) -> anyhow::Result<Ipv4Addr> {
    let client = &slot.client;
    let name = endpoint_name(slot);
    let endpoint = match client.endpoint(MAIN, &name).await {
        Ok(found) => found.endpoint,
        Err(_missing) => {
            client
                .endpoint_create(
                    MAIN,
                    &CreateEndpoint {
                        aliases: vec![SERVICE.parse()?],
                        ..CreateEndpoint::new(Name::new(&name)?)
                    },
                )
                .await?
        }
    };
    ensure!(
        endpoint.node == client.status().await?.node,
        "a lost node still has {name}"
    );
    if has_policy {
        let update = UpdateEndpoint {
            labels: Some([(ALLOW.to_owned(), format!("{SERVICE}:{PORT}"))].into()),
            ..UpdateEndpoint::default()
        };
        client.endpoint_update(MAIN, &name, &update).await?;
    }
    if endpoint.state != EndpointState::Joined {
        let sandbox = JoinQuery {
            netns: Some(netns.to_owned()),
            no_default_route: true,
            ..JoinQuery::default()
        };
        client.endpoint_enter(MAIN, &name, &sandbox).await?;
    }
    match endpoint.address.map(|address| address.0.addr()) {
        Some(IpAddr::V4(address)) => Ok(address),
        Some(IpAddr::V6(_)) | None => bail!("{name} has no IPv4 address"),
    }
}

async fn listen(host: &VirtualHost, address: (Ipv4Addr, u16)) -> anyhow::Result<TcpListener> {
    let listener = host.run(TcpSocket::new_v4).await.and_then(|socket| {
        socket.set_reuseaddr(true)?;
        socket.bind(address.into())?;
        socket.listen(128)
    });
    listener.with_context(|| ToolFailure(format!("cannot listen at {}", address.0)))
}

async fn record_connection(listener: TcpListener, node: String, first: Arc<OnceLock<String>>) {
    if let Ok((_, client)) = listener.accept().await {
        first.get_or_init(|| {
            format!("the endpoint of {node} has accepted a connection from {client} to port {DENIED_PORT}")
        });
    }
}

async fn connect_without_permission(host: VirtualHost, to: Ipv4Addr) {
    while let Ok(socket) = host.run(TcpSocket::new_v4).await {
        // The server reports a success.
        let _ = timeout(PING_INTERVAL, socket.connect((to, DENIED_PORT).into())).await;
        sleep(PING_INTERVAL).await;
    }
}

/// Answers each connection with the index of the node.
async fn serve(listener: TcpListener, node: usize) {
    while let Ok((mut connection, _)) = listener.accept().await {
        // The client reports a missing answer.
        let _ = connection.write_u64(node as u64).await;
    }
}

/// Connects to the service until the endpoint of each node has answered. A fixed number of connections could miss a broken backend.
async fn reach_backends(host: &VirtualHost, backends: &[NodeSlot]) -> anyhow::Result<()> {
    let address = SERVICE_ADDRESS;
    let resolved = resolve(host, &format!("{SERVICE}.{MAIN}")).await?;
    ensure!(
        resolved == Some(address),
        "its name does not have its address {address}"
    );
    let mut answered = BTreeSet::new();
    let mut connections = 0;
    while let Some(missing) = backends
        .iter()
        .find(|backend| !answered.contains(&(backend.node as u64)))
    {
        ensure!(
            connections < CONNECTIONS_PER_BACKEND * backends.len(),
            "none of {connections} connections led to the endpoint of {}",
            missing.name
        );
        let socket = host.run(TcpSocket::new_v4).await?;
        let ask = async {
            socket
                .connect((address, PORT).into())
                .await?
                .read_u64()
                .await
        };
        answered.insert(timeout(CONNECTED_WITHIN, ask).await??);
        connections += 1;
    }
    Ok(())
}

async fn send(mut pinger: Pinger, report: Arc<Mutex<PingReport>>, recorder: Recorder) {
    loop {
        let sent_ms = recorder.now() / 1_000;
        let is_answered = pinger.ping().await.is_ok();
        {
            let mut report = report.lock().unwrap_or_else(PoisonError::into_inner);
            report.sent += 1;
            report.lost_at_ms.extend((!is_answered).then_some(sent_ms));
        }
        sleep(PING_INTERVAL).await;
    }
}

/// Returns the name of the endpoint from which a node sends its traffic.
pub(super) fn endpoint_name(slot: &NodeSlot) -> String {
    format!("chaos-ping-{}", slot.node + 1)
}
