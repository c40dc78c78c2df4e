//! Decides with ordinary sockets whether names, connections, the service, its published port and the start of an endpoint work.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, BufReader, Read, Write},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;
use cluster_tests::cluster::{Namespace, open_in};
use futures_util::future::join_all;
use nix::sys::socket::{getsockopt, sockopt::TcpMaxSeg};
use tokio::{task::spawn_blocking, time::timeout};

use super::lab::{Lab, NODES, PUBLISHED_PORT, global_addresses};

/// Time limit of each step of a connection. It includes one repetition of a lost SYN.
const STEP_WITHIN: Duration = Duration::from_millis(2_500);
const STARTED_WITHIN: Duration = Duration::from_secs(8);
/// The name server in the `resolv.conf` of a container with IPv4.
const NAME_SERVER: [u8; 4] = [198, 51, 100, 53];

/// What does not work.
pub(super) type Failures = BTreeSet<String>;

/// A function that works if one of its requests succeeds.
struct Function {
    name: String,
    requests: Vec<(PathBuf, Request)>,
}

#[derive(Clone, Copy)]
enum Request {
    Connect(SocketAddr),
    Resolve(IpAddr, &'static str),
}

/// Also starts an endpoint on a node.
pub(super) async fn all(lab: &Lab, node: usize) -> anyhow::Result<Failures> {
    let mut failures = traffic(lab).await?;
    if failures.is_empty() && !starts(lab, node).await? {
        failures.insert("the start of an endpoint".to_owned());
    }
    Ok(failures)
}

pub(super) async fn traffic(lab: &Lab) -> anyhow::Result<Failures> {
    let mut functions = Vec::new();
    let mut containers = Vec::new();
    for container in &lab.containers {
        containers.push((container, container.addresses()?));
    }
    for (client, own) in &containers {
        let mut add = |name: String, request| {
            functions.push(Function {
                name: format!("{} {name}", client.name),
                requests: vec![(client.sandbox.path(), request)],
            });
        };
        // A container may lack one of the two families.
        let is_usable = |to: &&IpAddr| own.is_empty() || has_family(own, **to);
        for (server, addresses) in &containers {
            for address in addresses.iter().filter(is_usable) {
                add(
                    format!("> {address}"),
                    Request::Connect((*address, 80).into()),
                );
            }
            if let Some(first) = own.first().filter(|own| has_family(addresses, **own)) {
                let request = Request::Resolve(name_server(*first), server.name);
                add(format!("? {}", server.name), request);
            }
        }
        for address in lab.service.iter().filter(is_usable) {
            for _backend in 0..4 {
                add(
                    "> service".to_owned(),
                    Request::Connect((*address, 80).into()),
                );
            }
        }
    }
    let underlay = lab.cluster.underlay()?;
    for at in 0..NODES {
        let request = Request::Connect((underlay.address(at), PUBLISHED_PORT).into());
        let senders = (0..=NODES).filter(|sender| *sender != at);
        let senders = senders.map(|sender| (underlay.host(sender).path(), request));
        functions.push(Function {
            name: format!("the port of n{}", at + 1),
            requests: senders.collect(),
        });
    }
    let results = functions.into_iter().map(async |function| {
        let requests = function.requests.into_iter();
        let results = join_all(requests.map(|(place, request)| succeeds(place, request))).await;
        (!results.contains(&true)).then_some(function.name)
    });
    Ok(join_all(results).await.into_iter().flatten().collect())
}

/// Returns whether a new endpoint reaches a container of another host.
async fn starts(lab: &Lab, node: usize) -> anyhow::Result<bool> {
    let sandbox = Namespace::create()?;
    let name = format!("late{}", rand::random::<u32>());
    let path = sandbox.path().display().to_string();
    let create = format!("endpoint create app {name} --join --netns {path}");
    let created = timeout(STARTED_WITHIN, lab.cluster[node].run_line(&create)).await;
    if !created.is_ok_and(|ran| ran.is_ok_and(|ran| ran.code == Some(0))) {
        return Ok(false);
    }
    let own = global_addresses(&sandbox)?;
    let other = lab.containers.iter().find(|other| other.node != node);
    let mut addresses = other.context("no container")?.addresses()?.into_iter();
    let address = addresses.find(|address| has_family(&own, *address));
    let request = address.map(|address| Request::Connect((address, 80).into()));
    let is_connected = match request {
        Some(request) => succeeds(sandbox.path(), request).await,
        None => false,
    };
    let remove = format!("endpoint rm app {name}");
    lab.cluster[node].run_line(&remove).await?.done()?;
    Ok(is_connected)
}

async fn succeeds(place: PathBuf, request: Request) -> bool {
    let sent = spawn_blocking(move || {
        open_in(place, move || match request {
            Request::Connect(to) => exchange(to),
            Request::Resolve(server, name) => resolve(server, name),
        })
    });
    sent.await.is_ok_and(|sent| sent.is_ok())
}

/// Sends one segment of full size, and then many, to a server that repeats its input after a greeting.
fn exchange(to: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&to, STEP_WITHIN)?;
    stream.set_read_timeout(Some(STEP_WITHIN))?;
    stream.set_write_timeout(Some(STEP_WITHIN))?;
    BufReader::new(&stream).read_line(&mut String::new())?;
    for length in [getsockopt(&stream, TcpMaxSeg)? as usize, 12_000] {
        stream.write_all(&vec![7; length])?;
        stream.read_exact(&mut vec![0; length])?;
    }
    Ok(())
}

fn resolve(server: IpAddr, name: &str) -> io::Result<()> {
    let kind = if server.is_ipv4() { 1 } else { 28 };
    let header = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, name.len() as u8];
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(STEP_WITHIN))?;
    socket.connect((server, 53))?;
    socket.send(&[&header, name.as_bytes(), &[0, 0, kind, 0, 1]].concat())?;
    let mut response = [0; 512];
    socket.recv(&mut response)?;
    let has_answer = response[7] > 0;
    has_answer
        .then_some(())
        .ok_or(io::ErrorKind::NotFound.into())
}

/// Without IPv4, it is the gateway.
fn name_server(own: IpAddr) -> IpAddr {
    match own {
        IpAddr::V4(_) => NAME_SERVER.into(),
        IpAddr::V6(own) => Ipv6Addr::from_bits(own.to_bits() >> 64 << 64 | 1).into(),
    }
}

fn has_family(addresses: &[IpAddr], other: IpAddr) -> bool {
    let mut addresses = addresses.iter();
    addresses.any(|address| address.is_ipv4() == other.is_ipv4())
}
