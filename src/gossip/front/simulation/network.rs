//! The datagrams and the stream calls of a simulation, on the links of `weft sim`.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::{Ipv4Addr, SocketAddr},
    ops::Range,
    pin::Pin,
    sync::{Arc, PoisonError},
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use rand::{SeedableRng, rngs::StdRng};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, Sleep, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_agent::{
    address::PORT,
    host::{Host, NodePort},
    threads::ProtocolThreads,
};
use weft_protocol::{
    front_end::FrontEnd,
    link::Links,
    model::{NodeId, UnixMillis},
};
use weft_transport::{
    BindError, DatagramSocket,
    clock::Clock,
    streams::{
        CallCarrier, CallRejection, Caller, Dialer, Handler, Limits, Service, StreamError, Tls,
    },
};

use crate::system_host::LIBRARY;

/// The delay of a healthy link. Tokio's timers round it up to a millisecond.
pub(super) const DELAY: Range<Duration> = Duration::from_micros(200)..Duration::from_millis(3);
/// 2030-01-01.
const WALL_AT_START: u64 = 1_893_456_000_000;
/// The address of node 0. For a loopback address, a node does not ask the real host for its interfaces and routes.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);
/// Limit of the datagrams, and of the calls, that wait for a node. Further datagrams are lost, and further calls wait.
const QUEUED_MAX: usize = 4_096;
/// The time after which TCP first repeats a segment that a partition has dropped. It doubles.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(200);

pub(super) struct SimulatedNetwork {
    begun: Instant,
    state: Mutex<NetworkState>,
}

struct NetworkState {
    links: Links,
    rng: StdRng,
    /// By the number of the machine.
    ports: Vec<Option<OpenPort>>,
    /// Orders the datagrams that arrive at the same time.
    sent: u64,
}

struct OpenPort {
    node: NodeId,
    /// With their sources, by the time of their arrival.
    datagrams: BTreeMap<(Instant, u64), (Vec<u8>, SocketAddr)>,
    reader: Option<Waker>,
    calls: mpsc::Sender<ArrivedCall>,
    closed: CancellationToken,
}

struct ArrivedCall {
    caller: Caller,
    /// `None` for a mere handshake.
    request: Option<(Service, Bytes)>,
    reply: oneshot::Sender<Result<Bytes, CallRejection>>,
}

pub(super) fn address_of(number: usize) -> SocketAddr {
    SocketAddr::from((
        Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number as u32),
        PORT,
    ))
}

fn number_of(address: SocketAddr) -> Option<usize> {
    let SocketAddr::V4(address) = address else {
        return None;
    };
    let number = address
        .ip()
        .to_bits()
        .checked_sub(FIRST_ADDRESS.to_bits())?;
    (address.port() == PORT).then_some(number as usize)
}

impl SimulatedNetwork {
    /// The name that has the addresses of all machines.
    pub(super) const SEED: &str = "nodes.invalid";

    pub(super) fn new(machines: usize, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            begun: Instant::now(),
            state: Mutex::new(NetworkState {
                links: Self::healthy_links(),
                rng: StdRng::seed_from_u64(seed),
                ports: std::iter::repeat_with(|| None).take(machines).collect(),
                sent: 0,
            }),
        })
    }

    pub(super) fn healthy_links() -> Links {
        let mut links = Links::default();
        links.delay = DELAY;
        links
    }

    pub(super) fn change_links<T>(&self, change: impl FnOnce(&mut Links) -> T) {
        change(&mut self.state().links);
    }

    pub(super) fn host_of(self: &Arc<Self>, number: usize) -> Arc<dyn Host> {
        Arc::new(SimulatedHost {
            network: self.clone(),
            number,
        })
    }

    pub(super) fn close_port(&self, number: usize) {
        let port = self.state().ports[number].take();
        if let Some(port) = port {
            port.closed.cancel();
        }
    }

    /// Waits until a number of bytes has passed on a stream.
    async fn transfer(&self, from: usize, to: usize, bytes: usize) {
        let mut pause = RETRANSMIT_AFTER;
        while !self.state().links.is_open(from, to) {
            sleep(pause).await;
            pause *= 2;
        }
        let delay = {
            let NetworkState { links, rng, .. } = &mut *self.state();
            links.draw_call_delay(rng, bytes)
        };
        sleep(delay).await;
    }

    fn state(&self) -> MutexGuard<'_, NetworkState> {
        // A panic ends the simulation.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone)]
struct SimulatedHost {
    network: Arc<SimulatedNetwork>,
    number: usize,
}

impl Host for SimulatedHost {
    fn lookup<'a>(&'a self, name: &'a str, _: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            if name != SimulatedNetwork::SEED {
                return Err(io::ErrorKind::NotFound.into());
            }
            Ok((0..self.network.state().ports.len())
                .map(address_of)
                .collect())
        })
    }

    fn front_end(&self) -> &'static FrontEnd {
        LIBRARY
    }

    fn start_clock(&self) -> Clock {
        let elapsed = self.network.begun.elapsed().as_millis() as u64;
        Clock::start_virtual(UnixMillis(WALL_AT_START + elapsed))
    }

    fn entropy(&self) -> StdRng {
        StdRng::from_rng(&mut self.network.state().rng)
    }

    fn open_port(
        &self,
        address: SocketAddr,
        tls: Tls,
        _: &ProtocolThreads,
    ) -> Result<NodePort, BindError> {
        let (calls, arriving) = mpsc::channel(QUEUED_MAX);
        let closed = CancellationToken::new();
        let node = tls.node();
        self.network.state().ports[self.number] = Some(OpenPort {
            node,
            datagrams: BTreeMap::new(),
            reader: None,
            calls,
            closed: closed.clone(),
        });
        let carrier = SimulatedCarrier {
            host: self.clone(),
            node,
        };
        Ok(NodePort {
            address,
            datagrams: Box::new(SimulatedSocket {
                host: self.clone(),
                next_arrival: Box::pin(sleep_until(Instant::now())),
                closed,
            }),
            dialer: Dialer::with_carrier(tls, &Limits::default(), Some(Box::new(carrier))),
            server: Box::new(|handler, stop| {
                Box::pin(async move {
                    stop.run_until_cancelled(serve(arriving, &*handler)).await;
                })
            }),
        })
    }
}

/// Answers calls in a task of the called node, so that its pause delays them.
async fn serve(mut arriving: mpsc::Receiver<ArrivedCall>, handler: &dyn Handler) {
    let answer = async |call: ArrivedCall| {
        let response = match call.request {
            Some((service, request)) => handler.call(call.caller, service, request).await,
            None => Ok(Bytes::new()),
        };
        // The caller may have stopped waiting.
        let _ = call.reply.send(response);
    };
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = running.next() => {}
            Some(call) = arriving.recv() => running.push(answer(call)),
            // The node is stopping, and has closed its port.
            else => return std::future::pending().await,
        }
    }
}

struct SimulatedCarrier {
    host: SimulatedHost,
    node: NodeId,
}

impl SimulatedCarrier {
    /// Returns the node at an address, and its response. Only the `expected` node gets the request.
    async fn exchange(
        &self,
        addr: SocketAddr,
        expected: Option<NodeId>,
        request: Option<(Service, Bytes)>,
    ) -> Result<(NodeId, Bytes), StreamError> {
        let SimulatedHost { network, number } = &self.host;
        let refused = || StreamError::Unreachable {
            addr,
            source: io::ErrorKind::ConnectionRefused.into(),
        };
        let to = number_of(addr).filter(|to| *to < network.state().ports.len());
        let to = to.ok_or_else(refused)?;
        let length = request.as_ref().map_or(0, |(_, request)| request.len());
        network.transfer(*number, to, length).await;
        let port = network.state().ports[to]
            .as_ref()
            .map(|port| (port.node, port.calls.clone(), port.closed.clone()));
        let response = async {
            let (node, calls, closed) = port.ok_or_else(refused)?;
            let is_expected = expected.is_none_or(|expected| expected == node);
            let (reply, replied) = oneshot::channel();
            let call = ArrivedCall {
                caller: Caller {
                    node: Some(self.node),
                    addr: address_of(*number),
                },
                request: request.filter(|_| is_expected),
                reply,
            };
            let answered = closed.run_until_cancelled(async {
                calls.send(call).await.ok()?;
                replied.await.ok()
            });
            match answered.await.flatten() {
                Some(_) if !is_expected => Err(StreamError::WrongNode { addr }),
                Some(response) => Ok((node, response.map_err(StreamError::Refused)?)),
                None => Err(StreamError::Lost {
                    addr,
                    reason: "the node has ended".to_owned(),
                }),
            }
        };
        let response = response.await;
        let length = response.as_ref().map_or(0, |(_, bytes)| bytes.len());
        network.transfer(to, *number, length).await;
        response
    }
}

impl CallCarrier for SimulatedCarrier {
    fn call<'a>(
        &'a self,
        to: NodeId,
        addr: SocketAddr,
        service: Service,
        request: &'a [u8],
    ) -> BoxFuture<'a, Result<Bytes, StreamError>> {
        let request = (service, Bytes::copy_from_slice(request));
        Box::pin(async move { Ok(self.exchange(addr, Some(to), Some(request)).await?.1) })
    }

    fn node_at(&self, addr: SocketAddr) -> BoxFuture<'_, Result<NodeId, StreamError>> {
        Box::pin(async move { Ok(self.exchange(addr, None, None).await?.0) })
    }
}

impl fmt::Debug for SimulatedCarrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.node.fmt(f)
    }
}

struct SimulatedSocket {
    host: SimulatedHost,
    next_arrival: Pin<Box<Sleep>>,
    /// After a kill, the port of the machine may be that of the next start.
    closed: CancellationToken,
}

impl DatagramSocket for SimulatedSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(address_of(self.host.number))
    }

    fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.host.network.state();
        let Some(port) = &mut state.ports[self.host.number] else {
            return Poll::Pending;
        };
        port.reader = Some(context.waker().clone());
        let Some(&(arrival, _)) = port.datagrams.keys().next() else {
            return Poll::Pending;
        };
        drop(state);
        if self.next_arrival.deadline() != arrival {
            self.next_arrival.as_mut().reset(arrival);
        }
        self.next_arrival.as_mut().poll(context)
    }

    fn try_receive(&mut self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let mut state = self.host.network.state();
        let port = state.ports[self.host.number].as_mut();
        let first = port.and_then(|port| port.datagrams.first_entry());
        let arrived = first.filter(|first| first.key().0 <= Instant::now());
        let (datagram, from) = arrived.ok_or(io::ErrorKind::WouldBlock)?.remove();
        let length = datagram.len().min(buffer.len());
        buffer[..length].copy_from_slice(&datagram[..length]);
        Ok((length, from))
    }

    fn poll_send(
        &mut self,
        _: &mut Context<'_>,
        datagram: &[u8],
        to: SocketAddr,
    ) -> Poll<io::Result<usize>> {
        let from = self.host.number;
        let reader =
            number_of(to).and_then(|to| self.host.network.state().send(from, to, datagram));
        if let Some(reader) = reader {
            reader.wake();
        }
        Poll::Ready(Ok(datagram.len()))
    }
}

impl Drop for SimulatedSocket {
    fn drop(&mut self) {
        if !self.closed.is_cancelled() {
            self.host.network.close_port(self.host.number);
        }
    }
}

impl NetworkState {
    /// Queues a datagram unless it is lost. Returns the reader if it must wake up earlier than it has planned.
    fn send(&mut self, from: usize, to: usize, datagram: &[u8]) -> Option<Waker> {
        let port = self.ports.get_mut(to)?.as_mut()?;
        if !self.links.is_open_for_datagrams(from, to) || port.datagrams.len() >= QUEUED_MAX {
            return None;
        }
        let first = port.datagrams.keys().next().copied();
        for delay in self.links.draw_arrivals(&mut self.rng) {
            self.sent += 1;
            let arrival = (Instant::now() + delay, self.sent);
            port.datagrams
                .insert(arrival, (datagram.to_vec(), address_of(from)));
        }
        port.reader
            .take_if(|_| port.datagrams.keys().next().copied() != first)
    }
}
