//! Traffic in an overlay network. The namespace of each node is an endpoint, and sends pings to that of the next node.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, PoisonError},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use tokio::{task::JoinSet, time::sleep};
use tracing_mutex::stdsync::Mutex;
use weft_api::http::types::{CreateEndpoint, EndpointState, JoinQuery};
use weft_core::model::Name;

use super::{
    cluster::{ChaosCluster, NodeSlot},
    history::Recorder,
    networks::MAIN,
    recovery::until,
    report::PingReport,
};
use crate::demo::traffic::Pinger;

/// Pause between two pings of a node.
const PING_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct PingTraffic {
    reports: Vec<Arc<Mutex<PingReport>>>,
    pingers: JoinSet<()>,
}

impl PingTraffic {
    pub(super) fn new(nodes: usize) -> Self {
        Self {
            reports: (0..nodes).map(|_| Arc::default()).collect(),
            pingers: JoinSet::new(),
        }
    }

    /// Checks that each node reaches the next one, and sends pings from then on. A restarted container or a replaced node needs a
    /// new endpoint and a new socket for that.
    pub(super) async fn renew(
        &mut self,
        cluster: &ChaosCluster,
        recorder: &Recorder,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let slots = &cluster.slots;
        let joins = slots.iter().map(async |slot| {
            let netns = match cluster.project() {
                Some(_) => "/proc/1/ns/net".to_owned(),
                None => cluster.host(slot.node)?.path().display().to_string(),
            };
            let joined = until(limit, async || Ok(join(slot, &netns).await)).await;
            joined.with_context(|| format!("{} cannot join an endpoint", slot.name))
        });
        let addresses = try_join_all(joins).await?;
        let pingers = slots.iter().map(async |slot| {
            let next = (slot.node + 1) % slots.len();
            let mut pinger = Pinger::open(&cluster.host(slot.node)?, addresses[next]).await?;
            let answered = until(limit, async || {
                Ok(pinger.ping().await.map_err(anyhow::Error::from))
            })
            .await;
            answered.with_context(|| {
                format!(
                    "the endpoint of {} does not reach that of {}",
                    slot.name, slots[next].name
                )
            })?;
            anyhow::Ok(pinger)
        });
        let pingers = try_join_all(pingers).await?;
        self.pingers = JoinSet::new();
        for (pinger, report) in pingers.into_iter().zip(&self.reports) {
            self.pingers
                .spawn(send(pinger, report.clone(), recorder.clone()));
        }
        Ok(())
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

/// Joins the namespace of a node, unless it is joined, and returns its address.
async fn join(slot: &NodeSlot, netns: &str) -> anyhow::Result<Ipv4Addr> {
    let (client, name) = (&slot.client, format!("chaos-ping-{}", slot.node + 1));
    let endpoint = match client.endpoint(MAIN, &name).await {
        Ok(found) => found.endpoint,
        Err(_missing) => {
            client
                .endpoint_create(MAIN, &CreateEndpoint::new(Name::new(&name)?))
                .await?
        }
    };
    ensure!(
        endpoint.node == client.status().await?.node,
        "a lost node still has {name}"
    );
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
