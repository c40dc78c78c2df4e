//! Table entries that end with their container.

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};

use super::{WEFT, until_driver};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn entry_ends_with_its_container_but_not_with_a_rename() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;
    let [first, second] = engines.hosts() else {
        anyhow::bail!("expected two hosts")
    };
    first.weft(&["network", "create", "app"]).await?.done()?;
    until_driver(first, "app", "weft").await?;
    let names = ["disconnected", "removed", "renamed", "restarted"];
    for name in names {
        let options = ["run", "--detach", "--name", name, "--network", "app"];
        let command = ["--stop-signal", "KILL", IMAGE, "sleep", "600"];
        first
            .docker(&[&options[..], &command].concat())
            .await?
            .done()?;
        let put = [
            "table",
            "put",
            "app",
            "t",
            name,
            "v",
            "--endpoint",
            name,
            "--wait",
        ];
        first.weft(&put).await?.done()?;
    }
    until_keys(second, &names).await?;

    for line in [
        "rename renamed other",
        "network disconnect app disconnected",
        "rm --force removed",
        "restart restarted",
    ] {
        first
            .docker(&Vec::from_iter(line.split(' ')))
            .await?
            .done()?;
    }

    until_keys(second, &["renamed"]).await?;
    first.docker(&["stop", "other"]).await?.done()?;
    until_keys(second, &[]).await?;
    engines.end()
}

async fn until_keys(host: &EngineHost, expected: &[&str]) -> anyhow::Result<()> {
    until(&format!("the keys are {expected:?}"), async || {
        let entries = host.client().entries("app", "t").await?;
        let keys = Vec::from_iter(entries.iter().filter_map(|entry| entry.key.as_text()));
        Ok(Observation::when(keys == expected, || format!("{keys:?}")))
    })
    .await
}
