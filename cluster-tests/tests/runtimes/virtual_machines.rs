//! Endpoints with TAP devices. The guest is iPXE in QEMU: it starts within seconds without KVM, and responds to pings.

use std::{fs, path::Path, process::Stdio};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, CommandOutput, Namespace, Node, Observation, Underlay, inside, until,
};
use tokio::process::Command;
use weft::api::http::types::EndpointState;

use super::{WEFT, code_block, endpoint, require};

const PAGE: &str = include_str!("../../../docs/guides/runtimes.md");
const IPXE: &str = "/usr/lib/ipxe/ipxe.lkrn";
const GUEST: &str = "#!ipxe
set net0/ip 10.0.0.50
set net0/netmask 255.255.255.0
ifopen net0
sleep 600
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, /dev/net/tun, QEMU, iPXE and busybox"]
async fn guest_is_reachable_from_another_host() -> anyhow::Result<()> {
    require(&["qemu-system-x86_64", "busybox"])?;
    ensure!(Path::new(IPXE).exists(), "the package ipxe is missing");
    let mut cluster = start(2).await?;
    let place = cluster.place();
    fs::write(place.join("vm1.img"), [0; 512])?;
    fs::write(place.join("guest"), GUEST)?;
    let commands = code_block(PAGE, "## Virtual machines")?.trim();
    let (join, qemu) = commands.split_at(commands.find("qemu-").context("no QEMU")?);

    for line in join.lines() {
        weft(&cluster[0], line.trim_start_matches("weft "))
            .await?
            .done()?;
    }
    let mut guest = Command::from(cluster[0].on_host("sh"))
        .args(["-c", &format!("exec {qemu} -kernel {IPXE} -initrd guest")])
        .current_dir(place)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;

    let (there, _address) = endpoint(&cluster, 1, "there").await?;
    until_reachable(&there).await?;
    cluster[0].stop().await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    until_reachable(&there).await?;
    weft(&cluster[0], "endpoint join app vm1 --tap tap-vm1")
        .await?
        .done()?;
    until_reachable(&there).await?;
    guest.kill().await?;
    weft(&cluster[0], "endpoint rm app vm1").await?.done()?;
    ensure!(!ip(&cluster, "link")?.contains("tap-vm1"));
    drop(there);
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and /dev/net/tun"]
async fn devices_in_use_are_rejected() -> anyhow::Result<()> {
    let cluster = start(1).await?;
    let node = &cluster[0];
    ip(&cluster, "tuntap add tunnel mode tun")?;
    ip(&cluster, "tuntap add vpn mode tap")?;
    ip(&cluster, "address add 10.9.0.1/24 dev vpn")?;
    weft(node, "endpoint create app other --join --tap used")
        .await?
        .done()?;
    weft(node, "endpoint create app vm").await?.done()?;

    for (name, reason) in [
        ("lo", "not a TAP device"),
        ("tunnel", "not a TAP device"),
        ("vpn", "has an IP address"),
        ("tap%d", "1 to 15 characters"),
        ("used", "uses it"),
    ] {
        let ran = weft(node, &format!("endpoint join app vm --tap {name}")).await?;
        ran.refused(2, &[reason])?;
    }

    let vm = node.client().endpoint("app", "vm").await?.endpoint;
    ensure!(vm.state == EndpointState::Created);
    weft(node, "endpoint rm app vm").await?.done()?;
    ensure!(ip(&cluster, "link show up")?.contains("used:"));
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and /dev/net/tun"]
async fn only_devices_that_weft_created_are_deleted() -> anyhow::Result<()> {
    let mut cluster = start(1).await?;
    ip(&cluster, "tuntap add given mode tap multi_queue")?;

    for (command, has_new, is_given_up) in [
        ("endpoint create app vm --join --tap new", true, false),
        ("endpoint join app vm --tap given", false, true),
        ("endpoint leave app vm", false, false),
        ("endpoint join app vm --tap new", true, false),
        ("endpoint leave app vm --wait", false, false),
        ("endpoint join app vm --tap new", true, false),
        ("endpoint create app vm2 --join --tap given", true, true),
        ("leave --force", false, false),
    ] {
        weft(&cluster[0], command).await?.done()?;

        ensure!(
            ip(&cluster, "link")?.contains("new:") == has_new,
            "{command}"
        );
        ensure!(
            ip(&cluster, "link show given")?.contains(",UP") == is_given_up,
            "{command}"
        );
    }
    cluster[0].until_ended().await?;
    cluster.end().await
}

/// Starts a cluster with network `app`.
async fn start(hosts: u8) -> anyhow::Result<Cluster> {
    let underlay = Underlay::create(hosts)?;
    let cluster = Cluster::start_on(WEFT, underlay, hosts.into()).await?;
    cluster.create_network(0, "app").await?;
    Ok(cluster)
}

async fn weft(node: &Node, line: &str) -> anyhow::Result<CommandOutput> {
    node.run(&line.split(' ').collect::<Vec<_>>()).await
}

fn ip(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    let words: Vec<_> = line.split(' ').collect();
    cluster.underlay()?.host(0).ip(&words)
}

/// Waits until the guest responds to a ping with the size of the MTU.
async fn until_reachable(from: &Namespace) -> anyhow::Result<()> {
    let ping = ["busybox", "ping", "-c1", "-W1", "-s1422", "10.0.0.50"];
    until("the guest responds", async || {
        inside(&from.path(), &ping).map(|_output| Observation::Satisfied(()))
    })
    .await
}
