//! A table driver for each node. It publishes one entry for each endpoint, and replays the events that it receives.

use std::{
    collections::BTreeMap,
    future::ready,
    path::PathBuf,
    sync::{Arc, PoisonError},
};

use anyhow::{Context, ensure};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use serde::Deserialize;
use serde_json::{Value, json};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use crate::{
    cluster::LabCluster,
    plugin_socket::{PluginReply, PluginSocket},
};

/// The name of the driver.
pub(super) const DRIVER: &str = "weft-chaos";
/// Its table. The key of an entry is the id of its endpoint, as text.
pub(super) const TABLE: &str = "chaos_ports";

/// The drivers of all nodes.
pub(super) struct Subscribers {
    pub(super) of_nodes: Vec<Subscriber>,
    sockets: Vec<(PathBuf, PluginSocket)>,
}

/// The driver of one node.
#[derive(Clone, Default)]
pub(super) struct Subscriber(Arc<Mutex<SubscriberState>>);

#[derive(Default)]
struct SubscriberState {
    streams: BTreeMap<String, EventStream>,
    events: u64,
    /// The first event that has contradicted the earlier ones.
    contradiction: Option<String>,
}

/// The replayed events of one network.
#[derive(Default)]
struct EventStream {
    id: String,
    revision: u64,
    entries: BTreeMap<String, ReceivedEntry>,
}

/// An entry of another node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ReceivedEntry {
    pub(super) owner: String,
    pub(super) value: Vec<u8>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReceivedBatch {
    stream: String,
    after: u64,
    events: Vec<ReceivedEvent>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReceivedEvent {
    revision: u64,
    key: String,
    value: Option<String>,
    previous: Option<String>,
    owner: String,
}

impl Subscribers {
    /// Creates the socket of each node's driver.
    pub(super) fn listen(cluster: &LabCluster) -> anyhow::Result<Self> {
        let mut subscribers = Self {
            of_nodes: cluster
                .daemons()
                .iter()
                .map(|_| Subscriber::default())
                .collect(),
            sockets: Vec::new(),
        };
        for node in 0..cluster.daemons().len() {
            let socket = subscribers.bind(cluster, node)?;
            subscribers.sockets.push(socket);
        }
        Ok(subscribers)
    }

    /// Creates the sockets of containers again that have restarted.
    pub(super) fn follow_restarts(&mut self, cluster: &LabCluster) -> anyhow::Result<()> {
        for node in 0..self.sockets.len() {
            if self.sockets[node].0 != cluster.plugin_directory(node) {
                self.sockets[node] = self.bind(cluster, node)?;
            }
        }
        Ok(())
    }

    fn bind(&self, cluster: &LabCluster, node: usize) -> anyhow::Result<(PathBuf, PluginSocket)> {
        let directory = cluster.plugin_directory(node);
        let subscriber = self.of_nodes[node].clone();
        let name = cluster.slots[node].name.clone();
        let handle =
            move |method: String, request| ready(subscriber.handle_call(&name, &method, &request));
        let socket = PluginSocket::bind(&directory.join(format!("{DRIVER}.sock")), handle);
        Ok((
            directory,
            socket.context("cannot create the socket of a driver")?,
        ))
    }
}

impl Subscriber {
    /// Returns the result of all events, by key.
    pub(super) fn entries(&self) -> BTreeMap<String, ReceivedEntry> {
        self.state()
            .streams
            .values()
            .flat_map(|stream| stream.entries.clone())
            .collect()
    }

    pub(super) fn events(&self) -> u64 {
        self.state().events
    }

    pub(super) fn take_contradiction(&self) -> Option<String> {
        self.state().contradiction.take()
    }

    fn handle_call(&self, node: &str, method: &str, request: &Value) -> PluginReply {
        let network = request["NetworkID"].as_str().unwrap_or_default();
        PluginReply::Done(match method.trim_start_matches("NetworkDriver.") {
            "Plugin.Activate" => json!({ "Implements": ["NetworkDriver", "weft.TableDriver/1.0"] }),
            "GetCapabilities" => json!({ "Scope": "local", "ConnectivityScope": "global" }),
            "CreateNetwork" => json!({ "Tables": [{ "Name": TABLE }] }),
            "Join" => {
                let endpoint = request["EndpointID"].as_str().unwrap_or_default();
                let key = BASE64.encode(endpoint.get(..endpoint.len() / 2).unwrap_or_default());
                json!({ "TableEntries": [{ "TableName": TABLE, "Key": key, "Value": BASE64.encode(node) }] })
            }
            "EventNotify" => {
                let state = &mut *self.state();
                match state
                    .streams
                    .entry(network.to_owned())
                    .or_default()
                    .replay(request)
                {
                    Ok(count) => state.events += count,
                    Err(error) => drop(state.contradiction.get_or_insert(error.to_string())),
                }
                json!({})
            }
            "DeleteNetwork" => {
                self.state().streams.remove(network);
                json!({})
            }
            "CreateEndpoint" | "DeleteEndpoint" | "Leave" => json!({}),
            _ => return PluginReply::NotImplemented,
        })
    }

    fn state(&self) -> MutexGuard<'_, SubscriberState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EventStream {
    /// Applies a batch, and returns the number of new events. Returns an error if it breaks a guarantee of the protocol.
    fn replay(&mut self, request: &Value) -> anyhow::Result<u64> {
        let batch = ReceivedBatch::deserialize(request)?;
        if batch.stream != self.id {
            ensure!(
                batch.after == 0,
                "a new stream begins after revision {}",
                batch.after
            );
            *self = Self {
                id: batch.stream,
                ..Self::default()
            };
        }
        let before = self.revision;
        // The daemon repeats a batch if it has not received the response.
        for event in batch
            .events
            .into_iter()
            .filter(|event| event.revision > before)
        {
            ensure!(
                event.revision == self.revision + 1,
                "revision {} follows {}",
                event.revision,
                self.revision
            );
            self.revision = event.revision;
            let key = String::from_utf8(BASE64.decode(event.key)?)?;
            let previous = event.previous.map(|text| BASE64.decode(text)).transpose()?;
            let value = event.value.map(|text| BASE64.decode(text)).transpose()?;
            ensure!(value != previous, "an event does not change {key}");
            let known = match value {
                Some(value) => self.entries.insert(
                    key.clone(),
                    ReceivedEntry {
                        owner: event.owner,
                        value,
                    },
                ),
                None => self.entries.remove(&key),
            };
            ensure!(
                known.map(|entry| entry.value) == previous,
                "the previous value of {key} is not the one that the driver has received"
            );
        }
        Ok(self.revision - before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_batch_is_skipped_and_contradictions_are_found() {
        let batch = |after: u64, revision: u64, previous: Option<&str>, value: Option<&str>| {
            let event = json!({ "Revision": revision, "Key": "YQ==", "Previous": previous, "Value": value, "Owner": "1" });
            json!({ "Stream": "s", "After": after, "Events": [event] })
        };
        let after_creation = |next: Value| {
            let mut stream = EventStream::default();
            stream.replay(&batch(0, 1, None, Some("MQ=="))).unwrap();
            stream.replay(&next).ok()
        };

        assert_eq!(after_creation(batch(0, 1, None, Some("MQ=="))), Some(0));
        assert_eq!(after_creation(batch(1, 2, Some("MQ=="), None)), Some(1));
        assert_eq!(after_creation(batch(1, 2, None, Some("Mg=="))), None);
        assert_eq!(after_creation(batch(2, 3, Some("MQ=="), None)), None);
    }
}
