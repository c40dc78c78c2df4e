//! Reads the state of a host or a sandbox for a diagnosis. Only a [trace](crate::PacketTrace) adds rules, which end with it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufRead, BufReader},
    net::{IpAddr, SocketAddr},
};

use ipnet::IpNet;
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        neighbour_table::{NeighbourTableAttribute, NeighbourTableMessage},
        route::{RouteAttribute, RouteMessage},
    },
};
use weft_core::{
    diagnosis::{
        host::{LimitedTable, TableUsage, UnderlayFacts},
        trace::InterfaceFacts,
    },
    overlay::Underlay,
};

use crate::{
    core::model::{Family, Mac, PortProtocol, Vtep},
    linux::{
        OpenSandbox,
        dns::dns_redirect::ANSWER_MARK,
        kernel::{
            address,
            link::{self, KernelLink},
            namespace,
            netlink::Netlink,
            sockets,
        },
        nft::{Table, TableFamily},
    },
};

const LOOPBACK: &str = "lo";
/// The tables of iptables.
const IPTABLES_TABLES: [&str; 5] = ["filter", "mangle", "nat", "raw", "security"];
/// The states of a socket in which it can still send: `ESTABLISHED`, `SYN_RECV`, `FIN_WAIT1` and `CLOSE_WAIT`.
const OPEN_STATES: [&str; 4] = ["01", "03", "04", "08"];
/// The files of the calling thread's network namespace.
const NET: &str = "/proc/thread-self/net";

/// A connection to one network namespace.
pub struct Inspector {
    pub(crate) namespace: File,
    pub(crate) netlink: Netlink,
}

/// A TCP connection, as the socket at one of its ends shows it.
#[derive(Clone, Copy, Debug)]
pub struct OpenConnection {
    /// The end that has opened it.
    pub client: SocketAddr,
    /// The other end.
    pub server: SocketAddr,
    /// Whether the socket is that of the server.
    pub is_accepted: bool,
}

impl Inspector {
    /// Opens a sandbox, or else the namespace of this process.
    pub async fn open(sandbox: Option<OpenSandbox>) -> io::Result<Self> {
        let Some(OpenSandbox { file, .. }) = sandbox else {
            return Ok(Self {
                namespace: File::open(namespace::THREAD_NAMESPACE)?,
                netlink: Netlink::open()?,
            });
        };
        Ok(Self {
            netlink: namespace::inside(file.try_clone()?, Netlink::open).await?,
            namespace: file,
        })
    }

    /// Runs `work` in a thread inside the namespace.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        namespace::inside(self.namespace.try_clone()?, work).await
    }

    /// Runs `work` inside the namespace in the calling thread, which is much faster than [`Self::run`]. It must not block.
    #[doc(hidden)]
    pub fn visit<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        namespace::visit(&self.namespace, work)
    }

    /// Returns the interface with an address, or else the one with a MAC address.
    pub async fn interface(&self, address: IpAddr, mac: Mac) -> io::Result<Option<InterfaceFacts>> {
        let found = self.link_with(address).await?;
        let has_address = found.is_some();
        let found = match found {
            Some(link) => Some(link),
            None => {
                let all = link::list(&self.netlink).await.map_err(io::Error::other)?;
                all.into_iter().find(|link| link.mac == Some(mac))
            }
        };
        Ok(found.map(|link| InterfaceFacts {
            name: link.name,
            is_up: link.is_up,
            has_address,
            mtu: link.mtu,
        }))
    }

    /// Returns the interface of the route to an address.
    pub async fn route(&self, to: IpAddr, from: Option<IpAddr>) -> Option<String> {
        let index = self.route_index(to, from, &[]).await?;
        Some(self.link(index).await?.name)
    }

    /// Returns the interface of the host with the address of its node; `None` behind NAT.
    pub async fn underlay(
        &self,
        own: IpAddr,
        peers: &[IpAddr],
    ) -> io::Result<Option<UnderlayFacts>> {
        let Some(link) = self.link_with(own).await?.filter(|it| it.name != LOOPBACK) else {
            return Ok(None);
        };
        let filter = |name: &str| number(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
        let is_strict = own.is_ipv4() && filter("all").max(filter(&link.name)) == Some(1);
        let has_filtered = is_strict && filtered_packets().is_some_and(|count| count > 0);
        let mut routed_elsewhere = Vec::new();
        for peer in peers.iter().filter(|_| has_filtered) {
            let route = self.route(*peer, Some(own)).await;
            routed_elsewhere.extend(route.filter(|it| *it != link.name).map(|it| (*peer, it)));
        }
        Ok(Some(UnderlayFacts {
            interface: link.name,
            underlay: Underlay {
                mtu: link.mtu,
                ..Underlay::assumed(Vtep(own))
            },
            has_filtered,
            routed_elsewhere,
        }))
    }

    /// Returns the usage of the host's limited tables.
    pub async fn tables(&self) -> io::Result<Vec<TableUsage>> {
        let mut tables = Vec::new();
        let asked = RouteNetlinkMessage::GetNeighbourTable(NeighbourTableMessage::default());
        let listed = self.netlink.list("list neighbour tables", asked, |part| {
            if let RouteNetlinkMessage::NewNeighbourTable(table) = part {
                tables.extend(read_neighbour_table(&table));
            }
        });
        listed.await.map_err(io::Error::other)?;
        let tracked = |name| number(&format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
        let tracked = tracked("count").zip(tracked("max").filter(|limit| *limit > 0));
        tables.extend(tracked.map(|(used, limit)| TableUsage {
            table: LimitedTable::Connections,
            used,
            limit,
        }));
        Ok(tables)
    }

    /// Returns an item for each chain of another program in nftables that incoming packets of these families pass: the family if
    /// iptables can list the chain, and otherwise `None`.
    pub async fn input_chains(&self, families: &[Family]) -> io::Result<Vec<Option<Family>>> {
        self.foreign_chains(nix::libc::NF_INET_LOCAL_IN, "INPUT", families)
            .await
    }

    /// The same before the routing.
    #[doc(hidden)]
    pub async fn prerouting_chains(&self, families: &[Family]) -> io::Result<Vec<Option<Family>>> {
        self.foreign_chains(nix::libc::NF_INET_PRE_ROUTING, "PREROUTING", families)
            .await
    }

    /// The same for outgoing packets.
    #[doc(hidden)]
    pub async fn output_chains(&self, families: &[Family]) -> io::Result<Vec<Option<Family>>> {
        self.foreign_chains(nix::libc::NF_INET_LOCAL_OUT, "OUTPUT", families)
            .await
    }

    /// `builtin` is the chain of iptables at the hook.
    async fn foreign_chains(
        &self,
        hook: i32,
        builtin: &str,
        families: &[Family],
    ) -> io::Result<Vec<Option<Family>>> {
        let table = Table::in_namespace(self.namespace.try_clone()?, TableFamily::Inet, "");
        let mut chains = Vec::new();
        for family in families.iter().copied().map(Some).chain([None]) {
            let listed = table.chains_at(
                hook,
                match family {
                    Some(Family::V4) => TableFamily::Ip,
                    Some(Family::V6) => TableFamily::Ip6,
                    None => TableFamily::Inet,
                },
            );
            let listed = listed.await?.into_iter();
            let foreign = listed.filter(|(table, _)| !table.starts_with("weft"));
            chains.extend(foreign.map(|(table, chain)| {
                family.filter(|_| chain == builtin && IPTABLES_TABLES.contains(&table.as_str()))
            }));
        }
        namespace::close_in_background(table);
        Ok(chains)
    }

    /// Returns whether the former implementation of iptables has tables of a family.
    pub async fn has_legacy_tables(&self, family: Family) -> bool {
        let name = if family == Family::V4 { "ip" } else { "ip6" };
        let listed = self.run(move || fs::read(format!("{NET}/{name}_tables_names")));
        listed.await.is_ok_and(|names| !names.is_empty())
    }

    /// Returns the addresses of the listening sockets.
    pub async fn listening(&self, protocol: PortProtocol) -> io::Result<Vec<SocketAddr>> {
        self.run(move || {
            let files = ["", "6"].map(|family| File::open(format!("{NET}/{protocol}{family}")));
            let sockets = files.into_iter().flatten().flat_map(|file| {
                let lines = BufReader::new(file).lines().map_while(Result::ok).skip(1);
                // The listening TCP sockets come first. The rest can be long.
                (lines.filter_map(|line| read_socket(&line)))
                    .take_while(move |(_, is_idle)| *is_idle || protocol == PortProtocol::Udp)
            });
            let listening = sockets.filter(|(_, is_idle)| *is_idle);
            Ok(listening.map(|(address, _)| address).collect())
        })
        .await
    }

    /// Returns the TCP ports on which Weft's DNS process listens.
    #[doc(hidden)]
    pub async fn dns_ports(&self) -> io::Result<Vec<u16>> {
        self.run(|| sockets::marked_ports(ANSWER_MARK)).await
    }

    /// Returns the number of open TCP connections that a server has accepted at one of these addresses.
    #[doc(hidden)]
    pub async fn accepted_connections(&self, addresses: BTreeSet<IpAddr>) -> io::Result<usize> {
        let open = self.connections().await?;
        let is_accepted = |connection: &&OpenConnection| {
            connection.is_accepted && addresses.contains(&connection.server.ip())
        };
        Ok(open.iter().filter(is_accepted).count())
    }

    /// Returns the open TCP connections. The local end is the server if a socket listens on its port.
    #[doc(hidden)]
    pub async fn connections(&self) -> io::Result<Vec<OpenConnection>> {
        self.run(move || {
            let mut lines = fs::read_to_string(format!("{NET}/tcp"))?;
            // A kernel without IPv6 has no such table.
            lines += &fs::read_to_string(format!("{NET}/tcp6")).unwrap_or_default();
            let listening = lines.lines().filter_map(read_socket);
            let listening = listening.filter(|(_, is_idle)| *is_idle);
            let ports: BTreeSet<u16> = listening.map(|(local, _)| local.port()).collect();
            let open = lines.lines().filter_map(|line| {
                let columns: Vec<&str> = line.split_whitespace().collect();
                let [_, local, remote, state] = *columns.first_chunk()?;
                let [mut client, mut server] = [read_address(local)?, read_address(remote)?]
                    .map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
                let is_accepted = ports.contains(&client.port());
                if is_accepted {
                    std::mem::swap(&mut client, &mut server);
                }
                OPEN_STATES.contains(&state).then_some(OpenConnection {
                    client,
                    server,
                    is_accepted,
                })
            });
            Ok(open.collect())
        })
        .await
    }

    async fn link_with(&self, address: IpAddr) -> io::Result<Option<KernelLink>> {
        let listed = address::list(&self.netlink)
            .await
            .map_err(io::Error::other)?;
        match listed.iter().find(|(_, it)| it.0.addr() == address) {
            Some((index, _)) => Ok(self.link(*index).await),
            None => Ok(None),
        }
    }

    async fn link(&self, index: u32) -> Option<KernelLink> {
        link::find_index(&self.netlink, index).await.ok()?
    }

    /// Asks the kernel for the interface through which a packet would leave. Returns `None` if it has no route.
    pub(crate) async fn route_index(
        &self,
        to: IpAddr,
        from: Option<IpAddr>,
        conditions: &[RouteAttribute],
    ) -> Option<u32> {
        let mut asked = route_request(to, from)?;
        asked.attributes.extend_from_slice(conditions);
        let found = self.netlink.get(RouteNetlinkMessage::GetRoute(asked)).await;
        let Ok(RouteNetlinkMessage::NewRoute(route)) = found else {
            return None;
        };
        route.attributes.iter().find_map(|attribute| {
            if let RouteAttribute::Oif(index) = attribute {
                return Some(*index);
            }
            None
        })
    }
}

/// Returns the request for the route of a packet; `None` if the addresses have different families.
pub(crate) fn route_request(to: IpAddr, from: Option<IpAddr>) -> Option<RouteMessage> {
    let length = IpNet::from(to).prefix_len();
    let mut asked = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(to, length)
        .ok()?;
    if let Some(from) = from {
        asked = asked.source_prefix(from, length).ok()?;
    }
    Some(asked.build())
}

/// Returns `None` unless the kernel has refused an entry: permanent entries are counted, but not limited.
fn read_neighbour_table(table: &NeighbourTableMessage) -> Option<TableUsage> {
    let (mut used, mut limit, mut refused) = (None, None, 0);
    for attribute in &table.attributes {
        if let NeighbourTableAttribute::Config(config) = attribute {
            used = Some(config.entries.into());
        } else if let NeighbourTableAttribute::Threshold3(most) = attribute {
            limit = Some((*most).into());
        } else if let NeighbourTableAttribute::Stats(stats) = attribute {
            refused = stats.table_fulls;
        }
    }
    let is_v6 = table.header.family == AddressFamily::Inet6;
    Some(TableUsage {
        table: LimitedTable::Neighbours(if is_v6 { Family::V6 } else { Family::V4 }),
        used: used.filter(|_| refused > 0)?,
        limit: limit?,
    })
}

/// Reads a line of a socket table: the local address, and whether the socket has no peer. The address has words in the byte order
/// of the host.
fn read_socket(line: &str) -> Option<(SocketAddr, bool)> {
    let mut columns = line.split_whitespace().skip(1);
    let local = read_address(columns.next()?)?;
    Some((local, columns.next()?.ends_with(":0000")))
}

fn read_address(column: &str) -> Option<SocketAddr> {
    let (address, port) = column.split_once(':')?;
    let words = address.as_bytes().chunks(8).map(|word| {
        let word = u32::from_str_radix(str::from_utf8(word).ok()?, 16);
        Some(word.ok()?.to_ne_bytes())
    });
    let bytes = words.collect::<Option<Vec<_>>>()?.concat();
    let address = match <[u8; 16]>::try_from(bytes.as_slice()) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(_) => IpAddr::from(*bytes.first_chunk::<4>()?),
    };
    Some((address, u16::from_str_radix(port, 16).ok()?).into())
}

/// Returns the number of packets that the reverse path filter has dropped.
pub(crate) fn filtered_packets() -> Option<u64> {
    tcp_counter("IPReversePathFilter")
}

/// Returns a counter of the group `TcpExt`.
pub(crate) fn tcp_counter(name: &str) -> Option<u64> {
    let counters = fs::read_to_string(format!("{NET}/netstat")).ok()?;
    let mut lines = counters.lines().map(str::split_whitespace);
    let counters: BTreeMap<_, _> = lines.next()?.zip(lines.next()?).collect();
    counters.get(name)?.parse().ok()
}

fn number(path: &str) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}
