//! Keeps the routes for the replies of published ports in the sandboxes of this node's backends.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use weft_core::{
    model::{EndpointId, Name, NetworkRecord, NodeId, PortProtocol, Subnet},
    services::Balancer,
};
use weft_dataplane::{OpenSandbox, ReplyRoutes, SandboxAttachment};

use crate::context::local_store::LocalStore;

/// An endpoint and one of its addresses.
type BackendAddress = (EndpointId, IpAddr);

/// The sandboxes of one network that may have such routes.
#[derive(Default)]
pub(super) struct RoutedSandboxes {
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
}

impl RoutedSandboxes {
    /// Adds sandboxes in which an earlier run may have left routes.
    pub(super) fn adopt(&mut self, attachments: Vec<SandboxAttachment>) {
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
    pub(super) fn handle_change(&mut self, balancer: &Balancer) {
        self.is_due |= balancer.changed().iter().any(|name| {
            let service = balancer.services().get(name);
            self.published.contains(name)
                || service.is_some_and(|service| !service.spec.publish.is_empty())
        });
    }

    /// Lets the next [`Self::apply`] compare all sandboxes.
    pub(super) fn invalidate(&mut self) {
        for sandbox in self.sandboxes.values_mut() {
            sandbox.applied = None;
        }
        self.is_due = true;
    }

    pub(super) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Gives the local backends of published ports their routes, and removes those of other sandboxes. Continues after an error.
    pub(super) async fn apply(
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
        let desired = udp_ports(balancer, node);
        let keys = self.sandboxes.keys().chain(desired.keys());
        let mut is_pending = false;
        let mut outcome = Ok(());
        for key in keys.copied().collect::<BTreeSet<_>>() {
            let Some(ports) = desired.get(&key) else {
                self.remove_routes(key, network).await;
                continue;
            };
            match self.add_routes(key, ports, network, store).await {
                Ok(()) => {}
                // The engine sets the interface up after it has added the address.
                Err(error) if is_starting(&error) => is_pending = true,
                Err(error) => outcome = Err(error),
            }
        }
        self.is_due = is_pending || outcome.is_err();
        outcome
    }

    /// Returns the number of routes and rules that differ from the applied ones.
    pub(super) async fn count_differences(&self, network: &NetworkRecord) -> io::Result<usize> {
        let mut count = 0;
        for ((_, address), routed) in &self.sandboxes {
            let Some(ports) = &routed.applied else {
                continue;
            };
            let counted = async {
                match routed.open(*address, Some(ports), network)? {
                    Some((sandbox, routes)) => routes.count_differences(sandbox).await,
                    None => Ok(0),
                }
            };
            match counted.await {
                // The container is ending.
                Err(error) if is_starting(&error) => {}
                counted => count += counted?,
            }
        }
        Ok(count)
    }

    async fn add_routes(
        &mut self,
        key: BackendAddress,
        ports: &BTreeSet<u16>,
        network: &NetworkRecord,
        store: &LocalStore,
    ) -> io::Result<()> {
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
        routed.applied = outcome.is_ok().then(|| ports.clone());
        self.sandboxes.insert(key, routed);
        outcome
    }

    /// A failure does not stop the services of the network, so it is only logged.
    async fn remove_routes(&mut self, key: BackendAddress, network: &NetworkRecord) {
        let (endpoint, address) = key;
        if let Some(routed) = self.sandboxes.remove(&key)
            && let Err(error) = routed.reconcile(address, None, network).await
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(network = %network.name, %endpoint, %error, "cannot remove the routing rules of a former backend: they stay until it stops");
        }
    }
}

impl RoutedSandbox {
    fn unknown(path: Option<PathBuf>) -> Self {
        Self {
            path: path.filter(|path| path.is_absolute()),
            applied: None,
        }
    }

    async fn reconcile(
        &self,
        address: IpAddr,
        udp_ports: Option<&BTreeSet<u16>>,
        network: &NetworkRecord,
    ) -> io::Result<()> {
        match self.open(address, udp_ports, network)? {
            Some((sandbox, routes)) => routes.reconcile(sandbox).await,
            None => Ok(()),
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

/// Returns the backends of published ports on a node, with their UDP ports.
fn udp_ports(balancer: &Balancer, node: NodeId) -> BTreeMap<BackendAddress, BTreeSet<u16>> {
    let mut backends = BTreeMap::<_, BTreeSet<u16>>::new();
    for service in balancer.published() {
        let mappings = service.spec.publish.iter();
        let udp = mappings.filter(|mapping| mapping.port.protocol == PortProtocol::Udp);
        let routed = balancer.routed(&service.name);
        for backend in routed.filter(|backend| backend.node == node) {
            for address in backend.record.addresses() {
                let ports = backends.entry((backend.record.id, address.0.addr()));
                ports
                    .or_default()
                    .extend(udp.clone().map(|mapping| mapping.target));
            }
        }
    }
    backends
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
