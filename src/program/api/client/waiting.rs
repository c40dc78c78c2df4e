//! Calls that take long. The status of the daemon shows what they wait for, and whether the daemon still works.

use std::{pin::pin, time::Duration};

use hyper::Method;
use tokio::time::{Instant, sleep, timeout};

use super::{Client, ClientError, NO_BODY, request};
use crate::http::types::Status;

/// Time until the first status request, and between two of them.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// Time limit of a status request. A daemon that is starting answers after a second.
const ANSWERED_WITHIN: Duration = Duration::from_millis(1_500);
/// By how much the default timeout is extended while the daemon answers. A call can include several calls of a plugin.
const EXTENSION: Duration = Duration::from_mins(1);

impl Client {
    /// Sets a function that receives a line about each call that takes more than two seconds, and another when the reason changes.
    pub fn with_wait_notice(mut self, notice: Option<fn(&str)>) -> Self {
        self.wait_notice = notice;
        self
    }

    /// Waits for a call until its timeout. `usual` is what this kind of call waits for in a healthy cluster.
    pub(super) async fn with_timeout<T>(
        &self,
        usual: &str,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let mut call = pin!(call);
        let after = match self.is_deadline_fixed {
            true => tokio::select! {
                biased;
                ended = &mut call => return ended,
                () = sleep(self.deadline) => self.deadline,
            },
            false => tokio::select! {
                biased;
                ended = &mut call => return ended,
                after = Box::pin(self.watch_daemon(usual)) => after,
            },
        };
        let socket = self.socket.clone();
        Err(ClientError::TimedOut { socket, after })
    }

    /// Ends when a call has timed out, and returns its timeout.
    async fn watch_daemon(&self, usual: &str) -> Duration {
        let (began, mut shown) = (Instant::now(), String::new());
        loop {
            let left = self.deadline.saturating_sub(began.elapsed());
            sleep(if self.wait_notice.is_some() {
                ASK_EVERY
            } else {
                left.max(ASK_EVERY)
            })
            .await;
            let status = timeout(ANSWERED_WITHIN, self.plain_status()).await.ok();
            let limit = match status {
                Some(Ok(_)) => self.deadline + EXTENSION,
                Some(Err(_)) | None => self.deadline,
            };
            if began.elapsed() >= limit {
                return limit;
            }
            let reason = match status {
                Some(Ok(status)) => reason(&status, usual),
                Some(Err(error)) => format!("the daemon: {error}"),
                None => format!(
                    "the daemon at {}, which does not answer",
                    self.socket.display()
                ),
            };
            if let Some(notice) = self.wait_notice.filter(|_| reason != shown) {
                notice(&format!("waiting for {reason}"));
                shown = reason;
            }
        }
    }

    async fn plain_status(&self) -> Result<Status, ClientError> {
        let body = self
            .round_trip(request(Method::GET, "/v1/status", NO_BODY)?)
            .await?;
        serde_json::from_slice(&body).map_err(|error| self.unexpected_response(&error))
    }
}

fn reason(status: &Status, usual: &str) -> String {
    match status.problems.first() {
        _ if status.lacks_leader() => format!("{usual}; the cluster has no leader"),
        Some(problem) => format!("{usual}; {problem}"),
        None => usual.to_owned(),
    }
}

/// Returns what a request usually waits for.
pub(super) fn usual_wait(method: &Method, uri: &str) -> &'static str {
    let has = |parts: &[&str]| parts.iter().any(|part| uri.contains(part));
    if method == Method::PATCH
        || has(&[
            "wait_ms=",
            "/encrypt",
            "check=true",
            "/v1/keys",
            "/v1/leave",
            "/v1/members",
            "/v1/bench",
            "/v1/diagnosis",
            "/v1/trace",
            "/v1/cluster/allocator",
            "/v1/cluster/status",
            "/v1/cluster/verification",
        ])
    {
        "the other nodes"
    } else if has(&["/v1/drivers", "/v1/plugins"]) {
        "a plugin"
    } else if has(&["/v1/networks"]) && method != Method::GET && !has(&["/tables"]) {
        "the leader or the driver"
    } else if method == Method::POST || has(&["/v1/cluster", "/v1/token"]) {
        "the leader"
    } else {
        "the daemon"
    }
}
