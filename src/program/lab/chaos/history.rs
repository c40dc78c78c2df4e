//! The recorded calls and results of the clients, and the operations on each name, VNI, subnet and address that follow
//! from them.
//!
//! **Invariant:** only results of calls are taken as facts. A call without a response may take effect at any later time.
//! A node lists networks from replicated data, so its list shows the properties of a network, but not that the network
//! still exists.

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    sync::{Arc, PoisonError},
};

use serde::Serialize;
use tokio::time::Instant;
use tracing_mutex::stdsync::Mutex;
use weft_core::model::{Name, NetworkId, Prefix, Vni};

use super::linear::{LockOperation, Operation, Violation, check};

/// The code of a call to a node that does not run.
pub(super) const NO_DAEMON: &str = "no_daemon";

/// A resource that only one network or endpoint may use at a time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Lock {
    /// A network's name.
    Name(Name),
    /// A VNI.
    Vni(Vni),
    /// A subnet. Explicitly requested subnets all have the same prefix length, and so have all others.
    Subnet(Prefix),
    /// An address of a network.
    Address(NetworkId, IpAddr),
}

impl fmt::Display for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => write!(f, "network name {name}"),
            Self::Vni(vni) => write!(f, "VNI {vni}"),
            Self::Subnet(prefix) => write!(f, "subnet {prefix}"),
            Self::Address(network, address) => write!(f, "address {address} of network {network}"),
        }
    }
}

/// A recorded call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Call {
    /// Create a network. The request number is one of the network's options.
    CreateNetwork {
        /// The request number.
        request: u64,
        /// Its name.
        name: Name,
        /// The requested VNI or subnet, if any.
        wanted: Option<Lock>,
    },
    /// Remove the network that a request created.
    RemoveNetwork {
        /// The request.
        request: u64,
    },
    /// Create an endpoint.
    CreateEndpoint {
        /// The request number, which is also part of the endpoint's name.
        request: u64,
        /// Its network.
        network: NetworkId,
        /// The requested address.
        address: Option<IpAddr>,
    },
    /// Remove an endpoint.
    RemoveEndpoint {
        /// The number of the request that created it.
        request: u64,
    },
    /// List the endpoints on a node's disk.
    ListEndpoints,
    /// The same at the end of the run, when the node has recovered and the clients have ended.
    ListEndpointsFinal,
    /// List the networks that a node knows.
    ListNetworks,
    /// The same at the end of the run, when every node returns the same list.
    ListNetworksAgreed,
    /// A node is lost with its disk.
    LoseNode,
}

/// The result of a call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum CallResult {
    /// Successful.
    Done,
    /// A network was created.
    Network(CreatedNetwork),
    /// An endpoint was created, with this address.
    Endpoint(Option<IpAddr>),
    /// The listed networks.
    Networks(Vec<CreatedNetwork>),
    /// Each endpoint's number, network and address.
    Endpoints(Vec<(u64, NetworkId, IpAddr)>),
    /// Rejected: the name exists.
    NameTaken,
    /// Rejected: the requested VNI or subnet is in use.
    InUse,
    /// Rejected for a reason that is unrelated to locks, with its code.
    Refused(String),
    /// It is unknown whether the call was executed.
    Unknown(String),
}

/// A created network.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct CreatedNetwork {
    /// The request that created it.
    pub(super) request: u64,
    /// Its name.
    pub(super) name: Name,
    /// Its id.
    pub(super) id: NetworkId,
    /// Its VNIs and subnets.
    pub(super) has: Vec<Lock>,
}

/// A call and its result.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Record {
    /// The node that received the call.
    pub(super) node: usize,
    /// The call.
    pub(super) call: Call,
    /// Time of the call, in microseconds since the start of the run.
    pub(super) called: u64,
    /// Time of the response.
    pub(super) answered: u64,
    /// The result.
    pub(super) outcome: CallResult,
}

/// Stores all records in memory. Its size is limited by the length of the run.
#[derive(Clone, Debug)]
pub(super) struct Recorder {
    began: Instant,
    records: Arc<Mutex<Vec<Record>>>,
}

impl Recorder {
    /// Creates an empty recorder; the time starts now.
    pub(super) fn begin() -> Self {
        Self {
            began: Instant::now(),
            records: Arc::default(),
        }
    }

    /// Returns the time since the start, in microseconds.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now() / 1_000
    }

    /// Records a call that has just ended.
    pub(super) fn keep(&self, node: usize, (call, called): (Call, u64), outcome: CallResult) {
        let record = Record {
            node,
            call,
            called,
            answered: self.now(),
            outcome,
        };
        let mut records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        records.push(record);
    }

    /// Returns all records.
    pub(super) fn records(&self) -> Vec<Record> {
        let records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        records.clone()
    }
}

/// A lock whose history is not linearizable.
#[derive(Clone, Debug)]
pub(super) struct LockViolation {
    /// The lock.
    pub(super) lock: Lock,
    /// The violation.
    pub(super) violation: Violation,
    /// All operations on the lock, sorted by the time of the call.
    pub(super) operations: Vec<Operation>,
}

/// Checks the history of every lock. Returns the number of locks, or those with a violation.
pub(super) fn check_all(records: &[Record]) -> Result<usize, Vec<LockViolation>> {
    let locks = Derivation::of(records).operations;
    let count = locks.len();
    let mut broken = Vec::new();
    for (lock, mut operations) in locks {
        operations.sort_by_key(|operation| operation.called);
        if let Err(violation) = check(&operations) {
            broken.push(LockViolation {
                lock,
                violation,
                operations,
            });
        }
    }
    match broken.is_empty() {
        true => Ok(count),
        false => Err(broken),
    }
}

/// The operations on all locks, derived from the records.
#[derive(Default)]
struct Derivation {
    operations: BTreeMap<Lock, Vec<Operation>>,
    /// Request of a network → when the network was first seen, and its properties.
    seen_networks: BTreeMap<u64, (u64, CreatedNetwork)>,
    /// Endpoint → when it was first seen, and its lock.
    seen_endpoints: BTreeMap<u64, (u64, Lock)>,
    /// Endpoint → when its removal was requested, and when it was confirmed (`None` if it was not).
    removals: BTreeMap<u64, (u64, Option<u64>)>,
}

impl Derivation {
    fn of(records: &[Record]) -> Self {
        let mut all = Self::default();
        records.iter().for_each(|record| all.learn(record));
        records.iter().for_each(|record| all.lose(record, records));
        records.iter().for_each(|record| all.derive(record));
        for record in records {
            all.add_missing_endpoints(record, records);
        }
        let removals = std::mem::take(&mut all.removals);
        for (request, (called, answered)) in removals {
            if let Some((_, lock)) = all.seen_endpoints.get(&request).cloned() {
                all.add(lock, LockOperation::Free(request), (called, answered));
            }
        }
        all
    }

    /// Collects the resources of networks and endpoints, and when they were first seen.
    fn learn(&mut self, record: &Record) {
        let at = record.answered;
        let mut networks: Vec<&CreatedNetwork> = Vec::new();
        let mut endpoints: Vec<(u64, NetworkId, IpAddr)> = Vec::new();
        match (&record.call, &record.outcome) {
            (_, CallResult::Network(made)) => networks.push(made),
            (_, CallResult::Networks(listed)) => networks.extend(listed),
            (_, CallResult::Endpoints(listed)) => endpoints.extend(listed),
            (
                Call::CreateEndpoint {
                    request, network, ..
                },
                CallResult::Endpoint(Some(address)),
            ) => {
                endpoints.push((*request, *network, *address));
            }
            (Call::RemoveEndpoint { request }, outcome) => {
                let (_, done) = self
                    .removals
                    .entry(*request)
                    .or_insert((record.called, None));
                if *outcome == CallResult::Done {
                    done.get_or_insert(at);
                }
            }
            _ => {}
        }
        for made in networks {
            let known = self.seen_networks.entry(made.request);
            let known = known.or_insert_with(|| (at, made.clone()));
            known.0 = known.0.min(at);
        }
        for (request, network, address) in endpoints {
            let lock = Lock::Address(network, address);
            let known = self.seen_endpoints.entry(request).or_insert((at, lock));
            known.0 = known.0.min(at);
        }
    }

    /// Records the removal of all endpoints of a lost node.
    fn lose(&mut self, record: &Record, records: &[Record]) {
        if record.call != Call::LoseNode {
            return;
        }
        for earlier in records.iter().filter(|earlier| earlier.node == record.node) {
            let Call::CreateEndpoint { request, .. } = earlier.call else {
                continue;
            };
            if earlier.called < record.answered {
                let (_, answered) = self
                    .removals
                    .entry(request)
                    .or_insert((record.called, None));
                // A removal in progress ended at the latest with the node.
                answered.get_or_insert(record.answered);
            }
        }
    }

    fn derive(&mut self, record: &Record) {
        let span = (record.called, Some(record.answered));
        match (&record.call, &record.outcome) {
            (
                Call::CreateNetwork { request, .. },
                CallResult::Network(_) | CallResult::Unknown(_),
            ) => {
                self.network_created(*request, record);
            }
            (Call::CreateNetwork { name, .. }, CallResult::NameTaken) => {
                self.add(Lock::Name(name.clone()), LockOperation::Held, span);
            }
            (
                Call::CreateNetwork {
                    wanted: Some(wanted),
                    ..
                },
                CallResult::InUse,
            ) => self.add(wanted.clone(), LockOperation::Held, span),
            (Call::RemoveNetwork { request }, CallResult::Done) => {
                self.network_removed(*request, span);
            }
            (Call::RemoveNetwork { request }, CallResult::Unknown(_)) => {
                self.network_removed(*request, (record.called, None));
            }
            (Call::ListNetworksAgreed, CallResult::Networks(listed)) => self.agreed(listed, span),
            (
                Call::CreateEndpoint { request, .. },
                CallResult::Endpoint(_) | CallResult::Unknown(_),
            ) => {
                // An endpoint that was never seen gives no information.
                if let Some((seen, lock)) = self.seen_endpoints.get(request).cloned() {
                    self.add(
                        lock,
                        LockOperation::Take(*request),
                        (record.called, Some(seen)),
                    );
                }
            }
            (Call::ListEndpoints | Call::ListEndpointsFinal, CallResult::Endpoints(listed)) => {
                for (request, network, address) in listed {
                    let lock = Lock::Address(*network, *address);
                    self.add(lock, LockOperation::HeldBy(*request), span);
                }
            }
            _ => {}
        }
    }

    /// The final list of a node is exact. If it lacks an endpoint that no call has removed, the node regards its address as free.
    fn add_missing_endpoints(&mut self, list: &Record, records: &[Record]) {
        let (Call::ListEndpointsFinal, CallResult::Endpoints(listed)) = (&list.call, &list.outcome)
        else {
            return;
        };
        for record in records.iter().filter(|record| record.node == list.node) {
            let Call::CreateEndpoint {
                request, network, ..
            } = record.call
            else {
                continue;
            };
            // The networks of clients are removed with their endpoints.
            let mut removable = self.seen_networks.values();
            let may_be_removed = self.removals.contains_key(&request)
                || removable.any(|(_, created)| created.id == network);
            if !may_be_removed
                && listed.iter().all(|(other, ..)| *other != request)
                && let Some((_, lock)) = self.seen_endpoints.get(&request).cloned()
            {
                let span = (list.called, Some(list.answered));
                self.add(lock, LockOperation::IsFree, span);
            }
        }
    }

    fn network_created(&mut self, request: u64, record: &Record) {
        let Call::CreateNetwork { name, wanted, .. } = &record.call else {
            return;
        };
        let take = LockOperation::Take(request);
        match self.seen_networks.get(&request).cloned() {
            Some((seen, made)) => {
                let span = (record.called, Some(seen));
                self.add(Lock::Name(made.name), take, span);
                made.has
                    .into_iter()
                    .for_each(|lock| self.add(lock, take, span));
            }
            None => {
                let span = (record.called, None);
                self.add(Lock::Name(name.clone()), take, span);
                wanted
                    .iter()
                    .for_each(|lock| self.add(lock.clone(), take, span));
            }
        }
    }

    fn network_removed(&mut self, request: u64, span: (u64, Option<u64>)) {
        let Some((_, made)) = self.seen_networks.get(&request).cloned() else {
            return;
        };
        let all = made.has.into_iter().chain([Lock::Name(made.name)]);
        all.for_each(|lock| self.add(lock, LockOperation::Free(request), span));
    }

    /// At the end of the run the common list of all nodes is exact: the listed networks exist, and no others.
    fn agreed(&mut self, listed: &[CreatedNetwork], span: (u64, Option<u64>)) {
        let mut locked: BTreeMap<Lock, u64> = BTreeMap::new();
        for made in listed {
            locked.insert(Lock::Name(made.name.clone()), made.request);
            locked.extend(made.has.iter().map(|lock| (lock.clone(), made.request)));
        }
        let known: Vec<Lock> = self.operations.keys().cloned().collect();
        for lock in known {
            match (locked.remove(&lock), &lock) {
                (Some(request), _) => self.add(lock, LockOperation::HeldBy(request), span),
                (None, Lock::Address(..)) => {}
                (None, Lock::Name(_) | Lock::Vni(_) | Lock::Subnet(_)) => {
                    self.add(lock, LockOperation::IsFree, span);
                }
            }
        }
    }

    fn add(
        &mut self,
        lock: Lock,
        lock_operation: LockOperation,
        (called, answered): (u64, Option<u64>),
    ) {
        self.operations.entry(lock).or_default().push(Operation {
            lock_operation,
            called,
            answered,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vni_of_two_networks_is_detected() {
        let mut records = vec![
            made(1, "a", (0, 1), &[vni(7)]),
            made(2, "b", (2, 3), &[vni(8)]),
        ];
        assert_eq!(check_all(&records).unwrap(), 4);

        records.push(made(3, "c", (4, 5), &[vni(7)]));

        assert_eq!(broken(&records), [vni(7)]);
    }

    #[test]
    fn address_of_two_endpoints_is_detected_only_in_same_network() {
        let mut records = vec![
            joined(1, 1, (0, 1), "10.0.0.2"),
            joined(2, 2, (2, 3), "10.0.0.2"),
        ];
        assert_eq!(check_all(&records).unwrap(), 2);

        records.push(joined(3, 1, (4, 5), "10.0.0.2"));

        assert_eq!(broken(&records), [address(1, "10.0.0.2")]);
    }

    #[test]
    fn address_may_be_reused_after_release_or_loss_of_its_node() {
        let first = joined(1, 1, (0, 1), "10.0.0.2");
        let second = joined(2, 1, (6, 7), "10.0.0.2");
        let removal = Call::RemoveEndpoint { request: 1 };
        let ends = [
            record(removal.clone(), (2, 3), CallResult::Done),
            record(removal, (2, 3), CallResult::Unknown("killed".to_owned())),
            record(Call::LoseNode, (2, 3), CallResult::Done),
        ];

        for end in ends {
            let records = [first.clone(), end, second.clone()];
            assert_eq!(check_all(&records).unwrap(), 1, "{records:?}");
        }
        let late = record(
            Call::RemoveEndpoint { request: 1 },
            (8, 9),
            CallResult::Done,
        );
        assert_eq!(broken(&[first, second, late]), [address(1, "10.0.0.2")]);
    }

    #[test]
    fn endpoint_without_response_counts_from_first_list() {
        let lost = record(
            created(1, 1),
            (0, 1),
            CallResult::Unknown("killed".to_owned()),
        );
        let listed = vec![(1, NetworkId(1), "10.0.0.2".parse().unwrap())];
        let seen = record(Call::ListEndpoints, (2, 3), CallResult::Endpoints(listed));
        let other = joined(2, 1, (4, 5), "10.0.0.2");

        assert!(check_all(&[lost.clone(), other.clone()]).is_ok());
        assert_eq!(broken(&[lost, seen, other]), [address(1, "10.0.0.2")]);
    }

    #[test]
    fn lost_endpoint_is_detected_without_a_second_use_of_its_address() {
        let created = joined(1, 1, (0, 1), "10.0.0.2");
        let empty = |call| record(call, (4, 5), CallResult::Endpoints(Vec::new()));
        let last = empty(Call::ListEndpointsFinal);
        let removal = Call::RemoveEndpoint { request: 1 };
        let explanations = [
            record(removal, (2, 3), CallResult::Unknown("killed".to_owned())),
            record(Call::LoseNode, (2, 3), CallResult::Done),
            made(1, "a", (0, 1), &[]),
        ];

        for explanation in explanations {
            assert!(check_all(&[created.clone(), explanation, last.clone()]).is_ok());
        }
        assert!(check_all(&[created.clone(), empty(Call::ListEndpoints)]).is_ok());
        assert_eq!(broken(&[created, last]), [address(1, "10.0.0.2")]);
    }

    #[test]
    fn rejected_name_after_confirmed_network_removal_is_detected() {
        let first = made(1, "a", (0, 1), &[]);
        let removed = record(Call::RemoveNetwork { request: 1 }, (2, 3), CallResult::Done);
        let refused = |span| record(wanted(2, "a"), span, CallResult::NameTaken);

        assert!(check_all(&[first.clone(), removed.clone(), refused((2, 5))]).is_ok());
        assert_eq!(
            broken(&[first, removed, refused((4, 5))]),
            [Lock::Name(Name::new("a").unwrap())]
        );
    }

    #[test]
    fn listed_network_after_confirmed_removal_is_detected() {
        let first = made(1, "a", (0, 1), &[vni(7)]);
        let CallResult::Network(it) = first.outcome.clone() else {
            panic!("the network was created");
        };
        let removed = record(Call::RemoveNetwork { request: 1 }, (2, 3), CallResult::Done);
        let agreed = |listed| {
            record(
                Call::ListNetworksAgreed,
                (4, 5),
                CallResult::Networks(listed),
            )
        };

        assert!(check_all(&[first.clone(), removed.clone(), agreed(vec![])]).is_ok());
        assert_eq!(broken(&[first, removed, agreed(vec![it])]).len(), 2);
    }

    fn broken(records: &[Record]) -> Vec<Lock> {
        let broken = check_all(records).unwrap_err();
        broken.into_iter().map(|broken| broken.lock).collect()
    }

    fn wanted(request: u64, name: &str) -> Call {
        Call::CreateNetwork {
            request,
            name: Name::new(name).unwrap(),
            wanted: None,
        }
    }

    fn made(request: u64, name: &str, span: (u64, u64), has: &[Lock]) -> Record {
        let made = CreatedNetwork {
            request,
            name: Name::new(name).unwrap(),
            id: NetworkId(u32::try_from(request).unwrap()),
            has: has.to_vec(),
        };
        record(wanted(request, name), span, CallResult::Network(made))
    }

    fn created(request: u64, network: u32) -> Call {
        Call::CreateEndpoint {
            request,
            network: NetworkId(network),
            address: None,
        }
    }

    fn joined(request: u64, network: u32, span: (u64, u64), address: &str) -> Record {
        let address = Some(address.parse().unwrap());
        record(
            created(request, network),
            span,
            CallResult::Endpoint(address),
        )
    }

    fn record(call: Call, (called, answered): (u64, u64), outcome: CallResult) -> Record {
        Record {
            node: 0,
            call,
            called,
            answered,
            outcome,
        }
    }

    fn vni(raw: u32) -> Lock {
        Lock::Vni(Vni::new(raw).unwrap())
    }

    fn address(network: u32, address: &str) -> Lock {
        Lock::Address(NetworkId(network), address.parse().unwrap())
    }
}
