//! The CNI plugin, called as by a runtime.

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, CommandOutput, Namespace, Node, Observation, Underlay, run, until,
};
use serde_json::{Value, json};
use weft::{
    api::http::types::{CreateEndpoint, Endpoint, JoinQuery},
    core::model::Name,
};

use super::WEFT;

/// Ids of `ctr`, which differ only at the end.
const LONG: [&str; 2] = [
    "default-shop-production-frontend-1",
    "default-shop-production-frontend-2",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn cni_attachments_are_independent() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    let app = json!({ "cniVersion": "1.1.0", "name": "app", "type": "weft" });

    similar_ids_do_not_collide(&cluster, &app).await?;
    pod_has_the_requested_name_address_and_mac(&cluster).await?;
    gc_keeps_attachments_of_other_configurations(&cluster[0], &app).await?;
    container_is_attached_again_after_a_reboot(&cluster[0], &app).await?;
    container_of_version_0_1_0_is_detached(&cluster[0], &app).await?;

    ensure!(endpoints(&cluster[0]).await?.is_empty());
    cluster.end().await
}

async fn similar_ids_do_not_collide(cluster: &Cluster, app: &Value) -> anyhow::Result<()> {
    let one = Container::new(&cluster[0], LONG[0])?;
    let two = Container::new(&cluster[0], LONG[1])?;
    // Runtimes on other hosts use the same ids.
    let there = Container::new(&cluster[1], LONG[0])?;
    for container in [&one, &two, &there] {
        container.call("ADD", "", app).await?.done()?;
    }
    for container in [&one, &two, &there] {
        let links = container.sandbox.ip(&["link"])?;
        ensure!(links.contains("eth0"), "no interface: {links}");
    }
    one.call("DEL", "", app).await?.done()?;
    ensure!(two.sandbox.ip(&["link"])?.contains("eth0"));
    two.call("DEL", "", app).await?.done()?;
    there.call("DEL", "", app).await?.done().map(drop)
}

async fn pod_has_the_requested_name_address_and_mac(cluster: &Cluster) -> anyhow::Result<()> {
    // Podman 4 uses this version, and passes address and name in these variables.
    let old =
        json!({ "cniVersion": "0.4.0", "name": "app", "type": "weft", "runtimeConfig": null });
    let args = "IgnoreUnknown=1;K8S_POD_NAME=web-0;IP=10.0.0.77;MAC=02:00:00:00:00:77";
    let pod = Container::new(&cluster[0], "c1")?;

    let added: Value = pod.call("ADD", args, &old).await?.json()?;

    assert_eq!(added["ips"][0]["address"], "10.0.0.77/24");
    assert_eq!(added["ips"][0]["version"], "4");
    assert_eq!(added["interfaces"][0]["mac"], "02:00:00:00:00:77");
    until("the other node knows the pod's name", async || {
        let seen = endpoints(&cluster[1]).await?;
        let named = seen.iter().any(|seen| seen.name.as_str() == "web-0");
        Ok(Observation::when(named, || format!("{seen:?}")))
    })
    .await?;
    // Another pod of that name, in another namespace.
    let other = Container::new(&cluster[0], "c2")?;
    let args = "K8S_POD_NAME=web-0;K8S_POD_NAMESPACE=shop";
    other.call("ADD", args, &old).await?.done()?;
    let names = cluster[0].client().entries("app", "names").await?;
    ensure!(names.len() == 1, "the second pod has no aliases: {names:?}");
    let ipam = json!({ "cniVersion": "1.0.0", "name": "app", "ipam": { "type": "host-local" } });
    let refused: Value = serde_json::from_str(&other.call("ADD", "", &ipam).await?.stdout)?;
    assert_eq!(refused["code"], 7);

    other.call("DEL", "", &old).await?.done()?;
    pod.call("DEL", "", &old).await?.done().map(drop)
}

async fn gc_keeps_attachments_of_other_configurations(
    node: &Node,
    app: &Value,
) -> anyhow::Result<()> {
    let other = json!({ "cniVersion": "1.1.0", "name": "second", "network": "app" });
    let [one, two] = ["c1", "c2"].map(|id| Container::new(node, id));
    let (one, two) = (one?, two?);
    one.call("ADD", "", app).await?.done()?;
    two.call("ADD", "", &other).await?.done()?;
    let mut none_valid = other.clone();
    none_valid["cni.dev/valid-attachments"] = Value::Null;

    two.call("GC", "", &none_valid).await?.done()?;

    let left = endpoints(node).await?;
    ensure!(left.len() == 1 && left[0].name.as_str() == "c1", "{left:?}");
    one.call("DEL", "", app).await?.done().map(drop)
}

/// After a power failure, the runtime starts a container with the same id without detaching it first.
async fn container_is_attached_again_after_a_reboot(
    node: &Node,
    app: &Value,
) -> anyhow::Result<()> {
    let before = Container::new(node, "default-web")?;
    before.call("ADD", "", app).await?.done()?;
    drop(before);
    until("the endpoint leaves with its namespace", async || {
        let all = endpoints(node).await?;
        let is_joined = all.iter().any(|one| one.state.as_str() == "joined");
        Ok(Observation::when(!is_joined, || format!("{all:?}")))
    })
    .await?;
    let after = Container::new(node, "default-web")?;

    let added: Value = after.call("ADD", "IP=10.0.0.99", app).await?.json()?;

    assert_eq!(added["ips"][0]["address"], "10.0.0.99/24");
    after.call("DEL", "", app).await?.done().map(drop)
}

async fn container_of_version_0_1_0_is_detached(node: &Node, app: &Value) -> anyhow::Result<()> {
    let container = Container::new(node, LONG[0])?;
    let name = Name::new("cni-default-shop-production-frontend-eth0")?;
    let client = node.client();
    client
        .endpoint_create("app", &CreateEndpoint::new(name.clone()))
        .await?;
    let place = JoinQuery {
        netns: Some(container.netns()?),
        interface: Some("eth0".to_owned()),
        ..JoinQuery::default()
    };
    let joined = client.endpoint_enter("app", name.as_str(), &place).await?;
    let mut previous = app.clone();
    previous["prevResult"] = json!({ "ips": [{ "address": joined.address }] });

    container.call("CHECK", "", &previous).await?.done()?;
    container.call("DEL", "", &previous).await?.done().map(drop)
}

/// A container of a runtime on a node.
struct Container<'a> {
    node: &'a Node,
    id: &'a str,
    sandbox: Namespace,
}

impl<'a> Container<'a> {
    fn new(node: &'a Node, id: &'a str) -> anyhow::Result<Self> {
        let sandbox = Namespace::create()?;
        Ok(Self { node, id, sandbox })
    }

    fn netns(&self) -> anyhow::Result<String> {
        let path = self.sandbox.path();
        Ok(path.to_str().context("no text")?.to_owned())
    }

    async fn call(
        &self,
        command: &str,
        args: &str,
        configuration: &Value,
    ) -> anyhow::Result<CommandOutput> {
        let mut called = self.node.weft();
        called
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", self.id)
            .env("CNI_NETNS", self.netns()?)
            .env("CNI_IFNAME", "eth0")
            .env("CNI_ARGS", args)
            .env("CNI_PATH", "/opt/cni/bin");
        run(called.into(), configuration.to_string().as_bytes()).await
    }
}

/// Returns the endpoints of network `app` that a node knows.
async fn endpoints(node: &Node) -> anyhow::Result<Vec<Endpoint>> {
    Ok(node.client().endpoints(Some("app")).await?)
}
