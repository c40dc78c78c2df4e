//! From `audit` to `enforce` with the commands alone, and the policy in the diagnosis.

use std::process::Stdio;

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Browser, Cluster, DEADLINE, Underlay, inside, serve_page};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::timeout,
};

use super::Container;
use crate::{
    WEFT,
    servers::{addresses, ask, connect, create_network, flow, until_reported, weft},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and chromium-headless-shell"]
async fn denied_flows_lead_from_audit_to_enforce() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--ipv6").await?;
    let web = Container::start(&cluster[0], "shop-web-1", "web", "").await?;
    let db = Container::start(&cluster[1], "shop-db-1", "db", "backup").await?;
    let create = "service create app db --port 1080:80 --publish 8080:80";
    let service = addresses(&weft(&cluster[0], create).await?)?;
    until_reported(&cluster[1], "has no effect, because the network is open").await?;
    weft(&cluster[0], "network update app -o weft.allow=proxy").await?;
    until_reported(
        &cluster[0],
        "option weft.allow of network app has no effect",
    )
    .await?;
    for (option, cause) in [
        ("weft.policy=on", "use open, audit or enforce"),
        ("weft.polcy=audit", "did you mean weft.policy"),
        ("weft.allow=web:0", "is not a port"),
    ] {
        let update = format!("network update app -o {option}");
        cluster[0].run_line(&update).await?.refused(2, &[cause])?;
    }
    weft(&cluster[0], "network update app -o weft.policy=audit").await?;
    let mut watch = Command::from(cluster[1].weft());
    watch.args(["policy", "denied", "--watch"]);
    let mut watch = watch.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(watch.stdout.take().context("no output")?).lines();

    // The job has ended before the user asks.
    connect(&web.sandbox, (service[1], 1_080))?;
    let line = timeout(DEADLINE, lines.next_line()).await??;
    let job = Container::start(&cluster[0], "nightly", "job", "").await?;
    ask(&flow(&job.sandbox, (db.addresses[0], 81))?, 1).await?;
    weft(&cluster[0], "endpoint rm app nightly").await?;
    let audited = weft(&cluster[1], "trace web shop-db-1 --port 81").await?;
    weft(&cluster[0], "status --all --check").await?;

    let expected = "add web:80 to weft.allow of shop-db-1";
    ensure!(
        line.as_ref().is_some_and(|line| line.ends_with(expected)),
        "{line:?}"
    );
    assert_eq!(audited["steps"][3]["result"], "skipped");
    weft(&cluster[1], "policy denied app").await?;
    cluster[0].kill().await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster.until_members(2).await?;
    cluster.until_leader().await?;
    let report = weft(&cluster[1], "policy denied app").await?;
    let label = "backup, job:81/udp, web:80";
    assert_eq!(
        report["networks"][0]["labels"],
        json!({ "shop-db-1": label })
    );
    let mut command = cluster[0].weft();
    command.args(["--json", "web"]);
    let (_server, url) = serve_page(command).await?;
    let mut browser = Browser::start().await?;
    browser.open(&url).await?;
    browser.until_shown(&["2 of 2"]).await?;
    browser.evaluate("location.hash = '#/denied'").await?;
    let row = "shop-web-1\tshop-db-1\t80/tcp";
    browser.until_shown(&["app: audit (2)", row]).await?;

    let label = format!("weft.allow={label}");
    let words = ["endpoint", "label", "app", "shop-db-1", &label];
    cluster[1].run(&words).await?.done()?;
    weft(&cluster[0], "network update app -o weft.policy=enforce").await?;

    web.until_reaches(&db, 80, true).await?;
    let permitted = cluster[0].run_line("trace web db --port 1080").await?;
    ensure!(
        permitted
            .done()?
            .contains("ok      policy      weft.allow of shop-db-1 has web:80")
    );
    let denied = cluster[0].run_line("trace web shop-db-1 --port 81").await?;
    let last = denied.stdout.lines().last().unwrap_or_default();
    ensure!(
        last.starts_with("FAILED  policy") && last.contains("add web:81"),
        "{denied:?}"
    );
    for line in ["trace n1:8080", "status --all --check", "debug verify"] {
        weft(&cluster[0], line).await?;
    }
    let report = weft(&cluster[1], "policy denied").await?;
    assert_eq!(report["networks"][0]["denials"], json!([]));

    // The status still probes what is permitted.
    let rules =
        "table inet other { chain in { type filter hook input priority 0; tcp dport 80 drop; }; }";
    inside(&db.sandbox.path(), &["nft", rules])?;
    let status = cluster[0].run_line("status --all --check").await?;
    ensure!(
        status.code != Some(0) && status.stdout.contains("shop-web-1"),
        "{status:?}"
    );

    cluster[1].kill().await?;
    cluster.until_members(1).await?;
    let incomplete = cluster[0].run_line("policy denied").await?;
    ensure!(incomplete.code == Some(6) && incomplete.stdout.contains("node n2 are missing"));
    let unconfirmed = cluster[0].run_line("network update app -o weft.allow=gateway");
    unconfirmed.await?.refused(6, &["n2 (it is down"])?;
    cluster.end().await
}
