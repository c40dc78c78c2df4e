//! The names that one sandbox sees, and its way to other name servers.

use std::{
    collections::BTreeMap,
    io,
    mem::MaybeUninit,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use rustix::net::RecvFlags;
use tokio::{
    io::Interest,
    net::{TcpStream, UdpSocket},
    sync::{OnceCell, watch},
    time::timeout,
};
use tracing_mutex::stdsync::Mutex;
use weft_core::model::{EndpointId, is_internal};
use weft_dataplane::{DnsServers, OpenSandbox, SandboxId, connect_tcp, connect_udp};

use super::{
    admission::{ProcessSlots, SandboxSlots},
    protocol::{ContainerDescription, SandboxedPlace},
};
use crate::{
    DnsClient, NameSource, NameTable, QueryContext, Rotation, SearchedNetwork, Transport,
    access::interface_with,
    answer::{
        addresses_in, answer_if_known, end_of_search, failed, is_oversized, no_such_name,
        query_for_podman,
    },
    limits::{DnsLimit, Turns},
    lock,
    search::SearchRules,
    upstream::{is_failure, response_code},
};

/// Maximum time for which the first query of a Docker container waits for its description. The engine shows a container only after
/// its process has started.
const DESCRIBED_WITHIN: Duration = Duration::from_secs(1);
/// Maximum time for the addresses in Podman's bridges. Then the answer has only those of Weft.
const PODMAN_ANSWER_MAX: Duration = Duration::from_millis(500);
/// Maximum number of remembered name servers of a sandbox. Further ones do not count as Podman's.
const SERVERS_MAX: usize = 16;

/// The networks of each endpoint's Docker container.
pub(super) type Descriptions = BTreeMap<EndpointId, ContainerDescription>;

/// What the queries of a sandbox need.
pub(super) struct SandboxNames {
    id: SandboxId,
    table: watch::Receiver<NameTable>,
    descriptions: watch::Receiver<Descriptions>,
    has_waited: OnceCell<()>,
    /// Whether each name server is Podman's.
    servers: Mutex<BTreeMap<IpAddr, bool>>,
    rotation: Arc<Rotation>,
    ttl: Duration,
    endpoints: Mutex<BTreeMap<EndpointId, Arc<SandboxedPlace>>>,
    pub(super) slots: SandboxSlots,
    pub(super) turns: Turns,
}

/// While it exists, the sandbox resolves the names of an endpoint's network.
pub(super) struct Membership(Arc<SandboxNames>, Arc<SandboxedPlace>);

impl Drop for Membership {
    fn drop(&mut self) {
        let Self(names, place) = self;
        let mut endpoints = lock(&names.endpoints);
        // The endpoint may have joined again before its previous task ended.
        if (endpoints.get(&place.endpoint)).is_some_and(|known| Arc::ptr_eq(known, place)) {
            endpoints.remove(&place.endpoint);
        }
    }
}

/// The server that a client has addressed.
#[derive(Clone, Copy)]
pub(super) struct AddressedServer {
    pub(super) address: SocketAddr,
    pub(super) kind: DnsServers,
}

impl SandboxNames {
    pub(super) fn new(
        id: SandboxId,
        table: watch::Receiver<NameTable>,
        descriptions: watch::Receiver<Descriptions>,
        rotation: Arc<Rotation>,
        ttl: Duration,
        slots: &ProcessSlots,
    ) -> Self {
        Self {
            id,
            table,
            descriptions,
            has_waited: OnceCell::new(),
            servers: Mutex::default(),
            rotation,
            ttl,
            endpoints: Mutex::default(),
            slots: slots.for_sandbox(id),
            turns: Turns::default(),
        }
    }

    pub(super) fn add(self: &Arc<Self>, place: &Arc<SandboxedPlace>) -> Membership {
        lock(&self.endpoints).insert(place.endpoint, place.clone());
        Membership(self.clone(), place.clone())
    }

    /// Returns `None` if the query must be passed on.
    pub(super) async fn answer(
        &self,
        query: &[u8],
        transport: Transport,
        server: AddressedServer,
    ) -> Option<Vec<u8>> {
        if is_oversized(query) {
            DnsLimit::MessageSize.count();
        }
        match server.kind {
            DnsServers::Engine => {
                self.has_waited
                    .get_or_init(|| Box::pin(self.until_described()))
                    .await;
                let descriptions = self.descriptions.borrow();
                let networks = self.networks(&descriptions);
                self.answer_by(SearchRules::Docker(networks), query, transport)
            }
            DnsServers::Any => {
                let has_resolver = self.is_podman(server.address.ip());
                let bridged = if has_resolver {
                    Box::pin(self.ask_podman(query, server)).await
                } else {
                    None
                };
                let rules = SearchRules::Podman {
                    has_resolver,
                    bridged: bridged.as_deref(),
                };
                self.answer_by(rules, query, transport)
            }
        }
    }

    /// Returns the answer of a server, or a better one if that is the engine and has no such name.
    pub(super) fn after_answer(
        &self,
        query: &[u8],
        answer: Vec<u8>,
        transport: Transport,
        server: AddressedServer,
    ) -> Vec<u8> {
        if server.kind != DnsServers::Engine || response_code(&answer) == 0 {
            return answer;
        }
        let descriptions = self.descriptions.borrow();
        let networks = self.networks(&descriptions);
        // The container of a bridge may have ended while the daemon is away.
        let is_weft = |network: &&SearchedNetwork| matches!(network.source, NameSource::Weft(_));
        let of_weft: Vec<SearchedNetwork> = networks.iter().filter(is_weft).cloned().collect();
        let own = (of_weft.len() < networks.len())
            .then(|| self.answer_by(SearchRules::Docker(&of_weft), query, transport));
        // With a route to the outside, a failure may be temporary.
        let is_final = is_failure(&answer) && networks.iter().all(|network| network.is_internal);
        own.flatten()
            .or_else(|| is_final.then(|| self.end_of_search(query))?)
            .unwrap_or(answer)
    }

    /// Returns the answer if the server cannot be asked.
    pub(super) fn after_error(&self, query: &[u8], error: &io::Error) -> Option<Vec<u8>> {
        let replaced = if error.kind() != io::ErrorKind::NetworkUnreachable {
            None
        } else if self.is_isolated() {
            // As from Podman's resolver.
            no_such_name(query)
        } else {
            self.end_of_search(query)
        };
        replaced.or_else(|| failed(query))
    }

    /// Passes a datagram on, and returns its answer and the socket, which is slow to close. It has no time limit.
    pub(super) async fn exchange(
        &self,
        query: &[u8],
        server: AddressedServer,
    ) -> io::Result<(Vec<u8>, UdpSocket)> {
        let upstream = self.connect_udp(server).await?;
        upstream.send(query).await?;
        loop {
            let answer = receive(&upstream).await?;
            if answer.get(..2) == query.get(..2) {
                return Ok((answer, upstream));
            }
            self.turns.wait().await;
        }
    }

    pub(super) async fn connect_tcp(&self, server: AddressedServer) -> io::Result<TcpStream> {
        if server.kind == DnsServers::Any {
            // This checks the route.
            self.connect_udp(server).await?;
        }
        connect_tcp(self.open()?, server.address).await
    }

    /// Fails at once if the route ends at the gateway of a Weft network. Its kernel reports that only once a second.
    async fn connect_udp(&self, server: AddressedServer) -> io::Result<UdpSocket> {
        let upstream = connect_udp(self.open()?, server.address)?;
        if server.kind == DnsServers::Any {
            let address = server.address.ip();
            let dead_ends = self
                .table
                .borrow()
                .dead_ends(upstream.local_addr()?.ip(), address);
            if !dead_ends.is_empty()
                && let Some(router) = Box::pin(self.open()?.next_hop(address)).await?
                && dead_ends.contains(&router)
            {
                return Err(io::ErrorKind::NetworkUnreachable.into());
            }
        }
        Ok(upstream)
    }

    fn answer_by(
        &self,
        rules: SearchRules<'_>,
        query: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let context = QueryContext {
            transport,
            client: self.client(),
            rotation: &self.rotation,
            ttl: self.ttl,
        };
        let own: Vec<EndpointId> = lock(&self.endpoints).keys().copied().collect();
        answer_if_known(query, &self.table.borrow(), &context, rules, &own)
    }

    fn client(&self) -> DnsClient {
        let endpoints = lock(&self.endpoints);
        DnsClient::Container(endpoints.values().map(|place| place.network).collect())
    }

    /// Returns whether all its networks are internal.
    fn is_isolated(&self) -> bool {
        let networks: Vec<_> = lock(&self.endpoints)
            .values()
            .map(|place| place.network)
            .collect();
        let table = self.table.borrow();
        let mut records = networks
            .into_iter()
            .map(|id| table.visible(id, &DnsClient::Other));
        records.all(|record| record.is_some_and(|record| is_internal(&record.options)))
    }

    /// All endpoints of a container have the same description.
    fn description<'a>(&self, all: &'a Descriptions) -> Option<&'a ContainerDescription> {
        let endpoints = lock(&self.endpoints);
        endpoints.keys().find_map(|endpoint| all.get(endpoint))
    }

    fn networks<'a>(&self, all: &'a Descriptions) -> &'a [SearchedNetwork] {
        self.description(all)
            .map_or(&[], |description| &description.networks)
    }

    async fn until_described(&self) {
        let mut descriptions = self.descriptions.clone();
        let described = descriptions.wait_for(|all| {
            self.description(all)
                .is_some_and(|description| description.is_complete)
        });
        // Without a description, the networks have the engine's default order.
        let _ = timeout(DESCRIBED_WITHIN, described).await;
    }

    /// Returns whether an address is that of the host on a bridge of Podman, where Podman's resolver listens.
    fn is_podman(&self, server: IpAddr) -> bool {
        let mut servers = lock(&self.servers);
        if servers.len() < SERVERS_MAX {
            let look_up = || interface_with(server).is_some_and(|name| name.starts_with("podman"));
            servers.entry(server).or_insert_with(look_up);
        }
        servers.get(&server) == Some(&true)
    }

    /// Returns the addresses in Podman's bridges, if both Podman and Weft have the name.
    async fn ask_podman(&self, query: &[u8], server: AddressedServer) -> Option<Vec<IpAddr>> {
        let client = self.client();
        let query = query_for_podman(query, &self.table.borrow(), &client)?;
        let answer = timeout(PODMAN_ANSWER_MAX, self.exchange(&query, server)).await;
        addresses_in(&answer.ok()?.ok()?.0)
    }

    fn end_of_search(&self, query: &[u8]) -> Option<Vec<u8>> {
        let client = self.client();
        end_of_search(query, &self.table.borrow(), &client)
    }

    /// Opens the namespace, for which the server keeps no descriptor.
    fn open(&self) -> io::Result<OpenSandbox> {
        let places: Vec<_> = lock(&self.endpoints).values().cloned().collect();
        let mut opened = places
            .iter()
            .filter_map(|place| OpenSandbox::at(&place.path).ok()?);
        let found = opened.find(|sandbox| sandbox.id == self.id);
        found.ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// Receives a datagram of any length. A waiting query has no buffer.
async fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    let read = || {
        let mut buffer = [MaybeUninit::uninit(); u16::MAX as usize];
        let ((datagram, _unused), _length) =
            rustix::net::recv(socket, &mut buffer, RecvFlags::empty())?;
        Ok(datagram.to_vec())
    };
    socket
        .async_io(Interest::READABLE | Interest::ERROR, read)
        .await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use weft_core::model::NetworkId;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn first_query_waits_for_the_aliases_in_bridges() {
        let (sender, descriptions) = watch::channel(Descriptions::new());
        let names = Arc::new(SandboxNames::new(
            SandboxId(1),
            watch::Sender::default().subscribe(),
            descriptions,
            Arc::default(),
            Duration::ZERO,
            &ProcessSlots::new(),
        ));
        let _membership = names.add(&Arc::new(SandboxedPlace {
            endpoint: EndpointId(1),
            network: NetworkId(1),
            path: "/none".into(),
            servers: DnsServers::Engine,
        }));

        for is_complete in [false, true] {
            let description = ContainerDescription {
                networks: Vec::new(),
                is_complete,
            };
            sender.send_replace([(EndpointId(1), description)].into());

            assert_eq!(
                names.until_described().now_or_never().is_some(),
                is_complete
            );
        }
    }
}
