//! The process of a light node in a chaos test: a program with the library `weft-gossip`, and a control socket for the clients.

use std::{env, net::SocketAddr, path::Path, process::Command, sync::Arc};

use anyhow::{Context, bail};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;
use weft_agent::Defects;
use weft_api::http::{self, UnixServer};
use weft_core::front_end::FrontEnd;
use weft_daemon::{clock_step, host::DaemonHost};
use weft_dataplane::defects;
use weft_gossip::NodeBuilder;

/// The first argument with which the program calls [`run`].
pub const ARGUMENT: &str = "lab-light-node";

/// Adds the arguments of the process, except those of [`super::LocalCluster::add_secret`].
pub(super) fn add_arguments(
    command: &mut Command,
    name: &str,
    listen: SocketAddr,
    profile: &str,
    socket: &Path,
) {
    command
        .args([ARGUMENT, name, &listen.to_string(), profile])
        .arg(socket);
}

/// Runs the process until SIGTERM.
pub fn run() -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(Box::pin(serve_node()))
}

async fn serve_node() -> anyhow::Result<()> {
    let arguments = Vec::from_iter(
        env::args_os()
            .skip(2)
            .map(|word| word.to_string_lossy().into_owned()),
    );
    let [name, listen, profile, socket, _join, seeds] = &arguments[..] else {
        bail!("only `weft chaos --light` starts this process");
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let mut tasks = JoinSet::new();
    tasks.spawn(clock_step::follow(clock_step::file(Path::new(socket))));
    let builder = NodeBuilder::on(Arc::new(DaemonHost(FrontEnd::PROGRAM)))
        .defects(Defects(defects::is_active))
        .secret(env::var("WEFT_SECRET").context("WEFT_SECRET")?)
        .name(name)
        .listen(listen)
        .profile(profile);
    let node = seeds
        .split(',')
        .fold(builder, |builder, seed| builder.seed(seed))
        .start()
        .await?;
    loop {
        let (running, ended) = node.runtime().current_start().await?;
        let stop = CancellationToken::new();
        let _stop = stop.clone().drop_guard();
        let server = UnixServer::open(Path::new(socket)).await?;
        tokio::select! {
            () = http::serve(server, http::light_routes(running, stop.clone()), stop) => bail!("the control socket has closed"),
            _ended = ended => {}
            _ = terminate.recv() => break,
        }
    }
    Ok(node.stop().await?)
}
