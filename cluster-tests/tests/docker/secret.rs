//! Hosts with systemd and Docker that have one configuration, with a secret.

use anyhow::{bail, ensure};
use cluster_tests::{
    cluster::{SECRET, SystemdHost, Underlay},
    manual::{blocks, section},
};
use futures_util::future::try_join_all;

use super::{WEFT, systemd::INSTALL};

const README: &str = include_str!("../../../README.md");
const GUIDE: &str = include_str!("../../../docs/guides/installation.md");
const PAGE: &str = "hello from host 1\n";
const ADDRESSES: [&str; 3] = ["192.0.2.101", "192.0.2.102", "192.0.2.103"];
/// Replaces the image, because the test has no registry.
const PREPARE: &str = r#"mkdir -p box/bin hello; cp /bin/busybox box/bin; chroot box /bin/busybox --install /bin
    tar -C box -c . | docker import - busybox; echo "$FILE" >hello/compose.yml"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd-nspawn and dpkg-deb"]
async fn hosts_with_one_configuration_run_the_example_also_after_a_reboot() -> anyhow::Result<()> {
    let example = section(README, "Docker on two hosts")?;
    // The lines before these form the cluster with a token.
    let last_lines = blocks(example, "sh")
        .into_iter()
        .filter_map(|block| block.lines().last());
    let ([file], [serve, request]) = (
        &blocks(example, "yaml")[..],
        &Vec::from_iter(last_lines)[..],
    ) else {
        bail!("the README must have one Compose file, and a block of commands for each host");
    };
    let [configure, start_allocator] = blocks(section(GUIDE, "With a secret")?, "sh")[..] else {
        bail!("the guide must have two blocks of commands");
    };
    let underlay = Underlay::create(1)?;
    let mut hosts = Vec::new();
    for (number, address) in (1..).zip(ADDRESSES) {
        hosts.push(
            SystemdHost::start(WEFT, &format!("h{number}"), underlay.switch(), address).await?,
        );
    }
    let [one, two, three] = ADDRESSES;
    let variables = [
        ("FILE", *file),
        ("SECRET", SECRET),
        ("HOST1", one),
        ("HOST2", two),
        ("HOST3", three),
    ];
    let script = format!("{INSTALL}\n{PREPARE}\n{configure}");
    try_join_all(hosts.iter().map(|host| host.shell(&script, &variables))).await?;
    let refused = hosts[0].shell(&format!("! {serve}"), &[]).await?;
    ensure!(
        refused.contains("weft cluster start-allocator"),
        "{refused}"
    );

    hosts[1].shell(start_allocator, &[]).await?;

    for is_last in [false, true] {
        hosts[0].shell(serve, &[]).await?;
        for host in &hosts[1..] {
            let page = host.shell(request, &[]).await?;
            ensure!(page.ends_with(PAGE), "{page}");
        }
        hosts[2].until("weft status --all --check").await?;
        if !is_last {
            try_join_all(
                hosts
                    .iter()
                    .map(|host| host.shell("systemctl reboot --no-block", &[])),
            )
            .await?;
            try_join_all(hosts.iter_mut().map(SystemdHost::complete_reboot)).await?;
        }
    }

    // The steps by which a host gives up its allocator leave no network in Docker.
    hosts[2].shell("weft leave --force", &[]).await?;
    hosts[2].until("! systemctl is-active weft").await?;
    let left = hosts[2]
        .shell("docker network ls --quiet --filter driver=weft", &[])
        .await?;
    ensure!(left.trim().is_empty(), "{left}");
    hosts[2]
        .shell("rm -r /var/lib/weft/*; systemctl start weft", &[])
        .await?;
    hosts[2].until("weft status --check").await?;
    let page = hosts[2].shell(request, &[]).await?;
    ensure!(page.ends_with(PAGE), "{page}");
    Ok(())
}
