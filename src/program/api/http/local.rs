//! The handlers that an embedded node calls directly, without a socket.

use axum::extract::State;
use tokio_util::sync::CancellationToken;
use weft_controller::Controller;
use weft_transport::streams::Tls;

use super::{
    cluster::{self, StartAllocator},
    extract::Body,
    health,
    routes::{self, Api},
    types::{Failure, Leave},
};

/// The API of a node in this process. Clones are cheap.
#[doc(hidden)]
#[derive(Clone)]
pub struct LocalApi(Api);

impl LocalApi {
    pub fn new(controller: Controller, tls: Tls) -> Self {
        Self(Api::new(controller, tls, None, CancellationToken::new()))
    }

    pub fn controller(&self) -> &Controller {
        &self.0.controller
    }

    /// Returns why `weft status --check` would fail.
    pub async fn obstacles(&self) -> Result<Vec<Failure>, Failure> {
        Ok(health::checked_status(&self.0).await?.obstacles())
    }

    pub async fn metrics(self) -> Result<String, Failure> {
        Ok(routes::measure(State(self.0)).await?.0)
    }

    pub async fn start_allocator(&self, force: bool) -> Result<(), Failure> {
        let request = StartAllocator {
            force,
            ..StartAllocator::default()
        };
        cluster::start_allocator(State(self.controller().clone()), Body(request))
            .await
            .map(drop)
    }

    pub async fn leave(self, force: bool) -> Result<(), Failure> {
        routes::leave(State(self.0), Body(Leave { force }))
            .await
            .map(drop)
    }
}
