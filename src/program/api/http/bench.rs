//! `POST /v1/bench`: runs a benchmark. It ends when the client closes the connection.

use axum::{Json, extract::State};
use weft_cluster::{Code, Failure};
use weft_controller::{BenchError, Controller};

use super::{extract::Body, route_table::Routes};

pub use weft_controller::{
    BENCH_NETWORK, BenchDetails, BenchEvent, BenchKind, BenchNode, BenchPlan, BenchRun,
    BenchSeries, DetailedBenchRun, SkippedNode,
};

pub(super) fn routes() -> Routes {
    Routes::default().post("/bench", run, "Run benchmark")
}

async fn run(
    State(controller): State<Controller>,
    Body(plan): Body<BenchPlan>,
) -> Result<Json<DetailedBenchRun>, Failure> {
    let run = Box::pin(controller.bench.run_detailed(plan)).await;
    run.map(Json).map_err(|error| match error {
        BenchError::Invalid(message) => Failure::new(Code::Invalid, message),
        BenchError::Busy(message) => Failure::new(Code::Busy, message),
        BenchError::Unavailable(message) => Failure::new(Code::NotReady, message),
        BenchError::Controller(error) => error.into(),
    })
}
