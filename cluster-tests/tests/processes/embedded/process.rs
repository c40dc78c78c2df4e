//! A node changes no process-wide state, and releases its threads, ports and files.

use std::{
    env, fs,
    net::{TcpListener, UdpSocket},
    thread,
};

use cluster_tests::cluster::{Observation, until};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::process::Command;

use super::{local, next};

/// Set in the process in which the test runs alone.
const ALONE: &str = "WEFT_TEST_ALONE";

#[tokio::test]
async fn ended_nodes_leave_the_process_as_it_was() -> anyhow::Result<()> {
    if env::var_os(ALONE).is_some() {
        return start_and_end_nodes().await;
    }
    let home = tempfile::tempdir()?;
    let mut command = Command::new(env::current_exe()?);
    command
        .args(["ended_nodes_leave_the_process_as_it_was", "--nocapture"])
        .current_dir(&home);
    command.envs([ALONE, "HOME", "TMPDIR", "XDG_RUNTIME_DIR"].map(|name| (name, home.path())));

    let output = command.output().await?;

    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("1 passed"),
        "{output:?}"
    );
    assert_eq!(fs::read_dir(&home)?.count(), 0);
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn start_on_a_host_without_an_address_ends_with_an_error() -> anyhow::Result<()> {
    // Only for the thread of this test, and those that it starts.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;

    let start = weft::node::Node::builder()
        .join_timeout(std::time::Duration::from_millis(200))
        .start();

    let error = tokio::time::timeout(super::DEADLINE, start)
        .await?
        .unwrap_err();
    assert!(error.to_string().contains("no address"), "{error}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn light_node_opens_its_port_in_the_network_namespace_of_its_caller() -> anyhow::Result<()> {
    let mut outside = Vec::new();
    for _ in 0..thread::available_parallelism()?.get() {
        outside.push(light().start().await?);
    }
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)?;
    let is_up = std::process::Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status()?;
    assert!(is_up.success());

    let inside = light().listen(outside[0].address()).start().await?;

    assert!(UdpSocket::bind(inside.address()).is_err());
    Ok(())
}

async fn start_and_end_nodes() -> anyhow::Result<()> {
    setrlimit(
        Resource::RLIMIT_NOFILE,
        512,
        getrlimit(Resource::RLIMIT_NOFILE)?.1,
    )?;
    let before = process_state()?;
    let directory = tempfile::tempdir()?;
    let first = local()
        .data_dir(directory.path())
        .control_socket(directory.path().join("weft.sock"))
        .start()
        .await?;
    let second = local()
        .join(
            format!("localhost:{}", first.address().port()),
            first.token().await?,
        )
        .start()
        .await?;
    let addresses = [first.address(), second.address()];
    let table = second.network("app").await?.table("t")?;
    let mut changes = table.watch();
    table.put("k", "v").await?;
    next(&mut changes).await?;

    drop(second);
    first.stop().await?;

    for address in addresses {
        UdpSocket::bind(address)?;
        TcpListener::bind(address)?;
    }
    while changes.next().await.is_some() {}
    drop((first, table, changes));
    start_and_end_light_nodes().await?;
    assert!(!tracing::dispatcher::has_been_set());
    // The kernel lists a thread for a moment after it was joined.
    until("the process is as before", async || {
        let after = process_state()?;
        Ok(Observation::when(after == before, || {
            format!("{after:?} instead of {before:?}")
        }))
    })
    .await
}

async fn start_and_end_light_nodes() -> anyhow::Result<()> {
    let cores = thread::available_parallelism()?.get();
    let threads = || anyhow::Ok(fs::read_dir("/proc/self/task")?.count());
    let before = threads()?;
    let mut nodes = vec![light().start().await?];
    for _ in 0..2 * cores.min(16) {
        nodes.push(light().seed(nodes[0].address()).start().await?);
    }
    assert!(threads()? <= before + 3 * cores);

    // Its threads have other nodes, so they stay.
    let address = nodes.remove(0).address();

    UdpSocket::bind(address)?;
    TcpListener::bind(address)?;
    let table = nodes[0].table("t")?;
    table.put("k", "v").await?;
    table.replicated(nodes.len() - 1, super::DEADLINE).await?;
    Ok(())
}

fn light() -> weft_gossip::NodeBuilder {
    let secret = "5f0c3a9be4d17268c1a04f7d93b62e85a7d4c019f3e86b2d50c97a1e84f36db2";
    weft_gossip::Node::builder()
        .secret(secret)
        .listen("127.0.0.1:0")
}

fn process_state() -> anyhow::Result<Vec<String>> {
    let status = fs::read_to_string("/proc/self/status")?;
    let is_compared = |line: &&str| {
        ["Umask", "Threads", "SigIgn", "SigCgt"]
            .iter()
            .any(|field| line.starts_with(field))
    };
    let mut state = Vec::from_iter(status.lines().filter(is_compared).map(str::to_owned));
    state.push(format!(
        "{} files of {:?}",
        fs::read_dir("/proc/self/fd")?.count(),
        getrlimit(Resource::RLIMIT_NOFILE)?
    ));
    Ok(state)
}
