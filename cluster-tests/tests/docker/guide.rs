//! Runs the commands of `docs/guides/three-servers.md` as printed, while a client sends requests.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use anyhow::{bail, ensure};
use cluster_tests::{
    cluster::{Namespace, SystemdHost, Underlay, inside, run},
    manual::blocks,
};
use futures_util::FutureExt;
use tokio::process::Command;

use super::{WEFT, systemd::INSTALL, traefik::IMPORT_TRAEFIK};

const PAGE: &str = include_str!("../../../docs/guides/three-servers.md");
/// The test has no registry. `redis-check-rdb` is the server under another name.
const IMAGES: &str = r#"
mkdir -p busybox/bin redis/data; cp /bin/busybox busybox/bin
for name in $(/bin/busybox --list | grep -vx busybox); do ln -sf busybox "busybox/bin/$name"; done
tar -C busybox -c . | docker import --change 'ENV PATH=/bin' - busybox
server=$(command -v redis-check-rdb); cp "$server" redis/redis-server
ldd "$server" | grep -o '/[^ ]*' | xargs cp --parents --dereference --target-directory redis
tar -C redis -c . | docker import --change 'WORKDIR /data' --change 'CMD ["/redis-server", "--protected-mode", "no"]' - redis:7"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd-nspawn, Docker, curl, Redis and the programs of .ci/tools"]
async fn before_release_guide_for_three_servers_works_as_printed() -> anyhow::Result<()> {
    let underlay = Underlay::create(1)?;
    let mut hosts = Vec::new();
    for number in 1..=3 {
        let (name, address) = (format!("h{number}"), format!("192.0.2.1{number}"));
        hosts.push(start_host(&name, underlay.switch(), &address).await?);
    }
    let [file] = blocks(PAGE, "yaml")[..] else {
        bail!("the guide must have one Compose file")
    };
    let [init, join, network, front, web, request, update, reboot] = blocks(PAGE, "sh")[..] else {
        bail!("the guide must have eight blocks of commands")
    };
    for host in &hosts {
        host.shell(r#"printf %s "$FILE" >compose.yml"#, &[("FILE", file)])
            .await?;
    }
    import(&hosts[0], IMPORT_TRAEFIK).await?;
    let first = "192.0.2.11".to_owned();
    let token = hosts[0].shell(init, &[("SERVER1", &first)]).await?;
    let variables = [
        ("SERVER1", &*first),
        ("TOKEN", token.lines().last().unwrap_or_default()),
    ];
    for host in &hosts[1..] {
        host.shell(join, &variables).await?;
    }
    hosts[0].shell(network, &variables).await?;
    hosts[0].shell(front, &variables).await?;
    for host in &hosts[1..] {
        host.shell(web, &variables).await?;
    }
    let page = hosts[1].shell(request, &variables).await?;
    ensure!(blocks(PAGE, "text") == [page.as_str()], "{page}");

    let intruder = "docker run --rm --network shop busybox nc db 6379 2>&1 || weft policy denied";
    let denied = hosts[2].shell(intruder, &[]).await?;
    ensure!(denied.contains("6379/tcp"), "{denied}");

    let client = underlay.host(0).path();
    let is_done = Arc::new(AtomicBool::new(false));
    let stop = is_done.clone();
    let request = request
        .replace("$SERVER1", &first)
        .replace("--retry 10 --retry-all-errors", "");
    let load = tokio::task::spawn_blocking(move || {
        let mut pages = Vec::new();
        while !stop.load(Relaxed) {
            pages.push(inside(
                &client,
                &["env", "no_proxy=*", "sh", "-c", &request],
            )?);
        }
        anyhow::Ok(pages)
    });
    let changes = async {
        for host in &hosts[1..] {
            host.shell(update, &variables).await?;
        }
        // The shutdown may end the shell.
        let _ = hosts[2].shell(reboot, &variables).await;
        hosts[2].complete_reboot().await?;
        hosts[2]
            .until("docker ps | grep '(healthy)'; sleep 3")
            .await
    };
    changes.inspect(|_| is_done.store(true, Relaxed)).await?;

    let pages = load.await??;
    let is_counted = |page: &String| {
        page.trim()
            .rsplit(' ')
            .next()
            .is_some_and(|count| count.parse::<u32>().is_ok())
    };
    ensure!(pages.iter().all(is_counted), "{pages:?}");
    ensure!(
        pages
            .last()
            .is_some_and(|page| page.starts_with("version 2")),
        "{pages:?}"
    );
    Ok(())
}

/// Boots a host, and installs the package and the images.
pub(super) async fn start_host(
    name: &str,
    switch: &Namespace,
    address: &str,
) -> anyhow::Result<SystemdHost> {
    let host = SystemdHost::start(WEFT, name, switch, address).await?;
    host.shell(INSTALL, &[]).await?;
    import(&host, IMAGES).await?;
    Ok(host)
}

/// Runs a script on this machine, with the engine of a host.
async fn import(host: &SystemdHost, script: &str) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(&directory);
    command.env("DOCKER_HOST", host.engine_socket()?);
    run(command, b"").await?.done().map(drop)
}
