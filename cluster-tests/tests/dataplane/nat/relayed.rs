//! The functions of Weft between two hosts that need a relay.

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Observation, PacketRule, Sandbox, Site, Underlay, until};

use super::{
    HOME, OFFICE, OUTSIDER, RELAY, connect_homes, start_relayed, until_healthy, until_printed,
};
use crate::{
    Traffic, WEFT,
    encryption::{tcp_connection, transfer},
    servers::{Backend, addresses, connect, echo, failure, set_labels, until_served_by, weft},
};

pub(super) const SECOND_RELAY: usize = 3;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn pair_changes_its_family_if_only_the_probes_pass() -> anyhow::Result<()> {
    let cluster = start_with_a_relay_in_each_family(WEFT).await?;
    let (home, office) = connect_homes(&cluster).await?;

    // The types of WireGuard's handshakes and data.
    let wireguard = "udp dport 9338 @th,64,32 { 0x01000000, 0x02000000, 0x04000000 }";
    let dropped = PacketRule::dropping(cluster.host(RELAY)?, wireguard)?;

    dropped.until_packets(1).await?;
    cluster.until_path(HOME, OFFICE, "relayed by n4").await?;
    home.until_reaches(&office).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn diagnosis_service_published_port_and_policy_work() -> anyhow::Result<()> {
    let cluster = start_relayed().await?;
    let (_home, office) = connect_homes(&cluster).await?;
    let backend = Backend::start(&cluster[HOME], "backend").await?;
    let create = "service create app web --publish 8080:80";
    let service = (addresses(&weft(&cluster[RELAY], create).await?)?[0], 80);
    let published = (cluster.site(RELAY)?.public_address(), 8080);
    let outsider = cluster.host(OUTSIDER)?;

    until_served_by(&office.sandbox, service, &["backend"]).await?;
    until_served_by(outsider, published, &["backend"]).await?;
    let (greeting, stream) = connect(outsider, published)?;
    assert_eq!(greeting.client, cluster.site(OUTSIDER)?.public_address());
    echo(&stream, 2 << 20)?;
    check_diagnosis(&cluster).await?;

    let permission = [("weft.allow", "office:80")];
    set_labels(&cluster[HOME], "app", "backend", &permission).await?;
    let stranger = crate::join(&cluster, OFFICE, "app", "stranger").await?;
    let target = (backend.addresses[0], 80);
    until_served_by(&stranger.sandbox, target, &["backend"]).await?;
    weft(&cluster[RELAY], "network update app -o weft.policy=enforce").await?;

    until_served_by(&office.sandbox, target, &["backend"]).await?;
    ensure!(failure(&stranger.sandbox, target)?.is_some());
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn absent_daemons_and_key_rotation_lose_no_packets() -> anyhow::Result<()> {
    let mut cluster = start_relayed().await?;
    let (home, office) = connect_homes(&cluster).await?;
    let traffic = Traffic::start(&home, &office)?;

    for at in [RELAY, HOME] {
        cluster[at].kill().await?;
        cluster.until_members(2).await?;
        cluster[at].start()?;
        cluster[at].until_ready().await?;
        cluster.until_members(3).await?;
        cluster.until_leader().await?;
    }
    rotate_keys(&cluster).await?;
    until_healthy(&cluster).await?;

    traffic.end().await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn host_that_was_off_during_key_rotations_returns() -> anyhow::Result<()> {
    let mut cluster = start_relayed().await?;
    crate::servers::create_network(&cluster, "").await?;
    let office = Sandbox::join(&cluster[OFFICE], "app", "office").await?;
    cluster.power_off(HOME).await?;
    cluster.until_members(2).await?;
    cluster.create_network(RELAY, "later").await?;

    for _ in 0..2 {
        rotate_keys(&cluster).await?;
    }
    cluster[HOME].start()?;
    cluster[HOME].until_ready().await?;

    cluster.until_members(3).await?;
    until_healthy(&cluster).await?;
    let home = Sandbox::join(&cluster[HOME], "app", "home").await?;
    until("the containers are connected", async || {
        Ok(Observation::Satisfied(home.check(&office).await?))
    })
    .await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn flushed_rules_are_restored_and_a_small_uplink_carries_tcp() -> anyhow::Result<()> {
    let cluster = start_relayed().await?;
    let (home, office) = connect_homes(&cluster).await?;

    for at in [RELAY, HOME, OFFICE] {
        let host = cluster.host(at)?;
        host.shell("nft flush ruleset")?;
        until("the rules are restored", async || {
            let listed = host.shell("nft list table ip weft-paths")?;
            Ok(Observation::Satisfied(listed))
        })
        .await?;
        home.until_reaches(&office).await?;
    }
    cluster.site(HOME)?.set_uplink_mtu(1_280)?;
    cluster.site(OFFICE)?.set_uplink_mtu(1_400)?;
    for at in [RELAY, HOME, OFFICE] {
        // As on a wire, datagrams travel one by one.
        cluster.host(at)?.shell("ip link set u0 gso_max_segs 1")?;
    }

    for (from, to) in [(&home, &office), (&office, &home)] {
        transfer(&mut tcp_connection(from, to).await?).await?;
    }
    until_healthy(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn relay_sends_from_the_address_that_each_receiver_uses() -> anyhow::Result<()> {
    let sites = [
        Site::Public,
        Site::with_random_ports(1),
        Site::with_random_ports(2),
    ];
    let mut cluster = Cluster::start_in(WEFT, &sites, 2).await?;
    let first = cluster.site(RELAY)?.public_address();
    let second = "203.0.113.9";
    cluster
        .host(RELAY)?
        .shell(&format!("ip address add {second}/28 dev u0"))?;
    cluster.add()?;
    cluster[OFFICE].listen_by_default();
    let port = cluster[RELAY].address().port();
    cluster.site(OFFICE)?.provider().shell(&format!(
        "nft 'table ip second {{
            chain target {{ type nat hook prerouting priority -100; ip daddr {first} udp dport {port} dnat to {second}; }}
            chain others {{ type filter hook prerouting priority -300; ip saddr {first} udp sport {port} drop; }}
        }}'"
    ))?;

    cluster.join_at(OFFICE, RELAY).await?;

    cluster.until_path(HOME, OFFICE, "relayed by n1").await?;
    connect_homes(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn copies_pass_as_replies_and_doctor_names_a_chain_that_drops_them() -> anyhow::Result<()> {
    let cluster = start_relayed().await?;
    let (home, office) = connect_homes(&cluster).await?;
    let relay = cluster.host(RELAY)?;
    let port = cluster[RELAY].address().port();

    relay.shell("nft 'table ip own { chain out { type filter hook output priority 0; ct state untracked drop; }; }'")?;
    home.until_reaches(&office).await?;

    relay.shell(&format!(
        "nft 'add rule ip own out meta skuid 0 accept; add rule ip own out udp sport {port} drop'"
    ))?;
    let printed = cluster[RELAY].run_line("doctor").await?.stdout;
    let remedy = format!("nft insert rule ip own out udp sport {port} accept");
    ensure!(printed.contains(&remedy), "{printed}");

    relay.shell(&remedy)?;
    home.until_reaches(&office).await?;
    until_healthy(&cluster).await?;
    cluster.end().await
}

async fn check_diagnosis(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.until_path(RELAY, HOME, "tunnel").await?;
    for (text, end) in [("PATH", "PATH"), ("n3", "via n1"), ("tunnel", "tunnel")] {
        let line = until_printed(cluster, HOME, "members", text).await?;
        ensure!(line.trim_end().ends_with(end), "{line}");
    }
    let metrics = cluster[HOME].client().metrics().await?;
    for labels in [r#"peer="n1",kind="tunnel""#, r#"peer="n3",kind="relayed""#] {
        ensure!(
            metrics.contains(&format!("weft_path_info{{{labels}}} 1")),
            "{metrics}"
        );
    }
    let trace = "trace office backend --port 80";
    until_printed(cluster, OFFICE, trace, "relayed by n1").await?;
    let public = cluster.site(HOME)?.public_address().to_string();
    let line = until_printed(cluster, HOME, "doctor", "public address").await?;
    ensure!(line.contains(&public) && line.contains("ports"), "{line}");
    let diagnosis = weft(&cluster[HOME], "doctor").await?;
    assert_eq!(diagnosis["nat"]["public_address"], public);
    // No member probes the published port at the private address of a home.
    let verdict = until_printed(cluster, RELAY, "status --all --check", "no faults").await?;
    ensure!(!verdict.contains("warnings"), "{verdict}");
    Ok(())
}

/// Waits until all running nodes have new WireGuard keys.
async fn rotate_keys(cluster: &Cluster) -> anyhow::Result<()> {
    let keys = |at: usize| std::fs::read(cluster[at].namespaces().with_file_name("wireguard.keys"));
    let running = cluster.running();
    let before = running.iter().map(|at| keys(*at));
    let before = before.collect::<Result<Vec<_>, _>>()?;
    weft(&cluster[RELAY], "keys rotate --retire").await?;
    for (at, before) in running.into_iter().zip(before) {
        until("the node has new keys", async || {
            Ok(Observation::when(keys(at)? != before, String::new))
        })
        .await?;
    }
    Ok(())
}

/// The homes have both families, and use the first relay, which advertises IPv6.
pub(super) async fn start_with_a_relay_in_each_family(program: &str) -> anyhow::Result<Cluster> {
    let sites = [
        Site::Public,
        Site::with_random_ports(1),
        Site::with_random_ports(2),
        Site::Public,
    ];
    let mut cluster = Cluster::empty_on(program, Underlay::with_sites(&sites)?)?;
    let mut v6 = Vec::new();
    for _ in &sites {
        let at = cluster.add()?;
        cluster[at].listen_by_default();
        v6.push(cluster.site(at)?.add_ipv6()?);
    }
    // The firewalls for IPv6 could be punched.
    (cluster.site(HOME)?).block(&format!("ip6 daddr {}", v6[OFFICE]))?;
    cluster[RELAY].set("WEFT_ADVERTISE", &v6[RELAY].to_string());
    cluster.init_at(RELAY).await?;
    for at in [HOME, OFFICE] {
        cluster.begin_join_through(at, RELAY, v6[RELAY]).await?;
        cluster[at].until_ready().await?;
    }
    cluster.until_path(HOME, OFFICE, "relayed by n1").await?;
    let second = cluster.site(SECOND_RELAY)?.public_address();
    cluster[SECOND_RELAY].set("WEFT_ADVERTISE", &second.to_string());
    (cluster.begin_join_through(SECOND_RELAY, RELAY, v6[RELAY])).await?;
    cluster[SECOND_RELAY].until_ready().await?;
    Ok(cluster)
}
