//! Endpoints keep their traffic and their names while a daemon is stopped, killed or frozen.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Observation, Underlay, inside, until};
use nix::{
    sys::{
        signal::{Signal, kill},
        socket::{getsockopt, sockopt::PeerCredentials},
    },
    unistd::Pid,
};
use tokio::task::JoinSet;
use weft::{api::http::types::MemberState, core::model::Prefix};

use super::{
    Member, PACE, Traffic, WEFT, create, join,
    names::{resolve, resolve_in, until_found},
};

/// Longer than a node needs to give up a host that does not answer its echoes.
const OUTAGE: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn plain_network_loses_no_packet_and_no_query() -> anyhow::Result<()> {
    no_packet_and_no_query_is_lost(false, OUTAGE).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn encrypted_network_loses_no_packet_and_no_query() -> anyhow::Result<()> {
    no_packet_and_no_query_is_lost(true, OUTAGE).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; .ci/release runs it"]
async fn before_release_handshakes_succeed_after_a_rotation_that_one_daemon_has_missed()
-> anyhow::Result<()> {
    // Longer than a WireGuard session.
    no_packet_and_no_query_is_lost(true, Duration::from_secs(200)).await
}

async fn no_packet_and_no_query_is_lost(
    is_encrypted: bool,
    frozen_for: Duration,
) -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    let option = format!("encrypted={is_encrypted}");
    let created = cluster[1]
        .run(&["network", "create", "app", "-o", &option])
        .await;
    created?.done()?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    until_connected(&here, &there).await?;
    let traffic = [
        Traffic::start(&here, &there)?,
        Traffic::start(&there, &here)?,
    ];
    let queries = [
        Queries::start(&here, "there", &there),
        Queries::start(&there, "here", &here),
    ];

    cluster[1].signal(Signal::SIGSTOP)?;
    // The first rotation begins before the failure is detected.
    cluster[0].run(&["keys", "rotate"]).await?;
    until_away(&cluster, 0, Some(1)).await?;
    cluster[0].run(&["keys", "rotate"]).await?.done()?;
    tokio::time::sleep(frozen_for).await;
    status_names_the_member(&cluster).await?;
    cluster[1].signal(Signal::SIGCONT)?;
    until_away(&cluster, 0, None).await?;

    // Each daemon returns while the other one is away. Only the first one is a voter.
    for (killed, stopped) in [(0, 1), (1, 0)] {
        cluster[killed].kill().await?;
        cluster[stopped].stop().await?;
        cluster[stopped].start()?;
        cluster[stopped].until_ready().await?;
        match stopped {
            0 => until_away(&cluster, 0, Some(1)).await?,
            _ => tokio::time::sleep(OUTAGE).await,
        }
        cluster[killed].start()?;
        cluster[killed].until_ready().await?;
        cluster.until_members(2).await?;
        cluster.until_leader().await?;
    }
    until_away(&cluster, 0, None).await?;

    for (traffic, queries) in traffic.into_iter().zip(queries) {
        traffic.end().await?;
        queries.end().await?;
    }
    cluster.end().await
}

/// The network database, and so the programs that read it, see the member as down.
async fn status_names_the_member(cluster: &Cluster) -> anyhow::Result<()> {
    let client = cluster[0].client();
    let (status, endpoints) = (client.status().await?, client.endpoints(None).await?);
    let members = cluster[0].run(&["members"]).await?;
    let members = members.done()?;

    ensure!(endpoints.len() == 1, "{endpoints:?}");
    let counts = status.members;
    ensure!(
        (counts.down, counts.away, counts.stale_endpoints) == (1, 1, 1),
        "{counts:?}"
    );
    ensure!(
        status
            .warnings
            .concat()
            .contains("the daemon of n2 is away"),
        "{status:?}"
    );
    ensure!(status.dataplane.is_some_and(|it| it.warnings.is_empty()));
    ensure!(members.contains("n2: daemon away"), "{members}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn endpoints_lose_their_names_until_they_answer_again() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create(&cluster, "six", &["fd00:77::/64"]).await?;
    // The two endpoints are in different tunnels.
    create(&cluster, "app", &["10.7.0.0/24", "10.8.0.0/24"]).await?;
    let here = super::join_at(
        &cluster,
        0,
        "app",
        "here",
        Some(Prefix("10.8.0.9/24".parse()?)),
    )
    .await?;
    let there = join(&cluster, 1, "app", "there").await?;
    let ends = join(&cluster, 1, "app", "ends").await?;
    let six = [
        join(&cluster, 0, "six", "a").await?,
        join(&cluster, 1, "six", "b").await?,
    ];
    until_found(&here.sandbox, "ends", &ends).await?;
    until_connected(&here, &there).await?;
    six[0].until_reaches(&six[1]).await?;
    cluster[1].kill().await?;
    until_away(&cluster, 0, Some(3)).await?;

    drop(ends);
    until_away(&cluster, 0, Some(2)).await?;
    until_unknown(&here, "ends").await?;
    ensure!(resolve(&here.sandbox, "there").await? == [there.address]);
    six[0].until_reaches(&six[1]).await?;
    cluster.underlay()?.plug(1, false)?;

    until_unknown(&here, "there").await?;
    tokio::time::sleep(OUTAGE).await;

    cluster.underlay()?.plug(1, true)?;
    until_connected(&here, &there).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn removal_of_the_member_and_the_time_limit_end_stale_state() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty_on(WEFT, Underlay::create(2)?)?;
    cluster.init_node().await?;
    let second = cluster.add()?;
    cluster[second].set("WEFT_KEEP_STALE_FOR", "3s");
    cluster.join_at(second, 0).await?;
    cluster.create_network(0, "app").await?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    until_connected(&here, &there).await?;

    cluster[0].signal(Signal::SIGSTOP)?;
    until_unknown(&there, "here").await?;
    cluster[0].signal(Signal::SIGCONT)?;
    until_connected(&here, &there).await?;
    let process = dns_process(&cluster, 1).await?;
    cluster[1].kill().await?;
    until_away(&cluster, 0, Some(1)).await?;
    until_ended(process).await?;
    cluster[0].run(&["node", "rm", "n2"]).await?.done()?;

    until_unknown(&here, "there").await?;
    until_no_route(&cluster, &there).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn dns_process_is_replaced_after_a_fault_and_ends_with_the_node() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    cluster.create_network(0, "app").await?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;

    for signal in [Signal::SIGKILL, Signal::SIGSTOP] {
        let process = dns_process(&cluster, 0).await?;
        kill(process, signal)?;
        until_ended(process).await?;
        until_found(&here.sandbox, "there", &there).await?;
    }
    // The next daemon finds a process that hangs.
    let process = dns_process(&cluster, 0).await?;
    cluster[0].stop().await?;
    kill(process, Signal::SIGSTOP)?;
    cluster[0].start()?;
    until_ended(process).await?;
    until_found(&here.sandbox, "there", &there).await?;
    cluster.until_leader().await?;

    let processes = [
        dns_process(&cluster, 0).await?,
        dns_process(&cluster, 1).await?,
    ];
    cluster[1].run(&["leave"]).await?.done()?;
    cluster[1].until_ended().await?;
    cluster[0].stop().await?;
    cluster[0]
        .run(&["debug", "dataplane", "--clean"])
        .await?
        .done()?;
    for process in processes {
        until_ended(process).await?;
    }
    let tables = inside(&here.sandbox.path(), &["nft", "list", "tables"])?;
    ensure!(tables.is_empty(), "{tables}");
    cluster.end().await
}

/// Continuous queries for one name.
struct Queries {
    stop: Arc<AtomicBool>,
    task: JoinSet<anyhow::Result<()>>,
}

impl Queries {
    fn start(from: &Member, name: &'static str, expected: &Member) -> Self {
        let (stop, mut task) = (Arc::<AtomicBool>::default(), JoinSet::new());
        let (sandbox, expected, stopped) = (from.sandbox.path(), expected.address, stop.clone());
        task.spawn(async move {
            let mut is_tcp = false;
            while !stopped.load(Ordering::Relaxed) {
                let found = resolve_in(&sandbox, name, is_tcp).await?;
                ensure!(found == [expected], "{name} is {found:?}");
                is_tcp = !is_tcp;
                tokio::time::sleep(PACE).await;
            }
            Ok(())
        });
        Self { stop, task }
    }

    /// Stops the queries and checks that each had the right answer.
    async fn end(mut self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.join_next().await.context("no queries")??
    }
}

/// Waits until the other member is down with this number of stale endpoints, or alive.
async fn until_away(cluster: &Cluster, at: usize, endpoints: Option<u64>) -> anyhow::Result<()> {
    until(&format!("{endpoints:?} endpoints are stale"), async || {
        let members = cluster[at].client().members().await?;
        let other = members.iter().find(|it| !it.ours).context("no member")?;
        let is_met = other.away.map(|away| away.endpoints) == endpoints
            && (other.state == MemberState::Alive) == endpoints.is_none();
        Ok(Observation::when(is_met, || format!("{other:?}")))
    })
    .await
}

async fn until_connected(here: &Member, there: &Member) -> anyhow::Result<()> {
    until_found(&here.sandbox, "there", there).await?;
    until_found(&there.sandbox, "here", here).await?;
    super::upgrade::until_connected(here, there).await
}

async fn until_unknown(from: &Member, name: &str) -> anyhow::Result<()> {
    until(&format!("{name} is unknown"), async || {
        let found = resolve(&from.sandbox, name).await?;
        Ok(Observation::when(found.is_empty(), || format!("{found:?}")))
    })
    .await
}

/// Waits until the first node has no forwarding entry for an endpoint of `app`, and its host is in no source filter.
async fn until_no_route(cluster: &Cluster, to: &Member) -> anyhow::Result<()> {
    let network = cluster[0].client().network("app").await?.network.id;
    let (underlay, namespace) = (
        cluster.underlay()?,
        cluster[0].namespaces().join(network.to_string()),
    );
    until("the route is gone", async || {
        let entries = inside(&namespace, &["bridge", "fdb"])?;
        let filters = inside(&underlay.host(0).path(), &["nft", "list", "ruleset"])?;
        let mut routes = entries.lines().filter(|line| line.contains(" dst "));
        let is_gone = !routes.any(|line| line.contains(&to.mac.to_string()))
            && !filters.contains(&underlay.address(1).to_string());
        Ok(Observation::when(is_gone, || entries + &filters))
    })
    .await
}

pub(super) async fn dns_process(cluster: &Cluster, at: usize) -> anyhow::Result<Pid> {
    let path = cluster[at].namespaces().with_file_name("dns.sock");
    until("the DNS process runs", async || {
        let stream = std::os::unix::net::UnixStream::connect(&path)?;
        Ok(Observation::Satisfied(Pid::from_raw(
            getsockopt(&stream, PeerCredentials)?.pid(),
        )))
    })
    .await
}

pub(super) async fn until_ended(process: Pid) -> anyhow::Result<()> {
    until("the DNS process has ended", async || {
        // A process that has ended has no command line.
        let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
        Ok(Observation::when(line.is_empty(), String::new))
    })
    .await
}
