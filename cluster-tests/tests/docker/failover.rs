//! An address passes from one container to another.

use anyhow::{Context, bail, ensure};
use cluster_tests::cluster::{IMAGE, Observation, until};

use super::{
    boot::{start_hosts, until_running},
    created::docker,
    drop_in::{address, start},
    instructions::until_status,
    until_joined,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_gets_the_fixed_address_of_a_powered_off_host() -> anyhow::Result<()> {
    let mut engines = start_hosts(2, "--subnet 10.9.0.0/24").await?;
    let options = "--network app --ip 10.9.0.50 --restart always";
    start(&engines.hosts()[1], "db", options).await?;
    let lost = engines.hosts()[1].name().to_owned();
    let remove = ["node", "rm", &lost, "--powered-off"];
    let early = engines.hosts()[0].weft(&remove).await?;

    engines.reboot(1).await?;
    let host = &engines.hosts()[0];
    until("the host is down", async || {
        let members = host.client().status().await?.members;
        Ok(Observation::when(members.down == 1, String::new))
    })
    .await?;
    let refused = start(host, "db", options).await.err();
    until("the host is removed", async || {
        host.weft(&remove).await?.done()?;
        Ok(Observation::Satisfied(()))
    })
    .await?;

    early.refused(2, &["is not down"])?;
    let refused = format!("{:#}", refused.context("the address was free")?);
    for part in ["five minutes", "--powered-off", "starts by itself"] {
        ensure!(refused.contains(part), "{refused}");
    }
    until_running(host, &["db"]).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn new_daemon_reports_a_container_that_has_never_got_its_fixed_address() -> anyhow::Result<()>
{
    let mut engines = start_hosts(1, "--subnet 10.9.0.0/24").await?;
    let host = engines.host(0);
    let options = "--network app --ip 10.9.0.50 --restart always";
    start(host, "holder", options).await?;
    ensure!(start(host, "second", options).await.is_err());

    host.stop_weft()?;
    host.start_weft(&[])?;

    until_status(host, "second could not start, because another one has").await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn host_is_not_powered_off_while_any_member_reaches_its_containers() -> anyhow::Result<()> {
    let mut engines = start_hosts(3, "").await?;
    for (at, name) in [(1, "app"), (2, "db")] {
        start(&engines.hosts()[at], name, "--network app").await?;
    }
    until_joined(&engines.hosts()[1], &["app", "db"]).await?;

    engines.host(2).stop_weft()?;
    let [unaware, neighbour, away] = engines.hosts() else {
        bail!("expected three hosts")
    };
    until("the container answers without its daemon", async || {
        let members = neighbour.weft(&["members"]).await?.stdout;
        let is_away = members.contains("endpoints that answer: 1");
        Ok(Observation::when(is_away, || members))
    })
    .await?;
    let remove = ["node", "rm", away.name(), "--powered-off"];

    unaware.weft(&remove).await?.refused(2, &["still answer"])?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn stop_of_a_user_outlasts_the_daemon() -> anyhow::Result<()> {
    let mut engines = start_hosts(1, "--subnet 10.9.0.0/24").await?;
    let host = engines.host(0);
    start(host, "early", "--network app --restart unless-stopped").await?;
    until_joined(host, &["early"]).await?;
    docker(host, "stop early").await?;
    // Its name proves that the daemon has handled the earlier events.
    start(host, "next", "--network app").await?;
    until_joined(host, &["next"]).await?;
    host.stop_engine()?;
    host.start_engine()?;
    host.until_engine().await?;
    for policy in ["always", "unless-stopped"] {
        start(host, policy, &format!("--network app --restart {policy}")).await?;
        docker(host, &format!("stop {policy}")).await?;
    }
    for name in ["killed", "late", "witness"] {
        start(host, name, "--network app --restart always").await?;
    }
    docker(host, "kill killed").await?;
    until_joined(host, &["late", "witness"]).await?;

    host.stop_weft()?;
    let away = host.refuse_engine()?;
    docker(host, "stop late").await?;
    for name in ["early", "always", "unless-stopped", "killed", "late"] {
        ensure!(docker(host, &format!("start {name}")).await.is_err());
    }
    crate::generated::life::crash(host, "witness").await?;
    drop(away);
    host.start_weft(&[])?;

    // The status fails until the same search has started all that it has found.
    until_running(host, &["witness"]).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and nft"]
async fn rule_of_an_ended_container_does_not_hit_its_successor() -> anyhow::Result<()> {
    let mut engines = start_hosts(1, "--option weft.policy=enforce").await?;
    let host = engines.host(0);
    host.shell("sysctl -w net.bridge.bridge-nf-call-iptables=1", &[])
        .await?;
    start(host, "client", "").await?;
    start(host, "db", "--network app").await?;
    docker(host, "network connect bridge db").await?;
    let former = address(host, "db", "bridge").await?;
    until("the address is closed", async || {
        let rules = host.shell("nft list table inet weft-uplinks", &[]).await?;
        let is_closed = rules.contains(&format!("{former} . \"docker0\""));
        Ok(Observation::when(is_closed, || rules))
    })
    .await?;

    host.stop_weft()?;
    let away = host.refuse_engine()?;
    docker(host, "rm --force db").await?;
    let server = format!("run --detach --name fresh --stop-signal KILL {IMAGE} httpd -f -h /www");
    docker(host, &server).await?;
    drop(away);

    ensure!(address(host, "fresh", "bridge").await? == former);
    until("the neighbour reaches the new container", async || {
        let request = format!("exec client wget -q -O - http://{former}/");
        docker(host, &request).await.map(Observation::Satisfied)
    })
    .await?;
    engines.end()
}
