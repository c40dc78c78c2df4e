//! The control socket, from the beginning of the start. Until the daemon is up, status requests return what it waits for, and all
//! other requests wait.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use axum::{
    Router,
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use weft_api::http::{
    self, UnixServer, UnixServerError,
    types::{Code, Failure},
};
use weft_transport::RetryLog;

/// How long a status request waits for the end of the start. Most starts take less.
const UP_WITHIN: Duration = Duration::from_secs(1);
/// How long a start may wait for other hosts or an operator before the host goes on without it. Most joins take less.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Interval at which the failures of a step are read.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// The routes that are answered during the start.
const STATUS_ROUTES: [&str; 2] = ["/v1/status", "/v1/healthz"];

/// The current step of the start, with its failed attempts. All clones share it.
#[derive(Clone, Default)]
#[doc(hidden)]
pub struct StartProgress(watch::Sender<StartStep>);

#[derive(Clone, Default)]
struct StartStep {
    name: String,
    failures: Arc<RetryLog>,
    depends_on_others: bool,
    has_left: bool,
}

impl StartProgress {
    /// Begins a step, and returns the log for its failures.
    pub(super) fn begin(&self, step: impl Into<String>) -> Arc<RetryLog> {
        self.replace(step.into(), false)
    }

    /// The same for a step that only another host or an operator can end.
    pub(super) fn begin_wait(&self, step: impl Into<String>) -> Arc<RetryLog> {
        self.replace(step.into(), true)
    }

    /// Records that the start ends, because the node has left its cluster.
    pub(super) fn set_left(&self) {
        self.0.send_modify(|step| step.has_left = true);
    }

    /// Returns the step, with its last failure.
    pub fn step(&self) -> String {
        let step = self.0.borrow();
        let failure = step.failures.last().map(|failure| format!(": {failure}"));
        format!("{}{}", step.name, failure.unwrap_or_default())
    }

    /// Waits until the start has only waited for so long that it must not hold up the host any further.
    pub async fn until_long_wait(&self) {
        let mut last_work = Instant::now();
        while last_work.elapsed() < WAIT_MAX {
            sleep(CHECK_EVERY).await;
            if !self.is_waiting() {
                last_work = Instant::now();
            }
        }
    }

    /// Waits until the current step does not wait.
    pub(super) async fn until_work(&self) {
        while self.is_waiting() {
            sleep(CHECK_EVERY).await;
        }
    }

    /// Returns whether the step may last without a limit.
    fn is_waiting(&self) -> bool {
        let step = self.0.borrow();
        step.depends_on_others || step.failures.last().is_some()
    }

    /// Returns whether the start has failed because the node has left its cluster.
    pub fn has_left(&self) -> bool {
        self.0.borrow().has_left
    }

    fn replace(&self, name: String, depends_on_others: bool) -> Arc<RetryLog> {
        let failures = Arc::<RetryLog>::default();
        self.0.send_replace(StartStep {
            name,
            failures: failures.clone(),
            depends_on_others,
            has_left: false,
        });
        failures
    }
}

/// The server of the control socket. Dropping it removes the socket.
pub(super) struct ControlServer {
    path: PathBuf,
    routes: watch::Sender<Option<Router>>,
    stop: CancellationToken,
    task: JoinSet<()>,
}

impl ControlServer {
    pub(super) async fn open(
        path: &Path,
        progress: &StartProgress,
    ) -> Result<Self, UnixServerError> {
        let socket = UnixServer::open(path).await?;
        weft_ports::ProcessPlace::next_to(path)
            .announce_daemon()
            .await;
        let (routes, received) = watch::channel(None);
        let (stop, mut task) = (CancellationToken::new(), JoinSet::new());
        let all = Router::new()
            .fallback(answer)
            .with_state((received, progress.clone()));
        task.spawn(http::serve_without_fallbacks(socket, all, stop.clone()));
        Ok(Self {
            path: path.to_owned(),
            routes,
            stop,
            task,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Serves the control API until `stop`.
    pub(super) async fn serve(mut self, routes: Router, stop: CancellationToken) {
        // `with_state` prepares the routes once, instead of for each request.
        self.routes
            .send_replace(Some(http::with_fallbacks(routes).with_state(())));
        stop.run_until_cancelled(self.task.join_next()).await;
        self.stop.cancel();
        self.task.join_next().await;
    }
}

async fn answer(
    State((mut routes, progress)): State<(watch::Receiver<Option<Router>>, StartProgress)>,
    request: Request,
) -> Response {
    let limit = match STATUS_ROUTES.contains(&request.uri().path()) {
        true => UP_WITHIN,
        false => Duration::MAX,
    };
    let up = async { routes.wait_for(Option::is_some).await.ok()?.clone() };
    let Ok(Some(routes)) = timeout(limit, up).await else {
        return Failure::new(
            Code::NotReady,
            format!("the node is starting: {}", progress.step()),
        )
        .into_response();
    };
    let Ok(response) = TowerToHyperService::new(routes).call(request).await;
    response
}
