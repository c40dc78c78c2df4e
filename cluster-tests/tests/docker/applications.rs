//! A Redis Cluster, and nginx in front of replicas: one Compose file on three hosts, and no other configuration.

use std::collections::BTreeSet;

use cluster_tests::cluster::{EngineHost, Engines, Observation, until};

use super::{WEFT, images, step};

/// In Debian, `redis-server` is a link to `redis-check-rdb`.
const RECIPE: &str = r#"add redis-check-rdb redis-server
add redis-cli redis-cli
add nginx nginx
mkdir -p run var/lib/nginx var/log/nginx
echo nobody:x:65534:65534::/: > etc/passwd
echo nogroup:x:65534: > etc/group
echo 'daemon off; events {}
http { server { resolver 127.0.0.11; location / { set $replicas web; proxy_pass http://$replicas; } } }' > etc/nginx.conf"#;
const COMPOSE_FILE: &str = r#"version: "2.4"
services:
  redis:
    image: applications
    command: redis-server --cluster-enabled yes --appendonly yes --protected-mode no
    restart: always
  web:
    image: applications
    command: sh -c "echo $$HOSTNAME > /www/index.html && exec httpd -f -h /www"
    stop_signal: SIGKILL
    restart: always
  proxy:
    image: applications
    command: nginx -c /etc/nginx.conf
    ports: ["8080:80"]
    restart: always
networks:
  default: {driver: weft, ipam: {driver: weft}}
"#;
/// Creates the cluster from the addresses that the name of the service has. Fails if there are fewer than three.
const CREATE_CLUSTER: &str = r"redis-cli --cluster-yes --cluster create \
    $(nslookup -type=a redis. | busybox sed -n 's/^Address: \([0-9.]*\)$/\1:6379/p')";
/// One key in each third of the hash slots, and thus on each host.
const KEYS: &str = "a b c";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker, Redis and nginx"]
async fn redis_cluster_and_nginx_survive_restart_and_reboot() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 3).await?;
    engines.start_weft().await?;
    images::import(engines.hosts(), "applications", RECIPE).await?;

    step(applications_start_from_one_file(&engines)).await?;
    step(applications_survive_a_restart_of_an_engine(&mut engines)).await?;
    step(applications_survive_a_reboot(&mut engines)).await?;
    engines.end()
}

async fn applications_start_from_one_file(engines: &Engines) -> anyhow::Result<()> {
    for host in engines.hosts() {
        host.compose("shop", COMPOSE_FILE, "up --detach").await?;
    }
    let first = &engines.hosts()[0];
    until("the Redis Cluster is created", async || {
        in_redis(first, CREATE_CLUSTER).await?;
        Ok(Observation::Satisfied(()))
    })
    .await?;
    let set = format!("for key in {KEYS}; do redis-cli -c set $key stored-$key; done");
    until_redis_prints(first, &set, "OK\nOK\nOK\n").await?;

    until_applications_work(engines).await
}

async fn applications_survive_a_restart_of_an_engine(engines: &mut Engines) -> anyhow::Result<()> {
    let host = engines.host(1);
    host.stop_engine()?;
    host.start_engine()?;
    host.until_engine().await?;

    until_applications_work(engines).await
}

async fn applications_survive_a_reboot(engines: &mut Engines) -> anyhow::Result<()> {
    engines.reboot(0).await?;
    let host = engines.host(0);
    host.start_weft(&[])?;
    host.until_up().await?;
    host.start_engine()?;
    host.until_engine().await?;

    until_applications_work(engines).await
}

/// Waits until each Redis node leads to all keys, and each proxy to all replicas.
async fn until_applications_work(engines: &Engines) -> anyhow::Result<()> {
    let get = format!("for key in {KEYS}; do redis-cli -c get $key; done");
    let mut replicas = BTreeSet::new();
    for host in engines.hosts() {
        until_redis_prints(host, &get, "stored-a\nstored-b\nstored-c\n").await?;
        let name = ["inspect", "--format", "{{.Config.Hostname}}", "shop_web_1"];
        replicas.insert(host.docker(&name).await?.done()?.to_owned());
    }
    for host in engines.hosts() {
        let mut seen = BTreeSet::new();
        let what = format!("the proxy of {} uses {replicas:?}", host.name());
        until(&what, async || {
            let get = ["busybox", "wget", "-qO-", "http://127.0.0.1:8080/"];
            seen.insert(host.command(&get).await?.done()?.to_owned());
            Ok(Observation::when(seen == replicas, || format!("{seen:?}")))
        })
        .await?;
    }
    Ok(())
}

async fn until_redis_prints(host: &EngineHost, script: &str, expected: &str) -> anyhow::Result<()> {
    let what = format!("`{script}` prints {expected:?} on {}", host.name());
    until(&what, async || {
        let printed = in_redis(host, script).await?;
        Ok(Observation::when(printed == expected, || printed))
    })
    .await
}

async fn in_redis(host: &EngineHost, script: &str) -> anyhow::Result<String> {
    let exec = ["exec", "shop_redis_1", "sh", "-c", script];
    Ok(host.docker(&exec).await?.done()?.to_owned())
}
