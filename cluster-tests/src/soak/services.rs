//! A service of all containers in the encrypted network. Its port is published, and each host is a member of that network.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use anyhow::Context;

use super::{
    model::{BALANCED, ENCRYPTED, RunningContainer},
    probe::{Requests, probe_all},
    rules::{Rule, Violation, label},
};
use crate::cluster::{Engines, PublicDns};

/// Creates the service, and returns its address.
pub(super) async fn create(engines: &Engines) -> anyhow::Result<Ipv4Addr> {
    let join = ["network", "update", ENCRYPTED, "--option", "weft.hosts=all"];
    engines.hosts()[0].weft(&join).await?.done()?;
    let line = format!("--json service create {ENCRYPTED} {BALANCED} --publish 80");
    let words: Vec<&str> = line.split(' ').collect();
    let service: serde_json::Value = engines.hosts()[0].weft(&words).await?.json()?;
    Ok(serde_json::from_value(service["addresses"][0].clone())?)
}

/// Sends requests from each backend to the service, and from each host to the service, to all backends and to the port of all hosts.
pub(super) async fn check(
    engines: &Engines,
    service: Ipv4Addr,
    running: &[RunningContainer],
) -> anyhow::Result<Vec<Violation>> {
    let backends = running.iter().filter(|it| it.container.is_in(ENCRYPTED));
    let (mut clients, mut direct) = (Vec::new(), BTreeMap::new());
    for RunningContainer { container, seen } in backends {
        let address = seen.addresses.get(ENCRYPTED);
        direct.extend(address.map(|address| (*address, &seen.hostname)));
        clients.push((label(container), seen.pid, vec![service]));
    }
    let mut all = vec![service];
    all.extend(direct.keys());
    for host in engines.hosts() {
        all.push(host.address().parse()?);
    }
    for host in engines.hosts() {
        clients.push((host.name().to_owned(), host.engine_pid(), all.clone()));
    }
    let mut requests = Vec::new();
    for (client, pid, servers) in &clients {
        requests.push(Requests {
            pid: pid.with_context(|| format!("{client} has no process"))?,
            resolver: (PublicDns::SERVER, 0).into(),
            names: BTreeSet::new(),
            pages: servers.iter().map(|server| (*server, true)).collect(),
        });
    }
    let mut violations = Vec::new();
    for ((client, _, servers), response) in clients.iter().zip(probe_all(requests).await?) {
        for server in servers {
            let page = response.pages.get(server);
            let is_correct = match (direct.get(server), page) {
                (Some(own), _) => page == Some(own),
                (None, Some(page)) => direct.values().any(|backend| *backend == page),
                (None, None) => direct.is_empty(),
            };
            if !is_correct {
                let what = format!("{client} gets {page:?} from {server}");
                violations.push(Violation::new(Rule::Services, what));
            }
        }
    }
    Ok(violations)
}
