//! The time of a container's DNS query for an external name. The reference is a container in a bridge network, where only
//! Docker's resolver forwards the query.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{EngineHost, PublicDns, udp_in};
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query},
    rr::{Name, RecordType},
};
use tokio::{
    net::UdpSocket,
    time::{Instant, timeout},
};

use crate::{
    net::{self, LOCAL, SWARM, WEFT},
    probe::RESOLVER,
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// Maximum difference to the reference, in milliseconds.
const ADDED_MAX: f64 = 0.2;
/// Time limit of a query.
const QUERY_MAX: Duration = Duration::from_secs(5);

pub(crate) async fn measure(
    host: &EngineHost,
    queries: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let networks = [WEFT, SWARM, LOCAL];
    let mut sockets = Vec::new();
    for network in networks {
        net::until_run(host, network, &client(network)).await?;
        let namespace = net::namespace(host, &client(network)).await?;
        let socket = udp_in(namespace, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)))?;
        socket.connect(RESOLVER).await?;
        sockets.push(socket);
    }
    let mut times = networks.map(|_| Vec::new());
    for number in 0..queries {
        for (socket, times) in sockets.iter().zip(&mut times) {
            // Each query has another name, so that no cache can answer it.
            let (time, address) = query(socket, &format!("www{number}.example.com")).await?;
            ensure!(address == PublicDns::ANSWER, "wrong answer: {address}");
            times.push(time);
        }
    }
    for network in networks {
        net::remove(host, &client(network)).await?;
    }
    let [weft, swarm, beside] = times.map(|times| Distribution::of_times(&times));
    let limit = beside.as_ref().map_or(0.0, |bridge| bridge.median) + ADDED_MAX;
    report.add(Line {
        what: "query for an external name, over UDP".to_owned(),
        unit: "ms",
        weft,
        swarm,
        beside,
        goal: Goal::at_most(Statistic::Median, limit),
    });
    Ok(())
}

fn client(network: &str) -> String {
    format!("client-{network}")
}

/// Returns the time until the answer, and its first address.
pub(crate) async fn query(socket: &UdpSocket, name: &str) -> anyhow::Result<(Duration, IpAddr)> {
    let name = Name::from_ascii(format!("{name}."))?;
    let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name, RecordType::A));
    let (query, mut buffer) = (query.to_vec()?, [0; 512]);
    let begun = Instant::now();
    socket.send(&query).await?;
    let len = timeout(QUERY_MAX, socket.recv(&mut buffer)).await;
    let time = begun.elapsed();
    let response = Message::from_vec(&buffer[..len.context("a query has no answer")??])?;
    let address = response
        .answers
        .iter()
        .find_map(|record| record.data.ip_addr());
    Ok((
        time,
        address.with_context(|| format!("no address: {response:?}"))?,
    ))
}
