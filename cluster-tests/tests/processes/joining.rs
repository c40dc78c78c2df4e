//! Many nodes that join at the same time, with a valid token and without.

use std::{net::SocketAddr, time::Duration};

use cluster_tests::cluster::{Cluster, Node};
use rand::{SeedableRng, rngs::StdRng};
use tokio::{task::JoinSet, time::Instant};
use weft::{
    core::model::{Name, NodeId},
    runtime::{
        join::{Admission, JoinError, JoiningNode, join},
        trust::{JoinToken, NodeKey},
    },
};

use crate::{WEFT, trust::voterless};

/// Number of concurrent joins with a valid token: far more than the limit without one.
const JOINING_NODES: u64 = 300;
/// Number of concurrent joins with an invalid token.
const UNAUTHORISED: u64 = 200;
/// Time limit of a join with a valid token.
const TIME_LIMIT: Duration = Duration::from_secs(60);
/// Time limit of a join with an invalid token.
const SHORT: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(clippy::print_stdout, reason = "the figures are the report")]
async fn joins_with_valid_token_are_not_rate_limited() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 4).await?;
    let leader = cluster.until_leader().await?;
    let token: JoinToken = cluster[0].client().token().await?.token.parse()?;
    let wrong = JoinToken {
        secret: [0; 16],
        ca_digest: token.ca_digest,
    };

    // A node without a vote learns the token's secret when the leader accepts the first join.
    let mut first = 0;
    for seed in [leader, voterless(&cluster).await?] {
        let node = &cluster[seed];
        join_all_at(node.address(), &token, first..first + 1, TIME_LIMIT).await?;
        let before = refused(node).await?;
        let begun = Instant::now();
        let arrived = join_all_at(
            node.address(),
            &token,
            first + 1..first + JOINING_NODES,
            TIME_LIMIT,
        )
        .await?;
        println!(
            "{JOINING_NODES} through {}: {:?}",
            node.name(),
            begun.elapsed()
        );
        first += JOINING_NODES;
        assert!(arrived.iter().all(Result::is_ok), "{arrived:?}");
        assert_eq!(refused(node).await?, before, "by {}", node.name());

        let unauthorised = first..first + UNAUTHORISED;
        let arrived = join_all_at(node.address(), &wrong, unauthorised, SHORT).await?;
        assert!(arrived.iter().all(Result::is_err));
        assert!(refused(node).await? > before, "by {}", node.name());
    }
    cluster.end().await
}

/// Starts the given joins at the same time.
async fn join_all_at(
    seed: SocketAddr,
    token: &JoinToken,
    node_ids: std::ops::Range<u64>,
    time_limit: Duration,
) -> anyhow::Result<Vec<Result<Admission, JoinError>>> {
    let mut newcomers = Vec::new();
    for number in node_ids {
        newcomers.push(JoiningNode {
            member_of: None,
            replaces: false,
            node: NodeId(1_000_000 + number),
            name: Name::new(&format!("newcomer{number}"))?,
            listen: seed,
            key: NodeKey::generate()?,
        });
    }
    let mut joining = JoinSet::new();
    for newcomer in newcomers {
        let token = token.clone();
        joining.spawn(async move {
            let mut rng = StdRng::seed_from_u64(newcomer.node.0);
            join(&[seed], &token, &newcomer, time_limit, &mut rng).await
        });
    }
    Ok(joining.join_all().await)
}

/// Returns the number of joins that a node has rejected because of the rate limit.
async fn refused(node: &Node) -> anyhow::Result<u64> {
    let counters = node.client().status().await?.counters;
    let refused = counters.get("streams_refused_total.too_many_joins");
    Ok(refused.copied().unwrap_or_default())
}
