//! The processes that parse the packets of containers and other hosts have only the privileges that they need.

use std::fs;

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Namespace, Observation, Underlay, until};
use tokio::{net::UnixStream, process::Command};

use super::{enter, resolve_in, until_found};
use crate::{
    WEFT,
    away::{dns_process, until_ended},
    encryption::{connect, start},
};

const UNPRIVILEGED: &str = "65529\t65529\t65529\t65529";
const NONE: &str = "0000000000000000";
/// `CAP_DAC_READ_SEARCH`, `CAP_NET_ADMIN`, `CAP_NET_RAW`, `CAP_SYS_PTRACE` and `CAP_SYS_ADMIN`.
const OF_DNS: &str = "0000000000283004";
/// `CAP_NET_BIND_SERVICE` and `CAP_NET_RAW`.
const OF_PORTS: &str = "0000000000002400";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn helper_processes_do_not_run_as_root() -> anyhow::Result<()> {
    let mut cluster = start(Underlay::create(2)?, 2).await?;
    let (here, there) = connect(&cluster, &["--encrypted"]).await?;
    until_found(&here.sandbox, "there", &there).await?;
    let first = dns_process(&cluster, 0).await?;

    // The second process has taken over from one without privileges.
    cluster[0].restart_with(WEFT.as_ref()).await?;
    until_ended(first).await?;
    namespace_of_a_process_gets_names(&cluster).await?;

    cluster[0]
        .run_line("service create app web --publish 80")
        .await?
        .done()?;

    for (socket, capabilities) in [
        ("dns.sock", OF_DNS),
        ("wireguard.sock", NONE),
        ("ports-1.sock", OF_PORTS),
    ] {
        let expected = [
            ("Uid", UNPRIVILEGED),
            ("Gid", UNPRIVILEGED),
            ("CapEff", capabilities),
            ("CapPrm", capabilities),
            ("CapInh", NONE),
            ("CapAmb", NONE),
            ("CapBnd", NONE),
            ("NoNewPrivs", "1"),
        ];
        check_threads(&cluster, socket, &expected).await?;
    }
    cluster.end().await
}

/// As in a container. Without `CAP_SYS_PTRACE`, the namespace of a process opens only with its user and all its capabilities.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn dns_process_of_a_confined_daemon_keeps_what_it_needs() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    cluster.create_network(0, "app").await?;
    cluster[0].stop().await?;
    let confined = cluster[0].up_under("setpriv", &["--bounding-set", "-sys_ptrace"]);
    cluster[0].start_as(confined)?;
    cluster[0].until_ready().await?;
    cluster.until_leader().await?;

    namespace_of_a_process_gets_names(&cluster).await?;

    let expected = [("CapBnd", NONE), ("NoNewPrivs", "1")];
    check_threads(&cluster, "dns.sock", &expected).await?;
    cluster.end().await
}

/// Joins the namespace of a process of root by its path in `/proc`.
async fn namespace_of_a_process_gets_names(cluster: &Cluster) -> anyhow::Result<()> {
    let sandbox = Namespace::create()?;
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", sandbox.path().display()));
    command.args(["setpriv", "--bounding-set", "-sys_ptrace", "sleep", "600"]);
    let process = command.kill_on_drop(true).spawn()?;
    let pid = process.id().context("no process id")?;
    until("the process is in its namespace", async || {
        let name = fs::read_to_string(format!("/proc/{pid}/comm"))?;
        Ok(Observation::when(name == "sleep\n", || name))
    })
    .await?;

    enter(cluster, "app", "own", &format!("/proc/{pid}/ns/net")).await?;

    until("the name resolves", async || {
        let found = resolve_in(&sandbox.path(), "own", false).await?;
        Ok(Observation::when(found.len() == 1, String::new))
    })
    .await
}

/// Compares fields of the status of each thread of the process that listens at a socket of the first node.
async fn check_threads(
    cluster: &Cluster,
    socket: &str,
    expected: &[(&str, &str)],
) -> anyhow::Result<()> {
    let path = cluster[0].namespaces().with_file_name(socket);
    let pid = UnixStream::connect(path).await?.peer_cred()?.pid();
    let threads = fs::read_dir(format!("/proc/{}/task", pid.context("no process id")?))?;
    // A thread may end meanwhile.
    let statuses =
        threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok());
    let statuses: Vec<_> = statuses.collect();
    ensure!(!statuses.is_empty(), "the process at {socket} has ended");
    for status in statuses {
        for (field, value) in expected {
            let line = format!("\n{field}:\t{value}\n");
            ensure!(status.contains(&line), "expected {line:?} in {status}");
        }
    }
    Ok(())
}
