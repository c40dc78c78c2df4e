//! A container leaves a network while another one sends packets to it. Its interface is removed after the other hosts have stopped
//! sending.

use std::{
    cell::Cell,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, inside, udp_in, until};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::time::sleep;
use weft::api::http::types::EndpointState;

/// The sending container on host 2, and the leaving container on host 1.
const SENDS: &str = "sends";
const LEAVES: &str = "leaves";
/// Destination port of the packets. No process listens on it.
const PORT: u16 = 9;
/// Pause of the sender after each packet.
const PACE: Duration = Duration::from_millis(1);
/// Number of packets to send before the container leaves, while the sender's daemon is stopped, and afterwards.
const PACKETS: usize = 20;
/// Limit of lost packets. A daemon that knows of the leave still has to update its kernel.
const LATE_MAX: usize = PACKETS / 4;
/// Maximum number of attempts. The interface is kept until the other hosts confirm the leave, but only for a limited time: busy
/// hosts may confirm too late.
const TRIES: usize = 25;

pub(super) async fn removed_interface_receives_no_packets(engines: &Engines) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    let sleeper = ["--stop-signal", "KILL", IMAGE, "sleep", "600"];
    let sends = ["run", "--detach", "--name", SENDS, "--network", "app"];
    let sends = [&sends[..], &sleeper].concat();
    let leaves = [&["run", "--detach", "--name", LEAVES][..], &sleeper].concat();
    for ran in [second.docker(&sends).await?, first.docker(&leaves).await?] {
        ran.done()?;
    }

    let mut lost = leave(first, second).await?;
    for _ in 1..TRIES {
        if lost > LATE_MAX {
            lost = leave(first, second).await?;
        }
    }
    anyhow::ensure!(
        lost <= LATE_MAX,
        "{lost} packets arrived after the interface was removed"
    );

    second.docker(&["rm", "--force", SENDS]).await?.done()?;
    first.docker(&["rm", "--force", LEAVES]).await?.done()?;
    Ok(())
}

/// Connects the container, then disconnects it while the other one sends. The sender's daemon is stopped for a part of that time.
/// Returns how many packets arrived at the host but not at the container.
async fn leave(first: &EngineHost, second: &EngineHost) -> anyhow::Result<usize> {
    let connect = ["network", "connect", "app", LEAVES];
    first.docker(&connect).await?.done()?;
    let address = address_of_leaving_container(first).await?;
    let host = network_of(first.weft_pid().context("the daemon is not running")?);
    let container = network_of(pid_of(first, LEAVES).await?);
    // Destination address and port of the inner packet, behind the UDP, VXLAN and Ethernet headers.
    let inner = format!("@th,368,32 {} @th,416,16 {PORT}", u32::from(address));
    begin_to_count(&host, &format!("udp dport 4789 {inner}"))?;
    begin_to_count(&container, &format!("ip daddr {address} udp dport {PORT}"))?;

    let sender = network_of(pid_of(second, SENDS).await?);
    let sender = udp_in(sender, (Ipv4Addr::UNSPECIFIED, 0).into())?;
    let sent = Cell::new(0);
    let sending = async {
        loop {
            // Without a route, the kernel returns an error.
            let target = SocketAddr::from((address, PORT));
            let _ = sender.send_to(b"there?", target).await;
            sent.set(sent.get() + 1);
            sleep(PACE).await;
        }
    };
    let leaving = async {
        until_sent(&sent).await?;
        let still = Still::keep(second)?;
        let disconnect = ["network", "disconnect", "app", LEAVES];
        let disconnected = async { first.docker(&disconnect).await?.done().map(drop) };
        let received = async {
            until_left(first).await?;
            until_sent(&sent).await?;
            drop(still);
            Ok(())
        };
        tokio::try_join!(disconnected, received)?;
        until_sent(&sent).await
    };
    tokio::select! {
        never = sending => never,
        left = leaving => left?,
    }
    let (arrived, reached) = (counted(&host)?, counted(&container)?);
    anyhow::ensure!(
        reached >= PACKETS,
        "only {reached} packets reached the container"
    );
    Ok(arrived.abs_diff(reached))
}

/// Waits until [`PACKETS`] more packets are sent.
async fn until_sent(sent: &Cell<usize>) -> anyhow::Result<()> {
    let enough = sent.get() + PACKETS;
    until("packets are sent", async || {
        let sent = sent.get();
        Ok(Observation::when(sent >= enough, || sent.to_string()))
    })
    .await
}

/// Stops a daemon with `SIGSTOP` until this is dropped.
struct Still(Pid);

impl Still {
    fn keep(host: &EngineHost) -> anyhow::Result<Self> {
        let pid = host.weft_pid().context("the daemon is not running")?;
        let pid = Pid::from_raw(pid.try_into()?);
        kill(pid, Signal::SIGSTOP)?;
        Ok(Self(pid))
    }
}

impl Drop for Still {
    fn drop(&mut self) {
        // The process still exists: the test has not waited for its exit.
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

async fn address_of_leaving_container(first: &EngineHost) -> anyhow::Result<Ipv4Addr> {
    until("the container has joined", async || {
        let endpoints = first.client().endpoints(Some("app")).await?;
        let joined = endpoints.iter().find(|one| one.name.as_str() == LEAVES);
        let address = joined.and_then(|one| one.address);
        Ok(match address.map(|prefix| prefix.0.addr()) {
            Some(IpAddr::V4(address)) => Observation::Satisfied(address),
            Some(IpAddr::V6(_)) | None => Observation::NotYet(format!("{endpoints:?}")),
        })
    })
    .await
}

async fn until_left(first: &EngineHost) -> anyhow::Result<()> {
    until("the container leaves", async || {
        let endpoints = first.client().endpoints(Some("app")).await?;
        let mut joined = endpoints
            .iter()
            .filter(|one| one.state == EndpointState::Joined);
        let stays = joined.any(|one| one.name.as_str() == LEAVES);
        Ok(Observation::when(!stays, || format!("{endpoints:?}")))
    })
    .await
}

async fn pid_of(host: &EngineHost, container: &str) -> anyhow::Result<u32> {
    let pid = ["inspect", "--format", "{{.State.Pid}}", container];
    let pid = host.docker(&pid).await?;
    Ok(pid.done()?.trim().parse()?)
}

fn network_of(pid: u32) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
}

/// Starts counting the incoming packets in a namespace that match an nftables expression.
fn begin_to_count(namespace: &Path, like: &str) -> anyhow::Result<()> {
    let table = "add table inet seen; delete table inet seen; add table inet seen";
    let chain = "add chain inet seen coming { type filter hook prerouting priority -400; }";
    let rule = format!("add rule inet seen coming {like} counter");
    let rules = [table, chain, &rule].join("; ");
    inside(namespace, &["nft", &rules]).map(drop)
}

/// Returns the number of counted packets, and stops counting.
fn counted(namespace: &Path) -> anyhow::Result<usize> {
    let listed = inside(namespace, &["nft", "list", "table", "inet", "seen"])?;
    inside(namespace, &["nft", "delete", "table", "inet", "seen"])?;
    let mut words = listed.split_whitespace();
    let count = words.find(|word| *word == "packets").and(words.next());
    Ok(count.context(listed.clone())?.parse()?)
}
