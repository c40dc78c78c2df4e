//! Requests that measure the cluster.

use std::time::Duration;

use hyper::Method;
use weft_controller::BENCH_MAX;

use super::{
    Client, ClientError, NO_BODY,
    uri::{network_uri, with_wait},
};
use crate::http::{
    bench::{BenchPlan, BenchRun, DetailedBenchRun},
    types::AppliedOn,
};

impl Client {
    /// Runs a benchmark. If the future is dropped, the daemon ends the run and removes its network.
    pub async fn bench(&self, plan: &BenchPlan) -> Result<BenchRun, ClientError> {
        Ok(self.bench_detailed(plan).await?.run)
    }

    /// As [`Self::bench`], with details.
    pub async fn bench_detailed(&self, plan: &BenchPlan) -> Result<DetailedBenchRun, ClientError> {
        self.with_longer_deadline(BENCH_MAX + Duration::from_mins(1))
            .send(Method::POST, "/v1/bench", Some(plan))
            .await
    }

    /// As [`Self::applied`], with the number of members that have applied the changes.
    pub async fn applied_on(
        &self,
        network: &str,
        wait: Duration,
    ) -> Result<AppliedOn, ClientError> {
        self.applied_on_at_least(network, wait, 0).await
    }

    /// As [`Self::applied_on`], but fails unless at least `min_nodes` other nodes confirm the changes in time.
    pub async fn applied_on_at_least(
        &self,
        network: &str,
        wait: Duration,
        min_nodes: usize,
    ) -> Result<AppliedOn, ClientError> {
        let mut uri = with_wait(network_uri(network, "/applied"), wait);
        // Releases before 0.5.0 refuse the parameter.
        if min_nodes > 0 {
            uri += &format!("&min_nodes={min_nodes}");
        }
        self.with_longer_deadline(wait)
            .send(Method::POST, &uri, NO_BODY)
            .await
    }
}
