//! Plugins that refuse, hang, crash or answer in another form.

use std::time::Duration;

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Node, Observation, ScriptedPlugin, until};
use serde_json::json;

use crate::WEFT;

const AT_ONCE: Duration = Duration::ZERO;

#[tokio::test]
async fn network_that_the_driver_refuses_is_not_created() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let plugin = ScriptedPlugin::start(&cluster[0].plugin_dir())?;
    plugin.set(
        "CreateNetwork",
        json!({"Err": "no color\n\u{1b}[31mSECOND"}),
        AT_ONCE,
    );

    let refused = cluster[0]
        .run_line("network create app --driver mine")
        .await?;

    refused.refused(1, &[r"no color\n\u{1b}[31mSECOND"])?;
    ensure!(!cluster[0].logged().contains('\u{1b}'));
    plugin.repair();
    cluster[0]
        .run_line("network create app --driver mine")
        .await?
        .done()?;
    cluster.end().await
}

#[tokio::test]
async fn responses_are_decoded_as_in_go_and_only_own_tables_are_explained() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let node = &cluster[0];
    let plugin = ScriptedPlugin::start(&node.plugin_dir())?;
    node.run_line("network create app --driver mine")
        .await?
        .done()?;

    for (response, cause) in [
        (json!({"err": "no cable"}), "no cable"),
        (json!([]), "expected a JSON object"),
    ] {
        plugin.set("Join", response, AT_ONCE);
        node.run_line("endpoint create app web --join")
            .await?
            .refused(1, &[cause])?;
    }
    plugin.set(
        "Join",
        json!({"tableentries": [{"TABLENAME": "mine_peers", "key": "a2V5"}]}),
        AT_ONCE,
    );
    node.run_line("endpoint create app web --join")
        .await?
        .done()?;
    node.run_line("endpoint inspect app web").await?.done()?;

    let decoded = plugin
        .calls()
        .into_iter()
        .filter(|(method, _)| method.ends_with("DecodeTableEntry"));
    let tables: Vec<_> = decoded
        .map(|(_, request)| request["TableName"].clone())
        .collect();
    assert_eq!(tables, ["mine_peers"]);
    plugin.set("DecodeTableEntry", json!({}), Duration::from_secs(600));
    let shown = node.run_line("endpoint inspect app web").await?;
    ensure!(shown.done()?.contains("mine_peers"), "{shown:?}");
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow"]
async fn refusing_frozen_and_dead_plugins_are_reported() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 2).await?;
    let _near = ScriptedPlugin::start(&cluster[0].plugin_dir())?;
    cluster[0]
        .run_line("network create app --driver mine")
        .await?
        .done()?;
    let node = &cluster[1];
    until_shown(node, "status --check", 0, "plugin mine is not installed").await?;
    let far = ScriptedPlugin::start(&node.plugin_dir())?;
    until_working(node).await?;

    far.set("EventNotify", json!({"Err": "KeyError"}), AT_ONCE);
    cluster[0]
        .run_line("endpoint create app web --join")
        .await?
        .done()?;
    until_reported(node, "KeyError").await?;
    far.repair();
    until_working(node).await?;
    far.set("GetCapabilities", json!({}), Duration::from_secs(600));
    until_reported(node, "did not respond").await?;
    drop(far);
    until_reported(node, "cannot connect").await?;

    let _far = ScriptedPlugin::start(&node.plugin_dir())?;
    until_working(node).await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow"]
async fn slow_join_names_the_plugin_and_is_undone_when_it_returns() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let plugin = ScriptedPlugin::start(&cluster[0].plugin_dir())?;
    cluster[0]
        .run_line("network create app --driver mine")
        .await?
        .done()?;
    plugin.set("Join", json!({}), Duration::from_secs(36));

    let failed = cluster[0]
        .run_line("endpoint create app web --join")
        .await?;

    failed.refused(6, &["driver mine", "NetworkDriver.Join"])?;
    ensure!(
        failed
            .stderr
            .contains("waiting for the leader or the driver; plugin mine"),
        "{failed:?}"
    );
    until("Leave follows the late Join", async || {
        let methods = plugin.calls().into_iter().map(|(method, _)| method);
        let after: Vec<String> = methods
            .skip_while(|method| !method.ends_with(".Join"))
            .collect();
        Ok(Observation::when(
            after.iter().any(|method| method.ends_with(".Leave")),
            || format!("{after:?}"),
        ))
    })
    .await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow"]
async fn first_check_after_a_start_reports_a_dead_plugin() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    let plugin = ScriptedPlugin::start(&cluster[0].plugin_dir())?;
    let created = cluster[0].run_line("network create app --driver mine");
    created.await?.done()?;
    drop(plugin);

    for command in ["status --check", "status --all --check", "doctor"] {
        cluster[0].stop().await?;
        cluster[0].start()?;
        cluster[0].until_ready().await?;
        cluster.until_leader().await?;
        let shown = cluster[0].run_line(command).await?;

        ensure!(
            shown.code != Some(0) && shown.stdout.contains("plugin mine of network app"),
            "{shown:?}"
        );
    }
    cluster.end().await
}

#[tokio::test]
async fn join_with_the_key_of_another_node_names_the_cause() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 2).await?;
    let plugins = [
        ScriptedPlugin::start(&cluster[0].plugin_dir())?,
        ScriptedPlugin::start(&cluster[1].plugin_dir())?,
    ];
    for plugin in &plugins {
        let entry = json!({"TableName": "mine_peers", "Key": "Z2F0ZXdheQ=="});
        plugin.set("Join", json!({"TableEntries": [entry]}), AT_ONCE);
    }
    let created = cluster[0].run_line("network create app --driver mine");
    created.await?.done()?;
    cluster.create_endpoint(0, "app", "one").await?;
    let node = &cluster[1];
    until_shown(node, "table ls app mine_peers", 0, "gateway").await?;
    until_shown(node, "endpoint ls app", 0, "one").await?;

    let conflict = node
        .run_line("--json endpoint create app two --join")
        .await?;
    let foreign = node.run_line("endpoint join app one").await?;

    let owner = cluster[0].id().await?.to_string();
    for part in ["not_owner", "a key that belongs to node n1", &owner] {
        ensure!(conflict.stderr.contains(part), "{conflict:?}");
    }
    until("the log names the key", async || {
        let is_named = node.logged().contains(r#"table=mine_peers key="gateway""#);
        Ok(Observation::when(is_named, || node.log_tail()))
    })
    .await?;
    foreign.refused(5, &["node n1: run the command there"])?;
    cluster.end().await
}

#[tokio::test]
async fn address_that_two_nodes_have_is_reported() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 2).await?;
    let _plugins = [
        ScriptedPlugin::start(&cluster[0].plugin_dir())?,
        ScriptedPlugin::start(&cluster[1].plugin_dir())?,
    ];
    cluster[0]
        .run_line("network create app --ipam-driver mine")
        .await?
        .done()?;
    until_shown(&cluster[1], "network inspect app --wait", 0, "ready").await?;

    for (at, name) in [(0, "one"), (1, "two")] {
        cluster.create_endpoint(at, "app", name).await?;
    }

    for at in [0, 1] {
        until_shown(
            &cluster[at],
            "status --check",
            6,
            "both have the address 10.200.0.2",
        )
        .await?;
    }
    cluster.end().await
}

async fn until_reported(node: &Node, cause: &str) -> anyhow::Result<()> {
    until_shown(node, "status --check", 6, cause).await?;
    for command in ["plugin ls", "driver ls"] {
        until_shown(node, command, 0, cause).await?;
    }
    let metrics = node.client().metrics().await?;
    ensure!(
        metrics.contains(r#"weft_plugin_up{plugin="mine"} 0"#),
        "{metrics}"
    );
    Ok(())
}

async fn until_working(node: &Node) -> anyhow::Result<()> {
    until("the plugin works", async || {
        let metrics = node.client().metrics().await?;
        let works = metrics.contains(r#"weft_plugin_up{plugin="mine"} 1"#)
            && metrics.contains("weft_problems 0");
        Ok(Observation::when(works, || node.log_tail()))
    })
    .await
}

pub(crate) async fn until_shown(
    node: &Node,
    command: &str,
    code: i32,
    text: &str,
) -> anyhow::Result<()> {
    until(&format!("{command} shows {text}"), async || {
        let shown = node.run_line(command).await?;
        let has_text = shown.stdout.contains(text) || shown.stderr.contains(text);
        Ok(Observation::when(
            shown.code == Some(code) && has_text,
            || format!("{shown:?}"),
        ))
    })
    .await
}
