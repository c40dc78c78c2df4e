//! Keeps the process `weft-ports` of one network in step with the sockets and backends. It sends only what has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    os::fd::AsFd,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};
use weft_core::{
    model::{Name, NetworkId, Prefix},
    services::choice::BackendChoice,
};
use weft_dataplane::{OpenSandbox, SandboxId};
use weft_ports::{PortSocket, PortsConfig, PortsProcess, PortsRequest, ProcessPlace, SocketTarget};

/// Minimum time between two starts, so that a process that ends at once does not use a processor.
const START_EVERY: Duration = Duration::from_millis(250);

/// Where the published ports of a network lead. The kernel has the rules for them.
#[derive(Clone, PartialEq, Default)]
pub(in crate::services) struct PortTargets {
    /// The addresses of this host in the network.
    pub(in crate::services) host: Vec<IpAddr>,
    pub(in crate::services) backends: BTreeMap<Name, Arc<BackendChoice>>,
    /// The backends whose connections must end.
    pub(in crate::services) lost: BTreeSet<IpAddr>,
}

/// The desired state of a process.
pub(in crate::services) struct ProcessInput<'a> {
    pub(in crate::services) place: &'a ProcessPlace,
    pub(in crate::services) network: NetworkId,
    pub(in crate::services) namespace: OpenSandbox,
    pub(in crate::services) sockets: Vec<(&'a PortSocket, &'a SocketTarget)>,
    pub(in crate::services) targets: &'a PortTargets,
    pub(in crate::services) replaced: Vec<Prefix>,
}

#[derive(Default)]
pub(in crate::services) struct NetworkProcess {
    /// `None` after an error.
    connected: Option<ConnectedProcess>,
    last_start: Option<Instant>,
}

/// A process, and what it has received.
struct ConnectedProcess {
    process: PortsProcess,
    namespace: SandboxId,
    config: PortsConfig,
    lost: BTreeSet<IpAddr>,
    backends: BTreeMap<Name, Arc<BackendChoice>>,
}

impl NetworkProcess {
    /// Returns when a process has this state. Starts one if necessary. `ended` is notified when it ends.
    pub(in crate::services) async fn update(
        &mut self,
        input: &ProcessInput<'_>,
        ended: &Arc<Notify>,
    ) -> io::Result<()> {
        let connected = self.connected.take();
        if let Some(mut connected) =
            connected.filter(|connected| connected.namespace == input.namespace.id)
        {
            match connected.update(input).await {
                Ok(()) => {
                    self.connected = Some(connected);
                    return Ok(());
                }
                Err(error) => {
                    tracing::warn!(network = %input.network, %error, "lost the process weft-ports, starting it again if it has ended");
                }
            }
        }
        if let Some(last_start) = self.last_start {
            sleep_until(last_start + START_EVERY).await;
        }
        self.last_start = Some(Instant::now());
        let process = input
            .place
            .attach(input.network, input.namespace.file(), ended);
        let mut connected = ConnectedProcess {
            process: process.await?,
            namespace: input.namespace.id,
            config: PortsConfig::default(),
            lost: BTreeSet::new(),
            backends: BTreeMap::new(),
        };
        connected.update(input).await?;
        self.connected = Some(connected);
        Ok(())
    }
}

impl ConnectedProcess {
    async fn update(&mut self, input: &ProcessInput<'_>) -> io::Result<()> {
        let config = PortsConfig {
            sockets: input
                .sockets
                .iter()
                .map(|(_, target)| (*target).clone())
                .collect(),
            host: input.targets.host.clone(),
            replaced: input.replaced.clone(),
        };
        let lost = &input.targets.lost - &self.lost;
        if !lost.is_empty() {
            self.process.send(&PortsRequest::Reset(lost), None).await?;
        }
        self.lost.clone_from(&input.targets.lost);
        let mut backends = BTreeMap::new();
        for SocketTarget { service, .. } in &config.sockets {
            if let Some(choice) = input.targets.backends.get(service)
                && backends.insert(service.clone(), choice.clone()).is_none()
                && self.backends.get(service) != Some(choice)
            {
                let request = PortsRequest::Backends(service.clone(), BackendChoice::clone(choice));
                self.process.send(&request, None).await?;
            }
        }
        self.backends = backends;
        if config != self.config {
            for (socket, _) in &input.sockets {
                if self
                    .config
                    .sockets
                    .binary_search_by_key(&socket.key(), |known| known.key)
                    .is_err()
                {
                    self.process
                        .send(&PortsRequest::Socket, Some(socket.as_fd()))
                        .await?;
                }
            }
            self.process
                .send(&PortsRequest::Configure(config.clone()), None)
                .await?;
            self.config = config;
        }
        self.process.confirm().await
    }
}
