//! Open connections and continuous DNS queries in the network namespaces of endpoints, with a record of each loss.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query},
    rr::{Name, RData, RecordType},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream, UdpSocket},
    task::JoinSet,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    DEADLINE,
    underlay::{open_in, udp_in},
};

/// Time after which a packet or a query counts as lost. On a busy machine, it may be late without being lost.
const LOST_AFTER: Duration = Duration::from_secs(5);
/// Pause between two exchanges of a connection.
const PACKET_PACE: Duration = Duration::from_millis(20);
/// Pause between two queries of a client.
const QUERY_PACE: Duration = Duration::from_millis(40);

/// The addresses of each name; `None` for a query without a response.
pub type Answers = BTreeMap<String, Option<BTreeSet<Ipv4Addr>>>;

/// An endpoint that sends and receives.
#[derive(Clone, Debug)]
pub struct LoadEndpoint {
    /// Its name in messages.
    pub label: String,
    /// The path of its network namespace.
    pub namespace: PathBuf,
    /// Its address.
    pub address: Ipv4Addr,
}

/// The result of a [`Load`].
#[derive(Clone, Debug, Default)]
pub struct LoadReport {
    /// Number of UDP datagrams that were sent.
    pub packets: usize,
    /// Number of DNS queries that were sent.
    pub queries: usize,
    /// The lost datagrams and TCP connections.
    pub lost: Vec<String>,
    /// The queries without the right answer.
    pub failed: Vec<String>,
}

/// Running connections and queries. They stop on drop.
#[derive(Debug, Default)]
pub struct Load {
    is_stopped: Arc<AtomicBool>,
    tasks: JoinSet<LoadReport>,
}

impl Load {
    /// Opens a TCP connection, and keeps sending on it in both directions. TCP would hide short interruptions, so UDP datagrams
    /// accompany it.
    pub async fn connect(&mut self, from: &LoadEndpoint, to: &LoadEndpoint) -> anyhow::Result<()> {
        let what = format!("{} to {} at {}", from.label, to.label, to.address);
        let opened = Connection::open(from, to, LOST_AFTER).await;
        let mut connection = opened.with_context(|| format!("cannot connect {what}"))?;
        let (is_stopped, begun) = (self.is_stopped.clone(), Instant::now());
        self.tasks.spawn(async move {
            let (mut report, mut is_open) = (LoadReport::default(), true);
            while !is_stopped.load(Ordering::Relaxed) {
                for sender in [0, 1] {
                    let at = begun.elapsed();
                    report.packets += 1;
                    if let Err(error) = connection.send_datagram(sender, report.packets).await {
                        let lost = format!("{what}: datagram lost after {at:.1?}: {error}");
                        report.lost.push(lost);
                    }
                    if is_open && let Err(error) = connection.send_segment(sender).await {
                        let lost = format!("{what}: TCP connection lost after {at:.1?}: {error}");
                        report.lost.push(lost);
                        is_open = false;
                    }
                }
                sleep(PACKET_PACE).await;
            }
            report
        });
        Ok(())
    }

    /// Keeps querying names, one after the other. `check` returns the faults in the answers.
    pub fn query(
        &mut self,
        namespace: &Path,
        resolver: SocketAddr,
        names: BTreeSet<String>,
        check: impl Fn(&Answers) -> Vec<String> + Send + 'static,
    ) {
        let (is_stopped, begun) = (self.is_stopped.clone(), Instant::now());
        let namespace = namespace.to_owned();
        self.tasks.spawn(async move {
            let mut report = LoadReport::default();
            let mut names = names.iter().cycle();
            while !is_stopped.load(Ordering::Relaxed)
                && let Some(name) = names.next()
            {
                let at = begun.elapsed();
                report.queries += 1;
                let faults = match resolve(&namespace, resolver, &[name.clone()].into()).await {
                    Ok(answers) => check(&answers),
                    Err(error) => vec![format!("{}: {error:#}", namespace.display())],
                };
                let faults = faults.iter().map(|it| format!("{it}, after {at:.1?}"));
                report.failed.extend(faults);
                sleep(QUERY_PACE).await;
            }
            report
        });
    }

    /// Keeps querying a name that has one address.
    pub fn query_one(
        &mut self,
        from: &LoadEndpoint,
        resolver: SocketAddr,
        (name, address): (&str, Ipv4Addr),
    ) {
        let (label, expected) = (from.label.clone(), Some(BTreeSet::from([address])));
        let check = move |answers: &Answers| {
            let wrong = answers.iter().filter(|(_, found)| **found != expected);
            let wrong = wrong.map(|(name, found)| format!("{label} resolves {name} to {found:?}"));
            wrong.collect()
        };
        self.query(&from.namespace, resolver, [name.to_owned()].into(), check);
    }

    /// Waits for the packets and queries that are on their way, and returns the result.
    pub async fn end(self) -> LoadReport {
        self.is_stopped.store(true, Ordering::Relaxed);
        let mut all = LoadReport::default();
        for report in self.tasks.join_all().await {
            all.packets += report.packets;
            all.queries += report.queries;
            all.lost.extend(report.lost);
            all.failed.extend(report.failed);
        }
        all
    }
}

impl LoadEndpoint {
    /// Succeeds if a TCP connection to the other endpoint can be opened within a second.
    pub async fn reach(&self, other: &Self) -> anyhow::Result<()> {
        let opened = Connection::open(self, other, Duration::from_secs(1)).await;
        let what = || format!("{} cannot reach {}", self.label, other.label);
        opened.map(drop).with_context(what)
    }

    /// Sends a megabyte to the other endpoint, and then back.
    pub async fn transfer_megabyte(&self, other: &Self) -> anyhow::Result<()> {
        let [mut sender, mut receiver] = Connection::open(self, other, DEADLINE).await?.tcp;
        let sent = vec![0_u8; 1_000_000];
        let mut received = sent.clone();
        for (from, to) in [(self, other), (other, self)] {
            let both = async {
                tokio::try_join!(sender.write_all(&sent), receiver.read_exact(&mut received))
            };
            let what = || format!("{} cannot send a megabyte to {}", from.label, to.label);
            timeout(DEADLINE, both)
                .await
                .with_context(what)?
                .with_context(what)?;
            std::mem::swap(&mut sender, &mut receiver);
        }
        Ok(())
    }

    /// Sends some TCP segments of full size in both directions.
    pub async fn transfer(&self, other: &Self) -> anyhow::Result<()> {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        const LIMIT: Duration = Duration::from_secs(3);
        let transferred = async {
            let [mut near, mut far] = Connection::open(self, other, LIMIT).await?.tcp;
            let mut bytes = [0; 8_000];
            near.write_all(&bytes).await?;
            far.write_all(&bytes).await?;
            timeout(LIMIT, near.read_exact(&mut bytes)).await??;
            timeout(LIMIT, far.read_exact(&mut bytes)).await??;
            anyhow::Ok(())
        };
        let what = || format!("{} cannot exchange data with {}", self.label, other.label);
        transferred.await.with_context(what)
    }
}

/// Both ends of a TCP connection and of a UDP flow.
struct Connection {
    tcp: [TcpStream; 2],
    udp: [UdpSocket; 2],
}

impl Connection {
    async fn open(from: &LoadEndpoint, to: &LoadEndpoint, limit: Duration) -> anyhow::Result<Self> {
        let sockets = |end: &LoadEndpoint| {
            let address = SocketAddr::new(IpAddr::V4(end.address), 0);
            let tcp = open_in(end.namespace.clone(), TcpSocket::new_v4)?;
            tcp.bind(address)?;
            anyhow::Ok((tcp, udp_in(end.namespace.clone(), address)?))
        };
        let ((client, near), (server, far)) = (sockets(from)?, sockets(to)?);
        near.connect(far.local_addr()?).await?;
        far.connect(near.local_addr()?).await?;
        let server = server.listen(1)?;
        let address = server.local_addr()?;
        let both = async { tokio::try_join!(client.connect(address), server.accept()) };
        let (client, (server, _)) = timeout(limit, both).await??;
        Ok(Self {
            tcp: [client, server],
            udp: [near, far],
        })
    }

    async fn send_datagram(&self, sender: usize, number: usize) -> anyhow::Result<()> {
        let (sent, mut received) = (number.to_be_bytes(), 0_usize.to_be_bytes());
        self.udp[sender].send(&sent).await?;
        let deadline = Instant::now() + LOST_AFTER;
        // An earlier datagram may arrive after its time limit.
        while received != sent {
            timeout_at(deadline, self.udp[1 - sender].recv(&mut received)).await??;
        }
        Ok(())
    }

    async fn send_segment(&mut self, sender: usize) -> anyhow::Result<()> {
        self.tcp[sender].write_u8(0).await?;
        timeout(LOST_AFTER, self.tcp[1 - sender].read_u8()).await??;
        Ok(())
    }
}

/// Sends one query for each name from a network namespace, all at the same time.
pub async fn resolve(
    namespace: &Path,
    resolver: SocketAddr,
    names: &BTreeSet<String>,
) -> anyhow::Result<Answers> {
    let socket = udp_in(namespace.to_owned(), (Ipv4Addr::UNSPECIFIED, 0).into())?;
    let names: Vec<String> = names.iter().cloned().collect();
    for (id, name) in names.iter().enumerate() {
        let mut query = Message::new(u16::try_from(id)?, MessageType::Query, OpCode::Query);
        query.metadata.recursion_desired = true;
        let name = Name::from_ascii(format!("{name}."))?;
        query.add_query(Query::query(name, RecordType::A));
        socket.send_to(&query.to_vec()?, resolver).await?;
    }
    let mut answers: Answers = names.iter().map(|name| (name.clone(), None)).collect();
    let deadline = Instant::now() + LOST_AFTER;
    let mut buffer = [0; 1500];
    while answers.values().any(Option::is_none) {
        let Ok(received) = timeout_at(deadline, socket.recv(&mut buffer)).await else {
            break;
        };
        let answer = Message::from_vec(&buffer[..received?])?;
        let addresses = answer.answers.iter().filter_map(|record| {
            let RData::A(address) = record.data else {
                return None;
            };
            Some(address.0)
        });
        if let Some(name) = names.get(usize::from(answer.metadata.id)) {
            answers.insert(name.clone(), Some(addresses.collect()));
        }
    }
    Ok(answers)
}
