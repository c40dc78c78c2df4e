//! Mock of a Docker engine: networks, containers, and an event stream that stays open.

use std::{
    io::{BufRead, BufReader, Read, Write},
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    sync::Arc,
};

use serde_json::{Value, json};
use tracing_mutex::stdsync::Mutex;

/// The mock stops when this value is dropped.
pub(super) struct Engine {
    state: Arc<Mutex<State>>,
    socket: PathBuf,
}

#[derive(Default)]
struct State {
    has_ended: bool,
    is_podman: bool,
    /// The connections that receive events.
    subscribers: Vec<UnixStream>,
    /// The paths of all requests.
    requests: Vec<String>,
    networks: Vec<Value>,
    /// Network, endpoint, name, alias.
    containers: Vec<(String, String, String, String)>,
}

impl Engine {
    pub(super) fn start(socket: &Path) -> Self {
        let listener = UnixListener::bind(socket).unwrap();
        let state = Arc::new(Mutex::new(State::default()));
        let shared = state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                if shared.lock().unwrap().has_ended {
                    return;
                }
                let (stream, shared) = (stream.unwrap(), shared.clone());
                std::thread::spawn(move || serve(stream, &shared));
            }
        });
        Self {
            state,
            socket: socket.to_owned(),
        }
    }

    pub(super) fn add_network(&self, name: &str, driver: &str) {
        let made = json!({"Name": name, "Driver": driver, "Options": null});
        self.state.lock().unwrap().add(made);
    }

    /// Adds a running container with its endpoint.
    pub(super) fn run(&self, network: &str, endpoint: &str, (name, alias): (&str, &str)) {
        let started = [network, endpoint, name, alias].map(str::to_owned);
        self.state.lock().unwrap().containers.push(started.into());
    }

    /// Sends an event that happens now.
    pub(super) fn emit(&self, kind: &str, action: &str, id: &str, attributes: &Value) {
        let actor = json!({"ID": id, "Attributes": attributes});
        let time = weft_transport::clock::wall().0 * 1_000_000;
        let line = format!(
            "{}\n",
            json!({"Type": kind, "Action": action, "Actor": actor, "timeNano": time})
        );
        let chunk = format!("{:x}\r\n{line}\r\n", line.len());
        for mut subscriber in &self.state.lock().unwrap().subscribers {
            subscriber.write_all(chunk.as_bytes()).unwrap();
        }
    }

    /// Makes it answer as Podman does.
    pub(super) fn become_podman(&self) {
        self.state.lock().unwrap().is_podman = true;
    }

    /// Returns the number of requests for a path.
    pub(super) fn requests(&self, path: &str) -> usize {
        let state = self.state.lock().unwrap();
        state.requests.iter().filter(|asked| *asked == path).count()
    }

    pub(super) fn stop(&self, endpoint: &str) {
        let mut state = self.state.lock().unwrap();
        state.containers.retain(|(_, of, ..)| of != endpoint);
    }

    /// Returns the names of the networks of a driver.
    pub(super) fn networks(&self, driver: &str) -> Vec<String> {
        let state = self.state.lock().unwrap();
        let of_driver = state.networks.iter();
        let of_driver = of_driver.filter(|network| network["Driver"] == driver);
        of_driver
            .map(|network| network["Name"].as_str().unwrap().to_owned())
            .collect()
    }

    pub(super) fn id_of(&self, name: &str) -> String {
        let state = self.state.lock().unwrap();
        let mut networks = state.networks.iter();
        let found = networks.find(|network| network["Name"] == name).unwrap();
        found["Id"].as_str().unwrap().to_owned()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.state.lock().unwrap().has_ended = true;
        // The connection unblocks the accept loop.
        let _ = UnixStream::connect(&self.socket);
    }
}

impl State {
    fn add(&mut self, mut network: Value) {
        let id = format!("{:064x}", self.networks.len() + 1);
        network["Id"] = id.into();
        self.networks.push(network);
    }

    fn answer(&mut self, method: &str, path: &str, body: &[u8]) -> Value {
        self.requests.push(path.to_owned());
        match (method, path) {
            ("GET", "/version") if self.is_podman => {
                json!({"Version": "5.4.2", "Components": [{"Name": "Podman Engine"}]})
            }
            _ if path.starts_with("/containers/json") => json!([]),
            ("GET", "/networks") => json!(self.networks),
            ("GET", "/version") => json!({"Version": "99.1.0", "ApiVersion": "9.99"}),
            ("GET", "/info") => json!({"Swarm": {"LocalNodeState": "active", "Cluster": null}}),
            ("POST", "/networks/create") => {
                self.add(serde_json::from_slice(body).unwrap());
                json!({"Warning": ""})
            }
            ("DELETE", _) => {
                let id = path.trim_start_matches("/networks/");
                self.networks.retain(|network| network["Id"] != id);
                Value::Null
            }
            _ if path.starts_with("/containers/") => {
                let of = |(_, endpoint, ..): &&(String, String, String, String)| {
                    path.contains(endpoint.as_str())
                };
                // The container may have been removed before the request.
                let Some((network, .., alias)) = self.containers.iter().find(of) else {
                    return Value::Null;
                };
                let attachment = json!({"NetworkID": network, "Aliases": [alias]});
                json!({"NetworkSettings": {"Networks": {"any": attachment}}})
            }
            _ => self.inspect(path.trim_start_matches("/networks/")),
        }
    }

    fn inspect(&self, id: &str) -> Value {
        let mut networks = self.networks.iter();
        let mut found = networks
            .find(|network| network["Id"] == id)
            .unwrap()
            .clone();
        found["Containers"] = json!({});
        for (network, endpoint, name, _) in &self.containers {
            if network == id {
                // The container has an id that differs from the endpoint's.
                let container = format!("c{endpoint}");
                let listed = json!({"Name": name, "EndpointID": endpoint, "IPv4Address": ""});
                found["Containers"][container] = listed;
            }
        }
        found
    }
}

/// Responds to one request. A connection may also be closed without a request.
fn serve(stream: UnixStream, state: &Mutex<State>) {
    let mut reader = BufReader::new(&stream);
    let mut line = String::new();
    reader.read_line(&mut line).unwrap();
    let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let [method, path, ..] = &words[..] else {
        return;
    };
    let mut length = 0;
    loop {
        line.clear();
        reader.read_line(&mut line).unwrap();
        let lower = line.trim().to_ascii_lowercase();
        match lower.strip_prefix("content-length: ") {
            Some(value) => length = value.parse().unwrap(),
            None if lower.is_empty() => break,
            None => {}
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).unwrap();
    if path.starts_with("/events") {
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        (&stream).write_all(head.as_bytes()).unwrap();
        state
            .lock()
            .unwrap()
            .subscribers
            .push(stream.try_clone().unwrap());
        // Wait until the client closes the connection.
        let _ = reader.read(&mut [0]);
        return;
    }
    let answer = state.lock().unwrap().answer(method, path, &body);
    let answer = answer.to_string();
    let head = format!(
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}",
        answer.len()
    );
    let whole = format!("{head}\r\n\r\n{answer}");
    // The client may have closed the connection.
    let _ = (&stream).write_all(whole.as_bytes());
}
