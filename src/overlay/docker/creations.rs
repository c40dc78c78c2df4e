//! Networks that the engine is creating, until they belong to a network of the cluster.
//!
//! The plugin calls do not contain the name of a network, and the engine lists it only after the last call. So the plugin offers a
//! subnet, and the loop that follows the engine creates the cluster's network afterwards. Containers wait for this.
//!
//! An offer reserves no subnet in the cluster. All hosts choose the same one, so hosts that create the same network agree. This state
//! is only in memory: after a restart, the engine's list shows which networks are new.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError, Weak},
    time::Duration,
};

use tokio::time::Instant;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_core::model::{NetworkId, NetworkRecord, Prefix};

/// How long an offer or a rejection is kept for a network that the engine does not list.
const KEPT: Duration = Duration::from_secs(60);
/// How long the time of a removal is kept.
const REMOVAL_KEPT: Duration = Duration::from_hours(24);
/// Time after which a creation no longer counts as in progress. It usually takes milliseconds.
const CREATION_MAX: Duration = Duration::from_secs(3);

/// The creations in progress. All clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Creations {
    state: Arc<Mutex<CreationState>>,
}

/// Its size is proportional to the number of networks in the engine and the cluster.
#[derive(Debug, Default)]
struct CreationState {
    offers: BTreeMap<Prefix, PoolOffer>,
    /// Pools that were requested with the name of an existing network. The call that creates the network lacks this name.
    named: BTreeMap<Prefix, NetworkId>,
    /// Networks of the cluster that need no new copy in this engine.
    settled: BTreeSet<NetworkId>,
    /// By the engine's id.
    rejections: BTreeMap<String, CreationRejection>,
    /// Prefixes from which the engine will take the subnets of its next bridges.
    next_bridges: Vec<Prefix>,
    /// The unanswered requests for pools, each with the subnet that its user has chosen.
    requests: Vec<Weak<Option<Prefix>>>,
    /// The subnets that Weft has chosen for new networks, each with the time and the first record of its network.
    recent: BTreeMap<Prefix, (Instant, NetworkRecord)>,
    /// When the missing copies were removed.
    removed: BTreeMap<NetworkId, Instant>,
    /// The subnets of the copy that this node is creating.
    copying: Vec<Prefix>,
    /// Whether the engine locks the name of a network during the creation.
    has_name_locks: bool,
}

#[derive(Debug)]
struct PoolOffer {
    /// Whether Weft has chosen the subnet, so that another one would do as well.
    is_automatic: bool,
    /// Whether the engine has requested an address. It keeps a pool that overlaps a route unused, and requests another one.
    is_used: bool,
    /// Whether the engine has completed its calls.
    is_created: bool,
    since: Instant,
}

impl PoolOffer {
    fn is_taken(&self) -> bool {
        self.is_used || self.since.elapsed() < CREATION_MAX
    }
}

/// Why containers cannot use a network of the engine.
#[derive(Debug)]
struct CreationRejection {
    subnets: Vec<Prefix>,
    reason: String,
    /// `false` if the next attempt may succeed.
    is_final: bool,
    since: Instant,
}

impl Creations {
    /// Notes a request for a pool, until the result is dropped.
    pub(super) fn begin_request(&self, chosen: Option<Prefix>) -> Arc<Option<Prefix>> {
        let request = Arc::new(chosen);
        let requests = &mut self.lock().requests;
        requests.retain(|request| request.strong_count() > 0);
        requests.push(Arc::downgrade(&request));
        request
    }

    /// Returns the subnets in the unanswered requests.
    pub(super) fn requested(&self) -> Vec<Prefix> {
        let state = self.lock();
        state
            .requests
            .iter()
            .filter_map(|request| *request.upgrade()?)
            .collect()
    }

    /// Notes a subnet that was offered for a network without a name, or with one that the cluster lacks.
    pub(super) fn offer(&self, subnet: Prefix, is_automatic: bool) {
        let mut state = self.lock();
        let offer = PoolOffer {
            is_automatic,
            is_used: false,
            is_created: false,
            since: Instant::now(),
        };
        state.offers.insert(subnet, offer);
        state.named.remove(&subnet);
        state.recent.remove(&subnet);
        for rejection in state.rejections.values_mut() {
            rejection.subnets.retain(|other| *other != subnet);
        }
    }

    /// Notes a subnet that was requested with the name of its network.
    pub(super) fn offer_named(&self, subnet: Prefix, network: NetworkId) {
        self.lock().named.insert(subnet, network);
    }

    /// Returns the network that the request for a subnet has named.
    pub(super) fn named(&self, subnet: Prefix) -> Option<NetworkId> {
        self.lock().named.get(&subnet).copied()
    }

    /// Notes that the engine has requested an address of a subnet.
    pub(super) fn mark_used(&self, subnet: Prefix) {
        if let Some(offer) = self.lock().offers.get_mut(&subnet) {
            offer.is_used = true;
        }
    }

    /// Returns the offered subnets, without those that the engine has passed over.
    pub(super) fn taken(&self) -> Vec<Prefix> {
        let state = self.lock();
        let taken = state.offers.iter().filter(|(_, offer)| offer.is_taken());
        taken.map(|(subnet, _)| *subnet).collect()
    }

    /// Notes that the engine has completed its calls for a subnet.
    pub(super) fn mark_created(&self, subnet: Prefix) {
        if let Some(offer) = self.lock().offers.get_mut(&subnet) {
            offer.is_created = true;
        }
    }

    /// Forgets an offer: the engine has released it, or its network belongs to the cluster now.
    pub(super) fn end_offer(&self, subnet: Prefix) {
        self.lock().offers.remove(&subnet);
    }

    /// Returns the offered subnets.
    pub(super) fn offered(&self) -> Vec<Prefix> {
        self.lock().offers.keys().copied().collect()
    }

    /// Returns whether the engine has received a subnet, and has not completed its calls.
    pub(super) fn is_creating(&self, subnet: Prefix) -> bool {
        let state = self.lock();
        let offer = state.offers.get(&subnet);
        offer.is_some_and(|offer| !offer.is_created)
    }

    /// Returns whether the engine has created a network with a subnet, which does not belong to the cluster yet.
    pub(super) fn awaits_adoption(&self, subnet: Prefix) -> bool {
        self.lock()
            .offers
            .get(&subnet)
            .is_some_and(|offer| offer.is_created)
    }

    /// Returns whether a user has chosen a subnet. `false` after a restart of the daemon.
    pub(super) fn is_chosen(&self, subnet: Prefix) -> bool {
        let state = self.lock();
        let offer = state.offers.get(&subnet);
        offer.is_some_and(|offer| !offer.is_automatic)
    }

    /// Returns whether Weft has chosen a subnet. `false` after a restart of the daemon.
    pub(super) fn is_automatic(&self, subnet: Prefix) -> bool {
        let state = self.lock();
        let offer = state.offers.get(&subnet);
        offer.is_some_and(|offer| offer.is_automatic)
    }

    /// Returns whether Weft has chosen a subnet for a network whose name it will know soon.
    pub(super) fn is_undecided(&self, subnet: Prefix) -> bool {
        let state = self.lock();
        let is_rejected = state
            .rejections
            .values()
            .any(|rejection| rejection.is_final && rejection.subnets.contains(&subnet));
        state
            .offers
            .get(&subnet)
            .is_some_and(|offer| offer.is_automatic && !is_rejected && offer.is_taken())
    }

    /// Returns whether a subnet of a network is [undecided](Self::is_undecided), so that its copy must wait.
    pub(super) fn has_undecided_subnet(&self, record: &NetworkRecord) -> bool {
        let mut subnets = record.subnets.iter();
        subnets.any(|subnet| self.is_undecided(subnet.prefix))
    }

    /// Returns the subnets of the copy that this node is creating.
    pub(super) fn copying(&self) -> Vec<Prefix> {
        self.lock().copying.clone()
    }

    pub(super) fn set_copying(&self, subnets: Vec<Prefix>) {
        self.lock().copying = subnets;
    }

    pub(super) fn has_name_locks(&self) -> bool {
        self.lock().has_name_locks
    }

    pub(super) fn set_has_name_locks(&self, has_name_locks: bool) {
        self.lock().has_name_locks = has_name_locks;
    }

    /// Returns when the copy of a network was removed; `None` if that was long ago.
    pub(super) fn removed_at(&self, network: NetworkId) -> Option<Instant> {
        self.lock().removed.get(&network).copied()
    }

    /// Returns whether a user is creating a network.
    pub(super) fn is_busy(&self) -> bool {
        let state = self.lock();
        let mut offers = state.offers.values();
        offers.any(|offer| offer.since.elapsed() < CREATION_MAX)
            || state
                .requests
                .iter()
                .any(|request| request.strong_count() > 0)
    }

    /// Returns whether the engine lacks the copy of a network, and could have one.
    pub(super) fn is_missing(&self, network: NetworkId) -> bool {
        !self.lock().settled.contains(&network)
    }

    /// Replaces the networks that need no new copy.
    pub(super) fn set_settled(&self, networks: BTreeSet<NetworkId>) {
        self.lock().settled = networks;
    }

    /// Notes that a copy was created or removed.
    pub(super) fn set_missing(&self, network: NetworkId, is_missing: bool) {
        let mut state = self.lock();
        if is_missing {
            state.settled.remove(&network);
            state.removed.retain(|_, at| at.elapsed() < REMOVAL_KEPT);
            state.removed.insert(network, Instant::now());
        } else {
            state.settled.insert(network);
        }
    }

    /// Notes why containers cannot use a network of the engine.
    pub(super) fn reject(&self, id: &str, subnets: Vec<Prefix>, reason: String, is_final: bool) {
        let rejection = CreationRejection {
            subnets,
            reason,
            is_final,
            since: Instant::now(),
        };
        self.lock().rejections.insert(id.to_owned(), rejection);
    }

    /// Forgets the rejection and the offers of a network that belongs to the cluster now.
    pub(super) fn accept(&self, id: &str, subnets: &[Prefix]) {
        let mut state = self.lock();
        state.rejections.remove(id);
        state.offers.retain(|subnet, _| !subnets.contains(subnet));
    }

    /// Notes the subnets of a network that the cluster did not have.
    pub(super) fn mark_new(&self, subnets: &[Prefix], record: &NetworkRecord) {
        for subnet in subnets.iter().filter(|subnet| self.is_automatic(**subnet)) {
            self.lock()
                .recent
                .insert(*subnet, (Instant::now(), record.clone()));
        }
    }

    /// Returns the subnets that Weft has chosen for new networks in the last minute.
    pub(super) fn recent(&self) -> Vec<Prefix> {
        let recent = &mut self.lock().recent;
        recent.retain(|_, (since, _)| since.elapsed() < KEPT);
        recent.keys().copied().collect()
    }

    /// Returns whether a subnet is [recent](Self::recent), and no command has changed its network.
    pub(super) fn is_unchanged(&self, subnet: Prefix, record: &NetworkRecord) -> bool {
        self.lock()
            .recent
            .get(&subnet)
            .is_some_and(|(_, first)| first == record)
    }

    /// Returns why containers cannot use a network of the engine. A reason that may pass counts only if the container `is_late`.
    pub(super) fn rejection_of(&self, id: &str, is_late: bool) -> Option<String> {
        let state = self.lock();
        let found = state.rejections.get(id)?;
        (found.is_final || is_late).then(|| found.reason.clone())
    }

    /// The same for a subnet.
    pub(super) fn rejection_of_subnet(&self, subnet: Prefix, is_late: bool) -> Option<String> {
        let state = self.lock();
        let mut rejections = state.rejections.values();
        let found = rejections.find(|rejection| rejection.subnets.contains(&subnet))?;
        (found.is_final || is_late).then(|| found.reason.clone())
    }

    /// Forgets old rejections and old offers, except for the subnets of networks that still wait in the engine.
    pub(super) fn expire(&self, waiting: &BTreeSet<Prefix>) {
        let mut state = self.lock();
        let is_new = |since: Instant| since.elapsed() < KEPT;
        let CreationState {
            offers, rejections, ..
        } = &mut *state;
        offers.retain(|subnet, offer| is_new(offer.since) || waiting.contains(subnet));
        rejections.retain(|_, rejection| is_new(rejection.since));
    }

    /// Returns the prefixes from which the engine will take the subnets of its next bridges.
    pub(super) fn next_bridges(&self) -> Vec<Prefix> {
        self.lock().next_bridges.clone()
    }

    pub(super) fn set_next_bridges(&self, prefixes: Vec<Prefix>) {
        self.lock().next_bridges = prefixes;
    }

    fn lock(&self) -> MutexGuard<'_, CreationState> {
        // No code that holds the lock panics halfway through a change.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
