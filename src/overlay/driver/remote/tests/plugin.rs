//! A test plugin in threads of this process. It responds as configured and records its requests.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    os::unix::net::{UnixListener, UnixStream},
    path::PathBuf,
    sync::Arc,
    thread,
    time::Duration,
};

use tracing_mutex::stdsync::Mutex;
use weft_contract::{DriverError, IpamError};
use weft_core::model::Name;
use weft_plugin::{Client, PluginAddress};

use crate::{Remote, RemoteIpam};

type ReceivedCalls = Arc<Mutex<Vec<(String, serde_json::Value)>>>;

/// The reaction of the plugin to a call.
#[derive(Clone, Debug)]
pub(super) enum Reaction {
    /// Responds with this JSON and status 200.
    Json(String),
    /// Responds with these texts, one for each call.
    InTurn(Vec<&'static str>),
    /// Responds with this status and text.
    Status(u16, &'static str),
    /// Sends these bytes and closes the connection.
    Raw(Vec<u8>),
    /// Does not respond until the caller closes the connection.
    Hang,
    /// Ends the plugin and deletes its socket.
    Crash,
}

/// A plugin. Its threads run until the tests end.
pub(super) struct Plugin {
    directory: Arc<tempfile::TempDir>,
    pub(super) received: ReceivedCalls,
    reactions: Arc<Mutex<BTreeMap<String, Reaction>>>,
}

impl Plugin {
    /// Starts a plugin with these responses. All other methods return an empty object.
    pub(super) fn start(answers: &[(&str, &str)]) -> Self {
        Self::serve_in(Arc::new(tempfile::tempdir().unwrap()), answers)
    }

    /// Restarts the plugin like a new process: with a new socket at the same path.
    pub(super) fn restart(self, answers: &[(&str, &str)]) -> Self {
        std::fs::remove_file(self.directory.path().join("p.sock")).unwrap();
        Self::serve_in(self.directory, answers)
    }

    fn serve_in(directory: Arc<tempfile::TempDir>, answers: &[(&str, &str)]) -> Self {
        let path = directory.path().join("p.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let json = |(method, answer): &(&str, &str)| {
            ((*method).to_owned(), Reaction::Json((*answer).to_owned()))
        };
        let plugin = Self {
            directory,
            received: ReceivedCalls::default(),
            reactions: Arc::new(Mutex::new(answers.iter().map(json).collect())),
        };
        let (received, reactions) = (plugin.received.clone(), plugin.reactions.clone());
        thread::spawn(move || {
            for stream in listener.incoming() {
                let (received, reactions) = (received.clone(), reactions.clone());
                let Ok(stream) = stream else { return };
                if serve(stream, &reactions, &received) {
                    // Delete the socket, as at the end of a process.
                    let _ = std::fs::remove_file(&path);
                    return;
                }
            }
        });
        plugin
    }

    /// Returns the path of its socket.
    pub(super) fn path(&self) -> PathBuf {
        self.directory.path().join("p.sock")
    }

    /// Sets the reaction to a method.
    pub(super) fn react(&self, method: &str, reaction: Reaction) {
        let mut reactions = self.reactions.lock().unwrap();
        reactions.insert(method.to_owned(), reaction);
    }

    pub(super) async fn driver(&self) -> Result<Remote, DriverError> {
        self.connect(Duration::from_secs(5), false).await
    }

    /// Connects a driver with another time limit, and optionally with tables.
    pub(super) async fn connect(
        &self,
        deadline: Duration,
        has_tables: bool,
    ) -> Result<Remote, DriverError> {
        let address = PluginAddress::Unix(self.path());
        let client = Client::new(address, deadline);
        Remote::connect(&Name::new("wire").unwrap(), client, has_tables).await
    }

    pub(super) async fn ipam(&self) -> Result<RemoteIpam, IpamError> {
        let address = PluginAddress::Unix(self.path());
        let client = Client::new(address, Duration::from_secs(5));
        RemoteIpam::connect(&Name::new("pools").unwrap(), client).await
    }

    pub(super) fn methods(&self) -> Vec<String> {
        let received = self.received.lock().unwrap();
        received.iter().map(|(method, _)| method.clone()).collect()
    }

    /// Returns the last request of a method.
    pub(super) fn last(&self, method: &str) -> serde_json::Value {
        let received = self.received.lock().unwrap();
        let mut newest = received.iter().rev();
        newest.find(|(of, _)| of == method).unwrap().1.clone()
    }
}

/// Handles one request. Returns whether the plugin has ended.
fn serve(
    stream: UnixStream,
    reactions: &Mutex<BTreeMap<String, Reaction>>,
    received: &ReceivedCalls,
) -> bool {
    let mut stream = BufReader::new(stream);
    let (mut method, mut length) = (String::new(), 0);
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).unwrap() == 0 {
            return false;
        }
        let line = line.trim_end();
        let path = line.strip_prefix("POST /").or(line.strip_prefix("GET /"));
        if let Some(path) = path {
            let called = path.split(' ').next().unwrap();
            method = called.split('.').next_back().unwrap().to_owned();
        } else if let Some(text) = line.to_lowercase().strip_prefix("content-length:") {
            length = text.trim().parse().unwrap();
        } else if line.is_empty() {
            break;
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).unwrap();
    let request = serde_json::from_slice(&body).unwrap_or_default();
    let reaction = match reactions.lock().unwrap().get_mut(&method) {
        Some(Reaction::InTurn(answers)) => Some(Reaction::Json(answers.remove(0).to_owned())),
        other => other.cloned(),
    };
    received.lock().unwrap().push((method, request));
    let (status, answer) = match reaction {
        None => (200, "{}".to_owned()),
        Some(Reaction::Json(answer)) => (200, answer),
        Some(Reaction::InTurn(_)) => unreachable!("replaced by Reaction::Json above"),
        Some(Reaction::Status(status, text)) => (status, text.to_owned()),
        Some(Reaction::Crash) => return true,
        Some(Reaction::Raw(bytes)) => {
            // The caller may close the connection before it has received everything.
            let _ = stream.get_mut().write_all(&bytes);
            return false;
        }
        Some(Reaction::Hang) => {
            thread::spawn(move || stream.read_to_end(&mut Vec::new()));
            return false;
        }
    };
    let head = format!(
        "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        answer.len()
    );
    let _ = stream.get_mut().write_all((head + &answer).as_bytes());
    false
}
