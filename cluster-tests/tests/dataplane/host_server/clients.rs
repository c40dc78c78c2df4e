//! Each kind of client reaches both ports, and the server sees its address, unless `docs/guides/services.md` lists it as replaced.

use std::net::{IpAddr, Ipv6Addr, UdpSocket};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Namespace, Observation, open_in, until};

use super::{Lab, NODES, PUBLISHED, REFERENCE, addresses, compare, exchange, run};
use crate::servers::{EXPECTED, connect, connect_from_port, echo};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn all_kinds_of_clients_reach_both_ports() -> anyhow::Result<()> {
    let lab = Lab::start().await?;
    let host = lab.host(0)?;

    for (at, address) in (0..NODES).flat_map(|at| addresses(at).map(|address| (at, address))) {
        compare(&format!("outside to {address}"), |port| {
            exchange(lab.outside()?, (address, port))
        })?;
        compare(&format!("the host to {address}"), |port| {
            exchange(lab.host(at)?, (address, port))
        })?;
    }
    for loopback in [IpAddr::from([127, 0, 0, 1]), Ipv6Addr::LOCALHOST.into()] {
        until_replaced(&lab, host, loopback).await?;
    }
    for (number, bridge) in ["docker0", "br-0123456789ab", "podman1", "cni0", "virbr0"]
        .into_iter()
        .enumerate()
    {
        let guest = Namespace::create()?;
        for gateway in attach(host, bridge, &guest, number)? {
            if bridge == "virbr0" {
                compare(bridge, |port| exchange(&guest, (gateway, port)))?;
            } else {
                until_replaced(&lab, &guest, gateway)
                    .await
                    .context(bridge)?;
            }
        }
    }
    let backend = &lab.backend.sandbox;
    for gateway in attach(lab.host(NODES - 1)?, "docker_gwbridge", backend, 9)? {
        until_replaced(&lab, backend, gateway)
            .await
            .context("the backend itself")?;
    }

    let far = Namespace::create()?;
    let [uplink, _] = attach(host, "u1", &far, 8)?;
    run(
        &far,
        "ip address add 203.0.113.7/32 dev lo; ip route replace 10.208.0.0/24 dev client src 203.0.113.7",
    )?;
    run(
        host,
        &format!("ip rule add from {uplink} table 5; ip route add default via 10.208.0.2 table 5"),
    )?;
    let client = compare("second uplink", |port| {
        let (greeting, stream) = connect(&far, (uplink, port))?;
        echo(&stream, 300_000).map(|()| greeting.client)
    })?;
    assert_eq!(client, IpAddr::from([203, 0, 113, 7]));

    for (family, port) in [
        (0, REFERENCE),
        (0, PUBLISHED),
        (1, REFERENCE),
        (1, PUBLISHED),
    ] {
        let mut streams = Vec::new();
        for at in 0..NODES {
            streams.push(
                connect_from_port(lab.outside()?, 20_000, (addresses(at)[family], port))
                    .await?
                    .1,
            );
        }
        for stream in &streams {
            echo(stream, 300_000).with_context(|| format!("one source port, {stream:?}"))?;
        }
    }
    let bind = |place: &Namespace, port| {
        open_in(place.path(), move || {
            UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))
        })
    };
    let client = bind(lab.outside()?, 20_000)?;
    compare("one UDP source port for a range", |first| {
        let seen = [first + 1, first + 2].map(|port| {
            let server = if first == REFERENCE {
                bind(host, port)
            } else {
                bind(backend, port - 8_000)
            }?;
            server.set_read_timeout(Some(EXPECTED))?;
            client.send_to(b"1", (addresses(0)[1], port))?;
            anyhow::Ok(server.recv_from(&mut [0])?.1)
        });
        seen.into_iter().collect::<anyhow::Result<Vec<_>>>()
    })?;
    lab.cluster.end().await
}

/// Waits until the backend sees an address of its network instead of that of this client. The daemon must notice a new bridge first.
async fn until_replaced(lab: &Lab, from: &Namespace, to: IpAddr) -> anyhow::Result<()> {
    exchange(from, (to, REFERENCE))?;
    let endpoints = lab.cluster[0].client().endpoints(Some("app")).await?;
    let hosts = endpoints
        .iter()
        .filter(|endpoint| endpoint.name.as_str().starts_with("ports-"));
    let hosts = hosts.flat_map(|host| host.address.into_iter().chain(host.second_address));
    let hosts: Vec<IpAddr> = hosts.map(|prefix| prefix.0.addr()).collect();
    ensure!(hosts.len() == 2 * NODES, "{endpoints:?}");
    until(
        &format!("a client of {to} gets the address of its host"),
        async || {
            let seen = exchange(from, (to, PUBLISHED))?;
            Ok(Observation::when(
                seen.iter().all(|client| hosts.contains(client)),
                || format!("{seen:?}"),
            ))
        },
    )
    .await
}

/// Connects a guest to a host. Returns the addresses of the host on that link.
fn attach(
    host: &Namespace,
    interface: &str,
    guest: &Namespace,
    number: usize,
) -> anyhow::Result<[IpAddr; 2]> {
    let configure = |link, last| {
        format!(
            "ip address add 10.20{number}.0.{last}/24 dev {link}; ip address add fd20:{number}::{last}/64 dev {link} nodad; ip link set {link} up"
        )
    };
    let path = guest.path();
    run(
        host,
        &format!(
            "ip link add {interface} type veth peer name client netns {}",
            path.display()
        ),
    )?;
    run(host, &configure(interface, 1))?;
    run(guest, &configure("client", 2))?;
    Ok([
        format!("10.20{number}.0.1").parse()?,
        format!("fd20:{number}::1").parse()?,
    ])
}
