//! Nodes with two wire protocol versions in one cluster, and an upgrade and downgrade one node at a time.

use cluster_tests::cluster::{Cluster, Node, Observation};

use crate::WEFT;

const ALL: [usize; 4] = [0, 1, 2, 3];
const OLD: &str = "1";
const NEW: &str = "3";

#[tokio::test]
async fn each_pair_of_nodes_uses_the_newest_common_protocol_version() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with_env(WEFT, 4, &[("WEFT_WIRE_VERSION", OLD)]).await?;
    until_negotiated(&cluster, &ALL, [(OLD, 3), (NEW, 0)]).await?;
    for at in [0, 1] {
        restart(&mut cluster, at, NEW).await?;
    }
    until_negotiated(&cluster, &[0, 1], [(OLD, 2), (NEW, 1)]).await?;
    until_negotiated(&cluster, &[2, 3], [(OLD, 3), (NEW, 0)]).await?;

    // All functions of a cluster work with mixed versions.
    cluster.create_network(2, "app").await?;
    let endpoint = cluster.create_endpoint(0, "app", "web").await?;
    cluster
        .until_peer(&[1, 2, 3], "app", endpoint.id, true)
        .await?;
    let rotated = cluster[3].client().keys_rotate(true).await?;
    assert_eq!(rotated.behind, []);
    let authority = cluster[1].client().authority_rotate(false).await?;
    assert!(authority.former.is_none() && authority.next.is_none());
    write(&cluster, "mixed").await?;
    no_message_is_rejected(&cluster).await?;
    cluster.end().await
}

#[tokio::test]
async fn cluster_is_upgraded_and_downgraded_one_node_at_a_time() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with_env(WEFT, 4, &[("WEFT_WIRE_VERSION", OLD)]).await?;
    cluster.create_network(0, "app").await?;

    for (version, table) in [(NEW, "up"), (OLD, "down")] {
        for at in ALL {
            restart(&mut cluster, at, version).await?;
            write(&cluster, &format!("{table}{at}")).await?;
        }
        let other = if version == NEW { OLD } else { NEW };
        until_negotiated(&cluster, &ALL, [(version, 3), (other, 0)]).await?;
    }

    cluster.until_leader().await?;
    cluster.end().await
}

async fn restart(cluster: &mut Cluster, at: usize, version: &str) -> anyhow::Result<()> {
    cluster[at].stop().await?;
    let mut up = cluster[at].up();
    up.env("WEFT_WIRE_VERSION", version);
    cluster[at].start_as(up)?;
    cluster[at].until_ready().await?;
    cluster.until_members(4).await
}

/// Waits until the nodes use each version with this number of peers.
async fn until_negotiated(
    cluster: &Cluster,
    nodes: &[usize],
    wanted: [(&str, u64); 2],
) -> anyhow::Result<()> {
    cluster
        .until_on(
            nodes,
            "the protocol versions are negotiated",
            async |node| {
                for (version, peers) in wanted {
                    let negotiated = negotiated(node, version).await?;
                    if negotiated != peers {
                        let seen =
                            format!("version {version} with {negotiated} peers, expected {peers}");
                        return Ok(Observation::NotYet(seen));
                    }
                }
                Ok(Observation::Satisfied(()))
            },
        )
        .await?;
    Ok(())
}

async fn negotiated(node: &Node, version: &str) -> anyhow::Result<u64> {
    let counters = node.client().status().await?.counters;
    let name = format!("wire_peers.{version}");
    Ok(counters.get(&name).copied().unwrap_or_default())
}

/// Writes an entry on each node, and waits until all nodes have all of them.
async fn write(cluster: &Cluster, table: &str) -> anyhow::Result<()> {
    for at in ALL {
        let put = ["table", "put", "app", table, &format!("k{at}"), "x"];
        cluster[at].run(&put).await?.done()?;
    }
    cluster
        .until_on(&ALL, "all entries have arrived", async |node| {
            let entries = node.client().entries("app", table).await?.len();
            Ok(Observation::when(entries == 4, || {
                format!("{entries} entries")
            }))
        })
        .await?;
    Ok(())
}

/// Checks that the nodes have rejected no message because of its protocol version since their start.
async fn no_message_is_rejected(cluster: &Cluster) -> anyhow::Result<()> {
    for at in ALL {
        let counters = cluster[at].client().status().await?.counters;
        let about_versions = |(name, count): &(&String, &u64)| {
            let refused =
                name.starts_with("datagrams_rejected") || name.starts_with("streams_refused");
            refused && name.ends_with("version") && **count > 0
        };
        let refused: Vec<_> = counters.iter().filter(about_versions).collect();
        assert!(refused.is_empty(), "node {at}: {refused:?}");
    }
    Ok(())
}
