//! Compose projects with several networks, or on several hosts.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use weft::core::policy::NetworkPolicy;

use super::{
    WEFT,
    created::docker,
    drop_in::{address, start},
    instructions::until_status,
    run_in, step, until_driver,
};

const NETWORKS: [&str; 4] = ["a", "b", "c", "d"];
const CREATE_AS_COMPOSE: &str =
    "network create --driver weft --ipam-driver weft --label com.docker.compose.project=mixed";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn no_race_decides_about_a_network() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;

    step(automatic_subnet_yields_to_a_fixed_one(&engines.hosts()[0])).await?;
    step(parallel_requests_of_all_engines_are_usable_at_once(
        &engines,
    ))
    .await?;
    step(file_with_four_networks_starts_at_once(
        &engines.hosts()[0],
        3,
    ))
    .await?;
    step(changed_file_reaches_weft_after_down(&mut engines)).await?;
    step(stopped_container_keeps_its_settings_after_prune(
        &engines.hosts()[0],
    ))
    .await?;
    step(host_that_has_joined_the_networks_starts_them_again(
        &engines.hosts()[0],
    ))
    .await?;
    step(down_and_up_need_no_leader(&mut engines)).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose 5"]
async fn project_starts_on_two_hosts_at_once_with_compose_5() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;
    let hosts = engines.hosts();

    for round in 0..3 {
        let name = format!("both{round}");
        let mut file = project(&NETWORKS);
        file["networks"]["d"]["ipam"]["config"] = json!([{"subnet": format!("10.9.{round}.0/24")}]);
        let file = file.to_string();

        try_join_all(
            hosts
                .iter()
                .map(|host| host.compose(&name, &file, "up --detach")),
        )
        .await?;

        let container = format!("{name}_app_1");
        for key in NETWORKS {
            let other = address(&hosts[1], &container, &format!("{name}_{key}")).await?;
            docker(&hosts[0], &format!("exec {container} ping -c 1 {other}")).await?;
        }
    }
    engines.end()
}

/// The calls of the test stand for a network that the engine is still creating.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn correction_of_a_pool_waits_for_the_new_network_that_has_its_subnet() -> anyhow::Result<()>
{
    /// Time after which Weft has corrected the pool of an unused network.
    const CORRECTED_AFTER: Duration = Duration::from_secs(9);
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    let plugin = host.plugin();
    let offer: Value = plugin.call("IpamDriver.RequestPool", &json!({})).await?;
    let purpose = json!({"RequestAddressType": "com.docker.network.gateway"});
    let request = json!({"PoolID": offer["PoolID"], "Options": purpose});
    plugin
        .call::<Value>("IpamDriver.RequestAddress", &request)
        .await?;
    let subnet = offer["Pool"].as_str().context("no pool")?;

    let create = ["network", "create", "app", "--subnet", subnet];
    host.weft(&create).await?.done()?;
    docker(host, "network create --driver weft --ipam-driver weft app").await?;
    tokio::time::sleep(CORRECTED_AFTER).await;

    let listed = docker(host, "network inspect app").await?;
    ensure!(!listed.contains(subnet), "{listed}");
    plugin
        .call::<Value>("IpamDriver.ReleasePool", &request)
        .await?;
    until("the pool is corrected", async || {
        let checked = check_subnet(host, "app").await;
        Ok(Observation::when(checked.is_ok(), || {
            format!("{checked:?}")
        }))
    })
    .await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose 5"]
async fn removed_copy_can_be_replaced_with_compose_5() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    let mut file = project(&["default"]);
    for command in ["up --detach", "stop"] {
        host.compose("shop", &file.to_string(), command).await?;
    }

    docker(host, "network rm shop_default").await?;
    until("the container has lost the old id", async || {
        let id = docker(
            host,
            "inspect --format {{.NetworkSettings.Networks.shop_default.NetworkID}} shop_app_1",
        )
        .await?;
        Ok(Observation::when(id.trim().is_empty(), || id))
    })
    .await?;
    let logged = host.logged();
    let (before, _) = logged
        .split_once("stopped container connected")
        .unwrap_or((&logged, ""));
    ensure!(
        !before.contains("network created in the Docker engine"),
        "the copy has returned at once: {logged}"
    );
    host.compose("shop", &file.to_string(), "up --detach")
        .await?;
    file["networks"]["default"]["driver_opts"] = json!({"weft.policy": "enforce"});
    host.compose("shop", &file.to_string(), "up --detach --force-recreate")
        .await?;

    let network = host.client().network("shop_default").await?.network;
    ensure!(NetworkPolicy::of(&network).is_enforced(), "{network:?}");

    host.compose("shop", &file.to_string(), "down").await?;
    docker(host, "network prune --force").await?;

    check_stays_removed(host, "shop_default").await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn new_network_that_was_used_or_changed_keeps_its_subnet() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    let mut replaced = Vec::new();

    for (name, command) in [
        ("used", format!("docker create --network used {IMAGE} true")),
        (
            "changed",
            "network update changed -o weft.policy=enforce".to_owned(),
        ),
        ("written", "table put written notes key value".to_owned()),
    ] {
        docker(host, &format!("{CREATE_AS_COMPOSE} {name}")).await?;
        run_in(host, name, "true").await?;
        let output = match Vec::from_iter(command.split(' ')).as_slice() {
            ["docker", arguments @ ..] => host.docker(arguments).await?,
            arguments => host.weft(arguments).await?,
        };
        output.done()?;
        let before = host.client().network(name).await?.network;
        let subnet = before.subnets[0].prefix;

        let fixed = docker(
            host,
            &format!("{CREATE_AS_COMPOSE} --subnet {subnet} {name}2"),
        )
        .await;

        if fixed.is_ok() || host.client().network(name).await?.network != before {
            replaced.push(name);
        }
    }
    ensure!(replaced.is_empty(), "{replaced:?}");
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn before_release_four_networks_start_fifty_times() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;

    file_with_four_networks_starts_at_once(&engines.hosts()[0], 50).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn second_database_is_reported_unless_it_is_a_replica() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;
    let [one, two] = engines.hosts() else {
        bail!("expected two hosts")
    };
    let mut file = project(&["default"]);
    file["services"]["db"] = file["services"]["app"].clone();
    file["services"]["db"]["volumes"] = json!(["/data"]);
    file["services"]["app"]["depends_on"] = json!(["db"]);

    for host in [one, two] {
        host.compose("shop", &file.to_string(), "up --detach app")
            .await?;
        until_driver(two, "shop_default", "weft").await?;
    }

    for host in [one, two] {
        until_status(host, "the name db in network shop_default leads to").await?;
    }
    file["services"]["db"]["labels"] = json!({"weft.replicas": "true"});
    two.compose("shop", &file.to_string(), "up --detach")
        .await?;
    run_in(two, "shop_default", "nslookup -type=a db").await?;
    let status = two.weft(&["status"]).await?;
    ensure!(!status.done()?.contains("leads to"), "{status:?}");
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn backend_reaches_itself_by_the_name_of_its_service() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    docker(host, "network create --driver weft --ipam-driver weft app").await?;

    start(
        host,
        "studio-1",
        "--network app --network-alias studio --label weft.service=studio",
    )
    .await?;

    let service = until("the service exists", async || {
        Ok(Observation::Satisfied(
            host.client().service("app", "studio").await?.addresses[0].to_string(),
        ))
    })
    .await?;
    until("the long name has the service's address", async || {
        let found = docker(host, "exec studio-1 nslookup -type=a studio.app").await?;
        Ok(Observation::when(found.contains(&service), || found))
    })
    .await?;
    let own = address(host, "studio-1", "app").await?;
    docker(host, &format!("exec studio-1 httpd -p {own}:80 -h /www")).await?;
    host.weft(&["endpoint", "drain", "studio-1"])
        .await?
        .done()?;
    docker(host, "exec studio-1 wget -qO- http://studio/").await?;
    let of_client = run_in(host, "app", "nslookup -type=a studio").await?;
    ensure!(of_client.contains(&service), "{of_client}");
    engines.end()
}

/// The requests of one Compose file, in the order that takes the fixed subnet first.
async fn automatic_subnet_yields_to_a_fixed_one(host: &EngineHost) -> anyhow::Result<()> {
    docker(host, &format!("{CREATE_AS_COMPOSE} automatic")).await?;
    docker(
        host,
        &format!("{CREATE_AS_COMPOSE} --subnet 10.0.0.0/23 fixed"),
    )
    .await?;

    for name in ["automatic", "fixed"] {
        run_in(host, name, "true").await?;
        check_subnet(host, name).await?;
    }
    Ok(())
}

/// Both engines are offered the same subnets.
async fn parallel_requests_of_all_engines_are_usable_at_once(
    engines: &Engines,
) -> anyhow::Result<()> {
    let hosts = engines.hosts();
    let all = || {
        hosts
            .iter()
            .flat_map(|host| NETWORKS.map(|key| (host, format!("{}{key}", host.name()))))
    };

    try_join_all(all().map(async |(host, name)| {
        let request = json!({"Name": name, "Driver": "weft", "IPAM": {"Driver": "weft"}});
        host.engine_api()
            .post::<Value>("/networks/create", &request)
            .await?;
        start(host, &name, &format!("--network {name}")).await
    }))
    .await?;

    for (host, name) in all() {
        let other = hosts
            .iter()
            .find(|other| other.name() != host.name())
            .context("one host")?;
        until_driver(other, &name, "weft").await?;
        let address = address(host, &name, &name).await?;
        run_in(other, &name, &format!("ping -c 1 {address}")).await?;
        docker(host, &format!("rm --force {name}")).await?;
    }
    for (host, name) in all() {
        until("the engine shows the subnet", async || {
            check_subnet(host, &name).await.map(Observation::Satisfied)
        })
        .await?;
    }
    Ok(())
}

/// Each project starts twice: the cluster lacks its networks, and then has them.
async fn file_with_four_networks_starts_at_once(
    host: &EngineHost,
    rounds: usize,
) -> anyhow::Result<()> {
    let file = project(&NETWORKS).to_string();
    let has_name_locks = docker(host, "version --format {{.Server.Version}}")
        .await?
        .as_str()
        >= "25";
    for round in 0..rounds {
        let name = format!("four{}", round / 2);

        host.compose(&name, &file, "up --detach").await?;

        for key in NETWORKS.iter().filter(|_| has_name_locks || round < 2) {
            check_subnet(host, &format!("{name}_{key}")).await?;
        }
        host.compose(&name, &file, "down").await?;
    }
    Ok(())
}

async fn changed_file_reaches_weft_after_down(engines: &mut Engines) -> anyhow::Result<()> {
    let mut file = project(&["default"]);
    let host = engines.host(0);
    host.compose("shop", &file.to_string(), "up --detach")
        .await?;

    host.compose("shop", &file.to_string(), "down").await?;
    host.kill_weft()?;
    host.start_weft(&[])?;
    host.until_up().await?;

    check_stays_removed(host, "shop_default").await?;
    file["networks"]["default"]["driver_opts"] = json!({"weft.policy": "enforce"});
    host.compose("shop", &file.to_string(), "up --detach")
        .await?;
    let network = host.client().network("shop_default").await?.network;
    ensure!(NetworkPolicy::of(&network).is_enforced(), "{network:?}");
    let other = &engines.hosts()[1];
    docker(other, "network rm shop_default").await?;
    until_driver(other, "shop_default", "weft").await
}

async fn stopped_container_keeps_its_settings_after_prune(host: &EngineHost) -> anyhow::Result<()> {
    let mac = "02:11:22:33:44:66";
    let mut file = project(&["default"]);
    file["services"]["app"]["mac_address"] = json!(mac);
    host.compose("kept", &file.to_string(), "up --detach")
        .await?;

    for _ in 0..2 {
        docker(host, "stop kept_app_1").await?;
        docker(host, "network prune --force").await?;
        until("the container starts", async || {
            docker(host, "start kept_app_1")
                .await
                .map(Observation::Satisfied)
        })
        .await?;

        let links = docker(host, "exec kept_app_1 ip link").await?;
        ensure!(links.contains(mac), "{links}");
    }
    Ok(())
}

/// The engine passes over each offered subnet to which its host has a route.
async fn host_that_has_joined_the_networks_starts_them_again(
    host: &EngineHost,
) -> anyhow::Result<()> {
    let mut file = project(&["a", "b"]);
    file["networks"]["b"]["ipam"]["config"] = json!([{"subnet": "10.9.0.0/24"}]);
    let file = file.to_string();
    host.compose("joined", &file, "up --detach").await?;
    for network in ["joined_a", "joined_b"] {
        host.weft(&["host", "join", network]).await?.done()?;
    }

    host.compose("joined", &file, "down").await?;
    host.compose("joined", &file, "up --detach").await?;

    let address = address(host, "joined_app_1", "joined_a").await?.to_string();
    host.command(&["busybox", "ping", "-c", "1", &address])
        .await?
        .done()
        .map(drop)
}

async fn down_and_up_need_no_leader(engines: &mut Engines) -> anyhow::Result<()> {
    let file = project(&["default"]).to_string();
    engines.hosts()[1]
        .compose("alone", &file, "up --detach")
        .await?;

    engines.host(0).kill_weft()?;

    for command in ["down", "up --detach"] {
        engines.hosts()[1].compose("alone", &file, command).await?;
    }
    engines.host(0).start_weft(&[])?;
    engines.host(0).until_up().await
}

pub(super) async fn check_stays_removed(host: &EngineHost, name: &str) -> anyhow::Result<()> {
    // Its copy proves that the daemon has compared the networks.
    let witness = format!("witness{}", host.client().networks().await?.len());
    until("a network is created", async || {
        host.weft(&["network", "create", &witness]).await?.done()?;
        Ok(Observation::Satisfied(()))
    })
    .await?;
    until_driver(host, &witness, "weft").await?;

    ensure!(
        docker(host, &format!("network inspect {name}"))
            .await
            .is_err(),
        "the copy has returned"
    );
    Ok(())
}

async fn check_subnet(host: &EngineHost, name: &str) -> anyhow::Result<()> {
    let subnet = host.client().network(name).await?.network.subnets[0].prefix;
    let listed = docker(host, &format!("network inspect {name}")).await?;
    ensure!(
        listed.contains(&format!("\"{subnet}\"")),
        "{name} has {subnet}: {listed}"
    );
    Ok(())
}

/// Returns a Compose file with the service `app` in these networks.
pub(super) fn project(networks: &[&str]) -> Value {
    let app = json!({"image": IMAGE, "command": "sleep 600", "stop_signal": "KILL", "networks": networks});
    let mut file = json!({"version": "2.4", "services": {"app": app}});
    for key in networks {
        file["networks"][key] = json!({"driver": "weft", "ipam": {"driver": "weft"}});
    }
    file
}
