//! A probe in a container that resolves and contacts another container by name. This file has both sides: the controlling
//! one and the one in the container.

use std::{
    io::{BufRead, ErrorKind, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::EngineHost;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout},
    time::{Instant, timeout},
};

use crate::net;

/// Docker's DNS resolver in every container.
pub(crate) const RESOLVER: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 11), 53);
/// Pause between two attempts.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// Time limit of one attempt.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// Time limit of each step.
const LIMIT: Duration = Duration::from_secs(120);

/// The controlling side. The probe waits until the name resolves and the container responds, then until neither is the
/// case, and repeats.
pub(crate) struct Probe {
    _child: Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Probe {
    /// Starts a probe in a container for a name that does not exist yet.
    pub(crate) async fn start(
        host: &EngineHost,
        container: &str,
        name: &str,
    ) -> anyhow::Result<Self> {
        let namespace = net::namespace(host, container).await?;
        let mut child = net::own_command(&namespace, &["--probe", name])?.spawn()?;
        let stdin = child.stdin.take().context("no standard input")?;
        let stdout = child.stdout.take().context("no standard output")?;
        let mut probe = Self {
            _child: child,
            stdin,
            lines: BufReader::new(stdout).lines(),
        };
        probe.until("looking", Instant::now()).await?;
        Ok(probe)
    }

    /// Waits for the next event of the probe, which must be `what`. Returns the time since `begun`.
    pub(crate) async fn until(&mut self, what: &str, begun: Instant) -> anyhow::Result<Duration> {
        let line = timeout(LIMIT, self.lines.next_line()).await;
        let line = line.with_context(|| format!("timeout: the probe did not report {what}"))??;
        ensure!(
            line.as_deref() == Some(what),
            "expected {what} from the probe, got {line:?}"
        );
        Ok(begun.elapsed())
    }

    /// Waits until the container no longer responds. Returns the time from `begun` to the first packet without a
    /// response.
    pub(crate) async fn until_silent(&mut self, begun: Instant) -> anyhow::Result<Duration> {
        let line = timeout(LIMIT, self.lines.next_line()).await;
        let line = line
            .context("timeout: the container still responds")??
            .unwrap_or_default();
        let ago = line.strip_prefix("silent ").context(line.clone())?;
        let ago = Duration::from_micros(ago.parse()?);
        Ok(begun.elapsed().saturating_sub(ago))
    }

    /// Starts the next step of the probe.
    pub(crate) async fn proceed(&mut self) -> anyhow::Result<()> {
        Ok(self.stdin.write_all(b"on\n").await?)
    }
}

/// The side in the container: waits until the name resolves and the container responds; after a line on standard input,
/// until the name is removed and the container no longer responds; after another line it repeats.
pub(crate) fn watch_for(name: &str) -> anyhow::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(RESOLVER)?;
    socket.set_read_timeout(Some(WAIT_MAX))?;
    let report = |what: &str| {
        println!("{what}");
        std::io::stdout().flush()
    };
    let read_line = || std::io::stdin().lock().lines().next().transpose();
    ensure!(resolve(&socket, name).is_none(), "{name} already resolves");
    report("looking")?;
    loop {
        let address = loop {
            match resolve(&socket, name) {
                Some(address) => break address,
                None => std::thread::sleep(CHECK_INTERVAL),
            }
        };
        report("resolved")?;
        // Packets are lost until the interface is up. A long wait for each would round the result to that time.
        while !answers(address, CHECK_INTERVAL) {
            std::thread::sleep(CHECK_INTERVAL);
        }
        report("reached")?;
        if read_line()?.is_none() {
            return Ok(());
        }
        let silence = std::thread::spawn(move || silent_since(address));
        while resolve(&socket, name).is_some() {
            std::thread::sleep(CHECK_INTERVAL);
        }
        report("gone")?;
        let since = silence
            .join()
            .ok()
            .context("a thread of the probe has panicked")?;
        report(&format!("silent {}", since.elapsed().as_micros()))?;
        if read_line()?.is_none() {
            return Ok(());
        }
    }
}

/// Returns the time of the first packet without a response.
fn silent_since(address: IpAddr) -> Instant {
    loop {
        let begun = Instant::now();
        if !answers(address, WAIT_MAX) {
            return begun;
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
}

/// The port is closed, so a refused connection proves that the packet got a response.
fn answers(address: IpAddr, limit: Duration) -> bool {
    let refused = TcpStream::connect_timeout(&SocketAddr::new(address, 9), limit);
    matches!(refused, Err(error) if error.kind() == ErrorKind::ConnectionRefused)
}

/// Resolves a name; `None` if there is no response.
fn resolve(socket: &UdpSocket, name: &str) -> Option<IpAddr> {
    // The random id rejects late responses to an earlier query.
    let id = rand::random::<[u8; 2]>();
    let mut query = id.to_vec();
    query.extend_from_slice(&[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    query.push(u8::try_from(name.len()).ok()?);
    query.extend_from_slice(name.as_bytes());
    query.extend_from_slice(&[0, 0, 1, 0, 1]);
    socket.send(&query).ok()?;
    let mut answer = [0; 512];
    let length = loop {
        let length = socket.recv(&mut answer).ok()?;
        if answer.get(..2)? == id {
            break length;
        }
    };
    let answer = answer.get(..length)?;
    // No error and at least one record: the response ends with the address (RFC 1035 §4.1).
    if answer.get(3)? & 0xf != 0 || answer.get(6..8)? == [0, 0] {
        return None;
    }
    let end: [u8; 4] = *answer.last_chunk()?;
    Some(IpAddr::from(end))
}
