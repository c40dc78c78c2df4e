//! Embedded nodes under passing faults.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use cluster_tests::cluster::{
    Cluster, Observation, Profile, Underlay, open_in, until, until_within,
};
use nix::sys::signal::Signal;
use tempfile::tempdir;
use weft::{
    core::model::Prefix,
    node::{Change, ErrorKind, MemberState, Node, NodeBuilder},
};

use super::{DEADLINE, joining, local, next};
use crate::{WEFT, secret::OLD, tables::succeed};

#[tokio::test]
async fn node_replaces_its_predecessor_after_the_loss_of_its_directory() -> anyhow::Result<()> {
    let first = tempdir()?;
    let lost = tempdir()?;
    let new = tempdir()?;
    let founder = local().data_dir(first.path()).start().await?;
    let replica = async || anyhow::Ok(joining(&founder).await?.name("replica"));
    drop(replica().await?.data_dir(lost.path()).start().await?);

    let refused = replica().await?.data_dir(new.path()).start().await;
    let replaced = replica().await?.data_dir(new.path()).replace(true);
    let replaced = replaced.start().await?;

    let refused = refused.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::AlreadyExists);
    assert!(refused.to_string().contains("add `replace`"), "{refused}");
    assert_eq!(replaced.name(), "replica");
    Ok(())
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn problems_name_a_leader_that_does_not_answer() -> anyhow::Result<()> {
    // With this profile, the failure detector keeps the leader alive for long.
    let cluster = Cluster::start_with(WEFT, 1, Profile::Wan).await?;
    let node = member_of(&cluster, local().profile("wan"))
        .await?
        .start()
        .await?;
    until_problems(&node, <[String]>::is_empty).await?;

    cluster[0].signal(Signal::SIGSTOP)?;

    let problems = node.problems().await?;
    cluster[0].signal(Signal::SIGCONT)?;
    assert!(
        problems.concat().contains("does not answer"),
        "{problems:?}"
    );
    cluster.end().await
}

#[tokio::test]
async fn watches_report_no_false_removal_when_their_node_joins_again() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 2).await?;
    let node = member_of(&cluster, local().name("w"))
        .await?
        .start()
        .await?;
    succeed(&cluster[1], "table put _cluster t before v --wait").await?;
    let mut changes = node.table("t")?.watch();
    let mut members = node.watch_members();
    while next(&mut changes).await? != Change::Synced {}
    let former = node.id();

    succeed(&cluster[0], "node rm w --keep-token").await?;

    loop {
        let member = next(&mut members).await?;
        assert!(member.state != MemberState::Left || member.id == former);
        if member.name == "w" && member.id != former {
            break;
        }
    }
    succeed(&cluster[1], "table put _cluster t after v").await?;
    let mut keys = std::collections::BTreeSet::from(["before".to_owned()]);
    while keys.len() < 2 {
        match next(&mut changes).await? {
            Change::Put(entry) => keys.insert(entry.key_text().into()),
            // The others may be down for a node that they ignore.
            Change::Removed(entry) => keys.remove(&*entry.key_text()),
            Change::Synced => anyhow::bail!("synced twice"),
        };
    }
    drop(node);
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn watch_that_cannot_proceed_is_a_problem_until_it_does() -> anyhow::Result<()> {
    let cluster = on_first_host(2).await?;
    cluster.underlay()?.disable_segmentation_offload()?;
    succeed(
        &cluster[0],
        &format!("table put _cluster t large {:030000}", 0),
    )
    .await?;
    // A join needs less than this, and the entries more.
    let rules =
        "nft 'add table ip path; add chain ip path in { type filter hook input priority 0; }
        add rule ip path in meta l4proto tcp ct bytes > 20000 drop'";
    cluster.underlay()?.host(1).shell(rules)?;
    let node = start_on_host(&cluster, 1).await?;

    let mut changes = node.table("t")?.watch();

    let names_watch = |problems: &[String]| problems.concat().contains("the watch of table t");
    until_problems(&node, names_watch).await?;
    cluster
        .underlay()?
        .host(1)
        .shell("nft delete table ip path")?;
    while next(&mut changes).await? != Change::Synced {}
    until_problems(&node, <[String]>::is_empty).await?;
    drop(node);
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn leader_that_was_cut_off_removes_no_member() -> anyhow::Result<()> {
    let cluster = on_first_host(2).await?;
    let node = start_on_host(&cluster, 1).await?;
    node.network("app").await?.join("web").await?;

    cluster.underlay()?.plug(0, false)?;
    until("the member is down for the leader", async || {
        let members = cluster[0].client().status().await?.members;
        Ok(Observation::when(members.down == 1, String::new))
    })
    .await?;
    // Longer than a member may be down.
    tokio::time::sleep(Duration::from_secs(36)).await;
    cluster.underlay()?.plug(0, true)?;

    assert_eq!(cluster[0].client().backup().await?.members, 2);
    cluster.until_members(2).await?;
    drop(node);
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn node_that_is_not_reached_at_its_address_names_advertise() -> anyhow::Result<()> {
    let cluster = on_first_host(2).await?;
    cluster
        .underlay()?
        .host(1)
        .shell("ip address add 172.17.0.2/32 dev lo")?;
    let hidden = Node::builder().advertise("172.17.0.2:7000");

    let refused = start_in(&cluster, 1, member_of(&cluster, hidden).await?).await?;

    let text = refused.unwrap_err().to_string();
    assert!(
        text.contains("`advertise`") && !text.contains("WireGuard"),
        "{text}"
    );
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn node_with_a_seed_on_its_host_leaves_the_loopback_address() -> anyhow::Result<()> {
    for (underlay, loopback) in [
        (Underlay::create(1)?, IpAddr::from(Ipv4Addr::LOCALHOST)),
        (Underlay::create_v6(1)?, Ipv6Addr::LOCALHOST.into()),
    ] {
        let own = underlay.address(0);
        let cluster = Cluster::empty_on(WEFT, underlay)?;
        let founder = start_in(&cluster, 0, Node::builder().listen(":0")).await??;
        let seed = SocketAddr::new(loopback, founder.address().port());
        let with_token = Node::builder()
            .listen(":0")
            .join(seed, founder.token().await?);
        let with_token = start_in(&cluster, 0, with_token).await??;

        let first = start_in(&cluster, 0, Node::builder().secret(OLD).listen(":0")).await??;
        let seed = SocketAddr::new(loopback, first.address().port());
        let with_secret = Node::builder().secret(OLD).listen(":0").seed(seed);
        let with_secret = start_in(&cluster, 0, with_secret).await??;
        let light = weft_gossip::Node::builder().secret(OLD).listen(":0");
        let light = run_in(&cluster, 0, light.seed(seed).start()).await??;

        until_within(DEADLINE, "all have the address of the host", async || {
            let addresses = [with_token.address(), with_secret.address(), light.address()];
            let have_moved = addresses.iter().all(|address| address.ip() == own);
            Ok(Observation::when(have_moved, || format!("{addresses:?}")))
        })
        .await?;
        cluster.end().await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn only_the_node_that_listens_on_loopback_has_a_problem() -> anyhow::Result<()> {
    let cluster = on_first_host(2).await?;
    let builder = || Node::builder().secret(OLD);
    let healthy = start_in(&cluster, 0, builder().listen(":0")).await??;

    let hidden = builder().listen("127.0.0.1:0").seed(healthy.address());
    let hidden = start_in(&cluster, 1, hidden).await??;

    until_problems(&hidden, |problems| {
        problems.concat().contains("restart it with `listen`")
    })
    .await?;
    assert_eq!(healthy.problems().await?, [""; 0]);
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn new_subnets_avoid_an_address_that_a_small_node_gets_later() -> anyhow::Result<()> {
    let cluster = on_first_host(2).await?;
    let small = member_of(&cluster, Node::builder().without_container_network()).await?;
    let _node = start_in(&cluster, 1, small).await??;
    let next_subnet = async || {
        cluster[0].run_line("network create probe").await?.done()?;
        let probe = cluster[0].client().network("probe").await?;
        cluster[0].run_line("network rm probe").await?.done()?;
        anyhow::Ok(probe.network.subnets[0].prefix.0)
    };
    // It has more subnets than this test can create.
    let used = Prefix(format!("{}/10", next_subnet().await?.addr()).parse()?).0;

    let host = cluster.underlay()?.host(1);
    host.shell(&format!("ip address add {used} dev u0"))?;

    until("new subnets avoid the prefix", async || {
        let subnet = next_subnet().await?;
        Ok(Observation::when(!used.contains(&subnet), || {
            subnet.to_string()
        }))
    })
    .await?;
    cluster.end().await
}

/// Returns one daemon, and further hosts.
async fn on_first_host(hosts: u8) -> anyhow::Result<Cluster> {
    Cluster::start_without_dataplane_on(WEFT, (Underlay::create(hosts)?, None), 1).await
}

async fn member_of(cluster: &Cluster, builder: NodeBuilder) -> anyhow::Result<NodeBuilder> {
    Ok(builder.join(
        cluster[0].address(),
        cluster[0].client().token().await?.token,
    ))
}

async fn start_on_host(cluster: &Cluster, host: usize) -> anyhow::Result<Node> {
    Ok(start_in(cluster, host, member_of(cluster, Node::builder()).await?).await??)
}

async fn start_in(
    cluster: &Cluster,
    host: usize,
    builder: NodeBuilder,
) -> anyhow::Result<Result<Node, weft::node::Error>> {
    run_in(cluster, host, builder.start()).await
}

/// The threads of a node have the network namespace of the thread that starts it.
async fn run_in<T: Send + 'static>(
    cluster: &Cluster,
    host: usize,
    start: impl Future<Output = T> + Send + 'static,
) -> anyhow::Result<T> {
    let namespace = cluster.underlay()?.host(host).path();
    let start = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        Ok(runtime.block_on(start))
    };
    tokio::task::spawn_blocking(move || open_in(namespace, start)).await?
}

pub(super) async fn until_problems(
    node: &Node,
    is_wanted: impl Fn(&[String]) -> bool,
) -> anyhow::Result<()> {
    until_within(DEADLINE, "the node has the expected problems", async || {
        let problems = node.problems().await?;
        Ok(Observation::when(is_wanted(&problems), || {
            problems.join("; ")
        }))
    })
    .await
}
