//! Faults in namespaces, and what `weft trace`, `weft doctor`, `weft status --all` and `weft debug` report for them.

use std::{net::TcpListener, path::Path, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, FakeClock, Namespace, Node, Observation, Release, Underlay, inside, open_in,
    repeat_in_guest, run, until,
};
use serde_json::Value;
use tokio::{io::AsyncWriteExt, process::Command};
use weft::api::http::services::UpdateEndpoint;

use super::{
    WEFT, join,
    servers::{Backend, addresses, create_network, until_served_by, weft},
};

/// The connection of most tests, from the first node to the second.
const TO_SERVER: &str = "client server --port 80";

/// Lays the files of ufw and firewalld over those of this machine. It needs a mount namespace.
const WITH_FIREWALLS: &str = r#"
    mount -t tmpfs lab /run; mkdir /run/etc /run/work /run/dbus /run/data
    files=$(dirname "$(command -v traefik)")/firewalls
    mount -t overlay lab -o "lowerdir=$files/etc:/etc,upperdir=/run/etc,workdir=/run/work" /etc
    mount -t overlay lab -o "lowerdir=$files/usr:/usr" /usr
    [ ! -d "$files/lib" ] || mount -t overlay lab -o "lowerdir=$files/lib:/lib" /lib"#;
pub(super) const START_UFW: &str = "cp /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf /etc/ufw; sed -i '/^IPT_SYSCTL/d' /etc/default/ufw; ufw --force enable";
pub(super) const START_FIREWALLD: &str = "
    # This bus starts no services of the machine, such as polkit, which lacks the actions of an unpacked firewalld.
    [ ! -d /usr/share/dbus-1/system-services ] || mount -t tmpfs lab /usr/share/dbus-1/system-services
    dbus-daemon --system --fork --nopidfile >/dev/null
    firewalld --nofork --nopid --log-file /run/log >/run/output 2>&1 &
    for _ in $(seq 200); do nft list chain inet firewalld filter_IN_public >/dev/null 2>&1 && firewall-cmd -q --state && break; sleep 0.3; done";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn trace_names_faults_of_containers_and_services() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    create_network(&cluster, "--ipv6").await?;
    cluster.create_network(0, "other").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let server = Backend::start(&cluster[1], "server").await?;
    let _stranger = join(&cluster, 0, "other", "stranger").await?;
    let service = weft(&cluster[0], "service create app web --port 81:80").await?;
    let (asked, six) = (&cluster[2], server.addresses[1]);
    for line in [
        TO_SERVER,
        "server client",
        "client web --port 81",
        "client web.app.weft.internal --port 81",
        "client tasks.web --port 80",
        "client server --port 80/udp",
    ] {
        until_passed(asked, line).await?;
    }
    until_passed(asked, &format!("client.app@n1 {six} --port 80")).await?;

    let local = open_in(server.sandbox.path(), || TcpListener::bind("127.0.0.1:90"))?;
    until_failed(
        asked,
        "client server --port 90",
        "socket",
        "only on 127.0.0.1:90",
    )
    .await?;
    drop(local);
    until_failed(asked, "client server --port 90", "socket", "no program").await?;
    until_failed(asked, "stranger server", "name", "different networks").await?;
    until_failed(asked, "client nobody", "name", "no running container").await?;
    until_failed(
        asked,
        "client web --port 80",
        "service",
        "does not have port",
    )
    .await?;
    asked
        .run_line("trace nobody server")
        .await?
        .refused(4, &["nobody"])?;
    weft(&cluster[1], "endpoint drain server").await?;
    let undo = until_failed(asked, "client web", "service", "is drained").await?;
    weft(&cluster[1], undo.trim_start_matches("weft ")).await?;
    let unhealthy = UpdateEndpoint {
        healthy: Some(false),
        ..UpdateEndpoint::default()
    };
    (cluster[1]
        .client()
        .endpoint_update("app", "server", &unhealthy))
    .await?;
    until_failed(asked, "client web", "service", "is unhealthy").await?;
    let healthy = UpdateEndpoint {
        healthy: Some(true),
        ..UpdateEndpoint::default()
    };
    let api = cluster[1].client();
    api.endpoint_update("app", "server", &healthy).await?;

    // The printed command corrects each of these.
    let (to, from) = (server.addresses[0], client.address);
    let closed = "nft 'add table ip own; add chain ip own in { type filter hook input priority 0; policy drop; }'";
    for (sandbox, fault, step, cause) in [
        (
            &client.sandbox,
            format!("ip route add {to} dev lo"),
            "route",
            "instead of eth0",
        ),
        (
            &server.sandbox,
            format!("ip route add unreachable {from}"),
            "container",
            "no route",
        ),
        (
            &server.sandbox,
            closed.to_owned(),
            "container",
            "drops the port",
        ),
        (
            &client.sandbox,
            "ip link set eth0 down".to_owned(),
            "address",
            "is down",
        ),
    ] {
        shell(&sandbox.path(), &fault)?;
        let fix = until_failed(asked, TO_SERVER, step, cause).await?;
        shell(&sandbox.path(), &fix)?;
        until_passed(asked, TO_SERVER).await?;
    }

    shell(&client.sandbox.path(), "ip -4 route flush dev eth0")?;
    let fix = until_failed(asked, "client web --port 81", "route", "no route").await?;
    shell(&client.sandbox.path(), &fix)?;
    until_served_by(&client.sandbox, (addresses(&service)?[0], 81), &["server"]).await?;

    // The daemon would repair an entry that is deleted only once.
    let network = format!("--net={}", cluster[0].namespaces().join("1").display());
    let mut deleting = Command::new("nsenter");
    deleting
        .args([&network, "bridge", "-force", "-batch", "-"])
        .kill_on_drop(true);
    let mut deleting = deleting
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let mut input = deleting.stdin.take().context("no input")?;
    let mac = asked.client().endpoint("app", "server").await?.endpoint.mac;
    let delete = async {
        let line = format!("fdb del {mac} dev vx-4096 self\n");
        while input.write_all(line.as_bytes()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let reported = async {
        until_failed(asked, TO_SERVER, "forwarding", "forwarding entry").await?;
        until_printed(
            asked,
            "debug verify",
            1,
            &["n1", "forwarding entry", "is missing"],
        )
        .await
    };
    tokio::select! {
        () = delete => anyhow::bail!("bridge has ended"),
        reported = reported => drop(reported?),
    }
    until_printed(asked, "debug verify", 0, &["3 nodes have the same"]).await?;

    // A daemon that is away does not disconnect its containers.
    cluster[1].kill().await?;
    let away = "daemon is away";
    until_printed(&cluster[0], &format!("trace {TO_SERVER}"), 0, &[away]).await?;
    until_printed(
        &cluster[0],
        "status --all --check",
        6,
        &["no answer from n2", away],
    )
    .await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn trace_names_a_firewall_that_it_cannot_read() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    let programs = tempfile::tempdir()?;
    std::os::unix::fs::symlink("/bin/false", programs.path().join("nft"))?;
    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH")?);
    cluster[1].set("PATH", &path);
    cluster[1].restart_with(Path::new(WEFT)).await?;
    cluster.until_members(2).await?;
    cluster.until_leader().await?;
    create_network(&cluster, "").await?;
    let _client = join(&cluster, 0, "app", "client").await?;
    let server = Backend::start(&cluster[1], "server").await?;

    let open = "nft 'add table ip own; add chain ip own in { type filter hook input priority 0; }'";
    shell(&server.sandbox.path(), open)?;

    let unread = "the firewall inside server is not checked: cannot run `nft";
    until_printed(&cluster[0], &format!("trace {TO_SERVER}"), 0, &[unread]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and iptables"]
async fn faults_between_hosts_are_named_once() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let _client = join(&cluster, 0, "app", "client").await?;
    let _server = Backend::start(&cluster[1], "server").await?;
    let (first, second) = (cluster.underlay()?.host(0), cluster.underlay()?.host(1));
    let asked = &cluster[0];
    until_printed(
        asked,
        "status --all --check",
        0,
        &["no faults found", "1450"],
    )
    .await?;

    // On the wire, where no check can read the rule.
    let switch = cluster.underlay()?.switch().path();
    for (condition, cause) in [
        ("", "leave n1, and do not arrive at n2"),
        ("meta length gt 1400", "an MTU of 1350"),
        ("numgen inc mod 2 0", "probes between"),
    ] {
        let chain = "add chain bridge wire through { type filter hook forward priority 0; }";
        let rule =
            format!("add rule bridge wire through oifname p1 udp dport 4789 {condition} drop");
        shell(
            &switch,
            &format!("nft 'add table bridge wire; {chain}; {rule}'"),
        )?;
        until_failed(asked, TO_SERVER, "tunnel", cause).await?;
        let fix = until_only(asked, "status --all", "tunnels", cause).await?;
        assert_eq!(fix, "");
        shell(&switch, "nft delete table bridge wire")?;
    }

    let nftables = "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; }; add rule inet own in udp dport 4000-5000 drop'";
    let both = "nft insert rule inet own in udp dport 4789 drop; iptables-nft -I INPUT -p udp --dport 4789 -j DROP";
    for (fault, cause) in [
        (nftables, "nftables (table inet own, chain in)"),
        (
            "iptables-nft -A INPUT -p udp --dport 4789 -j DROP",
            "iptables-nft",
        ),
        (
            "iptables-legacy -A INPUT -p udp --dport 4789 -j REJECT",
            "iptables-legacy",
        ),
    ] {
        shell(&second.path(), fault)?;
        until_only(&cluster[1], "doctor", "firewall", cause).await?;
        until_only(asked, "status --all", "firewall", cause).await?;
        until_printed(&cluster[1], "status", 0, &[cause]).await?;
        let fix = until_failed(asked, TO_SERVER, "filter", cause).await?;
        shell(&second.path(), &fix)?;
        until_passed(asked, TO_SERVER).await?;
    }

    shell(&second.path(), both)?;
    let fix = until_only(asked, "status --all", "firewall", "4789/udp").await?;
    shell(&second.path(), &fix)?;
    until_passed(asked, TO_SERVER).await?;

    shell(&first.path(), "ip route add 10.0.0.0/25 dev u0 table 52")?;
    until_only(asked, "doctor", "routes", "overlaps the route").await?;
    shell(&first.path(), "ip route flush table 52")?;

    // The first host reaches the second over another link, and gets the answers on the usual one.
    let other = second.path().display().to_string();
    let link =
        format!("ip link add side type veth peer name side netns {other}; ip link set side up");
    shell(
        &first.path(),
        &format!("{link}; nsenter --net={other} ip link set side up"),
    )?;
    shell(&second.path(), "sysctl -w net.ipv4.conf.all.rp_filter=2")?;
    let strict = "sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.u0.rp_filter=1";
    shell(
        &first.path(),
        &format!("{strict}; ip route add 192.0.2.2 dev side"),
    )?;
    let fix = until_only(asked, "doctor", "rp_filter", "leads through side").await?;
    shell(&first.path(), &format!("{fix}; ip link del side"))?;
    until_printed(asked, "status --all --check", 0, &["no faults found"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and the programs of the previous release and of 0.3.0"]
async fn before_release_trace_follows_an_encrypted_network_also_to_earlier_releases()
-> anyhow::Result<()> {
    let mut cluster = super::encryption::start(Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--encrypted").await?;
    let _client = join(&cluster, 0, "app", "client").await?;
    let _server = Backend::start(&cluster[1], "server").await?;
    let (second, trace) = (
        cluster.underlay()?.host(1).path(),
        format!("trace {TO_SERVER}"),
    );
    until_printed(&cluster[0], &trace, 0, &[" encrypted, UDP port 9339"]).await?;

    // The port of WireGuard, and that of VXLAN inside it.
    for port in [9339, 4789] {
        let chain = "add chain inet own in { type filter hook input priority 0; }";
        let rule = format!("add rule inet own in udp dport {port} drop");
        shell(
            &second,
            &format!("nft 'add table inet own; {chain}; {rule}'"),
        )?;
        let cause = format!("to {port}/udp");
        let fix = until_failed(&cluster[0], TO_SERVER, "filter", &cause).await?;
        shell(&second, &fix)?;
        until_passed(&cluster[0], TO_SERVER).await?;
    }

    for release in [Release::PREVIOUS, Release("0.4.0"), Release("0.3.0")] {
        let program = release.program()?;
        cluster[1].restart_with(Path::new(&program)).await?;
        until_passed(&cluster[0], TO_SERVER).await?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and the program of release 0.2.0"]
async fn before_release_trace_names_a_node_of_0_2_0() -> anyhow::Result<()> {
    let mut cluster = super::encryption::start(Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--encrypted").await?;
    let _client = join(&cluster, 0, "app", "client").await?;
    let _server = Backend::start(&cluster[1], "server").await?;
    until_passed(&cluster[0], TO_SERVER).await?;

    let program = Release("0.2.0").program()?;
    cluster[1].restart_with(Path::new(&program)).await?;

    let trace = format!("trace {TO_SERVER}");
    let older = "it runs weft 0.2.0";
    until_printed(&cluster[0], &trace, 0, &[older, "ok      probe"]).await?;
    until_printed(&cluster[0], "status --all --check", 6, &[older]).await?;
    let mut doctor = Command::new(WEFT);
    doctor.arg("--socket").arg(cluster[1].client().socket());
    doctor.arg("doctor");
    let shown = run(doctor, b"").await?.stdout;
    ensure!(
        shown.contains("warning: state\n  the daemon runs another release"),
        "{shown}"
    );
    cluster.end().await
}

/// The limit applies to all namespaces of a kernel, so the test repeats itself in a guest.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and the packages of cluster-tests/guest"]
async fn before_release_full_neighbour_table_is_named() -> anyhow::Result<()> {
    if repeat_in_guest("full_neighbour_table").await? {
        return Ok(());
    }
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let _server = Backend::start(&cluster[1], "server").await?;
    until_passed(&cluster[0], TO_SERVER).await?;
    // The nodes stay connected, so that only the containers have the fault.
    for at in 0..2 {
        let pin = "ip neighbour show dev u0 | while read -r to _ mac _; do ip neighbour replace $to lladdr $mac dev u0; done";
        shell(&cluster.underlay()?.host(at).path(), pin)?;
    }
    client.sandbox.ip(&["neighbour", "flush", "all"])?;
    // The kernel evicts no entry that is still being resolved.
    let crowd = Namespace::create()?;
    let fill = "ip link add one up type veth peer name two; ip link set two up; ip address add 10.99.0.1/16 dev one
        sysctl -w net.ipv4.neigh.one.retrans_time_ms=600000
        bash -c 'for to in 10.99.{1..5}.{1..250}; do echo >/dev/udp/$to/9; done || true' 2>/dev/null";

    shell(&crowd.path(), fill)?;

    let cause = "the neighbour table is full";
    until_failed(&cluster[0], TO_SERVER, "name", cause).await?;
    let fix = until_only(&cluster[0], "doctor", "limits", cause).await?;
    shell(Path::new("/proc/1/ns/net"), &fix)?;
    until_passed(&cluster[0], TO_SERVER).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and faketime"]
async fn doctor_names_a_wrong_clock_and_a_wrong_address() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    let clock = FakeClock::install(&mut cluster[2])?;
    cluster[2].restart_with(Path::new(WEFT)).await?;

    clock.set(7_200)?;
    until_only(&cluster[2], "doctor", "clock", "2 h ahead").await?;
    clock.set(0)?;

    cluster[2].stop().await?;
    cluster[2].set("WEFT_ADVERTISE", "192.0.2.99");
    cluster[2].start()?;
    until_only(&cluster[2], "doctor", "address", "--advertise 192.0.2.3").await?;
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and the programs of .ci/tools"]
async fn doctor_without_a_daemon_names_ufw_firewalld_and_faults_of_the_host() -> anyhow::Result<()>
{
    let prepare = WITH_FIREWALLS.to_owned()
        + r#"
        export WEFT_SOCKET=/run/none WEFT_CONFIG=/run/weft.toml
        printf 'join = ["192.0.2.2"]\ndocker = "off"\ndata-dir = "/run/data/weft"\n' >$WEFT_CONFIG
        # Replaces nft with a script. `$nft` is the real program.
        nft=$(command -v nft)
        replace_nft() { mkdir /run/bin; printf '#!/bin/sh\n%s\n' "$1" >/run/bin/nft; chmod +x /run/bin/nft; PATH=/run/bin:$PATH; }
        fix() { "$WEFT" doctor >/run/shown || true; cat /run/shown; sed -n 's/^  fix: //p' /run/shown | sh -e; "$WEFT" doctor; }"#;
    let ufw = &*format!("{START_UFW}; fix");
    let firewalld = &*format!("{START_FIREWALLD}\nfix");
    let disk = "mount -t tmpfs -o ro lab /run/data; fix; [ ! -e /run/data/weft ]";
    let mtu = "ip link set u0 mtu 1300; echo 'listen = \"192.0.2.1:9338\"' >>$WEFT_CONFIG; \"$WEFT\" doctor";
    let port = "busybox nc -l -p 9338 -e true & until grep -q :247A /proc/net/tcp*; do sleep 0.1; done; ! \"$WEFT\" doctor";
    let stopped = r#"mkdir /run/data/weft; touch /run/data/weft/weft.redb; ! "$WEFT" doctor"#;
    // iptables cannot list the first rule, and is not asked for the second.
    let mixed = "nft 'add table ip filter; add chain ip filter INPUT { type filter hook input priority 0; }; add rule ip filter INPUT udp dport { 1, 4789 } drop'; fix";
    let without_nft = r#"
        iptables-nft -A INPUT -j ACCEPT
        nft 'add table inet own; add chain inet own in { type filter hook input priority 0; policy drop; }'
        mount --bind /dev/null "$(command -v nft)"
        "$WEFT" doctor | grep 'firewall *not checked'"#;
    let closed = "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; }; add rule inet own in udp dport 4789 drop'";
    let slow = format!(r#"{closed}; replace_nft "sleep 4; exec $nft \"\$@\""; ! "$WEFT" doctor"#);
    let hanging = format!(r#"{closed}; replace_nft 'exec sleep 600'; ! "$WEFT" doctor"#);
    let ports = "drops the packets of other nodes to 9338/tcp, 4789/udp, 9338/udp";

    for (script, causes) in [
        (ufw, &[&*format!("ufw {ports}")][..]),
        (firewalld, &[&format!("firewalld {ports}")]),
        (disk, &["/run/data is read-only"]),
        (mtu, &["u0 has MTU 1300"]),
        (port, &["uses port 9338/tcp"]),
        (stopped, &["no daemon answers"]),
        (mixed, &["to 4789/udp"]),
        (without_nft, &[]),
        (slow.as_str(), &["to 4789/udp"]),
        (hanging.as_str(), &["the firewall cannot be checked"]),
    ] {
        let underlay = Underlay::create(1)?;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", underlay.host(0).path().display()));
        command.args([
            "unshare",
            "--mount",
            "--pid",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-ec",
        ]);
        command
            .arg(format!("{prepare}\n{script}"))
            .env("WEFT", WEFT);

        let ran = run(command, b"").await?;

        let shown = ran.done()?;
        let count = shown.matches("problem: ").count() + shown.matches("warning: ").count();
        ensure!(
            count == causes.len() && causes.iter().all(|it| shown.contains(it)),
            "{shown}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn verify_names_a_differing_entry_and_the_bundle_has_no_secrets() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    create_network(&cluster, "").await?;
    // With this defect, the third node keeps its own entry if another node has written the same key.
    cluster[2].set("WEFT_DEFECTS", "ignore-order");
    cluster[2].restart_with(Path::new(WEFT)).await?;
    until_printed(&cluster[0], "debug verify", 0, &["3 nodes"]).await?;
    cluster.underlay()?.plug(2, false)?;
    for at in [2, 0] {
        for key in 0..8 {
            weft(
                &cluster[at],
                &format!("table put app notes private{key} secret-{at}"),
            )
            .await?;
        }
    }
    cluster.underlay()?.plug(2, true)?;

    until_printed(
        &cluster[1],
        "debug verify",
        1,
        &["n3", "notes", "private0", "another value"],
    )
    .await?;

    let file = cluster.place().join("bundle.tar.gz").display().to_string();
    weft(&cluster[1], &format!("debug bundle {file}")).await?;
    let content = shell(&Namespace::create()?.path(), &format!("tar -xzOf {file}"))?;
    let token = cluster[0].client().token().await?.token;
    ensure!(content.contains("has another value") && content.contains("weft_"));
    for secret in [token.as_str(), "secret-", "private0", "PRIVATE KEY"] {
        ensure!(!content.contains(secret), "the bundle has {secret}");
    }
    cluster[1]
        .run(&["debug", "bundle", &file])
        .await?
        .refused(1, &["exists"])?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn before_release_healthy_cluster_under_load_reports_no_fault() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(25)?, 25).await?;
    create_network(&cluster, "--subnet 10.9.0.0/16").await?;
    let mut members = Vec::new();
    for at in 0..25 {
        members.push(join(&cluster, at, "app", &format!("c{at}")).await?);
    }
    let mut traffic = Vec::new();
    for pair in members.windows(2) {
        pair[0].until_reaches(&pair[1]).await?;
        traffic.push(super::Traffic::start(&pair[0], &pair[1])?);
    }
    prefer_voters(&cluster).await?;

    for at in 0..10 {
        for line in ["status --all", "doctor"] {
            let found = weft(&cluster[at], line).await?;
            ensure!(
                found["findings"] == serde_json::json!([]),
                "{}",
                found["findings"]
            );
        }
        weft(&cluster[at], &format!("trace c{at} c24")).await?;
        weft(&cluster[at], "debug verify").await?;
    }
    cluster.end().await
}

/// Gives the voters a larger share of the processors. While all nodes check themselves, the leader would get a 25th of one machine,
/// and rightly be reported as silent.
async fn prefer_voters(cluster: &Cluster) -> anyhow::Result<()> {
    let voters = cluster[0].client().status().await?.raft.voters;
    for at in cluster.running() {
        if voters.contains(&cluster[at].id().await?) {
            let pid = cluster[at].pid().context("a voter has ended")?;
            // A short-lived thread may end meanwhile.
            let renice =
                format!("renice -n -10 -p $(ls /proc/{pid}/task) || true; renice -n -10 -p {pid}");
            cluster.host(at)?.shell(&renice)?;
        }
    }
    Ok(())
}

pub(super) async fn until_passed(node: &Node, line: &str) -> anyhow::Result<()> {
    until_printed(node, &format!("trace {line}"), 0, &["ok      probe"])
        .await
        .map(drop)
}

/// Waits until a trace fails at a step, for a cause. Returns the command that it suggests.
pub(super) async fn until_failed(
    node: &Node,
    line: &str,
    step: &str,
    cause: &str,
) -> anyhow::Result<String> {
    until(
        &format!("trace {line} fails at {step}: {cause}"),
        async || {
            let ran = node.run_line(&format!("--json trace {line}")).await?;
            let trace: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
            let last = trace["steps"]
                .as_array()
                .and_then(|it| it.last())
                .context("no step")?;
            ensure!(ran.code == Some(1) && last["step"] == step, "{trace}");
            command_for(last, cause)
        },
    )
    .await
}

/// Waits until a command has exactly one finding. Returns the command that it suggests.
pub(super) async fn until_only(
    node: &Node,
    line: &str,
    check: &str,
    cause: &str,
) -> anyhow::Result<String> {
    until(&format!("{line} finds only {check}: {cause}"), async || {
        let ran = node.run_line(&format!("--json {line}")).await?;
        let found = &serde_json::from_str::<Value>(&ran.stdout).context(ran.stderr)?["findings"];
        ensure!(found[0]["check"] == check && found[1].is_null(), "{found}");
        command_for(&found[0], cause)
    })
    .await
}

fn command_for(found: &Value, cause: &str) -> anyhow::Result<Observation<String>> {
    ensure!(
        found["text"].as_str().is_some_and(|it| it.contains(cause)),
        "{found}"
    );
    Ok(Observation::Satisfied(
        found["command"].as_str().unwrap_or_default().to_owned(),
    ))
}

/// Returns the output.
pub(super) async fn until_printed(
    node: &Node,
    line: &str,
    code: i32,
    parts: &[&str],
) -> anyhow::Result<String> {
    until(&format!("{line} prints {parts:?}"), async || {
        let ran = node.run_line(line).await?;
        let has_all = parts.iter().all(|part| ran.stdout.contains(part));
        ensure!(
            ran.code == Some(code) && has_all,
            "{:?}: {}{}",
            ran.code,
            ran.stdout,
            ran.stderr
        );
        Ok(Observation::Satisfied(ran.stdout))
    })
    .await
}

pub(super) fn shell(namespace: &Path, script: &str) -> anyhow::Result<String> {
    inside(namespace, &["sh", "-ec", script])
}

/// The rules stay when the script and its processes have ended.
pub(super) fn with_firewalls(host: &Namespace, script: &str) -> anyhow::Result<String> {
    let script = format!("{WITH_FIREWALLS}\n{script}");
    let line = [
        "unshare",
        "--mount",
        "--pid",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-ec",
        &script,
    ];
    inside(&host.path(), &line)
}
