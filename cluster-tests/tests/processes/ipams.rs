//! Address pools and addresses from a Python IPAM plugin instead of Weft's own allocator.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, DEADLINE, Node, Observation, Plugin, Profile, Underlay, python, until,
};
use serde_json::{Value, json};
use weft::{
    api::http::types::Setup,
    plugin::{Client, PluginAddress},
};

use crate::WEFT;

/// The plugin allocates the pool and addresses of a network. Its pools do not overlap others, are released, and are
/// requested again after a restart of the plugin.
#[tokio::test]
#[ignore = "needs python3"]
async fn ipam_plugin_allocates_and_releases_pools_and_addresses() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let node = &cluster[0];
    // Weft's allocator uses the pool that the plugin would offer first.
    node.run(&["network", "create", "first"]).await?.done()?;
    let pools = Plugin::start(&python, node, "pools", &[]).await?;

    let create = [
        "network",
        "create",
        "app",
        "--ipam-driver",
        "pools",
        "--ipam-opt",
        "site=7",
    ];
    node.run(&create).await?.done()?;
    let network = node.client().network("app").await?.network;
    assert_eq!(network.subnets[0].prefix.to_string(), "10.0.1.0/24");
    assert_eq!(network.subnets[0].gateway.to_string(), "10.0.1.1");
    let web = cluster.create_endpoint(0, "app", "web").await?;
    assert_eq!(
        web.address.map(|address| address.to_string()).as_deref(),
        Some("10.0.1.2/24")
    );
    let state = pools.state()?;
    assert_eq!(
        state["pools"],
        serde_json::json!({"10.0.1.0/24": ["10.0.1.1", "10.0.1.2"]})
    );

    // The restarted plugin has no state. The daemon requests the addresses in use again, so they are not reused.
    drop(pools);
    let pools = Plugin::start(&python, node, "pools", &[]).await?;
    let db = cluster.create_endpoint(0, "app", "db").await?;
    assert_eq!(
        db.address.map(|address| address.to_string()).as_deref(),
        Some("10.0.1.3/24")
    );

    node.client().endpoint_remove("app", "web").await?;
    let state = pools.state()?;
    let mut reserved: Vec<&str> = state["pools"]["10.0.1.0/24"]
        .as_array()
        .context("no pool")?
        .iter()
        .filter_map(Value::as_str)
        .collect();
    reserved.sort_unstable();
    assert_eq!(reserved, ["10.0.1.1", "10.0.1.3"]);
    node.client().endpoint_remove("app", "db").await?;
    node.client().network_remove("app").await?;
    assert_eq!(pools.state()?["pools"], serde_json::json!({}));
    cluster.end().await
}

/// The user sees the error message of an IPAM plugin. The built-in driver can also be selected by name.
#[tokio::test]
#[ignore = "needs python3"]
async fn ipam_driver_is_listed_and_its_errors_are_shown() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let node = &cluster[0];
    let _pools = Plugin::start(&python, node, "pools", &[]).await?;
    let shown: Value = node
        .run(&["--json", "driver", "inspect", "pools"])
        .await?
        .json()?;
    assert_eq!(shown[0]["kind"], "ipam");
    assert_eq!(shown[0]["needs"], serde_json::json!(["replay"]));
    node.run(&["network", "create", "plain", "--ipam-driver", "default"])
        .await?
        .done()?;

    let named = [
        "network",
        "create",
        "app",
        "--ipam-driver",
        "pools",
        "--subnet",
        "fd00:7::/64",
    ];
    node.run(&named)
        .await?
        .refused(1, &["driver pools", "only IPv6 pools of fd00:77::/48"])?;
    cluster.end().await
}

/// A sub-pool, reserved addresses and a second address family are requested in libnetwork's format, and all are released.
#[tokio::test]
#[ignore = "needs python3"]
async fn ipam_plugin_receives_ip_range_reserved_addresses_and_ipv6_pool() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let node = &cluster[0];
    let pools = Plugin::start(&python, node, "pools", &[]).await?;

    let create = [
        "network create app --ipam-driver pools --ipv6 --subnet 10.0.7.0/24",
        "--ip-range 10.0.7.16/28 --aux-address router=10.0.7.17 --aux-address 10.0.7.200",
    ];
    let create = create.join(" ");
    let create: Vec<&str> = create.split(' ').collect();
    node.run(&create).await?.done()?;

    let (four, six) = ("10.0.7.0/24", "fd00:77::/64");
    let own = json!({
        four: ["10.0.7.18", "10.0.7.17", "10.0.7.200"],
        six: ["fd00:77::1"],
    });
    let shown = pools.state()?["pools"].clone();
    assert_eq!(sorted(&shown), sorted(&own));
    // Reserved addresses are not assigned to endpoints, also after a restart of the plugin.
    let web = cluster.create_endpoint(0, "app", "web").await?;
    drop(pools);
    let pools = Plugin::start(&python, node, "pools", &[]).await?;
    let db = cluster.create_endpoint(0, "app", "db").await?;
    let addresses = [&web, &db].map(|of| (of.address, of.second_address));
    let addresses = addresses.map(|(one, other)| {
        [one, other].map(|prefix| prefix.map(|prefix| prefix.to_string()).unwrap_or_default())
    });
    assert_eq!(addresses[0], ["10.0.7.19/24", "fd00:77::2/64"]);
    assert_eq!(addresses[1], ["10.0.7.20/24", "fd00:77::3/64"]);

    for name in ["web", "db"] {
        node.client().endpoint_remove("app", name).await?;
    }
    assert_eq!(sorted(&pools.state()?["pools"]), sorted(&own));
    node.client().network_remove("app").await?;
    assert_eq!(pools.state()?["pools"], json!({}));
    cluster.end().await
}

/// Allocated pools do not overlap the routes of any host, unless the user requested the pool.
#[tokio::test]
#[ignore = "needs root, ip and python3"]
async fn pool_that_overlaps_a_route_is_used_only_on_request() -> anyhow::Result<()> {
    let (python, underlay) = (python()?, Underlay::create(2)?);
    for (at, routed) in ["10.0.0.0/24", "10.0.1.0/24"].into_iter().enumerate() {
        underlay
            .host(at)
            .ip(&["route", "add", routed, "dev", "u0"])?;
    }
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let node = &cluster[0];
    let pools = Plugin::start(&python, node, "pools", &[]).await?;

    let create = ["network", "create", "app", "--ipam-driver", "pools"];
    // The routes of the other node arrive after a short time; until then its range may be selected.
    until(
        "the pool does not overlap the routes of either node",
        async || {
            node.run(&create).await?.done()?;
            let taken = prefix(node, "app").await?;
            if taken != "10.0.2.0/24" {
                ensure!(
                    taken == "10.0.1.0/24",
                    "the pool {taken} overlaps a route of its own host"
                );
                node.client().network_remove("app").await?;
                return Ok(Observation::NotYet(taken));
            }
            Ok(Observation::Satisfied(()))
        },
    )
    .await?;
    let named = [
        "network",
        "create",
        "named",
        "--ipam-driver",
        "pools",
        "--subnet",
        "10.0.1.0/24",
    ];
    node.run(&named).await?.done()?;

    assert_eq!(prefix(node, "named").await?, "10.0.1.0/24");
    let reserved = pools.state()?["pools"].clone();
    let reserved: Vec<&String> = reserved.as_object().context("pools")?.keys().collect();
    assert_eq!(
        reserved,
        ["10.0.1.0/24", "10.0.2.0/24"],
        "the rejected pools are released"
    );

    // New routes of the other node are considered too.
    let other = cluster.underlay()?.host(1);
    other.ip(&["route", "add", "10.0.3.0/24", "dev", "u0"])?;
    let create = ["network", "create", "later", "--ipam-driver", "pools"];
    until("the pool does not overlap the new route", async || {
        node.run(&create).await?.done()?;
        let taken = prefix(node, "later").await?;
        if taken != "10.0.4.0/24" {
            ensure!(taken == "10.0.3.0/24", "unexpected pool {taken}");
            node.client().network_remove("later").await?;
            return Ok(Observation::NotYet(taken));
        }
        Ok(Observation::Satisfied(()))
    })
    .await?;
    // Weft's own allocator considers them too.
    node.run(&["network", "create", "plain"]).await?.done()?;
    assert_eq!(prefix(node, "plain").await?, "10.0.5.0/24");
    cluster.end().await
}

/// An address requested from the plugin is released after a crash of the daemon at any point: before the request, with or
/// without the stored response, and during the removal of the endpoint.
#[tokio::test]
#[expect(
    clippy::print_stderr,
    reason = "the counts show that the daemon really crashed"
)]
#[ignore = "needs python3"]
async fn address_requested_before_a_crash_is_released() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let pools = Plugin::start(&python, &cluster[0], "pools", &["by-mac".into()]).await?;
    let create = ["network", "create", "app", "--ipam-driver", "pools"];
    cluster[0].run(&create).await?.done()?;
    let (make, remove) = (["create", "app", "web"], ["rm", "app", "web"]);
    let (mut points, mut unused) = (0, 0);
    for (step, writes) in [(make, 3), (remove, 3)] {
        for write in 1..=writes {
            for side in ["before", "after"] {
                if step == remove && used(&cluster[0]).await?.is_empty() {
                    let ran = cluster[0].run(&["endpoint", "create", "app", "web"]);
                    ran.await?.done()?;
                } else if step == make && !used(&cluster[0]).await?.is_empty() {
                    cluster[0].client().endpoint_remove("app", "web").await?;
                }
                die_at(&mut cluster, &step, (side, write)).await?;
                let left = reserved(&pools)?;
                cluster[0].start()?;
                // After the setup the daemon has released the remaining addresses, so the next crash counts only its own
                // writes.
                until_set_up(&mut cluster).await?;

                let has = used(&cluster[0]).await?;
                pools
                    .until("the plugin has only used addresses", |_| {
                        reserved(&pools).is_ok_and(|reserved| reserved == has)
                    })
                    .await?;
                points += 1;
                unused += usize::from(left != has);
            }
        }
    }
    eprintln!("{points} fault points passed: after {unused} the addresses of the plugin differed");
    // They differ from the plugin's response until the endpoint is stored, and from its removal until the release of the
    // address.
    assert_eq!((points, unused), (12, 4));
    cluster.end().await
}

/// A plugin that cannot report an already allocated address keeps it. The daemon logs this.
#[tokio::test]
#[ignore = "needs python3"]
async fn unrecoverable_plugin_address_is_logged() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let pools = Plugin::start(&python, &cluster[0], "pools", &["keeps".into()]).await?;
    let create = ["network", "create", "app", "--ipam-driver", "pools"];
    cluster[0].run(&create).await?.done()?;

    // Between the response of the plugin and its storage.
    die_at(&mut cluster, &["create", "app", "web"], ("before", 2)).await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;

    let expected = "may have reserved an unused address";
    until("the log reports the address", async || {
        let logged = cluster[0].logged();
        Ok(Observation::when(logged.contains(expected), || logged))
    })
    .await?;
    // No second address is allocated.
    pools
        .until("exactly one address is allocated", |_| {
            reserved(&pools).is_ok_and(|reserved| reserved.len() == 1)
        })
        .await?;
    cluster.end().await
}

/// Address requests of a Docker engine are forwarded to the IPAM plugin of the network, and so are releases.
#[tokio::test]
#[ignore = "needs python3"]
async fn docker_engine_gets_addresses_from_the_networks_ipam_plugin() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let pools = Plugin::start(&python, &cluster[0], "pools", &["keeps".into()]).await?;
    let create = ["network", "create", "app", "--ipam-driver", "pools"];
    cluster[0].run(&create).await?.done()?;
    cluster[0].stop().await?;
    let (unix_server, engine) = (cluster.place().join("door"), cluster.place().join("none"));
    let mut up = cluster[0].up();
    up.env("WEFT_DOCKER", "on")
        .env("WEFT_DOCKER_PLUGIN", &unix_server)
        .env("WEFT_DOCKER_ENGINE", &engine);
    cluster[0].start_as(up)?;
    cluster[0].until_ready().await?;
    let engine = Client::new(PluginAddress::Unix(unix_server), DEADLINE);
    let options = json!({"Options": {"weft.network": "app"}});
    let pool: Value = engine.call("IpamDriver.RequestPool", &options).await?;
    let (request, release) = ("IpamDriver.RequestAddress", "IpamDriver.ReleaseAddress");

    let mut asked = json!({"PoolID": pool["PoolID"], "Options": {}});
    let given: Value = engine.call(request, &asked).await?;
    let given = given["Address"].as_str().context("no address")?;
    let bare = given.split('/').next().unwrap_or_default().to_owned();
    assert_eq!(reserved(&pools)?, BTreeSet::from([bare.clone()]));
    asked["Address"] = Value::String(bare);
    let _: Value = engine.call(release, &asked).await?;

    assert_eq!(reserved(&pools)?, BTreeSet::new());
    cluster.end().await
}

/// Makes the node crash before or after a write during the creation or removal of an endpoint.
async fn die_at(
    cluster: &mut Cluster,
    step: &[&str],
    (side, write): (&str, u32),
) -> anyhow::Result<()> {
    cluster[0].stop().await?;
    let mut up = cluster[0].up();
    up.env("WEFT_ABORT_AT", format!("{side}:{write}"));
    cluster[0].start_as(up)?;
    until_set_up(cluster).await?;

    let ran = cluster[0].run(&[&["endpoint"], step].concat()).await?;

    ensure!(
        ran.code != Some(0),
        "{step:?} succeeded despite the crash at {side}:{write}"
    );
    let died = cluster[0].until_ended().await?;
    ensure!(!died.success(), "{step:?} {side}:{write}: {died}");
    Ok(())
}

async fn until_set_up(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster[0].until_ready().await?;
    cluster
        .until_on(&[0], "the network is set up", async |node| {
            let setup = node.client().network("app").await?.setup;
            Ok(Observation::when(setup == Setup::Ready, || {
                format!("{setup:?}")
            }))
        })
        .await
}

/// Returns the allocated addresses of the plugin, without the gateway's.
fn reserved(pools: &Plugin) -> anyhow::Result<BTreeSet<String>> {
    let state = pools.state()?;
    let pools = state["pools"].as_object().context("no pools")?;
    let all = pools.values().filter_map(Value::as_array).flatten();
    let all = all.filter_map(Value::as_str).map(str::to_owned);
    Ok(all.filter(|address| !address.ends_with(".0.1")).collect())
}

/// Returns the addresses of the endpoints.
async fn used(node: &Node) -> anyhow::Result<BTreeSet<String>> {
    let endpoints = node.client().endpoints(Some("app")).await?.into_iter();
    let addresses = endpoints.filter_map(|endpoint| endpoint.address);
    Ok(addresses
        .map(|address| address.0.addr().to_string())
        .collect())
}

async fn prefix(node: &Node, network: &str) -> anyhow::Result<String> {
    let network = node.client().network(network).await?.network;
    Ok(network.subnets[0].prefix.to_string())
}

/// Returns the allocated pools with their sorted addresses.
fn sorted(pools: &Value) -> Vec<(String, Vec<String>)> {
    let pools = pools.as_object().into_iter().flatten();
    let in_order = pools.map(|(pool, addresses)| {
        let addresses = addresses.as_array().into_iter().flatten();
        let mut addresses: Vec<String> = addresses.map(Value::to_string).collect();
        addresses.sort_unstable();
        (pool.clone(), addresses)
    });
    in_order.collect()
}
