//! Forwards queries to the host's resolvers and returns their answers unchanged.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::time::timeout;
use tracing_mutex::stdsync::Mutex;
use weft_lookup::{
    ResolvConf,
    exchange::{over_tcp, over_udp},
};

use super::{
    Transport,
    limits::{DnsLimit, Slots, WAITING_MAX},
    lock,
    owner::SenderOwner,
};

/// Maximum time for the answer of one resolver.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Maximum number of resolvers that receive a query, one after the other.
pub(super) const SERVERS_MAX: usize = 3;
/// Response codes of a resolver that cannot answer, while the next one may: SERVFAIL, NOTIMP and REFUSED (RFC 1035 §4.1.1).
const RETRYABLE_RCODES: [u8; 3] = [2, 4, 5];

/// The resolvers that may receive a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resolvers {
    /// All.
    All,
    /// Those with a private address: the query must not leave the local network.
    Local,
}

impl Resolvers {
    fn include(self, server: IpAddr) -> bool {
        match self {
            Self::All => true,
            Self::Local => is_local(server),
        }
    }
}

/// Where to forward queries.
#[derive(Clone, Debug)]
pub struct Upstream {
    servers: Servers,
    /// The address of this server. Queries are not forwarded to it.
    own: SocketAddr,
    /// The queries that wait for each server, by their senders.
    waiting: Arc<Mutex<BTreeMap<SocketAddr, Slots<SenderOwner>>>>,
}

#[derive(Clone, Debug)]
enum Servers {
    Fixed(Vec<SocketAddr>),
    /// The name servers in a file as described in resolv.conf(5), which is read for each query.
    File(PathBuf),
}

impl Upstream {
    /// Forwards to these servers. `own` is the address of this server.
    pub fn fixed(servers: Vec<SocketAddr>, own: SocketAddr) -> Self {
        Self::new(Servers::Fixed(servers), own)
    }

    /// Forwards to the resolvers of this host. `own` is the address of this server.
    pub fn of_host(own: SocketAddr) -> Self {
        Self::new(Servers::File("/etc/resolv.conf".into()), own)
    }

    fn new(servers: Servers, own: SocketAddr) -> Self {
        Self {
            servers,
            own,
            waiting: Arc::default(),
        }
    }

    /// Forwards a query to one server after the other until one answers it; `None` if there is no server. A query that gets no slot
    /// at a server, or is evicted there, goes to the next one.
    ///
    /// If all servers fail, the result is the first answer that reports a failure, or else the last error.
    pub(super) async fn forward(
        &self,
        query: &[u8],
        transport: Transport,
        to: Resolvers,
        sender: SenderOwner,
    ) -> Option<io::Result<Vec<u8>>> {
        let mut servers = match &self.servers {
            Servers::Fixed(servers) => servers.clone(),
            Servers::File(path) => {
                let text = weft_lookup::read_or_empty(path).await;
                ResolvConf::parse(&text).into_servers()
            }
        };
        lock(&self.waiting).retain(|server, _| servers.contains(server));
        servers.retain(|server| !self.is_own(*server) && to.include(server.ip()));
        let mut failure = None;
        for server in servers.into_iter().take(SERVERS_MAX) {
            let answered = async {
                match transport {
                    Transport::Udp => over_udp(server, query).await,
                    Transport::Tcp => over_tcp(server, query).await,
                }
            };
            let slots = self.slots_of(server);
            let answer = match slots.run(sender, timeout(ANSWER_MAX, answered)).await {
                Some(Ok(answer)) => answer,
                Some(Err(elapsed)) => Err(elapsed.into()),
                None => Err(io::ErrorKind::ResourceBusy.into()),
            };
            match answer {
                Ok(answer) if !is_failure(&answer) => {
                    return Some(Ok(answer));
                }
                answer => {
                    if !matches!(failure, Some(Ok(_))) {
                        failure = Some(answer);
                    }
                }
            }
        }
        failure
    }

    fn slots_of(&self, server: SocketAddr) -> Slots<SenderOwner> {
        let new = || Slots::new(WAITING_MAX, DnsLimit::WaitingQueries);
        lock(&self.waiting)
            .entry(server)
            .or_insert_with(new)
            .clone()
    }

    fn is_own(&self, server: SocketAddr) -> bool {
        let same_host = server.ip() == self.own.ip()
            || (self.own.ip().is_unspecified() && server.ip().is_loopback());
        same_host && server.port() == self.own.port()
    }
}

/// Returns the first resolver of this host that containers can reach, other than Weft's `own` address.
pub fn second_resolver(own: IpAddr) -> Option<IpAddr> {
    // The first file has the real servers if systemd-resolved runs.
    let files = ["/run/systemd/resolve/resolv.conf", "/etc/resolv.conf"].into_iter();
    let texts = files.filter_map(|file| std::fs::read(file).ok());
    let servers =
        texts.flat_map(|text| ResolvConf::parse(&String::from_utf8_lossy(&text)).into_servers());
    let mut servers = servers.map(|server| server.ip());
    servers.find(|server| !server.is_loopback() && *server != own)
}

/// Returns whether an address is on this host or in a private network.
pub(super) fn is_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            // 100.64.0.0/10 is the range of carriers and of VPNs (RFC 6598).
            let is_shared = v4.octets()[0] == 100 && v4.octets()[1] & 0xc0 == 64;
            v4.is_loopback() || v4.is_private() || v4.is_link_local() || is_shared
        }
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local(),
    }
}

/// Returns whether a resolver reports that it cannot answer.
pub(super) fn is_failure(answer: &[u8]) -> bool {
    RETRYABLE_RCODES.contains(&response_code(answer))
}

pub(super) fn response_code(answer: &[u8]) -> u8 {
    answer.get(3).map_or(0, |flags| flags & 0x0f)
}

#[cfg(test)]
mod tests {
    use tokio::{net::UdpSocket, task::JoinSet};

    use super::*;

    const QUERY: &[u8] = b"\0\x07\x01\0\0\0\0\0\0\0\0\0";
    const OWN: &str = "127.0.0.1:1";
    const SENDER: SenderOwner = crate::owner::LOOPBACK;

    #[test]
    fn query_is_not_forwarded_to_this_server() {
        let servers = ["10.0.0.1:53", "127.0.0.1:53", "10.0.0.2:53"];
        let forwarded = |own: &str| {
            let upstream = Upstream::fixed(Vec::new(), own.parse().unwrap());
            let others = servers
                .iter()
                .filter(|server| !upstream.is_own(server.parse().unwrap()));
            others.copied().collect::<Vec<_>>()
        };

        assert_eq!(forwarded("10.0.0.1:53"), ["127.0.0.1:53", "10.0.0.2:53"]);
        assert_eq!(forwarded("0.0.0.0:53"), ["10.0.0.1:53", "10.0.0.2:53"]);
        assert_eq!(forwarded("10.0.0.1:54").len(), 3);
    }

    #[test]
    fn public_resolvers_are_distinguished_from_local_ones() {
        let local = ["127.0.0.53", "192.168.1.1", "100.100.100.100", "fd00::1"];
        for address in local {
            assert!(is_local(address.parse().unwrap()), "{address}");
        }
        for address in ["192.0.2.1", "100.128.0.1", "2001:db8::1"] {
            assert!(!is_local(address.parse().unwrap()), "{address}");
        }
    }

    #[tokio::test]
    async fn next_resolver_is_used_when_one_cannot_answer() {
        let mut tasks = JoinSet::new();
        for failure in RETRYABLE_RCODES {
            let servers = vec![
                resolver(failure, &mut tasks).await,
                resolver(3, &mut tasks).await,
            ];
            let upstream = Upstream::fixed(servers, OWN.parse().unwrap());

            let answer = upstream
                .forward(QUERY, Transport::Udp, Resolvers::All, SENDER)
                .await;

            assert_eq!(response_code(&answer.unwrap().unwrap()), 3);
        }
    }

    #[tokio::test]
    async fn first_failure_is_returned_when_no_resolver_can_answer() {
        let mut tasks = JoinSet::new();
        let servers = vec![resolver(5, &mut tasks).await, resolver(2, &mut tasks).await];
        let upstream = Upstream::fixed(servers, OWN.parse().unwrap());

        let answer = upstream
            .forward(QUERY, Transport::Udp, Resolvers::All, SENDER)
            .await;

        assert_eq!(response_code(&answer.unwrap().unwrap()), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn query_is_repeated_if_its_datagram_was_lost() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let servers = vec![socket.local_addr().unwrap()];
        let upstream = Upstream::fixed(servers, OWN.parse().unwrap());
        let answer = async {
            let mut buffer = [0; 512];
            socket.recv_from(&mut buffer).await.unwrap();
            let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
            buffer[2] |= 0x80;
            socket.send_to(&buffer[..len], from).await.unwrap();
        };

        let forwarded = upstream.forward(QUERY, Transport::Udp, Resolvers::All, SENDER);
        let (forwarded, ()) = tokio::join!(forwarded, answer);

        assert!(forwarded.unwrap().is_ok());
    }

    #[tokio::test]
    async fn dead_resolver_without_a_free_slot_is_skipped() {
        let mut tasks = JoinSet::new();
        let dead = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let servers = vec![dead.local_addr().unwrap(), resolver(3, &mut tasks).await];
        let upstream = Upstream::fixed(servers.clone(), OWN.parse().unwrap());
        let slots = upstream.slots_of(servers[0]);
        let _waiting: Vec<_> = (0..WAITING_MAX).map(|_| slots.acquire(SENDER)).collect();

        let answer = upstream
            .forward(QUERY, Transport::Udp, Resolvers::All, SENDER)
            .await;

        assert_eq!(response_code(&answer.unwrap().unwrap()), 3);
    }

    /// Starts a resolver that sends this response code for every query.
    async fn resolver(code: u8, tasks: &mut JoinSet<()>) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tasks.spawn(async move {
            let mut buffer = [0; 512];
            loop {
                let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
                buffer[2] |= 0x80;
                buffer[3] = code;
                socket.send_to(&buffer[..len], from).await.unwrap();
            }
        });
        address
    }
}
