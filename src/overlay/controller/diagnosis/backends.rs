//! Checks that the ready backends of a service listen on its ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::join_all;
use weft_core::{
    diagnosis::{Check, Finding},
    model::{EndpointId, PortProtocol},
    policy::PolicySnapshot,
};
use weft_dataplane::send_syn;

use super::{
    host::tcp,
    probe::PROBE_WITHIN,
    sandboxes::{OwnSandbox, ProbeTarget},
};
use crate::{Service, ServiceBackend};

/// Number of ports of a service that are checked.
const PORTS_MAX: usize = 8;

/// Returns the findings for the backends among `targets`. `clients` are containers of this node.
pub(super) async fn check(
    service: &Service,
    targets: &BTreeMap<EndpointId, ProbeTarget>,
    clients: &[Arc<OwnSandbox>],
    policy: &PolicySnapshot,
) -> Vec<Finding> {
    let Service {
        name,
        network,
        spec,
        ..
    } = service;
    if service.ready_backends().next().is_none() {
        let text = format!("service {name} of network {network} has no ready backend");
        return vec![Check::Services.warning(text)];
    }
    let mappings = spec.ports.iter().chain(&spec.publish);
    let mappings = mappings.filter(|mapping| mapping.port.protocol == PortProtocol::Tcp);
    let ports: BTreeSet<u16> = mappings.map(|mapping| mapping.target).collect();
    let ports = ports.iter().filter(|port| !is_in_range(**port, &ports));
    let mut checked = Vec::new();
    for port in ports.take(PORTS_MAX) {
        for backend in service.ready_backends() {
            let target = targets.get(&backend.id);
            checked.extend(
                target.map(|target| check_port(service, backend, target, *port, clients, policy)),
            );
        }
    }
    join_all(checked).await.into_iter().flatten().collect()
}

async fn check_port(
    service: &Service,
    backend: &ServiceBackend,
    target: &ProbeTarget,
    port: u16,
    clients: &[Arc<OwnSandbox>],
    policy: &PolicySnapshot,
) -> Option<Finding> {
    let subject = format!(
        "{} on {} is a ready backend of service {}",
        backend.name, backend.node, service.name
    );
    let addresses = backend.addresses.iter().copied();
    let (served, unserved): (Vec<_>, Vec<_>) =
        addresses.partition(|address| target.all_ports_at(*address).any(|own| own == port));
    if let Some(served) = served.first() {
        let mut of_service = service.addresses.iter();
        let lacks_family = of_service.any(|address| address.is_ipv4() != served.is_ipv4())
            && (!unserved.is_empty() || backend.addresses.len() == 1);
        let version = if served.is_ipv4() { 4 } else { 6 };
        let text = format!("{subject}, but serves port {port} only over IPv{version}");
        return lacks_family.then(|| Check::Services.warning(text));
    }
    // A rule in the container may lead the port to another one.
    let address = *unserved.first()?;
    let mut clients = clients.iter();
    let client = clients.find(|client| {
        client.endpoint != backend.id
            && client.has_family_of(address)
            && policy.permits(client.endpoint, backend.id, Some(tcp(port)))
    });
    let elsewhere = target.listening.iter().find(|socket| socket.port() == port);
    let is_closed = match client {
        Some(client) => send_syn(&client.inspector, (address, port).into(), PROBE_WITHIN)
            .await
            .is_err(),
        None => elsewhere.is_some() || target.ports_at(address).next().is_none(),
    };
    let state = match elsewhere {
        Some(socket) => format!("listens only on {socket}"),
        None => format!("does not listen on port {port}"),
    };
    is_closed.then(|| Check::Services.problem(format!("{subject}, but {state}")))
}

/// A server opens the ports of a range on demand, as for passive FTP.
fn is_in_range(port: u16, all: &BTreeSet<u16>) -> bool {
    let first_ports = port.saturating_sub(2)..=port;
    first_ports
        .into_iter()
        .any(|first| all.range(first..=first.saturating_add(2)).count() == 3)
}
