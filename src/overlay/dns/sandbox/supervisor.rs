//! Starts the DNS process, sends it the names and the endpoints, and replaces it if it ends or hangs.

use std::{convert::Infallible, io, os::fd::OwnedFd, pin::pin, process::Stdio, time::Duration};

use futures_util::{FutureExt, StreamExt};
use tokio::{
    net::UnixStream,
    process::{Child, Command},
    sync::watch,
    time::{Instant, timeout},
};
use weft_core::model::EndpointId;
use weft_transport::{Backoff, Handle, RetryLog, Stopped, clock::next_tick};

use super::{SandboxDns, watchdog::Watchdog};
use crate::{
    InstalledRoutes,
    follower::NameFollower,
    limits, lock,
    process::{
        self,
        protocol::{
            self, PING_INTERVAL, ProcessConfig, ProcessReport, ProcessRequest, ServerState,
        },
    },
};

/// First and longest pause before another process is started. The pause is reset after a process that has run for the longest one.
const RETRY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(10));
/// Number of consecutive failures that are not in the status.
const SILENT_FAILURES: u32 = 3;
/// Maximum number of changes of names in one write.
const BATCH_MAX: usize = 256;

#[derive(Debug, thiserror::Error)]
enum ProcessError {
    #[error("it has ended")]
    Ended,
    #[error("it does not respond")]
    Hangs,
    #[error("it {0}")]
    Panicked(String),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl SandboxDns {
    /// Keeps a DNS process running from the first endpoint on, until the node stops. The process continues after that.
    pub(crate) async fn supervise(
        &self,
        handle: &Handle,
        routes: watch::Receiver<InstalledRoutes>,
    ) -> Result<Infallible, Stopped> {
        let Some(config) = self.0.settings.get().map(|settings| &settings.process) else {
            return std::future::pending().await;
        };
        self.remove_stale_files();
        if lock(&self.0.endpoints).changed.is_empty() {
            process::stop(&config.control_socket).await;
            self.0.changed.notified().await;
        }
        let (mut backoff, log, mut failures) = (Backoff::new(RETRY), RetryLog::default(), 0);
        loop {
            let since = Instant::now();
            let follower = NameFollower::new(handle, routes.clone());
            let Err(error) = self.run_process(config, follower).await;
            if let ProcessError::Stopped(stopped) = error {
                return Err(stopped);
            }
            if since.elapsed() > RETRY.1 {
                backoff.reset();
                failures = 0;
            }
            failures += 1;
            if failures == 1 || log.is_new(&error) {
                tracing::warn!(%error, "the DNS process has failed, starting another one");
            }
            let state = match failures > SILENT_FAILURES {
                true => ServerState::Failed(format!("the process weft-dns fails: {error}")),
                false => ServerState::Starting,
            };
            for endpoint in lock(&self.0.endpoints).all.values() {
                endpoint.state.send_replace(state.clone());
            }
            backoff.wait().await;
        }
    }

    async fn run_process(
        &self,
        config: &ProcessConfig,
        follower: NameFollower,
    ) -> Result<Infallible, ProcessError> {
        let (stream, mut child) = spawn()?;
        let Err(error) = self
            .serve_process(stream, Watchdog::new(child.id()), config, follower)
            .await;
        if !matches!(error, ProcessError::Stopped(_)) {
            // It may have ended.
            let _ = child.start_kill();
        }
        Err(error)
    }

    async fn serve_process(
        &self,
        stream: UnixStream,
        mut watchdog: Watchdog,
        config: &ProcessConfig,
        mut follower: NameFollower,
    ) -> Result<Infallible, ProcessError> {
        let (mut reports, mut process) = protocol::split(stream);
        let mut requests = vec![ProcessRequest::Configure(config.clone())];
        requests.extend(follower.snapshot().await?.map(ProcessRequest::Names));
        requests.extend(self.take_changes(true));
        requests.push(ProcessRequest::Start);
        let mut ping = pin!(next_tick(PING_INTERVAL));
        loop {
            {
                let mut sent = pin!(process.send(std::mem::take(&mut requests)));
                while timeout(PING_INTERVAL, &mut sent)
                    .await
                    .ok()
                    .transpose()?
                    .is_none()
                {
                    if watchdog.hangs() {
                        return Err(ProcessError::Hangs);
                    }
                }
            }
            tokio::select! {
                report = reports.next() => match report.ok_or(ProcessError::Ended)? {
                    ProcessReport::State(endpoint, state) => self.set_state(endpoint, state),
                    ProcessReport::Pong(counts) => {
                        watchdog.handle_answer();
                        limits::add_counts(counts);
                    }
                    ProcessReport::Panicked(text) => {
                        return Err(ProcessError::Panicked(text.replace('\n', " ")));
                    }
                },
                change = follower.next() => requests.push(ProcessRequest::Names(change?)),
                () = self.0.changed.notified() => requests = self.take_changes(false),
                () = &mut ping => {
                    ping.set(next_tick(PING_INTERVAL));
                    if watchdog.hangs() {
                        return Err(ProcessError::Hangs);
                    }
                    requests.push(ProcessRequest::Ping);
                }
            }
            let ready = std::iter::from_fn(|| follower.next().now_or_never());
            for change in ready.take(BATCH_MAX) {
                requests.push(ProcessRequest::Names(change?));
            }
        }
    }

    /// Returns the requests for the changed endpoints, or for all.
    fn take_changes(&self, is_all: bool) -> Vec<ProcessRequest> {
        let mut endpoints = lock(&self.0.endpoints);
        let mut changed = std::mem::take(&mut endpoints.changed);
        let mut described = std::mem::take(&mut endpoints.described);
        if is_all {
            changed.extend(endpoints.all.keys());
            described.extend(endpoints.all.keys());
        }
        let requests = changed.into_iter().map(|id| match endpoints.all.get(&id) {
            Some(endpoint) => ProcessRequest::Enter(endpoint.place.clone()),
            None => ProcessRequest::Leave(id),
        });
        let descriptions = described.into_iter().filter_map(|id| {
            Some(ProcessRequest::Describe(
                id,
                endpoints.all.get(&id)?.description.clone()?,
            ))
        });
        requests.chain(descriptions).collect()
    }

    fn set_state(&self, endpoint: EndpointId, state: ServerState) {
        if let ServerState::Failed(reason) = &state {
            tracing::warn!(%endpoint, reason, "cannot answer DNS queries inside a container, retrying");
        }
        let endpoints = &mut *lock(&self.0.endpoints);
        let Some(endpoint) = endpoints.all.get(&endpoint) else {
            return;
        };
        let is_idle = state == ServerState::Idle;
        if matches!(endpoint.state.send_replace(state), ServerState::Serving(_)) && is_idle {
            endpoints.with_lost_path.insert(endpoint.place.network);
            self.0.path_lost.notify_one();
        }
    }
}

fn spawn() -> io::Result<(UnixStream, Child)> {
    let (ours, theirs) = UnixStream::pair()?;
    // This path also works after an upgrade has replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("weft")
        .arg(process::ARGUMENT)
        .env_clear()
        .current_dir("/");
    command.stdin(OwnedFd::from(theirs.into_std()?));
    let child = command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    Ok((ours, child))
}
