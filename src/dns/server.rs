//! Serves DNS queries on an address of the host, over UDP and TCP.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    DnsClient, DnsClients, NameTable, QueryContext, QueryOutcome, Rotation, SandboxDns, Transport,
    Upstream,
    access::{Access, SenderKind},
    answer,
    answer::{failed, refused},
};

/// Maximum length of a query, in bytes. A longer datagram is cut, so it is malformed.
pub(super) const QUERY_MAX: usize = 4096;

/// Maximum number of TCP connections. A further connection waits until another one ends, at most for [`IDLE_MAX`].
pub(super) const CONNECTIONS_MAX: usize = 64;

/// Maximum number of queries that wait for a resolver or for the engine. Further ones are answered with SERVFAIL.
pub(super) const WAITING_MAX: usize = 256;

/// Maximum number of datagrams that are read before their answers are sent. A busy client is then woken once for many answers.
const BATCH_MAX: usize = 32;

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
}

struct Server {
    service: DnsService,
    senders: Senders,
    rotation: Rotation,
    waiting: Semaphore,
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
    let server = Arc::new(Server {
        service,
        senders,
        rotation: Rotation::default(),
        waiting: Semaphore::new(WAITING_MAX),
    });
    let udp = Arc::new(udp);
    tokio::join!(serve_udp(&udp, &server), serve_tcp(&tcp, &server));
}

impl Server {
    /// Answers a query, as far as that is possible without waiting.
    fn answer(&self, query: &[u8], from: IpAddr, transport: Transport) -> QueryOutcome {
        match self.client(from.to_canonical()) {
            Some(client) => self.answer_client(query, client, transport),
            None => refused(query).map_or(QueryOutcome::Ignore, QueryOutcome::Reply),
        }
    }

    /// Returns the sender with this address; `None` if it may not use the server.
    fn client(&self, from: IpAddr) -> Option<DnsClient> {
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
            SenderKind::EngineContainer | SenderKind::OtherContainer => Some(DnsClient::Pending),
        }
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

    /// Completes an answer that needs the engine or a resolver. If one of them fails, the answer is SERVFAIL, and the client tries
    /// again.
    async fn complete(
        &self,
        query: &[u8],
        mut outcome: QueryOutcome,
        (from, transport): (IpAddr, Transport),
    ) -> Option<Vec<u8>> {
        let Ok(_permit) = self.waiting.try_acquire() else {
            return failed(query);
        };
        if outcome == QueryOutcome::LookUpClient {
            let client = self.look_up(from.to_canonical()).await;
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
        match self.service.upstream.forward(query, transport, to).await {
            None => Some(fallback),
            Some(Ok(answer)) => Some(answer),
            Some(Err(error)) => {
                tracing::debug!(%error, "no resolver answered a forwarded DNS query");
                failed(query)
            }
        }
    }
}

async fn serve_udp(socket: &Arc<UdpSocket>, server: &Arc<Server>) {
    let (mut buffer, mut answers) = ([0; QUERY_MAX], Vec::new());
    // Bounded by the semaphore: a task without a permit ends at once.
    let mut waiting = JoinSet::new();
    loop {
        let first = tokio::select! {
            received = socket.recv_from(&mut buffer) => received,
            Some(_ended) = waiting.join_next() => continue,
        };
        let mut next = match first {
            Ok(received) => Some(received),
            Err(error) => {
                tracing::warn!(%error, "cannot receive DNS queries");
                sleep(ERROR_PAUSE).await;
                continue;
            }
        };
        for left in (0..BATCH_MAX).rev() {
            let Some((len, from)) = next else { break };
            let query = &buffer[..len];
            match server.answer(query, from.ip(), Transport::Udp) {
                QueryOutcome::Ignore => {}
                QueryOutcome::Reply(bytes) => answers.push((bytes, from)),
                outcome @ (QueryOutcome::Forward { .. } | QueryOutcome::LookUpClient) => {
                    let (socket, server, query) = (socket.clone(), server.clone(), query.to_vec());
                    waiting.spawn(async move {
                        let sender = (from.ip(), Transport::Udp);
                        if let Some(bytes) = server.complete(&query, outcome, sender).await {
                            send(&socket, &bytes, from).await;
                        }
                    });
                }
            }
            next = (left > 0)
                .then(|| socket.try_recv_from(&mut buffer).ok())
                .flatten();
        }
        for (answer, to) in answers.drain(..) {
            send(socket, &answer, to).await;
        }
    }
}

pub(super) async fn send(socket: &UdpSocket, answer: &[u8], to: SocketAddr) {
    if let Err(error) = socket.send_to(answer, to).await {
        tracing::debug!(%error, %to, "cannot send a DNS answer");
    }
}

async fn serve_tcp(listener: &TcpListener, server: &Arc<Server>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    connections.spawn(serve_connection(stream, from.ip(), server.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept DNS connections");
                    sleep(ERROR_PAUSE).await;
                }
            },
            Some(_ended) = connections.join_next() => {}
        }
    }
}

/// Serves a connection until the client closes it, is idle for too long, or sends a malformed query.
async fn serve_connection(mut stream: TcpStream, from: IpAddr, server: Arc<Server>) {
    while let Ok(Ok(())) = timeout(IDLE_MAX, serve_one(&mut stream, from, &server)).await {}
}

async fn serve_one(stream: &mut TcpStream, from: IpAddr, server: &Server) -> io::Result<()> {
    let len = usize::from(stream.read_u16().await?);
    if len > QUERY_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut query = vec![0; len];
    stream.read_exact(&mut query).await?;
    let bytes = match server.answer(&query, from, Transport::Tcp) {
        QueryOutcome::Ignore => None,
        QueryOutcome::Reply(bytes) => Some(bytes),
        outcome @ (QueryOutcome::Forward { .. } | QueryOutcome::LookUpClient) => {
            let sender = (from, Transport::Tcp);
            server.complete(&query, outcome, sender).await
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

    use super::*;
    use crate::core::model::{EndpointId, EndpointRecord, Name, NetworkId, NetworkRecord, Prefix};
    use crate::dns::Bridge;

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
