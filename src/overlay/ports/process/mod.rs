//! The process `weft-ports`. It has one thread, in the namespace of its network.

mod capacity;
mod files;
mod relay;
mod resets;
mod sources;
mod tcp;
mod udp;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io::{self, Write},
    os::fd::AsFd,
    rc::Rc,
    time::Duration,
};

use nix::sched::{CloneFlags, setns};
use rustix::net::{Shutdown, shutdown};
use tokio::{
    net::UnixStream,
    task::{JoinSet, LocalSet},
    time::{sleep, timeout},
};
use weft_core::{
    model::{Name, Port, PortProtocol},
    services::choice::BackendChoice,
};
use weft_privileges::CapabilitySet;

use self::{
    capacity::Capacity,
    files::{ProcessFiles, ProcessRole},
    relay::Relay,
    resets::BackendResets,
    sources::SourceRules,
    udp::UdpFlows,
};
use crate::{
    PortSocket, PortsConfig, PortsRequest, SocketKey, SocketTarget, limits,
    protocol::{self, MessageReader, PortsReport, ProcessStart},
};

/// The argument with which the program calls [`run`].
pub const ARGUMENT: &str = "ports-process";

/// Interval at which a process without a daemon checks its files.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Time limit for a write to a daemon.
const WRITE_WITHIN: Duration = Duration::from_secs(10);
/// Pause after an error of a socket, so that a permanent one does not use a processor.
const ERROR_PAUSE: Duration = Duration::from_millis(20);

/// The capabilities to bind the address of a client, and its port if that is below 1024.
const CAPABILITIES: CapabilitySet = CapabilitySet::NET_RAW.union(CapabilitySet::NET_BIND_SERVICE);

/// What the tasks of the process share.
struct SharedState {
    sources: RefCell<SourceRules>,
    capacity: Capacity,
    flows: UdpFlows,
    relay: Relay,
    /// Connections outlive their port.
    connections: RefCell<JoinSet<()>>,
    resets: BackendResets,
}

/// The backends of a service.
#[derive(Default)]
struct ServiceBackends {
    choice: RefCell<Rc<BackendChoice>>,
    /// The number of its TCP connections so far.
    turn: Cell<usize>,
}

/// Where the clients of a socket are connected.
#[derive(Clone)]
struct PortRoute {
    backends: Rc<ServiceBackends>,
    published: Port,
    /// The port of the backends.
    port: u16,
}

struct ServedSocket {
    socket: Rc<PortSocket>,
    /// `None` until it is configured.
    target: Option<SocketTarget>,
    /// Empty while its service has no ready backend.
    task: JoinSet<()>,
}

/// The sockets and services of the process.
struct PortsServer {
    shared: Rc<SharedState>,
    sockets: BTreeMap<SocketKey, ServedSocket>,
    services: BTreeMap<Name, Rc<ServiceBackends>>,
}

/// Runs the process. Its standard input is a socket to the daemon.
pub fn run() -> io::Result<()> {
    // Signals of the daemon's terminal must not end this process.
    nix::unistd::setsid()?;
    nix::sys::prctl::set_name(crate::PROCESS_NAME)?;
    let daemon = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    daemon.set_nonblocking(true)?;
    let failures = daemon.try_clone()?;
    // Without one of its tasks, clients would wait forever. If the process ends, the daemon starts another one.
    std::panic::set_hook(Box::new(move |panic| {
        report_failure(&failures, format!("it {panic}").replace('\n', " "));
        std::process::abort();
    }));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let failures = daemon.try_clone()?;
    let served = LocalSet::new().block_on(&runtime, async {
        serve(UnixStream::from_std(daemon)?).await
    });
    served.inspect_err(|error| report_failure(&failures, error.to_string()))
}

/// The standard input is another descriptor of the first connection.
fn close(daemon: Option<UnixStream>) {
    if let Some(daemon) = daemon {
        // The daemon may have ended.
        let _ = shutdown(&daemon, Shutdown::Both);
    }
}

fn report_failure(mut daemon: &std::os::unix::net::UnixStream, reason: String) {
    // This process has no log of its own, so without its first daemon the report has no reader.
    let _ =
        protocol::encode(&PortsReport::Failed(reason)).and_then(|report| daemon.write_all(&report));
}

async fn serve(first: UnixStream) -> io::Result<()> {
    let mut reader = MessageReader::default();
    let start: ProcessStart = reader.next(&first).await?;
    let mut files = ProcessFiles::create(&start)?;
    setns(reader.descriptor()?, CloneFlags::CLONE_NEWNET)?;
    weft_privileges::restrict(CAPABILITIES, None)?;
    let mut server = PortsServer::new()?;
    let mut next = Some(first);
    loop {
        let daemon = match next.take() {
            Some(daemon) => Some(daemon),
            None => timeout(CHECK_EVERY, files.accept()).await.ok(),
        };
        if let Some(daemon) = &daemon {
            files.handle_daemon();
            next = server.serve_daemon(daemon, &files).await?;
        }
        // The daemon waits for the end of its connection, which follows this step.
        match files.role() {
            ProcessRole::Current => close(daemon),
            ProcessRole::Replaced => {
                server.configure(PortsConfig::default()).await?;
                close(daemon);
                break;
            }
            ProcessRole::Unwanted => return server.configure(PortsConfig::default()).await,
        }
    }
    while server.shared.capacity.connections() > 0 && files.role() != ProcessRole::Unwanted {
        sleep(CHECK_EVERY).await;
    }
    Ok(())
}

impl PortsServer {
    fn new() -> io::Result<Self> {
        let shared = SharedState {
            sources: RefCell::default(),
            capacity: Capacity::of_process()?,
            flows: UdpFlows::default(),
            relay: Relay::new()?,
            connections: RefCell::default(),
            resets: BackendResets::default(),
        };
        Ok(Self {
            shared: Rc::new(shared),
            sockets: BTreeMap::new(),
            services: BTreeMap::new(),
        })
    }

    /// Handles requests until the connection ends, or until another one arrives. Returns that one.
    async fn serve_daemon(
        &mut self,
        daemon: &UnixStream,
        files: &ProcessFiles,
    ) -> io::Result<Option<UnixStream>> {
        if !matches!(timeout(WRITE_WITHIN, self.greet(daemon)).await, Ok(Ok(()))) {
            return Ok(None);
        }
        let mut reader = MessageReader::default();
        loop {
            let request = tokio::select! {
                request = reader.next(daemon) => request,
                next = files.accept() => return Ok(Some(next)),
            };
            match request {
                Ok(PortsRequest::Socket) => {
                    self.add_socket(PortSocket::adopt(reader.descriptor()?)?);
                }
                Ok(PortsRequest::Backends(service, choice)) => {
                    self.set_backends(service, choice).await?;
                }
                Ok(PortsRequest::Configure(config)) => self.configure(config).await?,
                Ok(PortsRequest::Reset(backends)) => self.shared.resets.notify(&backends),
                Ok(PortsRequest::Ping) => {
                    let pong = PortsReport::Pong(limits::take_counts());
                    let sent = timeout(WRITE_WITHIN, protocol::send(daemon, &pong, None)).await;
                    if !matches!(sent, Ok(Ok(()))) {
                        return Ok(None);
                    }
                }
                Err(_ended) => return Ok(None),
            }
        }
    }

    async fn greet(&self, daemon: &UnixStream) -> io::Result<()> {
        for served in self.sockets.values() {
            protocol::send(daemon, &true, Some(served.socket.as_fd())).await?;
        }
        protocol::send(daemon, &false, None).await
    }

    /// A known key is the same socket, because no other one could be bound.
    fn add_socket(&mut self, socket: PortSocket) {
        self.sockets
            .entry(socket.key())
            .or_insert_with(|| ServedSocket {
                socket: Rc::new(socket),
                target: None,
                task: JoinSet::new(),
            });
    }

    async fn set_backends(&mut self, service: Name, choice: BackendChoice) -> io::Result<()> {
        let backends = self.services.entry(service).or_default().clone();
        let before = backends.choice.replace(Rc::new(choice));
        self.shared.flows.handle_backends(&backends, &before);
        if before.groups.is_empty() == backends.choice().groups.is_empty() {
            return Ok(());
        }
        self.update_tasks().await
    }

    async fn configure(&mut self, config: PortsConfig) -> io::Result<()> {
        if !config.host.is_empty() {
            self.shared
                .sources
                .replace(SourceRules::new(config.host, config.replaced));
        }
        let mut targets: BTreeMap<SocketKey, SocketTarget> = config
            .sockets
            .into_iter()
            .map(|target| (target.key, target))
            .collect();
        for (key, served) in &mut self.sockets {
            let target = targets.remove(key);
            if served.target != target {
                served.target = target;
                served.task.shutdown().await;
                self.shared.flows.close_port(*key);
            }
        }
        self.sockets.retain(|_, served| served.target.is_some());
        self.shared.capacity.set_sockets(self.sockets.len());
        let targets = self
            .sockets
            .values()
            .filter_map(|served| served.target.as_ref());
        let used = targets.map(|target| {
            let backends = self.services.get(&target.service).cloned();
            (target.service.clone(), backends.unwrap_or_default())
        });
        self.services = used.collect();
        self.update_tasks().await
    }

    /// Lets a TCP port listen exactly while its service has a ready backend.
    async fn update_tasks(&mut self) -> io::Result<()> {
        for (key, served) in &mut self.sockets {
            let route = served.target.as_ref().and_then(|target| {
                let backends = self.services.get(&target.service)?.clone();
                Some(PortRoute {
                    backends,
                    published: key.port,
                    port: target.port,
                })
            });
            let Some(route) = route else {
                continue;
            };
            let socket = served.socket.clone();
            match key.port.protocol {
                PortProtocol::Tcp if route.backends.choice().groups.is_empty() => {
                    served.task.shutdown().await;
                    socket.refuse()?;
                }
                PortProtocol::Tcp | PortProtocol::Udp if !served.task.is_empty() => {}
                PortProtocol::Tcp => drop(served.task.spawn_local(tcp::listen(
                    &socket,
                    route,
                    self.shared.clone(),
                )?)),
                PortProtocol::Udp => drop(served.task.spawn_local(udp::listen(
                    socket,
                    route,
                    self.shared.clone(),
                )?)),
            }
        }
        Ok(())
    }
}

impl ServiceBackends {
    fn choice(&self) -> Rc<BackendChoice> {
        self.choice.borrow().clone()
    }
}
