//! Clients on every node: some create and remove networks and endpoints, one lists the endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::time::sleep;
use tracing_mutex::stdsync::Mutex;
use weft_api::{
    client::ClientError,
    http::types::{Code, CreateEndpoint, CreateNetwork, CreateSubnet, Network},
};
use weft_core::model::{Name, NetworkId, Prefix, Vni};

use super::{
    history::{Call, CallResult, CreatedNetwork, Lock, NO_DAEMON, Recorder},
    networks::REQUEST,
};
use crate::cluster::NodeSlot;

/// The names of endpoints begin with this.
const ENDPOINT: &str = "chaos-e";
/// Number of network names for which the clients compete.
const NAMES: u8 = 6;
/// The VNIs that clients request explicitly. Other networks of the cluster must not have them.
const VNIS: std::ops::Range<u32> = 16_093_380..16_093_384;
/// Limit of endpoints of a client.
const ENDPOINTS_MAX: usize = 6;
/// Pause of a client between two calls, in milliseconds, with up to five nodes. With more, the cluster has the same total rate.
const REST: std::ops::Range<u64> = 50..350;
/// Number of attempts if the response is lost.
const TRIES: usize = 4;
/// Interval between two lists of a node's endpoints.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// State shared by all clients.
#[derive(Debug)]
pub(super) struct ClientState {
    /// Records the calls.
    pub(super) recorder: Recorder,
    /// Networks that no client removes.
    pub(super) permanent: Vec<Network>,
    nodes: u64,
    /// Number of calls that create or remove something, without retries.
    pub(super) calls: AtomicU64,
    /// Set at the end of the run.
    pub(super) over: AtomicBool,
    next: AtomicU64,
    /// Requests whose networks are recorded.
    known: Mutex<BTreeSet<u64>>,
}

impl ClientState {
    /// Creates the state for a number of nodes.
    pub(super) fn new(recorder: Recorder, permanent: Vec<Network>, nodes: usize) -> Self {
        Self {
            recorder,
            permanent,
            nodes: nodes as u64,
            calls: AtomicU64::new(0),
            over: AtomicBool::new(false),
            next: AtomicU64::new(1),
            known: Mutex::default(),
        }
    }

    fn number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    fn is_new(&self, made: &CreatedNetwork) -> bool {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known.insert(made.request)
    }
}

/// One client.
pub(super) struct Worker {
    place: NodeSlot,
    shared: Arc<ClientState>,
    rng: StdRng,
    /// The counter of the node when the endpoints were created.
    life: u64,
    endpoints: Vec<ClientEndpoint>,
}

/// An endpoint of a client.
struct ClientEndpoint {
    request: u64,
    network: NetworkId,
    /// Whether its creation was confirmed. If not, it may still be in progress.
    is_sure: bool,
}

/// The result of one attempt.
enum CallAttempt<T> {
    Done(T),
    Refused(Code),
    /// The request was not executed because the node was unreachable.
    Unreachable,
    Lost(String),
}

impl<T> From<Result<T, ClientError>> for CallAttempt<T> {
    fn from(answered: Result<T, ClientError>) -> Self {
        match answered {
            Ok(done) => Self::Done(done),
            Err(ClientError::Refused(failure)) => {
                let may_be_done = [Code::TimedOut, Code::Stopped, Code::Failed];
                match may_be_done.contains(&failure.code) {
                    true => Self::Lost(failure.to_string()),
                    false => Self::Refused(failure.code),
                }
            }
            Err(ClientError::NoDaemon { .. } | ClientError::Denied { .. }) => Self::Unreachable,
            Err(
                lost @ (ClientError::TimedOut { .. }
                | ClientError::Broken { .. }
                | ClientError::Foreign { .. }),
            ) => Self::Lost(lost.to_string()),
        }
    }
}

impl<T> CallAttempt<T> {
    fn into_outcome(self, outcome: impl FnOnce(T) -> CallResult) -> CallResult {
        match self {
            Self::Done(done) => outcome(done),
            Self::Refused(code) => CallResult::Refused(code.as_str().to_owned()),
            Self::Unreachable => CallResult::Refused(NO_DAEMON.to_owned()),
            Self::Lost(why) => CallResult::Unknown(why),
        }
    }
}

impl Worker {
    /// Creates a client of a node.
    pub(super) fn new(place: NodeSlot, shared: Arc<ClientState>, seed: u64) -> Self {
        Self {
            place,
            shared,
            rng: StdRng::seed_from_u64(seed),
            life: 0,
            endpoints: Vec::new(),
        }
    }

    /// Makes calls until the run ends.
    pub(super) async fn run(mut self) {
        while !self.shared.is_over() {
            let life = self.place.life.clone().read_owned().await;
            if *life != self.life {
                self.life = *life;
                self.endpoints.clear();
            }
            self.step().await;
            drop(life);
            self.shared.calls.fetch_add(1, Ordering::Relaxed);
            let rest = self.rng.random_range(REST) * self.shared.nodes.max(5) / 5;
            sleep(Duration::from_millis(rest)).await;
        }
    }

    async fn step(&mut self) {
        let listed = self.list_networks().await;
        let many = self.endpoints.len();
        match self.rng.random_range(0..100) {
            0..25 => self.change_network(&listed).await,
            25..60 if many > 0 => self.remove_endpoint().await,
            _ if many == ENDPOINTS_MAX => self.remove_endpoint().await,
            _ => self.create_endpoint(&listed).await,
        }
    }

    async fn list_networks(&mut self) -> Vec<CreatedNetwork> {
        let recorder = &self.shared.recorder;
        let called = recorder.now();
        let Ok(listed) = self.place.client.networks().await else {
            return Vec::new();
        };
        let listed: Vec<CreatedNetwork> = listed.iter().filter_map(made).collect();
        let mut new = listed.clone();
        new.retain(|made| self.shared.is_new(made));
        if !new.is_empty() {
            let call = (Call::ListNetworks, called);
            recorder.keep(self.place.node, call, CallResult::Networks(new));
        }
        listed
    }

    async fn change_network(&mut self, listed: &[CreatedNetwork]) {
        let name = format!("chaos-{}", self.rng.random_range(0..NAMES));
        let name = Name::new(&name).expect("letters and a digit are a name");
        let there = listed.iter().find(|made| made.name == name);
        match there.filter(|_| self.rng.random_bool(0.7)) {
            Some(there) => self.remove_network(there.request, there.id).await,
            None => self.create_network(name).await,
        }
    }

    /// Each attempt is a separate request, so its number shows later whether it was executed.
    async fn create_network(&mut self, name: Name) {
        let wanted = self.wanted();
        for _ in 0..TRIES {
            let request = self.shared.number();
            let called = self.shared.recorder.now();
            let network_request = network_request(&name, request, wanted.as_ref());
            let answer =
                CallAttempt::from(self.place.client.network_create(&network_request).await);
            let is_lost = matches!(answer, CallAttempt::Lost(_));
            let outcome = match answer {
                CallAttempt::Refused(Code::NetworkExists) => CallResult::NameTaken,
                CallAttempt::Refused(Code::InUse) if wanted.is_some() => CallResult::InUse,
                // An earlier attempt of the node succeeded, and another client has removed the network since.
                CallAttempt::Refused(Code::NoSuchNetwork) => {
                    CallResult::Unknown("removed again".to_owned())
                }
                other @ (CallAttempt::Done(_)
                | CallAttempt::Refused(_)
                | CallAttempt::Unreachable
                | CallAttempt::Lost(_)) => other.into_outcome(|network| match made(&network) {
                    Some(made) => CallResult::Network(made),
                    None => CallResult::Unknown("the response has no request number".to_owned()),
                }),
            };
            let call = Call::CreateNetwork {
                request,
                name: name.clone(),
                wanted: wanted.clone(),
            };
            self.shared
                .recorder
                .keep(self.place.node, (call, called), outcome);
            if !is_lost {
                return;
            }
            self.list_networks().await;
        }
    }

    fn wanted(&mut self) -> Option<Lock> {
        match self.rng.random_range(0..10) {
            0..3 => Vni::new(self.rng.random_range(VNIS)).map(Lock::Vni),
            3..5 => {
                let third = self.rng.random_range(128..132);
                let prefix = format!("198.19.{third}.0/24").parse().map(Prefix);
                prefix.ok().map(Lock::Subnet)
            }
            _ => None,
        }
    }

    async fn remove_network(&mut self, request: u64, id: NetworkId) {
        let called = self.shared.recorder.now();
        let answer = self.place.client.network_remove(&id.to_string()).await;
        let outcome = match CallAttempt::from(answer) {
            // Another client removed it first, or the node has restarted and does not know the network yet.
            CallAttempt::Refused(Code::NoSuchNetwork) => {
                CallResult::Unknown("no such network".to_owned())
            }
            other @ (CallAttempt::Done(())
            | CallAttempt::Refused(_)
            | CallAttempt::Unreachable
            | CallAttempt::Lost(_)) => other.into_outcome(|()| CallResult::Done),
        };
        let call = (Call::RemoveNetwork { request }, called);
        self.shared.recorder.keep(self.place.node, call, outcome);
    }

    async fn create_endpoint(&mut self, listed: &[CreatedNetwork]) {
        let permanent = &self.shared.permanent;
        let (id, prefix) = match self.rng.random_range(0..100) {
            0..15 if !listed.is_empty() => {
                let made = listed.choose(&mut self.rng).expect("it is not empty");
                (made.id, None)
            }
            _ => {
                let network = permanent.choose(&mut self.rng).expect("there are some");
                (network.id, Some(network.subnets[0].prefix))
            }
        };
        let address = prefix.filter(|_| self.rng.random_bool(0.3));
        let address = address.and_then(|prefix| named(prefix, self.rng.random_range(16..24)));
        self.create_endpoint_in(id, address).await;
    }

    /// Creates an endpoint that no client removes, so its address must never be assigned again.
    pub(super) async fn create_permanent(mut self) {
        self.create_endpoint_in(self.shared.permanent[0].id, None)
            .await;
    }

    async fn create_endpoint_in(&mut self, id: NetworkId, address: Option<IpAddr>) {
        let request = self.shared.number();
        let called = self.shared.recorder.now();
        let outcome = self.try_to_create(request, id, address).await;
        let call = Call::CreateEndpoint {
            request,
            network: id,
            address,
        };
        let is_sure = matches!(outcome, CallResult::Endpoint(_));
        let may_be_there = is_sure || matches!(outcome, CallResult::Unknown(_));
        self.shared
            .recorder
            .keep(self.place.node, (call, called), outcome);
        if may_be_there {
            self.endpoints.push(ClientEndpoint {
                request,
                network: id,
                is_sure,
            });
            let (network, name) = (id.to_string(), name_of(request));
            // The result of the join does not affect the address allocation.
            let _ = self.place.client.endpoint_join(&network, &name).await;
        }
    }

    /// Endpoint names are unique on a node, so a repeated attempt finds the endpoint of an earlier one.
    async fn try_to_create(
        &mut self,
        request: u64,
        network: NetworkId,
        address: Option<IpAddr>,
    ) -> CallResult {
        let network = network.to_string();
        let name = name_of(request);
        let named = Name::new(&name).expect("letters and a number are a name");
        let network_request = CreateEndpoint {
            address,
            ..CreateEndpoint::new(named)
        };
        let client = &self.place.client;
        let mut lost = None;
        for _ in 0..TRIES {
            let answer =
                CallAttempt::from(client.endpoint_create(&network, &network_request).await);
            match answer {
                CallAttempt::Refused(Code::EndpointExists) => {
                    if let Ok(found) = client.endpoint(&network, &name).await {
                        let address = found.endpoint.address;
                        return CallResult::Endpoint(address.map(|address| address.0.addr()));
                    }
                }
                CallAttempt::Lost(why) => lost = Some(why),
                // An earlier attempt may still be in progress.
                CallAttempt::Refused(_) | CallAttempt::Unreachable if lost.is_some() => {}
                other @ (CallAttempt::Done(_)
                | CallAttempt::Refused(_)
                | CallAttempt::Unreachable) => {
                    return other.into_outcome(|made| {
                        CallResult::Endpoint(made.address.map(|address| address.0.addr()))
                    });
                }
            }
            sleep(Duration::from_millis(300)).await;
        }
        CallResult::Unknown(lost.unwrap_or_default())
    }

    async fn remove_endpoint(&mut self) {
        let at = self.rng.random_range(0..self.endpoints.len());
        let own = self.endpoints.swap_remove(at);
        let request = own.request;
        let called = self.shared.recorder.now();
        if self.rng.random_bool(0.3) {
            let (network, name) = (own.network.to_string(), name_of(request));
            let _ = self.place.client.endpoint_leave(&network, &name).await;
        }
        let outcome = self.try_to_remove(&own).await;
        if own.is_sure && matches!(outcome, CallResult::Unknown(_)) {
            self.endpoints.push(own);
        }
        let call = Call::RemoveEndpoint { request };
        self.shared
            .recorder
            .keep(self.place.node, (call, called), outcome);
    }

    async fn try_to_remove(&self, own: &ClientEndpoint) -> CallResult {
        let (network, name) = (own.network.to_string(), name_of(own.request));
        let mut permanent = self.shared.permanent.iter();
        let lasts = permanent.any(|permanent| permanent.id == own.network);
        let mut lost = String::new();
        for _ in 0..TRIES {
            let removed = self.place.client.endpoint_remove(&network, &name).await;
            match CallAttempt::from(removed) {
                CallAttempt::Done(()) => return CallResult::Done,
                // The node reads its own disk, so an earlier attempt has removed the endpoint.
                CallAttempt::Refused(Code::NoSuchEndpoint) if own.is_sure => {
                    return CallResult::Done;
                }
                // The endpoint is removed with its network later.
                CallAttempt::Refused(Code::NoSuchNetwork) if !lasts => {
                    return CallResult::Refused(Code::NoSuchNetwork.as_str().to_owned());
                }
                CallAttempt::Refused(code) => code.as_str().clone_into(&mut lost),
                CallAttempt::Unreachable => "no_daemon".clone_into(&mut lost),
                CallAttempt::Lost(why) => lost = why,
            }
            sleep(Duration::from_millis(500)).await;
        }
        CallResult::Unknown(lost)
    }
}

/// Lists the endpoints of a node periodically until the run ends.
pub(super) async fn observe(place: NodeSlot, shared: Arc<ClientState>) {
    while !shared.is_over() {
        let life = place.life.clone().read_owned().await;
        let _ = observe_once(&place, &shared.recorder, Call::ListEndpoints).await;
        drop(life);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Records the endpoints that a node has on its disk.
pub(super) async fn observe_once(
    place: &NodeSlot,
    recorder: &Recorder,
    call: Call,
) -> Result<(), ClientError> {
    let called = recorder.now();
    let node = place.client.status().await?.node;
    let mut endpoints = place.client.endpoints(None).await?;
    endpoints.retain(|endpoint| endpoint.node == node);
    let own = endpoints.iter().filter_map(|endpoint| {
        let request = endpoint
            .name
            .as_str()
            .strip_prefix(ENDPOINT)?
            .parse()
            .ok()?;
        Some((request, endpoint.network, endpoint.address?.0.addr()))
    });
    let call = (call, called);
    recorder.keep(place.node, call, CallResult::Endpoints(own.collect()));
    Ok(())
}

/// Converts a network record; `None` if no client created the network.
pub(super) fn made(network: &Network) -> Option<CreatedNetwork> {
    let request = network.options.get(REQUEST)?.parse().ok()?;
    let subnets = network.subnets.iter();
    let has = subnets.flat_map(|subnet| {
        let vni = subnet.vni.map(Lock::Vni);
        [Some(Lock::Subnet(subnet.prefix)), vni]
    });
    Some(CreatedNetwork {
        request,
        name: network.name.clone(),
        id: network.id,
        has: has.flatten().collect(),
    })
}

fn network_request(name: &Name, request: u64, wanted: Option<&Lock>) -> CreateNetwork {
    let mut options = BTreeMap::from([(REQUEST.to_owned(), request.to_string())]);
    let mut subnets = Vec::new();
    match wanted {
        Some(Lock::Vni(vni)) => {
            options.insert("vxlanid_list".to_owned(), vni.to_string());
        }
        Some(Lock::Subnet(prefix)) => subnets.push(CreateSubnet {
            prefix: Some(*prefix),
            ..CreateSubnet::default()
        }),
        Some(Lock::Name(_) | Lock::Address(..)) | None => {}
    }
    CreateNetwork {
        options,
        subnets,
        ..CreateNetwork::overlay(name.clone())
    }
}

fn name_of(request: u64) -> String {
    format!("{ENDPOINT}{request}")
}

/// Returns the address with this offset in a prefix.
fn named(prefix: Prefix, offset: u32) -> Option<IpAddr> {
    let IpAddr::V4(first) = prefix.0.network() else {
        return None;
    };
    Some(IpAddr::V4((first.to_bits() + offset).into()))
}
