//! The server in one sandbox. It answers for the endpoints of the sandbox's networks, and passes every other message unchanged to
//! the server that the client has addressed.
//!
//! **Invariant:** all sandboxes share one thread, so each loop that a sandbox can keep busy waits for the [turn](Turns) of the sandbox.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::{
    io::{AsyncWriteExt, Interest},
    net::{TcpListener, TcpStream, UdpSocket, tcp::OwnedWriteHalf},
    sync::{OnceCell, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::{
    codec::{FramedRead, LengthDelimitedCodec},
    sync::CancellationToken,
    task::TaskTracker,
};
use tracing_mutex::stdsync::Mutex;
use weft_core::model::EndpointId;
use weft_dataplane::{DnsRedirect, DnsServers, OpenSandbox, SandboxId, connect_tcp, connect_udp};

use super::{
    admission::{Admission, ProcessSlots, SandboxSlots},
    protocol::SandboxedPlace,
};
use crate::{
    DnsClient, NameTable, QueryContext, Rotation, Transport,
    answer::{answer_if_known, end_of_search, failed, is_oversized},
    limits::{DnsLimit, QUERY_MAX, Turns},
    lock,
    server::{ERROR_PAUSE, send},
    upstream::is_failure,
};

const DNS_PORT: u16 = 53;
/// Maximum time for the answer of a server, and for the next message on a connection. The engine asks three resolvers, 4 s each.
const ANSWER_MAX: Duration = Duration::from_secs(15);
/// Maximum length of an answer in a datagram.
const DATAGRAM_MAX: usize = 4096;

/// The server of a namespace. It runs from its first endpoint until it is dropped.
pub(super) struct SandboxServer {
    names: Arc<SandboxNames>,
    running: OnceCell<(Arc<DnsRedirect>, JoinSet<()>)>,
    tasks: ServerTasks,
}

/// The tasks of all servers.
#[derive(Clone, Default)]
pub(super) struct ServerTasks {
    tracker: TaskTracker,
    is_replaced: CancellationToken,
}

impl ServerTasks {
    /// Stops receiving, and waits for the answers to the queries that have been received.
    pub(super) async fn finish(&self) {
        self.is_replaced.cancel();
        self.tracker.close();
        // A client could keep its connection forever.
        let _late = timeout(ANSWER_MAX, self.tracker.wait()).await;
    }
}

/// What the queries of a sandbox need.
pub(super) struct SandboxNames {
    id: SandboxId,
    table: watch::Receiver<NameTable>,
    rotation: Arc<Rotation>,
    ttl: Duration,
    endpoints: Mutex<BTreeMap<EndpointId, Arc<SandboxedPlace>>>,
    slots: SandboxSlots,
    turns: Turns,
}

/// While it exists, the sandbox resolves the names of an endpoint's network.
pub(super) struct Membership(Arc<SandboxNames>, Arc<SandboxedPlace>);

impl Drop for Membership {
    fn drop(&mut self) {
        let Self(names, place) = self;
        let mut endpoints = lock(&names.endpoints);
        // The endpoint may have joined again before its previous task ended.
        if (endpoints.get(&place.endpoint)).is_some_and(|known| Arc::ptr_eq(known, place)) {
            endpoints.remove(&place.endpoint);
        }
    }
}

impl SandboxServer {
    pub(super) fn new(names: SandboxNames, tasks: ServerTasks) -> Self {
        Self {
            names: Arc::new(names),
            running: OnceCell::new(),
            tasks,
        }
    }

    /// Returns `None` until the server runs.
    pub(super) fn redirect(&self) -> Option<Arc<DnsRedirect>> {
        self.running.get().map(|(redirect, _)| redirect.clone())
    }

    /// Adds an endpoint, and starts the server unless it runs. `inherited` is the redirect of the previous process.
    pub(super) async fn add(
        &self,
        place: &Arc<SandboxedPlace>,
        sandbox: OpenSandbox,
        inherited: Option<DnsRedirect>,
    ) -> io::Result<Membership> {
        lock(&self.names.endpoints).insert(place.endpoint, place.clone());
        let membership = Membership(self.names.clone(), place.clone());
        let start = async || -> io::Result<_> {
            let redirect = Arc::new(match inherited {
                Some(redirect) => redirect,
                None => DnsRedirect::open(sandbox, place.servers).await?,
            });
            let (names, until) = (self.names.clone(), self.tasks.is_replaced.clone());
            let served = serve(redirect.clone(), names, place.servers, until);
            let mut task = JoinSet::new();
            task.spawn(self.tasks.tracker.track_future(served));
            Ok((redirect, task))
        };
        self.running.get_or_try_init(start).await?;
        Ok(membership)
    }
}

impl SandboxNames {
    pub(super) fn new(
        id: SandboxId,
        table: watch::Receiver<NameTable>,
        rotation: Arc<Rotation>,
        ttl: Duration,
        slots: &ProcessSlots,
    ) -> Self {
        Self {
            id,
            table,
            rotation,
            ttl,
            endpoints: Mutex::default(),
            slots: slots.for_sandbox(id),
            turns: Turns::default(),
        }
    }

    fn client(&self) -> DnsClient {
        let endpoints = lock(&self.endpoints);
        DnsClient::Container(endpoints.values().map(|place| place.network).collect())
    }

    fn answer(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        if is_oversized(query) {
            DnsLimit::MessageSize.count();
        }
        let context = QueryContext {
            transport,
            client: self.client(),
            rotation: &self.rotation,
            ttl: self.ttl,
        };
        answer_if_known(query, &self.table.borrow(), &context)
    }

    fn end_of_search(&self, query: &[u8]) -> Option<Vec<u8>> {
        let client = self.client();
        end_of_search(query, &self.table.borrow(), &client)
    }

    /// Returns the answer of a server. The engine fails only after it has tried all resolvers.
    fn after_answer(&self, query: &[u8], answer: Vec<u8>, servers: DnsServers) -> Vec<u8> {
        let is_final = servers == DnsServers::Engine && is_failure(&answer);
        let replaced = is_final.then(|| self.end_of_search(query));
        replaced.flatten().unwrap_or(answer)
    }

    /// Returns the answer if the server cannot be asked.
    fn after_error(&self, query: &[u8], error: &io::Error) -> Option<Vec<u8>> {
        let is_final = error.kind() == io::ErrorKind::NetworkUnreachable;
        let replaced = is_final.then(|| self.end_of_search(query));
        replaced.flatten().or_else(|| failed(query))
    }

    /// Opens the namespace, for which the server keeps no descriptor.
    fn open(&self) -> io::Result<OpenSandbox> {
        let places: Vec<_> = lock(&self.endpoints).values().cloned().collect();
        let mut opened = places
            .iter()
            .filter_map(|place| OpenSandbox::at(&place.path).ok()?);
        let found = opened.find(|sandbox| sandbox.id == self.id);
        found.ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

async fn serve(
    redirect: Arc<DnsRedirect>,
    names: Arc<SandboxNames>,
    servers: DnsServers,
    until: CancellationToken,
) {
    tokio::join!(
        serve_datagrams(&redirect, &names, servers, &until),
        serve_connections(&redirect.tcp, &names, servers, &until)
    );
}

async fn serve_datagrams(
    redirect: &Arc<DnsRedirect>,
    names: &Arc<SandboxNames>,
    servers: DnsServers,
    until: &CancellationToken,
) {
    let mut forwarded = JoinSet::new();
    loop {
        let received = tokio::select! {
            biased;
            () = until.cancelled() => break,
            Some(_ended) = forwarded.join_next() => continue,
            received = receive(&redirect.udp) => received,
        };
        let Ok((query, from)) = received else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        if let Some(answer) = names.answer(&query, Transport::Udp) {
            send(&redirect.udp, &answer, from).await;
        } else if let Some(admission) = names.slots.admit_query(from.ip()) {
            let redirect = redirect.clone();
            let names = names.clone();
            forwarded.spawn(forward(redirect, query, from, names, servers, admission));
        } else if let Some(answer) = failed(&query) {
            send(&redirect.udp, &answer, from).await;
        }
        names.turns.wait().await;
    }
    forwarded.join_all().await;
}

async fn serve_connections(
    listener: &TcpListener,
    names: &Arc<SandboxNames>,
    servers: DnsServers,
    until: &CancellationToken,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = until.cancelled() => break,
            Some(_ended) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, from)) = accepted else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        let admission = names.slots.admit_connection(from.ip()).await;
        names.turns.wait().await;
        let names = names.clone();
        connections.spawn(async move {
            let relayed = relay(stream, server_of(from), &names, servers, &admission);
            admission.run(relayed).await
        });
    }
    connections.join_all().await;
}

/// Receives a datagram. An idle server has no buffer.
async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, SocketAddr)> {
    loop {
        socket.ready(Interest::READABLE).await?;
        let mut query = Vec::with_capacity(QUERY_MAX);
        match socket.try_recv_buf_from(&mut query) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            received => return received.map(|(_, from)| (query, from)),
        }
    }
}

/// Returns the server that a redirected query was meant for.
fn server_of(sender: SocketAddr) -> SocketAddr {
    SocketAddr::new(sender.ip().to_canonical(), DNS_PORT)
}

/// Passes a datagram on, and its answer back. If there is none, the client repeats its query.
async fn forward(
    redirect: Arc<DnsRedirect>,
    query: Vec<u8>,
    from: SocketAddr,
    names: Arc<SandboxNames>,
    servers: DnsServers,
    admission: Admission,
) {
    let exchange = async {
        let upstream = connect_udp(names.open()?, server_of(from))?;
        upstream.send(&query).await?;
        let mut answer = vec![0; DATAGRAM_MAX];
        loop {
            let length = upstream.recv(&mut answer).await?;
            if answer[..length].get(..2) == query.get(..2) {
                answer.truncate(length);
                return Ok(answer);
            }
            names.turns.wait().await;
        }
    };
    let answer = match admission.run(timeout(ANSWER_MAX, exchange)).await {
        Some(Ok(Ok(answer))) => Some(names.after_answer(&query, answer, servers)),
        Some(Ok(Err(error))) => names.after_error(&query, &error),
        Some(Err(_elapsed)) => None,
        // The client can try its next server at once.
        None => failed(&query),
    };
    if let Some(answer) = answer {
        send(&redirect.udp, &answer, from).await;
    }
}

/// Serves a connection. The first query for another name opens one to the server, which may send any number of messages.
async fn relay(
    client: TcpStream,
    server: SocketAddr,
    names: &SandboxNames,
    servers: DnsServers,
    admission: &Admission,
) -> io::Result<()> {
    let (mut queries, mut client) = split(client);
    let mut last_query = loop {
        let Some(query) = timeout(ANSWER_MAX, queries.next()).await?.transpose()? else {
            return Ok(());
        };
        admission.renew();
        names.turns.wait().await;
        match names.answer(&query, Transport::Tcp) {
            Some(answer) => write(&mut client, &answer).await?,
            None => break query,
        }
    };
    let connected = async { timeout(ANSWER_MAX, connect_tcp(names.open()?, server)).await? };
    let (mut answers, mut upstream) = match connected.await {
        Ok(upstream) => split(upstream),
        Err(error) => {
            let answer = names.after_error(&last_query, &error).ok_or(error)?;
            return write(&mut client, &answer).await;
        }
    };
    write(&mut upstream, &last_query).await?;
    let mut has_queries = true;
    loop {
        tokio::select! {
            query = queries.next(), if has_queries => match query.transpose()? {
                Some(query) => match names.answer(&query, Transport::Tcp) {
                    Some(answer) => write(&mut client, &answer).await?,
                    None => {
                        write(&mut upstream, &query).await?;
                        last_query = query;
                    }
                },
                None => {
                    has_queries = false;
                    upstream.shutdown().await?;
                }
            },
            answer = answers.next() => {
                let Some(answer) = answer.transpose()? else {
                    return Ok(());
                };
                let answer = match answer.get(..2) == last_query.get(..2) {
                    true => names.after_answer(&last_query, answer.into(), servers),
                    false => answer.into(),
                };
                write(&mut client, &answer).await?;
            }
            () = sleep(ANSWER_MAX) => return Ok(()),
        }
        admission.renew();
        names.turns.wait().await;
    }
}

/// The messages that arrive on a connection.
type Messages = FramedRead<tokio::net::tcp::OwnedReadHalf, LengthDelimitedCodec>;

fn split(stream: TcpStream) -> (Messages, OwnedWriteHalf) {
    // Without it, the second of two answers would only be later.
    let _ = stream.set_nodelay(true);
    let (read, write) = stream.into_split();
    let mut codec = LengthDelimitedCodec::builder();
    (codec.length_field_type::<u16>().new_read(read), write)
}

async fn write(stream: &mut OwnedWriteHalf, message: &[u8]) -> io::Result<()> {
    let prefix = u16::try_from(message.len()).map_err(io::Error::other)?;
    let framed = [&prefix.to_be_bytes()[..], message].concat();
    timeout(ANSWER_MAX, stream.write_all(&framed)).await?
}
