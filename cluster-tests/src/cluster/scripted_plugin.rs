//! A network and IPAM plugin with faults that a test selects.

use std::{collections::BTreeMap, path::Path, time::Duration};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    sync::watch,
    task::JoinSet,
};

/// The plugin. When it is dropped, its socket remains, as after a crash.
#[derive(Debug)]
pub struct ScriptedPlugin {
    script: watch::Sender<Script>,
    _server: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Script {
    /// The responses and delays that replace the correct ones, by method.
    faults: BTreeMap<String, (Value, Duration)>,
    /// The answered calls: method and request.
    calls: Vec<(String, Value)>,
}

impl ScriptedPlugin {
    /// Serves the plugin `mine` in a plugin directory.
    pub fn start(directory: &Path) -> anyhow::Result<Self> {
        let socket = directory.join("mine.sock");
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(socket)?;
        let (script, mut server) = (watch::Sender::default(), JoinSet::new());
        let shared = script.clone();
        server.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((connection, _)) = listener.accept().await {
                connections.spawn(answer(connection, shared.clone()));
            }
        });
        Ok(Self {
            script,
            _server: server,
        })
    }

    /// Answers a method of the network driver, such as `Join`, with this response after this delay.
    pub fn set(&self, method: &str, response: Value, delay: Duration) {
        let method = format!("NetworkDriver.{method}");
        self.script
            .send_modify(|script| drop(script.faults.insert(method, (response, delay))));
    }

    /// Answers all methods correctly again.
    pub fn repair(&self) {
        self.script.send_modify(|script| script.faults.clear());
    }

    /// Returns the methods and requests of the answered calls, in the order of the responses.
    pub fn calls(&self) -> Vec<(String, Value)> {
        self.script.borrow().calls.clone()
    }
}

async fn answer(connection: UnixStream, script: watch::Sender<Script>) -> anyhow::Result<()> {
    let (mut connection, mut head) = (BufReader::new(connection), String::new());
    while connection.read_line(&mut head).await? > 2 {}
    let method = head
        .split(' ')
        .nth(1)
        .unwrap_or_default()
        .trim_start_matches('/');
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap_or("0").parse()?];
    connection.read_exact(&mut body).await?;
    let request: Value = serde_json::from_slice(&body).unwrap_or_default();
    let fault = script.borrow().faults.get(method).cloned();
    let (response, delay) = fault.unwrap_or_else(|| (correct(method, &request), Duration::ZERO));
    tokio::time::sleep(delay).await;
    script.send_modify(|script| script.calls.push((method.to_owned(), request)));
    let body = response.to_string();
    let response = format!(
        "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    Ok(connection.write_all(response.as_bytes()).await?)
}

/// The plugins of all hosts assign the same address.
fn correct(method: &str, request: &Value) -> Value {
    match method {
        "Plugin.Activate" => {
            json!({"Implements": ["NetworkDriver", "weft.TableDriver/1.0", "IpamDriver"]})
        }
        "NetworkDriver.GetCapabilities" => json!({"Scope": "global"}),
        "NetworkDriver.CreateNetwork" => json!({"Tables": [{"Name": "mine_peers"}]}),
        // An id in hexadecimal digits is also valid base64.
        "NetworkDriver.Join" => {
            json!({"TableEntries": [{"TableName": "mine_peers", "Key": request["EndpointID"]}]})
        }
        "IpamDriver.GetDefaultAddressSpaces" => {
            json!({"LocalDefaultAddressSpace": "l", "GlobalDefaultAddressSpace": "g"})
        }
        "IpamDriver.RequestPool" => {
            json!({"PoolID": "p", "Pool": "10.200.0.0/24", "Data": {"com.docker.network.gateway": "10.200.0.1/24"}})
        }
        "IpamDriver.RequestAddress" => json!({"Address": "10.200.0.2/24"}),
        _ => json!({}),
    }
}
