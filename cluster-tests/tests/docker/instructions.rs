//! Labels and options that must not take effect silently, or must not be dropped silently.

use anyhow::{Context, ensure};
use cluster_tests::cluster::{DEADLINE, EngineHost, Engines, IMAGE, Observation, Release, until};
use serde_json::{Value, json};
use weft::plugin::{self, PluginAddress};

use super::{WEFT, step, until_driver};

/// The labels of the image `foreign`.
const FOREIGN: &str = "LABEL WEFT.Service=db weft.publish=2222:80 prometheus.port=80 com.docker.compose.service=db oldName=/stolen";
const CREATE: &str = "network create --driver weft --ipam-driver weft";
pub(super) const ICC: &str = "com.docker.network.bridge.enable_icc";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn images_give_no_instructions_and_restrictions_are_not_dropped() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    let create = [
        "network",
        "create",
        "app",
        "--option",
        "weft.labels=prometheus.",
    ];
    host.weft(&create).await?.done()?;
    until_driver(host, "app", "weft").await?;

    step(only_labels_of_the_user_count(host)).await?;
    step(container_with_large_labels_keeps_its_alias(host)).await?;
    step(unreadable_container_is_reported(host)).await?;
    step(option_that_restricts_is_refused(host)).await?;
    step(labels_outlast_the_image_and_the_daemon(engines.host(0))).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and the program of release 0.3.0"]
async fn before_release_upgrade_withdraws_labels_of_images_and_names_ignored_options()
-> anyhow::Result<()> {
    let mut engines = Engines::start(&Release("0.3.0").program()?, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    let run = "--network app --stop-signal KILL";
    docker(
        host,
        &format!("{CREATE} --subnet 10.9.0.0/24 --opt {ICC}=false app"),
    )
    .await?;
    import(host, "foreign", FOREIGN).await?;
    import(host, "removed", "LABEL weft.service=orphan").await?;
    docker(host, &format!("run --detach {run} foreign sleep 900")).await?;
    docker(
        host,
        &format!("create {run} --name lost --network-alias found removed sleep 900"),
    )
    .await?;
    docker(host, "rmi --force removed").await?;
    docker(host, "start lost").await?;
    until_services(host, &["db", "orphan"]).await?;
    let named = "--subnet 10.9.0.0/24 --ipam-opt weft.network=app --opt weft.network=app";
    docker(
        host,
        &format!("{CREATE} {named} --opt com.docker.network.host_ipv4=192.0.2.1 second"),
    )
    .await?;

    let host = engines.host(0);
    host.stop_weft()?;
    host.set_program(WEFT.into());
    host.start_weft(&[])?;
    host.until_up().await?;

    let host = &engines.hosts()[0];
    until_status(host, "labels of container lost have no effect").await?;
    until_alias(host, "lost", "found").await?;
    until_services(host, &[]).await?;
    until_status(host, &format!("network app has the option {ICC}")).await?;
    docker(
        host,
        &format!("run --detach --network second --stop-signal KILL {IMAGE} sleep 900"),
    )
    .await?;
    until_status(host, "has the option com.docker.network.host_ipv4").await?;
    let update = ["network", "update", "app"];
    host.weft(&[&update[..], &["--option", "mtu=1400"]].concat())
        .await?
        .done()?;
    copy_returns(host).await?;
    host.weft(&[&update[..], &["--remove-option", ICC]].concat())
        .await?
        .done()?;
    copy_returns(host).await?;
    ensure!(!host.weft(&["status"]).await?.stdout.contains(ICC));
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn keys_that_reach_no_feature_are_reported() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    let run = async |host: &EngineHost, options: &str| {
        docker(
            host,
            &format!("run --detach --stop-signal KILL {options} {IMAGE} sleep 900"),
        )
        .await
    };
    run(&engines.hosts()[0], "--name early --label weft.service=web").await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];
    docker(host, &format!("{CREATE} app")).await?;
    docker(host, &format!("{CREATE} other")).await?;
    run(host, "--name inside --network name=app,driver-opt=weft.allow=web --label weft.pending --label weft.network=other").await?;
    docker(host, &format!("{CREATE} --ipam-opt weft.network=app --opt weft.network=app --opt weft.hosts=all second")).await?;
    run(host, "--name renamed --network second").await?;
    run(host, "--name node --label weft.compose-node").await?;
    run(
        host,
        "--name member --network app --label weft.compose-node",
    )
    .await?;
    run(host, "--name late --network none --label weft.sticky=true").await?;

    for part in [
        "weft.service of container early has no effect, because the container is in no network of Weft",
        "weft.sticky of container late has no effect",
        "weft.allow of container inside has no effect, because it is a driver option",
        "weft.pending of container inside has no effect, because only Weft sets it",
        "weft.network of container inside names a network that the container is not in",
        "has the option weft.hosts=all, which Weft does not apply",
    ] {
        until_status(host, part).await?;
    }

    for line in [
        "network connect app early",
        "stop late",
        "network connect other inside",
    ] {
        docker(host, line).await?;
    }
    host.weft(&["network", "update", "app", "-o", "weft.hosts=all"])
        .await?
        .done()?;
    until("the corrected keys have no warning", async || {
        let status = host.weft(&["status"]).await?.stdout;
        let parts = [
            "no network of Weft",
            "weft.network",
            "weft.hosts",
            "weft.compose-node",
        ];
        Ok(Observation::when(
            !parts.iter().any(|part| status.contains(part)),
            || status,
        ))
    })
    .await?;
    engines.end()
}

/// Removes the engine's copy of `app`, as a new host lacks it, and uses the new one.
async fn copy_returns(host: &EngineHost) -> anyhow::Result<()> {
    let listed = host.docker(&["ps", "--all", "--quiet"]).await?;
    for id in listed.done()?.lines() {
        docker(host, &format!("rm --force {id}")).await?;
    }
    docker(host, "network rm app").await?;
    until_driver(host, "app", "weft").await?;
    docker(host, &format!("run --rm --network app {IMAGE} sleep 0")).await
}

async fn only_labels_of_the_user_count(host: &EngineHost) -> anyhow::Result<()> {
    import(host, "foreign", FOREIGN).await?;
    let run = "--network app --stop-signal KILL";
    docker(
        host,
        &format!("create {run} --name tool --network-alias seen foreign sleep 900"),
    )
    .await?;
    docker(
        host,
        &format!("create {run} --name own --label weft.sticky=true foreign sleep 900"),
    )
    .await?;
    // The name now belongs to an image without labels.
    docker(host, "tag foreign former").await?;
    docker(host, &format!("tag {IMAGE} foreign")).await?;

    docker(host, "start tool own").await?;

    until_alias(host, "tool", "seen").await?;
    until_services(host, &["own"]).await?;
    ensure!(host.logged().matches("service of labels defined").count() <= 1);
    ensure!(
        host.client()
            .service("app", "own")
            .await?
            .spec
            .publish
            .is_empty()
    );
    let api = plugin::Client::new(PluginAddress::Unix(host.client().socket().into()), DEADLINE);
    let targets: Vec<Value> = api.get("/v1/discovery/prometheus").await?;
    ensure!(targets.is_empty(), "{targets:?}");
    ensure_logged_once(host)?;
    let warning = "labels of container tool are ignored, because its image foreign has them: weft.service, weft.publish, prometheus.*;";
    until_status(host, warning).await?;
    host.weft(&["status", "--check"]).await?.done()?;

    docker(host, "rename tool renamed").await?;

    let names = until_alias(host, "renamed", "seen").await?;
    ensure!(!names.contains("stolen"), "{names}");
    Ok(())
}

async fn labels_outlast_the_image_and_the_daemon(host: &mut EngineHost) -> anyhow::Result<()> {
    import(host, "gone", "LABEL weft.ports=80 weft.publish=2222:80").await?;
    let run = "run --detach --network app --stop-signal KILL --name orphan";
    let labels = "--label weft.service=stays --label weft.ports=81";
    docker(host, &format!("{run} {labels} gone sleep 900")).await?;
    until_services(host, &["stays"]).await?;
    docker(host, "stop orphan").await?;
    docker(host, "rmi --force gone").await?;
    until_services(host, &[]).await?;

    host.kill_weft()?;
    host.start_weft(&[])?;
    host.until_up().await?;
    docker(host, "start orphan").await?;

    until_services(host, &["stays"]).await?;
    let spec = host.client().service("app", "stays").await?.spec;
    ensure!(spec.ports.len() == 1 && spec.publish.is_empty(), "{spec:?}");
    until_status(host, "labels of container orphan are ignored").await
}

async fn container_with_large_labels_keeps_its_alias(host: &EngineHost) -> anyhow::Result<()> {
    start_with_label(host, "large", 6_000_000).await?;

    until_alias(host, "large", "kept").await?;
    until_services(host, &["heavy", "own"]).await?;
    until_status(host, "labels of container large are too large").await?;
    ensure!(!host.logged().contains("engine stopped"));
    Ok(())
}

async fn unreadable_container_is_reported(host: &EngineHost) -> anyhow::Result<()> {
    start_with_label(host, "huge", 35_000_000).await?;

    until_status(host, "container huge in network app are unknown").await?;
    ensure!(!host.logged().contains("engine stopped"));
    docker(host, "rm --force huge large renamed own").await?;
    until("the problem has ended", async || {
        let status = host.weft(&["status"]).await?.stdout;
        Ok(Observation::when(!status.contains("labels"), || status))
    })
    .await
}

/// Starts a container with the alias `kept`, the service `heavy`, and a label of this length.
async fn start_with_label(host: &EngineHost, name: &str, length: usize) -> anyhow::Result<()> {
    let request = json!({
        "Image": IMAGE, "Cmd": ["sleep", "900"], "StopSignal": "KILL",
        "Labels": {"large": "x".repeat(length), "weft.service": "heavy"},
        "HostConfig": {"NetworkMode": "app"},
        "NetworkingConfig": {"EndpointsConfig": {"app": {"Aliases": ["kept"]}}},
    });
    let api = host.engine_api().within(DEADLINE * 4);
    let path = format!("/containers/create?name={name}");
    api.post::<Value>(&path, &request).await?;
    Ok(api
        .post(&format!("/containers/{name}/start"), &json!({}))
        .await?)
}

async fn option_that_restricts_is_refused(host: &EngineHost) -> anyhow::Result<()> {
    let binding = "com.docker.network.bridge.host_binding_ipv4=127.0.0.1";
    let existing = "--ipam-opt weft.network=app --opt weft.network=app";

    for option in [binding, &format!("{ICC}=false")] {
        for more in ["", existing] {
            let refused = docker(host, &format!("{CREATE} {more} --opt {option} private")).await;
            let text = refused.err().map(|error| error.to_string());
            ensure!(
                text.as_ref()
                    .is_some_and(|text| text.contains("Weft cannot apply it")),
                "{text:?}"
            );
        }
        for [command, network] in [["create", "private"], ["update", "app"]] {
            let line = ["network", command, network, "--option", option];
            host.weft(&line).await?.refused(2, &[option])?;
        }
    }

    docker(host, &format!("{CREATE} --opt {ICC}=true open")).await?;
    docker(host, &format!("run --rm --network open {IMAGE} sleep 0")).await
}

/// Creates an image with the files of the usual one, and this instruction.
async fn import(host: &EngineHost, name: &str, instruction: &str) -> anyhow::Result<()> {
    let archive = host.directory().with_file_name("image.tar");
    let changes = [
        "import",
        "--change",
        "ENV PATH=/bin",
        "--change",
        instruction,
    ];
    host.docker(&[&changes[..], &[&archive.to_string_lossy(), name]].concat())
        .await?
        .done()?;
    Ok(())
}

async fn docker(host: &EngineHost, line: &str) -> anyhow::Result<()> {
    let words: Vec<&str> = line.split_whitespace().collect();
    host.docker(&words).await?.done().map(drop)
}

pub(super) fn ensure_logged_once(host: &EngineHost) -> anyhow::Result<()> {
    let logged = host.logged();
    let lines = logged
        .lines()
        .filter(|line| line.contains("labels of an image ignored"));
    let lines: Vec<&str> = lines.collect();
    ensure!(
        lines.len() == 1 && lines[0].contains("weft.publish"),
        "{logged}"
    );
    Ok(())
}

/// Waits until a container has an alias, which is published after its labels. Returns the record of its names.
async fn until_alias(host: &EngineHost, container: &str, alias: &str) -> anyhow::Result<String> {
    until(&format!("{container} has the alias {alias}"), async || {
        let endpoints = host.client().endpoints(Some("app")).await?;
        let found = endpoints
            .iter()
            .find(|endpoint| endpoint.name.as_str() == container);
        let key = found.context("no such endpoint")?.id.0.to_be_bytes();
        let entries = host.client().entries("app", "names").await?;
        let entry = entries.iter().find(|entry| entry.key.0[..] == key);
        let names = String::from_utf8_lossy(&entry.context("no names")?.value.0).into_owned();
        ensure!(names.contains(alias), "{names:?}");
        Ok(Observation::Satisfied(names))
    })
    .await
}

pub(super) async fn until_services(host: &EngineHost, expected: &[&str]) -> anyhow::Result<()> {
    until(&format!("only {expected:?} have backends"), async || {
        let services = host.client().services(None).await?;
        let used = services
            .iter()
            .filter(|service| !service.backends.is_empty());
        let names: Vec<&str> = used.map(|service| service.name.as_str()).collect();
        Ok(Observation::when(names == expected, || {
            format!("{services:?}")
        }))
    })
    .await
}

pub(super) async fn until_status(host: &EngineHost, text: &str) -> anyhow::Result<()> {
    until(&format!("the status has {text:?}"), async || {
        let status = host.weft(&["status"]).await?.stdout;
        Ok(Observation::when(status.contains(text), || status))
    })
    .await
}
