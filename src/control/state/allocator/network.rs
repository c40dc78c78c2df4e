//! Allocation of a network's subnets, gateways and VNIs. It succeeds completely or has no effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    AVOIDED_PREFIXES_MAX, ActionResult, AllocatorError, NetworkSpec, SubnetSpec,
    log::LogWriter,
    overlay::{network_allocate, network_free},
    pools::publish_pools,
    vni::VniSet,
};
use crate::{
    ipam::{
        self, AddressSpace, AddressSpaceName, DefaultPools, PoolError, PrefixSearchError,
        Quarantine, SubnetPool, checked,
    },
    model::{Hlc, Name, NetworkId, NetworkRecord, Prefix, Subnet, TableEntry, Value, Vni},
    tables::{ENCRYPTION, NETWORKS},
    wire::codec,
};

/// Maximum number of subnets of a network.
pub const SUBNETS_MAX: usize = 32;

/// The networks with their subnets and VXLAN ids.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct NetworkRegistry {
    pub(super) networks: BTreeMap<NetworkId, NetworkRecord>,
    /// Index of `networks` by name.
    pub(super) names: BTreeMap<Name, NetworkId>,
    /// Pools for subnets without a requested prefix.
    pub(super) pools: DefaultPools,
    /// Id of the last network; ids are never reused.
    pub(super) last: u32,
    /// Networks with local scope: their subnets are in `local_space`.
    pub(super) local_scope: BTreeSet<NetworkId>,
    /// Allocated subnets of the other networks, and of those with local scope. Both are derived from `networks`.
    pub(super) space: AddressSpace,
    pub(super) local_space: AddressSpace,
    /// Subnets of recently removed networks.
    pub(super) quarantine: Quarantine,
    pub(super) vnis: VniSet,
}

impl NetworkRegistry {
    pub(super) fn get(&self, id: NetworkId) -> Result<&NetworkRecord, AllocatorError> {
        let record = self.networks.get(&id);
        record.ok_or(AllocatorError::NoSuchNetwork(id))
    }

    pub(super) fn named(&self, name: &Name) -> Option<&NetworkRecord> {
        self.networks.get(self.names.get(name)?)
    }

    /// Returns the new network, and the specifications of its subnets.
    pub(super) fn allocate(
        &mut self,
        log: &mut LogWriter<'_>,
        site: SubnetPool,
        spec: &NetworkSpec,
        is_local_scope: bool,
    ) -> Result<(NetworkRecord, Vec<SubnetSpec>), AllocatorError> {
        let name = spec.name.clone();
        if let Some(existing) = self.named(&name) {
            let id = existing.id;
            return Err(AllocatorError::NetworkExists { name, id });
        }
        let space = match is_local_scope {
            true => AddressSpaceName::Local,
            false => AddressSpaceName::Global,
        };
        let pools = [false, true].map(|v6| self.pools.of(space, v6, site).0);
        let usual = pools[1].first().map_or(site.length, |pool| pool.length);
        let specs = spec.all_subnets(usual);
        check_sizes(spec, &specs)?;
        self.quarantine.end_cool_downs(log.at.wall());
        let mut draft = NetworkAllocation {
            space: match is_local_scope {
                true => &mut self.local_space,
                false => &mut self.space,
            },
            vnis: &mut self.vnis,
            pools,
            avoid: union(&spec.avoid),
            quarantined: self.quarantine.prefixes(),
            last_vni: 0,
            prefixes: Vec::new(),
            taken_vnis: Vec::new(),
        };
        draft.last_vni = draft.vnis.last;
        let mut record = NetworkRecord {
            id: NetworkId(self.last + 1),
            name,
            driver: spec.driver.clone(),
            options: spec.options.clone(),
            subnets: Vec::new(),
        };
        let drafted = draft.subnets(&specs, spec).and_then(|subnets| {
            record.subnets = subnets;
            network_entry(&record)
        });
        let entry = match drafted {
            Ok(entry) => entry,
            Err(refused) => {
                draft.undo();
                return Err(refused);
            }
        };
        self.last = record.id.0;
        if is_local_scope {
            self.local_scope.insert(record.id);
        }
        self.names.insert(record.name.clone(), record.id);
        self.networks.insert(record.id, record.clone());
        log.put(entry);
        Ok((record, specs))
    }

    /// Compare-and-set: of two concurrent changes, the first succeeds and the second is rejected.
    pub(super) fn replace_options(
        &mut self,
        log: &mut LogWriter<'_>,
        id: NetworkId,
        was: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
    ) -> Result<ActionResult, AllocatorError> {
        let existing = self.get(id)?;
        if existing.options != *was {
            return Err(AllocatorError::NetworkChanged(id));
        }
        let record = NetworkRecord {
            options: options.clone(),
            ..existing.clone()
        };
        let entry = network_entry(&record)?;
        self.networks.insert(id, record.clone());
        log.put(entry);
        Ok(ActionResult::Network(record))
    }

    /// The blocks of the network must be removed, too, and [`publish_removal`] must be called.
    pub(super) fn remove(&mut self, at: Hlc, id: NetworkId) -> Result<(), AllocatorError> {
        let record = self
            .networks
            .remove(&id)
            .ok_or(AllocatorError::NoSuchNetwork(id))?;
        self.names.remove(&record.name);
        let space = match self.local_scope.remove(&id) {
            true => &mut self.local_space,
            false => &mut self.space,
        };
        for subnet in &record.subnets {
            space.release(subnet.prefix);
            self.quarantine.add(at.wall(), subnet.prefix, false);
        }
        let vnis: Vec<Vni> = record
            .subnets
            .iter()
            .filter_map(|subnet| subnet.vni)
            .collect();
        network_free(&mut self.vnis, &vnis);
        Ok(())
    }

    pub(super) fn set_pools(
        &mut self,
        log: &mut LogWriter<'_>,
        pools: &DefaultPools,
    ) -> Result<ActionResult, AllocatorError> {
        pools.check()?;
        self.pools.clone_from(pools);
        publish_pools(log, pools);
        Ok(ActionResult::Done)
    }
}

/// Publishes the removal of a network.
pub(super) fn publish_removal(log: &mut LogWriter<'_>, id: NetworkId) {
    log.delete(NETWORKS, &id);
}

/// Publishes the default. The node that creates a network adds the option, so that the allocation stays the same in all versions.
pub(super) fn encrypt_by_default(log: &mut LogWriter<'_>) -> ActionResult {
    log.put(ENCRYPTION.entry(&(), &()));
    ActionResult::Done
}

fn check_sizes(spec: &NetworkSpec, specs: &[SubnetSpec]) -> Result<(), AllocatorError> {
    if specs.len() > SUBNETS_MAX {
        return Err(AllocatorError::TooManySubnets {
            asked: specs.len() as u64,
            limit: SUBNETS_MAX as u64,
        });
    }
    if spec.avoid.len() > AVOIDED_PREFIXES_MAX {
        return Err(AllocatorError::TooLarge {
            len: spec.avoid.len() as u64,
            limit: AVOIDED_PREFIXES_MAX as u64,
        });
    }
    Ok(())
}

/// The allocations of a new network, so that they can be undone on an error.
struct NetworkAllocation<'a> {
    space: &'a mut AddressSpace,
    vnis: &'a mut VniSet,
    /// The IPv4 pools and the IPv6 pools.
    pools: [Vec<SubnetPool>; 2],
    /// Prefixes that nodes have routes for.
    avoid: AddressSpace,
    /// Subnets of recently removed networks.
    quarantined: AddressSpace,
    last_vni: u32,
    prefixes: Vec<Prefix>,
    taken_vnis: Vec<Vni>,
}

impl NetworkAllocation<'_> {
    /// Undoes all allocations, so that a rejected network leaves nothing allocated.
    fn undo(self) {
        for prefix in self.prefixes {
            self.space.release(prefix);
        }
        network_free(self.vnis, &self.taken_vnis);
        self.vnis.last = self.last_vni;
    }

    fn subnets(
        &mut self,
        specs: &[SubnetSpec],
        network: &NetworkSpec,
    ) -> Result<Vec<Subnet>, AllocatorError> {
        // Requested prefixes first: otherwise a subnet without a request could get a prefix that a later one requests.
        let mut prefixes = vec![None; specs.len()];
        for named in [true, false] {
            for (spec, prefix) in specs.iter().zip(&mut prefixes) {
                if spec.is_named() == named {
                    let taken = self.prefix(spec)?;
                    self.prefixes.push(taken);
                    *prefix = Some(taken);
                }
            }
        }
        if network.vxlan {
            self.taken_vnis = network_allocate(self.vnis, &network.options, specs.len())?;
        }
        let mut subnets = Vec::with_capacity(specs.len());
        let found = specs.iter().zip(prefixes.into_iter().flatten());
        for (i, (spec, prefix)) in found.enumerate() {
            let subnet = Subnet {
                prefix,
                gateway: gateway(prefix, spec.subnet.gateway)?,
                vni: self.taken_vnis.get(i).copied(),
            };
            spec.check(&subnet)?;
            subnets.push(subnet);
        }
        Ok(subnets)
    }

    fn prefix(&mut self, spec: &SubnetSpec) -> Result<Prefix, AllocatorError> {
        let asked = spec.subnet.prefix;
        if let Some(named) = asked.filter(|_| spec.is_named()) {
            return self.named(named);
        }
        if let Some(range) = spec.range {
            return Err(PoolError::RangeAlone(range).into());
        }
        if let Some(sized) = asked.filter(|sized| has_no_room(*sized)) {
            return Err(AllocatorError::BadSubnet(sized));
        }
        let is_v6 = asked.is_some_and(|sized| sized.0.addr().is_ipv6());
        let pools = &self.pools[usize::from(is_v6)];
        let length = asked.map(|sized| sized.0.prefix_len());
        // Use the subnet of a recently removed network only if there is no other.
        let mut obstacles = self.avoid.clone();
        self.quarantined
            .iter()
            .for_each(|quarantined| obstacles.cover(quarantined));
        let found = self.space.take_from(pools, length, &obstacles);
        let found = found.or_else(|_full| self.space.take_from(pools, length, &self.avoid));
        found.map_err(|error| match error {
            PrefixSearchError::BadLength(length) => PoolError::BadLength(length).into(),
            PrefixSearchError::Exhausted(length) => AllocatorError::NoFreeSubnet { length },
        })
    }

    /// A requested prefix must not overlap other networks. It may overlap routes of nodes: the user has chosen it.
    fn named(&mut self, asked: Prefix) -> Result<Prefix, AllocatorError> {
        checked(asked)?;
        if has_no_room(asked) {
            return Err(AllocatorError::BadSubnet(asked));
        }
        let taken = self.space.take(asked);
        taken.map_err(|overlap| AllocatorError::Overlap {
            requested: asked,
            existing: overlap.existing,
        })?;
        Ok(asked)
    }
}

/// Returns whether a prefix is too small for a gateway and an endpoint: a /31 has two addresses, a /32 only one. Libnetwork
/// creates such a network, and rejects every endpoint in it.
fn has_no_room(prefix: Prefix) -> bool {
    prefix.0.prefix_len() >= prefix.0.max_prefix_len()
}

fn union(prefixes: &[Prefix]) -> AddressSpace {
    let mut space = AddressSpace::default();
    prefixes.iter().for_each(|prefix| space.cover(*prefix));
    space
}

fn gateway(subnet: Prefix, asked: Option<IpAddr>) -> Result<IpAddr, AllocatorError> {
    match asked {
        None => Ok(ipam::first_usable(subnet)),
        Some(gateway) if ipam::is_usable(subnet, gateway) => Ok(gateway),
        Some(gateway) => Err(AllocatorError::BadGateway { gateway, subnet }),
    }
}

fn network_entry(record: &NetworkRecord) -> Result<TableEntry, AllocatorError> {
    let len = codec::encode(record).len();
    if len > Value::LEN_MAX {
        return Err(AllocatorError::TooLarge {
            len: len as u64,
            limit: Value::LEN_MAX as u64,
        });
    }
    Ok(NETWORKS.entry(&record.id, record))
}
