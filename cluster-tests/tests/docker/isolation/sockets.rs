//! The listening sockets of Weft as the kernel lists them, each with its row of the table.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use cluster_tests::cluster::inside;

use super::{
    Target,
    lab::{API_PORT, Lab, MEMBERS, METRICS_PORT, PUBLISHED_PORTS, WEB_PORT},
};

/// The namespace of a socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    Host,
    Network,
    Container,
}

#[derive(Debug)]
pub(super) struct Listener {
    pub(super) target: Target,
    /// The index of its host.
    pub(super) host: usize,
    pub(super) address: ListenerAddress,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ListenerAddress {
    Tcp(SocketAddr),
    Udp(SocketAddr),
    Unix(PathBuf),
}

/// Lists the sockets of the members, their networks and their containers. Fails for one that has no row.
pub(super) fn list(lab: &Lab) -> anyhow::Result<Vec<Listener>> {
    let mut listeners = Vec::new();
    for (at, host) in lab.engines.hosts()[..MEMBERS].iter().enumerate() {
        let mut namespaces = vec![(Place::Host, lab.members[at].namespace.clone())];
        let networks = lab.networks.iter().map(|network| host.plane(network.id));
        namespaces.extend(networks.map(|path| (Place::Network, path)));
        let containers =
            (lab.senders.iter()).filter(|sender| sender.host == at && sender.gateway.is_some());
        namespaces
            .extend(containers.map(|sender| (Place::Container, sender.origin.namespace.clone())));
        for (place, namespace) in namespaces {
            // The socket of a client is listed between its bind and its connect.
            let before = of_weft(&namespace)?;
            let mut addresses = of_weft(&namespace)?;
            addresses.retain(|address| before.contains(address));
            for address in addresses {
                let target = row(place, &address);
                let target = target.with_context(|| {
                    format!("docs/reference/security.md has no row for {address:?} in {place:?}")
                })?;
                listeners.push(Listener {
                    target,
                    host: at,
                    address,
                });
            }
        }
    }
    Ok(listeners)
}

fn row(place: Place, address: &ListenerAddress) -> Option<Target> {
    let (is_tcp, port) = match address {
        ListenerAddress::Tcp(address) => (true, address.port()),
        ListenerAddress::Udp(address) => (false, address.port()),
        ListenerAddress::Unix(path) => {
            return (place == Place::Host && path.is_absolute()).then_some(Target::UnixSockets);
        }
    };
    Some(match (place, is_tcp, port) {
        (Place::Container, ..) => Target::ContainerDns,
        (Place::Network, _, 53) => Target::NamesAtGateway,
        (Place::Host, _, 53) => Target::HostDns,
        (Place::Host, false, 4789) => Target::PlainTunnel,
        (Place::Host, true, 9338) => Target::ClusterStreams,
        (Place::Host, false, 9338) => Target::ClusterDatagrams,
        (Place::Host, false, 9339) => Target::Wireguard,
        (Place::Host, true, API_PORT) => Target::Api,
        (Place::Host, true, METRICS_PORT) => Target::Metrics,
        (Place::Host, true, WEB_PORT) => Target::WebPage,
        (Place::Host, false, port) if PUBLISHED_PORTS.contains(&port) => Target::PublishedPort,
        _ => return None,
    })
}

/// Returns the sockets of a namespace that belong to a process of Weft, or to the kernel as those of tunnels do.
fn of_weft(namespace: &Path) -> anyhow::Result<Vec<ListenerAddress>> {
    let listed = inside(namespace, &["ss", "-Hlnp", "--tcp", "--udp", "--unix"])?;
    let is_ours = |line: &&str| !line.contains("users:") || line.contains("(\"weft");
    let mut addresses = Vec::new();
    for line in listed.lines().filter(is_ours) {
        let words: Vec<&str> = line.split_whitespace().collect();
        addresses.push(match words[..] {
            ["tcp", _, _, _, local, ..] => ListenerAddress::Tcp(parse(local)?),
            ["udp", _, _, _, local, ..] => ListenerAddress::Udp(parse(local)?),
            // The daemon binds a socket under a temporary name.
            [_, _, _, _, path, ..] => ListenerAddress::Unix(path.trim_end_matches('~').into()),
            _ => bail!("unexpected output of ss: {line}"),
        });
    }
    Ok(addresses)
}

/// Reads `*:53`, `[::]:53` or `127.0.0.1%lo:53`.
fn parse(text: &str) -> anyhow::Result<SocketAddr> {
    let (address, port) = text.rsplit_once(':').context("no port")?;
    let address = address.split('%').next().unwrap_or_default();
    let address: IpAddr = match address.trim_matches(['[', ']']) {
        "*" => "::".parse()?,
        address => address.parse()?,
    };
    Ok(SocketAddr::new(address, port.parse()?))
}
