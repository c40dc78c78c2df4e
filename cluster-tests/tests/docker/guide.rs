//! Runs the commands of `docs/guides/three-servers.md` as printed, while a client sends requests.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use anyhow::{bail, ensure};
use cluster_tests::{
    cluster::{EngineHost, Engines, Observation, inside, until},
    manual::blocks,
};
use futures_util::FutureExt;

use super::{WEFT, traefik::import_traefik};

const PAGE: &str = include_str!("../../../docs/guides/three-servers.md");
/// Gives a host its own configuration file, a `systemctl` that starts the daemon, and a `reboot` that the test completes.
const PREPARE: &str = r#"
mkdir -p etc work; mount -t overlay etc -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/work" /etc
mount --bind resolv.conf /etc/resolv.conf; touch /etc/weft.toml
printf '#!/bin/sh\nsetsid weft up --config /etc/weft.toml >>/var/log/weft.log 2>&1 </dev/null &\ncase "$*" in *--no-block*) exit; esac\nuntil weft status; do sleep 1; done >/dev/null 2>&1\n' >bin/systemctl
printf '#!/bin/sh\ndocker ps -q | xargs docker stop\n' >bin/reboot
chmod +x bin/systemctl bin/reboot"#;
/// The test has no registry. `redis-check-rdb` is the server under another name.
const IMAGES: &str = r#"
mkdir -p busybox/bin redis/data; cp /bin/busybox busybox/bin
for name in $(/bin/busybox --list | grep -vx busybox); do ln -sf busybox "busybox/bin/$name"; done
tar -C busybox -c . | docker import --change 'ENV PATH=/bin' - busybox
server=$(command -v redis-check-rdb); cp "$server" redis/redis-server
ldd "$server" | grep -o '/[^ ]*' | xargs cp --parents --dereference --target-directory redis
tar -C redis -c . | docker import --change 'WORKDIR /data' --change 'CMD ["/redis-server", "--protected-mode", "no"]' - redis:7"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker, curl, Redis and the programs of .ci/tools"]
async fn before_release_guide_for_three_servers_works_as_printed() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 3).await?;

    let outcome = follow_guide(&mut engines).await;

    // Also after a failure, so that no container and no daemon remains.
    for host in engines.hosts().iter().rev() {
        host.shell(
            "docker ps -aq | xargs -r docker rm --force; weft leave --force",
            &[],
        )
        .await?;
    }
    outcome?;
    engines.end()
}

async fn follow_guide(engines: &mut Engines) -> anyhow::Result<()> {
    let [file] = blocks(PAGE, "yaml")[..] else {
        bail!("the guide must have one Compose file")
    };
    let [init, join, network, front, web, request, update, reboot] = blocks(PAGE, "sh")[..] else {
        bail!("the guide must have eight blocks of commands")
    };
    let hosts = engines.hosts();
    for host in hosts {
        prepare(host).await?;
        host.shell(IMAGES, &[]).await?;
        host.shell(r#"printf %s "$FILE" >compose.yml"#, &[("FILE", file)])
            .await?;
    }
    import_traefik(&hosts[0]).await?;
    let first = hosts[0].address().to_owned();
    let token = run(&hosts[0], init, &[("SERVER1", &first)]).await?;
    let variables = [
        ("SERVER1", &*first),
        ("TOKEN", token.lines().last().unwrap_or_default()),
    ];
    for host in &hosts[1..] {
        run(host, join, &variables).await?;
    }
    run(&hosts[0], network, &variables).await?;
    run(&hosts[0], front, &variables).await?;
    for host in &hosts[1..] {
        run(host, web, &variables).await?;
    }
    let page = run(&hosts[1], request, &variables).await?;
    ensure!(blocks(PAGE, "text") == [page.as_str()], "{page}");

    let intruder = "docker run --rm --network shop busybox nc db 6379 2>&1 || weft policy denied";
    let denied = run(&hosts[2], intruder, &[]).await?;
    ensure!(denied.contains("6379/tcp"), "{denied}");

    let client = format!("/proc/{}/ns/net", hosts[0].engine_pid().unwrap_or_default());
    let is_done = Arc::new(AtomicBool::new(false));
    let stop = is_done.clone();
    let request = request
        .replace("$SERVER1", &first)
        .replace("--retry 10 --retry-all-errors", "");
    let load = tokio::task::spawn_blocking(move || {
        let mut pages = Vec::new();
        while !stop.load(Relaxed) {
            pages.push(inside(
                client.as_ref(),
                &["env", "no_proxy=*", "sh", "-c", &request],
            )?);
        }
        anyhow::Ok(pages)
    });
    let changes = async {
        for host in &engines.hosts()[1..] {
            run(host, update, &variables).await?;
        }
        run(&engines.hosts()[2], reboot, &variables).await?;
        engines.reboot(2).await?;
        let host = engines.host(2);
        host.start_engine()?;
        until("the host has booted", async || {
            let socket = host.directory().join("run/docker.sock");
            Ok(Observation::when(socket.exists(), String::new))
        })
        .await?;
        prepare(host).await?;
        run(host, "systemctl start weft; until docker ps | grep -q '(healthy)'; do sleep 1; done; sleep 3", &[]).await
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

pub(super) async fn prepare(host: &EngineHost) -> anyhow::Result<()> {
    host.use_default_paths().await?;
    host.shell(PREPARE, &[]).await.map(drop)
}

/// Version 1 of Compose has another name, and cannot wait.
pub(super) async fn run(
    host: &EngineHost,
    block: &str,
    variables: &[(&str, &str)],
) -> anyhow::Result<String> {
    let compose = r#"export no_proxy='*'
    if ! docker compose version >/dev/null 2>&1; then docker() {
        [ "$1" = compose ] || { command docker "$@"; return; }
        shift; docker-compose $(echo "$@" | sed 's/--wait//')
        while command docker ps | grep -q 'health: starting'; do sleep 1; done
    }; fi"#;
    host.shell(&format!("{compose}\n{block}"), variables).await
}
