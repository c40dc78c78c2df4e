//! Podman 4, for which Weft is a CNI plugin. Needs the root file system of `.ci/engines bookworm`.

use std::path::PathBuf;

use anyhow::ensure;
use cluster_tests::cluster::{EngineHost, Engines, IMAGE};

use super::{
    WEFT,
    instructions::until_status,
    uplinks::{ExpectedWays, ensure_access, until_access, until_open},
};

const USE_CNI: &str =
    r#"printf '[network]\nnetwork_backend = "cni"\n' >>/etc/containers/containers.conf"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker, Podman 4 and nft"]
async fn policy_closes_the_uplink_and_follows_a_rename() -> anyhow::Result<()> {
    let has_root = std::env::var_os("WEFT_ENGINE_ROOT").is_some_and(|root| !root.is_empty());
    ensure!(
        has_root,
        "set WEFT_ENGINE_ROOT to the output of `.ci/engines bookworm`"
    );
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = engines.host(0);
    host.install_podman().await?;
    host.shell(USE_CNI, &[]).await?;
    host.weft(&["network", "create", "app"]).await?.done()?;
    host.podman("weft cni install app", "").await?;
    let db = start(host, "db", "app", "WEFT_ALLOW=web:80").await?;
    let first = start(host, "web", "app", "").await?;
    let second = start(host, "next", "app", "").await?;
    let stranger = start(host, "stranger", "podman", "").await?;
    until_open(&second, &db, &["eth0/4"]).await?;
    until_open(&stranger, &db, &["uplink0/4"]).await?;

    let enforce = ["network", "update", "app", "-o", "weft.policy=enforce"];
    host.weft(&enforce).await?.done()?;
    ensure_access(&[
        (&first, &db, &["eth0/4"]),
        (&second, &db, &[]),
        (&stranger, &db, &[]),
    ])
    .await?;

    let rename = "podman rename web retired; podman rename next web";
    host.podman(rename, "").await?;
    let renamed: &[ExpectedWays<'_>] = &[(&first, &db, &[]), (&second, &db, &["eth0/4"])];
    until_access("the permission follows the name", renamed).await?;
    let status = host.weft(&["status", "--check"]).await?;
    ensure!(!status.done()?.contains("podman rename"), "{status:?}");

    // Weft's `podman inspect` does not find a container in another storage.
    let other = "podman --root $PWD/other --runroot $PWD/run/other --tmpdir $PWD/run/other-tmp";
    let run = format!(
        "podman save {IMAGE} | {other} load
         {other} run --detach --network app --name hidden {IMAGE} sleep 900"
    );
    host.podman(&run, "").await?;
    let warning = "container hidden in network app do not follow `podman rename`";
    until_status(host, warning).await?;

    let remove = format!("podman rm --all --force --time 0; {other} rm --all --force --time 0");
    host.podman(&remove, "").await?;
    engines.end()
}

/// Starts a server with these `CNI_ARGS`, and returns its namespace.
async fn start(
    host: &EngineHost,
    name: &str,
    network: &str,
    args: &str,
) -> anyhow::Result<PathBuf> {
    let run = format!(
        "CNI_ARGS={args} podman run --detach --network {network} --name {name} {IMAGE} httpd -f -h /www >&2
         podman inspect --format {{{{.State.Pid}}}} {name}"
    );
    let pid = host.podman(&run, "").await?;
    Ok(format!("/proc/{}/ns/net", pid.trim()).into())
}
