//! The times of the commands for a diagnosis, and of the web page.

use std::{path::Path, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Browser, serve_page};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::{
    process::Command,
    time::{Instant, sleep},
};

use crate::{
    hosts::{self, Host},
    system::{NETWORK, call},
    workloads::{median, print, repeated},
};

/// The network with the many endpoints. Its driver has no data plane.
pub(crate) const CROWDED: &str = "crowded";
/// Number of its endpoints on each node.
const PER_NODE: usize = 50;
/// Number of times that each figure is measured.
const ROUNDS: usize = 5;
/// Returns the milliseconds from a new text in the search field until the page has its new layout.
const SEARCH: &str = "(text => {
    const [field, start] = [document.getElementById('search'), performance.now()];
    field.value = text;
    field.dispatchEvent(new Event('input'));
    document.body.getBoundingClientRect();
    return performance.now() - start;
})";

/// Creates the endpoints of [`CROWDED`], on two nodes at a time.
pub(crate) async fn create_endpoints(nodes: Host) -> anyhow::Result<()> {
    let path = format!("networks/{CROWDED}/endpoints");
    for hosts in Vec::from_iter(1..=nodes).chunks(2) {
        let path = &path;
        let names = hosts
            .iter()
            .flat_map(|host| (0..PER_NODE).map(move |number| (*host, format!("c{host}-{number}"))));
        let names: Vec<_> = names.collect();
        let create = names
            .iter()
            .map(|(host, name)| repeated(*host, "POST", path, json!({ "name": name })));
        try_join_all(create).await?;
        let join = names.iter().map(async |(host, name)| {
            repeated(*host, "POST", &format!("{path}/{name}/join"), Value::Null).await
        });
        try_join_all(join).await?;
    }
    Ok(())
}

/// Runs the commands on the first node.
pub(crate) async fn measure_commands(program: &Path, nodes: Host) -> anyhow::Result<()> {
    let trace = format!("trace b2.{NETWORK} b{nodes}");
    for (title, line) in [
        ("doctor", "doctor"),
        ("trace", &trace),
        ("status --all", "status --all"),
        ("debug verify", "debug verify"),
    ] {
        let (mut took, mut failed) = (Vec::new(), 0);
        for _ in 0..ROUNDS {
            let (mut command, start) = (weft(program), Instant::now());
            let output = command.args(line.split(' ')).output().await?;
            took.push(start.elapsed());
            if !output.status.success() {
                eprintln!(
                    "{}",
                    String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
                );
                failed += 1;
            }
            sleep(Duration::from_secs(2)).await;
        }
        print(&format!("{title}, s"), median(took).as_secs_f64());
        print(&format!("{title}: runs that report a fault"), failed.into());
    }
    Ok(())
}

/// Opens the page of the first node, and changes an endpoint of the last.
pub(crate) async fn measure_page(program: &Path, nodes: Host) -> anyhow::Result<()> {
    hosts::run("ip link set lo up", "")?;
    let mut command = weft(program);
    command.args(["--json", "web"]);
    let (_server, url) = serve_page(command).await?;
    let mut browser = Browser::start().await?;
    let (mut views, mut searches, mut changes) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        browser.open("about:blank").await?;
        let start = Instant::now();
        browser.open(&url).await?;
        until_shown(&mut browser, &format!("{nodes} of {nodes}")).await?;
        views.push(start.elapsed());
        until_shown(&mut browser, "aults").await?;

        browser.type_text("/").await?;
        for text in ["c", "c1", "c1-", "c1-1", ""] {
            let took = browser.evaluate(&format!("{SEARCH}('{text}')")).await?;
            searches.push(Duration::from_secs_f64(
                took.as_f64().context("no time")? / 1e3,
            ));
        }

        browser.evaluate("location.hash = '#/events'").await?;
        let (path, name) = (
            format!("networks/{CROWDED}/endpoints"),
            format!("new{round}"),
        );
        repeated(nodes, "POST", &path, json!({ "name": name })).await?;
        let start = Instant::now();
        call(nodes, "POST", &format!("{path}/{name}/join"), Value::Null).await?;
        until_shown(&mut browser, &name).await?;
        changes.push(start.elapsed());
        until_shown(&mut browser, " nodes in ").await?;
    }
    for (title, took) in [
        ("first view", views),
        ("search", searches),
        ("a change is visible", changes),
    ] {
        print(
            &format!("page: {title}, ms"),
            median(took).as_secs_f64() * 1e3,
        );
    }
    Ok(())
}

/// Checks more often than [`Browser::until_shown`].
async fn until_shown(browser: &mut Browser, text: &str) -> anyhow::Result<()> {
    let (start, check) = (
        Instant::now(),
        format!("document.body.textContent.includes('{text}')"),
    );
    // The page may be loading.
    while browser.evaluate(&check).await.ok() != Some(Value::Bool(true)) {
        ensure!(
            start.elapsed().as_secs() < 120,
            "the page does not show {text}"
        );
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

fn weft(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("--socket").arg(hosts::files(1).socket());
    command
}
