//! Address leases of one node in one network: allocates addresses from leased blocks, and sends requests for more to the
//! leader.
//!
//! **Invariants:** after a start, no address is allocated before the leader's first answer, because only the leader knows
//! whether the leases are still valid. After a lost answer, the leases are requested again before anything else. The address of
//! an endpoint returns to the leader only after every node has received the removal of the endpoint.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::{Action, ActionResult, WantedAddress};
use crate::{
    ipam::{AddressError, COOL_DOWN, Lease, LeaseOrigin, NoAddressReason, NodeAddressPool},
    model::{Family, Instant, NetworkId, NetworkRecord, NodeId, Prefix, Subnet},
};

/// For how long the result of a search is kept for the request that started it.
const RESERVED_FOR: Duration = Duration::from_secs(2);

/// A request to the lease client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseRequest {
    /// Any address of this family.
    Any(Family),
    /// This address.
    Specific(IpAddr),
    /// Return a lease that is not needed.
    Return(ReturnableLease),
    /// Only confirm the node's leases with the leader.
    Confirm,
    /// Lease a block of this family that was returned at least this long ago. Allocates no address.
    IdleBlock(Family, Duration),
    /// Add the lease with this address, which another node has transferred to this one. Allocates no address.
    Adopt(IpAddr),
    /// Transfer an address to another node.
    Transfer(Transfer),
}

/// A request of another node for an address of this node's leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    /// The other node.
    pub to: NodeId,
    /// The requested address.
    pub wanted: WantedAddress,
    /// Every node has received the removals of endpoints before this time. Addresses that were released later are not transferred.
    pub applied: Instant,
}

/// A lease that can be returned after every node has received all changes that this node has published.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReturnableLease {
    /// The block.
    pub prefix: Prefix,
    /// For a lease of a single address: the number of the removal of its last endpoint.
    removal: Option<u64>,
}

/// The next step of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseStep {
    /// Send this action to the leader, and pass the answer to [`LeaseClient::handle_answer`].
    Send(Action),
    /// This address was allocated.
    Allocated {
        /// The address.
        address: IpAddr,
        /// Whether the cool-down of the address was shortened because the network has no other free address.
        cut_short: bool,
    },
    /// The lease with this address belongs to another node now.
    Transferred(IpAddr),
    /// The address is in use or not usable.
    Rejected(AddressError),
    /// The request is complete, or the leader has rejected it.
    Done,
}

/// The result of a request to the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseReply {
    /// The action was applied.
    Applied(ActionResult),
    /// Every address of the network is leased, or in the cool-down on this node.
    NothingFree,
    /// The leader rejected the action; no state was changed.
    Rejected,
    /// No answer: the action may have been applied, or may be applied later.
    Unknown,
}

/// The leases of one node in one network.
#[derive(Debug, Default)]
pub struct LeaseClient {
    pool: NodeAddressPool,
    /// The leader has confirmed the leases since the node started.
    is_confirmed: bool,
    /// The leases are confirmed, and no answer was lost since.
    is_current: bool,
    /// Addresses whose lease is returned after every node has received the removal of their endpoint, each with the number of
    /// that removal.
    pending_returns: BTreeMap<IpAddr, u64>,
    /// Number of removals so far: the confirmation of one removal does not apply to a later one of the same address.
    removals: u64,
    /// The next request may end the cool-down of an address early, because the network has no other free address.
    may_cut_short: bool,
    /// The family of the last request for which the leader had no free address.
    exhausted: Option<Family>,
    /// The address that is being transferred to another node, while the leader's answer is pending.
    transferring: Option<IpAddr>,
    /// Whether an endpoint may have had one of the free addresses.
    has_released: bool,
    /// When a search last obtained a lease, if no address was allocated since.
    received_at: Option<Instant>,
}

impl LeaseClient {
    /// Processes a request as far as possible without the leader.
    pub fn step(
        &mut self,
        (network, node): (NetworkId, NodeId),
        request: LeaseRequest,
        now: Instant,
    ) -> LeaseStep {
        if let Some(found) = self.find(request, now) {
            return found;
        }
        if !self.is_current {
            return LeaseStep::Send(Action::RenewLeases { network, node });
        }
        match request {
            LeaseRequest::Any(family) => self.step(
                (network, node),
                LeaseRequest::IdleBlock(family, COOL_DOWN),
                now,
            ),
            LeaseRequest::IdleBlock(family, idle) => LeaseStep::Send(Action::LeaseIdleBlock {
                network,
                node,
                family,
                idle: u64::try_from(idle.as_millis()).unwrap_or(u64::MAX),
            }),
            LeaseRequest::Specific(address) | LeaseRequest::Adopt(address) => {
                LeaseStep::Send(Action::LeaseAddress {
                    network,
                    node,
                    address,
                })
            }
            LeaseRequest::Transfer(transfer) => self.transfer(network, node, transfer, now),
            LeaseRequest::Return(ReturnableLease { prefix, .. }) => {
                self.pending_returns.remove(&prefix.0.addr());
                // Keep the lease if the address is in use again.
                match self.pool.return_block(prefix, now) {
                    None => LeaseStep::Done,
                    Some(Lease { prefix, number }) => LeaseStep::Send(Action::ReturnLease {
                        network,
                        node,
                        prefix,
                        lease: number,
                    }),
                }
            }
            LeaseRequest::Confirm => LeaseStep::Done,
        }
    }

    /// Tries to serve a request from the leases of this node.
    fn find(&mut self, request: LeaseRequest, now: Instant) -> Option<LeaseStep> {
        match request {
            LeaseRequest::Any(family) => {
                if let Ok(address) = self.pool.take(family, now) {
                    return Some(self.taken(address, false));
                }
                if !std::mem::take(&mut self.may_cut_short) {
                    return None;
                }
                let address = self.pool.take_quarantined(family)?;
                Some(self.taken(address, true))
            }
            LeaseRequest::Specific(address) => Some(match self.pool.claim(address)? {
                Ok(()) => self.taken(address, false),
                Err(refused) => LeaseStep::Rejected(refused),
            }),
            LeaseRequest::Return(ReturnableLease { prefix, removal }) => {
                let is_latest = self.pending_returns.get(&prefix.0.addr()).copied() == removal;
                (removal.is_some() && !is_latest).then_some(LeaseStep::Done)
            }
            LeaseRequest::Confirm
            | LeaseRequest::IdleBlock(..)
            | LeaseRequest::Adopt(_)
            | LeaseRequest::Transfer(_) => None,
        }
    }

    /// Chooses the part of a block that another node gets, and stops using the block.
    fn transfer(
        &mut self,
        network: NetworkId,
        node: NodeId,
        Transfer {
            to,
            wanted,
            applied,
        }: Transfer,
        now: Instant,
    ) -> LeaseStep {
        let released = |pool: &NodeAddressPool, family| {
            let (since, address) = pool.oldest_release(family)?;
            (since <= applied).then_some(Prefix(address.into()))
        };
        let given = match wanted {
            WantedAddress::Specific(address) => {
                let block = self.pool.block_of(address);
                if block.is_some_and(|block| block.is_in_use(address)) {
                    return LeaseStep::Rejected(AddressError::InUse(address));
                }
                let free = block.filter(|block| {
                    let released = block.released_at(address);
                    block.is_assignable(address) && released.is_none_or(|since| since <= applied)
                });
                free.map(|_| Prefix(address.into()))
            }
            WantedAddress::Idle(family) => self.pool.spare_part(family, now),
            WantedAddress::Released(family) => {
                let spare = self.pool.spare_part(family, now);
                spare.or_else(|| released(&self.pool, family))
            }
        };
        let Some(split) = given.and_then(|given| self.pool.split(given, now)) else {
            return LeaseStep::Done;
        };
        let address = split.given.0.addr();
        self.pending_returns.remove(&address);
        self.transferring = Some(address);
        LeaseStep::Send(Action::SplitLease {
            network,
            node,
            prefix: split.lease.prefix,
            lease: split.lease.number,
            kept: split.kept,
            given: split.given,
            to,
        })
    }

    /// Processes the answer to a request. `used` are the addresses of the network that this node uses.
    pub fn handle_answer(
        &mut self,
        (network, node): (&NetworkRecord, NodeId),
        (request, answer): (LeaseRequest, LeaseReply),
        used: &[IpAddr],
        now: Instant,
    ) -> LeaseStep {
        match answer {
            LeaseReply::Applied(ActionResult::Leases { blocks, .. }) => {
                self.has_released |= !self.is_confirmed && !blocks.is_empty();
                // An earlier run of the program may have released some addresses recently, or a lost answer may have leased a
                // requested address.
                for (prefix, number) in blocks {
                    self.adopt(
                        network,
                        Lease { prefix, number },
                        used,
                        LeaseOrigin::Existing(now),
                    );
                }
                self.pool.end_split();
                (self.is_current, self.is_confirmed) = (true, true);
                match self.transferring.take() {
                    Some(address) => LeaseStep::Transferred(address),
                    None => self.step((network.id, node), request, now),
                }
            }
            LeaseReply::Applied(ActionResult::Leased(block, number)) => {
                let prefix = block.prefix;
                if let LeaseRequest::IdleBlock(..) | LeaseRequest::Adopt(_) = request {
                    self.pool.forget_return(prefix);
                    self.received_at = Some(now);
                }
                self.adopt(
                    network,
                    Lease { prefix, number },
                    used,
                    LeaseOrigin::New(now),
                );
                match self.find(request, now) {
                    Some(found) => found,
                    // The leader leased a block in its cool-down, because there was no other.
                    None => self.cut_short(request),
                }
            }
            LeaseReply::Applied(
                ActionResult::Done
                | ActionResult::Network(_)
                | ActionResult::Block(_)
                | ActionResult::Key(_),
            ) => LeaseStep::Done,
            LeaseReply::NothingFree => {
                if let LeaseRequest::Any(family) = request {
                    self.exhausted = Some(family);
                }
                LeaseStep::Done
            }
            LeaseReply::Rejected | LeaseReply::Unknown => {
                // After a failed return or transfer, the lease is not used until the leader has confirmed it, because an earlier
                // attempt may have succeeded.
                let is_return = matches!(request, LeaseRequest::Return(_));
                let is_transfer = self.transferring.take().is_some();
                if answer == LeaseReply::Unknown || is_return || is_transfer {
                    self.is_current = false;
                }
                LeaseStep::Done
            }
        }
    }

    /// Shortens the cool-down of an address, because the network has no other free address.
    fn cut_short(&mut self, request: LeaseRequest) -> LeaseStep {
        let LeaseRequest::Any(family) = request else {
            return LeaseStep::Done;
        };
        match self.pool.take_quarantined(family) {
            Some(address) => self.taken(address, true),
            None => LeaseStep::Done,
        }
    }

    /// Allows the next request for any address to end a cool-down early. Only allowed if the network has no other free address.
    pub fn allow_cut_short(&mut self) {
        self.may_cut_short = true;
    }

    /// Returns the family of the last request for which the leader had no free address.
    pub fn exhausted(&self) -> Option<Family> {
        self.exhausted
    }

    /// Returns whether an endpoint may have had one of the free addresses. Otherwise a transfer need not wait for the other nodes.
    pub fn may_have_released(&self) -> bool {
        self.has_released || !self.is_confirmed
    }

    /// Returns whether a search has just obtained a lease, and has not allocated its address yet. Another search must not take it.
    pub fn is_about_to_allocate(&self, now: Instant) -> bool {
        self.received_at.is_some_and(|at| now < at + RESERVED_FOR)
    }

    /// Returns the time of the oldest release among the addresses in cool-down.
    pub fn oldest_release(&self, family: Family) -> Option<Instant> {
        self.pool.oldest_release(family).map(|(since, _)| since)
    }

    fn taken(&mut self, address: IpAddr, cut_short: bool) -> LeaseStep {
        self.may_cut_short = false;
        self.received_at = None;
        self.pending_returns.remove(&address);
        LeaseStep::Allocated { address, cut_short }
    }

    fn adopt(
        &mut self,
        network: &NetworkRecord,
        lease: Lease,
        used: &[IpAddr],
        origin: LeaseOrigin,
    ) {
        let inside = |subnet: &&Subnet| subnet.prefix.0.contains(&lease.prefix.0);
        if let Some(subnet) = network.subnets.iter().find(inside) {
            self.pool.adopt(lease, subnet, used.iter().copied(), origin);
        }
    }

    /// The leases may have changed without a notification: confirm them with the leader before the next allocation.
    pub fn invalidate(&mut self) {
        self.is_current = false;
    }

    /// Releases the address of a removed endpoint; its cool-down starts. A lease of this single address is returned after every
    /// node has received the removal.
    pub fn release(&mut self, address: IpAddr, now: Instant) {
        self.pool.release(address, now);
        self.has_released = true;
        if self.pool.single(address).is_some() {
            self.removals += 1;
            self.pending_returns.insert(address, self.removals);
        }
    }

    /// Returns the leases that can be returned: single addresses, and blocks after the cool-down of all their addresses.
    pub fn returnable(&mut self, now: Instant) -> Vec<ReturnableLease> {
        let single = self
            .pending_returns
            .iter()
            .map(|(address, removal)| ReturnableLease {
                prefix: Prefix((*address).into()),
                removal: Some(*removal),
            });
        let mut single: Vec<ReturnableLease> = single.collect();
        // The leader leases the address that was returned first.
        single.sort_unstable_by_key(|lease| lease.removal);
        let idle = self
            .pool
            .idle(now)
            .into_iter()
            .map(|lease| ReturnableLease {
                prefix: lease.prefix,
                removal: None,
            });
        idle.chain(single).collect()
    }

    /// Returns the blocks that this node allocates from.
    pub fn blocks(&self) -> impl Iterator<Item = Prefix> {
        self.pool.blocks().map(|(prefix, ..)| prefix)
    }

    /// Returns whether the leader has confirmed the leases since the node started.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Returns the reason why this node has no free address of a family.
    pub fn no_address_reason(&self, family: Family) -> NoAddressReason {
        self.pool.no_address_reason(family)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ipam::COOL_DOWN,
        model::{BlockRecord, Name},
    };

    const NODE: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    #[test]
    fn requested_address_is_transferred_unless_it_is_in_use_or_its_removal_is_unconfirmed() {
        let mut client = client();
        let used = allocate(&mut client, 0);
        let released = allocate(&mut client, 0);
        client.release(released, at(10));

        let in_use = request(&mut client, WantedAddress::Specific(used), 20);
        let unconfirmed = request(&mut client, WantedAddress::Specific(released), 9);
        let transferred = request(&mut client, WantedAddress::Specific(released), 10);

        assert_eq!(in_use, LeaseStep::Rejected(AddressError::InUse(used)));
        assert_eq!(unconfirmed, LeaseStep::Done);
        let LeaseStep::Send(Action::SplitLease {
            given, kept, to, ..
        }) = transferred
        else {
            panic!("{transferred:?}")
        };
        assert_eq!((given, to), (Prefix(released.into()), OTHER));
        assert!(kept.iter().any(|part| part.0.contains(&used)), "{kept:?}");
    }

    #[test]
    fn transfer_waits_for_other_nodes_only_after_a_release_or_a_restart() {
        let (mut client, mut restarted) = (client(), LeaseClient::default());
        let used = allocate(&mut client, 0);
        let unused = client.may_have_released();
        let unconfirmed = restarted.may_have_released();

        client.release(used, at(1));
        let leases = ActionResult::Leases {
            network: NetworkId(1),
            node: NODE,
            blocks: client.blocks().map(|block| (block, 1)).collect(),
        };
        let answer = (LeaseRequest::Confirm, LeaseReply::Applied(leases));
        restarted.handle_answer((&network(), NODE), answer, &[], at(2));

        assert!(!unused && unconfirmed);
        assert!(client.may_have_released() && restarted.may_have_released());
    }

    #[test]
    fn cool_down_is_cut_short_only_after_permission_and_once() {
        let mut client = client();
        let used: Vec<IpAddr> = (0..4).map(|_| allocate(&mut client, 0)).collect();
        for address in &used[..2] {
            client.release(*address, at(1));
        }
        let request = LeaseRequest::Any(Family::V4);

        let before = client.step((NetworkId(1), NODE), request, at(2));
        client.allow_cut_short();
        let after = client.step((NetworkId(1), NODE), request, at(2));
        let next = client.step((NetworkId(1), NODE), request, at(2));

        let idle = COOL_DOWN.as_millis() as u64;
        let is_request = |step: &LeaseStep| matches!(step, LeaseStep::Send(Action::LeaseIdleBlock { idle: of, .. }) if *of == idle);
        assert!(
            is_request(&before) && is_request(&next),
            "{before:?} {next:?}"
        );
        let (address, cut_short) = (used[0], true);
        assert_eq!(after, LeaseStep::Allocated { address, cut_short });
    }

    #[test]
    fn addresses_are_returned_in_the_order_of_their_release() {
        let mut client = client();
        let addresses = ["10.0.0.9", "10.0.0.8"].map(|address| address.parse::<IpAddr>().unwrap());
        for (number, address) in (2..).zip(addresses) {
            let block = BlockRecord {
                network: NetworkId(1),
                prefix: Prefix(address.into()),
                node: NODE,
            };
            let leased = LeaseReply::Applied(ActionResult::Leased(block, number));
            let request = LeaseRequest::Specific(address);
            client.handle_answer((&network(), NODE), (request, leased), &[], at(0));
        }

        for address in addresses {
            client.release(address, at(1));
        }

        let returned = client.returnable(at(1)).into_iter();
        let returned: Vec<Prefix> = returned.map(|lease| lease.prefix).collect();
        assert_eq!(returned, addresses.map(|address| Prefix(address.into())));
    }

    fn request(client: &mut LeaseClient, wanted: WantedAddress, applied: u64) -> LeaseStep {
        let transfer = Transfer {
            to: OTHER,
            wanted,
            applied: at(applied),
        };
        client.step(
            (NetworkId(1), NODE),
            LeaseRequest::Transfer(transfer),
            at(20),
        )
    }

    fn allocate(client: &mut LeaseClient, seconds: u64) -> IpAddr {
        let request = LeaseRequest::Any(Family::V4);
        let step = client.step((NetworkId(1), NODE), request, at(seconds));
        let LeaseStep::Allocated { address, .. } = step else {
            panic!("{step:?}")
        };
        address
    }

    /// Returns a client with a confirmed lease of four addresses.
    fn client() -> LeaseClient {
        let mut client = LeaseClient::default();
        let network = network();
        let block = BlockRecord {
            network: network.id,
            prefix: Prefix("10.0.0.16/30".parse().unwrap()),
            node: NODE,
        };
        let confirmed = ActionResult::Leases {
            network: network.id,
            node: NODE,
            blocks: Vec::new(),
        };
        for outcome in [confirmed, ActionResult::Leased(block, 1)] {
            let answer = (LeaseRequest::Confirm, LeaseReply::Applied(outcome));
            client.handle_answer((&network, NODE), answer, &[], at(0));
        }
        client
    }

    fn network() -> NetworkRecord {
        NetworkRecord {
            id: NetworkId(1),
            name: Name::new("app").unwrap(),
            driver: Name::new("overlay").unwrap(),
            options: BTreeMap::new(),
            subnets: vec![Subnet {
                prefix: Prefix("10.0.0.0/24".parse().unwrap()),
                gateway: "10.0.0.1".parse().unwrap(),
                vni: None,
            }],
        }
    }

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }
}
