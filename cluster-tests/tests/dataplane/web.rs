//! `weft web` in a browser, against a cluster.

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Browser, Cluster, Underlay, serve_page};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    process::Command,
};
use weft::api::http::types::PutEntries;

use super::{
    WEFT,
    diagnosis::shell,
    join,
    servers::{create_network, weft},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and chromium-headless-shell"]
async fn page_shows_faults_and_changes_and_passes_on_no_secret() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    create_network(&cluster, "").await?;
    let _web = join(&cluster, 0, "app", "web").await?;
    let db = join(&cluster, 1, "app", "db").await?;
    let mut command = cluster[0].weft();
    command.args(["--json", "web"]);
    let (_server, url) = serve_page(command).await?;
    let (address, token) = url["http://".len()..]
        .split_once("/#")
        .context("no token")?;

    for (request, host, token, status) in [
        ("GET /v1/members", "localhost:1", token, "200"),
        ("GET /v1/members", address, "wrong", "401"),
        ("GET /v1/members", "rebound.example", token, "403"),
        ("GET /v1/token", address, token, "404"),
        ("GET /v1/members/../token", address, token, "404"),
        ("GET /v1/cluster/backup", address, token, "404"),
        ("GET /v1/networks/app/tables/t", address, "wrong", "401"),
        ("GET /v1/networks/../tables/..", address, token, "404"),
        ("POST /v1/networks", address, token, "405"),
    ] {
        let (mut stream, mut response) = (TcpStream::connect(address).await?, String::new());
        let head =
            format!("{request} HTTP/1.0\r\nhost: {host}\r\nauthorization: Bearer {token}\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
        stream.read_to_string(&mut response).await?;
        ensure!(
            response.split(' ').nth(1) == Some(status),
            "{request}: {response}"
        );
    }
    let public = cluster[0].run_line("web --listen 192.0.2.1:80").await?;
    public.refused(2, &["loopback"])?;

    let mut browser = Browser::start().await?;
    browser.open(&url).await?;
    browser.until_shown(&["No faults found", "3 of 3"]).await?;
    browser.type_text(&format!("/{}", db.mac)).await?;
    browser
        .until_shown(&["Endpoints (1 of 2)", "db\tapp"])
        .await?;

    let follow =
        |text: &str| format!("[...document.links].find((link) => link.text === '{text}').click()");
    browser.evaluate(&follow("db")).await?;
    browser.until_shown(&["Endpoint db", "Backend of"]).await?;
    weft(&cluster[0], "service create app db").await?;
    browser.until_shown(&["db\t✓ ready"]).await?;
    browser.evaluate(&follow("db")).await?;
    browser.until_shown(&["Service db", "db\tn2"]).await?;
    browser.evaluate(&follow("db")).await?;
    browser.until_shown(&["Endpoint db"]).await?;
    browser.evaluate(&follow("n2")).await?;
    browser.until_shown(&["Node n2", "Round trip"]).await?;
    browser.evaluate(&follow("Trace")).await?;
    let fill = "[source, destination, port].forEach((field, at) => field.value = ['web', 'db', '9'][at]); tracer.requestSubmit()";
    browser.evaluate(fill).await?;
    browser.until_shown(&["socket\t✗ failed"]).await?;

    let entries = (0..101).map(|number| {
        (
            format!("ü+{number:03}").as_str().into(),
            "<b>bold</b>".into(),
        )
    });
    cluster[1]
        .client()
        .put_all("app", "notes", &PutEntries::new(entries))
        .await?;
    browser
        .evaluate("search.value = ''; location.hash = '#/networks'")
        .await?;
    browser.until_shown(&["Networks (1)"]).await?;
    browser.evaluate(&follow("app")).await?;
    browser
        .until_shown(&["Tables of app", "notes\t101"])
        .await?;
    browser.evaluate(&follow("notes")).await?;
    browser.until_shown(&["ü+099\t<b>bold</b>\tn2"]).await?;
    browser.evaluate(&follow("Next page")).await?;
    browser.until_shown(&["Written\nü+100\t<b>"]).await?;
    weft(&cluster[1], "table put app notes ü+100 new").await?;
    browser.until_shown(&["ü+100\tnew"]).await?;

    // The name of a table is a user's text in a finding.
    let host = cluster.underlay()?.host(1).path();
    let chain = r#"{"family": "ip", "table": "<b>x", "name": "in", "type": "filter", "hook": "input", "prio": 0}"#;
    let drop = r#"{"family": "ip", "table": "<b>x", "chain": "in", "expr": [{"match": {"op": "==", "left": {"payload": {"protocol": "udp", "field": "dport"}}, "right": 4789}}, {"drop": null}]}"#;
    let rules = format!(
        r#"[{{"table": {{"family": "ip", "name": "<b>x"}}}}, {{"chain": {chain}}}, {{"rule": {drop}}}]"#
    );
    shell(
        &host,
        &format!(r#"echo '{{"nftables": {rules}}}' | nft -j -f -"#),
    )?;
    browser.evaluate("location.hash = '#/problems'").await?;
    browser
        .until_shown(&["firewall — n2", "table ip <b>x"])
        .await?;
    browser.evaluate("location.hash = '#/nodes'").await?;
    browser.until_shown(&["✗ blocked"]).await?;

    browser.evaluate("location.hash = '#/events'").await?;
    weft(&cluster[2], "endpoint create app late --join").await?;
    browser
        .until_shown(&["endpoint late on n3\tcreated", " nodes in "])
        .await?;
    cluster[2].kill().await?;
    browser.until_shown(&["node n3\t✗ down"]).await?;
    browser.evaluate("location.hash = '#/nodes'").await?;
    browser.until_shown(&["n3\t✗ no answer"]).await?;
    browser.evaluate("location.hash = '#/events'").await?;
    cluster[2].start()?;
    browser.until_shown(&["node n3\treturned"]).await?;
    cluster[2].until_ready().await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs chromium-headless-shell"]
async fn demo_serves_the_page_of_its_cluster() -> anyhow::Result<()> {
    let mut demo = Command::new(WEFT);
    demo.args(["--json", "demo", "--web"]);

    let (mut demo, url) = serve_page(demo).await?;

    let mut browser = Browser::start().await?;
    browser.open(&url).await?;
    browser.until_shown(&["3 of 3"]).await?;
    let pid = demo.id().context("the demo has ended")?;
    kill(Pid::from_raw(pid.try_into()?), Signal::SIGTERM)?;
    demo.wait().await?;
    Ok(())
}

#[tokio::test]
#[ignore = "needs chromium-headless-shell"]
async fn failed_check_replaces_the_last_report() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let mut command = cluster[0].weft();
    command.args(["--json", "web"]);
    let (_server, url) = serve_page(command).await?;
    let mut browser = Browser::start().await?;
    browser.open(&url).await?;
    browser.until_shown(&["checked at"]).await?;

    let fail = "window.working = fetch; window.fetch = async () => new Response('too busy', {status: 503}); null";
    browser.evaluate(fail).await?;

    let failed = ["Cannot load the checks", "too busy", "Checking all nodes"];
    browser.until_shown(&failed).await?;
    browser.evaluate("window.fetch = working; null").await?;
    browser.until_shown(&["checked at"]).await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs chromium-headless-shell"]
async fn token_of_a_file_opens_the_page_and_is_not_printed() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let (file, token) = (cluster.place().join("page-token"), "0123456789-abcdef");
    let path = file.to_string_lossy();
    let arguments = ["--json", "web", "--token-file", &path];
    std::fs::write(&file, "short")?;
    let short = cluster[0].run(&arguments[1..]).await?;
    short.refused(2, &["16 to"])?;
    std::fs::write(&file, format!("\u{feff}{token}\r\n"))?;
    let mut command = cluster[0].weft();
    command.args(arguments);

    let (_server, url) = serve_page(command).await?;

    ensure!(!url.contains(token));
    let mut browser = Browser::start().await?;
    browser.open(&url.replace("TOKEN", token)).await?;
    browser.until_shown(&["1 of 1"]).await?;
    cluster.end().await
}
