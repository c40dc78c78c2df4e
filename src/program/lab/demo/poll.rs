//! Polls the control API of several nodes at the same time until each reports the expected state.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};
use weft_api::client::{Client, ClientError};
use weft_core::model::EndpointId;

use super::StepError;
use crate::local::LocalCluster;

/// Interval of the check that all nodes still run.
const PROCESS_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The table from which the overlay driver reads its peers.
const PEERS: &str = weft_core::tables::OVERLAY_PEERS.as_str();

/// State of a node in one poll.
pub(super) enum NodeObservation {
    /// The expected state.
    Expected,
    /// Another state, described for the error message.
    Other(String),
}

/// Returns [`NodeObservation::Expected`] if the condition is true, else the description.
pub(super) fn expect(condition: bool, describe: impl FnOnce() -> String) -> NodeObservation {
    if condition {
        NodeObservation::Expected
    } else {
        NodeObservation::Other(describe())
    }
}

/// Deadline and interval of polls.
#[derive(Debug, Clone, Copy)]
pub(super) struct Polling {
    started: Instant,
    deadline: Instant,
    interval: Duration,
}

impl Polling {
    /// Polls every millisecond, for measurements.
    pub(super) fn fast(timeout: Duration) -> Self {
        Self::new(timeout, Duration::from_millis(1))
    }

    /// Polls every 20 ms.
    pub(super) fn slow(timeout: Duration) -> Self {
        Self::new(timeout, Duration::from_millis(20))
    }

    fn new(timeout: Duration, interval: Duration) -> Self {
        let started = Instant::now();
        Self {
            started,
            deadline: started + timeout,
            interval,
        }
    }

    /// Waits for the next poll. Fails with the last state once the deadline has passed.
    pub(super) async fn wait(&self, last: impl FnOnce() -> String) -> Result<(), StepError> {
        if Instant::now() >= self.deadline {
            return Err(StepError::Timeout {
                after: self.started.elapsed(),
                last: last(),
            });
        }
        sleep(self.interval).await;
        Ok(())
    }
}

/// Polls these nodes until each reports the expected state. Returns the time at which each did.
pub(super) async fn until<F, A>(
    nodes: &mut LocalCluster,
    indices: &[usize],
    polling: Polling,
    observe: F,
) -> Result<Vec<(String, Instant)>, StepError>
where
    F: Fn(Client) -> A,
    A: Future<Output = Result<NodeObservation, ClientError>>,
{
    let polls = indices.iter().map(|index| {
        let (name, client) = (
            nodes.get(*index).name.clone(),
            nodes.get(*index).client.clone(),
        );
        let observe = &observe;
        async move {
            loop {
                let last = match observe(client.clone()).await {
                    Ok(NodeObservation::Expected) => return Ok((name, Instant::now())),
                    Ok(NodeObservation::Other(state)) => state,
                    Err(error) => error.to_string(),
                };
                polling.wait(|| format!("on {name}, {last}")).await?;
            }
        }
    });
    let polls = try_join_all(polls.collect::<Vec<_>>());
    tokio::select! {
        biased;
        times = polls => times,
        exited = until_exit(nodes) => Err(exited),
    }
}

async fn until_exit(nodes: &mut LocalCluster) -> StepError {
    loop {
        if let Err(exited) = nodes.check() {
            return exited.into();
        }
        sleep(PROCESS_CHECK_INTERVAL).await;
    }
}

/// Whether a node should have the entries of endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpectedEntries {
    /// All of them.
    Present,
    /// None of them.
    Absent,
}

/// Checks the entries of endpoints, in a node's overlay driver and in its table.
pub(super) async fn entries(
    client: Client,
    network: &str,
    endpoints: &[EndpointId],
    expected: ExpectedEntries,
) -> Result<NodeObservation, ClientError> {
    let detail = client.network(network).await?;
    let peers = detail.driver_state["peers"].as_array();
    let in_driver = |endpoint: &&EndpointId| {
        let mut peers = peers.into_iter().flatten();
        peers.any(|peer| peer["endpoint"] == endpoint.to_string())
    };
    let listed = client.entries(network, PEERS).await?;
    let in_table = |endpoint: &&EndpointId| {
        let key = endpoint.0.to_be_bytes();
        listed.iter().any(|entry| *entry.key.0 == key)
    };
    let driver = endpoints.iter().filter(in_driver).count();
    let table = endpoints.iter().filter(in_table).count();
    let count = match expected {
        ExpectedEntries::Present => endpoints.len(),
        ExpectedEntries::Absent => 0,
    };
    Ok(expect(driver == count && table == count, || {
        let all = endpoints.len();
        format!("{driver} of {all} entries in the driver, {table} in the table")
    }))
}
