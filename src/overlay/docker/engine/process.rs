//! Finds out without a connection whether the engine accepts connections.
//!
//! With `docker.socket`, systemd keeps the socket open and starts the engine for each connection, even for one that was made while
//! the engine was shutting down. That would undo `systemctl stop docker`. So Weft connects only while the process in `docker.pid` has
//! the socket open. Where that cannot be seen, for example from a container, it always connects.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, PoisonError},
    time::{Duration, SystemTime},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::sleep,
};
use tracing_mutex::stdsync::Mutex;

/// The engine's pid file, in the directory of its socket.
const PID_FILE: &str = "docker.pid";
/// Exists if the first process is systemd.
const SYSTEMD: &str = "/run/systemd/system";
/// Exists while systemd runs the engine.
const ACTIVE_SERVICE: &str = "/run/systemd/units/invocation:docker.service";
/// Pause between two checks.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// The flags of a listening socket in `/proc/net/unix`.
const LISTENING: &str = "00010000";

/// The process behind the engine's socket. All clones share what is known of it.
#[derive(Clone)]
pub(super) struct EngineProcess {
    socket: PathBuf,
    known: Arc<Mutex<Option<SocketOwners>>>,
}

/// The processes that have one listening socket.
struct SocketOwners {
    file: SocketFile,
    /// The target of the links in `/proc/PID/fd` for the socket; `None` if it is not visible.
    listener: Option<PathBuf>,
    /// Whether systemd has the socket.
    is_activated: bool,
    /// The link in `/proc` of the last engine that had the socket.
    engine: Option<PathBuf>,
}

/// Inode and time of the last change. A file system may reuse an inode.
type SocketFile = (u64, i64, i64);

impl EngineProcess {
    pub(super) fn new(socket: &Path) -> Self {
        Self {
            socket: socket.to_owned(),
            known: Arc::default(),
        }
    }

    /// Returns `false` if there is no socket, or if the engine has closed it. Usually this takes two system calls.
    pub(super) fn is_accepting(&self) -> bool {
        let Some(file) = self.file() else {
            return false;
        };
        // Each change is a single assignment.
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.take_if(|known| known.file != file);
        let known = known.get_or_insert_with(|| {
            let listener = listener_at(&self.socket);
            let of_systemd = listener
                .as_ref()
                .and_then(|listener| descriptor(1, listener));
            SocketOwners {
                file,
                listener,
                is_activated: of_systemd.is_some() && Path::new(SYSTEMD).exists(),
                engine: None,
            }
        });
        let Some(listener) = &known.listener else {
            return true;
        };
        if known
            .engine
            .as_ref()
            .is_some_and(|link| is_link_to(link, listener))
        {
            return true;
        }
        let pid = fs::read_to_string(self.socket.with_file_name(PID_FILE));
        let pid = pid.ok().and_then(|text| text.trim().parse::<u32>().ok());
        if let Some(pid) = pid
            && let Some(link) = descriptor(pid, listener)
        {
            known.engine = Some(link);
            return true;
        }
        // The engine may have its pid file elsewhere.
        let is_stopped =
            known.is_activated && fs::symlink_metadata(ACTIVE_SERVICE).is_err() && pid.is_none();
        known.engine.is_none() && !is_stopped
    }

    /// Returns when the engine has started, if its pid file shows that.
    pub(super) fn started_at(&self) -> Option<SystemTime> {
        let file = fs::metadata(self.socket.with_file_name(PID_FILE));
        file.ok()?.modified().ok()
    }

    /// Waits until [`Self::is_accepting`].
    pub(super) async fn until_accepting(&self) {
        while !self.is_accepting() {
            sleep(CHECK_EVERY).await;
        }
    }

    /// Waits until the engine begins to shut down. It then closes its socket and its idle connections, but waits 5 s for open requests.
    pub(super) async fn until_closing(&self) {
        while self.is_accepting() {
            let closed = self.until_idle_connection_ends().await;
            if closed.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
                return;
            }
            // A proxy closes idle connections at any time.
            if self.is_accepting() {
                sleep(5 * CHECK_EVERY).await;
            }
        }
    }

    async fn until_idle_connection_ends(&self) -> io::Result<()> {
        let mut stream = UnixStream::connect(&self.socket).await?;
        stream
            .write_all(b"GET /version HTTP/1.1\r\nHost: docker\r\n\r\n")
            .await?;
        while stream.read(&mut [0; 512]).await? > 0 {}
        Ok(())
    }

    /// Waits until the path has another socket.
    pub(super) async fn until_other_socket(&self) {
        let before = self.file();
        while self.file() == before {
            sleep(10 * CHECK_EVERY).await;
        }
    }

    fn file(&self) -> Option<SocketFile> {
        let found = fs::metadata(&self.socket).ok()?;
        Some((found.ino(), found.ctime(), found.ctime_nsec()))
    }
}

/// Returns the name in `/proc/PID/fd` of the socket that listens at a path.
fn listener_at(socket: &Path) -> Option<PathBuf> {
    let socket = fs::canonicalize(socket).ok()?;
    let sockets = fs::read("/proc/net/unix").ok()?;
    let sockets = String::from_utf8_lossy(&sockets);
    let mut found = sockets.lines().filter_map(|line| {
        let [_, _, _, LISTENING, _, _, inode, path] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let path = Path::new(path);
        let is_same =
            path.file_name() == socket.file_name() && fs::canonicalize(path).ok()? == socket;
        is_same.then(|| PathBuf::from(format!("socket:[{inode}]")))
    });
    // An older socket that was replaced is listed with the same path.
    found.next().filter(|_| found.next().is_none())
}

/// Returns the link in `/proc` with which a process has a socket open.
fn descriptor(pid: u32, listener: &Path) -> Option<PathBuf> {
    let links = fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
    let mut links = links.flatten().map(|entry| entry.path());
    links.find(|link| is_link_to(link, listener))
}

fn is_link_to(link: &Path, target: &Path) -> bool {
    fs::read_link(link).is_ok_and(|found| found == target)
}

#[cfg(test)]
mod tests {
    use std::{
        os::{fd::OwnedFd, unix::net::UnixListener},
        process::{Child, Command},
    };

    use super::*;

    #[test]
    fn socket_of_an_activator_is_not_used_while_no_engine_has_it() {
        let place = tempfile::tempdir().unwrap();
        let socket = place.path().join("docker.sock");
        let process = EngineProcess::new(&socket);
        assert!(!process.is_accepting());
        // This process is the activator: it keeps the socket, and passes it to each engine.
        let listener = UnixListener::bind(&socket).unwrap();
        let start = || {
            let inherited = OwnedFd::from(listener.try_clone().unwrap());
            let engine = Command::new("sleep")
                .arg("60")
                .stdin(inherited)
                .spawn()
                .unwrap();
            fs::write(place.path().join(PID_FILE), engine.id().to_string()).unwrap();
            engine
        };
        let stop = |mut engine: Child| {
            engine.kill().unwrap();
            engine.wait().unwrap();
        };

        let mut seen = Vec::new();
        for _ in 0..2 {
            let engine = start();
            seen.push(process.is_accepting());
            // The pid file remains, as during the engine's shutdown.
            stop(engine);
            seen.push(process.is_accepting());
        }

        assert_eq!(seen, [true, false, true, false]);
    }
}
