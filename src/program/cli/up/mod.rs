//! `weft up`: runs this node until it is stopped or has left its cluster.

mod first_start;
pub(super) mod journal;
mod leave;
pub(crate) mod log;
mod log_writer;
mod notify;
pub(super) mod reexec;
mod watchdog;

use std::time::Duration;

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    task::JoinSet,
    time::timeout,
};
use weft_api::{
    client::Client,
    http::types::{Code, Failure},
};
use weft_daemon::{
    self as daemon, ExitReason, SecretStart, StartProgress, StartedNode,
    config::{Config, DataplaneMode, DockerMode, HostDefaults},
    engine_cleanup,
};

use self::{notify::SystemdNotifier, watchdog::Watchdog};
use super::{
    args::{GlobalArgs, UpArgs},
    daemon_process::Supervisor,
    error::CliError,
    output::Output,
    secret_file::check_token_file,
};

/// Time in which a node that must leave can finish its start. It is a member, and reports that it is ready, shortly before the end.
const FINISH_START_WITHIN: Duration = Duration::from_secs(5);

const HAS_LEFT: &str = "the daemon stays stopped, because this node has left its cluster";

/// Starts the [removal of Docker's networks](engine_cleanup) if it is due when the daemon ends, for whatever reason.
struct EngineCleanup<'a>(&'a Config);

impl Drop for EngineCleanup<'_> {
    fn drop(&mut self) {
        if let Err(error) = engine_cleanup::start_if_due(self.0) {
            tracing::warn!(%error, "Weft's networks remain in the Docker engine: remove them with `weft debug dataplane --clean --docker-networks`");
        }
    }
}

pub(super) async fn run(args: UpArgs, global: &GlobalArgs, output: Output) -> Result<(), CliError> {
    let (file, host) = (args.place.config.clone(), HostDefaults::here());
    let may_found = args.init;
    let leaves = args.leave_on_terminate;
    let joins = !args.join.is_empty()
        || args.token.is_some()
        || args.place.token_file.is_some()
        || args.secret.is_some()
        || args.secret_file.is_some();
    let is_requested = leaves || ((may_found || joins) && Supervisor::find().is_none());
    let mut settings = args.settings(global).with_file(file.as_deref(), &host)?;
    let is_ephemeral = settings.secret.is_ephemeral();
    if is_ephemeral {
        settings.layer.dataplane.get_or_insert(DataplaneMode::None);
        settings.layer.docker.get_or_insert(DockerMode::Off);
    }
    let config = Config::resolve(settings.layer, &host)?;
    let secrets = settings.secret.resolve(&config, may_found)?;
    let secret = secrets
        .map(|secrets| SecretStart::new(secrets, is_ephemeral))
        .transpose()?;
    let publish_ports = settings.publish_ports.unwrap_or_default();
    let written_token = config.token_file.as_deref().filter(|_| may_found);
    if let Some(path) = written_token {
        check_token_file(path)?;
    }
    let log = log::start(&config)?;
    let _cleanup = EngineCleanup(&config);
    daemon::record_panics();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stopped = async move {
        tokio::select! {
            _ = interrupt.recv() => "SIGINT",
            _ = terminate.recv() => "SIGTERM",
        }
    };
    tokio::pin!(stopped);
    let mut tasks = JoinSet::new();
    tasks.spawn(ignore_hangups(signal(SignalKind::hangup())?));
    let notify = SystemdNotifier::from_environment();
    let watchdog = Watchdog::start()?;

    loop {
        let progress = StartProgress::default();
        let mut start = Box::pin(daemon::start(
            &config,
            publish_ports.clone(),
            &settings.gossip,
            settings.relay.unwrap_or_default(),
            secret.as_ref(),
            may_found,
            is_requested,
            progress.clone(),
        ));
        let mut early_signal = None;
        let (mut daemon, is_new) = tokio::select! {
            started = &mut start => match started {
                // The operator has ended the membership, so the service has not failed.
                Err(error) if progress.has_left() && notify.ready(HAS_LEFT) => {
                    tracing::warn!("{HAS_LEFT}: {error}");
                    return Ok(());
                }
                started => started?,
            },
            never = notify.follow_start(&progress) => match never {},
            why = &mut stopped => {
                let limit = if leaves && why == "SIGTERM" { FINISH_START_WITHIN } else { Duration::ZERO };
                let Ok(started) = timeout(limit, &mut start).await else {
                    tracing::info!(signal = why, "stopped before the node was up");
                    return Ok(());
                };
                early_signal = Some(why);
                started?
            }
        };
        drop(start);
        let stopped = async {
            match early_signal {
                Some(why) => why,
                None => (&mut stopped).await,
            }
        };
        print_up(output, &daemon.up());
        notify.ready("this node is up");
        watchdog.check(daemon.up().socket);
        if is_new {
            let client = Client::new(config.socket.clone());
            tasks.spawn(first_start::describe(client, output, may_found));
        }
        if let Some(path) = written_token {
            daemon.offer_token(path);
        }

        let ended = tokio::select! {
                ended = daemon.until_ended(), if early_signal.is_none() => ended,
                why = stopped => {
                    tracing::info!(signal = why, "stopping");
                    match leaves && why == "SIGTERM" && !is_ephemeral {
                    true => leave::leave(&mut daemon, &Client::new(config.socket.clone())).await,
                    false => Ok(ExitReason::Signal),
                }
            }
        };
        if let Ok(ended @ (ExitReason::Moved(_) | ExitReason::RolledBack(_))) = ended {
            notify.status("restarting; the log has the reason");
            daemon.stop(ended).await?;
            if is_ephemeral {
                // Another process would not have its entries.
                continue;
            }
            drop(log);
            return Err(anyhow::anyhow!("cannot restart the daemon: {}", reexec::reexec()).into());
        }
        if matches!(ended, Ok(ExitReason::Removed)) && is_ephemeral {
            // Its error is the removal, with the remedy for a data directory.
            let _removed = daemon.stop(ExitReason::Removed).await;
            if secret.as_ref().map(SecretStart::renew_id).transpose()? == Some(true) {
                continue;
            }
            let message = "this node was removed from the cluster, so its endpoints have lost their addresses: start it again";
            return Err(Failure::new(Code::Removed, message).into());
        }
        notify.stopping();
        return Ok(daemon.stop(ended?).await?);
    }
}

/// Prints the addresses of the node.
fn print_up(output: Output, up: &StartedNode<'_>) {
    let printed = output.each(up, |up| {
        let (name, node, cluster) = (up.name, up.node, up.cluster);
        let socket = up.socket.display();
        let names = up.dns.map(|at| format!(", DNS at {at}"));
        let names = names.unwrap_or_default();
        format!(
            "{name} is up: node {node}, cluster {cluster}, address {}, socket {socket}{names}",
            up.address
        )
    });
    if let Err(error) = printed {
        // Standard output may be a file on a full disk.
        tracing::warn!(%error, "the node is up, but standard output cannot be written");
    }
}

/// Keeps the daemon running when its terminal closes, or when a program requests a reload.
async fn ignore_hangups(mut hangups: Signal) {
    while hangups.recv().await.is_some() {
        tracing::info!("SIGHUP ignored; restart the daemon to apply changed settings");
    }
}
