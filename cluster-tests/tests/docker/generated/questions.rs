//! Asks the same questions in each container of a project. The answers name containers instead of addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::Context;
use cluster_tests::cluster::{PublicDns, inside, open_in, reaches_bound_server};
use futures_util::future::try_join_all;
use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, Record, RecordType},
};
use nix::unistd::{Uid, setfsuid};

use super::{
    project::{BOUND_PORT, EXTRA_HOST, Project, Variant},
    runtime::{BLOCKED_USER, RunningContainer, Runtime},
};
use crate::uplinks::reaches_outside;

/// The answer if the name server fails or cannot be asked.
pub(super) const FAILED: &str = "failed";
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The kernel accepts a connection without the server's process, so this is also enough on a busy machine.
const CONNECT_MAX: Duration = Duration::from_millis(1_500);

/// The answers by container and question.
pub(super) type Answers = BTreeMap<(String, Question), String>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Question {
    /// A query to the container's name server.
    Records {
        name: String,
        kind: RecordType,
        client: DnsClientKind,
    },
    /// The addresses of the beginning of this container's id.
    ShortId(String),
    /// The names of the address with this description.
    Reverse(String),
    /// The time for which its own name may be cached.
    TimeToLive,
    /// The IPv4 addresses of a name, through a C library.
    Lookup { library: String, name: String },
    /// The output of `hostname -i`.
    OwnAddress,
    /// A TCP connection to the address with this description.
    Connection(String),
    /// A TCP connection to a machine outside.
    Outside(IpAddr),
    /// Whether a client that binds one of its own addresses reaches that machine.
    BoundClient,
    /// Whether a server of this protocol that binds one of its own addresses gets its published port.
    BoundServer(&'static str),
    /// The interface with the default route.
    DefaultInterface,
    /// The MTU of `eth0`.
    Mtu,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum DnsClientKind {
    /// Accepts 512 bytes.
    Udp,
    /// Accepts 8,192 bytes, as HAProxy does.
    LargeUdp,
    Tcp,
    /// The user that a firewall may block.
    BlockedUser,
}

/// The running containers of a project.
pub(super) struct Questioner<'a> {
    pub(super) runtime: Runtime,
    pub(super) project: &'a Project,
    pub(super) containers: &'a [RunningContainer<'a>],
}

/// One query for the question.
type PlannedQuery = (Question, Message, DnsClientKind);

impl Questioner<'_> {
    pub(super) async fn ask_all(&self) -> anyhow::Result<Answers> {
        let mut answers = Answers::new();
        let mut add = |container: &RunningContainer<'_>, found: Vec<(Question, String)>| {
            let keyed = found.into_iter();
            answers.extend(
                keyed.map(|(question, answer)| ((container.name.clone(), question), answer)),
            );
        };
        let with_network = self
            .containers
            .iter()
            .filter(|container| container.service.sidecar_of.is_none());
        let mut connections = Vec::new();
        let asked: Vec<_> = thread::scope(|scope| {
            let ask = |container| {
                (
                    container,
                    scope.spawn(move || self.ask_name_server(container)),
                )
            };
            let threads: Vec<_> = with_network.map(ask).collect();
            threads
                .into_iter()
                .map(|(container, thread)| (container, thread.join().ok()))
                .collect()
        });
        for (container, found) in asked {
            add(container, found.context("a thread panicked")??);
            add(container, self.read_interfaces(container)?);
            connections.push((container, self.start_connections(container)?));
        }
        let asked = self
            .containers
            .iter()
            .map(|container| self.ask_libraries(container));
        for (container, found) in self.containers.iter().zip(try_join_all(asked).await?) {
            add(container, found);
        }
        for (container, started) in connections {
            let ended = started.into_iter().filter_map(|thread| thread.join().ok());
            add(container, ended.collect());
        }
        let asked = self
            .containers
            .iter()
            .map(|container| self.bind_own_addresses(container));
        for (container, found) in self.containers.iter().zip(try_join_all(asked).await?) {
            add(container, found);
        }
        Ok(answers)
    }

    /// One working address is enough, because only one of several bridges gets the published ports.
    async fn bind_own_addresses(
        &self,
        container: &RunningContainer<'_>,
    ) -> anyhow::Result<Vec<(Question, String)>> {
        // Weft translates addresses only on the uplink of Docker.
        if self.runtime.is_podman() {
            return Ok(Vec::new());
        }
        let mut routed = self.project.networks_of(container.service);
        routed.retain(|network| !network.is_internal);
        let host = container.host.network_namespace();
        let sandbox = &container.namespace;
        let mut results: BTreeMap<Question, bool> = BTreeMap::new();
        for (&own, name) in &container.addresses {
            if own.is_ipv6() || routed.iter().all(|network| network.name != *name) {
                continue;
            }
            let works = results.entry(Question::BoundClient).or_default();
            *works = *works || reaches_outside(sandbox, Some(own)).await?;
            for (&protocol, &port) in &container.published {
                let published = SocketAddr::new(container.host.address().parse()?, port);
                let bound = SocketAddr::new(own, BOUND_PORT);
                let works = results.entry(Question::BoundServer(protocol)).or_default();
                *works = *works
                    || reaches_bound_server(protocol, &host, published, sandbox, bound).await?;
            }
        }
        let answers = results.into_iter();
        Ok(answers
            .map(|(question, works)| (question, works.to_string()))
            .collect())
    }

    /// Returns the names that the project defines.
    fn names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::from([EXTRA_HOST.to_owned()]);
        for (container, service) in self.project.containers() {
            let aliases = service
                .attachments
                .iter()
                .flat_map(|attachment| &attachment.aliases);
            let link = service.link.as_ref().map(|(_, alias)| alias);
            let all = aliases
                .chain([&service.name])
                .chain(&service.host_name)
                .chain(link);
            names.extend(all.map(|name| (*name).to_owned()).chain([container]));
        }
        names
    }

    fn queries(&self, own: &RunningContainer<'_>) -> anyhow::Result<Vec<PlannedQuery>> {
        use DnsClientKind::{BlockedUser, LargeUdp, Tcp, Udp};
        use RecordType::{A, AAAA, MX, PTR, SOA, TXT};
        let mut records = Vec::new();
        let public = ["www.example.com", "missing", "missing.test"].map(str::to_owned);
        for name in self.names().into_iter().chain(public) {
            let networks = self.project.networks.iter();
            records.extend(networks.map(|network| (format!("{name}.{}", network.name), A, Udp)));
            records.extend([A, AAAA, MX, SOA, TXT].map(|kind| (name.clone(), kind, Udp)));
            records.extend([Tcp, LargeUdp, BlockedUser].map(|client| (name.clone(), A, client)));
        }
        // Podman's resolver drops a large datagram.
        let clients = [Udp, Tcp]
            .into_iter()
            .chain((!self.runtime.is_podman()).then_some(LargeUdp));
        records.extend(clients.map(|client| (PublicDns::LARGE.to_owned(), TXT, client)));
        for name in [
            "tasks.web",
            "web.weft.internal",
            "web.corp.test",
            "web.dns.podman",
            "WEB",
        ] {
            records.push((name.to_owned(), A, Udp));
        }
        let mut queries = Vec::new();
        for (name, kind, client) in records {
            let message = query(Name::from_ascii(format!("{name}."))?, kind, client);
            queries.push((Question::Records { name, kind, client }, message, client));
        }
        let mut add = |question, name, kind| queries.push((question, query(name, kind, Udp), Udp));
        add(
            Question::TimeToLive,
            Name::from_ascii(format!("{}.", own.name))?,
            A,
        );
        for container in self.containers {
            let id = Name::from_ascii(format!("{}.", &container.id[..12]))?;
            add(Question::ShortId(container.name.clone()), id, A);
        }
        for address in self.addresses_for(own) {
            add(
                Question::Reverse(self.describe(address)),
                address.into(),
                PTR,
            );
        }
        Ok(queries)
    }

    fn ask_name_server(
        &self,
        container: &RunningContainer<'_>,
    ) -> anyhow::Result<Vec<(Question, String)>> {
        let queries = self.queries(container)?;
        let server = SocketAddr::new(container.name_server, 53);
        let root = container.root;
        let ask = move |(question, message, client): PlannedQuery| {
            let user = if client == DnsClientKind::BlockedUser {
                BLOCKED_USER
            } else {
                0
            };
            setfsuid(Uid::from_raw(root + user));
            (question, exchange(server, &message, client))
        };
        // These engines do not answer if they cannot pass a query on, so all queries wait at the same time.
        let is_silent = matches!(self.runtime, Runtime::Docker(..25))
            && self.project.is_isolated(container.service);
        let responses = open_in(container.namespace.clone(), move || {
            if is_silent {
                let start = |query| {
                    thread::sleep(Duration::from_millis(5));
                    thread::spawn(move || ask(query))
                };
                let threads: Vec<_> = queries.into_iter().map(start).collect();
                return Ok(threads
                    .into_iter()
                    .filter_map(|thread| thread.join().ok())
                    .collect());
            }
            let in_time =
                |(question, response): (Question, std::io::Result<Message>)| match response {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {
                        Err(std::io::Error::other(format!("no answer to {question:?}")))
                    }
                    response => Ok((question, response)),
                };
            queries
                .into_iter()
                .map(ask)
                .map(in_time)
                .collect::<Result<Vec<_>, _>>()
        });
        let responses = responses.with_context(|| format!("in {}", container.name))?;
        let described = responses.into_iter().map(|(question, response)| {
            let answer = response.map(|response| self.describe_response(&question, &response));
            (question, answer.unwrap_or_else(|_failed| FAILED.to_owned()))
        });
        Ok(described.collect())
    }

    fn describe_response(&self, question: &Question, response: &Message) -> String {
        let code = response.metadata.response_code;
        if matches!(question, Question::Reverse(_)) && response.answers.is_empty() {
            // The reason depends on the addresses, which differ.
            return FAILED.to_owned();
        }
        if ![ResponseCode::NoError, ResponseCode::NXDomain].contains(&code) {
            return FAILED.to_owned();
        }
        if response.metadata.truncation {
            return "truncated".to_owned();
        }
        let describe = |record: &Record| match record.data.ip_addr() {
            _ if *question == Question::TimeToLive => record.ttl.to_string(),
            Some(address) => self.describe(address),
            None if record.record_type() == RecordType::TXT => {
                record.data.to_string().chars().take(40).collect()
            }
            None => record.data.to_string(),
        };
        let mut records: BTreeSet<String> = response.answers.iter().map(describe).collect();
        // Podman has the beginning of the id among the reverse names.
        records.retain(|name| {
            !self
                .containers
                .iter()
                .any(|container| name.starts_with(&container.id[..12]))
        });
        format!("{code:?} {records:?}")
    }

    async fn ask_libraries(
        &self,
        container: &RunningContainer<'_>,
    ) -> anyhow::Result<Vec<(Question, String)>> {
        let names = Vec::from_iter(self.names()).join(" ");
        let script = format!(
            "echo options timeout:5 attempts:1 >>/etc/resolv.conf; echo own - $(host-name -i)
            for library in glibc musl; do for name in {names} www.example.com; do echo $library $name $($library $name) & done; done; wait"
        );
        let arguments = format!("exec {} sh -c \"$COMMAND\"", container.name);
        let printed = self
            .runtime
            .run(container.host, &arguments, &script)
            .await?;
        let mut all = self.containers.iter();
        let main = all
            .find(|main| container.service.sidecar_of.as_ref() == Some(&main.name))
            .unwrap_or(container);
        // /etc/hosts has its own addresses, in a random order.
        let describe = |address: IpAddr| {
            let is_own = main.addresses.contains_key(&address) || main.uplink == Some(address);
            if is_own {
                "itself@".to_owned()
            } else {
                self.describe(address)
            }
        };
        let mut answers = Vec::new();
        for line in printed.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [library, name, found @ ..] = &words[..] else {
                anyhow::bail!("unexpected output: {printed}")
            };
            let addresses = found
                .iter()
                .filter_map(|word| word.split('=').next()?.parse::<IpAddr>().ok());
            let (question, found): (_, BTreeSet<String>) = if *library == "own" {
                let form = |address: IpAddr| {
                    if address.to_canonical() == address {
                        "plain"
                    } else {
                        "mapped"
                    }
                };
                (
                    Question::OwnAddress,
                    addresses.map(|address| form(address).to_owned()).collect(),
                )
            } else {
                let question = Question::Lookup {
                    library: (*library).to_owned(),
                    name: (*name).to_owned(),
                };
                (question, addresses.map(describe).collect())
            };
            answers.push((question, format!("{found:?}")));
        }
        Ok(answers)
    }

    fn read_interfaces(
        &self,
        container: &RunningContainer<'_>,
    ) -> anyhow::Result<Vec<(Question, String)>> {
        // With several networks, the names of the interfaces are random.
        if container.service.attachments.len() > 1 {
            return Ok(Vec::new());
        }
        let word_after = |command: &[&str], word: &str| {
            let printed = inside(&container.namespace, command)?;
            let mut words = printed.split(' ').skip_while(|found| *found != word);
            anyhow::Ok(words.nth(1).unwrap_or("none").to_owned())
        };
        Ok(vec![
            (
                Question::DefaultInterface,
                word_after(&["ip", "route", "show", "default"], "dev")?,
            ),
            (
                Question::Mtu,
                word_after(&["ip", "link", "show", "eth0"], "mtu")?,
            ),
        ])
    }

    fn start_connections(
        &self,
        container: &RunningContainer<'_>,
    ) -> anyhow::Result<Vec<thread::JoinHandle<(Question, String)>>> {
        let addresses = self.addresses_for(container).into_iter();
        let others =
            addresses.map(|address| (Question::Connection(self.describe(address)), address));
        let outside = [
            IpAddr::from(PublicDns::SERVER),
            PublicDns::IPV6_GATEWAY.into(),
        ];
        let targets: Vec<_> = others
            .chain(outside.map(|address| (Question::Outside(address), address)))
            .collect();
        let connect = |(question, address): (Question, IpAddr)| {
            thread::spawn(move || {
                let answer = match TcpStream::connect_timeout(&(address, 80).into(), CONNECT_MAX) {
                    Ok(_connected) => "connected",
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => "refused",
                    Err(_unreachable) => FAILED,
                };
                (question, answer.to_owned())
            })
        };
        open_in(container.namespace.clone(), move || {
            Ok(targets.into_iter().map(connect).collect())
        })
    }

    /// Returns the addresses of all containers. Those in the bridges of the first host have another meaning on the second.
    fn addresses_for(&self, own: &RunningContainer<'_>) -> Vec<IpAddr> {
        let is_weft = |name: &String| {
            self.project
                .networks
                .iter()
                .any(|network| network.name == *name && network.is_weft)
        };
        let all = self
            .containers
            .iter()
            .flat_map(|container| &container.addresses);
        let meaningful =
            all.filter(|(_, network)| own.service.host(Variant::Weft) == 0 || is_weft(network));
        meaningful.map(|(address, _)| *address).collect()
    }

    /// Returns the container, the network and the family of an address, if it is one of the project.
    fn describe(&self, address: IpAddr) -> String {
        let family = if address.is_ipv4() { 4 } else { 6 };
        let found = self.containers.iter().find_map(|container| {
            let network = container.addresses.get(&address)?;
            Some(format!("{}@{network}/{family}", container.name))
        });
        found.unwrap_or_else(|| address.to_string())
    }
}

fn query(name: Name, kind: RecordType, client: DnsClientKind) -> Message {
    let mut message = Message::new(1, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name, kind));
    if client == DnsClientKind::LargeUdp {
        let mut edns = Edns::new();
        edns.set_max_payload(8_192);
        message.set_edns(edns);
    }
    message
}

fn exchange(
    server: SocketAddr,
    query: &Message,
    client: DnsClientKind,
) -> std::io::Result<Message> {
    let query = query.to_vec().map_err(std::io::Error::other)?;
    let mut response = vec![0; 65_535];
    let length = if client == DnsClientKind::Tcp {
        let mut stream = TcpStream::connect_timeout(&server, CONNECT_MAX)?;
        stream.set_read_timeout(Some(ANSWER_MAX))?;
        stream.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat())?;
        let mut prefix = [0; 2];
        stream.read_exact(&mut prefix)?;
        let length = u16::from_be_bytes(prefix).into();
        stream.read_exact(&mut response[..length])?;
        length
    } else {
        let any = if server.is_ipv4() {
            IpAddr::from(Ipv4Addr::UNSPECIFIED)
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((any, 0))?;
        socket.set_read_timeout(Some(ANSWER_MAX))?;
        socket.connect(server)?;
        socket.send(&query)?;
        socket.recv(&mut response)?
    };
    Message::from_vec(&response[..length]).map_err(std::io::Error::other)
}
