//! Daemons of Weft on loopback, and clients of their HTTP API.

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use futures_util::{Stream, stream};
use hyper::{Request, client::conn::http1};
use hyper_util::rt::TokioIo;
use nix::{time::ClockId, unistd::Pid};
use tempfile::TempDir;
use tokio::{
    net::UnixStream,
    process::{Child, Command},
    task::JoinSet,
};
use weft_api::{
    client::Client,
    http::types::{CreateNetwork, WatchEvent, WatchQuery},
};

use crate::{Store, until_up, value};

pub(crate) const NETWORK: &str = "bench";
pub(crate) const TABLE: &str = "bench";

pub(crate) struct WeftCluster {
    pub(crate) clients: Vec<Client>,
    daemons: Vec<Child>,
    _directory: TempDir,
}

impl WeftCluster {
    pub(crate) async fn start(program: &Path, nodes: usize) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut clients: Vec<Client> = Vec::new();
        let mut daemons = Vec::new();
        for name in (1..=nodes).map(|number| format!("n{number}")) {
            let place = directory.path().join(&name);
            let client = Client::new(place.join("weft.sock"));
            let mut command = Command::new(program);
            command.args([
                "up",
                "--name",
                &name,
                "--listen",
                "127.0.0.1:0",
                "--dataplane",
                "none",
                "--docker",
                "off",
                "--log",
                "warn",
            ]);
            command
                .arg("--socket")
                .arg(client.socket())
                .arg("--data-dir")
                .arg(place.join("data"));
            match clients.first() {
                Some(first) => command.args([
                    "--join",
                    &first.status().await?.address.to_string(),
                    "--token",
                    &first.token().await?.token,
                ]),
                None => command.arg("--init"),
            };
            daemons.push(
                command
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .kill_on_drop(true)
                    .spawn()?,
            );
            until_up(async || Ok(client.healthy().await?)).await?;
            clients.push(client);
        }
        clients[0]
            .network_create(&CreateNetwork::overlay(NETWORK.parse()?))
            .await?;
        for client in &clients {
            until_up(async || Ok(client.entries(NETWORK, TABLE).await?)).await?;
        }
        Ok(Self {
            clients,
            daemons,
            _directory: directory,
        })
    }

    /// Returns the processor time of the first daemon.
    pub(crate) fn processor_time(&self) -> anyhow::Result<Duration> {
        let pid = self.daemons[0].id().context("the daemon has ended")?;
        Ok(ClockId::pid_cpu_clock_id(Pid::from_raw(pid.try_into()?))?
            .now()?
            .into())
    }
}

impl Store for WeftCluster {
    async fn write(&self, keys: impl Iterator<Item = String>) -> anyhow::Result<()> {
        let stream = UnixStream::connect(self.clients[0].socket()).await?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(connection);
        let body = serde_json::json!({ "value": value() }).to_string();
        for key in keys {
            let request = Request::put(format!(
                "/v1/networks/{NETWORK}/tables/{TABLE}/entries?key={key}"
            ));
            let request = request
                .header("host", "weft")
                .header("content-type", "application/json")
                .body(body.clone())?;
            sender.ready().await?;
            let status = sender.send_request(request).await?.status();
            ensure!(status.is_success(), "a write has failed: {status}");
        }
        Ok(())
    }

    async fn watch(&self) -> anyhow::Result<impl Stream<Item = anyhow::Result<u64>>> {
        let query = WatchQuery {
            network: NETWORK.to_owned(),
            ..WatchQuery::default()
        };
        Ok(stream::try_unfold(
            self.clients[1].watch(&query).await?,
            async |mut watch| {
                let event = watch.next().await.context("the watch has ended")??;
                ensure!(event != WatchEvent::Lagged, "the watch has missed changes");
                Ok(Some((
                    matches!(event, WatchEvent::Entry(_) | WatchEvent::Change(_)).into(),
                    watch,
                )))
            },
        ))
    }
}
