//! Labels and options that begin with `weft.`.

use anyhow::ensure;
use cluster_tests::cluster::Cluster;
use weft::core::keys::KEYS;

use super::WEFT;

#[tokio::test]
async fn key_without_an_effect_is_reported_until_it_is_corrected() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    for line in [
        r#"network create app -o weft.interal=true -o weft.docker={"labels":{"weft.policy":"enforce"}}"#,
        "endpoint create app web --join",
        "endpoint label app web weft.onn=secret weft.network=default weft.probe=no",
    ] {
        cluster[0].run_line(line).await?.done()?;
    }

    cluster[0].stop().await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster.until_leader().await?;
    cluster[0]
        .run_line("network inspect app --wait")
        .await?
        .done()?;

    let status = cluster[0].run_line("status").await?.stdout;
    for part in [
        "option weft.interal of network app has no effect, because it is unknown (the nearest key is weft.internal)",
        "label weft.policy of network app has no effect, because it must be an option of a network",
        "label weft.onn of container web has no effect, because it is unknown (the nearest key is weft.on)",
        "label weft.probe of container web has no effect, because its value must be true or false",
        "label weft.network of container web names none of the networks",
    ] {
        ensure!(status.contains(part), "{part}: {status}");
    }
    for line in [
        "network update app --remove-option weft.interal --remove-option weft.docker",
        "endpoint label app web weft.network=app weft.probe=false",
    ] {
        cluster[0].run_line(line).await?.done()?;
    }
    let status = cluster[0].run_line("status").await?.stdout;
    ensure!(!status.contains("no effect"), "{status}");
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
        include_str!("../../../docs/labels.md").contains(&table),
        "docs/labels.md must have these rows:\n{table}"
    );
}
