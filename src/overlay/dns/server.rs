//! Serves DNS queries on an address of the host, over UDP and TCP.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::watch,
    task::{JoinSet, coop::consume_budget, yield_now},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use weft_core::model::NetworkId;
use weft_transport::RetryLog;

use super::{
    DnsClient, DnsClients, NameTable, QueryContext, QueryOutcome, Rotation, SandboxDns, Transport,
    Upstream,
    access::{Access, SenderKind},
    answer,
    answer::{failed, is_oversized, refused},
    datagrams::{BATCH, Receiver, send_all},
    limits::{DnsLimit, FairQueue, QUERY_MAX, Slot, Slots, TURN, Turns, WAITING_MAX},
    owner::{LOOPBACK, SenderGroup, SenderOwner},
    upstream::SERVERS_MAX,
};

/// Maximum number of TCP connections. See [`Slots`].
const CONNECTIONS_MAX: usize = 128;

/// Maximum number of queries that wait for any of the resolvers or for the engine. One that is refused or evicted gets SERVFAIL.
const PENDING_MAX: usize = WAITING_MAX * (SERVERS_MAX + 1);

/// Maximum number of datagrams that were read but not answered yet. A further one evicts the oldest of the sender that has the most.
const BACKLOG_MAX: usize = 512;

/// Maximum time for the next query on a TCP connection, and for sending its answer.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// Pause after a socket error, so that a permanent failure does not use a processor core.
pub(super) const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// What the server needs to answer queries.
pub struct DnsService {
    /// The names of endpoints.
    pub names: watch::Receiver<NameTable>,
    /// The containers that send queries.
    pub clients: DnsClients,
    /// The resolvers for all other names.
    pub upstream: Upstream,
    /// Time for which a resolver may cache an answer.
    pub ttl: Duration,
}

/// How the server recognises senders that the engine has not listed.
#[derive(Default)]
pub(super) struct Senders {
    pub(super) access: Arc<Access>,
    pub(super) sandboxes: SandboxDns,
    /// Whether this node follows a Docker engine.
    pub(super) has_engine: bool,
    /// The network of all senders, for a server inside it. They can use any of its addresses.
    pub(super) network: Option<NetworkId>,
}

/// The slots of one or several servers.
#[derive(Clone)]
pub(super) struct SenderSlots {
    pending: Slots<SenderOwner>,
    lookups: Slots<SenderOwner>,
    connections: Slots<SenderOwner>,
}

impl Default for SenderSlots {
    fn default() -> Self {
        Self {
            pending: Slots::new(PENDING_MAX, DnsLimit::WaitingQueries),
            lookups: Slots::new(WAITING_MAX, DnsLimit::WaitingQueries),
            connections: Slots::new(CONNECTIONS_MAX, DnsLimit::Connections),
        }
    }
}

struct Server {
    service: DnsService,
    senders: Senders,
    rotation: Rotation,
    slots: SenderSlots,
    /// For the queries of all connections.
    turns: Turns,
}

/// Answers queries until `shutdown`. Each query uses the names as they are when it is read. Senders with a public address are refused.
pub async fn serve(
    udp: UdpSocket,
    tcp: TcpListener,
    service: DnsService,
    shutdown: CancellationToken,
) {
    let served = serve_senders(udp, tcp, service, Senders::default());
    shutdown.run_until_cancelled(served).await;
}

/// Answers queries. It does not end.
pub(super) async fn serve_senders(
    udp: UdpSocket,
    tcp: TcpListener,
    service: DnsService,
    senders: Senders,
) {
    serve_in_slots(udp, tcp, service, senders, SenderSlots::default()).await;
}

/// As [`serve_senders`], with limits that other servers share.
pub(super) async fn serve_in_slots(
    udp: UdpSocket,
    tcp: TcpListener,
    service: DnsService,
    senders: Senders,
    slots: SenderSlots,
) {
    let server = Arc::new(Server {
        service,
        senders,
        rotation: Rotation::default(),
        slots,
        turns: Turns::default(),
    });
    let udp = Arc::new(udp);
    tokio::join!(serve_udp(&udp, &server), serve_tcp(&tcp, &server));
}

impl Server {
    /// Answers a query, as far as that is possible without waiting.
    fn answer(&self, query: &[u8], from: IpAddr, transport: Transport) -> QueryOutcome {
        if is_oversized(query) {
            DnsLimit::MessageSize.count();
        }
        match self.client(from.to_canonical()) {
            Some(client) => self.answer_client(query, client, transport),
            None => refused(query).map_or(QueryOutcome::Ignore, QueryOutcome::Reply),
        }
    }

    /// Returns the sender with this address; `None` if it may not use the server.
    fn client(&self, from: IpAddr) -> Option<DnsClient> {
        if let Some(network) = self.senders.network {
            return Some(DnsClient::Container([network].into()));
        }
        let listed = self.service.clients.get(from);
        if let DnsClient::Container(_) = listed {
            return Some(listed);
        }
        // A sandbox that is no container of the engine, such as a pod, has an address in a network only.
        let network = self.service.names.borrow().network_of(from);
        if let (Some(network), DnsClient::Other) = (network, &listed) {
            return Some(DnsClient::Container([network].into()));
        }
        match self.senders.access.kind_of(from) {
            SenderKind::Foreign => None,
            SenderKind::Machine => Some(listed),
            // It may be a new container on a bridge of the engine with a chosen name.
            SenderKind::Unidentified if listed == DnsClient::Pending => Some(listed),
            SenderKind::Unidentified => Some(DnsClient::Container(BTreeSet::new())),
            SenderKind::EngineContainer | SenderKind::OtherContainer => Some(DnsClient::Pending),
        }
    }

    /// Returns the owner of a datagram in the backlog. Unlike [`Self::owner`], it costs less than reading the datagram.
    fn backlog_owner(&self, from: IpAddr) -> SenderOwner {
        let from = from.to_canonical();
        match self.service.clients.get(from) {
            DnsClient::Container(_) => (SenderGroup::Container(from), from),
            DnsClient::Other | DnsClient::Pending if from.is_loopback() => LOOPBACK,
            DnsClient::Pending => (SenderGroup::Bridges, from),
            DnsClient::Other => (SenderGroup::Other, from),
        }
    }

    /// Returns the owner of a sender's slots.
    fn owner(&self, from: IpAddr) -> SenderOwner {
        let (group, from) = self.backlog_owner(from);
        if group != SenderGroup::Other {
            return (group, from);
        }
        let names = self.service.names.borrow().names(from, &DnsClient::Other);
        if names.is_some_and(|names| !names.is_empty()) {
            return (SenderGroup::Container(from), from);
        }
        let is_on_bridge = self.senders.network.is_none()
            && matches!(
                self.senders.access.kind_of(from),
                SenderKind::EngineContainer | SenderKind::OtherContainer
            );
        if is_on_bridge {
            return (SenderGroup::Bridges, from);
        }
        (group, from)
    }

    /// Finds the networks of a sender: the engine knows them, or a sandbox of this node has the address.
    async fn look_up(&self, from: IpAddr) -> DnsClient {
        let (clients, senders) = (&self.service.clients, &self.senders);
        let kind = senders.access.kind_of(from);
        match (kind, clients.get(from)) {
            (SenderKind::Machine, _) => return clients.look_up(from).await,
            // The engine runs, and answers faster than all sandboxes.
            (SenderKind::EngineContainer, DnsClient::Pending) => {
                return clients.look_up_container(from).await;
            }
            _ => {}
        }
        let networks = senders.sandboxes.networks_of(from).await;
        if networks.is_empty() && kind == SenderKind::EngineContainer && senders.has_engine {
            return clients.look_up_container(from).await;
        }
        DnsClient::Container(networks)
    }

    fn answer_client(&self, query: &[u8], client: DnsClient, transport: Transport) -> QueryOutcome {
        let context = QueryContext {
            transport,
            client,
            rotation: &self.rotation,
            ttl: self.service.ttl,
        };
        answer(query, &self.service.names.borrow(), &context)
    }

    /// Completes an answer in a slot of its sender.
    async fn complete_in_slot(
        &self,
        query: &[u8],
        outcome: QueryOutcome,
        from: IpAddr,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let owner = self.owner(from);
        let completed = self.complete(query, outcome, from, owner, transport);
        let completed = self.slots.pending.run(owner, completed).await;
        completed.unwrap_or_else(|| failed(query))
    }

    /// Completes an answer that needs the engine or a resolver. If one of them fails, the answer is SERVFAIL, and the client tries
    /// again.
    async fn complete(
        &self,
        query: &[u8],
        mut outcome: QueryOutcome,
        from: IpAddr,
        owner: SenderOwner,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        if outcome == QueryOutcome::LookUpClient {
            let looked_up = self.look_up(from.to_canonical());
            let Some(client) = self.slots.lookups.run(owner, looked_up).await else {
                return failed(query);
            };
            outcome = self.answer_client(query, client, transport);
        }
        let (to, fallback) = match outcome {
            QueryOutcome::Ignore => return None,
            QueryOutcome::Reply(bytes) => return Some(bytes),
            QueryOutcome::LookUpClient => {
                tracing::debug!(%from, "the Docker engine did not say which container sent a DNS query");
                return failed(query);
            }
            QueryOutcome::Forward { to, fallback } => (to, fallback),
        };
        match self
            .service
            .upstream
            .forward(query, transport, to, owner)
            .await
        {
            None => Some(fallback),
            Some(Ok(answer)) => Some(answer),
            Some(Err(error)) => {
                tracing::debug!(%error, "no resolver answered a forwarded DNS query");
                failed(query)
            }
        }
    }
}

/// Reading a datagram costs much less than answering it. So all that have arrived are read, and their senders are answered in turn.
/// Otherwise one sender could fill the socket's buffer, and the kernel would drop the queries of all.
async fn serve_udp(socket: &Arc<UdpSocket>, server: &Arc<Server>) {
    let mut receiver = Receiver::new();
    let mut backlog = FairQueue::new();
    let mut answers = Vec::new();
    let log = RetryLog::default();
    // Bounded by the slots: a task without one ends at once.
    let mut waiting = JoinSet::new();
    loop {
        if backlog.len() > 0 {
            yield_now().await;
        } else {
            tokio::select! {
                // The next read reports an error.
                _ready = socket.readable() => consume_budget().await,
                Some(_ended) = waiting.join_next() => continue,
            }
        }
        while waiting.try_join_next().is_some() {}
        if let Err(error) = read_datagrams(socket, server, &mut receiver, &mut backlog) {
            if log.is_new(&error) {
                tracing::warn!(%error, "cannot receive DNS queries");
            }
            sleep(ERROR_PAUSE).await;
        }
        for (query, from) in std::iter::from_fn(|| backlog.pop_next()).take(TURN) {
            match server.answer(&query, from.ip(), Transport::Udp) {
                QueryOutcome::Ignore => {}
                QueryOutcome::Reply(bytes) => answers.push((bytes, from)),
                outcome @ (QueryOutcome::Forward { .. } | QueryOutcome::LookUpClient) => {
                    let socket = socket.clone();
                    let server = server.clone();
                    waiting.spawn(async move {
                        let completed =
                            server.complete_in_slot(&query, outcome, from.ip(), Transport::Udp);
                        if let Some(bytes) = completed.await {
                            send(&socket, &bytes, from).await;
                        }
                    });
                }
            }
        }
        // A busy client is woken once for many answers.
        send_all(socket, &answers).await;
        answers.clear();
    }
}

/// Moves the datagrams that have arrived to the backlog. One that is longer than the buffer is cut, so it is malformed.
fn read_datagrams(
    socket: &UdpSocket,
    server: &Server,
    receiver: &mut Receiver,
    backlog: &mut FairQueue<SenderOwner, (Vec<u8>, SocketAddr)>,
) -> io::Result<()> {
    for _ in 0..BACKLOG_MAX / BATCH {
        let received = receiver.receive(socket)?;
        let is_last = received.len() < BATCH;
        for (query, from) in received {
            let owner = server.backlog_owner(from.ip());
            if backlog.len() == BACKLOG_MAX {
                backlog.pop_oldest(backlog.largest(owner));
                DnsLimit::Backlog.count();
            }
            backlog.push(owner, (query, from));
        }
        if is_last {
            break;
        }
    }
    Ok(())
}

pub(super) async fn send(socket: &UdpSocket, answer: &[u8], to: SocketAddr) {
    if let Err(error) = socket.send_to(answer, to).await {
        tracing::debug!(%error, %to, "cannot send a DNS answer");
    }
}

async fn serve_tcp(listener: &TcpListener, server: &Arc<Server>) {
    let mut connections = JoinSet::new();
    let log = RetryLog::default();
    // Evicted connections are closed before many more are accepted.
    let turns = Turns::default();
    loop {
        let accepted = tokio::select! {
            biased;
            Some(_ended) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            // A refused connection is closed. If it waited, those of other senders would wait behind it.
            Ok((stream, from)) => {
                if let Some(slot) = server.slots.connections.acquire(server.owner(from.ip())) {
                    connections.spawn(serve_connection(stream, from.ip(), server.clone(), slot));
                }
            }
            Err(error) => {
                if log.is_new(&error) {
                    tracing::warn!(%error, "cannot accept DNS connections");
                }
                sleep(ERROR_PAUSE).await;
            }
        }
        turns.wait().await;
    }
}

/// Serves a connection until the client closes it, is idle for too long, or sends a malformed query, or until it is evicted.
async fn serve_connection(
    mut stream: TcpStream,
    from: IpAddr,
    server: Arc<Server>,
    slot: Slot<SenderOwner>,
) {
    while let Some(Ok(Ok(()))) = slot
        .run(timeout(IDLE_MAX, serve_one(&mut stream, from, &server)))
        .await
    {
        slot.renew();
    }
}

async fn serve_one(stream: &mut TcpStream, from: IpAddr, server: &Server) -> io::Result<()> {
    let len = usize::from(stream.read_u16().await?);
    if len > QUERY_MAX {
        DnsLimit::MessageSize.count();
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut query = vec![0; len];
    stream.read_exact(&mut query).await?;
    server.turns.wait().await;
    let bytes = match server.answer(&query, from, Transport::Tcp) {
        QueryOutcome::Ignore => None,
        QueryOutcome::Reply(bytes) => Some(bytes),
        outcome @ (QueryOutcome::Forward { .. } | QueryOutcome::LookUpClient) => {
            server
                .complete_in_slot(&query, outcome, from, Transport::Tcp)
                .await
        }
    };
    let bytes = bytes.ok_or(io::ErrorKind::InvalidData)?;
    let prefix = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&prefix.to_be_bytes()[..], &bytes].concat())
        .await
}

#[cfg(test)]
mod tests {
    use hickory_proto::{
        op::{Message, MessageType, OpCode, Query, ResponseCode},
        rr::{Name as DnsName, RecordType},
    };
    use weft_core::model::{EndpointId, EndpointRecord, Name, NetworkRecord, Prefix};

    use super::*;
    use crate::Bridge;

    /// Differs from the default.
    const TTL_OF_TESTS: Duration = Duration::from_secs(7);

    #[tokio::test]
    async fn new_name_is_answered_over_udp_and_tcp() {
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (udp_at, tcp_at) = (udp.local_addr().unwrap(), tcp.local_addr().unwrap());
        let (names, watched) = watch::channel(NameTable::default());
        let shutdown = CancellationToken::new();
        let mut server = JoinSet::new();
        server.spawn(serve(udp, tcp, service(watched), shutdown.clone()));
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.connect(udp_at).await.unwrap();
        let mut stream = TcpStream::connect(tcp_at).await.unwrap();

        let before = ask_udp(&client).await;
        names.send_modify(add_web);
        let over_udp = ask_udp(&client).await;
        let over_tcp = [ask_tcp(&mut stream).await, ask_tcp(&mut stream).await];

        assert!(before.answers.is_empty());
        assert_eq!(over_udp.answers.len(), 1);
        assert_eq!(u64::from(over_udp.answers[0].ttl), TTL_OF_TESTS.as_secs());
        assert!(
            over_tcp
                .iter()
                .all(|message| message.answers == over_udp.answers)
        );
        shutdown.cancel();
        assert!(server.join_next().await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn unknown_name_is_forwarded_and_refused_without_a_resolver() {
        let theirs = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let at = theirs.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut buffer = [0; 512];
            loop {
                let (len, from) = theirs.recv_from(&mut buffer).await.unwrap();
                let query = Message::from_vec(&buffer[..len]).unwrap();
                let mut reply = Message::response(query.metadata.id, OpCode::Query);
                reply.queries = query.queries.clone();
                reply.metadata.response_code = ResponseCode::NXDomain;
                theirs
                    .send_to(&reply.to_vec().unwrap(), from)
                    .await
                    .unwrap();
            }
        });
        let mut codes = Vec::new();
        for servers in [vec![at], Vec::new()] {
            let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let ours = udp.local_addr().unwrap();
            let service = DnsService {
                upstream: Upstream::fixed(servers, ours),
                ..service(watch::channel(NameTable::default()).1)
            };
            tasks.spawn(serve(udp, tcp, service, CancellationToken::new()));
            let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            client.connect(ours).await.unwrap();
            codes.push(ask_udp(&client).await.metadata.response_code);
        }

        assert_eq!(codes, [ResponseCode::NXDomain, ResponseCode::Refused]);
    }

    /// A service without resolvers and containers.
    fn service(names: watch::Receiver<NameTable>) -> DnsService {
        DnsService {
            names,
            clients: DnsClients::default(),
            upstream: Upstream::fixed(Vec::new(), "127.0.0.1:53".parse().unwrap()),
            ttl: TTL_OF_TESTS,
        }
    }

    #[tokio::test]
    async fn first_query_of_a_new_container_waits_for_its_networks() {
        let udp = UdpSocket::bind("127.0.0.2:0").await.unwrap();
        let tcp = TcpListener::bind("127.0.0.2:0").await.unwrap();
        let server = udp.local_addr().unwrap();
        let (names, watched) = watch::channel(NameTable::default());
        names.send_modify(add_web);
        let service = service(watched);
        let clients = service.clients.clone();
        let bridge = Bridge {
            subnet: "127.0.0.0/8".parse().unwrap(),
            gateway: "127.0.0.1".parse().unwrap(),
        };
        clients.replace(Default::default(), vec![bridge], false, &Default::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(udp, tcp, service, CancellationToken::new()));
        let container = UdpSocket::bind("127.0.0.3:0").await.unwrap();
        container.connect(server).await.unwrap();

        let (answer, ()) = tokio::join!(ask_udp(&container), async {
            let requested = clients.requested().await;
            let networks = requested
                .iter()
                .map(|address| (*address, [NetworkId(1)].into()));
            clients.replace(networks.collect(), vec![bridge], false, &requested);
        });

        assert_eq!(answer.answers.len(), 1);
    }

    #[tokio::test]
    async fn sender_with_many_addresses_does_not_evict_the_work_of_a_container() {
        let mut names = NameTable::default();
        add_web(&mut names);
        let server = Server {
            service: service(watch::channel(names).1),
            senders: Senders {
                network: Some(NetworkId(1)),
                ..Senders::default()
            },
            rotation: Rotation::default(),
            slots: SenderSlots::default(),
            turns: Turns::default(),
        };
        let owner = |address: &str| server.owner(address.parse().unwrap());

        for prefix in [
            "127.9.0.",
            "::ffff:127.9.0.",
            "10.9.0.",
            "fd00:9::",
            "fe80::",
        ] {
            let slots = Slots::new(8, DnsLimit::WaitingQueries);
            let held = [(); 3].map(|()| slots.acquire(owner("10.0.0.2")).unwrap());

            let others = (1..100).map(|last| slots.acquire(owner(&format!("{prefix}{last}"))));
            let _others: Vec<_> = others.collect();

            for slot in held {
                assert_eq!(slot.run(async {}).await, Some(()), "{prefix}");
            }
        }
        assert_eq!(owner("127.9.0.1"), owner("::1"));
    }

    fn add_web(table: &mut NameTable) {
        table.put_network(NetworkRecord {
            id: NetworkId(1),
            name: Name::new("app").unwrap(),
            driver: Name::new("null").unwrap(),
            options: Default::default(),
            subnets: Vec::new(),
        });
        table.put_endpoint(EndpointRecord {
            id: EndpointId(1),
            network: NetworkId(1),
            name: Name::new("web").unwrap(),
            address: Some(Prefix("10.0.0.2/24".parse().unwrap())),
            second: None,
            mac: "02:00:00:00:00:01".parse().unwrap(),
        });
    }

    fn query() -> Vec<u8> {
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(
            DnsName::from_ascii("web.app.").unwrap(),
            RecordType::A,
        ));
        message.to_vec().unwrap()
    }

    async fn ask_udp(socket: &UdpSocket) -> Message {
        let mut buffer = [0; 1500];
        socket.send(&query()).await.unwrap();
        let len = socket.recv(&mut buffer).await.unwrap();
        Message::from_vec(&buffer[..len]).unwrap()
    }

    async fn ask_tcp(stream: &mut TcpStream) -> Message {
        let query = query();
        stream
            .write_u16(query.len().try_into().unwrap())
            .await
            .unwrap();
        stream.write_all(&query).await.unwrap();
        let mut answered = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut answered).await.unwrap();
        Message::from_vec(&answered).unwrap()
    }
}
