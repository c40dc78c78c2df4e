//! The precedence of settings, and settings for nodes that come and go.

use std::fs;

use cluster_tests::cluster::{Cluster, Observation, Profile, run, until};
use nix::sys::signal::Signal;

use crate::WEFT;

#[tokio::test]
async fn flags_override_environment_and_environment_overrides_file() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let place = cluster.place().to_owned();
    let listen = cluster[at].address();
    let (file, token) = (place.join("weft.toml"), place.join("token"));
    let text = format!(
        "name = \"of-the-file\"\nlisten = \"{listen}\"\ndata-dir = {:?}\ntoken-file = {token:?}\nlog = \"warn\"\n",
        cluster[at].data_dir()
    );
    fs::write(&file, text)?;

    let mut up = cluster[at].weft();
    up.args(["up", "--init"]).env("WEFT_CONFIG", &file);
    up.env("WEFT_NAME", "of-the-environment");
    cluster[at].start_as(up)?;
    let status = cluster[at].until_ready().await?;

    assert_eq!(status.name.as_str(), "of-the-environment");
    assert_eq!(status.address.ip(), listen.ip());
    let written = fs::read_to_string(&token)?;
    assert_eq!(written.trim(), cluster[at].client().token().await?.token);

    let joins = cluster.add()?;
    let mut up = cluster[joins].up_as("of-the-flag");
    up.args(["--join", &status.address.to_string()])
        .env("WEFT_TOKEN_FILE", &token)
        .env("WEFT_NAME", "of-the-environment");
    cluster[joins].start_as(up)?;
    let joined = cluster[joins].until_ready().await?;
    assert_eq!(joined.name.as_str(), "of-the-flag");
    cluster.until_members(2).await?;
    cluster.end().await
}

#[tokio::test]
async fn invalid_configuration_file_is_reported_with_its_line() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let file = cluster.place().join("weft.toml");
    let refusals = [
        ("name = \"n1\"\nlisten = 7\n", ":2:"),
        ("lisen = \"0.0.0.0:1\"\n", "lisen"),
        ("name = \"\"\n", ":1:"),
        ("[gossip]\nfan-out = 9\n", "expected 0 to 4"),
    ];

    for (text, reported) in refusals {
        fs::write(&file, text)?;
        let mut up = cluster[at].weft();
        up.args(["up", "--init", "--config"]).arg(&file);
        run(up.into(), b"")
            .await?
            .refused(2, &["weft.toml", reported])?;
    }
    fs::remove_file(&file)?;
    let mut up = cluster[at].weft();
    up.args(["up", "--init", "--config"]).arg(&file);
    run(up.into(), b"")
        .await?
        .refused(2, &["cannot read", "weft.toml"])?;
    cluster.end().await
}

#[tokio::test]
async fn subnets_are_allocated_from_the_configured_default_pools() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let mut init = cluster[at].weft();
    init.args(["init", "--name", cluster[at].name(), "--data-dir"]);
    init.arg(cluster[at].data_dir());
    init.args(["--default-address-pool", "base=10.99.0.0/16,size=26"]);
    run(init.into(), b"").await?.done()?;
    cluster[at].start()?;
    cluster[at].until_ready().await?;

    let network = cluster.create_network(at, "app").await?;

    assert_eq!(network.subnets[0].prefix.to_string(), "10.99.0.0/26");
    cluster.end().await
}

#[tokio::test]
async fn node_leaves_on_sigterm_and_joins_again_with_the_replaced_token() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let (first, scaled) = (cluster.add()?, cluster.add()?);
    let file = cluster.place().join("token");
    for node in [first, scaled] {
        cluster[node].set("WEFT_TOKEN_FILE", &file.to_string_lossy());
    }
    cluster.init_at(first).await?;
    let seed = cluster[first].address().to_string();
    let start = async |cluster: &mut Cluster| {
        let mut up = cluster[scaled].up();
        // Without the option, a node that has left does not join again under a service manager.
        up.args(["--join", &seed, "--leave-on-terminate"])
            .env("NOTIFY_SOCKET", file.with_file_name("notify"));
        cluster[scaled].start_as(up)?;
        let id = cluster[scaled].until_ready().await?.node;
        cluster.until_members(2).await?;
        anyhow::Ok(id)
    };
    let id = start(&mut cluster).await?;

    cluster[scaled].signal(Signal::SIGINT)?;
    cluster[scaled].until_ended().await?;
    assert_eq!(start(&mut cluster).await?, id);

    cluster[scaled].stop().await?;
    let token = cluster[first].client().token_rotate().await?.token;
    until("the file has the new token", async || {
        let is_new = fs::read_to_string(&file)?.trim() == token;
        Ok(Observation::when(is_new, || {
            "it has another one".to_owned()
        }))
    })
    .await?;
    assert_ne!(start(&mut cluster).await?, id);
    cluster[scaled].stop().await?;
    cluster.end().await
}
