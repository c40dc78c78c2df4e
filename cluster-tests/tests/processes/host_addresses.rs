//! Hosts with several interfaces, and addresses that change, are exchanged or do not exist yet.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Namespace, Observation, Underlay, until};
use nix::sys::signal::Signal;
use tokio::{net::UdpSocket, time::timeout};
use weft::{
    api::http::types::{CreateEndpoint, JoinQuery, MemberState},
    core::model::Name,
};

use crate::WEFT;

const PORT: u16 = 9_338;
const ANY: &str = "[::]:9338";
/// Time limit for a packet between two containers. The test repeats it.
const ANSWER: Duration = Duration::from_millis(100);

/// The hosts have their default route on another interface with the same address, like virtual machines behind NAT.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn nodes_and_containers_follow_the_addresses_of_their_hosts() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let [first, second] = [0, 1].map(|at| underlay.address(at).to_string());
    for host in [0, 1].map(|at| underlay.host(at)) {
        host.ip(&["link", "add", "nat0", "type", "bridge"])?;
        host.ip(&["address", "add", "10.0.2.15/24", "dev", "nat0"])?;
        host.ip(&["link", "set", "nat0", "up"])?;
        host.ip(&["route", "add", "default", "via", "10.0.2.2"])?;
    }
    let mut cluster = Cluster::empty_on(WEFT, underlay)?;

    // The first node cannot know at which address the others will reach it.
    cluster.add()?;
    cluster[0].listen_at(ANY.parse()?);
    let mut up = cluster[0].up();
    up.arg("--init");
    cluster[0].start_as(up)?;
    let chosen = cluster[0].until_ready().await?.address;
    assert_eq!(chosen, SocketAddr::new("10.0.2.15".parse()?, PORT));
    let reported = cluster[0].logged();
    ensure!(
        reported.contains(&format!("--advertise {first}")),
        "{reported}"
    );
    let token = cluster[0].client().token().await?.token;
    cluster.add()?;
    cluster[1].listen_at(ANY.parse()?);
    let mut up = cluster[1].up();
    up.args(["--join", &first]).env("WEFT_TOKEN", token);
    cluster[1].start_as(up)?;
    until_addresses(&cluster, [&first, &second]).await?;

    cluster[1].stop().await?;
    cluster[1].start()?;
    until_addresses(&cluster, [&first, &second]).await?;
    cluster.until_leader().await?;
    cluster[1].run(&["status", "--check"]).await?.done()?;

    cluster.create_network(0, "app").await?;
    let here = Container::join(&cluster, 0, "here").await?;
    let there = Container::join(&cluster, 1, "there").await?;
    until_connected(&here, &there).await?;

    let host = cluster.underlay()?.host(1);
    host.ip(&["address", "flush", "dev", "u0", "scope", "global"])?;
    host.ip(&["address", "add", "192.0.2.22/24", "dev", "u0"])?;
    until_addresses(&cluster, [&first, "192.0.2.22"]).await?;
    until_connected(&here, &there).await?;

    // After a power failure, the hosts get each other's address.
    for at in [0, 1] {
        cluster[at].kill().await?;
        let host = cluster.underlay()?.host(at);
        host.ip(&["address", "flush", "dev", "u0", "scope", "global"])?;
    }
    for (at, address) in [(0, "192.0.2.22/24"), (1, &*format!("{first}/24"))] {
        let host = cluster.underlay()?.host(at);
        host.ip(&["address", "add", address, "dev", "u0"])?;
        cluster[at].start()?;
    }
    // If both selected the interface with the default route, they could lose each other during their restarts.
    let selected = cluster[1].until_ready().await?.address;
    assert_eq!(selected.ip().to_string(), first);
    until_addresses(&cluster, ["192.0.2.22", &first]).await?;
    until_connected(&here, &there).await?;

    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn wrong_and_missing_addresses_are_reported() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let own = underlay.address(1).to_string();
    let cluster = Cluster::start_without_dataplane_on(WEFT, (underlay, None), 2);
    let mut cluster = cluster.await?;

    cluster[1].stop().await?;
    let mut up = cluster[1].up();
    up.args(["--advertise", "192.0.2.99"]);
    cluster[1].start_as(up)?;
    let help = format!("--advertise {own}");
    until("the node reports its wrong address", async || {
        let status = cluster[1].client().status().await?;
        let is_reported = status.problems.iter().any(|text| text.contains(&help));
        Ok(Observation::when(is_reported, || {
            format!("{:?}", status.problems)
        }))
    })
    .await?;
    let checked = cluster[1].run(&["status", "--check"]).await?;
    assert_eq!(checked.code, Some(6));
    until("the other node reports it, too", async || {
        let warnings = cluster[0].client().status().await?.warnings;
        let is_reported = |text: &String| text.starts_with("n2 ") && text.contains(&help);
        Ok(Observation::when(warnings.iter().any(is_reported), || {
            format!("{warnings:?}")
        }))
    })
    .await?;
    cluster[1].stop().await?;

    // As at boot, before the network is configured.
    let host = cluster.underlay()?.host(1).path();
    let ip = |words: &str| {
        let line: Vec<&str> = ["ip"].into_iter().chain(words.split(' ')).collect();
        cluster_tests::cluster::inside(&host, &line)
    };
    ip("address flush dev u0")?;
    cluster[1].start()?;
    until("the node reports the missing address", async || {
        let problems = cluster[1].client().status().await?.problems;
        let is_reported = problems.iter().any(|text| text.contains(&own));
        Ok(Observation::when(is_reported, || format!("{problems:?}")))
    })
    .await?;
    ip(&format!("address add {own}/24 dev u0"))?;
    cluster.until_members(2).await?;
    until("the problem is solved", async || {
        let problems = cluster[1].client().status().await?.problems;
        Ok(Observation::when(problems.is_empty(), || {
            format!("{problems:?}")
        }))
    })
    .await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn leave_is_completed_although_the_address_changes() -> anyhow::Result<()> {
    let underlay = Underlay::create(4)?;
    let mut cluster = Cluster::empty_on(WEFT, underlay)?;
    for at in 0..4 {
        cluster.add()?;
        cluster[at].listen_at(ANY.parse()?);
        if at == 0 {
            cluster.init_at(at).await?;
            continue;
        }
        let seed = cluster[0].client();
        let (address, token) = (seed.status().await?.address, seed.token().await?.token);
        let mut up = cluster[at].up();
        up.args(["--join", &address.to_string()])
            .env("WEFT_TOKEN", token);
        cluster[at].start_as(up)?;
        cluster[at].until_ready().await?;
    }
    cluster.until_leader().await?;

    // Without a leader, the leave takes longer than the detection of the new address.
    for paused in [0, 1] {
        cluster[paused].signal(Signal::SIGSTOP)?;
    }
    let host = cluster.underlay()?.host(3);
    host.ip(&["address", "flush", "dev", "u0", "scope", "global"])?;
    host.ip(&["address", "add", "192.0.2.22/24", "dev", "u0"])?;
    let left = cluster[3].run(&["leave", "--force"]).await?;
    for paused in [0, 1] {
        cluster[paused].signal(Signal::SIGCONT)?;
    }

    left.done()?;
    assert!(cluster[3].until_ended().await?.success());
    cluster.end().await
}

/// Waits until both nodes are alive at these addresses, as each of them sees it.
async fn until_addresses(cluster: &Cluster, addresses: [&str; 2]) -> anyhow::Result<()> {
    let what = format!("the nodes have the addresses {addresses:?}");
    cluster
        .until_on(&[0, 1], &what, async |node| {
            let mut members = node.client().members().await?;
            members.retain(|member| member.state == MemberState::Alive);
            members.sort_by(|a, b| a.name.cmp(&b.name));
            let seen: Vec<String> = members
                .iter()
                .map(|member| member.address.ip().to_string())
                .collect();
            Ok(Observation::when(seen == addresses, || format!("{seen:?}")))
        })
        .await
}

/// A sandbox with an interface in the network `app`, and a socket in it.
struct Container {
    _sandbox: Namespace,
    socket: UdpSocket,
}

impl Container {
    async fn join(cluster: &Cluster, at: usize, name: &str) -> anyhow::Result<Self> {
        let sandbox = Namespace::create()?;
        let requested = CreateEndpoint::new(Name::new(name)?);
        let client = cluster[at].client();
        client.endpoint_create("app", &requested).await?;
        let query = JoinQuery {
            netns: Some(sandbox.path().display().to_string()),
            ..JoinQuery::default()
        };
        let joined = client.endpoint_enter("app", name, &query).await?;
        let address = joined.address.context("no address")?;
        let socket = sandbox.udp(address.0.addr())?;
        Ok(Self {
            _sandbox: sandbox,
            socket,
        })
    }

    async fn sends_to(&self, other: &Self) -> anyhow::Result<bool> {
        // An unreachable neighbour is reported as an error of the next call.
        let _ = self
            .socket
            .send_to(b"ping", other.socket.local_addr()?)
            .await;
        let mut buffer = [0; 8];
        let received = timeout(ANSWER, other.socket.recv_from(&mut buffer)).await;
        Ok(received.is_ok_and(|received| received.is_ok()))
    }
}

async fn until_connected(one: &Container, other: &Container) -> anyhow::Result<()> {
    until("the containers reach each other", async || {
        let directions = (one.sends_to(other).await?, other.sends_to(one).await?);
        Ok(Observation::when(directions == (true, true), || {
            format!("{directions:?}")
        }))
    })
    .await
}
