//! Keeps the current join token in the token file of the first node. `weft node rm` and rotations replace the token.

use std::{path::PathBuf, time::Duration};

use tokio::time::sleep;
use weft_controller::Controller;
use weft_transport::RetryLog;

use super::founding;
use crate::config::read_text;

/// Interval between comparisons. The token is a secret of the voters, so no table announces a change.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Writes the file whenever it is missing or has another token.
pub(super) async fn keep_current(controller: Controller, path: PathBuf) {
    let log = RetryLog::default();
    loop {
        // Without a leader the token is not known, and no node can join.
        if let Ok(token) = controller.trust.joins.token(false).await
            && !read_text(&path).is_ok_and(|text| text.trim() == token.to_string())
            && let Err(error) = founding::write_token(&path, &token)
            && log.is_new(&error)
        {
            tracing::warn!(%error, "cannot write the token file; new nodes need `weft token`");
        }
        sleep(CHECK_INTERVAL).await;
    }
}
