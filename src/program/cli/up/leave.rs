//! `weft up --leave-on-terminate`: the node leaves its cluster when it receives SIGTERM.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use weft_api::{
    client::{Client, ClientError},
    http::{Exit, types::Code},
};
use weft_daemon::{Daemon, DaemonError, ExitReason};

/// Time limit of the leave; then the node stops and remains a member. `docker-compose.yml` allows more before SIGKILL.
const LEAVE_WITHIN: Duration = Duration::from_secs(40);
/// Pause after a refusal: a voter cannot leave until another node has its vote.
const RETRY: Duration = Duration::from_millis(500);

/// Leaves the cluster as `weft leave` does, and returns the reason for the end of the daemon.
pub(super) async fn leave(daemon: &mut Daemon, client: &Client) -> Result<ExitReason, DaemonError> {
    let failure = tokio::select! {
        biased;
        ended = daemon.until_ended() => return ended,
        left = timeout(LEAVE_WITHIN, request(client)) => match left {
            Ok(Ok(())) => return Ok(ExitReason::Left),
            Ok(Err(error)) => error.to_string(),
            Err(_elapsed) => format!("no success within {} s", LEAVE_WITHIN.as_secs()),
        },
    };
    tracing::warn!(error = %failure, "cannot leave the cluster: the node remains a member until `weft node rm`");
    Ok(ExitReason::Signal)
}

async fn request(client: &Client) -> Result<(), ClientError> {
    let is_temporary = |code: Code| code.exit() == Exit::Unavailable;
    loop {
        match client.leave(false).await {
            Err(ClientError::Refused(failure)) if is_temporary(failure.code) => sleep(RETRY).await,
            left => return left.map(drop),
        }
    }
}
