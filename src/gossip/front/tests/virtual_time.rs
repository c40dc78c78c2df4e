//! Light nodes in one runtime with a paused clock, and without a socket.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use rand::{SeedableRng, rngs::StdRng};
use tokio::{
    runtime::Handle,
    sync::{mpsc, watch},
    time::{Instant, sleep},
};
use weft_agent::{
    host::{Host, NodePort},
    threads::ProtocolThreads,
};
use weft_protocol::{
    front_end::FrontEnd,
    model::{NodeId, UnixMillis},
};
use weft_transport::{
    BindError, DatagramSocket,
    clock::Clock,
    streams::{CallCarrier, Caller, Dialer, Handler, Limits, Service, StreamError, Tls},
};

use super::{SECRET, next};
use crate::{Change, Node, NodeBuilder};

const NODES: u8 = 8;
const TTL: Duration = Duration::from_mins(10);

#[tokio::test(start_paused = true)]
async fn nodes_detect_a_failure_and_expire_an_entry() {
    let ports = Ports::default();
    let nodes = try_join_all((1..=NODES).map(|number| start(&ports, number)))
        .await
        .unwrap();
    let [reader, expiring, failing] = [0, 1, 2].map(|at| nodes[at].table("t").unwrap());
    let mut changes = reader.watch();
    assert_eq!(next(&mut changes).await, Change::Synced);
    let written = Instant::now();
    expiring.with_ttl(TTL).put("expires", "").await.unwrap();
    failing.put("fails", "").await.unwrap();
    for _ in 0..2 {
        assert!(matches!(next(&mut changes).await, Change::Put(_)));
    }

    ports.send_modify(|ports| drop(ports.remove(&nodes[2].address())));

    assert!(matches!(next(&mut changes).await, Change::Removed(entry) if entry.key() == b"fails"));
    sleep(TTL - written.elapsed() - Duration::from_secs(1)).await;
    assert_eq!(reader.list("").await.unwrap().len(), 1);
    assert!(
        matches!(next(&mut changes).await, Change::Removed(entry) if entry.key() == b"expires")
    );
}

#[tokio::test(start_paused = true)]
async fn timeout_names_the_member_that_only_others_reach() {
    let ports = Ports::default();
    let nodes = try_join_all((1..=3).map(|number| start(&ports, number)))
        .await
        .unwrap();
    let table = nodes[0].table("t").unwrap();
    table.replicated(2, TTL).await.unwrap();
    ports.send_modify(|ports| {
        ports.get_mut(&nodes[0].address()).unwrap().blocked = Some(nodes[2].address());
    });
    sleep(Duration::from_mins(1)).await;
    table.put("k", "v").await.unwrap();

    let error = table.replicated(0, Duration::from_secs(1)).await;

    assert_eq!(
        error.unwrap_err().to_string(),
        "after 1s only 1 of 2 other nodes have confirmed the writes of this node; n3 did not; \
         this node reaches n3 only through other members: check for a firewall or NAT between them"
    );
}

#[tokio::test(start_paused = true)]
async fn waits_for_a_sync_and_for_a_member_do_not_poll() {
    let wakeups = async |is_waiting| {
        // The seed does not run.
        let node = start(&Ports::default(), 2).await.unwrap();
        let table = node.table("t").unwrap();
        let before = Handle::current().metrics().worker_park_count(0);
        let limit = Duration::from_secs(10);
        if is_waiting {
            let (read, replicated) = tokio::join!(table.get("k"), table.replicated(1, limit));
            assert!(read.unwrap().is_none() && replicated.is_err());
        } else {
            sleep(limit).await;
        }
        let after = Handle::current().metrics().worker_park_count(0);
        node.stop().await.unwrap();
        after - before
    };

    let (idle, waiting) = (wakeups(false).await, wakeups(true).await);

    // A check every 50 ms would add 80 to the read alone.
    assert!(waiting < idle + 40, "{waiting}, {idle}");
}

#[tokio::test(start_paused = true)]
async fn id_comes_from_the_randomness_of_the_host() {
    let id = async |number| start(&Ports::default(), number).await.unwrap().id();

    assert_eq!(id(1).await, id(1).await);
    assert_ne!(id(1).await, id(2).await);
}

async fn start(ports: &Ports, number: u8) -> Result<Node, crate::Error> {
    let host = VirtualHost {
        ports: ports.clone(),
        address: SocketAddr::from(([192, 0, 2, number], 9338)),
        seed: number.into(),
    };
    let address = host.address;
    let builder = NodeBuilder::on(Arc::new(host))
        .secret(SECRET)
        .name(format!("n{number}"))
        .listen(address)
        .seed("192.0.2.1");
    builder.runtime(Handle::current()).start().await
}

/// The open ports. A node whose port is removed neither sends nor receives.
type Ports = watch::Sender<BTreeMap<SocketAddr, OpenPort>>;

#[derive(Clone)]
struct OpenPort {
    node: NodeId,
    datagrams: mpsc::Sender<(Vec<u8>, SocketAddr)>,
    handler: Option<Arc<dyn Handler>>,
    /// Nothing passes between the two ports.
    blocked: Option<SocketAddr>,
}

#[derive(Clone)]
struct VirtualHost {
    ports: Ports,
    address: SocketAddr,
    seed: u64,
}

struct VirtualSocket {
    host: VirtualHost,
    arriving: mpsc::Receiver<(Vec<u8>, SocketAddr)>,
    first: Option<(Vec<u8>, SocketAddr)>,
}

impl VirtualHost {
    /// Returns the id of this node, and the port of another.
    fn connect(&self, addr: SocketAddr) -> Result<(NodeId, OpenPort), StreamError> {
        let ports = self.ports.borrow();
        let (own, other) = ports
            .get(&self.address)
            .zip(ports.get(&addr))
            .filter(|(own, other)| own.blocked != Some(addr) && other.blocked != Some(self.address))
            .ok_or_else(|| refused(addr))?;
        Ok((own.node, other.clone()))
    }
}

fn refused(addr: SocketAddr) -> StreamError {
    StreamError::Unreachable {
        addr,
        source: io::ErrorKind::ConnectionRefused.into(),
    }
}

impl Host for VirtualHost {
    fn front_end(&self) -> &'static FrontEnd {
        crate::system_host::LIBRARY
    }

    fn lookup<'a>(&'a self, _: &'a str, _: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
    }

    fn start_clock(&self) -> Clock {
        Clock::start_virtual(UnixMillis(1_800_000_000_000))
    }

    fn entropy(&self) -> StdRng {
        StdRng::seed_from_u64(self.seed)
    }

    fn open_port(
        &self,
        address: SocketAddr,
        tls: Tls,
        _: &ProtocolThreads,
    ) -> Result<NodePort, BindError> {
        let (datagrams, arriving) = mpsc::channel(1_024);
        let port = OpenPort {
            node: tls.node(),
            datagrams,
            handler: None,
            blocked: None,
        };
        let ports = self.ports.clone();
        ports.send_modify(|ports| drop(ports.insert(address, port)));
        Ok(NodePort {
            address,
            datagrams: Box::new(VirtualSocket {
                host: self.clone(),
                arriving,
                first: None,
            }),
            dialer: Dialer::with_carrier(tls, &Limits::default(), Some(Box::new(self.clone()))),
            server: Box::new(move |handler, stop| {
                ports.send_modify(|ports| ports.get_mut(&address).unwrap().handler = Some(handler));
                Box::pin(stop.cancelled_owned())
            }),
        })
    }
}

impl CallCarrier for VirtualHost {
    fn call<'a>(
        &'a self,
        _: NodeId,
        addr: SocketAddr,
        service: Service,
        request: &'a [u8],
    ) -> BoxFuture<'a, Result<Bytes, StreamError>> {
        Box::pin(async move {
            let (node, port) = self.connect(addr)?;
            let caller = Caller {
                node: Some(node),
                addr: self.address,
            };
            let handler = port.handler.ok_or_else(|| refused(addr))?;
            let response = handler
                .call(caller, service, Bytes::copy_from_slice(request))
                .await;
            response.map_err(|rejection| StreamError::Lost {
                addr,
                reason: rejection.0,
            })
        })
    }

    fn node_at(&self, addr: SocketAddr) -> BoxFuture<'_, Result<NodeId, StreamError>> {
        Box::pin(async move { Ok(self.connect(addr)?.1.node) })
    }
}

impl fmt::Debug for VirtualHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

impl DatagramSocket for VirtualSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.host.address)
    }

    fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.first.is_none() {
            self.first = ready!(self.arriving.poll_recv(context));
        }
        if self.first.is_some() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn try_receive(&mut self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let arrived = self.first.take().or_else(|| self.arriving.try_recv().ok());
        let (datagram, from) = arrived.ok_or(io::ErrorKind::WouldBlock)?;
        buffer[..datagram.len()].copy_from_slice(&datagram);
        Ok((datagram.len(), from))
    }

    fn poll_send(
        &mut self,
        _: &mut Context<'_>,
        datagram: &[u8],
        to: SocketAddr,
    ) -> Poll<io::Result<usize>> {
        if let Ok((_, port)) = self.host.connect(to) {
            // A full or closed port loses it.
            let _ = port
                .datagrams
                .try_send((datagram.to_vec(), self.host.address));
        }
        Poll::Ready(Ok(datagram.len()))
    }
}
