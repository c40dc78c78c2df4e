//! The daemon's side: finds, starts, configures and stops the process of a network.

use std::{
    collections::BTreeSet,
    fs, io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::MetadataExt,
    },
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use rustix::net::{Shutdown, shutdown};
use tokio::{
    net::UnixStream,
    process::Command,
    sync::{Notify, mpsc},
    task::JoinSet,
    time::{sleep, timeout},
};
use weft_core::model::NetworkId;

use crate::{
    ARGUMENT, PortSocket, PortsRequest, limits,
    protocol::{self, MessageReader, PortsReport, ProcessStart},
};

/// Time limit for each answer of a process. Then it counts as hung, and is killed with its connections.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Time limit for a killed process to end, and the interval of the check.
const ENDS_WITHIN: Duration = Duration::from_secs(2);
const CHECK_EVERY: Duration = Duration::from_millis(5);
/// This path also works after an upgrade has replaced the program's file.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// Where the processes of a node have their sockets: next to its control socket.
#[derive(Clone, Debug)]
pub struct ProcessPlace {
    control_socket: PathBuf,
}

/// The connection to a process. The process continues when it is dropped.
pub struct PortsProcess {
    stream: Arc<UnixStream>,
    /// `None` in another PID namespace.
    pid: Option<Pid>,
    reports: mpsc::Receiver<io::Result<PortsReport>>,
    _reader: JoinSet<()>,
}

/// A process that has sent its sockets.
struct GreetedProcess {
    stream: UnixStream,
    reader: MessageReader,
    pid: Option<Pid>,
    sockets: Vec<PortSocket>,
}

impl ProcessPlace {
    /// Returns the place for the daemon with this control socket.
    pub fn next_to(control_socket: &Path) -> Self {
        let control_socket = control_socket.to_owned();
        Self { control_socket }
    }

    /// Returns the networks that may have a process.
    pub fn networks(&self) -> BTreeSet<NetworkId> {
        let files = fs::read_dir(self.control_socket.with_file_name("."))
            .into_iter()
            .flatten();
        let network = |file: fs::DirEntry| {
            let name = file.file_name().into_string().ok()?;
            let id = name.strip_prefix("ports-")?.strip_suffix(".sock")?;
            Some(NetworkId(id.parse().ok()?))
        };
        files.flatten().filter_map(network).collect()
    }

    /// Notifies all processes that the new control socket belongs to a daemon that will use them. Otherwise they would end.
    pub async fn announce_daemon(&self) {
        for network in self.networks() {
            // The process may have ended.
            let _ = UnixStream::connect(self.socket(network)).await;
        }
    }

    /// Returns the sockets of the process of a network; empty if it has none.
    pub async fn sockets(&self, network: NetworkId) -> Vec<PortSocket> {
        let found = self.connect(network).await;
        found.map(|found| found.sockets).unwrap_or_default()
    }

    /// Connects to the process of a network. Starts one, unless there is one of this program in this namespace. `ended` is notified when
    /// it ends.
    pub async fn attach(
        &self,
        network: NetworkId,
        namespace: &fs::File,
        ended: &Arc<Notify>,
    ) -> io::Result<PortsProcess> {
        let mut former = self.connect(network).await;
        if let Some(cut_off) =
            former.take_if(|former| former.has("ns/net", namespace.metadata()) == Some(false))
        {
            // Its connections would wait forever.
            self.end(network, Some(cut_off)).await;
        }
        if let Some(usable) =
            former.take_if(|former| former.has("exe", fs::metadata(OWN_PROGRAM)) == Some(true))
        {
            return Ok(PortsProcess::new(usable, ended));
        }
        let started = within_limit(self.start(network, namespace)).await?;
        if let Some(former) = former {
            // It now finds the socket of its successor, and releases the ports.
            former.close().await;
        }
        Ok(PortsProcess::new(started, ended))
    }

    /// Ends the processes of a network, and their connections. The daemon must have dropped its [`PortsProcess`].
    pub async fn stop(&self, network: NetworkId) {
        self.end(network, self.connect(network).await).await;
    }

    /// Ends the processes of all networks.
    pub async fn stop_all(&self) {
        for network in self.networks() {
            self.stop(network).await;
        }
    }

    async fn end(&self, network: NetworkId, process: Option<GreetedProcess>) {
        // A process ends without this file. It may be missing.
        let _ = fs::remove_file(self.socket(network));
        if let Some(process) = process {
            process.close().await;
        }
    }

    fn socket(&self, network: NetworkId) -> PathBuf {
        let name = format!("ports-{}.sock", network.0);
        self.control_socket.with_file_name(name)
    }

    async fn connect(&self, network: NetworkId) -> Option<GreetedProcess> {
        let stream = UnixStream::connect(self.socket(network)).await.ok()?;
        let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
        let pid = pid.filter(|pid| *pid > 0).map(Pid::from_raw);
        let greeted = within_limit(GreetedProcess::read(stream, pid)).await;
        if greeted.as_ref().is_err_and(is_hung) {
            kill_process(pid).await;
        }
        greeted.ok()
    }

    async fn start(&self, network: NetworkId, namespace: &fs::File) -> io::Result<GreetedProcess> {
        let (ours, theirs) = UnixStream::pair()?;
        let child = Command::new(OWN_PROGRAM)
            .arg0("weft")
            .arg(ARGUMENT)
            .env_clear()
            .current_dir("/")
            .stdin(OwnedFd::from(theirs.into_std()?))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let start = ProcessStart {
            socket: std::path::absolute(self.socket(network))?,
            control_socket: self.control_socket.clone(),
        };
        protocol::send(&ours, &start, Some(namespace.as_fd())).await?;
        let pid = child.id().map(|pid| Pid::from_raw(pid.cast_signed()));
        GreetedProcess::read(ours, pid).await
    }
}

impl GreetedProcess {
    async fn read(stream: UnixStream, pid: Option<Pid>) -> io::Result<Self> {
        let mut reader = MessageReader::default();
        let mut sockets = Vec::new();
        loop {
            let message: serde_json::Value = reader.next(&stream).await?;
            match message.as_bool() {
                Some(true) => sockets.push(PortSocket::adopt(reader.descriptor()?)?),
                Some(false) => break,
                None => return Err(failure(serde_json::from_value(message)?)),
            }
        }
        Ok(Self {
            stream,
            reader,
            pid,
            sockets,
        })
    }

    /// Returns whether a link in `/proc` leads to this file; `None` if that is unknown.
    fn has(&self, link: &str, wanted: io::Result<fs::Metadata>) -> Option<bool> {
        let actual = fs::metadata(format!("/proc/{}/{link}", self.pid?)).ok()?;
        let wanted = wanted.ok()?;
        Some((actual.dev(), actual.ino()) == (wanted.dev(), wanted.ino()))
    }

    /// Ends the connection, and waits until the process has checked its socket file.
    async fn close(mut self) {
        let closed = async {
            shutdown(&self.stream, Shutdown::Write)?;
            self.reader.next::<PortsReport>(&self.stream).await
        };
        if within_limit(closed).await.as_ref().is_err_and(is_hung) {
            kill_process(self.pid).await;
        }
    }
}

impl PortsProcess {
    /// Sends a request. After an error, the connection cannot be used.
    pub async fn send(
        &mut self,
        request: &PortsRequest,
        socket: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let sent = within_limit(protocol::send(&self.stream, request, socket)).await;
        match (sent, self.reports.try_recv()) {
            (_, Ok(report)) => Err(failure(report?)),
            (sent, Err(_none)) => self.kill_if_hung(sent).await,
        }
    }

    /// Waits until all requests are in effect. After an error, the connection cannot be used.
    pub async fn confirm(&mut self) -> io::Result<()> {
        let answered = within_limit(async {
            let sent = protocol::send(&self.stream, &PortsRequest::Ping, None).await;
            match self
                .reports
                .recv()
                .await
                .ok_or(io::ErrorKind::UnexpectedEof)??
            {
                PortsReport::Pong(counts) => limits::add_counts(counts),
                report @ PortsReport::Failed(_) => return Err(failure(report)),
            }
            sent
        });
        let answered = answered.await;
        self.kill_if_hung(answered).await
    }

    fn new(greeted: GreetedProcess, ended: &Arc<Notify>) -> Self {
        let stream = Arc::new(greeted.stream);
        let (sender, reports) = mpsc::channel(2);
        let mut task = JoinSet::new();
        task.spawn(read_reports(
            stream.clone(),
            greeted.reader,
            sender,
            ended.clone(),
        ));
        Self {
            stream,
            pid: greeted.pid,
            reports,
            _reader: task,
        }
    }

    async fn kill_if_hung(&self, result: io::Result<()>) -> io::Result<()> {
        if result.as_ref().is_err_and(is_hung) {
            kill_process(self.pid).await;
        }
        result
    }
}

async fn read_reports(
    stream: Arc<UnixStream>,
    mut reader: MessageReader,
    reports: mpsc::Sender<io::Result<PortsReport>>,
    ended: Arc<Notify>,
) {
    loop {
        let report = reader.next(&stream).await;
        let is_last = !matches!(report, Ok(PortsReport::Pong(_)));
        if reports.send(report).await.is_err() || is_last {
            return ended.notify_one();
        }
    }
}

fn failure(report: PortsReport) -> io::Error {
    match report {
        PortsReport::Failed(reason) => io::Error::other(reason),
        PortsReport::Pong(_) => io::ErrorKind::InvalidData.into(),
    }
}

/// Waits in two halves, so that a pause of the daemon itself is not taken for one of the process.
async fn within_limit<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut work = std::pin::pin!(work);
    for _half in 0..2 {
        if let Ok(done) = timeout(ANSWER_WITHIN / 2, &mut work).await {
            return done;
        }
    }
    Err(io::Error::new(
        io::ErrorKind::TimedOut,
        "it does not respond",
    ))
}

fn is_hung(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::TimedOut
}

/// Kills a process, and waits until the kernel has closed its sockets.
async fn kill_process(pid: Option<Pid>) {
    let Some(pid) = pid else {
        return;
    };
    // It may have ended.
    let _ = kill(pid, Signal::SIGKILL);
    let ended = async {
        while is_running(pid) {
            sleep(CHECK_EVERY).await;
        }
    };
    // A process that is blocked in the kernel must not block the ports of other networks.
    let _ = timeout(ENDS_WITHIN, ended).await;
}

fn is_running(pid: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| !status.contains("State:\tZ"))
}
