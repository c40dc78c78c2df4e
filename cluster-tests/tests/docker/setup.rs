//! `weft docker setup` with the configuration of a real engine.

use std::fs;

use anyhow::ensure;
use cluster_tests::cluster::{Engines, IMAGE};
use serde_json::{Value, json};

use super::WEFT;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn containers_get_the_dns_server_that_setup_has_configured() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    let host = engines.host(0);
    let file = host.directory().join("daemon.json");
    let before = json!({ "dns": ["192.0.2.53"], "dns-search": ["kept.example"] });
    fs::write(&file, before.to_string())?;
    let (path, address) = (file.to_string_lossy(), host.address().to_owned());
    let setup = ["docker", "setup", "--yes", "--file", &path];

    host.weft(&[&setup[..], &["--dns", &address]].concat())
        .await?
        .done()?;
    host.stop_engine()?;
    host.start_engine()?;
    host.until_engine().await?;

    let read = ["run", "--rm", IMAGE, "cat", "/etc/resolv.conf"];
    let ran = host.docker(&read).await?;
    let servers = format!("nameserver {address}\nnameserver 192.0.2.53\n");
    ensure!(ran.done()?.contains(&servers), "{ran:?}");
    ensure!(ran.stdout.contains("search kept.example"), "{ran:?}");
    host.weft(&[&setup[..], &["--revert"]].concat())
        .await?
        .done()?;
    ensure!(serde_json::from_slice::<Value>(&fs::read(&file)?)? == before);
    engines.end()
}
