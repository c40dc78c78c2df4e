//! DNS servers that stand for the public ones. Each name with a dot has the same address, mail server and text, except below `.test`.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, Ipv6Addr},
};

use anyhow::Context;
use hickory_proto::{
    op::{Message, ResponseCode},
    rr::{
        RData, Record,
        rdata::{A, MX, TXT},
    },
};
use nix::{
    sched::{CloneFlags, setns},
    sys::socket::{setsockopt, sockopt::RcvBufForce},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinSet,
};

use super::{EngineHost, Engines, GATEWAY};

const PORT: u16 = 53;
const TTL: u32 = 60;
/// Size of the UDP receive buffer: all containers of the soak may send all their queries at the same time.
const BUFFER: usize = 4 << 20;

/// The running servers. They stop on drop.
#[derive(Debug)]
pub struct PublicDns {
    _servers: JoinSet<()>,
}

impl PublicDns {
    /// The name server of the hosts.
    pub const SERVER: Ipv4Addr = GATEWAY;
    /// The address that it returns for every public name.
    pub const ANSWER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 7);
    /// A server that only containers with `--dns` use.
    pub const OTHER_SERVER: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 253);
    /// The address that this one returns.
    pub const OTHER_ANSWER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 8);
    /// A name with 6 kB of text.
    pub const LARGE: &str = "large.example.com";
    /// A domain for which the servers fail.
    pub const BROKEN: &str = "broken.example";
    /// The address of [`Self::add_ipv6_gateway`].
    pub const IPV6_GATEWAY: Ipv6Addr = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x254);

    /// Gives the hosts an IPv6 address, and a default route through the machine of the servers.
    pub async fn add_ipv6_gateway(engines: &Engines) -> anyhow::Result<()> {
        let gateway = Self::IPV6_GATEWAY;
        let add = format!("address add {gateway}/64 dev shared nodad");
        engines.underlay.ip_line(&add)?;
        for host in engines.hosts() {
            Self::use_ipv6_gateway(host).await?;
        }
        Ok(())
    }

    /// Gives one host its address and its route again, after a reboot.
    pub async fn use_ipv6_gateway(host: &EngineHost) -> anyhow::Result<()> {
        // Otherwise a new bridge does not answer for a second.
        host.shell("echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad", &[])
            .await?;
        let add = format!("address add fd77::{}/64 dev eth0 nodad", host.number);
        host.namespace.ip_line(&add)?;
        host.namespace
            .ip_line(&format!("route add default via {}", Self::IPV6_GATEWAY))
    }

    /// Starts both servers for UDP and TCP, and writes the first one into `/etc/resolv.conf` of each host.
    pub fn start(engines: &Engines) -> anyhow::Result<Self> {
        // By default a bridge has the lowest MAC address of its ports, which changes when a host reboots.
        let fix = "link set shared address 02:77:00:00:00:fe";
        engines.underlay.ip_line(fix)?;
        let mut servers = JoinSet::new();
        for (server, address) in [
            (Self::SERVER, Self::ANSWER),
            (Self::OTHER_SERVER, Self::OTHER_ANSWER),
        ] {
            let add = format!("address replace {server}/24 dev shared");
            engines.underlay.ip_line(&add)?;
            let (udp, tcp) = sockets(&engines.underlay.name, server)?;
            servers.spawn(serve_udp(udp, address));
            servers.spawn(serve_tcp(tcp, address));
        }
        for host in engines.hosts() {
            let text = format!("nameserver {}\n", Self::SERVER);
            fs::write(host.directory().join("resolv.conf"), text)?;
        }
        Ok(Self { _servers: servers })
    }
}

/// Opens the sockets of a server in a network namespace. The thread that enters it ends immediately.
fn sockets(namespace: &str, server: Ipv4Addr) -> anyhow::Result<(UdpSocket, TcpListener)> {
    let namespace = File::open(format!("/run/netns/{namespace}"))?;
    let opened = std::thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        let udp = std::net::UdpSocket::bind((server, PORT))?;
        anyhow::Ok((udp, std::net::TcpListener::bind((server, PORT))?))
    });
    let (udp, tcp) = opened.join().ok().context("a thread panicked")??;
    setsockopt(&udp, RcvBufForce, &BUFFER)?;
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    Ok((UdpSocket::from_std(udp)?, TcpListener::from_std(tcp)?))
}

async fn serve_udp(socket: UdpSocket, address: Ipv4Addr) {
    let mut buffer = [0; 1500];
    while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
        if let Ok(response) = answer(&buffer[..len], address, true) {
            // A client that has ended needs no answer.
            let _ = socket.send_to(&response, from).await;
        }
    }
}

async fn serve_tcp(listener: TcpListener, address: Ipv4Addr) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(serve_connection(stream, address));
        while connections.try_join_next().is_some() {}
    }
}

/// Answers queries until the client closes the connection.
async fn serve_connection(mut stream: TcpStream, address: Ipv4Addr) -> anyhow::Result<()> {
    loop {
        let mut query = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut query).await?;
        let response = answer(&query, address, false)?;
        let len = u16::try_from(response.len())?.to_be_bytes();
        stream.write_all(&[&len[..], &response].concat()).await?;
    }
}

fn answer(query: &[u8], address: Ipv4Addr, is_datagram: bool) -> anyhow::Result<Vec<u8>> {
    let query = Message::from_vec(query)?;
    let question = query.queries.first().context("no question")?;
    let name = question.name();
    let mut response = Message::response(query.metadata.id, query.metadata.op_code);
    response.metadata.recursion_available = true;
    response.add_query(question.clone());
    let text = name.to_ascii();
    let parts = if text.starts_with(PublicDns::LARGE) {
        30
    } else {
        1
    };
    if text.contains(PublicDns::BROKEN) {
        response.metadata.response_code = ResponseCode::ServFail;
    } else if name.num_labels() < 2 || text.ends_with(".test.") || text.ends_with(".podman.") {
        response.metadata.response_code = ResponseCode::NXDomain;
    } else {
        let all = [
            RData::A(A(address)),
            RData::MX(MX::new(1, name.base_name())),
            RData::TXT(TXT::new(vec!["t".repeat(200); parts])),
        ];
        let wanted = all
            .into_iter()
            .filter(|data| data.record_type() == question.query_type());
        response.add_answers(wanted.map(|data| Record::from_rdata(name.clone(), TTL, data)));
    }
    if is_datagram && response.to_vec()?.len() > query.max_payload().into() {
        response.answers.clear();
        response.metadata.truncation = true;
    }
    Ok(response.to_vec()?)
}
