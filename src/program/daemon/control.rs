//! The control socket, from the beginning of the start. Until the daemon is up, status requests return what it waits for, and all
//! other requests wait.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use axum::{
    Router,
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::{sync::watch, task::JoinSet, time::timeout};
use tokio_util::sync::CancellationToken;
use weft_api::http::{
    self, UnixServer, UnixServerError,
    types::{Code, Failure},
};
use weft_core::front_end::FrontEnd;
use weft_lifecycle::StartProgress;

/// How long a status request waits for the end of the start. Most starts take less.
const UP_WITHIN: Duration = Duration::from_secs(1);
/// The routes that are answered during the start.
const STATUS_ROUTES: [&str; 2] = ["/v1/status", "/v1/healthz"];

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
        front: &FrontEnd,
        progress: &StartProgress,
    ) -> Result<Self, UnixServerError> {
        let socket = UnixServer::open_for(http::SocketPolicy::control_for(front), path).await?;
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
