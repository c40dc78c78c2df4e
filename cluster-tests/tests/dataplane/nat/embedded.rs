//! Nodes of the library vote and lead in a cluster with services, a policy and a NAT, although they have no container network.

use std::path::Path;

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Namespace, Observation, Site, Underlay, open_in, until};
use weft::node::{Node, NodeBuilder};

use super::super::{
    WEFT, join,
    servers::{Backend, addresses, set_labels, until_refused, until_served_by, weft},
};

/// The hosts of the daemons, and those of the library's nodes.
const PUBLIC: usize = 0;
const HOME: usize = 1;
const LEADER: usize = 2;
const VOTER: usize = 3;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn embedded_leader_and_voter_serve_daemons_with_services_a_policy_and_nat()
-> anyhow::Result<()> {
    lead_daemons(Node::builder).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn embedded_leader_and_voter_serve_them_without_the_feature_of_the_control_socket()
-> anyhow::Result<()> {
    lead_daemons(|| Node::builder().without_container_network()).await
}

async fn lead_daemons(builder: fn() -> NodeBuilder) -> anyhow::Result<()> {
    let sites = [
        Site::Public,
        Site::with_random_ports(1),
        Site::Public,
        Site::Public,
    ];
    let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&sites)?)?;
    let data = tempfile::tempdir()?;
    let leader = start_embedded(&cluster, LEADER, data.path(), builder())?;
    let token = leader.token().await?;
    let joining = builder().join(leader.address(), &token);
    let voter = start_embedded(&cluster, VOTER, data.path(), joining)?;
    for _ in [PUBLIC, HOME] {
        let at = cluster.add()?;
        cluster[at].listen_by_default();
    }
    let mut up = cluster[PUBLIC].up();
    up.args(["--join", &leader.address().to_string()])
        .env("WEFT_TOKEN", &token);
    cluster[PUBLIC].start_as(up)?;
    cluster[PUBLIC].until_ready().await?;
    until_leads(&cluster, &leader).await?;

    // They answer the questions to all members.
    until_succeeds(&cluster, "status --all --check").await?;
    let status = weft(&cluster[PUBLIC], "status --all").await?;
    assert_eq!(
        status["nodes"].as_array().map(Vec::len),
        Some(3),
        "{status}"
    );
    let text = until_succeeds(&cluster, "status --all").await?;
    ensure!(text.contains("not checked: kernel on embedded"), "{text}");
    let own = leader.network("own").await?;
    own.join("worker").await?;
    let listed = until_succeeds(&cluster, "endpoint inspect own worker").await?;
    ensure!(listed.contains("overlay_peers"), "{listed}");
    until_succeeds(&cluster, "debug verify").await?;
    assert_eq!(weft(&cluster[PUBLIC], "debug verify").await?["nodes"], 3);
    weft(&cluster[PUBLIC], "network update own -o mtu=1300").await?;

    // A cluster with a policy and a NAT admits and keeps only nodes that know both.
    weft(
        &cluster[PUBLIC],
        "network create app -o encrypted -o weft.policy=enforce",
    )
    .await?;
    cluster.join_at(HOME, PUBLIC).await?;
    voter.stop().await?;
    let voter = start_embedded(&cluster, VOTER, data.path(), builder())?;
    until_leads(&cluster, &leader).await?;
    for at in [PUBLIC, HOME] {
        weft(&cluster[at], "network inspect app --wait").await?;
    }

    let backend = Backend::start(&cluster[HOME], "backend").await?;
    let labels = [("weft.allow", "client:80")];
    set_labels(&cluster[HOME], "app", "backend", &labels).await?;
    let client = join(&cluster, PUBLIC, "app", "client").await?;
    let stranger = join(&cluster, PUBLIC, "app", "stranger").await?;
    let web = weft(&cluster[PUBLIC], "service create app web --publish 8080:80").await?;
    until_served_by(&client.sandbox, (addresses(&web)?[0], 80), &["backend"]).await?;
    until_refused(&stranger.sandbox, (backend.addresses[0], 80)).await?;
    let app = voter.network("app").await?;
    until("the library lists the endpoints", async || {
        let names = Vec::from_iter(app.endpoints().await?.into_iter().map(|it| it.name));
        let has_client = names.iter().any(|name| name == "client");
        Ok(Observation::when(has_client, || format!("{names:?}")))
    })
    .await?;

    // The leader of other clusters removes a service after its last container.
    set_labels(
        &cluster[PUBLIC],
        "app",
        "stranger",
        &[("weft.service", "shop")],
    )
    .await?;
    until_succeeds(&cluster, "service inspect app shop").await?;
    weft(&cluster[PUBLIC], "endpoint rm app stranger").await?;
    tokio::time::sleep(weft::core::services::claims::KEPT_FOR).await;
    until("the service is removed", async || {
        let listed = cluster[PUBLIC].run_line("service ls").await?;
        let listed = listed.done()?;
        Ok(Observation::when(!listed.contains("shop"), || {
            listed.to_owned()
        }))
    })
    .await?;
    until_leads(&cluster, &leader).await?;

    voter.stop().await?;
    leader.stop().await?;
    cluster.end().await
}

/// Starts a node on a host. Its threads inherit the namespace.
fn start_embedded(
    cluster: &Cluster,
    host: usize,
    data: &Path,
    builder: NodeBuilder,
) -> anyhow::Result<Node> {
    let underlay = cluster.underlay()?;
    let name = format!("embedded{host}");
    let builder = builder
        .listen(format!("{}:9338", underlay.address(host)))
        .data_dir(data.join(&name))
        .name(name);
    let namespace: &Namespace = underlay.host(host);
    let started = open_in(namespace.path(), || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        Ok(runtime.enable_all().build()?.block_on(builder.start()))
    });
    Ok(started??)
}

/// Waits until the cluster has three voters, and this leader.
async fn until_leads(cluster: &Cluster, leader: &Node) -> anyhow::Result<()> {
    until("the embedded node leads three voters", async || {
        let status = cluster[PUBLIC].client().status().await?;
        let leads = status.leader == Some(leader.id()) && status.raft.voters.len() == 3;
        Ok(Observation::when(leads, || format!("{:?}", status.raft)))
    })
    .await
}

/// Repeats a command on the public daemon until it succeeds, and returns its output.
async fn until_succeeds(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    let succeeded = until(line, async || {
        let ran = cluster[PUBLIC].run_line(line).await?;
        Ok(Observation::Satisfied(ran.done()?.to_owned()))
    });
    succeeded.await.context("on the public daemon")
}
