//! Starts of allocators in a cluster with a shared secret, under partitions, crashes and lost disks.
//!
//! Each allocator creates one network, so all these networks have the same id. Its name is the founding id, and each node writes that
//! name into the network. A node that ever sees two names has mixed two allocators.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_core::{
    allocator::{Action, Allocator, NetworkSpec, Proposal},
    model::{Hlc, Key, Name, NetworkId, NodeId, TableName, Value},
    node::Node,
    tables::NETWORKS,
    wire::founding::{Founding, FoundingId},
};
use weft_sim::{NoObserver, Simulation, SimulationSettings};

const NETWORK: NetworkId = NetworkId(1);
const STEPS: usize = 60;
/// Time in which the groups converge after the last fault.
const RECOVERY: Duration = Duration::from_mins(2);

/// A property that does not hold.
#[derive(Debug, thiserror::Error)]
pub enum AllocatorViolation {
    /// A node has seen these names.
    #[error("machine {0} has seen the data of several allocators: {1:?}")]
    Mixed(usize, BTreeSet<String>),
    /// A group has not converged.
    #[error("machine {0} does not have exactly the members and entries of its group")]
    Diverged(usize),
}

/// Runs one seed, and returns the number of groups at its end. Without `is_guarded`, an allocator sends no founding id.
pub fn run(seed: u64, is_guarded: bool) -> Result<usize, AllocatorViolation> {
    let mut run = AllocatorRun::new(seed, is_guarded);
    for _ in 0..STEPS {
        run.disturb();
        let pause = 10_u64.pow(run.rng.random_range(0..4)) * run.rng.random_range(0..5);
        run.advance(Duration::from_millis(pause))?;
    }
    run.recover()
}

/// What the model knows about a machine.
#[derive(Default)]
struct ModelHost {
    has_disk: bool,
    /// The state on the disk of a founder.
    allocator: Option<Allocator>,
    /// The names that this node has seen since its disk was empty.
    seen: BTreeSet<String>,
}

struct AllocatorRun {
    world: Simulation,
    rng: StdRng,
    hosts: Vec<ModelHost>,
    is_guarded: bool,
}

impl AllocatorRun {
    fn new(seed: u64, is_guarded: bool) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let count = rng.random_range(3..=8);
        let mut world =
            Simulation::unstarted(seed, count, NoObserver, SimulationSettings::default());
        world.use_shared_secret();
        let hosts = (0..count).map(|at| ModelHost {
            has_disk: at < 2 || rng.random_bool(0.5),
            ..ModelHost::default()
        });
        let hosts = hosts.collect();
        let mut run = Self {
            world,
            rng,
            hosts,
            is_guarded,
        };
        (0..count).for_each(|at| run.start(at, 0));
        run
    }

    fn disturb(&mut self) {
        let count = self.hosts.len();
        let at = self.rng.random_range(0..count);
        let other = (at + self.rng.random_range(1..count)) % count;
        match self.rng.random_range(0..16) {
            0 | 1 => {
                let side = (0..count).filter(|_| self.rng.random()).collect();
                self.world.links.partition(&side, count);
            }
            2 => drop(self.world.links.cut(at, other)),
            3 => self.world.links.cut_datagrams(at, other),
            4 | 5 => self.world.links.heal(),
            6 => self.start_allocator(at),
            7 => {
                self.start_allocator(at);
                self.start_allocator(other);
            }
            8 => self.crash(at, false),
            9 => self.crash(at, true),
            10 => self
                .world
                .pause(at, Duration::from_millis(self.rng.random_range(0..8_000))),
            _ if self.world.machines[at].node.is_none() => self.start(at, other),
            _ => self.meet(at, other),
        }
    }

    fn start(&mut self, at: usize, seed: usize) {
        let disk = &mut self.world.machines[at].disk;
        disk.attached.insert(NetworkId::BUILT_IN);
        disk.entries.extend([entry(NetworkId::BUILT_IN, at, "")]);
        // The search of a node that asks only itself finds no member.
        self.world.join(at, at);
        self.publish_decisions(at);
        self.meet(at, seed);
    }

    fn meet(&mut self, at: usize, seed: usize) {
        if at != seed && self.world.links.is_open(at, seed) && self.world.links.is_open(seed, at) {
            self.world.meet(at, seed);
        }
    }

    fn crash(&mut self, at: usize, loses_disk: bool) {
        let host = &mut self.hosts[at];
        if loses_disk || !host.has_disk {
            self.world.lose_disk(at);
            host.allocator = None;
        } else {
            self.world.crash(at);
        }
        let disk = &mut self.world.machines[at].disk;
        // A node stores the id at the latest with the first data of the allocator.
        if host.allocator.is_none() && !disk.attached.contains(&NETWORK) {
            disk.founding = Founding::default();
            host.seen.clear();
        }
    }

    /// As the command with `--force`.
    fn start_allocator(&mut self, at: usize) {
        let (machine, host) = (&self.world.machines[at], &mut self.hosts[at]);
        let id = FoundingId::random(&mut self.rng);
        if machine.node.is_none() || !host.has_disk || host.allocator.is_some() {
            return;
        }
        let is_first = if self.is_guarded {
            machine.disk.founding.adopt(id)
        } else {
            host.seen.is_empty()
        };
        if is_first {
            host.allocator = Some(allocator_with_network(id, machine.id));
            self.publish_decisions(at);
        }
    }

    fn publish_decisions(&mut self, at: usize) {
        if let Some(state) = &self.hosts[at].allocator {
            let (entries, floor) = state.cluster_log();
            self.world.with(at, |node, now| {
                node.handle_cluster_log(now, &entries, floor, state.last_entry_seq());
            });
        }
    }

    /// Lets time pass. Then each node joins the network that it sees, and its entries are checked.
    fn advance(&mut self, duration: Duration) -> Result<(), AllocatorViolation> {
        self.world.run_for(duration);
        for at in self.world.running() {
            let listed = self.node(at).and_then(network_name);
            if let Some(name) = listed
                .as_ref()
                .filter(|_| !self.world.machines[at].disk.attached.contains(&NETWORK))
            {
                let (address, value) = entry(NETWORK, at, name);
                self.world.attach(at, NETWORK);
                self.world.put(at, address, value);
            }
            let entries = self
                .node(at)
                .map(|node| node.netdb().list(NETWORK, None))
                .unwrap_or_default();
            let written = entries
                .iter()
                .map(|entry| String::from_utf8_lossy(entry.value.as_bytes()).into_owned());
            let own = self.world.machines[at]
                .disk
                .founding
                .id()
                .map(|id| id.to_string());
            let seen = &mut self.hosts[at].seen;
            seen.extend(written.chain(listed).chain(own));
            if seen.len() > 1 {
                return Err(AllocatorViolation::Mixed(at, seen.clone()));
            }
        }
        Ok(())
    }

    /// Ends all faults. Each node then has all others as its seeds.
    fn recover(mut self) -> Result<usize, AllocatorViolation> {
        let count = self.hosts.len();
        self.world.links.heal();
        for at in 0..count {
            if self.world.machines[at].node.is_none() {
                self.start(at, at);
            }
        }
        let deadline = self.world.now() + RECOVERY;
        loop {
            for (at, seed) in (0..count * count).map(|pair| (pair / count, pair % count)) {
                let other = self.world.machines[seed].id;
                if self
                    .node(at)
                    .is_some_and(|node| !node.membership().is_alive(other))
                {
                    self.meet(at, seed);
                }
            }
            self.advance(Duration::from_secs(5))?;
            let groups = self.groups();
            let mut members = groups
                .values()
                .flat_map(|group| group.iter().map(move |at| (*at, group)));
            match members.find(|(at, group)| !self.has_converged(*at, group)) {
                None => return Ok(groups.len()),
                Some((at, _)) if self.world.now() >= deadline => {
                    return Err(AllocatorViolation::Diverged(at));
                }
                Some(_) => {}
            }
        }
    }

    fn groups(&self) -> BTreeMap<Option<FoundingId>, Vec<usize>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (at, machine) in self.world.machines.iter().enumerate() {
            groups
                .entry(machine.disk.founding.id())
                .or_default()
                .push(at);
        }
        groups
    }

    fn has_converged(&self, at: usize, group: &[usize]) -> bool {
        let Some(node) = self.node(at) else {
            return false;
        };
        let machines = || group.iter().map(|member| &self.world.machines[*member]);
        let alive = node
            .membership()
            .list()
            .into_iter()
            .filter(|member| member.state.is_alive());
        let alive: BTreeSet<NodeId> = alive.map(|member| member.identity.node).collect();
        let has_entries = |network: &NetworkId| {
            let owners = node
                .netdb()
                .list(*network, None)
                .into_iter()
                .map(|entry| entry.owner);
            let writers = machines().filter(|machine| machine.disk.attached.contains(network));
            owners.collect::<BTreeSet<_>>() == writers.map(|machine| machine.id).collect()
        };
        let has_founder = group
            .iter()
            .any(|member| self.hosts[*member].allocator.is_some());
        alive == machines().map(|machine| machine.id).collect()
            && self.world.machines[at]
                .disk
                .attached
                .iter()
                .all(has_entries)
            && (!has_founder || network_name(node).is_some())
    }

    fn node(&self, at: usize) -> Option<&Node> {
        self.world.machines[at].node.as_deref()
    }
}

fn allocator_with_network(id: FoundingId, founder: NodeId) -> Allocator {
    let name = |text: &str| Name::new(text).expect("a short name");
    let network = Action::AllocateNetwork(NetworkSpec {
        name: name(&id.to_string()),
        driver: name("overlay"),
        options: BTreeMap::new(),
        subnets: Vec::new(),
        vxlan: true,
        v6: false,
        avoid: Vec::new(),
    });
    let mut state = Allocator::default();
    for (request, action) in (1..).zip([
        Action::genesis_without_keys(id, founder, name("founder")),
        network,
    ]) {
        let applied = state.apply(&Proposal {
            at: Hlc(1),
            request,
            action,
        });
        applied.expect("a new allocator accepts both");
    }
    state
}

fn network_name(node: &Node) -> Option<String> {
    let entries = node
        .netdb()
        .list(NetworkId::CLUSTER, Some(&NETWORKS.name()));
    Some(
        NETWORKS
            .read(entries.first()?)
            .ok()?
            .record
            .name
            .to_string(),
    )
}

fn entry(network: NetworkId, at: usize, value: &str) -> ((NetworkId, TableName, Key), Value) {
    let table = TableName::new("seen").expect("a short name");
    let key = Key::new(at.to_string().into_bytes()).expect("a short key");
    (
        (network, table, key),
        Value::new(value.as_bytes()).expect("a short value"),
    )
}
