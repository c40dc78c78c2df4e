//! Keeps the routes for the replies of published ports in the sandboxes of this node's backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use weft_cluster::context::local_store::LocalStore;
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    model::{EndpointId, Name, NetworkRecord, NodeId, PortProtocol, Subnet},
    services::Balancer,
};
use weft_dataplane::{DivertedReplies, OpenSandbox, ReplyRoutes, SandboxAttachment};

/// An endpoint and one of its addresses.
type BackendAddress = (EndpointId, IpAddr);

/// The sandboxes of one network that may have such routes.
#[derive(Default)]
pub(in crate::services) struct RoutedSandboxes {
    sandboxes: BTreeMap<BackendAddress, RoutedSandbox>,
    /// The services with published ports at the last [`Self::apply`].
    published: BTreeSet<Name>,
    /// Whether the desired routes may have changed, or a sandbox still lacks its interface.
    is_due: bool,
}

struct RoutedSandbox {
    /// `None` for a virtual machine.
    path: Option<PathBuf>,
    /// The UDP ports for which it has routes. `None` if that is unknown.
    applied: Option<BTreeSet<u16>>,
    /// Why these routes have no effect.
    warning: Option<NodeFault>,
}

/// A backend of published ports.
struct PublishedBackend<'a> {
    name: &'a Name,
    udp_ports: BTreeSet<u16>,
}

impl RoutedSandboxes {
    /// Adds sandboxes in which an earlier run may have left routes.
    pub(in crate::services) fn adopt(&mut self, attachments: Vec<SandboxAttachment>) {
        for SandboxAttachment {
            path, placement, ..
        } in attachments
        {
            for address in placement.addresses {
                let sandbox = RoutedSandbox::unknown(Some(path.clone()));
                let key = (placement.endpoint, address.0.addr());
                self.sandboxes.insert(key, sandbox);
            }
        }
        self.is_due = true;
    }

    /// Notes the services that have changed since the last [`Balancer::take_change`].
    pub(in crate::services) fn handle_change(&mut self, balancer: &Balancer) {
        self.is_due |= balancer.changed().iter().any(|name| {
            let service = balancer.services().get(name);
            self.published.contains(name)
                || service.is_some_and(|service| !service.spec.publish.is_empty())
        });
    }

    /// Lets the next [`Self::apply`] compare all sandboxes.
    pub(in crate::services) fn invalidate(&mut self) {
        for sandbox in self.sandboxes.values_mut() {
            sandbox.applied = None;
        }
        self.is_due = true;
    }

    pub(in crate::services) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Returns the backends that could not answer clients at the last [`Self::apply`].
    pub(in crate::services) fn warnings(&self) -> Vec<NodeFault> {
        let sandboxes = self.sandboxes.values();
        sandboxes
            .filter_map(|sandbox| sandbox.warning.clone())
            .collect()
    }

    /// Gives the local backends of published ports their routes, and removes those of other sandboxes. Continues after an error.
    pub(in crate::services) async fn apply(
        &mut self,
        balancer: &Balancer,
        network: &NetworkRecord,
        node: NodeId,
        store: &LocalStore,
    ) -> io::Result<()> {
        self.published = balancer
            .published()
            .map(|service| service.name.clone())
            .collect();
        let desired = published_backends(balancer, node);
        let keys = self.sandboxes.keys().chain(desired.keys());
        let mut is_pending = false;
        let mut outcome = Ok(());
        for key in keys.copied().collect::<BTreeSet<_>>() {
            let changed = match desired.get(&key) {
                Some(backend) => self.add_routes(key, backend, network, store).await,
                None => self.remove_routes(key, network).await,
            };
            match changed {
                Ok(()) => {}
                // The engine sets the interface up after it has added the address.
                Err(error) if is_starting(&error) => is_pending = true,
                Err(error) => outcome = Err(error),
            }
        }
        self.is_due = is_pending || outcome.is_err();
        outcome
    }

    /// Returns the number of routes and rules that differ from the applied ones, and the backends with rules that divert their replies.
    pub(in crate::services) async fn compare(
        &self,
        network: &NetworkRecord,
    ) -> io::Result<(usize, Vec<IpAddr>)> {
        let (mut count, mut diverted) = (0, Vec::new());
        for ((_, address), routed) in &self.sandboxes {
            let Some(ports) = &routed.applied else {
                continue;
            };
            let counted = async {
                match routed.open(*address, Some(ports), network)? {
                    Some((sandbox, routes)) => routes.compare(sandbox).await,
                    None => Ok((0, false)),
                }
            };
            match counted.await {
                // The container is ending.
                Err(error) if is_starting(&error) => {}
                counted => {
                    let (differing, is_diverted) = counted?;
                    count += differing;
                    diverted.extend(is_diverted.then_some(*address));
                }
            }
        }
        Ok((count, diverted))
    }

    async fn add_routes(
        &mut self,
        key: BackendAddress,
        backend: &PublishedBackend<'_>,
        network: &NetworkRecord,
        store: &LocalStore,
    ) -> io::Result<()> {
        let ports = &backend.udp_ports;
        let known = self.sandboxes.get(&key);
        if known.is_some_and(|known| known.applied.as_ref() == Some(ports)) {
            return Ok(());
        }
        let (endpoint, address) = key;
        let stored = store.access(move |store| store.sandbox(endpoint)).await;
        let path = stored
            .map_err(io::Error::other)?
            .map(|stored| stored.path.into());
        let mut routed = RoutedSandbox::unknown(path);
        let outcome = routed.reconcile(address, Some(ports), network).await;
        if let Ok(diverted) = outcome {
            routed.applied = Some(ports.clone());
            routed.warning = diverted.map(|diverted| warning(key, backend.name, diverted));
        }
        self.sandboxes.insert(key, routed);
        outcome.map(drop)
    }

    /// After an error, the sandbox is kept for the next attempt.
    async fn remove_routes(
        &mut self,
        key: BackendAddress,
        network: &NetworkRecord,
    ) -> io::Result<()> {
        let Some(routed) = self.sandboxes.remove(&key) else {
            return Ok(());
        };
        let (_, address) = key;
        match routed.reconcile(address, None, network).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                self.sandboxes
                    .insert(key, RoutedSandbox::unknown(routed.path));
                Err(error)
            }
            // A sandbox that has ended has no rules.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

impl RoutedSandbox {
    fn unknown(path: Option<PathBuf>) -> Self {
        Self {
            path: path.filter(|path| path.is_absolute()),
            applied: None,
            warning: None,
        }
    }

    async fn reconcile(
        &self,
        address: IpAddr,
        udp_ports: Option<&BTreeSet<u16>>,
        network: &NetworkRecord,
    ) -> io::Result<Option<DivertedReplies>> {
        match self.open(address, udp_ports, network)? {
            Some((sandbox, routes)) => routes.reconcile(sandbox).await,
            None => Ok(None),
        }
    }

    /// Returns `None` if Weft does not change its routes: it is a virtual machine or the host.
    fn open<'a>(
        &self,
        address: IpAddr,
        udp_ports: Option<&'a BTreeSet<u16>>,
        network: &'a NetworkRecord,
    ) -> io::Result<Option<(OpenSandbox, ReplyRoutes<'a>)>> {
        let contains = |subnet: &&Subnet| subnet.prefix.0.contains(&address);
        let Some((path, subnet)) = self
            .path
            .as_ref()
            .zip(network.subnets.iter().find(contains))
        else {
            return Ok(None);
        };
        let sandbox = open_sandbox(path)?;
        let routes = ReplyRoutes {
            address,
            subnet,
            udp_ports,
        };
        Ok((!sandbox.is_host()).then_some((sandbox, routes)))
    }
}

/// Returns the backends of published ports on a node.
fn published_backends(
    balancer: &Balancer,
    node: NodeId,
) -> BTreeMap<BackendAddress, PublishedBackend<'_>> {
    let mut backends = BTreeMap::new();
    for service in balancer.published() {
        let mappings = service.spec.publish.iter();
        let udp = mappings.filter(|mapping| mapping.port.protocol == PortProtocol::Udp);
        let routed = balancer.routed(&service.name);
        for backend in routed.filter(|backend| backend.node == node) {
            for address in backend.record.addresses() {
                let entry = backends.entry((backend.record.id, address.0.addr()));
                let published = entry.or_insert_with(|| PublishedBackend {
                    name: &backend.record.name,
                    udp_ports: BTreeSet::new(),
                });
                let targets = udp.clone().map(|mapping| mapping.target);
                published.udp_ports.extend(targets);
            }
        }
    }
    backends
}

fn warning(
    (endpoint, address): BackendAddress,
    name: &Name,
    diverted: DivertedReplies,
) -> NodeFault {
    let fault = |text| FaultCode::RepliesDiverted.warning(FaultSubject::Endpoint(endpoint), text);
    match diverted.udp_port {
        None => fault(format!(
            "container {name} cannot answer the clients of published ports from {address}, because its own routing rules come first, as those of a VPN do"
        ))
        .with_remedy(": ", "exclude that source address from them, or give them a priority above 32702"),
        Some(port) => fault(format!(
            "container {name} cannot answer the clients of published ports from {address} and UDP port {port}, because another routing rule or route comes first"
        ))
        .with_remedy(": ", "bind the server to that address, or use that target port in only one of its networks"),
    }
}

/// Opens the namespace of a backend. An engine may create it after the join.
fn open_sandbox(path: &Path) -> io::Result<OpenSandbox> {
    let opened = OpenSandbox::at(path).map_err(|error| {
        let text = format!("cannot open the sandbox {}: {error}", path.display());
        io::Error::new(error.kind(), text)
    });
    opened?.ok_or_else(|| io::ErrorKind::NotFound.into())
}

fn is_starting(error: &io::Error) -> bool {
    use io::ErrorKind::{NetworkDown, NetworkUnreachable, NotFound};
    matches!(error.kind(), NotFound | NetworkDown | NetworkUnreachable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_sandbox_counts_as_starting() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        std::fs::write(&file, "").unwrap();

        let missing = open_sandbox(&directory.path().join("missing")).err();
        let invalid = open_sandbox(&file.join("below")).err();

        assert!(is_starting(&missing.unwrap()));
        assert!(!is_starting(&invalid.unwrap()));
    }
}
