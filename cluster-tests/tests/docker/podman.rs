//! A host with Podman and a host with Docker in one network. Needs the root file system of `.ci/engines`, which has both.

use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, PublicDns, until};

use super::{
    WEFT,
    generated::{self, RuntimeKind},
    instructions::{ICC, ensure_logged_once, until_services, until_status},
    policy::podman_labels_are_permissions,
    services::until_ready,
    until_driver,
    uplinks::bridges_of_podman_are_closed,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Podman"]
async fn docker_and_podman_containers_share_a_network() -> anyhow::Result<()> {
    let has_root = std::env::var_os("WEFT_ENGINE_ROOT").is_some();
    ensure!(
        has_root,
        "set WEFT_ENGINE_ROOT to the output of `.ci/engines trixie`"
    );
    let mut engines = Engines::start(WEFT, 2).await?;
    let _dns = PublicDns::start(&engines)?;
    engines.start_weft().await?;
    let [docker, podman] = engines.hosts() else {
        anyhow::bail!("there must be two hosts")
    };
    docker.weft(&["network", "create", "app"]).await?.done()?;
    until_driver(docker, "app", "weft").await?;
    let options = ["run", "--detach", "--network", "app", "--name", "web"];
    let command = [IMAGE, "httpd", "-f", "-h", "/www"];
    docker
        .docker(&[&options[..], &command].concat())
        .await?
        .done()?;
    podman.install_podman().await?;
    let script = "podman network create --driver weft app >/dev/null
        podman run --rm --network app box wget -q -O - http://web./";

    let page = podman.podman(script, "").await?;

    ensure!(page == "hello from web\n", "{page}");
    labels_and_health_define_a_service(&engines).await?;
    only_labels_of_the_user_count(podman).await?;
    option_that_restricts_is_refused(podman).await?;
    keys_without_an_effect_are_reported(podman).await?;
    internal_resolver_is_reported(podman).await?;
    podman_labels_are_permissions(docker, podman).await?;
    containers_start_after_a_power_failure_before_the_daemon(&mut engines).await?;
    endpoint_is_removed_after_a_missed_teardown(&mut engines).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker, Podman, nft and musl-gcc"]
async fn generated_projects_behave_as_with_bridges() -> anyhow::Result<()> {
    generated::compare(RuntimeKind::Podman).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker, Podman and nft"]
async fn policy_applies_at_every_address() -> anyhow::Result<()> {
    bridges_of_podman_are_closed().await
}

async fn labels_and_health_define_a_service(engines: &Engines) -> anyhow::Result<()> {
    let (other, host) = (&engines.hosts()[0], &engines.hosts()[1]);
    // Without systemd, Podman runs a check only on request.
    let run = "podman run --detach --network app --name api1 --label weft.service=api \\
        --label weft.sticky=true --label weft.ports=81:80 \\
        --health-cmd 'cat /ready' --health-retries 1 box sleep 900";

    host.podman(run, "").await?;

    until_ready(other, 0).await?;
    let spec = other.client().service("app", "api").await?.spec;
    ensure!(spec.sticky && spec.ports == ["81:80".parse()?].into());
    let traced = other
        .weft(&["trace", "api1", "web", "--port", "80"])
        .await?;
    ensure!(traced.done()?.contains("ok      probe"), "{traced:?}");
    let traced = other
        .weft(&["trace", "web", "api1", "--port", "80"])
        .await?;
    ensure!(traced.stdout.contains("no program in api1"), "{traced:?}");
    for (change, ready) in [("touch", 1), ("rm", 0)] {
        let check = format!(
            "podman exec api1 busybox {change} /ready; podman healthcheck run api1 || true"
        );
        host.podman(&check, "").await?;
        until_ready(other, ready).await?;
    }
    host.podman("podman rm --force --time 0 api1", "").await?;

    for setting in ["healthcheck_events = false", "events_logger = 'none'"] {
        let quiet = async |script: &str| {
            let script = format!(
                "printf \"[engine]\\n{setting}\\n\" >quiet.conf; export CONTAINERS_CONF_OVERRIDE=$PWD/quiet.conf\n{script}"
            );
            host.podman(&script, "").await
        };
        quiet(run).await?;
        until_ready(other, 0).await?;
        quiet("podman exec api1 busybox touch /ready; podman healthcheck run api1").await?;
        until_ready(other, 1).await.context(setting)?;
        quiet("podman pause api1").await?;
        until_ready(other, 0).await.context(setting)?;
        quiet("podman unpause api1; podman rm --force --time 0 api1").await?;
    }
    Ok(())
}

async fn keys_without_an_effect_are_reported(host: &EngineHost) -> anyhow::Result<()> {
    let run =
        "podman network create --driver weft --opt weft.network=app --opt weft.hosts=all second
        podman run --detach --network second --name keys --label weft.pending box sleep 900";

    host.podman(run, "").await?;

    until_status(
        host,
        "has the option weft.hosts=all, which Weft does not apply",
    )
    .await?;
    until_status(host, "weft.pending of container keys has no effect").await?;
    host.podman(
        "podman rm --force --time 0 keys; podman network rm second",
        "",
    )
    .await
    .map(drop)
}

async fn internal_resolver_is_reported(host: &EngineHost) -> anyhow::Result<()> {
    let run = "podman network create --internal closed; podman network create routed
        podman run --detach --network routed --network closed --network app --name advised box sleep 900
        podman run --detach --network podman --network closed --network app --name refused box sleep 900";

    host.podman(run, "").await?;

    until_status(host, "container refused resolves no public names").await?;
    let status = host.weft(&["status"]).await?.stdout;
    ensure!(!status.contains("container advised resolves"), "{status}");
    for (container, resolves) in [("advised", true), ("refused", false)] {
        let lookup =
            format!("podman exec {container} busybox nslookup -type=a example.com. || true");
        let printed = host.podman(&lookup, "").await?;
        let has_address = printed.contains(&PublicDns::ANSWER.to_string());
        ensure!(has_address == resolves, "{container}: {printed}");
    }
    let remove = "podman rm --force --time 0 advised refused; podman network rm closed routed";
    host.podman(remove, "").await.map(drop)
}

async fn only_labels_of_the_user_count(host: &EngineHost) -> anyhow::Result<()> {
    let run = "podman import --quiet --change 'ENV PATH=/bin' --change 'LABEL WEFT.Service=db' \\
            --change 'LABEL weft.publish=2222:80' ../image.tar foreign
        seq 40 | while read -r n; do printf 'large%s=%050000d\\n' $n 0; done >labels
        podman run --detach --network app --name tool foreign sleep 900
        podman run --detach --network app --name own --label weft.sticky=true --label-file labels foreign sleep 900";

    host.podman(run, "").await?;

    until_services(host, &["own"]).await?;
    ensure!(
        host.client()
            .service("app", "own")
            .await?
            .spec
            .publish
            .is_empty()
    );
    until_status(host, "labels of container own are too large").await?;
    ensure_logged_once(host)?;
    host.podman("podman rm --force --time 0 tool own", "")
        .await
        .map(drop)
}

async fn option_that_restricts_is_refused(host: &EngineHost) -> anyhow::Result<()> {
    for option in ["isolate=true", &format!("{ICC}=false")] {
        for existing in ["", "--opt weft.network=app"] {
            let create = format!(
                "! podman network create --driver weft {existing} --opt {option} quiet 2>&1"
            );
            let refused = host.podman(&create, "").await?;
            ensure!(refused.contains("Weft cannot apply it"), "{refused}");
        }
    }
    Ok(())
}

async fn containers_start_after_a_power_failure_before_the_daemon(
    engines: &mut Engines,
) -> anyhow::Result<()> {
    // As Quadlet starts a service: with a new id at each boot.
    let service =
        "podman run --detach --rm --replace --network app:ip=10.0.0.50 --name db box sleep 900";
    let others = "podman run --detach --restart always --network app --name kept box sleep 900
        podman run --detach --rm --network app --name job box sleep 900";
    engines.hosts()[1]
        .podman(&format!("{service}\n{others}"), "")
        .await?;

    engines.reboot(1).await?;
    let boot =
        format!("({service}; podman start --all --filter restart-policy=always) >boot.log 2>&1 &");
    engines.hosts()[1].podman(&boot, "").await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    engines.host(1).start_weft(&[])?;

    until_endpoints(engines, &["db joined", "kept joined", "web joined"]).await
}

async fn endpoint_is_removed_after_a_missed_teardown(engines: &mut Engines) -> anyhow::Result<()> {
    let without_daemon = "WEFT_SOCKET=/nowhere podman rm --force --time 0 db || true";

    engines.hosts()[1].podman(without_daemon, "").await?;

    until_endpoints(engines, &["kept joined", "web joined"]).await
}

async fn until_endpoints(engines: &Engines, expected: &[&str]) -> anyhow::Result<()> {
    until("the host with Podman has these endpoints", async || {
        let endpoints = engines.hosts()[1].client().endpoints(Some("app")).await?;
        let actual: Vec<String> = endpoints
            .iter()
            .map(|it| format!("{} {}", it.name, it.state.as_str()))
            .collect();
        Ok(Observation::when(actual == expected, || {
            format!("{actual:?}")
        }))
    })
    .await
}
