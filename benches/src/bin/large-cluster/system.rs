//! The measured systems: how to start, observe and write to a node.

use std::{convert::Infallible, net::SocketAddr, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
    process::ChildStdout,
    time::sleep,
};
use weft_lab::local::launcher::{StartMode, UpArguments};

use crate::{
    hosts::{self, Host},
    observations::{Item, Observations},
};

/// The network of the entries in a cluster with tokens, and their table.
pub(crate) const NETWORK: &str = "app";
const TABLE: &str = "bench";
/// Size of a value in bytes.
const VALUE_LEN: usize = 100;
/// Serf encrypts its gossip with this key, because Weft always encrypts.
const SERF_KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
/// The hosts reach only each other.
const SECRET: &str = "3c9e71b4d0a85f26e7c13b98f4602da5b71e8c4f09d36a27e5b8c1f07d94a362";
/// Pause before a watch connects again.
const RECONNECT_AFTER: Duration = Duration::from_millis(100);

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum System {
    /// A program of Weft, with tables only.
    WeftWithSecret(PathBuf),
    /// A program of Weft, with Raft and a data plane.
    WeftWithTokens(PathBuf),
    Serf,
}

impl System {
    pub(crate) fn has_tokens(&self) -> bool {
        matches!(self, Self::WeftWithTokens(_))
    }

    /// Returns the network of the entries.
    pub(crate) fn network(&self) -> &'static str {
        if self.has_tokens() {
            NETWORK
        } else {
            "_cluster"
        }
    }

    /// Adds the command line of a node. Host 1 founds the cluster.
    pub(crate) fn add_daemon(&self, command: &mut Command, host: Host, token: &str) {
        let name = format!("n{host}");
        match self {
            Self::WeftWithSecret(program) | Self::WeftWithTokens(program) => {
                let files = hosts::files(host);
                let arguments = UpArguments {
                    name: &name,
                    files: &files,
                    profile: "lan",
                    dataplane: if self.has_tokens() { "kernel" } else { "none" },
                    listen: None,
                };
                arguments.add_to(command.arg(program));
                command.args(["--docker", "off", "--wireguard", "userspace"]);
                command.arg("--plugin-dir").arg(files.plugins());
                command.arg("--socket").arg(files.socket());
                let seed = SocketAddr::from(([10, 1, 0, 1], 9338));
                if !self.has_tokens() {
                    command.env("WEFT_SECRET", SECRET);
                    command.args(["--join", &seed.to_string()]);
                } else if host == 1 {
                    StartMode::Init.add_to(command);
                } else {
                    StartMode::Join(seed, token.to_owned()).add_to(command);
                }
            }
            Self::Serf => {
                let address = format!("10.1.0.{host}");
                command.args(["serf", "agent", "-node", &name, "-bind", &address]);
                command.args(["-encrypt", SERF_KEY]);
                if host != 1 {
                    command.args(["-retry-join", "10.1.0.1", "-retry-interval", "1s"]);
                }
            }
        }
    }

    /// Writes an entry, or sends an event.
    pub(crate) async fn write(&self, host: Host, key: &str) -> anyhow::Result<()> {
        let value = "x".repeat(VALUE_LEN);
        match self {
            Self::WeftWithSecret(_) | Self::WeftWithTokens(_) => {
                let network = self.network();
                let path = format!("networks/{network}/tables/{TABLE}/entries?key={key}");
                call(host, "PUT", &path, json!({ "value": value })).await?;
            }
            Self::Serf => {
                let mut command = hosts::command(host);
                command.args(["serf", "event", "-coalesce=false", key, &value]);
                let output = command.output().await?;
                ensure!(output.status.success(), "serf event failed: {output:?}");
            }
        }
        Ok(())
    }
}

/// Follows the members and events in the log of a Serf agent.
pub(crate) async fn follow_serf(host: Host, log: ChildStdout, seen: Observations) {
    let mut lines = BufReader::new(log).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if let Some((_, key)) = line.split_once("Received event: user-event: ") {
            seen.set(host, Item::Entry(key.to_owned()), true);
        } else if let Some((_, event)) = line.split_once("serf: EventMember")
            && let Some(member) = host_of(event)
        {
            let has_failed = event.starts_with("Failed");
            let is_gone = has_failed || event.starts_with("Leave");
            seen.set(host, Item::Member(member), !is_gone);
            if has_failed {
                seen.record_failure(host, member);
            }
        }
    }
}

/// Follows the members of a node of Weft.
pub(crate) async fn follow_members(host: Host, seen: Observations) {
    #[derive(Deserialize)]
    struct Member<'a> {
        address: &'a str,
        state: &'a str,
        what: Option<&'a str>,
    }
    let handle = |event: &str| {
        if let Ok(event) = serde_json::from_str::<Member<'_>>(event)
            && let Some(member) = host_of(event.address)
        {
            let is_alive = matches!(event.state, "alive" | "suspect");
            seen.set(host, Item::Member(member), is_alive || member == host);
            if event.what == Some("down") && member != host {
                seen.record_failure(host, member);
            }
        }
    };
    follow(host, "watch/members", handle).await;
}

/// Follows the entries that the workloads write.
pub(crate) async fn follow_entries(host: Host, network: &'static str, seen: Observations) {
    follow_table(host, network, TABLE, Item::Entry, seen).await;
}

/// Follows the entries of the overlay driver in a network.
pub(crate) async fn follow_peers(host: Host, network: &'static str, seen: Observations) {
    follow_table(host, network, "overlay_peers", Item::Peer, seen).await;
}

async fn follow_table(
    host: Host,
    network: &str,
    table: &str,
    item: fn(String) -> Item,
    seen: Observations,
) {
    #[derive(Deserialize)]
    struct Entry {
        key: Value,
        value: Option<serde::de::IgnoredAny>,
    }
    let handle = |event: &str| {
        if let Ok(Entry { key, value }) = serde_json::from_str(event) {
            let key = key.as_str().map_or_else(|| key.to_string(), str::to_owned);
            seen.set(host, item(key), value.is_some());
        }
    };
    let path = format!("watch?network={network}&table={table}");
    follow(host, &path, handle).await;
}

/// Passes the data of server-sent events to `handle`. Connects again after any error, such as a daemon that is starting.
async fn follow(host: Host, path: &str, handle: impl Fn(&str)) -> Infallible {
    loop {
        if let Ok(response) = request(host, "GET", path, &Value::Null).await {
            let mut lines = response.lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if let Some(data) = line.strip_prefix("data:") {
                    handle(data);
                }
            }
        }
        sleep(RECONNECT_AFTER).await;
    }
}

/// Calls the HTTP API of a node. The typed client would cost the observer more, and may not suit other releases.
pub(crate) async fn call(
    host: Host,
    method: &str,
    path: &str,
    body: Value,
) -> anyhow::Result<Value> {
    let text = call_for_text(host, method, path, body).await?;
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

pub(crate) async fn call_for_text(
    host: Host,
    method: &str,
    path: &str,
    body: Value,
) -> anyhow::Result<String> {
    let mut text = String::new();
    let mut response = request(host, method, path, &body).await?;
    response.read_to_string(&mut text).await?;
    let (head, body) = text.split_once("\r\n\r\n").context("no response")?;
    let is_success = head.split(' ').nth(1).is_some_and(|it| it.starts_with('2'));
    ensure!(is_success, "{method} {path} on n{host}: {body}");
    Ok(body.to_owned())
}

/// Sends a request of HTTP/1.0, so that the response has no chunks.
async fn request(
    host: Host,
    method: &str,
    path: &str,
    body: &Value,
) -> anyhow::Result<BufReader<UnixStream>> {
    let mut stream = UnixStream::connect(hosts::files(host).socket()).await?;
    let body = match body.is_null() {
        true => String::new(),
        false => body.to_string(),
    };
    let length = body.len();
    let request = format!(
        "{method} /v1/{path} HTTP/1.0\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await?;
    Ok(BufReader::new(stream))
}

/// Returns the host of the first address in a text.
fn host_of(text: &str) -> Option<Host> {
    let (_, rest) = text.split_once("10.1.0.")?;
    let mut numbers = rest.split(|c: char| !c.is_ascii_digit());
    numbers.next()?.parse().ok()
}
