//! The daemon inside another program, for the control socket of the library. It has no data plane, no plugins and no Docker.

use std::path::PathBuf;

use weft_api::http::NodeReports;
use weft_lifecycle::{
    DaemonError,
    embedded::{EmbeddedStart, StartExtended, Started},
};

use crate::{
    Daemon, StartOptions,
    config::{Config, DataplaneMode, DockerMode, HostDefaults, Layer},
    control::ControlServer,
    listeners::Listeners,
};

/// Returns the start of a member with the container network, which serves the control API at `socket`.
pub fn with_container_network(socket: Option<PathBuf>) -> StartExtended {
    Box::new(move |start| Box::pin(start_daemon(start, socket.clone())))
}

async fn start_daemon(
    start: EmbeddedStart<'_>,
    socket: Option<PathBuf>,
) -> Result<Started, DaemonError> {
    weft_lookup::disable_getent_on_this_thread();
    let mut control = None;
    if let Some(path) = &socket {
        control =
            Some(ControlServer::open(path, start.settings.front_end(), &start.progress).await?);
    }
    let options = StartOptions {
        embedding: Some(start.embedding),
        ..StartOptions::default()
    };
    let start = start.find_member().await?;
    let layer = Layer {
        name: Some(start.settings.name.clone()),
        dataplane: Some(DataplaneMode::None),
        docker: Some(DockerMode::Off),
        socket,
        ..Layer::default()
    };
    let config = Config::resolve(layer, &HostDefaults::default()).map_err(anyhow::Error::from)?;
    let listeners = Listeners::open(&config, control).await?;
    let daemon = Box::pin(Daemon::start(start, listeners, &config, options)).await?;
    Ok((
        daemon.member,
        Some(Box::new(NodeReports::new(daemon.controller))),
    ))
}
