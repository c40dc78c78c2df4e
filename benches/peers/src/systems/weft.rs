//! Nodes of Weft: the event loop with its UDP socket, and TLS streams for repair. Disk and Raft are not involved in a
//! write.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use tokio::task::JoinSet;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_core::{
    membership::MembershipConfig,
    model::{Boot, ClusterId, Generation, Key, NetworkId, NodeId, TableName, Value},
    netdb::{self, PutMode, SyncState},
    node,
    watch::WatchFilter,
    wire::keyring::{ClusterKey, KeyId, Keyring},
};
use weft_transport::{
    self as runtime, Handle, Sockets, Watcher, WatcherEvent, clock,
    streams::{self, CallRejection, Caller, Dialer, Handler, Limits, Service, Tls},
    trust::{Ca, CertifiedName, NodeKey, VALID_FOR},
};

use super::{Cluster, Settings};
use crate::{arrivals::Arrivals, payload};

const CLUSTER: ClusterId = ClusterId(1);
const NETWORK: NetworkId = NetworkId(1);
const TABLE: &str = "bench";

/// The nodes.
#[derive(Debug)]
pub struct WeftCluster {
    nodes: Vec<Member>,
    stop: CancellationToken,
    loops: TaskTracker,
    /// The stream servers and the watches.
    served: JoinSet<()>,
}

#[derive(Debug)]
struct Member {
    handle: Handle,
    tls: Tls,
}

impl Cluster for WeftCluster {
    async fn start(
        _settings: Settings,
        nodes: usize,
        arrivals: &Arc<Arrivals>,
    ) -> anyhow::Result<Self> {
        let ca = Ca::create(CLUSTER)?;
        let keyring = Keyring::new(KeyId(1), ClusterKey::random(&mut clock::entropy()));
        let mut cluster = Self {
            nodes: Vec::new(),
            stop: CancellationToken::new(),
            loops: TaskTracker::new(),
            served: JoinSet::new(),
        };
        for number in 0..nodes {
            cluster.add(&ca, &keyring, number).await?;
        }
        let seed = cluster.nodes[0].handle.member_states().await?;
        for member in &cluster.nodes {
            member.handle.apply_members(seed.clone()).await?;
            member.handle.attach(NETWORK).await?;
        }
        for (number, member) in cluster.nodes.iter().enumerate() {
            let filter = WatchFilter {
                network: Some(NETWORK),
                table: Some(TableName::new(TABLE)?),
                ..WatchFilter::default()
            };
            let watcher = member.handle.watch(filter, None);
            let arrivals = Arc::clone(arrivals);
            cluster
                .served
                .spawn(record_arrivals(watcher, number, arrivals));
        }
        Ok(cluster)
    }

    async fn has_converged(&self) -> anyhow::Result<bool> {
        for member in &self.nodes {
            let status = member.handle.status().await?;
            let attached = member.handle.attached(NETWORK).await?.len();
            let mut networks = status.networks.iter();
            if status.alive != self.nodes.len()
                || attached != self.nodes.len()
                || !networks.all(|(_, state)| *state == SyncState::Synced)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn write(&self, node: usize, payload: String) -> anyhow::Result<()> {
        let entry = (
            TableName::new(TABLE)?,
            // A node can only write its own entries, so every node has its own key; it has 16 bytes like an endpoint id.
            Key::new(format!("update-of-{node:06}").into_bytes())?,
            Value::new(payload.into_bytes())?,
        );
        let handle = &self.nodes[node].handle;
        handle.put(NETWORK, entry, PutMode::Upsert).await?;
        Ok(())
    }

    /// Returns the sent bytes, from the nodes' counters of encrypted datagrams and TLS streams.
    async fn sent(&self) -> anyhow::Result<u64> {
        let mut sent = 0;
        for member in &self.nodes {
            let status = member.handle.status().await?;
            sent += status.stats.datagram_bytes_sent + member.tls.stats().bytes_sent;
        }
        Ok(sent)
    }

    async fn stop(self) -> anyhow::Result<()> {
        self.stop.cancel();
        self.loops.close();
        self.loops.wait().await;
        Ok(())
    }
}

impl WeftCluster {
    async fn add(&mut self, ca: &Ca, keyring: &Keyring, number: usize) -> anyhow::Result<()> {
        let node = NodeId(number as u64 + 1);
        let key = NodeKey::generate()?;
        let name = CertifiedName {
            node,
            cluster: CLUSTER,
        };
        let cert = ca.sign(&key.csr(node)?, name, (clock::wall(), VALID_FOR))?;
        let tls = Tls::new(&key.certified(ca.cert_der.clone(), cert)?)?;
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let sockets = Sockets::bind(listen)?;
        let config = node::NodeConfig {
            cluster: CLUSTER,
            node,
            addr: sockets.addr,
            boot: Boot(1),
            generation: Generation(1),
            keyring: keyring.clone(),
            membership: MembershipConfig::lan(),
            signer: tls.signer().clone(),
            newest: weft_core::wire::versions::NEWEST,
            netdb: netdb::NetDbConfig::default(),
            seed: clock::seed(),
        };
        let dialer = Dialer::new(tls.clone(), &Limits::default());
        let stop = self.stop.clone();
        let (handle, _ended) =
            runtime::start(config, sockets.udp, dialer, &self.loops, stop.clone());
        let unix_server = Arc::new(SyncHandler(handle.clone()));
        self.served
            .spawn(streams::serve(sockets.tcp, tls.clone(), unix_server, stop));
        self.nodes.push(Member { handle, tls });
        Ok(())
    }
}

/// Handles the sync requests of other nodes, the only requests in this program.
#[derive(Debug)]
struct SyncHandler(Handle);

impl Handler for SyncHandler {
    fn call(
        &self,
        caller: Caller,
        service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        async move {
            if service != Service::Sync {
                return Err(CallRejection(format!("{service} is not offered here")));
            }
            let Some(from) = caller.node else {
                return Err(CallRejection(format!("{service} is for members")));
            };
            let answer = async { anyhow::Ok(self.0.answer(from, request).await??) };
            let answer = answer
                .await
                .map_err(|error| CallRejection(error.to_string()))?;
            Ok(answer.into())
        }
        .boxed()
    }
}

async fn record_arrivals(mut watcher: Watcher, node: usize, arrivals: Arc<Arrivals>) {
    while let Ok(event) = watcher.next().await {
        if let WatcherEvent::Change(revised) = event
            && let Some(value) = revised.change.value
            && let Some(round) = payload::round(value.as_bytes())
        {
            arrivals.arrived(node, round);
        }
    }
}
