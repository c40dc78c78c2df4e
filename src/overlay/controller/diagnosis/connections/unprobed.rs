//! Lists what gets no probes, so that a status without a fault does not seem to cover it.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::{
    diagnosis::{Check, Diagnosis, list},
    model::{Name, Port, PortProtocol},
};

use crate::{
    Service,
    diagnosis::sandboxes::{APPLICATION_PORTS, OwnSandbox, ProbeSandboxes, ProbeTarget},
};

/// The subjects of one network without probes, by the reason.
#[derive(Default)]
pub(super) struct Unprobed(BTreeMap<(Check, String), BTreeSet<String>>);

const UNSUPPORTED_PORT: &str = "probes use only TCP ports below 32768, except 53";

impl Unprobed {
    pub(super) fn add_endpoint(&mut self, name: &Name, reason: String) {
        self.add(Check::Dataplane, reason, name.to_string());
    }

    pub(super) fn add_host_ports(&mut self, allowed: &BTreeSet<Port>) {
        for port in allowed {
            let reason = "a host answers no probes".to_owned();
            self.add(Check::Services, reason, format!("port {port} of the host"));
        }
    }

    /// Adds the ports on which a container listens. High UDP ports mostly belong to clients.
    pub(super) async fn add_ports_of(
        &mut self,
        container: &OwnSandbox,
        sandboxes: &ProbeSandboxes,
    ) {
        let name = &container.expected.endpoint;
        // Before and after the list, because a server may end or start meanwhile.
        let mut of_weft = sandboxes.server_ports().await;
        for protocol in [PortProtocol::Tcp, PortProtocol::Udp] {
            let sockets = match container.inspector.listening(protocol).await {
                Ok(sockets) => sockets,
                Err(error) => {
                    return self.add_endpoint(name, format!("cannot list the sockets: {error}"));
                }
            };
            if protocol == PortProtocol::Tcp {
                of_weft.extend(sandboxes.server_ports().await);
                // Without this answer, the list has one port too many.
                of_weft.extend(container.inspector.dns_ports().await.unwrap_or_default());
            }
            let reachable = sockets
                .iter()
                .filter(|socket| !socket.ip().to_canonical().is_loopback());
            for number in reachable.map(|socket| socket.port()) {
                let port = Port { protocol, number };
                let is_of_application = match protocol {
                    PortProtocol::Tcp => !of_weft.contains(&number),
                    PortProtocol::Udp => APPLICATION_PORTS.contains(&number),
                };
                if is_of_application && !can_probe(port) {
                    let subject = format!("port {port} of {name}");
                    self.add(Check::Dataplane, UNSUPPORTED_PORT.to_owned(), subject);
                }
            }
        }
    }

    pub(super) fn add_service(&mut self, service: &Service) {
        for mapping in &service.spec.ports {
            let target = Port {
                number: mapping.target,
                ..mapping.port
            };
            if !can_probe(mapping.port) || !can_probe(target) {
                let subject = format!("port {} of service {}", mapping.port, service.name);
                self.add(Check::Services, UNSUPPORTED_PORT.to_owned(), subject);
            }
        }
    }

    pub(super) fn add_service_address(&mut self, name: &Name) {
        let reason = "one of the backends gets no probes".to_owned();
        self.add(
            Check::Services,
            reason,
            format!("the address of service {name}"),
        );
    }

    pub(super) fn report(self, network: &Name, diagnosis: &mut Diagnosis) {
        for ((check, reason), subjects) in self.0 {
            diagnosis.skip(
                check,
                format!("{} in network {network}: {reason}", list(subjects)),
            );
        }
    }

    fn add(&mut self, check: Check, reason: String, subject: String) {
        self.0.entry((check, reason)).or_default().insert(subject);
    }
}

fn can_probe(port: Port) -> bool {
    port.protocol == PortProtocol::Tcp && ProbeTarget::can_probe(port.number)
}

#[cfg(test)]
mod test_container {
    use std::net::TcpListener;

    use nix::sched::{CloneFlags, unshare};
    use weft_core::{
        diagnosis::evidence::ExpectedInterface,
        model::{EndpointId, Mac},
    };
    use weft_dataplane::{Inspector, OpenSandbox};

    use super::*;
    use crate::diagnosis::Diagnostics;

    /// An empty namespace with the name `web`.
    pub(crate) struct TestContainer<'a> {
        sandboxes: &'a ProbeSandboxes,
        sandbox: OwnSandbox,
    }

    impl Diagnostics {
        pub(crate) async fn test_container(&self) -> TestContainer<'_> {
            let created = std::thread::spawn(|| {
                unshare(CloneFlags::CLONE_NEWNET).unwrap();
                OpenSandbox::at("/proc/thread-self/ns/net".as_ref()).unwrap()
            });
            let namespace = created.join().unwrap().unwrap();
            let sandbox = OwnSandbox {
                endpoint: EndpointId(1),
                path: None,
                inspector: Inspector::open(Some(namespace)).await.unwrap(),
                expected: ExpectedInterface {
                    network: Name::new("app").unwrap(),
                    endpoint: Name::new("web").unwrap(),
                    mac: Mac([2; 6]),
                    addresses: vec![[10, 0, 0, 2].into()],
                    peer_mac: None,
                },
            };
            TestContainer {
                sandboxes: &self.sandboxes,
                sandbox,
            }
        }
    }

    impl TestContainer<'_> {
        pub(crate) fn listen(&self, port: u16) -> TcpListener {
            let bind = || TcpListener::bind(("0.0.0.0", port));
            self.sandbox.inspector.visit(bind).unwrap()
        }

        /// Returns the port of the server.
        pub(crate) async fn serve_probes(&self) -> u16 {
            self.sandboxes.serve_in(&self.sandbox).await
        }

        pub(crate) async fn unprobed_ports(&self) -> Vec<String> {
            let mut unprobed = Unprobed::default();
            unprobed.add_ports_of(&self.sandbox, self.sandboxes).await;
            unprobed.0.into_values().flatten().collect()
        }
    }
}
