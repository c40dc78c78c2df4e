//! The metrics server, the dashboard and the alert rules, checked with `promtool`.

use std::{fs, net::TcpListener, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Observation, Profile, Underlay, run, until};
use serde_json::{Value, json};

use super::{WEFT, code_block, logged_url, require, shell};

const PAGE: &str = include_str!("../../../docs/reference/metrics.md");
const DASHBOARD: &str = include_str!("../../../packaging/monitoring/dashboard.json");
const ALERTS: &str = include_str!("../../../packaging/monitoring/alerts.yml");
const ALERT_TESTS: &str = include_str!("../../../packaging/monitoring/alerts.test.yml");

#[tokio::test]
#[ignore = "needs curl and promtool"]
async fn scrape_has_all_metrics_of_the_dashboard_the_alerts_and_the_docs() -> anyhow::Result<()> {
    require(&["curl", "promtool"])?;
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let at = cluster.add()?;
    cluster[at].set("WEFT_METRICS", "127.0.0.1:0");
    cluster.join_at(at, 0).await?;
    cluster.create_network(0, "app").await?;
    let (place, url) = (cluster.place().to_owned(), logged_url(&cluster[at])?);

    // Alerts need the metrics most when the cluster has no leader.
    cluster[0].kill().await?;
    until("the metrics show the loss of the leader", async || {
        let ran = shell(&place, &format!("curl -sSf {url} | tee scrape")).await?;
        let is_lost = ran.stdout.contains("\nweft_has_leader 0");
        Ok(Observation::when(is_lost, || format!("{ran:?}")))
    })
    .await?;

    shell(&place, "promtool check metrics < scrape")
        .await?
        .done()?;
    let scrape = fs::read_to_string(place.join("scrape"))?;
    for name in [DASHBOARD, ALERTS, PAGE].into_iter().flat_map(metric_names) {
        // These metrics exist for each WireGuard peer. The tests of encrypted networks check them.
        let needs_peer = name.starts_with("weft_wireguard_") && !name.ends_with("_info");
        // This one exists for each plugin. The tests of faulty plugins check it.
        let needs_plugin = name == "weft_plugin_up";
        let name = name.trim_end_matches("_bucket");
        ensure!(
            needs_peer || needs_plugin || scrape.contains(&format!("# TYPE {name} ")),
            "no {name}"
        );
    }
    ensure!(scrape.contains("weft_streams_refused_total{reason=\"panicked\"} 0"));
    let token = format!("curl -sS {}", url.replace("/metrics", "/v1/token"));
    ensure!(
        shell(&place, &token)
            .await?
            .done()?
            .contains("no_such_route")
    );
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs promtool"]
async fn metrics_of_a_light_node_pass_the_check_of_prometheus() -> anyhow::Result<()> {
    require(&["promtool"])?;
    let builder = || {
        let builder = weft_gossip::Node::builder().listen("127.0.0.1:0");
        builder.secret("5f0c3a9be4d17268c1a04f7d93b62e85a7d4c019f3e86b2d50c97a1e84f36db2")
    };
    let first = builder().start().await?;
    let second = builder().seed(first.address()).start().await?;
    let table = second.table("t")?;
    table.put("k", "v").await?;
    table.replicated(1, Duration::from_mins(1)).await?;
    let place = tempfile::tempdir()?;

    fs::write(place.path().join("scrape"), first.metrics().await?)?;

    let checked = shell(place.path(), "promtool check metrics < scrape").await?;
    checked.done().map(drop)
}

#[tokio::test]
#[ignore = "needs promtool"]
async fn alerts_fire_and_dashboard_queries_are_valid() -> anyhow::Result<()> {
    require(&["promtool"])?;
    let dashboard: Value = serde_json::from_str(&DASHBOARD.replace("$__rate_interval", "1m"))?;
    let mut rules = Vec::new();
    for panel in dashboard["panels"].as_array().context("no panels")? {
        for query in panel["targets"].as_array().context("no queries")? {
            rules.push(json!({ "record": format!("query{}", rules.len()), "expr": query["expr"] }));
        }
    }
    let queries = json!({ "groups": [{ "name": "dashboard", "rules": rules }] });
    let directory = tempfile::tempdir()?;
    for (name, text) in [
        ("prometheus.yml", code_block(PAGE, "# Metrics")?),
        ("alerts.yml", ALERTS),
        ("alerts.test.yml", ALERT_TESTS),
        ("queries.yml", &queries.to_string()),
    ] {
        fs::write(directory.path().join(name), text)?;
    }

    let script = "promtool check config prometheus.yml
        promtool check rules queries.yml
        promtool test rules alerts.test.yml";
    shell(directory.path(), script).await?.done()?;
    Ok(())
}

#[tokio::test]
#[ignore = "needs root, ip and curl"]
async fn metrics_are_served_once_the_host_has_the_address() -> anyhow::Result<()> {
    require(&["curl"])?;
    let underlay = Underlay::create(1)?;
    let mut cluster = Cluster::on(WEFT, Profile::Lan, underlay)?;
    let at = cluster.add()?;
    cluster[at].set("WEFT_METRICS", "10.1.0.1:9339");
    cluster.init_at(at).await?;

    let host = cluster.underlay()?.host(at);
    host.ip(&["address", "add", "10.1.0.1/32", "dev", "lo"])?;

    let mut curl = cluster[at].on_host("curl");
    curl.args(["--noproxy", "*", "http://10.1.0.1:9339/metrics"]);
    ensure!(
        run(curl.into(), b"")
            .await?
            .done()?
            .contains("\nweft_ready 1")
    );
    cluster.end().await
}

#[tokio::test]
async fn occupied_port_is_reported_with_its_option() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let other = TcpListener::bind("127.0.0.1:0")?;

    let mut up = cluster[at].up();
    up.args(["--init", "--metrics", &other.local_addr()?.to_string()]);

    run(up.into(), b"")
        .await?
        .refused(5, &["in use", "--metrics"])?;
    cluster.end().await
}

fn metric_names(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("weft_"))
}
