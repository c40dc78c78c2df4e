//! Hosts with a closed UDP port, a wrong clock or overload: the nodes keep working, and name the fault.

use std::{path::PathBuf, time::Duration};

use cluster_tests::{
    chaos::{HostOperation, HostPlan, run_on_hosts},
    cluster::{Cluster, FakeClock, Observation, Underlay, inside},
};
use nix::sys::signal::Signal;
use tokio::time::sleep;

use crate::WEFT;

const HOUR: i64 = 3_600;

#[tokio::test]
#[ignore = "needs root and ip"]
async fn node_with_a_closed_udp_port_receives_entries_and_all_nodes_report_it() -> anyhow::Result<()>
{
    let underlay = Underlay::create(3)?;
    let mut cluster = Cluster::start_without_dataplane_on(WEFT, (underlay, None), 3).await?;
    cluster.create_network(0, "app").await?;
    cluster.create_endpoint(1, "app", "before").await?;
    let closed = cluster.underlay()?.host(1).path();
    let port = cluster[1].address().port();
    let rules = format!(
        "table inet closed {{ chain input {{ type filter hook input priority 0; udp dport {port} drop; }}; }}"
    );

    inside(&closed, &["nft", &rules])?;
    until_problem(&cluster, &[0, 2], "UDP datagrams to n2 do not arrive").await?;
    until_problem(
        &cluster,
        &[1],
        &format!("open UDP port {port} on this host"),
    )
    .await?;
    let endpoint = cluster.create_endpoint(0, "app", "after").await?;
    cluster
        .until_peer(&[1, 2], "app", endpoint.id, true)
        .await?;

    let status = cluster[1].client().status().await?;
    assert_eq!((status.members.alive, status.members.down), (3, 0));
    assert_eq!(cluster[1].run(&["status", "--check"]).await?.code, Some(6));
    inside(&closed, &["nft", "delete table inet closed"])?;
    until_problem(&cluster, &[0, 1, 2], "").await?;
    cluster.stop().await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; .ci/run runs it"]
async fn overloaded_node_reports_a_silent_member_before_the_command_gives_up() -> anyhow::Result<()>
{
    // The frozen node counts as alive, so it is asked.
    let settings = [("WEFT_MEMBERSHIP", "suspect-for=5m")];
    let cluster = Cluster::start_with_env(WEFT, 2, &settings).await?;
    // Timers that are this late would extend the wait beyond the 90 s of the command.
    let overload = async || {
        for signal in [Signal::SIGSTOP, Signal::SIGCONT].repeat(3) {
            cluster[0].signal(signal)?;
            sleep(Duration::from_millis(1_500)).await;
        }
        anyhow::Ok(())
    };
    cluster[1].signal(Signal::SIGSTOP)?;
    overload().await?;

    let (ran, overloaded) = tokio::join!(cluster[0].run_line("status --all"), overload());

    cluster[1].signal(Signal::SIGCONT)?;
    overloaded?;
    let ran = ran?;
    assert!(ran.stdout.contains("within 70s"), "{ran:?}");
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs faketime"]
async fn wrong_clock_hides_no_entries_and_is_reported() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    let clock = FakeClock::install(&mut cluster[1])?;
    cluster.create_network(0, "app").await?;
    let endpoint = cluster.create_endpoint(1, "app", "db").await?;

    // A certificate is valid for three weeks. The clock of the voter is ahead of its end, then behind its start.
    for (hours, fault) in [
        (2, "2 h ahead"),
        (40 * 24, "40 days ahead"),
        (-48, "2 days behind"),
    ] {
        clock.set(hours * HOUR)?;
        cluster[1].stop().await?;
        cluster[1].start()?;
        cluster[1].until_ready().await?;
        cluster
            .until_peer(&[0, 2], "app", endpoint.id, true)
            .await?;
        until_problem(
            &cluster,
            &[1],
            &format!("the clock of this host is {fault}"),
        )
        .await?;
        until_problem(&cluster, &[0, 2], &format!("the clock of n2 is {fault}")).await?;
        cluster.until_leader().await?;
    }

    clock.set(0)?;
    until_problem(&cluster, &[0, 1, 2], "").await?;
    cluster
        .until_peer(&[0, 2], "app", endpoint.id, true)
        .await?;
    cluster.until_leader().await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root, ip, faketime and strace"]
async fn nodes_see_each_other_after_changes_of_their_hosts() -> anyhow::Result<()> {
    let plan = HostPlan {
        program: PathBuf::from(WEFT),
        hosts: 3,
        seed: 7,
        time: Duration::MAX,
        count: 8,
        only: vec![
            HostOperation::Udp,
            HostOperation::Clock,
            HostOperation::Reboot,
            HostOperation::Disk,
        ],
    };

    let report = run_on_hosts(&plan).await?;

    assert_eq!(report.violation, None, "{report:?}");
    assert_eq!(report.operations.len(), 8);
    Ok(())
}

/// Waits until these nodes report a problem with this text; if it is empty, until they report none.
async fn until_problem(cluster: &Cluster, nodes: &[usize], text: &str) -> anyhow::Result<()> {
    cluster
        .until_on(nodes, &format!("problem {text:?}"), async |node| {
            let problems = node.client().status().await?.problems;
            let is_reported = match text.is_empty() {
                true => problems.is_empty(),
                false => problems.iter().any(|problem| problem.contains(text)),
            };
            Ok(Observation::when(is_reported, || format!("{problems:?}")))
        })
        .await
}
