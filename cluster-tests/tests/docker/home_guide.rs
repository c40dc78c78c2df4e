//! Runs the commands of `docs/guides/home-and-rented.md` as printed, with a router in front of one host.

use anyhow::{Context, bail, ensure};
use cluster_tests::{
    cluster::{NatRouter, SystemdHost, Underlay},
    manual::blocks,
};

use super::guide::start_host;

const PAGE: &str = include_str!("../../../docs/guides/home-and-rented.md");
const RENTED: &str = "192.0.2.11";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd-nspawn, Docker and Redis"]
async fn before_release_guide_for_a_server_at_home_works_as_printed() -> anyhow::Result<()> {
    with_two_servers(async |rented, home| {
        let [init, join, ..] = commands()?;
        let token = rented.shell(init, &[]).await?;
        home.shell(join, &variables(&token)).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd-nspawn, Docker and Redis"]
async fn before_release_guide_works_for_a_cluster_that_began_at_home() -> anyhow::Result<()> {
    with_two_servers(async |rented, home| {
        let [init, .., wait, add] = commands()?;
        let token = home.shell(init, &[]).await?;
        let variables = variables(&token);
        rented.shell(wait, &variables).await?;
        rented.until("ss -Hltn sport 9338 | grep .").await?;
        home.shell(add, &variables).await.map(drop)
    })
    .await
}

/// Starts a cluster with this function, and follows the rest of the guide.
async fn with_two_servers(
    start: impl AsyncFnOnce(&SystemdHost, &SystemdHost) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let underlay = Underlay::create(1)?;
    let router = underlay.host(0);
    router.shell("ip link add br0 up type bridge; ip address add 192.168.1.254/24 dev br0")?;
    let kind = NatRouter {
        has_random_ports: false,
        has_firewall: true,
    };
    kind.configure(router)?;
    let rented = start_host("h1", underlay.switch(), RENTED).await?;
    let home = start_host("h2", router, "192.168.1.2").await?;

    start(&rented, &home).await?;
    serve(&home).await
}

async fn serve(home: &SystemdHost) -> anyhow::Result<()> {
    let [_, _, publish, request, diagnose, ..] = commands()?;
    let [page, diagnosis] = blocks(PAGE, "text")[..] else {
        bail!("the guide must have two outputs")
    };
    home.shell(publish, &[]).await?;
    let printed = home.shell(request, &variables("")).await?;
    ensure!(printed == page, "{printed}");
    let printed = home.shell(diagnose, &[]).await?;
    ensure!(last_words(&printed) == last_words(diagnosis), "{printed}");
    Ok(())
}

fn commands() -> anyhow::Result<[&'static str; 7]> {
    let commands = blocks(PAGE, "sh").try_into().ok();
    commands.context("the guide must have seven blocks of commands")
}

fn variables(printed: &str) -> [(&'static str, &str); 2] {
    let token = printed.lines().last().unwrap_or_default();
    [("RENTED", RENTED), ("TOKEN", token)]
}

/// Returns the last word of each line, sorted. The other words have ids and times.
fn last_words(text: &str) -> Vec<Option<&str>> {
    // On a busy machine, each command may have to wait.
    let lines = text
        .lines()
        .filter(|line| !line.starts_with("waiting for "));
    let mut words: Vec<_> = lines.map(|line| line.split_whitespace().last()).collect();
    words.sort_unstable();
    words
}
