//! Address allocation without a leader, and the addresses of a permanently lost node.

use std::collections::BTreeSet;

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Observation, Profile, until};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use weft::{api::http::types::Endpoint, core::model::NodeId};

use crate::WEFT;

/// Number of usable addresses in the first block, without those of the network and the gateway.
const FIRST_BLOCK: usize = 14;
/// Number of usable addresses in a /28 subnet, without that of the gateway.
const SMALL_NETWORK: usize = 13;

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn isolated_node_allocates_leased_addresses_and_rejects_other_requests() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start_with(WEFT, 3, Profile::Wan).await?;
    cluster.create_network(0, "app").await?;
    let leader = cluster.until_leader().await?;
    let alone = cluster.others(leader)[0];
    let others = cluster.others(alone);
    cluster[alone]
        .run(&["endpoint", "create", "app", "e0"])
        .await?
        .done()?;

    for at in &others {
        cluster[*at].signal(Signal::SIGSTOP)?;
    }
    cluster
        .until_on(
            &[alone],
            "the node has detected its isolation",
            async |node| {
                let status = node.client().status().await?;
                let is_alone = status.leader.is_none()
                    && status.members.alive == 1
                    && status.members.suspect == 0;
                Ok(Observation::when(is_alone, || format!("{status:?}")))
            },
        )
        .await?;
    for number in 1..FIRST_BLOCK {
        let name = format!("e{number}");
        let create = ["endpoint", "create", "app", &name, "--join"];
        cluster[alone].run(&create).await?.done()?;
    }

    let create = ["endpoint", "create", "app", "more"];
    cluster[alone].run(&create).await?.refused(
        6,
        &["no free address in network app: every address that was leased to this node is in use, and there is no leader to lease more"],
    )?;
    let fixed = [
        "endpoint",
        "create",
        "app",
        "fixed",
        "--address",
        "10.0.0.200",
    ];
    let leaderless =
        "the cluster has no leader at the moment: try again, or start the missing voters";
    cluster[alone]
        .run(&fixed)
        .await?
        .refused(6, &[leaderless])?;
    let network = ["network", "create", "b"];
    cluster[alone]
        .run(&network)
        .await?
        .refused(6, &[leaderless])?;
    cluster[alone].kill().await?;
    cluster[alone].start()?;
    cluster[alone].until_ready().await?;
    cluster[alone].run(&create).await?.refused(
        6,
        &["cannot allocate an address in network app: this node needs a leader to confirm its address leases; existing endpoints keep their addresses"],
    )?;

    for at in &others {
        cluster[*at].signal(Signal::SIGCONT)?;
    }
    cluster.until_leader().await?;
    cluster[alone].run(&create).await?.done()?;
    cluster[alone].run(&fixed).await?.done()?;
    cluster.end().await
}

/// A subnet has 16 blocks, so the other nodes need addresses from these.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; .ci/run runs it"]
async fn more_nodes_than_blocks_get_an_address_at_once_while_one_does_not_answer()
-> anyhow::Result<()> {
    const NODES: usize = 22;
    // The frozen node counts as alive, like one that is overloaded.
    let settings = [("WEFT_MEMBERSHIP", "suspect-for=5m")];
    let cluster = Cluster::start_with_env(WEFT, NODES, &settings).await?;
    let create = ["network", "create", "app", "--subnet", "10.9.0.0/26"];
    cluster[0].run(&create).await?.done()?;
    let all = cluster.running();
    cluster
        .until_on(&all, "the node has the network", async |node| {
            let applied = node
                .run(&["table", "put", "app", "notes", node.name(), "here"])
                .await?;
            Ok(Observation::when(applied.code == Some(0), || {
                format!("{applied:?}")
            }))
        })
        .await?;
    let voters = cluster[cluster.until_leader().await?]
        .client()
        .status()
        .await?
        .raft
        .voters;
    let mut frozen = NODES - 1;
    while voters.contains(&cluster[frozen].id().await?) {
        frozen -= 1;
    }
    cluster[frozen].signal(Signal::SIGSTOP)?;

    let others = cluster.others(frozen);
    let created = others.iter().map(async |at| {
        cluster
            .create_endpoint(*at, "app", &format!("web{at}"))
            .await
    });
    let created = try_join_all(created).await;
    cluster[frozen].signal(Signal::SIGCONT)?;

    let addresses: BTreeSet<_> = created?.iter().map(|endpoint| endpoint.address).collect();
    assert_eq!(addresses.len(), others.len());
    cluster.end().await
}

#[tokio::test]
async fn blocks_of_removed_node_are_released_after_a_cool_down() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    cluster.create_network(0, "app").await?;
    cluster.until_leader().await?;
    let lost = cluster.create_endpoint(3, "app", "web").await?;
    let id = cluster[3].id().await?;
    let address = lost.address.expect("the network has a subnet").0.addr();
    until_blocks(&cluster, id, true).await?;

    cluster[3].kill().await?;
    cluster[0]
        .run(&["node", "rm", &id.to_string()])
        .await?
        .done()?;

    until_blocks(&cluster, id, false).await?;
    let (asked, address) = (
        address.to_string(),
        format!("a removed node may still use address {address}"),
    );
    cluster[1]
        .run(&["endpoint", "create", "app", "web", "--address", &asked])
        .await?
        .refused(5, &[&address, "retry in"])?;
    cluster[1]
        .run(&["endpoint", "create", "app", "web"])
        .await?
        .done()?;
    cluster.end().await
}

/// One node has leased all addresses. The others request released ones from it, and then a particular one, which moves from node to
/// node.
#[tokio::test]
async fn addresses_that_another_node_has_leased_can_be_used() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 3).await?;
    let network = ["network", "create", "app", "--subnet", "10.9.0.0/28"];
    cluster[0].run(&network).await?.done()?;
    cluster
        .until_on(&[0, 1, 2], "the network is listed", async |node| {
            let networks = node.client().networks().await?;
            Ok(Observation::when(!networks.is_empty(), || {
                "none".to_owned()
            }))
        })
        .await?;
    let mut addresses = Vec::new();
    for number in 0..SMALL_NETWORK {
        let name = format!("e{number}");
        let endpoint = cluster.create_endpoint(0, "app", &name).await?;
        addresses.push(endpoint.address.context("an address")?.0.addr());
    }
    let create = ["endpoint", "create", "app", "more"];
    cluster[1]
        .run(&create)
        .await?
        .refused(6, &["network app has no free address"])?;

    for number in [5, 2] {
        cluster[0]
            .client()
            .endpoint_remove("app", &format!("e{number}"))
            .await?;
    }
    let first = until_created(&cluster, 1, "first").await?;
    let second = until_created(&cluster, 2, "second").await?;

    let mut reused = [first, second].map(|endpoint| endpoint.address.map(|prefix| prefix.0.addr()));
    reused.sort_unstable();
    assert_eq!(reused, [Some(addresses[2]), Some(addresses[5])]);
    let fixed = addresses[7].to_string();
    let claim = [
        "endpoint",
        "create",
        "app",
        "fixed",
        "--join",
        "--address",
        &fixed,
    ];
    cluster[1]
        .run(&claim)
        .await?
        .refused(5, &[&fixed, "in use by endpoint e7 on node n1"])?;
    cluster[0].client().endpoint_remove("app", "e7").await?;
    for node in [1, 2, 0] {
        cluster[node].run(&claim).await?.done()?;
        cluster[node]
            .client()
            .endpoint_remove("app", "fixed")
            .await?;
    }
    cluster.end().await
}

/// Creates an endpoint. The other nodes may need some time to confirm that an address is free.
async fn until_created(cluster: &Cluster, at: usize, name: &str) -> anyhow::Result<Endpoint> {
    until("an address is free", async || {
        Ok(match cluster.create_endpoint(at, "app", name).await {
            Ok(endpoint) => Observation::Satisfied(endpoint),
            Err(error) => Observation::NotYet(format!("{error:#}")),
        })
    })
    .await
}

/// Waits until the first three nodes list blocks of a node, or none.
async fn until_blocks(cluster: &Cluster, of: NodeId, there: bool) -> anyhow::Result<()> {
    let what = format!("{of} has blocks: {there}");
    cluster
        .until_on(&[0, 1, 2], &what, async |node| {
            let pools = node.client().ipam().await?;
            let mut blocks = pools.iter().flat_map(|pool| &pool.blocks);
            let has = blocks.any(|block| block.node == Some(of));
            Ok(Observation::when(has == there, || format!("{pools:?}")))
        })
        .await
}
