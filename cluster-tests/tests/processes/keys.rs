//! Labels and options that begin with `weft.`.

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Observation, until};
use weft::core::keys::{COMPOSE_NODE, KEYS, KeyPlace, LABELS};

use super::WEFT;

#[tokio::test]
async fn key_without_an_effect_is_reported_until_it_is_corrected() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    for line in [
        r#"network create app -o weft.interal=true -o weft.docker={"labels":{"weft.policy":"enforce"}}"#,
        "endpoint create app web --join",
        "endpoint label app web weft.onn=secret weft.network=default weft.probe=no",
        "network create none --driver null",
        "endpoint create none db --join",
        "endpoint label none db weft.allow=web Weft.Probe=false weft.probe=true",
    ] {
        cluster[0].run_line(line).await?.done()?;
    }

    cluster[0].stop().await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster.until_leader().await?;
    cluster[0]
        .run_line("network inspect none --wait")
        .await?
        .done()?;

    let status = cluster[0].run_line("status").await?.stdout;
    for part in [
        "option weft.interal of network app has no effect, because it is unknown (the nearest key is weft.internal)",
        "label weft.policy of network app has no effect, because it must be an option of a network",
        "label weft.onn of container web has no effect, because it is unknown (the nearest key is weft.on)",
        "label weft.probe of container web has no effect, because its value must be true or false",
        "label weft.network of container web names none of the networks",
        "label Weft.Probe of container db has no effect, because the same key",
        "container db in network none has no effect, because a policy needs the driver overlay",
    ] {
        ensure!(status.contains(part), "{part}: {status}");
    }
    for line in [
        "network update app --remove-option weft.interal --remove-option weft.docker",
        "endpoint label app web weft.network=app weft.probe=false",
        "endpoint rm none db",
    ] {
        cluster[0].run_line(line).await?.done()?;
    }
    let status = cluster[0].run_line("status").await?.stdout;
    ensure!(!status.contains("no effect"), "{status}");
    cluster.end().await
}

#[tokio::test]
async fn invalid_value_of_each_key_is_refused_or_reported() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let node = &cluster[0];
    node.run_line("network create app").await?.done()?;

    // Each text is a valid prefix of labels, and the label of Compose nodes takes any value.
    let keys = KEYS
        .iter()
        .filter(|key| key.of_user.is_some() && ![LABELS, COMPOSE_NODE].contains(&key.name));
    for (number, key) in keys.enumerate() {
        let name = format!("key{number}x");
        let mut lines = Vec::new();
        if key.places.contains(&KeyPlace::ContainerLabel) {
            node.run_line(&format!("endpoint create app {name} --join"))
                .await?
                .done()?;
            lines.push(format!("endpoint label app {name} {}=?", key.name));
        }
        if key.places.contains(&KeyPlace::NetworkOption) {
            lines.push(format!("network create {name} -o {}=?", key.name));
        }
        for line in lines {
            let ran = node.run_line(&line).await?;
            if ran.code != Some(0) {
                ran.refused(2, &[key.name])?;
                continue;
            }
            until(&format!("the status reports `{line}`"), async || {
                let status = node.run_line("status").await?.stdout;
                Ok(Observation::when(status.contains(&name), || status))
            })
            .await?;
        }
    }
    cluster.end().await
}

#[test]
fn manual_has_the_table_of_keys() {
    let rows = KEYS.iter().filter_map(|key| {
        let of_user = key.of_user.as_ref()?;
        let places = Vec::from_iter(key.places.iter().map(ToString::to_string)).join(", or ");
        Some(format!(
            "| `{}` | {places} | {} | {} |\n",
            key.name, of_user.values, of_user.effect
        ))
    });
    let table = format!("|---|\n{}\n", String::from_iter(rows));

    assert!(
        include_str!("../../../docs/reference/labels.md").contains(&table),
        "docs/reference/labels.md must have these rows:\n{table}"
    );
}
