//! Names for a host that is a member of a network: a server at the network's gateway, inside the network's namespace.
//!
//! systemd-resolved does not use a server at the host's own address on that link. The server forwards no query, so no loop is possible.

pub mod resolved;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::watch,
    task::JoinSet,
};
use weft_core::model::NetworkId;
use weft_dataplane::{OpenSandbox, SandboxId};
use weft_transport::Handle;

use super::{
    DnsClients, DnsService, InstalledRoutes, NameFollower, NameTable, Upstream,
    run::follow,
    server::{SenderSlots, Senders, serve_in_slots},
};

const PORT: u16 = 53;
/// Size of the receive buffer of a server in bytes. The kernel drops further datagrams, whichever endpoint has sent them.
const RECEIVE_BUFFER: usize = 2 << 20;

/// The servers of one host. They end when this value is dropped.
pub struct GatewayDns {
    names: watch::Receiver<NameTable>,
    ttl: Duration,
    servers: BTreeMap<NetworkId, (SandboxId, JoinSet<()>)>,
    /// Shared, so that the descriptors of the daemon do not grow with the networks.
    slots: SenderSlots,
    _follower: JoinSet<()>,
}

impl GatewayDns {
    #[doc(hidden)]
    pub async fn new(
        handle: &Handle,
        routes: watch::Receiver<InstalledRoutes>,
        ttl: Duration,
    ) -> io::Result<Self> {
        let (mut follower, mut table) = (NameFollower::new(handle, routes), NameTable::default());
        let snapshot = follower.snapshot().await.map_err(io::Error::other)?;
        snapshot.for_each(|change| change.apply(&mut table));
        let (sender, names) = watch::channel(table);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let _stopped = follow(follower, &sender).await;
        });
        Ok(Self {
            names,
            ttl,
            servers: BTreeMap::new(),
            slots: SenderSlots::default(),
            _follower: task,
        })
    }

    /// Starts the server of a network, unless it runs in this namespace.
    pub async fn serve(
        &mut self,
        network: NetworkId,
        namespace: OpenSandbox,
        gateway: IpAddr,
    ) -> io::Result<()> {
        let (id, address) = (namespace.id, SocketAddr::new(gateway, PORT));
        if self.servers.get(&network).is_some_and(|(it, _)| *it == id) {
            return Ok(());
        }
        let opened = namespace.run(move || {
            let udp = std::net::UdpSocket::bind(address)?;
            let tcp = std::net::TcpListener::bind(address)?;
            // In a user namespace, the socket keeps the default size.
            let _ = setsockopt(&udp, RcvBufForce, &RECEIVE_BUFFER);
            udp.set_nonblocking(true)?;
            tcp.set_nonblocking(true)?;
            Ok((UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?))
        });
        let (udp, tcp) = opened.await?;
        let service = DnsService {
            names: self.names.clone(),
            clients: DnsClients::default(),
            upstream: Upstream::fixed(Vec::new(), address),
            ttl: self.ttl,
        };
        let senders = Senders {
            network: Some(network),
            ..Senders::default()
        };
        let mut task = JoinSet::new();
        task.spawn(serve_in_slots(
            udp,
            tcp,
            service,
            senders,
            self.slots.clone(),
        ));
        self.servers.insert(network, (id, task));
        Ok(())
    }

    /// Stops the servers of other networks.
    pub fn retain(&mut self, is_needed: impl Fn(NetworkId) -> bool) {
        self.servers.retain(|network, _| is_needed(*network));
    }
}
