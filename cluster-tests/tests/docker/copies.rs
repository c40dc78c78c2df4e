//! A container gets the network that its file asks for, or the status says why not.
//!
//! The gate runs these tests with Compose 2.26, which uses an existing network as it is.

use anyhow::{Context, bail, ensure};
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use serde_json::{Value, json};
use weft::core::policy::NetworkPolicy;

use super::{
    WEFT,
    boot::{start_hosts, until_running},
    created::docker,
    drop_in::start,
    instructions::until_status,
    policy::until_listed_as_published,
    projects::{check_stays_removed, project},
    run_in, step, until_driver, until_joined,
};

const OWN_GATEWAY: &str = "network create --subnet 172.29.8.0/24 --ipv6 --subnet 2001:db8:8::/64
    -o com.docker.network.bridge.name=docker_gwbridge
    -o com.docker.network.bridge.host_binding_ipv4=127.0.0.1 docker_gwbridge";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn name_of_a_bridge_stays_with_the_bridge() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;

    step(project_on_a_bridge_stays_there(&mut engines)).await?;
    step(network_that_no_container_needs_is_not_missed(&engines)).await?;
    step(container_of_a_pruned_bridge_is_not_connected(
        &engines.hosts()[0],
    ))
    .await?;
    step(only_a_command_frees_the_name_of_an_unused_bridge(
        &engines.hosts()[0],
    ))
    .await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn definition_is_in_effect_or_reported() -> anyhow::Result<()> {
    let engines = start_hosts(1, "").await?;
    let host = &engines.hosts()[0];

    step(leftover_container_does_not_keep_a_network_open(host)).await?;
    step(network_that_other_projects_need_is_named(host)).await?;
    step(network_that_down_keeps_is_named(host)).await?;
    step(prune_after_the_removal_of_a_service_is_undone(host)).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn up_in_a_restored_copy_is_reported() -> anyhow::Result<()> {
    let engines = start_hosts(1, "").await?;
    let host = &engines.hosts()[0];
    let file = project(&["default"]).to_string();
    for command in ["up --detach", "stop"] {
        host.compose("shop", &file, command).await?;
    }
    docker(host, "network prune --force").await?;
    until_reconnected(host, "shop_app_1", "shop_default").await?;

    host.compose("shop", &file, "up --detach").await?;

    until_changes_are_ignored(host, "shop_default").await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn up_beside_a_running_profile_is_reported() -> anyhow::Result<()> {
    let engines = start_hosts(1, "").await?;
    let host = &engines.hosts()[0];
    let mut file = project(&["default"]);
    file["services"]["debug"] = file["services"]["app"].clone();
    file["services"]["debug"]["profiles"] = json!(["tools"]);
    let file = file.to_string();
    host.compose("shop", &file, "--profile tools up --detach")
        .await?;

    // Its exit code depends on the version.
    let _kept = host.compose("shop", &file, "down").await;
    let has_kept_profile = docker(host, "inspect shop_debug_1").await.is_ok();
    host.compose("shop", &file, "up --detach").await?;

    if has_kept_profile {
        until_changes_are_ignored(host, "shop_default").await?;
    }
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn project_stays_down_when_another_host_replaces_its_network() -> anyhow::Result<()> {
    let engines = start_hosts(2, "").await?;
    let [one, two] = engines.hosts() else {
        bail!("expected two hosts")
    };
    let mut file = project(&["default"]);
    for command in ["up --detach", "down"] {
        for host in [one, two] {
            host.compose("shop", &file.to_string(), command).await?;
        }
    }
    until("the network is removed", async || {
        one.weft(&["network", "rm", "shop_default"]).await?.done()?;
        Ok(Observation::Satisfied(()))
    })
    .await?;

    one.compose("shop", &file.to_string(), "up --detach")
        .await?;

    check_stays_removed(two, "shop_default").await?;
    file["networks"]["default"]["driver_opts"] = json!({"weft.policy": "enforce"});
    two.compose("shop", &file.to_string(), "up --detach")
        .await?;
    let network = two.client().network("shop_default").await?.network;
    ensure!(NetworkPolicy::of(&network).is_enforced(), "{network:?}");
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn gateway_bridge_on_an_existing_interface_returns() -> anyhow::Result<()> {
    let engines = start_hosts(1, "").await?;
    let host = &engines.hosts()[0];
    host.shell("ip link add docker_gwbridge type bridge", &[])
        .await?;
    docker(host, OWN_GATEWAY).await?;
    start(host, "db", "--network app --publish 5432:80").await?;

    stop_and_prune(host).await?;
    docker(host, "start db").await?;

    ensure_private(host).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn gateway_bridge_from_the_api_returns() -> anyhow::Result<()> {
    let engines = start_hosts(1, "").await?;
    let host = &engines.hosts()[0];
    // It differs from the engine's own only in its subnet.
    let request = json!({
        "Name": "docker_gwbridge",
        "IPAM": {"Driver": "default", "Config": [{"Subnet": "192.168.88.0/24"}]},
        "Options": {
            "com.docker.network.bridge.name": "docker_gwbridge",
            "com.docker.network.bridge.enable_icc": "false",
            "com.docker.network.bridge.enable_ip_masquerade": "true",
        },
    });
    let api = host.engine_api();
    api.post::<Value>("/networks/create", &request).await?;
    start(host, "db", "--network app").await?;

    stop_and_prune(host).await?;
    docker(host, "start db").await?;

    let addresses = docker(host, "exec db ip address").await?;
    ensure!(addresses.contains("192.168.88."), "{addresses}");
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn gateway_bridge_of_the_engine_is_reported_and_replaced() -> anyhow::Result<()> {
    let mut engines = start_hosts(1, "").await?;
    let host = engines.host(0);
    docker(host, OWN_GATEWAY).await?;
    docker(host, "network create own").await?;
    start(host, "db", "--network app --publish 5432:80").await?;
    until_joined(host, &["db"]).await?;
    host.stop_weft()?;
    docker(host, "network connect own db").await?;
    docker(host, "network rm docker_gwbridge").await?;

    // The engine creates its own, without a join that Weft could delay.
    docker(host, "network disconnect own db").await?;
    host.start_weft(&[])?;

    until_status(host, "Docker has replaced your docker_gwbridge").await?;
    docker(host, "stop db").await?;
    docker(host, "network rm docker_gwbridge").await?;
    docker(host, "start db").await?;
    ensure_private(host).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn moved_container_keeps_its_settings() -> anyhow::Result<()> {
    const SUBNETS: &str = "--subnet 10.88.0.0/24 --subnet fd00:88::/64";
    let engines = start_hosts(1, "").await?;
    let host = &engines.hosts()[0];
    start(host, "peer", "").await?;
    docker(host, &format!("network create --ipv6 {SUBNETS} mine")).await?;
    // A `docker` command that is newer than its engine rejects `--mac-address`.
    let container = json!({
        "Image": IMAGE,
        "Cmd": ["sleep", "600"],
        "StopSignal": "KILL",
        "MacAddress": "02:00:00:00:88:50",
        "HostConfig": {"NetworkMode": "mine"},
        "NetworkingConfig": {"EndpointsConfig": {"mine": {
            "IPAMConfig": {"IPv4Address": "10.88.0.50", "IPv6Address": "fd00:88::50"},
            "Links": ["peer:friend"],
        }}},
    });
    let api = host.engine_api();
    api.post::<Value>("/containers/create?name=own", &container)
        .await?;
    docker(host, "start own").await?;
    docker(host, "stop own").await?;
    docker(host, "network rm mine").await?;
    until("the subnets are free for Weft", async || {
        let create = format!("network create mine {SUBNETS}");
        host.weft(&Vec::from_iter(create.split(' ')))
            .await?
            .done()?;
        Ok(Observation::Satisfied(()))
    })
    .await?;

    run_remedy(host, "network mine is missing").await?;
    run_remedy(host, "the stopped container own").await?;
    docker(host, "start own").await?;

    let addresses = docker(host, "exec own ip address").await?;
    for kept in ["10.88.0.50/", "fd00:88::50/", "02:00:00:00:88:50"] {
        ensure!(addresses.contains(kept), "{kept}: {addresses}");
    }
    let format = "{{.NetworkSettings.Networks.mine.Links}}";
    let links = docker(host, &format!("inspect --format {format} own")).await?;
    ensure!(links.contains("peer:friend"), "{links}");
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_that_a_leave_has_disconnected_is_named() -> anyhow::Result<()> {
    let mut engines = start_hosts(2, "").await?;
    let host = engines.host(1);
    start(host, "web", "--network app --network-alias front").await?;
    host.weft(&["leave"]).await?.done()?;
    host.until_weft_ended().await?;
    let logged = host.logged();
    std::fs::remove_dir_all(host.directory().join("weft"))?;

    engines.enter(1).await?;

    let host = &engines.hosts()[1];
    run_remedy(host, "container web has no network").await?;
    until_warning_has_ended(host, "container web").await?;
    ensure!(logged.contains("connect --alias=front app web"), "{logged}");
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and nft"]
async fn private_port_stays_private_and_is_listed() -> anyhow::Result<()> {
    let mut engines = start_hosts(1, "--option weft.policy=enforce").await?;
    let host = engines.host(0);
    docker(host, OWN_GATEWAY).await?;
    start(
        host,
        "db",
        "--network app --publish 5432:80 --restart always",
    )
    .await?;

    stop_and_prune(host).await?;
    docker(host, "start db").await?;

    ensure_private(host).await?;
    until_listed_as_published(host, "app", "80/tcp").await?;

    // The engine starts the container before it opens its API.
    stop_and_prune(host).await?;
    host.stop_engine()?;
    host.start_engine()?;

    until_running(host, &["db"]).await?;
    ensure_private(host).await?;

    let subnet = async |host: &EngineHost| {
        let format = "{{range.IPAM.Config}}{{.Subnet}}{{end}}";
        docker(
            host,
            &format!("network inspect --format {format} docker_gwbridge"),
        )
        .await
    };
    let own = subnet(host).await?;
    stop_and_prune(host).await?;
    docker(host, "network create --subnet 172.29.8.0/24 other").await?;
    docker(host, "start db").await?;

    until_status(host, "restored without its subnet 172.29.8.0/24, which").await?;
    let other = subnet(host).await?;
    ensure!(other.contains("2001:db8:8::/64"), "{other}");
    ensure_private(host).await?;
    stop_and_prune(host).await?;
    start(host, "later", "--network app").await?;
    ensure!(subnet(host).await? == own);

    // A container with another bridge needs the gateway bridge only when it leaves that.
    docker(host, "rm --force later").await?;
    docker(host, "network create own").await?;
    docker(host, "network connect own db").await?;
    docker(host, "start db").await?;
    let pruned = docker(host, "network prune --force").await?;

    ensure!(pruned.contains("docker_gwbridge"), "{pruned}");
    until_driver(host, "docker_gwbridge", "bridge").await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn former_member_removes_its_networks_when_the_engine_starts() -> anyhow::Result<()> {
    let mut engines = start_hosts(3, "").await?;
    let until_withdrawn = async |host: &mut EngineHost| {
        host.start_engine()?;
        until("the engine has no network of Weft", async || {
            let left = docker(host, "network ls --quiet --filter driver=weft").await?;
            Ok(Observation::when(left.is_empty(), || left))
        })
        .await?;
        let log = std::fs::read_to_string(host.directory().join("engine.log"))?;
        ensure!(!log.contains("Unable to locate plugin"), "{log}");
        Ok(())
    };

    let host = engines.host(1);
    start(host, "stopped", "--network app").await?;
    host.stop_engine()?;
    let left = until("the host has left", async || {
        let docker = host.client().status().await?.docker;
        ensure!(docker.is_some_and(|docker| docker.version.is_none()));
        let left = host.weft(&["leave"]).await?;
        left.done()?;
        Ok(Observation::Satisfied(left))
    })
    .await?;
    host.until_weft_ended().await?;

    ensure!(left.stderr.contains("--docker-networks"), "{left:?}");
    let early = format!(
        r#"cat >weft.toml <<END
data-dir = "$PWD/weft"
docker-plugin = "$PWD/plugins/weft.sock"
docker-engine = "$PWD/run/docker.sock"
END
WEFT_CONFIG=weft.toml {WEFT} --socket weft.sock debug dataplane --clean --docker-networks 2>&1 || true"#
    );
    let early = host.shell(&early, &[]).await?;
    ensure!(early.contains("does not run"), "{early}");
    until_withdrawn(host).await?;
    // After a new join, the container starts in any network with that name.
    until("the container has lost the network's id", async || {
        let format = "{{.NetworkSettings.Networks.app.NetworkID}}";
        let id = docker(host, &format!("inspect --format {format} stopped")).await?;
        Ok(Observation::when(id.trim().is_empty(), || id))
    })
    .await?;

    engines.reboot(2).await?;
    let first = &engines.hosts()[0];
    let name = engines.hosts()[2].name();
    until("the host is removed", async || {
        let removed = first.client().member_remove(name, true).await?;
        Ok(Observation::Satisfied(removed))
    })
    .await?;
    let host = engines.host(2);
    // The second daemon takes the plugin socket from the process of the first.
    for _ in 0..2 {
        host.start_weft(&[])?;
        ensure!(!host.until_weft_ended().await?);
    }

    ensure!(
        !host.logged().contains("already serves"),
        "{}",
        host.logged()
    );
    until_withdrawn(host).await?;
    engines.end()
}

async fn project_on_a_bridge_stays_there(engines: &mut Engines) -> anyhow::Result<()> {
    let [one, two] = engines.hosts() else {
        bail!("expected two hosts")
    };
    let real = project(&["default"]);
    let mut test = real.clone();
    test["networks"] = json!({"default": {}});
    let test = test.to_string();
    two.compose("shop", &test, "up --detach").await?;
    one.compose("shop", &real.to_string(), "up --detach")
        .await?;
    until("the other node names the clash", async || {
        let all = one.weft(&["status", "--all"]).await?.stdout;
        let is_named = all.contains("network shop_default: the engine has another network");
        Ok(Observation::when(is_named, || all))
    })
    .await?;

    let two = engines.host(1);
    two.kill_weft()?;
    two.compose("shop", &test, "down").await?;
    two.start_weft(&[])?;
    two.until_up().await?;

    check_stays_removed(two, "shop_default").await?;
    until_status(two, "the Compose project shop had another network").await?;
    two.compose("shop", &test, "up --detach").await?;
    until_driver(two, "shop_default", "bridge").await?;

    two.compose("shop", &test, "down").await?;
    two.compose("shop", &real.to_string(), "up --detach")
        .await?;
    until_driver(two, "shop_default", "weft").await?;
    until_running(two, &["shop_app_1"]).await
}

async fn network_that_no_container_needs_is_not_missed(engines: &Engines) -> anyhow::Result<()> {
    let file = project(&["default"]).to_string();
    for host in engines.hosts() {
        host.compose("idle", &file, "up --detach").await?;
    }
    let host = &engines.hosts()[0];
    run_in(host, "idle_default", "sleep 1").await?;

    host.compose("idle", &file, "down").await?;
    until_status(host, "network idle_default is missing").await?;
    engines.hosts()[1].compose("idle", &file, "down").await?;

    check_stays_removed(host, "idle_default").await?;
    until_warning_has_ended(host, "idle").await
}

async fn container_of_a_pruned_bridge_is_not_connected(host: &EngineHost) -> anyhow::Result<()> {
    docker(host, "network create --subnet 10.88.0.0/24 mine").await?;
    let options = "--network mine --network-alias store --ip 10.88.0.50";
    start(host, "own", options).await?;
    host.weft(&["network", "create", "mine"]).await?.done()?;
    docker(host, "stop own").await?;

    docker(host, "network prune --force").await?;

    check_stays_removed(host, "mine").await?;
    run_remedy(host, "network mine is missing").await?;
    run_in(host, "mine", "true").await?;
    until_status(host, "the stopped container own cannot start").await?;
    until_status(host, "loses the address 10.88.0.50").await?;
    ensure!(docker(host, "start own").await.is_err());
    run_remedy(host, "the stopped container own").await?;
    docker(host, "start own").await?;
    let format = "{{.NetworkSettings.Networks.mine.Aliases}}";
    let aliases = docker(host, &format!("inspect --format {format} own")).await?;
    ensure!(aliases.contains("store"), "{aliases}");
    until_warning_has_ended(host, "the stopped container own").await
}

async fn only_a_command_frees_the_name_of_an_unused_bridge(
    host: &EngineHost,
) -> anyhow::Result<()> {
    for name in ["removed", "pruned", "local"] {
        docker(host, &format!("network create {name}")).await?;
        host.weft(&["network", "create", name]).await?.done()?;
        until_status(host, &format!("network {name}: the engine has another")).await?;
    }

    until_status(host, "`weft network rm local`").await?;
    host.weft(&["network", "rm", "local"]).await?.done()?;
    until("the clash has ended", async || {
        let status = host.weft(&["status"]).await?.stdout;
        Ok(Observation::when(!status.contains("network local"), || {
            status
        }))
    })
    .await?;
    docker(host, "network rm removed").await?;
    until_driver(host, "removed", "weft").await?;
    docker(host, "network prune --force").await?;

    until_status(host, "network pruned is missing").await?;
    check_stays_removed(host, "pruned").await
}

async fn leftover_container_does_not_keep_a_network_open(host: &EngineHost) -> anyhow::Result<()> {
    let mut file = project(&["default"]);
    file["services"]["migrate"] =
        json!({"image": IMAGE, "command": "sleep 0", "profiles": ["tools"]});
    host.compose("shop", &file.to_string(), "--profile tools up --detach")
        .await?;
    until_running(host, &["shop_app_1"]).await?;

    file["networks"]["default"]["driver_opts"] = json!({"weft.policy": "enforce"});
    host.compose("shop", &file.to_string(), "down").await?;

    check_stays_removed(host, "shop_default").await?;
    host.compose("shop", &file.to_string(), "up --detach")
        .await?;
    let network = host.client().network("shop_default").await?.network;
    ensure!(NetworkPolicy::of(&network).is_enforced(), "{network:?}");
    host.compose("shop", &file.to_string(), "down").await
}

async fn network_that_other_projects_need_is_named(host: &EngineHost) -> anyhow::Result<()> {
    let proxy = project(&["default"]).to_string();
    let mut blog = project(&["default"]);
    blog["networks"]["default"] = json!({"name": "proxy_default", "external": true});
    let blog = blog.to_string();
    host.compose("proxy", &proxy, "up --detach").await?;
    for command in ["up --detach", "stop"] {
        host.compose("blog", &blog, command).await?;
    }

    host.compose("proxy", &proxy, "down").await?;
    until_driver(host, "proxy_default", "weft").await?;
    host.compose("proxy", &proxy, "up --detach").await?;

    // Some versions of Compose create it with the id of the network.
    if host.compose("blog", &blog, "start").await.is_err() {
        until_status(host, "blog_app_1 cannot start").await?;
    }

    until_changes_are_ignored(host, "proxy_default").await?;

    host.compose("blog", &blog, "down").await?;
    host.compose("proxy", &proxy, "down").await?;

    run_remedy(host, "network proxy_default is missing").await?;
    host.compose("blog", &blog, "up --detach").await?;
    host.compose("proxy", &proxy, "up --detach").await?;
    let subnet = host
        .client()
        .network("proxy_default")
        .await?
        .network
        .subnets[0]
        .prefix;
    let fixed = subnet
        .0
        .hosts()
        .nth(200)
        .context("the subnet is too small")?;
    start(
        host,
        "fixed",
        &format!("--network proxy_default --ip {fixed}"),
    )
    .await
}

async fn network_that_down_keeps_is_named(host: &EngineHost) -> anyhow::Result<()> {
    let file = project(&["default"]).to_string();
    host.compose("wiki", &file, "up --detach").await?;
    start(host, "visitor", "--network wiki_default").await?;

    // Its exit code depends on the version.
    let _kept = host.compose("wiki", &file, "down").await;
    host.compose("wiki", &file, "up --detach").await?;

    until_changes_are_ignored(host, "wiki_default").await
}

async fn prune_after_the_removal_of_a_service_is_undone(host: &EngineHost) -> anyhow::Result<()> {
    let mut file = project(&["default"]);
    file["services"]["job"] = file["services"]["app"].clone();
    for command in ["up --detach", "stop", "rm --force job"] {
        host.compose("mail", &file.to_string(), command).await?;
    }

    docker(host, "network prune --force").await?;

    until_reconnected(host, "mail_app_1", "mail_default").await?;
    docker(host, "start mail_app_1").await.map(drop)
}

/// Stops the container `db`, and lets a prune remove its network `app` and the gateway bridge.
async fn stop_and_prune(host: &EngineHost) -> anyhow::Result<()> {
    docker(host, "stop db").await?;
    let pruned = docker(host, "network prune --force").await?;
    ensure!(pruned.contains("docker_gwbridge"), "{pruned}");
    until_reconnected(host, "db", "app").await
}

async fn ensure_private(host: &EngineHost) -> anyhow::Result<()> {
    let ports = docker(host, "port db 80").await?;
    ensure!(ports.trim() == "127.0.0.1:5432", "{ports}");
    Ok(())
}

/// Waits until a copy has returned, and a stopped container no longer has the id of the former one.
async fn until_reconnected(
    host: &EngineHost,
    container: &str,
    network: &str,
) -> anyhow::Result<()> {
    until_driver(host, network, "weft").await?;
    let copy = docker(
        host,
        &format!("network inspect --format {{{{.Id}}}} {network}"),
    )
    .await?;
    let format = format!("{{{{.NetworkSettings.Networks.{network}.NetworkID}}}}");
    until("the container is connected to the new copy", async || {
        let id = docker(host, &format!("inspect --format {format} {container}")).await?;
        let is_connected = ["", copy.trim()].contains(&id.trim());
        Ok(Observation::when(is_connected, || id))
    })
    .await
}

async fn until_changes_are_ignored(host: &EngineHost, network: &str) -> anyhow::Result<()> {
    let inspect = format!("network inspect --format {{{{.Labels}}}} {network}");
    // Newer versions of Compose replace a network that differs from their file.
    if docker(host, &inspect).await?.contains("config-hash") {
        return Ok(());
    }
    until_status(
        host,
        &format!("changes of network {network} in the Compose"),
    )
    .await
}

/// Runs the last command in the line of the status that has this text.
async fn run_remedy(host: &EngineHost, text: &str) -> anyhow::Result<()> {
    until_status(host, text).await?;
    let warnings = host.client().status().await?.warnings;
    let warning = warnings.iter().find(|warning| warning.contains(text));
    let command = warning.and_then(|warning| warning.rsplit('`').nth(1));
    let engine = host.engine_socket();
    host.shell(command.context("no remedy")?, &[("DOCKER_HOST", &engine)])
        .await
        .map(drop)
}

async fn until_warning_has_ended(host: &EngineHost, text: &str) -> anyhow::Result<()> {
    until(&format!("no warning has {text:?}"), async || {
        let warnings = host.client().status().await?.warnings.concat();
        Ok(Observation::when(!warnings.contains(text), || warnings))
    })
    .await
}
