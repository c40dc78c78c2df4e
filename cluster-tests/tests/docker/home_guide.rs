//! Runs the commands of `docs/guides/home-and-rented.md` as printed, with a router in front of one host.

use anyhow::{Context, bail, ensure};
use cluster_tests::{
    cluster::{EngineHost, Engines, IMAGE, Namespace, NatRouter, Observation, inside, until},
    manual::blocks,
};

use super::{
    WEFT,
    guide::{prepare, run},
};

const PAGE: &str = include_str!("../../../docs/guides/home-and-rented.md");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and curl"]
async fn before_release_guide_for_a_server_at_home_works_as_printed() -> anyhow::Result<()> {
    with_two_servers(async |rented, home| {
        let [init, join, ..] = commands()?;
        let token = run(rented, init, &[]).await?;
        run(home, join, &variables(rented, &token)).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and curl"]
async fn before_release_guide_works_for_a_cluster_that_began_at_home() -> anyhow::Result<()> {
    with_two_servers(async |rented, home| {
        let [init, .., wait, add] = commands()?;
        let token = run(home, init, &[]).await?;
        let variables = variables(rented, &token);
        run(rented, wait, &variables).await?;
        until("the rented server listens", async || {
            let listed = rented.shell("ss -Hltn sport 9338", &[]).await?;
            Ok(Observation::when(!listed.is_empty(), String::new))
        })
        .await?;
        run(home, add, &variables).await.map(drop)
    })
    .await
}

/// Starts a cluster with this function, and follows the rest of the guide.
async fn with_two_servers(
    start: impl AsyncFnOnce(&EngineHost, &EngineHost) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let engines = Engines::start(WEFT, 2).await?;
    let [rented, home] = engines.hosts() else {
        bail!("there must be two hosts");
    };
    let _router = insert_router(home)?;
    for host in [rented, home] {
        prepare(host).await?;
    }
    // Replacement for the image: the test has no registry.
    let image = format!("docker tag {IMAGE} busybox");
    home.shell(&image, &[]).await?;

    let outcome = async {
        start(rented, home).await?;
        serve(rented, home).await
    };
    let outcome = outcome.await;

    // Also after a failure, so that no container and no daemon remains.
    for host in [home, rented] {
        let script = "docker ps -aq | xargs -r docker rm --force; weft leave --force";
        host.shell(script, &[]).await?;
    }
    outcome?;
    engines.end()
}

async fn serve(rented: &EngineHost, home: &EngineHost) -> anyhow::Result<()> {
    let [_, _, publish, request, diagnose, ..] = commands()?;
    let [page, diagnosis] = blocks(PAGE, "text")[..] else {
        bail!("the guide must have two outputs")
    };
    run(home, publish, &[]).await?;
    let printed = run(home, request, &variables(rented, "")).await?;
    ensure!(printed == page, "{printed}");
    let printed = run(home, diagnose, &[]).await?;
    ensure!(last_words(&printed) == last_words(diagnosis), "{printed}");
    Ok(())
}

fn commands() -> anyhow::Result<[&'static str; 7]> {
    let commands = blocks(PAGE, "sh").try_into().ok();
    commands.context("the guide must have seven blocks of commands")
}

fn variables<'a>(rented: &'a EngineHost, printed: &'a str) -> [(&'static str, &'a str); 2] {
    let token = printed.lines().last().unwrap_or_default();
    [("RENTED", rented.address()), ("TOKEN", token)]
}

/// Returns the last word of each line, sorted. The other words have ids and times.
fn last_words(text: &str) -> Vec<Option<&str>> {
    let lines = text.lines();
    let mut words: Vec<_> = lines.map(|line| line.split_whitespace().last()).collect();
    words.sort_unstable();
    words
}

/// Gives the address and the link of a host to a new router, and connects the host to that router.
fn insert_router(host: &EngineHost) -> anyhow::Result<Namespace> {
    let router = Namespace::create()?;
    let path = router.path();
    let path = path.display();
    let script = format!(
        "ip link set eth0 down; ip link set eth0 name u0; ip link set u0 netns {path}
        ip link add eth0 type veth peer name lan netns {path}
        ip address add 192.168.1.2/24 dev eth0; ip link set eth0 up
        ip route add default via 192.168.1.1"
    );
    let namespace = format!("/proc/{}/ns/net", host.engine_pid().context("no engine")?);
    inside(namespace.as_ref(), &["sh", "-ec", &script])?;
    router.shell(&format!(
        "ip address add {}/24 dev u0; ip link set u0 up
        ip address add 192.168.1.1/24 dev lan; ip link set lan up",
        host.address()
    ))?;
    let kind = NatRouter {
        has_random_ports: false,
        has_firewall: true,
    };
    kind.configure(&router)?;
    Ok(router)
}
