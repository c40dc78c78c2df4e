//! The life of the Debian package on a host with systemd and Docker.

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Sandbox, SystemdHost, Underlay, repeat_in_guest};

use super::WEFT;

pub(super) const INSTALL: &str = "dpkg --install /share/weft_*.deb";
/// What the package must leave as it was, apart from the firewall.
const STATE: &str = "ip -brief link | grep -o '^[^@ ]*'; ip rule; ip -6 rule
    docker network ls --format '{{.Name}} {{.Driver}}'; pgrep weft || true
    find /run /var/lib /usr/lib /etc -name '*weft*' ! -path '/var/lib/docker/*'; systemctl is-system-running";
const START_CONTAINERS: &str =
    "mkdir -p box/bin; cp /bin/busybox box/bin; chroot box /bin/busybox --install /bin
    echo hello >box/index.html; tar -C box -c . | docker import - box
    docker run --detach --restart always --init --network app --name web box httpd -f -h /
    docker run --detach --restart always --init --name other box sleep inf";
const START_WITH_PODMAN: &str = r#"mkdir -p /usr/local/libexec/netavark; ln -s /usr/bin/weft /usr/local/libexec/netavark/weft
    printf '[containers]\ndefault_ulimits = []\npids_limit = 0\n[engine]\nruntime = "runc"\n' >/etc/containers/containers.conf
    printf '[storage]\ndriver = "vfs"\nrunroot = "/run/containers"\ngraphroot = "/var/lib/containers"\n' >/etc/containers/storage.conf
    tar -C box -c . | podman import --quiet --change 'ENV PATH=/bin' - box
    systemctl enable --now podman-restart; podman network create --driver weft app
    podman run --detach --restart always --stop-signal KILL --cap-add NET_RAW --network app --name pod box sleep inf"#;
const REMOVE_FROM_PODMAN: &str =
    "podman rm --force pod; podman network rm app; rm -r /usr/local/libexec/netavark
    ! weft endpoint ls | grep pod";
const REQUEST: &str = "docker exec web ping -c 1 -W 1 far";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd-nspawn and dpkg-deb"]
async fn package_is_installed_upgraded_and_purged_without_harm_to_the_host() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    let switch = cluster.underlay()?.switch();
    let mut host = SystemdHost::start(WEFT, "h1", switch, "192.0.2.100").await?;
    let before = state(&host).await?;

    install_beside_an_older_program(&host).await?;
    start_without_a_cluster(&host).await?;
    leave(&host).await?;
    init_with_an_old_token(&host, &cluster).await?;
    join_late(&mut host, &cluster).await?;

    cluster[0]
        .run_line("network create app --encrypted")
        .await?
        .done()?;
    let _far = Sandbox::join(&cluster[0], "app", "far").await?;
    host.until("docker network inspect app").await?;
    host.shell(START_CONTAINERS, &[]).await?;
    host.until(REQUEST).await?;
    host.shell(START_WITH_PODMAN, &[]).await?;
    host.shell("systemctl reboot --no-block", &[]).await?;
    host.complete_reboot().await?;
    host.until(REQUEST).await?;
    host.until("podman exec pod ping -c 1 -W 1 far").await?;
    host.shell(REMOVE_FROM_PODMAN, &[]).await?;

    upgrade(&host).await?;
    hang_engine(&host).await?;
    remove_and_install(&host).await?;
    join_again_late(&mut host, &cluster).await?;
    purge(&host).await?;

    host.shell("docker rm --force web other job", &[]).await?;
    purge_while_docker_is_stopped(&host).await?;
    let after = state(&host).await?;
    let states = [("BEFORE", &*before), ("AFTER", &*after)];
    host.shell(r#"diff <(echo "$BEFORE") <(echo "$AFTER")"#, &states)
        .await?;
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd-nspawn, dpkg-deb and the packages of cluster-tests/guest"]
async fn before_release_package_does_no_harm_with_the_kernel_of_debian() -> anyhow::Result<()> {
    SystemdHost::prepare_guest(WEFT).await?;

    repeat_in_guest("package_is_installed_upgraded_and_purged")
        .await
        .map(drop)
}

#[test]
fn comparison_of_firewalls_ignores_only_the_order_of_chains_and_tables() {
    let chain = |name: &str, rules: &str| format!("\tchain {name} {{\n{rules}\t}}\n");
    let table = |name: &str, chains: &[&str]| format!("table {name} {{\n{}}}\n", chains.join("\n"));
    let first = chain("a", "\t\taccept\n\t\tdrop\n");
    let second = chain("b", "\t\treturn\n");
    let nat = table("ip nat", &[&second]);
    let filter = |chains: &[&str]| ordered_rules(&(table("ip filter", chains) + &nat));
    let original = filter(&[&first, &second]);

    let reordered = nat.clone() + &table("ip filter", &[&second, &first]);
    let swapped = chain("a", "\t\tdrop\n\t\taccept\n");
    let moved = [
        chain("a", "\t\taccept\n"),
        chain("b", "\t\tdrop\n\t\treturn\n"),
    ];

    assert_eq!(ordered_rules(&reordered), original);
    assert_ne!(filter(&[&swapped, &second]), original);
    assert_ne!(filter(&[&moved[0], &moved[1]]), original);
}

async fn state(host: &SystemdHost) -> anyhow::Result<String> {
    let ruleset = host.shell("nft --stateless list ruleset", &[]).await?;
    Ok(ordered_rules(&ruleset) + &host.shell(STATE, &[]).await?)
}

/// Returns each line of a rule set with its table and chain. The rules of a chain keep their order. Tables and chains are sorted,
/// because Docker creates them in another order after a restart.
fn ordered_rules(ruleset: &str) -> String {
    let (mut table, mut chain) = ("", "");
    let mut lines = Vec::new();
    for line in ruleset
        .lines()
        .filter(|line| !["", "}"].contains(&line.trim()))
    {
        if !line.starts_with('\t') {
            (table, chain) = (line, "");
        } else if !line.starts_with("\t\t") {
            chain = line.trim();
        }
        lines.push((table, chain, line.trim()));
    }
    lines.sort_by_key(|&(table, chain, _)| (table, chain));
    let lines = lines.iter();
    lines
        .map(|(table, chain, line)| format!("{table} {chain} {line}\n"))
        .collect()
}

async fn install_beside_an_older_program(host: &SystemdHost) -> anyhow::Result<()> {
    let script = format!("cp /bin/false /usr/local/bin/weft; {INSTALL}");

    let printed = host.shell(&script, &[]).await?;

    ensure!(
        printed.contains("/usr/local/bin/weft takes precedence"),
        "{printed}"
    );
    let unit = "systemctl show --value --property ExecStart weft | grep path=/usr/bin/weft
        dpkg --verify weft; test -s /usr/share/doc/weft/copyright; rm /usr/local/bin/weft";
    host.shell(unit, &[]).await.map(drop)
}

async fn start_without_a_cluster(host: &SystemdHost) -> anyhow::Result<()> {
    host.shell("! systemctl enable --now weft", &[]).await?;

    host.until("journalctl --unit weft --priority err | grep 'does not belong to a cluster'")
        .await?;
    let advice = host.shell("weft doctor || true", &[]).await?;
    ensure!(
        advice.contains("`weft init`") && advice.contains("systemctl restart weft"),
        "{advice}"
    );
    let refused = r#"echo 'token = "wrong"' >>/etc/weft.toml; systemctl restart weft || true
        weft doctor | grep 'has ended.*token' | grep -v 'does not belong'; sed -i '$d' /etc/weft.toml"#;
    host.shell(refused, &[]).await?;
    let masked = "weft init; systemctl mask weft; weft doctor | sed -n 's/^ *fix: //p' | grep systemctl | sh -e";
    host.shell(masked, &[]).await?;
    host.until("weft status --check").await?;
    let log = host
        .shell(
            "journalctl --unit weft --priority info..info --output cat",
            &[],
        )
        .await?;
    ensure!(
        log.lines().any(|line| line.trim().starts_with("INFO")),
        "{log}"
    );
    Ok(())
}

async fn leave(host: &SystemdHost) -> anyhow::Result<()> {
    host.shell("weft network create first", &[]).await?;
    host.until("docker network inspect first").await?;
    host.shell("docker network create docker_gwbridge", &[])
        .await?;

    host.shell("weft leave --force", &[]).await?;
    host.until("! systemctl is-active weft").await?;
    // The operator's own bridge has stayed.
    host.shell(
        "systemctl restart docker; docker network rm docker_gwbridge",
        &[],
    )
    .await?;

    host.until("systemctl status weft | grep 'has left its cluster'")
        .await?;
    host.until("! systemctl is-active weft && systemctl is-system-running")
        .await
        .map(drop)
}

/// A host that has joined keeps its token in the settings.
async fn init_with_an_old_token(host: &SystemdHost, cluster: &Cluster) -> anyhow::Result<()> {
    let token = cluster[0].client().token().await?.token;
    let settings = format!("join = [\"{}\"]\ntoken = \"{token}\"", cluster[0].address());
    let script = r#"cp /etc/weft.toml original; echo "$SETTINGS" >>/etc/weft.toml
        weft init | grep systemctl | sh -e; weft network create alone"#;

    host.shell(script, &[("SETTINGS", &settings)]).await?;

    host.until("docker network inspect alone; weft status --check")
        .await?;
    cluster[0].run_line("status --check").await?.done()?;
    host.shell(
        "weft leave --force; systemctl stop weft; cp original /etc/weft.toml",
        &[],
    )
    .await
    .map(drop)
}

/// The host boots while its seed is unreachable.
async fn join_late(host: &mut SystemdHost, cluster: &Cluster) -> anyhow::Result<()> {
    let token = cluster[0].client().token().await?.token;
    let seed = cluster[0].address();
    let settings = format!("join = [\"{seed}\"]\ntoken = \"{token}\"\nwireguard = \"userspace\"");
    let script =
        "rm -r /var/lib/weft; echo \"$SETTINGS\" >>/etc/weft.toml; systemctl reboot --no-block";
    cluster.underlay()?.plug(0, false)?;

    host.shell(script, &[("SETTINGS", &settings)]).await?;
    host.complete_reboot().await?;

    // Without the report of readiness, systemd would have ended the daemon before it started Docker.
    let waits =
        "systemctl is-active docker; test $(systemctl show --value --property NRestarts weft) = 0
        systemctl status weft | grep 'Status:.*joining through'";
    host.shell(waits, &[]).await?;
    cluster.underlay()?.plug(0, true)?;
    host.until("systemctl status weft | grep 'Status:.*this node is up'")
        .await?;
    // A machine that is itself a container may not be permitted to lower the score.
    let protected = "test $(systemctl show --value --property OOMScoreAdjust weft) -lt 0
        test $(systemctl show --value --property OOMPolicy weft) = continue
        if choom --adjust -1 true; then
            test $(cat /proc/$(systemctl show --value --property MainPID weft)/oom_score_adj) -lt 0
        fi";
    host.shell(protected, &[]).await.map(drop)
}

async fn upgrade(host: &SystemdHost) -> anyhow::Result<()> {
    let script = format!(
        "docker exec web sh -c 'ping -i 0.05 far >/pings & echo $! >/pid'
        {INSTALL}
        until weft status --check; do sleep 0.2; done
        docker exec web sh -c 'kill -INT $(cat /pid); cat /pings' >pings"
    );

    host.shell(&script, &[]).await?;

    // On a busy host, one answer can overtake another.
    let sorted = "grep -o 'seq=[0-9]*' pings | sort --version-sort";
    let answers = host.shell(sorted, &[]).await?;
    let mut numbered = answers.lines().enumerate();
    ensure!(
        !answers.is_empty() && numbered.all(|(number, line)| line == format!("seq={number}")),
        "{answers}"
    );
    let status = host
        .shell("weft status | grep 'former program'", &[])
        .await?;
    let remedy = status.split('`').nth(1).unwrap_or("false");
    host.shell(remedy, &[]).await?;
    host.until(&format!("{REQUEST}; ! weft status | grep 'former program'"))
        .await
        .map(drop)
}

async fn hang_engine(host: &SystemdHost) -> anyhow::Result<()> {
    host.shell("kill -STOP $(cat /run/docker.pid)", &[]).await?;

    host.until("weft doctor | grep 'engine runs, but has not answered'")
        .await?;

    host.shell("kill -CONT $(cat /run/docker.pid)", &[]).await?;
    host.until("weft doctor | grep 'engine *not checked.*to the outside'")
        .await
        .map(drop)
}

async fn remove_and_install(host: &SystemdHost) -> anyhow::Result<()> {
    let second_name = "docker network create --driver weft --ipam-driver weft --ipam-opt weft.network=app --internal quiet
        docker run --name job --network quiet box true";
    host.shell(second_name, &[]).await?;

    let script = format!("dpkg --remove weft; {INSTALL}; docker restart web");
    host.shell(&script, &[]).await?;

    host.until(REQUEST).await?;
    host.shell("docker start --attach job", &[]).await.map(drop)
}

/// The host has lost its data directory, and boots while its seed is unreachable. Docker still has Weft's networks.
async fn join_again_late(host: &mut SystemdHost, cluster: &Cluster) -> anyhow::Result<()> {
    let script = r#"systemctl stop docker weft; rm -r /var/lib/weft; echo 'name = "again"' >>/etc/weft.toml
        systemctl reboot --no-block"#;
    cluster.underlay()?.plug(0, false)?;

    host.shell(script, &[]).await?;
    host.complete_reboot().await?;

    host.until("docker exec other true").await?;
    cluster.underlay()?.plug(0, true)?;
    host.until(REQUEST).await.map(drop)
}

/// The settings are invalid, the data directory is a mount point, and the administrator has forbidden packages to stop services.
async fn purge(host: &SystemdHost) -> anyhow::Result<()> {
    let script = r"echo 'typo = 1' >>/etc/weft.toml; mount --bind /var/lib/weft /var/lib/weft
        printf '#!/bin/sh\nexit 101\n' | install /dev/stdin /usr/sbin/policy-rc.d
        dpkg --purge weft || true";
    let printed = host.shell(script, &[]).await?;
    let remedy = printed
        .split_once("purge again: ")
        .and_then(|(_, rest)| rest.lines().next());

    host.shell(remedy.context(printed.clone())?, &[]).await?;

    host.shell("umount /var/lib/weft; rmdir /var/lib/weft", &[])
        .await
        .map(drop)
}

async fn purge_while_docker_is_stopped(host: &SystemdHost) -> anyhow::Result<()> {
    let script = format!(
        "rm /usr/sbin/policy-rc.d; {INSTALL}; weft init; systemctl start weft; weft network create last"
    );
    host.shell(&script, &[]).await?;
    host.until("docker network inspect last").await?;
    let script = "docker run --name idle --network last box true; systemctl stop docker.socket docker; dpkg --purge weft";
    let printed = host.shell(script, &[]).await?;
    let remedy = printed
        .split_once("To remove them: ")
        .and_then(|(_, rest)| rest.lines().next());

    host.shell(remedy.context(printed.clone())?, &[]).await?;

    let script = "docker rm idle; systemctl restart docker
        journalctl _SYSTEMD_INVOCATION_ID=$(systemctl show --value --property InvocationID docker)";
    let log = host.shell(script, &[]).await?;
    ensure!(
        log.contains("API listen") && !log.contains("locate plugin"),
        "{log}"
    );
    Ok(())
}
