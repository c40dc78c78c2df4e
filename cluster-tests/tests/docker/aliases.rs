//! Containers on different hosts share a network alias.

use std::{collections::BTreeSet, net::IpAddr};

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};

use super::run_once;

/// The alias, and the containers that share it: the first on host 1, the second on host 3.
const ALIAS: &str = "pool";
const OF: [&str; 2] = ["one", "two"];
/// Resolves the alias twice as often as it has containers.
const ASK: &str = "for time in 1 2 3 4; do nslookup -type=a pool; done";

pub(super) async fn shared_alias_resolves_to_each_container_in_turn(
    engines: &Engines,
) -> anyhow::Result<()> {
    let [first, second, third] = engines.hosts() else {
        anyhow::bail!("expected three hosts")
    };
    let with_alias = [(first, OF[0]), (third, OF[1])];
    for (host, name) in with_alias {
        let options = ["run", "--detach", "--name", name, "--network", "app"];
        let aliased = ["--network-alias", ALIAS, "--stop-signal", "KILL"];
        let run = [&options[..], &aliased, &[IMAGE, "sleep", "600"]].concat();
        host.docker(&run).await?.done()?;
    }
    let addresses = addresses_of(second).await?;
    anyhow::ensure!(addresses.len() == OF.len(), "{addresses:?}");

    // On a host with one of them, where the engine would return only that one.
    until("each address is the first answer once", async || {
        let asked = run_once(first, ASK).await?;
        let answers: Vec<Vec<IpAddr>> = asked.split("Server:").skip(1).map(read).collect();
        let is_whole = answers
            .iter()
            .all(|answer| BTreeSet::from_iter(answer) == BTreeSet::from_iter(&addresses));
        let first: BTreeSet<_> = answers.iter().filter_map(|answer| answer.first()).collect();
        let is_so = is_whole && first.len() == addresses.len();
        Ok(Observation::when(is_so, || asked.clone()))
    })
    .await?;

    for (host, name) in with_alias {
        host.docker(&["rm", "--force", name]).await?.done()?;
    }
    Ok(())
}

/// Parses one answer of `nslookup`; keeps the order of the addresses.
fn read(answer: &str) -> Vec<IpAddr> {
    let lines = answer.lines();
    let addresses = lines.filter_map(|line| line.strip_prefix("Address: ")?.parse().ok());
    addresses.collect()
}

/// Returns the addresses of the containers with the alias, as the daemon of another host shows them.
async fn addresses_of(host: &EngineHost) -> anyhow::Result<BTreeSet<IpAddr>> {
    let endpoints = host.client().endpoints(Some("app")).await?;
    let named = endpoints
        .iter()
        .filter(|endpoint| OF.contains(&endpoint.name.as_str()));
    let addresses = named.filter_map(|endpoint| endpoint.address);
    Ok(addresses.map(|prefix| prefix.0.addr()).collect())
}
