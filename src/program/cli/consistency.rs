//! `--confirmed`: linearizable reads through the leader instead of reads of this node's state.

use std::time::Duration;

use weft_api::{
    client::Client,
    http::types::{Code, Failure},
};

use super::{
    error::CliError,
    output::{Output, print_error},
};

/// Maximum time for this node to apply all committed changes.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until this node has applied all committed changes. Without `--confirmed`, only warns if there is no leader.
pub(super) async fn ensure(
    client: &Client,
    output: Output,
    confirmed: bool,
) -> Result<(), CliError> {
    if !confirmed {
        if !output.is_json() && client.status_after_start().await?.lacks_leader() {
            print_error("no leader: the list may be outdated");
        }
        return Ok(());
    }
    let fresh = client.confirm(APPLY_TIMEOUT).await?;
    if fresh.is_confirmed() {
        return Ok(());
    }
    let failure = match fresh.agreed {
        None => Failure::new(
            Code::NoLeader,
            "no leader: cannot confirm that the list is current; omit --confirmed to read this node's state",
        ),
        Some(agreed) => {
            let here = fresh.here;
            let message = format!(
                "this node has applied {here} of {agreed} changes after {APPLY_TIMEOUT:?}; see `weft status`"
            );
            Failure::new(Code::TimedOut, message)
        }
    };
    Err(failure.into())
}
