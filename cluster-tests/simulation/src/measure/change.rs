//! One change in an idle cluster, until all attached nodes show it: the seven operations measured by networkdb's own test
//! program.

use std::time::Duration;

use weft_core::{
    model::{NetworkId, Value},
    watch::WatchFilter,
};
use weft_sim::{
    EntryAddress,
    arrivals::attachment,
    world::{draw, id_of},
};

use super::{
    Cell, NETWORK, Sample, Watched,
    observe::{observe, rest, wait_until_idle},
};

/// The empty network used for the join measure.
const EMPTY: NetworkId = NetworkId(2);
/// Time limit for the arrival of a change.
const LIMIT: Duration = Duration::from_secs(30);

/// The measured operations, in their order of execution.
#[derive(Clone, Copy)]
enum Case {
    Create,
    Update,
    Delete,
    LeaveNetwork,
    JoinPopulatedNetwork,
    WriteAfterJoin,
    JoinNetwork,
}

const CASES: [Case; 7] = [
    Case::Create,
    Case::Update,
    Case::Delete,
    Case::LeaveNetwork,
    Case::JoinPopulatedNetwork,
    Case::WriteAfterJoin,
    Case::JoinNetwork,
];

impl Case {
    fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Delete => "delete",
            Self::LeaveNetwork => "leave-network",
            Self::JoinPopulatedNetwork => "join-populated-network",
            Self::WriteAfterJoin => "write-after-join",
            Self::JoinNetwork => "join-network",
        }
    }
}

/// Takes one sample of each operation. A joining node receives `cell.entries` entries.
pub(super) fn samples(cell: &Cell, seed: u64) -> Vec<Sample> {
    let mut world = cell.world(seed, cell.entries);
    wait_until_idle(&mut world);
    let mut scene = SampleSetup::draw(&mut world);
    Vec::from(CASES.map(|case| {
        scene.prepare(&mut world, case);
        let seen = observe(&mut world, LIMIT, |world| scene.act(world, case));
        seen.sample(case.name(), cell.nodes)
    }))
}

/// The nodes and entries of one sample.
struct SampleSetup {
    /// The node that writes.
    writer: usize,
    /// The node that leaves and joins the network.
    mover: usize,
    /// The entry of the writer.
    entry: (EntryAddress, Value),
    /// An entry of the mover that its departure removes.
    left: EntryAddress,
}

impl SampleSetup {
    fn draw(world: &mut Watched) -> Self {
        let nodes = world.machines.len();
        let writer = draw(&mut world.rng, nodes);
        let mover = (writer + 1 + draw(&mut world.rng, nodes - 1)) % nodes;
        let entry = world.draw_entry(NETWORK);
        let (left, _) = world.draw_entry(NETWORK);
        Self {
            writer,
            mover,
            entry,
            left,
        }
    }

    /// Performs the preparation of an operation and lets the cluster converge.
    fn prepare(&self, world: &mut Watched, case: Case) {
        match case {
            Case::LeaveNetwork => {
                let (_, value) = self.entry.clone();
                world.put(self.mover, self.left.clone(), value);
            }
            Case::WriteAfterJoin => world.detach(self.mover, NETWORK),
            Case::Create
            | Case::Update
            | Case::Delete
            | Case::JoinPopulatedNetwork
            | Case::JoinNetwork => return,
        }
        rest(world);
    }

    fn act(&mut self, world: &mut Watched, case: Case) {
        match case {
            Case::Create => self.write(world, self.writer),
            Case::Update => {
                let (_, value) = world.draw_entry(NETWORK);
                self.entry.1 = value;
                self.write(world, self.writer);
            }
            Case::Delete => {
                let address = self.entry.0.clone();
                expect(world, self.writer, (address.clone(), None));
                world.delete(self.writer, &address);
            }
            Case::LeaveNetwork => {
                expect(world, self.mover, (self.left.clone(), None));
                expect(
                    world,
                    self.mover,
                    (attachment(NETWORK, id_of(self.mover)), None),
                );
                world.detach(self.mover, NETWORK);
            }
            Case::JoinPopulatedNetwork => {
                for (address, value) in shown(world, self.writer) {
                    let awaited = (address, Some(value));
                    world.observer.expect(world.now(), awaited, [self.mover]);
                }
                self.join(world, NETWORK);
            }
            Case::WriteAfterJoin => {
                self.entry = world.draw_entry(NETWORK);
                world.attach(self.mover, NETWORK);
                self.write(world, self.mover);
            }
            Case::JoinNetwork => self.join(world, EMPTY),
        }
    }

    fn write(&self, world: &mut Watched, writer: usize) {
        let (address, value) = self.entry.clone();
        expect(world, writer, (address.clone(), Some(value.clone())));
        world.put(writer, address, value);
    }

    fn join(&self, world: &mut Watched, network: NetworkId) {
        let attached = Value::new(Vec::new()).expect("an empty value is valid");
        let address = attachment(network, id_of(self.mover));
        expect(world, self.mover, (address, Some(attached)));
        world.attach(self.mover, network);
    }
}

/// Expects an entry on all machines except one.
fn expect(world: &mut Watched, but: usize, awaited: (EntryAddress, Option<Value>)) {
    let others = (0..world.machines.len()).filter(|at| *at != but);
    world.observer.expect(world.now(), awaited, others);
}

/// Returns the entries that a machine shows in the network.
fn shown(world: &Watched, at: usize) -> Vec<(EntryAddress, Value)> {
    let filter = WatchFilter {
        network: Some(NETWORK),
        ..WatchFilter::default()
    };
    let listed = world.machines[at]
        .node
        .as_ref()
        .map(|node| node.list(&filter).0);
    let entries = listed.into_iter().flatten();
    entries
        .map(|entry| ((entry.network, entry.table, entry.key), entry.value))
        .collect()
}
