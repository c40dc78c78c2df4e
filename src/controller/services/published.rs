//! The sockets of published ports. They keep other programs from a port, and pass the connections of the host itself and of its
//! containers to the service. The packets of all other clients never reach them.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
    sync::Arc,
    time::Duration,
};

use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, bind, listen, setsockopt, socket,
    sockopt::{IpFreebind, Ipv6V6Only, ReuseAddr},
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinSet,
    time::{sleep, timeout},
};
use weft_core::model::{Name, NetworkId, Port, PortProtocol, ServiceRecord};

/// Maximum number of local clients of a socket. Further connections wait, and datagrams of further senders are dropped.
const CLIENTS_MAX: usize = 1_024;
/// Time without a reply after which a UDP client is forgotten.
const UDP_IDLE: Duration = Duration::from_secs(30);
const DATAGRAM_MAX: usize = 65_535;
/// Pause after an error of a socket, so that a permanent one does not use a processor.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The open ports of this host.
#[derive(Default)]
pub(super) struct PublishedPorts(BTreeMap<Port, (PortTarget, JoinSet<()>)>);

#[derive(PartialEq, Eq)]
struct PortTarget {
    service: (NetworkId, Name),
    address: SocketAddr,
    on: BTreeSet<IpAddr>,
}

impl PublishedPorts {
    /// Opens the ports of these services, and closes all others. Returns the ports that cannot be opened.
    pub(super) async fn set(&mut self, services: &[ServiceRecord]) -> BTreeMap<Port, io::Error> {
        let wanted: BTreeMap<Port, PortTarget> = services.iter().flat_map(targets).collect();
        let stale = self
            .0
            .extract_if(.., |port, (target, _)| wanted.get(port) != Some(target));
        let mut closed = BTreeSet::new();
        for (port, (_, mut tasks)) in stale.collect::<Vec<_>>() {
            closed.insert(port);
            tasks.shutdown().await;
        }
        let mut failed = BTreeMap::new();
        for (port, target) in wanted {
            let Entry::Vacant(entry) = self.0.entry(port) else {
                continue;
            };
            match open(port, &target) {
                Ok(tasks) => {
                    entry.insert((target, tasks));
                }
                // The tasks of UDP clients end later, and have the previous socket until then.
                Err(_) if closed.contains(&port) => {
                    failed.insert(port, io::ErrorKind::ResourceBusy.into());
                }
                Err(error) => {
                    failed.insert(port, error);
                }
            }
        }
        failed
    }

    /// Checks that a port is open already, or could be opened at these addresses.
    pub(super) fn probe(&self, port: Port, on: &BTreeSet<IpAddr>) -> io::Result<()> {
        if self.0.contains_key(&port) {
            return Ok(());
        }
        bind_all(port, on).map(drop)
    }

    /// Returns the open ports of a network, each with its addresses.
    pub(super) fn of(&self, network: NetworkId) -> BTreeMap<Port, BTreeSet<IpAddr>> {
        let own = self.0.iter().filter(|(_, (it, _))| it.service.0 == network);
        own.map(|(port, (it, _))| (*port, it.on.clone())).collect()
    }
}

fn targets(service: &ServiceRecord) -> impl Iterator<Item = (Port, PortTarget)> {
    service.spec.publish.iter().filter_map(|published| {
        let target = PortTarget {
            service: (service.network, service.name.clone()),
            address: SocketAddr::new(
                *service.addresses.first()?,
                service.spec.port_for(published)?,
            ),
            on: service.spec.on.clone(),
        };
        Some((published.port, target))
    })
}

fn bind_all(port: Port, on: &BTreeSet<IpAddr>) -> io::Result<Vec<OwnedFd>> {
    if !on.is_empty() {
        return on.iter().map(|address| bound(*address, port)).collect();
    }
    let socket = match bound(Ipv6Addr::UNSPECIFIED.into(), port) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            bound(Ipv4Addr::UNSPECIFIED.into(), port)?
        }
        both_families => both_families?,
    };
    Ok(vec![socket])
}

fn open(port: Port, target: &PortTarget) -> io::Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    for socket in bind_all(port, &target.on)? {
        if port.protocol == PortProtocol::Tcp {
            listen(&socket, Backlog::MAXCONN)?;
        }
        match port.protocol {
            PortProtocol::Tcp => tasks.spawn(pass_tcp(
                TcpListener::from_std(socket.into())?,
                target.address,
            )),
            PortProtocol::Udp => tasks.spawn(pass_udp(
                UdpSocket::from_std(socket.into())?,
                target.address,
            )),
        };
    }
    Ok(tasks)
}

/// Binds a socket, also to an address that another host has at the moment.
fn bound(address: IpAddr, port: Port) -> io::Result<OwnedFd> {
    let is_tcp = port.protocol == PortProtocol::Tcp;
    let family = if address.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let kind = if is_tcp {
        SockType::Stream
    } else {
        SockType::Datagram
    };
    let socket = socket(
        family,
        kind,
        SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
        None,
    )?;
    setsockopt(&socket, IpFreebind, &true)?;
    // With UDP, the option would share the port.
    setsockopt(&socket, ReuseAddr, &is_tcp)?;
    if address.is_ipv6() {
        setsockopt(&socket, Ipv6V6Only, &false)?;
    }
    bind(
        socket.as_raw_fd(),
        &SockaddrStorage::from(SocketAddr::new(address, port.number)),
    )?;
    Ok(socket)
}

async fn pass_tcp(listener: TcpListener, service: SocketAddr) {
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            Some(_ended) = clients.join_next() => {}
            accepted = listener.accept(), if clients.len() < CLIENTS_MAX => match accepted {
                Ok((mut client, _)) => drop(clients.spawn(async move {
                    let mut server = TcpStream::connect(service).await?;
                    client.set_nodelay(true)?;
                    server.set_nodelay(true)?;
                    copy_bidirectional(&mut client, &mut server).await
                })),
                Err(_) => sleep(ERROR_PAUSE).await,
            },
        }
    }
}

async fn pass_udp(socket: UdpSocket, service: SocketAddr) {
    let socket = Arc::new(socket);
    let (mut flows, mut replies) = (BTreeMap::new(), JoinSet::new());
    let mut buffer = Vec::with_capacity(DATAGRAM_MAX);
    loop {
        buffer.clear();
        let client = tokio::select! {
            Some(Ok(idle)) = replies.join_next() => {
                flows.remove(&idle);
                continue;
            }
            received = socket.recv_buf_from(&mut buffer) => match received {
                Ok((_, client)) => client,
                Err(_) => {
                    sleep(ERROR_PAUSE).await;
                    continue;
                }
            },
        };
        if !flows.contains_key(&client)
            && flows.len() < CLIENTS_MAX
            && let Ok(flow) = connect(service).await
        {
            replies.spawn(pass_replies(flow.clone(), socket.clone(), client));
            flows.insert(client, flow);
        }
        if let Some(flow) = flows.get(&client) {
            let _lost = flow.send(&buffer).await;
        }
    }
}

async fn connect(service: SocketAddr) -> io::Result<Arc<UdpSocket>> {
    let any: IpAddr = match service {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let flow = UdpSocket::bind((any, 0)).await?;
    flow.connect(service).await?;
    Ok(Arc::new(flow))
}

/// Returns the client when its flow is idle, or has failed.
async fn pass_replies(
    flow: Arc<UdpSocket>,
    socket: Arc<UdpSocket>,
    client: SocketAddr,
) -> SocketAddr {
    let mut buffer = Vec::with_capacity(DATAGRAM_MAX);
    while let Ok(Ok(_)) = timeout(UDP_IDLE, flow.recv_buf(&mut buffer)).await {
        let _lost = socket.send_to(&buffer, client).await;
        buffer.clear();
    }
    client
}
