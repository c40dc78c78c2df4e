//! The network policy with the labels of real engines.

use anyhow::{bail, ensure};
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};

use super::{WEFT, instructions::until_status, step, until_driver};

/// The file is the same on all hosts.
const COMPOSE: &str = r#"
services:
  db:
    image: busybox
    command: [sh, -c, "httpd -p 81 -h /www; httpd -f -h /www"]
    labels: {weft.allow: "web:80"}
    stop_signal: KILL
  web: {image: busybox, command: [sleep, "900"], stop_signal: KILL}
  other: {image: busybox, command: [httpd, -f, -h, /www], stop_signal: KILL}
networks:
  default: {driver: weft, ipam: {driver: weft}, driver_opts: {weft.policy: enforce}}
"#;
const NETWORK: &str = "shop_default";
const PAGE: &str = "hello from web";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn labels_of_a_compose_file_protect_a_database() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;
    let [first, second] = engines.hosts() else {
        bail!("there must be two hosts")
    };
    for (host, services) in [(first, "db other"), (second, "web")] {
        host.docker(&["tag", IMAGE, "busybox"]).await?.done()?;
        host.compose("shop", COMPOSE, &format!("up --detach {services}"))
            .await?;
    }

    step(only_the_named_service_reaches_the_port(first, second)).await?;
    step(first_instruction_connects_if_it_may(first, second)).await?;
    step(service_keeps_its_permissions_without_its_alias(second)).await?;
    step(label_of_an_image_grants_no_permission(first, second)).await?;
    for host in engines.hosts() {
        host.compose("shop", COMPOSE, "rm --stop --force").await?;
    }
    engines.end()
}

/// A step of the test with Docker and Podman.
pub(super) async fn podman_labels_are_permissions(
    docker: &EngineHost,
    podman: &EngineHost,
) -> anyhow::Result<()> {
    let run = "podman network create --driver weft --opt weft.policy=enforce guarded
        podman import --quiet --change 'ENV PATH=/bin' --change 'LABEL weft.allow=any' ../image.tar generous
        podman run --detach --network guarded --name vault --label weft.allow=web:80 box httpd -f -h /www
        podman run --detach --network podman --network guarded --name gift --publish 8081:81 generous httpd -f -h /www";
    podman.podman(run, "").await?;
    until_driver(docker, "guarded", "weft").await?;

    for (alias, server, is_permitted) in [
        ("web", "vault", true),
        ("job", "vault", false),
        ("web", "gift", false),
    ] {
        let run = format!("run --rm --network guarded --network-alias {alias}");
        let request = format!("wget -qO- http://{server}./ 2>&1 || true");
        let of_podman = podman
            .podman(&format!("podman {run} box {request}"), "")
            .await?;
        let of_docker = shell(docker, &format!("docker {run} {IMAGE} {request}")).await?;
        for answer in [of_podman, of_docker] {
            ensure_answer(&answer, is_permitted)?;
        }
    }
    until_listed_as_published(docker, "guarded", "81/tcp").await?;
    let remove = "podman rm --force --time 0 vault gift";
    podman.podman(remove, "").await.map(drop)
}

pub(super) async fn until_listed_as_published(
    host: &EngineHost,
    network: &str,
    port: &str,
) -> anyhow::Result<()> {
    until("the policy lists the port", async || {
        let listed = host.weft(&["policy", "ls", network]).await?.stdout;
        let mut rows = listed.lines();
        let is_listed = rows.any(|row| row.contains(port) && row.contains("(published)"));
        Ok(Observation::when(is_listed, || listed.clone()))
    })
    .await
}

async fn only_the_named_service_reaches_the_port(
    first: &EngineHost,
    second: &EngineHost,
) -> anyhow::Result<()> {
    for (host, client, server, is_permitted) in [
        (second, "web", "db", true),
        (second, "web", "db:81", false),
        (second, "web", "other", false),
        (first, "other", "db", false),
    ] {
        let request =
            format!("docker exec shop_{client}_1 wget -qO- http://{server}/ 2>&1 || true");
        ensure_answer(&shell(host, &request).await?, is_permitted)?;
    }
    let denied = second.weft(&["policy", "denied"]).await?;
    let label = r#"weft.allow: "other:80, web:80, web:81""#;
    ensure!(denied.done()?.contains(label), "{denied:?}");
    first
        .weft(&["status", "--all", "--check"])
        .await?
        .done()
        .map(drop)
}

async fn first_instruction_connects_if_it_may(
    first: &EngineHost,
    second: &EngineHost,
) -> anyhow::Result<()> {
    let db = first
        .client()
        .endpoint(NETWORK, "shop_db_1")
        .await?
        .endpoint;
    let address = db.address.map(|prefix| prefix.0.addr().to_string());
    let request = format!("wget -qO- http://{}/", address.unwrap_or_default());
    for host in [first, second] {
        for (alias, is_permitted) in [("web", true), ("job", false)] {
            let run = format!(
                "docker run --rm --network {NETWORK} --network-alias {alias} {IMAGE} {request} 2>&1 || true"
            );
            ensure_answer(&shell(host, &run).await?, is_permitted)?;
        }
        // Such a container lacks the alias of its service.
        host.compose("shop", COMPOSE, &format!("run --rm -T web {request}"))
            .await?;
    }
    Ok(())
}

/// Compose connects containers in this way when it replaces a network.
async fn service_keeps_its_permissions_without_its_alias(host: &EngineHost) -> anyhow::Result<()> {
    let script = format!(
        "docker network disconnect {NETWORK} shop_web_1; docker network connect {NETWORK} shop_web_1
         docker exec shop_web_1 wget -qO- http://db/"
    );
    ensure_answer(&shell(host, &script).await?, true)
}

async fn label_of_an_image_grants_no_permission(
    first: &EngineHost,
    second: &EngineHost,
) -> anyhow::Result<()> {
    let run = format!(
        "docker commit --change 'LABEL weft.allow=any' $(docker create {IMAGE} sh) generous
         docker run --detach --network {NETWORK} --name gift generous httpd -f -h /www
         docker run --detach --network {NETWORK} --name typo --label 'weft.allow=web:80;job' {IMAGE} httpd -f -h /www"
    );

    shell(first, &run).await?;

    until_status(
        first,
        "weft.allow of container typo in network shop_default is invalid",
    )
    .await?;
    for server in ["gift", "typo"] {
        until(&format!("{server} refuses web"), async || {
            let request = format!("docker exec shop_web_1 wget -qO- http://{server}/ 2>&1 || true");
            let answer = shell(second, &request).await?;
            assert!(!answer.contains(PAGE));
            Ok(Observation::when(answer.contains("refused"), || answer))
        })
        .await?;
    }
    shell(first, "docker rm --force gift typo").await.map(drop)
}

fn ensure_answer(answer: &str, is_permitted: bool) -> anyhow::Result<()> {
    let expected = if is_permitted { PAGE } else { "refused" };
    ensure!(answer.contains(expected), "{answer:?} lacks {expected:?}");
    Ok(())
}

async fn shell(host: &EngineHost, script: &str) -> anyhow::Result<String> {
    host.shell(script, &[("DOCKER_HOST", &host.engine_socket())])
        .await
}
