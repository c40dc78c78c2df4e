//! The connections and queries of all running containers while daemons are away.

use std::sync::Arc;

use super::{
    model::RunningContainer,
    names::KnownContainers,
    probe::namespace,
    rules::{Rule, Violation, label, queries},
};
use crate::cluster::{Answers, Load, LoadEndpoint};

/// Maximum number of reported violations of each rule.
const SHOWN_MAX: usize = 20;

/// Connects each container, in each of its Weft networks, to the next one on another host, or else on its own. Each container also
/// queries all names.
pub(super) async fn start(running: &[RunningContainer]) -> anyhow::Result<Load> {
    let mut load = Load::default();
    let all = Arc::<[RunningContainer]>::from(running);
    for (at, client) in running.iter().enumerate() {
        for attachment in client.container.networks.iter().filter(|it| it.is_weft()) {
            let network = attachment.network;
            let others = running[at + 1..].iter().chain(&running[..at]);
            let others = others.filter(|it| it.container.is_in(network));
            let server = others.min_by_key(|it| it.container.host == client.container.host);
            let server = server.and_then(|server| endpoint(server, network));
            if let Some((from, to)) = endpoint(client, network).zip(server) {
                load.connect(&from, &to).await?;
            }
        }
        let (requests, all) = (queries(client, running), all.clone());
        let check = move |answers: &Answers| {
            let known = KnownContainers {
                required: all.iter().collect(),
                optional: Vec::new(),
            };
            let violations = known.check(&all[at].container, answers);
            violations.into_iter().map(|it| it.what).collect()
        };
        let from = namespace(requests.pid);
        load.query(&from, requests.resolver, requests.names, check);
    }
    Ok(load)
}

/// Ends the load, and returns its losses.
pub(super) async fn end(load: Load) -> Vec<Violation> {
    let report = load.end().await;
    let (lost, failed) = (report.lost.len(), report.failed.len());
    tracing::info!(report.packets, lost, report.queries, failed, "load ended");
    let violations = |rule, faults: Vec<String>| {
        let shown = faults.into_iter().take(SHOWN_MAX);
        shown.map(move |what| Violation::new(rule, what))
    };
    violations(Rule::AwayConnections, report.lost)
        .chain(violations(Rule::AwayNames, report.failed))
        .collect()
}

fn endpoint(running: &RunningContainer, network: &str) -> Option<LoadEndpoint> {
    Some(LoadEndpoint {
        label: label(&running.container),
        namespace: namespace(running.seen.pid?),
        address: *running.seen.addresses.get(network)?,
    })
}
