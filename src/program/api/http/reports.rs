//! The problems and metrics of the API, for a node of the library that has the container network.

use axum::extract::State;
use tokio_util::sync::CancellationToken;
use weft_agent::{AgentError, NodeExtension, tables::Reply};
use weft_cluster::Failure;
use weft_controller::Controller;

use super::{
    health,
    routes::{self, Api},
};

/// Calls the handlers directly, without a socket.
#[doc(hidden)]
pub struct NodeReports(Api);

impl NodeReports {
    pub fn new(controller: Controller) -> Self {
        let tls = controller.cluster.parts.tls.clone();
        Self(Api::new(controller, tls, None, CancellationToken::new()))
    }
}

impl NodeExtension for NodeReports {
    fn problems(&self) -> Reply<'_, Vec<String>> {
        Box::pin(async {
            let status = health::checked_status(&self.0)
                .await
                .map_err(extension_error)?;
            Ok(status
                .obstacles()
                .into_iter()
                .map(|failure| failure.message)
                .collect())
        })
    }

    fn metrics(&self) -> Reply<'_, String> {
        Box::pin(async {
            let measured = routes::measure(State(self.0.clone())).await;
            Ok(measured.map_err(extension_error)?.0)
        })
    }
}

fn extension_error(failure: Failure) -> AgentError {
    AgentError::Extension(failure.into())
}
