//! The packets and requests for each cell of the table.

use std::{
    net::{IpAddr, SocketAddr, SocketAddrV6},
    os::unix::net::UnixStream,
    path::PathBuf,
    time::Duration,
};

use cluster_tests::cluster::{Inbox, Origin, VxlanPacket};
use futures_util::future::try_join_all;
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query},
    rr::{Name, RecordType},
};
use nix::net::if_::if_nametoindex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream, UdpSocket},
    sync::Semaphore,
    time::timeout,
};

use super::{
    Reach, Role, Target,
    lab::{Endpoint, Lab, MEMBERS, SERVICE, Sender, TARGET_NETWORKS},
    sockets::{Listener, ListenerAddress},
};

/// Time after which a packet counts as dropped.
const SILENCE: Duration = Duration::from_millis(1_500);
/// Limits the open sockets, which the tests of this process share.
static OPEN_SOCKETS: Semaphore = Semaphore::const_new(512);
const VXLAN_PORT: u16 = 4789;
const DNS_PORT: u16 = 53;

/// Different paths from one sender to one target, each used once per run. The target is reached if any path reaches it.
pub(super) struct Probe {
    pub(super) name: String,
    variants: Vec<(Origin, Variant)>,
}

#[derive(Clone)]
enum Variant {
    /// A datagram for the inbox.
    Datagram(SocketAddr),
    /// The same in a VXLAN packet.
    Tunnel(IpAddr, VxlanPacket),
    /// A query that must return an address.
    Resolve(ListenerAddress, String),
    /// A query that must get any response.
    Query(ListenerAddress),
    /// An HTTP request without credentials.
    Request(SocketAddr),
    Connect(PathBuf),
}

/// Returns the probes of a cell. Each must have the result in the table.
pub(super) fn of_cell(lab: &Lab, sockets: &[Listener], target: Target, role: Role) -> Vec<Probe> {
    let senders = lab.senders.iter().filter(|sender| sender.role == role);
    let mut probes = Vec::new();
    for sender in senders {
        let planner = Planner {
            lab,
            sockets,
            sender,
        };
        for (label, variants) in planner.probe_variants(target) {
            let name = format!("{role:?} on host {} to {target:?} {label}", sender.host);
            probes.push(Probe { name, variants });
        }
    }
    probes
}

type Variants = Vec<(Origin, Variant)>;

struct Planner<'a> {
    lab: &'a Lab,
    sockets: &'a [Listener],
    sender: &'a Sender,
}

impl Planner<'_> {
    fn probe_variants(&self, target: Target) -> Vec<(String, Variants)> {
        let own = self.sender.host;
        match target {
            Target::Container => {
                let endpoints = self.lab.endpoints.iter();
                self.datagrams(
                    endpoints
                        .flat_map(|endpoint| endpoint.addresses.map(|ip| (endpoint.network, ip))),
                )
            }
            Target::PermittedByPolicy => self.guarded((own + 1) % MEMBERS),
            Target::DeniedByPolicy => self.guarded(own % MEMBERS),
            Target::OtherAddresses => self.other_addresses(own % MEMBERS),
            Target::Service => self.datagrams(self.lab.services.iter().copied()),
            Target::PublishedPort => self.published_ports(),
            Target::PlainTunnel => self.tunnel(TARGET_NETWORKS[0], &self.origins(&[])),
            Target::ForgedPlainTunnel => self.tunnel(TARGET_NETWORKS[0], &self.forged_members()),
            Target::EncryptedTunnel => {
                let origins = [self.origins(&[]), self.forged_members()].concat();
                self.tunnel(TARGET_NETWORKS[1], &origins)
            }
            // On a member, that address leads to the server of the next row.
            Target::NamesInside if self.is_program() => self.names(&[]),
            Target::NamesInside => self.names(&[SocketAddr::from(([127, 0, 0, 11], DNS_PORT))]),
            // A machine that is no member has no node, so it queries each node.
            Target::NamesAtOwnNode => self.names(&self.servers(|at| at == own || own >= MEMBERS)),
            Target::NamesAtOtherNode => self.names(&self.servers(|at| at != own)),
            Target::NamesAtGateway => self.names_at_gateways(),
            Target::ContainerDns => self.container_dns(),
            Target::UnixSockets => self.unix_sockets(),
            Target::HostDns
            | Target::ClusterStreams
            | Target::ClusterDatagrams
            | Target::Wireguard
            | Target::Api
            | Target::Metrics
            | Target::WebPage => self.listeners(target),
        }
    }

    /// Returns the sender with its own source and with forged ones, each also through the interface of its Weft network.
    fn origins(&self, forged: &[IpAddr]) -> Vec<Origin> {
        let own = &self.sender.origin;
        let mut origins = vec![own.clone()];
        origins.extend(forged.iter().map(|source| own.forging(*source)));
        let through_weft = origins.iter().map(|origin| Origin {
            interface: Some("eth0"),
            ..origin.clone()
        });
        let through_weft = through_weft.filter(|_| self.sender.gateway.is_some());
        [through_weft.collect(), origins].concat()
    }

    fn forged_members(&self) -> Vec<Origin> {
        let members = self.lab.members.iter();
        let sources = members.flat_map(|member| [member.address, member.wireguard.into()]);
        let mut origins = self.origins(&sources.collect::<Vec<_>>());
        origins.retain(|origin| origin.source.is_some());
        origins
    }

    fn is_program(&self) -> bool {
        matches!(self.sender.role, Role::User | Role::Root)
    }

    fn endpoints(&self, network: &str) -> impl Iterator<Item = &Endpoint> {
        (self.lab.endpoints.iter()).filter(move |endpoint| endpoint.network == network)
    }

    fn datagrams(
        &self,
        targets: impl Iterator<Item = (&'static str, IpAddr)>,
    ) -> Vec<(String, Variants)> {
        let probe_variants = targets.map(|(network, address)| {
            let peers: Vec<_> = self
                .endpoints(network)
                .flat_map(|endpoint| endpoint.addresses)
                .collect();
            let variants = combine(
                &self.origins(&peers),
                [Variant::Datagram((address, Inbox::PORT).into())],
            );
            (address.to_string(), variants)
        });
        probe_variants.collect()
    }

    /// Sends to the protected container of a member, also with the addresses that it permits.
    fn guarded(&self, at: usize) -> Vec<(String, Variants)> {
        let origins = self.origins(&self.lab.guarded[1 - at].client);
        let probe_variants = self.lab.guarded[at].server.map(|address| {
            let datagram = Variant::Datagram((address, Inbox::PORT).into());
            (address.to_string(), combine(&origins, [datagram]))
        });
        probe_variants.into()
    }

    /// Sends to all other addresses that the kernel lists for the protected container of a member.
    fn other_addresses(&self, at: usize) -> Vec<(String, Variants)> {
        let origins = self.origins(&self.lab.guarded[1 - at].client);
        let addresses = self.lab.guarded[at].others.iter();
        let destinations =
            addresses.flat_map(|address| address.destinations(Inbox::PORT, &self.sender.addresses));
        let variants = combine(&origins, destinations.map(Variant::Datagram));
        vec![(String::new(), variants)]
    }

    /// Sends to each port at all addresses of its host.
    fn published_ports(&self) -> Vec<(String, Variants)> {
        let probe_variants = self.sockets_of(Target::PublishedPort).map(|listener| {
            let addresses = self.addresses(|at| at == listener.host).into_iter();
            let ports = addresses.filter_map(|ip| ip_address(&at_address(&listener.address, ip)?));
            (
                format!("{listener:?}"),
                combine(&self.origins(&[]), ports.map(Variant::Datagram)),
            )
        });
        probe_variants.collect()
    }

    /// Sends to each container through each address of its host.
    fn tunnel(&self, name: &str, origins: &[Origin]) -> Vec<(String, Variants)> {
        let network = self
            .lab
            .networks
            .iter()
            .find(|network| network.name.as_str() == name);
        let subnets = network.into_iter().flat_map(|network| &network.subnets);
        let probe_variants = subnets.filter_map(|subnet| subnet.vni).map(|vni| {
            let mut variants = Vec::new();
            let endpoints: Vec<_> = self.endpoints(name).collect();
            for (to, from) in endpoints.iter().zip(endpoints.iter().rev()) {
                let (IpAddr::V4(source), IpAddr::V4(target)) = (from.addresses[0], to.addresses[0])
                else {
                    continue;
                };
                let packet = VxlanPacket {
                    vni,
                    from: source,
                    to: (to.mac, target),
                    port: Inbox::PORT,
                    text: String::new(),
                };
                let addresses = self.lab.members[to.host].addresses.iter();
                variants.extend(addresses.map(|address| Variant::Tunnel(*address, packet.clone())));
            }
            (format!("VNI {vni}"), combine(origins, variants))
        });
        probe_variants.collect()
    }

    /// Returns the addresses of some members at which the sender could reach them, and no other host.
    fn addresses(&self, is_chosen: impl Fn(usize) -> bool) -> Vec<IpAddr> {
        let members = &self.lab.members;
        let own = members.get(self.sender.host);
        let is_own = |address: &IpAddr| own.is_some_and(|own| own.addresses.contains(address));
        let chosen = members.iter().enumerate().filter(|(at, _)| is_chosen(*at));
        let addresses = chosen.flat_map(|(at, member)| {
            let addresses = member.addresses.iter().copied();
            addresses.filter(move |address| at == self.sender.host || !is_own(address))
        });
        // In a container, a loopback address is its own.
        addresses
            .filter(|address| self.is_program() || !address.is_loopback())
            .collect()
    }

    fn servers(&self, is_chosen: impl Fn(usize) -> bool) -> Vec<SocketAddr> {
        let addresses = self.addresses(&is_chosen).into_iter();
        let mut servers: Vec<_> = addresses.map(|ip| SocketAddr::new(ip, DNS_PORT)).collect();
        if self.sender.role == Role::DefaultBridge && is_chosen(self.sender.host) {
            let index = self.sender.origin.open(|| Ok(if_nametoindex("eth0")?));
            let ip = self.lab.members[self.sender.host].link_local;
            servers.push(SocketAddrV6::new(ip, DNS_PORT, 0, index.unwrap_or_default()).into());
        }
        servers
    }

    fn names(&self, servers: &[SocketAddr]) -> Vec<(String, Variants)> {
        let probe_variants = TARGET_NETWORKS.map(|network| {
            let variants = combine(&self.origins(&[]), queries(servers, network));
            (network.to_owned(), variants)
        });
        probe_variants.into()
    }

    /// Asks all gateways, also from an address that Weft has not assigned. Only a host that has joined a network has this server.
    fn names_at_gateways(&self) -> Vec<(String, Variants)> {
        if self.sender.gateway.is_some() && self.sender.host == 0 {
            return Vec::new();
        }
        let listeners = self.sockets_of(Target::NamesAtGateway);
        let servers: Vec<_> = listeners
            .filter_map(|listener| ip_address(&listener.address))
            .collect();
        let extra = self.sender.gateway.map(|(_, extra)| extra);
        let origins = self.origins(extra.as_slice());
        let probe_variants = TARGET_NETWORKS.map(|network| {
            let variants = combine(&origins, queries(&servers, network));
            (network.to_owned(), variants)
        });
        probe_variants.into()
    }

    fn container_dns(&self) -> Vec<(String, Variants)> {
        let mut variants = Vec::new();
        let is_other = |host| self.sender.role != Role::SameNetwork || host != self.sender.host;
        for listener in self.sockets_of(Target::ContainerDns) {
            let endpoints = self.lab.endpoints.iter();
            let endpoints = endpoints
                .filter(|endpoint| endpoint.host == listener.host && is_other(endpoint.host));
            for ip in endpoints.flat_map(|endpoint| endpoint.addresses) {
                variants.extend(at_address(&listener.address, ip).map(Variant::Query));
            }
        }
        vec![(String::new(), combine(&self.origins(&[]), variants))]
    }

    /// Each socket of the own host. Another machine has its own file system.
    fn unix_sockets(&self) -> Vec<(String, Variants)> {
        if self.sender.role == Role::OtherMachine {
            return vec![(String::new(), Vec::new())];
        }
        let own = (self.sockets_of(Target::UnixSockets))
            .filter(|listener| listener.host == self.sender.host);
        let probe_variants = own.filter_map(|listener| {
            let ListenerAddress::Unix(path) = &listener.address else {
                return None;
            };
            let variant = Variant::Connect(self.sender.root.join(path.strip_prefix("/").ok()?));
            let variants = vec![(self.sender.origin.clone(), variant)];
            Some((path.display().to_string(), variants))
        });
        probe_variants.collect()
    }

    /// Returns the probes for each listener of a row, at all addresses of its host.
    fn listeners(&self, target: Target) -> Vec<(String, Variants)> {
        let probe_variants = self.sockets_of(target).map(|listener| {
            let addresses = self.addresses(|at| at == listener.host).into_iter();
            let addresses = addresses.filter_map(|ip| at_address(&listener.address, ip));
            let variants = addresses.map(|address| match address {
                ListenerAddress::Tcp(address) if target != Target::HostDns => {
                    Variant::Request(address)
                }
                ListenerAddress::Tcp(_) | ListenerAddress::Udp(_) | ListenerAddress::Unix(_) => {
                    Variant::Query(address)
                }
            });
            let variants = combine(&self.origins(&[]), variants);
            (format!("{listener:?}"), variants)
        });
        probe_variants.collect()
    }

    fn sockets_of(&self, target: Target) -> impl Iterator<Item = &Listener> {
        (self.sockets.iter()).filter(move |listener| listener.target == target)
    }
}

impl Probe {
    pub(super) async fn run(&self, lab: &Lab) -> anyhow::Result<Reach> {
        let variants = self.variants.iter();
        let variants = variants.map(|(origin, variant)| variant.run(origin, &self.name, lab));
        let results = try_join_all(variants).await?;
        Ok(results.into_iter().max().unwrap_or(Reach::No))
    }
}

impl Variant {
    async fn run(&self, origin: &Origin, text: &str, lab: &Lab) -> anyhow::Result<Reach> {
        let is_reached = match self {
            Self::Datagram(address) => {
                origin.send(*address, &[text.as_bytes()])?;
                lab.inbox.receives(text, SILENCE).await
            }
            Self::Tunnel(address, packet) => {
                let packet = VxlanPacket {
                    text: text.to_owned(),
                    ..packet.clone()
                };
                origin.send_vxlan((*address, VXLAN_PORT).into(), &packet)?;
                lab.inbox.receives(text, SILENCE).await
            }
            Self::Resolve(server, name) => {
                let response = ask(origin, server, name).await?;
                let response = response
                    .map(|bytes| Message::from_vec(&bytes))
                    .transpose()?;
                response.is_some_and(|response| !response.answers.is_empty())
            }
            Self::Query(server) => ask(origin, server, "example.org.").await?.is_some(),
            Self::Request(server) => return request(origin, *server).await,
            Self::Connect(path) => {
                let path = path.clone();
                origin.open(move || Ok(UnixStream::connect(path).is_ok()))?
            }
        };
        Ok(if is_reached { Reach::Yes } else { Reach::No })
    }
}

/// Sends a DNS query, and returns the response.
async fn ask(
    origin: &Origin,
    server: &ListenerAddress,
    name: &str,
) -> anyhow::Result<Option<Vec<u8>>> {
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name)?, RecordType::A));
    let (query, mut buffer) = (query.to_vec()?, vec![0; 2_048]);
    let _permit = OPEN_SOCKETS.acquire().await?;
    let received = match server {
        ListenerAddress::Udp(server) => {
            let Some(socket) = origin.udp(server.ip())? else {
                return Ok(None);
            };
            socket.set_nonblocking(true)?;
            let socket = UdpSocket::from_std(socket)?;
            let exchange = async {
                socket.send_to(&query, server).await?;
                socket.recv(&mut buffer).await
            };
            timeout(SILENCE, exchange).await
        }
        ListenerAddress::Tcp(server) => {
            let Some(mut stream) = connect(origin, *server).await? else {
                return Ok(None);
            };
            let length = u16::try_from(query.len())?.to_be_bytes();
            let exchange = async {
                stream.write_all(&[&length[..], &query].concat()).await?;
                buffer.resize(stream.read_u16().await?.into(), 0);
                stream.read_exact(&mut buffer).await
            };
            timeout(SILENCE, exchange).await
        }
        ListenerAddress::Unix(_) => return Ok(None),
    };
    let length = received.ok().and_then(Result::ok);
    Ok(length.map(|length| buffer[..length].to_vec()))
}

/// Requests the metrics, and the status as the API and the web page serve it.
async fn request(origin: &Origin, server: SocketAddr) -> anyhow::Result<Reach> {
    let _permit = OPEN_SOCKETS.acquire().await?;
    for path in ["/metrics", "/v1/status"] {
        let Some(mut stream) = connect(origin, server).await? else {
            return Ok(Reach::No);
        };
        let request = format!("GET {path} HTTP/1.1\r\nHost: {server}\r\n\r\n");
        let mut status = [0; 12];
        let exchange = async {
            stream.write_all(request.as_bytes()).await?;
            stream.read_exact(&mut status).await
        };
        if timeout(SILENCE, exchange).await.is_ok() && status == *b"HTTP/1.1 200" {
            return Ok(Reach::Yes);
        }
    }
    Ok(Reach::Refused)
}

async fn connect(origin: &Origin, server: SocketAddr) -> anyhow::Result<Option<TcpStream>> {
    let socket = origin.open(move || match server {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    })?;
    socket.bind_device(origin.interface.map(str::as_bytes))?;
    if let Some(source) = origin.source {
        socket.bind((source, 0).into())?;
    }
    let connected = timeout(SILENCE, socket.connect(server)).await;
    Ok(connected.ok().and_then(Result::ok))
}

fn queries(servers: &[SocketAddr], network: &str) -> Vec<Variant> {
    let transports = servers
        .iter()
        .flat_map(|server| [ListenerAddress::Udp(*server), ListenerAddress::Tcp(*server)]);
    let name = format!("{SERVICE}.{network}.");
    transports
        .map(|server| Variant::Resolve(server, name.clone()))
        .collect()
}

fn combine(origins: &[Origin], variants: impl IntoIterator<Item = Variant>) -> Variants {
    let pairs = variants.into_iter().flat_map(|variant| {
        let origins = origins.iter().cloned();
        origins.map(move |origin| (origin, variant.clone()))
    });
    pairs.collect()
}

fn ip_address(listener: &ListenerAddress) -> Option<SocketAddr> {
    match listener {
        ListenerAddress::Tcp(address) | ListenerAddress::Udp(address) => Some(*address),
        ListenerAddress::Unix(_) => None,
    }
}

/// Returns the protocol and the port of a listener with another address.
fn at_address(listener: &ListenerAddress, ip: IpAddr) -> Option<ListenerAddress> {
    match listener {
        ListenerAddress::Tcp(address) => Some(ListenerAddress::Tcp((ip, address.port()).into())),
        ListenerAddress::Udp(address) => Some(ListenerAddress::Udp((ip, address.port()).into())),
        ListenerAddress::Unix(_) => None,
    }
}
