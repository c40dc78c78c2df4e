//! A network with several IPv4 subnets and an IPv6 subnet. A container gets one address per family, and containers in different
//! subnets resolve and reach each other.

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};

use super::{run_in, until_driver};

pub(super) async fn containers_in_different_subnets_reach_each_other(
    engines: &Engines,
) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    let subnets = ["10.9.0.0/24", "10.10.0.0/24", "fd09::/64"];
    let subnets = subnets.map(|subnet| ["--subnet", subnet]).concat();
    let create = [&["network", "create", "both"][..], &subnets].concat();
    first.weft(&create).await?.done()?;
    for host in engines.hosts() {
        until_driver(host, "both", "weft").await?;
    }
    run(first, "six", &["--ip", "10.9.0.66", "--ip6", "fd09::66"]).await?;
    run(first, "ten", &["--ip", "10.10.0.66"]).await?;

    let script = "ping -4 -c 1 -W 2 six && ping -6 -c 1 -W 2 six && nslookup fd09::66 && ip -o addr \
        && ping -4 -c 1 -W 2 ten && ip route";
    let asked = run_in(second, "both", script).await?;

    for seen in [
        "10.9.0.66",
        "fd09::66",
        "six.both",
        "inet 10.9.0.",
        "inet6 fd09::",
        "10.10.0.66",
        "10.10.0.0/24 via 10.9.0.1",
    ] {
        anyhow::ensure!(asked.contains(seen), "{seen} is missing: {asked}");
    }
    container_without_ipv6_has_no_such_address(first, second).await?;
    let remove = ["rm", "--force", "six", "ten", "old"];
    first.docker(&remove).await?.done()?;
    second.weft(&["network", "rm", "both"]).await?.done()?;
    Ok(())
}

async fn container_without_ipv6_has_no_such_address(
    first: &EngineHost,
    second: &EngineHost,
) -> anyhow::Result<()> {
    let disabled = "net.ipv6.conf.all.disable_ipv6=1";
    run(first, "old", &["--ip", "10.9.0.67", "--sysctl", disabled]).await?;

    until("the name has only the IPv4 address", async || {
        let asked = run_in(second, "both", "nslookup old || true").await?;
        let is_so = asked.contains("10.9.0.67") && !asked.contains("fd09:");
        Ok(Observation::when(is_so, || asked))
    })
    .await
}

async fn run(host: &EngineHost, name: &str, chosen: &[&str]) -> anyhow::Result<()> {
    let options = ["run", "--detach", "--name", name, "--network", "both"];
    let command = ["--stop-signal", "KILL", IMAGE, "sleep", "600"];
    let run = [&options[..], chosen, &command].concat();
    host.docker(&run).await?.done()?;
    Ok(())
}
