//! Passes datagrams. Each flow, from one port of a client to one address of the host, has a socket to its backend.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, SocketAddr},
    os::fd::{AsFd, AsRawFd},
    rc::{Rc, Weak},
    time::Duration,
};

use nix::{
    libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo},
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
    },
};
use socket2::{SockRef, Type};
use tokio::{
    io::Interest,
    net::UdpSocket,
    task::{AbortHandle, JoinSet, yield_now},
    time::{Instant, sleep, timeout},
};
use weft_core::services::choice::BackendChoice;

use super::{
    ERROR_PAUSE, PortRoute, ServiceBackends, SharedState,
    sources::{canonical, with_family_of},
};
use crate::{PortLimit, PortSocket, SocketKey};

/// Time without a datagram after which a flow ends, as in the kernel's connection tracking.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// Interval at which idle flows are removed.
const EXPIRE_EVERY: Duration = Duration::from_secs(10);
const DATAGRAM_MAX: usize = 65_535;
/// Maximum length of a first datagram that is kept, for another backend if this one refuses it.
const REPEATED_MAX: usize = 1_500;
/// Number of datagrams after which other tasks run.
const TURN: usize = 32;

/// The addresses as the socket of the port has them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FlowKey {
    socket: SocketKey,
    client: SocketAddr,
    local: Option<IpAddr>,
}

struct UdpFlow {
    socket: Rc<UdpSocket>,
    route: PortRoute,
    /// The first address of the backend.
    backend: IpAddr,
    /// Whether it is in [`FlowTable::source_ports`].
    has_source_port: bool,
    /// The number of backends that have refused the flow.
    refusals: usize,
    unanswered: Option<Box<[u8]>>,
    used: Instant,
    replies: AbortHandle,
}

/// The flows of all ports.
#[derive(Default)]
pub(super) struct UdpFlows(RefCell<FlowTable>);

#[derive(Default)]
struct FlowTable {
    flows: BTreeMap<FlowKey, UdpFlow>,
    by_use: BTreeSet<(Instant, FlowKey)>,
    /// The clients and target ports of the flows with the port of their client. A second such flow could not tell its replies apart.
    source_ports: BTreeSet<(SocketAddr, u16)>,
    tasks: JoinSet<()>,
    /// Empty until the first datagram.
    buffer: Vec<u8>,
}

/// What a new flow of a port needs.
#[derive(Clone)]
struct UdpPort {
    /// Weak, so that the port is free as soon as it is removed.
    socket: Weak<PortSocket>,
    route: PortRoute,
    shared: Rc<SharedState>,
}

/// Returns the task that receives the datagrams of a port.
pub(super) fn listen(
    socket: Rc<PortSocket>,
    route: PortRoute,
    shared: Rc<SharedState>,
) -> io::Result<impl Future<Output = ()>> {
    let port = UdpPort {
        socket: Rc::downgrade(&socket),
        route,
        shared,
    };
    let listener = UdpSocket::from_std(socket.duplicate()?.into())?;
    Ok(async move {
        loop {
            for _ in 0..TURN {
                let receive = || port.receive(&socket);
                let received = listener.async_io(Interest::READABLE, receive);
                if let Ok(Err(_failed)) = timeout(EXPIRE_EVERY, received).await {
                    sleep(ERROR_PAUSE).await;
                }
                port.shared.flows.0.borrow_mut().expire();
            }
            yield_now().await;
        }
    })
}

impl UdpFlows {
    /// Evicts the flows that have been idle for the longest time, until at most `limit` are left. Returns whether it has evicted any.
    pub(super) fn evict(&self, limit: usize) -> bool {
        self.0.borrow_mut().evict(limit)
    }

    pub(super) fn close_port(&self, socket: SocketKey) {
        self.0.borrow_mut().remove_if(|key, _| key.socket == socket);
    }

    /// Ends the flows to the backends of a service that are no longer among the nearest ready ones. Their next datagram selects another.
    pub(super) fn handle_backends(&self, service: &Rc<ServiceBackends>, before: &BackendChoice) {
        let now = service.choice();
        let nearest = now.nearest();
        let former = before.groups.iter().flatten().flatten();
        let left: BTreeSet<_> = former
            .filter(|backend| !nearest.contains(backend))
            .collect();
        if !left.is_empty() {
            let has_left = |flow: &UdpFlow| {
                Rc::ptr_eq(&flow.route.backends, service) && left.contains(&flow.backend)
            };
            self.0.borrow_mut().remove_if(|_, flow| has_left(flow));
        }
    }
}

impl UdpPort {
    /// Passes one datagram of a client to its backend.
    fn receive(&self, socket: &PortSocket) -> io::Result<()> {
        let table = &mut *self.shared.flows.0.borrow_mut();
        let mut buffer = std::mem::take(&mut table.buffer);
        buffer.resize(DATAGRAM_MAX, 0);
        let received = receive_from(socket, &mut buffer);
        if let Ok((length, key)) = received {
            if !table.flows.contains_key(&key) {
                self.open_flow(table, key, &buffer[..length]);
            } else if let Some(flow) = table.touch(key)
                && SockRef::from(&*flow.socket)
                    .send(&buffer[..length])
                    .is_err_and(|error| is_refusal(&error))
            {
                self.move_flow(table, key, Some(&buffer[..length]));
            }
        }
        table.buffer = buffer;
        received.map(drop)
    }

    fn open_flow(&self, table: &mut FlowTable, key: FlowKey, datagram: &[u8]) {
        let choice = self.route.backends.choice();
        let client = canonical(key.client);
        let Some(backend @ [first, ..]) = choice.for_flow(client).next() else {
            return PortLimit::NoBackend.count();
        };
        table.evict(self.shared.capacity.flows_max().saturating_sub(1));
        let has_source_port = !table.source_ports.contains(&(client, self.route.port));
        let source = if has_source_port {
            client
        } else {
            (client.ip(), 0).into()
        };
        let socket =
            self.shared
                .sources
                .borrow()
                .connect(Type::DGRAM, source, backend, self.route.port);
        let Ok(socket) = socket.and_then(|socket| UdpSocket::from_std(socket.into())) else {
            return PortLimit::Flows.count();
        };
        send(&socket, Some(datagram));
        let socket = Rc::new(socket);
        while table.tasks.try_join_next().is_some() {}
        let flow = UdpFlow {
            replies: table
                .tasks
                .spawn_local(self.clone().pass_replies(socket.clone(), key)),
            socket,
            route: self.route.clone(),
            backend: *first,
            has_source_port,
            refusals: 0,
            unanswered: (datagram.len() <= REPEATED_MAX).then(|| datagram.into()),
            used: Instant::now(),
        };
        table.source_ports.insert((client, self.route.port));
        table.by_use.insert((flow.used, key));
        table.flows.insert(key, flow);
    }

    /// Connects a flow to the next backend after a refusal, and repeats this datagram or its first one. The flow ends after the last.
    fn move_flow(&self, table: &mut FlowTable, key: FlowKey, datagram: Option<&[u8]>) {
        let choice = self.route.backends.choice();
        let moved = table.flows.get_mut(&key).and_then(|flow| {
            flow.refusals += 1;
            let next = choice.for_flow(canonical(key.client)).nth(flow.refusals)?;
            let address = with_family_of(flow.socket.local_addr().ok()?.ip(), next)?;
            let server = SocketAddr::new(address, self.route.port);
            SockRef::from(&*flow.socket).connect(&server.into()).ok()?;
            flow.backend = *next.first()?;
            send(&flow.socket, datagram.or(flow.unanswered.as_deref()));
            Some(())
        });
        if moved.is_none() {
            PortLimit::NoBackend.count();
            table.remove(key);
        }
    }

    async fn pass_replies(self, socket: Rc<UdpSocket>, key: FlowKey) {
        loop {
            let passed = socket.async_io(Interest::READABLE | Interest::ERROR, || {
                self.pass_reply(&socket, key)
            });
            if passed.await.is_err_and(|error| is_refusal(&error)) {
                self.move_flow(&mut self.shared.flows.0.borrow_mut(), key, None);
            }
        }
    }

    fn pass_reply(&self, socket: &UdpSocket, key: FlowKey) -> io::Result<()> {
        let table = &mut *self.shared.flows.0.borrow_mut();
        let length =
            nix::sys::socket::recv(socket.as_raw_fd(), &mut table.buffer, MsgFlags::empty())?;
        if let Some(flow) = table.touch(key) {
            flow.unanswered = None;
        }
        if let Some(port) = self.socket.upgrade() {
            let datagram = &table.buffer[..length];
            // A broadcast address cannot be the source. As in a network, a datagram can be lost.
            let _ = send_to(&port, datagram, key.client, key.local)
                .or_else(|_| send_to(&port, datagram, key.client, None));
        }
        Ok(())
    }
}

impl FlowTable {
    /// Notes that a flow is in use.
    fn touch(&mut self, key: FlowKey) -> Option<&mut UdpFlow> {
        let flow = self.flows.get_mut(&key)?;
        self.by_use.remove(&(flow.used, key));
        flow.used = Instant::now();
        self.by_use.insert((flow.used, key));
        Some(flow)
    }

    fn remove(&mut self, key: FlowKey) -> Option<UdpFlow> {
        let flow = self.flows.remove(&key)?;
        self.by_use.remove(&(flow.used, key));
        if flow.has_source_port {
            self.source_ports
                .remove(&(canonical(key.client), flow.route.port));
        }
        flow.replies.abort();
        Some(flow)
    }

    fn remove_if(&mut self, is_removed: impl Fn(&FlowKey, &UdpFlow) -> bool) {
        let removed = self
            .flows
            .iter()
            .filter(|(key, flow)| is_removed(key, flow));
        for key in removed.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.remove(key);
        }
    }

    fn evict(&mut self, limit: usize) -> bool {
        let is_over_limit = self.flows.len() > limit;
        while self.flows.len() > limit
            && let Some(&(_, oldest)) = self.by_use.first()
        {
            PortLimit::Flows.count();
            self.remove(oldest);
        }
        is_over_limit
    }

    fn expire(&mut self) {
        while let Some(&(used, oldest)) = self.by_use.first()
            && used.elapsed() >= IDLE_MAX
        {
            self.remove(oldest);
        }
    }
}

fn is_refusal(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ConnectionRefused
}

/// Sends the datagram of a new backend. As in a network, it can be lost; the task of the flow finds a refusal.
fn send(socket: &UdpSocket, datagram: Option<&[u8]>) {
    if let Some(datagram) = datagram {
        let _ = SockRef::from(socket).send(datagram);
    }
}

fn receive_from(socket: &PortSocket, buffer: &mut [u8]) -> io::Result<(usize, FlowKey)> {
    let mut control = [0; 64];
    let buffers = &mut [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrStorage>(
        socket.as_fd().as_raw_fd(),
        buffers,
        Some(&mut control),
        MsgFlags::empty(),
    )?;
    let sender = message.address.ok_or(io::ErrorKind::InvalidData)?;
    let v4 = sender
        .as_sockaddr_in()
        .map(|address| SocketAddr::from(*address));
    let v6 = sender
        .as_sockaddr_in6()
        .map(|address| SocketAddr::from(*address));
    let mut local = None;
    for message in message.cmsgs()? {
        if let ControlMessageOwned::Ipv4PacketInfo(info) = message {
            local = Some(info.ipi_spec_dst.s_addr.to_ne_bytes().into());
        } else if let ControlMessageOwned::Ipv6PacketInfo(info) = message {
            local = Some(info.ipi6_addr.s6_addr.into());
        }
    }
    let key = FlowKey {
        socket: socket.key(),
        client: v4.or(v6).ok_or(io::ErrorKind::InvalidData)?,
        local,
    };
    Ok((message.bytes, key))
}

fn send_to(
    socket: &PortSocket,
    datagram: &[u8],
    client: SocketAddr,
    local: Option<IpAddr>,
) -> nix::Result<usize> {
    let send = |control: &[ControlMessage<'_>]| {
        let client = SockaddrStorage::from(client);
        sendmsg(
            socket.as_fd().as_raw_fd(),
            &[IoSlice::new(datagram)],
            control,
            MsgFlags::empty(),
            Some(&client),
        )
    };
    match local {
        None => send(&[]),
        Some(IpAddr::V4(local)) => send(&[ControlMessage::Ipv4PacketInfo(&in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: in_addr {
                s_addr: u32::from_ne_bytes(local.octets()),
            },
            ipi_addr: in_addr { s_addr: 0 },
        })]),
        Some(IpAddr::V6(local)) => send(&[ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
            ipi6_addr: in6_addr {
                s6_addr: local.octets(),
            },
            ipi6_ifindex: 0,
        })]),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::task::LocalSet;
    use weft_core::model::{Port, PortProtocol};

    use super::{super::PortsServer, *};

    #[tokio::test(start_paused = true)]
    async fn flow_ends_when_it_has_been_idle_for_two_minutes() {
        let shared = PortsServer::new().unwrap().shared;
        let socket = SocketKey {
            port: Port {
                protocol: PortProtocol::Udp,
                number: 0,
            },
            address: Some(Ipv4Addr::LOCALHOST.into()),
        };
        let route = PortRoute {
            backends: Rc::default(),
            published: socket.port,
            port: 53,
        };
        let [idle, used] = [1, 2].map(|port| FlowKey {
            socket,
            client: (Ipv4Addr::LOCALHOST, port).into(),
            local: None,
        });
        for key in [idle, used] {
            add_flow(&shared, key, &route).await;
        }
        let table = || shared.flows.0.borrow_mut();
        let tasks = LocalSet::new();
        let bound = Rc::new(PortSocket::bind(socket).unwrap());
        tasks.spawn_local(listen(bound, route, shared.clone()).unwrap());

        tasks.run_until(sleep(Duration::from_secs(115))).await;
        assert!(table().touch(used).is_some() && table().flows.len() == 2);
        tasks.run_until(sleep(Duration::from_secs(20))).await;

        assert!(table().flows.keys().eq([&used]));
        assert!(table().source_ports.iter().eq([&(used.client, 53)]));
    }

    async fn add_flow(shared: &SharedState, key: FlowKey, route: &PortRoute) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let table = &mut *shared.flows.0.borrow_mut();
        let flow = UdpFlow {
            socket: Rc::new(socket),
            route: route.clone(),
            backend: Ipv4Addr::LOCALHOST.into(),
            has_source_port: true,
            refusals: 0,
            unanswered: None,
            used: Instant::now(),
            replies: table.tasks.spawn(std::future::pending()),
        };
        table.source_ports.insert((key.client, route.port));
        table.by_use.insert((flow.used, key));
        table.flows.insert(key, flow);
    }
}
