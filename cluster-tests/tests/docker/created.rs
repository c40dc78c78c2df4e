//! Networks that Docker and Compose create: the same command or file on every host.

use anyhow::{bail, ensure};
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{WEFT, run_in, step, until_driver};

const CREATE: &str = "network create --driver weft --ipam-driver weft";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn networks_of_docker_and_compose_are_shared() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;

    step(same_compose_file_works_on_each_host(&engines)).await?;
    step(name_is_given_once(&engines)).await?;
    step(wrong_command_fails_with_the_remedy(&engines.hosts()[0])).await?;
    step(concurrent_creations_agree(&engines)).await?;
    step(other_settings_are_not_ignored(&mut engines)).await?;
    step(prune_removes_only_unused_networks(&engines)).await?;
    step(creation_without_a_leader_fails(&mut engines)).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn before_release_ten_hosts_create_one_network() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 10).await?;
    engines.start_weft().await?;

    concurrent_creations_agree(&engines).await?;
    engines.end()
}

async fn same_compose_file_works_on_each_host(engines: &Engines) -> anyhow::Result<()> {
    let [one, two] = engines.hosts() else {
        bail!("expected two hosts")
    };
    let file = format!(
        "version: '2.4'
services:
  web:
    image: {IMAGE}
    command: httpd -f -h /www
    stop_signal: KILL
    networks: {{default: , back: {{ipv4_address: 10.9.0.77}}}}
  client:
    image: {IMAGE}
    command: sleep 600
    stop_signal: KILL
    networks: [back]
networks:
  default: {{driver: weft, ipam: {{driver: weft}}, driver_opts: {{mtu: '1400'}}, labels: {{owner: shop}}}}
  back:
    driver: weft
    internal: true
    enable_ipv6: true
    ipam:
      driver: weft
      config:
        - {{subnet: 10.9.0.0/24, gateway: 10.9.0.254, ip_range: 10.9.0.128/25, aux_addresses: {{router: 10.9.0.128}}}}
        - {{subnet: 'fd00:9::/64'}}
"
    );
    one.compose("shop", &file, "up --detach web").await?;
    for network in ["shop_default", "shop_back"] {
        until_driver(two, network, "weft").await?;
    }
    let id = "network inspect --format {{.Id}} shop_default shop_back";
    let copies = docker(two, id).await?;

    two.compose("shop", &file, "up --detach client").await?;

    ensure!(docker(two, id).await? == copies, "Compose replaced a copy");
    let script = "wget -q -O - http://web/ && ping -c 1 10.9.0.77 && ip -o address && ip route";
    let seen = two
        .docker(&["exec", "shop_client_1", "sh", "-c", script])
        .await?;
    let seen = seen.done()?;
    for part in ["hello from web", "inet 10.9.0.1", "inet6 fd00:9:"] {
        ensure!(seen.contains(part), "no {part} in {seen}");
    }
    ensure!(!seen.contains("default via"), "{seen}");
    let link = run_in(two, "shop_default", "ip -o link").await?;
    ensure!(link.contains("mtu 1400"), "{link}");

    // The host that has created the networks gets them again, with their subnets.
    one.compose("shop", &file, "down").await?;
    one.compose("shop", &file, "up --detach web").await?;
    docker(two, "exec shop_client_1 wget -q -O - http://web/").await?;

    // Newer versions of Compose replace a network after a change of its definition.
    let changed = file.replace("owner: shop", "owner: sales");
    one.compose("shop", &changed, "up --detach web").await?;
    docker(two, "exec shop_client_1 wget -q -O - http://web/").await?;
    Ok(())
}

async fn name_is_given_once(engines: &Engines) -> anyhow::Result<()> {
    let [one, two] = engines.hosts() else {
        bail!("expected two hosts")
    };
    docker(
        one,
        &format!("{CREATE} --ipam-opt weft.network=app --opt mtu=1380 --ipv6 app"),
    )
    .await?;
    until_driver(two, "app", "weft").await?;
    docker(two, &format!("{CREATE} --ipam-opt weft.network=app second")).await?;
    one.weft(&["network", "create", "quiet", "--internal"])
        .await?
        .done()?;
    until_driver(two, "quiet", "weft").await?;

    for (host, network) in [(one, "app"), (two, "second")] {
        let seen = run_in(host, network, "ip -o link; ip -o address").await?;
        ensure!(seen.contains("mtu 1380"), "{seen}");
        ensure!(host.name() != "h1" || seen.contains("inet6 fd"), "{seen}");
    }
    let routes = run_in(two, "quiet", "ip route").await?;
    ensure!(!routes.contains("default"), "{routes}");
    let changed = one
        .weft(&[
            "network",
            "update",
            "quiet",
            "--remove-option",
            "weft.internal",
        ])
        .await?;
    ensure!(changed.stderr.contains("cannot change"), "{changed:?}");
    Ok(())
}

async fn wrong_command_fails_with_the_remedy(host: &EngineHost) -> anyhow::Result<()> {
    let complete = format!(
        "`docker {CREATE} NAME`, or in a Compose file `networks: {{default: {{driver: weft, ipam: {{driver: weft}}}}}}`"
    );
    fails(host, "network create --driver weft wrong", &complete).await?;
    for (options, reason) in [
        ("--opt encryption=true", "did you mean encrypted?"),
        ("--opt mtu=7", "expected an MTU"),
        ("--subnet 10.9.0.0/24", "of network shop_back"),
        ("--opt weft.network=app", "add --ipam-opt weft.network=app"),
        (
            "--ipam-opt weft.network=app --opt mtu=1300",
            "does not have the option mtu=1300",
        ),
        ("--ipam-opt weft.network=quiet", "it is internal"),
    ] {
        fails(host, &format!("{CREATE} {options} wrong"), reason).await?;
    }
    Ok(())
}

/// All hosts create one name at once, then each host creates another one.
async fn concurrent_creations_agree(engines: &Engines) -> anyhow::Result<()> {
    let hosts = engines.hosts();
    let create = |name: fn(&EngineHost) -> String| {
        let mut requests = JoinSet::new();
        for host in hosts {
            let request = json!({"Name": name(host), "CheckDuplicate": true, "Driver": "weft", "IPAM": {"Driver": "weft"}});
            let engine = host.engine_api();
            requests.spawn(async move { engine.post::<Value>("/networks/create", &request).await });
        }
        requests.join_all()
    };

    for created in create(|_| "same".to_owned()).await {
        // The copy may have been faster.
        if let Err(error) = created {
            ensure!(error.to_string().contains("already exists"), "{error}");
        }
    }
    for created in create(|host| format!("of-{}", host.name())).await {
        created?;
    }

    for host in hosts {
        for name in ["same".to_owned(), format!("of-{}", host.name())] {
            until_subnet_is_the_clusters(host, &name).await?;
        }
    }
    Ok(())
}

async fn until_subnet_is_the_clusters(host: &EngineHost, name: &str) -> anyhow::Result<()> {
    let subnet = until(&format!("{} has {name}", host.name()), async || {
        let subnet = host.client().network(name).await?.network.subnets[0].prefix;
        let listed = docker(host, &format!("network inspect {name}")).await?;
        Ok(match listed.contains(&format!("\"{subnet}\"")) {
            true => Observation::Satisfied(subnet),
            false => Observation::NotYet(listed),
        })
    })
    .await?;
    let routes = run_in(host, name, "ip route").await?;
    ensure!(routes.contains(&subnet.to_string()), "{routes}");
    Ok(())
}

/// The engine creates a network while it lacks the copy of that name. The daemon restarts before the remedy.
async fn other_settings_are_not_ignored(engines: &mut Engines) -> anyhow::Result<()> {
    let one = &engines.hosts()[0];
    // A network without IPv4 gets no copy.
    one.weft(&["network", "create", "taken", "--subnet", "fd00:6::/64"])
        .await?
        .done()?;
    docker(one, &format!("{CREATE} --subnet 10.8.0.0/24 taken")).await?;
    let run = format!("run --rm --network taken {IMAGE} sleep 0");
    fails(one, &run, "weft network rm taken").await?;
    until("the status names the network", async || {
        let status = one.weft(&["status", "--check"]).await?;
        let is_named = status.code == Some(5) && status.stdout.contains("Docker network taken");
        Ok(Observation::when(is_named, || format!("{status:?}")))
    })
    .await?;

    let one = engines.host(0);
    one.kill_weft()?;
    one.start_weft(&[])?;
    one.until_up().await?;
    until("the network is removed", async || {
        one.client().network_remove("taken").await?;
        Ok(Observation::Satisfied(()))
    })
    .await?;

    until_subnet_is_the_clusters(&engines.hosts()[1], "taken").await?;
    docker(&engines.hosts()[0], &run).await.map(drop)
}

async fn prune_removes_only_unused_networks(engines: &Engines) -> anyhow::Result<()> {
    let two = &engines.hosts()[1];

    let shown = two.weft(&["network", "prune", "--dry-run"]).await?;
    let pruned = two.weft(&["network", "prune"]).await?;

    ensure!(
        shown.done()?.contains("network same would be removed"),
        "{shown:?}"
    );
    ensure!(
        pruned.done()?.contains("network same removed"),
        "{pruned:?}"
    );
    for host in engines.hosts() {
        until("only the networks with containers remain", async || {
            let names = docker(host, "network ls --filter driver=weft --format {{.Name}}").await?;
            Ok(Observation::when(
                names == "shop_back\nshop_default\n",
                || names,
            ))
        })
        .await?;
    }
    Ok(())
}

async fn creation_without_a_leader_fails(engines: &mut Engines) -> anyhow::Result<()> {
    engines.host(0).kill_weft()?;
    let two = &engines.hosts()[1];

    fails(two, &format!("{CREATE} alone"), "no leader").await?;

    two.weft(&["network", "prune"])
        .await?
        .refused(6, &["no leader"])?;

    // A copy needs no leader.
    docker(two, "network rm shop_default").await?;
    until_driver(two, "shop_default", "weft").await?;
    let one = engines.host(0);
    one.start_weft(&[])?;
    one.until_up().await
}

/// Runs a command without spaces in its arguments, and returns its output.
pub(super) async fn docker(host: &EngineHost, line: &str) -> anyhow::Result<String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    Ok(host.docker(&words).await?.done()?.to_owned())
}

async fn fails(host: &EngineHost, line: &str, reason: &str) -> anyhow::Result<()> {
    match docker(host, line).await {
        Ok(_) => bail!("docker {line} succeeded"),
        Err(error) if error.to_string().contains(reason) => Ok(()),
        Err(error) => Err(error.context(format!("expected: {reason}"))),
    }
}
