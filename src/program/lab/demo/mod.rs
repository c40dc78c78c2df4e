//! `weft demo`: runs a cluster on this machine and times each step.
//!
//! **Invariant:** the demo ends only processes that it started. Unless `--keep` is given, it ends all of them and removes
//! its files, also after an error or a signal.

mod containers;
mod poll;
mod report;
mod scenario;
pub(crate) mod traffic;
pub mod web;

use std::{path::PathBuf, time::Duration};

use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};
use weft_output as output;
use weft_output::Output;

use self::{report::DemoReport, scenario::Scenario};
use crate::{
    LabError,
    local::{Isolation, LocalCluster, LocalError},
};

/// Time limit of all steps together.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(60);

/// Error of a step.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    /// The expected state was not reached.
    #[error("not reached within {:.1} s; last state: {last}", after.as_secs_f64())]
    Timeout {
        /// Waiting time.
        after: Duration,
        /// The last state.
        last: String,
    },
    /// The process of a node failed.
    #[error(transparent)]
    Node(#[from] LocalError),
    /// A request to a node failed.
    #[error("{request}: {source}")]
    Request {
        /// The command that sends the same request.
        request: String,
        /// The cause.
        source: weft_api::client::ClientError,
    },
    /// An operation of the operating system failed.
    #[error("{operation}: {source}")]
    System {
        /// The operation.
        operation: String,
        /// The cause.
        source: std::io::Error,
    },
}

/// Runs the demo with `program` as the nodes. `isolated` is the result of [`crate::local::isolate`].
///
/// With `web`, a successful demo returns its running nodes, and the caller must stop them.
pub async fn run(
    output: Output,
    count: u8,
    keep: bool,
    web: bool,
    program: PathBuf,
    isolated: Isolation,
) -> Result<Option<LocalCluster>, LabError> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut report = DemoReport::new(output);
    report.title(count)?;
    let mut nodes = LocalCluster::new(program.clone(), usize::from(count), "local", keep)?;
    let connected = match isolated {
        Ok(()) => nodes.connect().await,
        Err(reason) => Err(reason.into()),
    };
    match connected {
        Ok(()) if keep => {}
        Ok(()) => nodes.start_watchdog(&program)?,
        Err(reason) => output::print_error(&format!(
            "steps with container traffic are skipped: {reason:#}\n"
        )),
    }
    let result = tokio::select! {
        result = timeout(SCENARIO_TIMEOUT, Scenario::new(&mut nodes, &mut report).run()) => Some(result),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
    };
    match result {
        Some(Ok(Ok(()))) if keep => {
            report.done()?;
            nodes.keep();
            output::print_error(&nodes.usage());
            Ok(None)
        }
        Some(Ok(Ok(()))) => {
            report.done()?;
            if web {
                return Ok(Some(nodes));
            }
            nodes.stop().await;
            Ok(None)
        }
        Some(Ok(Err(error))) => {
            fail(&mut report, &mut nodes, &error.to_string()).await?;
            Err(LabError::Reported)
        }
        Some(Err(_elapsed)) => {
            let limit = SCENARIO_TIMEOUT.as_secs();
            let reason = format!("the demo exceeded its time limit of {limit} s");
            fail(&mut report, &mut nodes, &reason).await?;
            Err(LabError::Reported)
        }
        None => {
            report.clear();
            nodes.stop().await;
            Err(anyhow::anyhow!("interrupted; all nodes of the demo are stopped").into())
        }
    }
}

async fn fail(
    report: &mut DemoReport,
    nodes: &mut LocalCluster,
    reason: &str,
) -> Result<(), LabError> {
    if nodes.keeps_running() {
        report.failed(reason, &nodes.log_tails())?;
        nodes.keep();
        output::print_error(&nodes.usage());
    } else {
        nodes.stop().await;
        report.failed(reason, &nodes.log_tails())?;
    }
    Ok(())
}
