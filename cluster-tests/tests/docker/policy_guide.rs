//! Runs the section "From `audit` to `enforce`" of `docs/guides/policy.md` as printed, on two hosts.

use std::{fs, net::SocketAddr};

use anyhow::{Context, bail, ensure};
use cluster_tests::{
    cluster::{EngineHost, Engines, Observation, connect_in, until},
    manual::{blocks, check_excerpt, section},
};

use crate::{
    WEFT, until_driver,
    uplinks::{ensure_page, namespace_of, until_page},
};

const PAGE: &str = include_str!("../../../docs/guides/policy.md");
const NETWORK: &str = "shop_default";
/// Version 1 of Compose would choose other names for the containers.
const COMPOSE: &str = r#"
services:
  db: {image: box, container_name: shop-db-1, command: httpd -f -p 5432 -h /www, stop_signal: KILL, labels: {}}
  web: {image: box, container_name: shop-web-1, command: sleep 900, stop_signal: KILL}
  other: {image: box, container_name: shop-other-1, command: sleep 900, stop_signal: KILL}
networks:
  default: {driver: weft, ipam: {driver: weft}}
"#;
/// Version 1 of Compose has another name, and cannot wait.
const ANY_COMPOSE: &str = r#"export no_proxy='*'
    if ! docker compose version >/dev/null 2>&1; then docker() {
        [ "$1" = compose ] || { command docker "$@"; return; }
        shift; docker-compose $(echo "$@" | sed 's/--wait//')
        while command docker ps | grep -q 'health: starting'; do sleep 1; done
    }; fi"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn steps_from_audit_to_enforce_work_as_printed() -> anyhow::Result<()> {
    let steps = section(PAGE, "From `audit` to `enforce`")?;
    let [audit, enforce] = blocks(steps, "sh")[..] else {
        bail!("the section must have two blocks of commands")
    };
    let console = blocks(steps, "console").concat();
    let (denied, excerpt) = console.trim().split_once('\n').context("no output")?;
    let denied = denied.trim_start_matches("$ ");
    let excerpt = excerpt.replace("2 h 10 min", "1 s");
    let inline = |start: &str| {
        let found = steps.split('`').find(|code| code.starts_with(start));
        found.with_context(|| format!("the section lacks `{start}`"))
    };
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;
    let (first, second) = (&engines.hosts()[0], &engines.hosts()[1]);
    for (host, services) in [(first, "db other"), (second, "web")] {
        fs::write(host.directory().join("compose.yml"), COMPOSE)?;
        run(host, &format!("mkdir -p bin; ln -s {WEFT} bin/weft")).await?;
        run(host, &format!("docker compose up --detach {services}")).await?;
        until_driver(second, NETWORK, "weft").await?;
    }
    let web = namespace_of(second, "shop-web-1").await?;
    let other = namespace_of(first, "shop-other-1").await?;

    run(first, audit).await?;
    until_page(&web, database(first).await?).await?;
    let report = until("the audit has the printed flow", async || {
        let report = run(first, denied).await?;
        check_excerpt(&excerpt, &report)?;
        Ok(Observation::Satisfied(report))
    })
    .await?;

    let mut lines = report.lines();
    let label = lines.find_map(|line| line.strip_prefix("shop-db-1"));
    let labels = format!("labels: {{{}}}", label.context("no label")?.trim());
    let file = COMPOSE.replace("labels: {}", &labels);
    fs::write(first.directory().join("compose.yml"), file)?;
    run(
        first,
        &inline("docker compose up")?.replace("SERVICE", "db"),
    )
    .await?;
    let db = database(first).await?;
    let list = inline("weft policy ls")?;
    until("the listing has the permission", async || {
        let listing = run(second, list).await?;
        Ok(Observation::when(listing.contains("5432/tcp"), || listing))
    })
    .await?;
    until_page(&web, db).await?;
    until_page(&other, db).await?;
    until("the audit has only the unwanted flow", async || {
        let report = run(first, denied).await?;
        let is_done = report.contains("shop-other-1") && !report.contains("shop-web-1");
        Ok(Observation::when(is_done, || report))
    })
    .await?;

    let open = connect_in(&web, None, db).await??;
    run(first, enforce).await?;

    ensure_page(open).await?;
    ensure_page(connect_in(&web, None, db).await??).await?;
    let unwanted = connect_in(&other, None, db).await?;
    ensure!(unwanted.is_err(), "a client without a permission connects");
    for host in engines.hosts() {
        run(host, "docker compose rm --stop --force").await?;
    }
    engines.end()
}

async fn database(host: &EngineHost) -> anyhow::Result<SocketAddr> {
    let inspect = "docker inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}:5432' shop-db-1";
    Ok(run(host, inspect).await?.trim().parse()?)
}

async fn run(host: &EngineHost, block: &str) -> anyhow::Result<String> {
    let engine = host.engine_socket();
    let socket = host.client().socket().to_string_lossy();
    let variables = [
        ("DOCKER_HOST", &*engine),
        ("WEFT_SOCKET", &*socket),
        ("COMPOSE_PROJECT_NAME", "shop"),
    ];
    host.shell(&format!("{ANY_COMPOSE}\n{block}"), &variables)
        .await
}
