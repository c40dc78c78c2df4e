//! The nodes of a running simulation, and their faults.

use std::{cell::RefCell, collections::BTreeSet, fmt, rc::Rc, sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{sync::SetOnce, task::JoinSet, time::Instant};
use weft_transport::tasks::Scheduler;

use super::{
    Configure, Program, TestFailure,
    machine::SimulatedMachine,
    network::{DELAY, SimulatedNetwork},
};
use crate::Node;

/// The nodes of a [`Simulation`](crate::Simulation), as its test sees them.
///
/// The faults have the names of those of `weft chaos`. Each takes effect at once, and lasts until the test ends it. With the default
/// [timing](crate::Timing), the nodes notice a fault or its end within a few seconds; wait for that with `tokio::time::sleep`.
///
/// # Panics
///
/// Each method panics for the number of a node that the simulation does not have.
#[non_exhaustive]
pub struct SimulatedCluster {
    machines: Vec<Rc<SimulatedMachine>>,
    network: Arc<SimulatedNetwork>,
    /// Selects the random faults, so that they do not depend on the traffic.
    pub(super) rng: RefCell<StdRng>,
    begun: Instant,
    /// The faults so far, one line each.
    log: RefCell<String>,
    failure: Rc<SetOnce<TestFailure>>,
    _scheduler: JoinSet<std::convert::Infallible>,
}

impl SimulatedCluster {
    pub(super) fn start(seed: u64, programs: Vec<Program>, configure: &Configure) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let network = SimulatedNetwork::new(programs.len(), rng.random());
        let scheduler = Arc::<Scheduler>::default();
        let mut running = JoinSet::new();
        running.spawn(scheduler.clone().run());
        let failure = Rc::<SetOnce<_>>::default();
        let machines = programs.into_iter().enumerate().map(|(number, program)| {
            SimulatedMachine::start(
                number,
                program,
                configure.clone(),
                &network,
                &scheduler,
                &failure,
            )
        });
        Self {
            machines: machines.collect(),
            network,
            rng: RefCell::new(rng),
            begun: Instant::now(),
            log: RefCell::default(),
            failure,
            _scheduler: running,
        }
    }

    /// Returns the node that a program has. After a [restart](Self::restart), it waits until the new one has started.
    ///
    /// A call to a node waits while that is paused, and for ever once it is killed.
    ///
    /// # Panics
    ///
    /// If the node is killed.
    pub async fn node(&self, number: usize) -> Arc<Node> {
        let node = self.machine(number).node().await;
        node.unwrap_or_else(|| panic!("node {number} is killed: call `restart` first"))
    }

    /// Drops all packets between these nodes and the others, in addition to earlier partitions.
    pub fn partition(&self, side: &[usize]) {
        let numbers = BTreeSet::from_iter(side.iter().map(|number| self.machine(*number).number));
        self.record(format_args!("partition {side:?}"));
        self.network
            .change_links(|links| links.partition(&numbers, self.len()));
    }

    /// Drops all packets between two nodes. They stay alive for each other while a third one reaches both.
    pub fn partition_pair(&self, first: usize, second: usize) {
        let [a, b] = [first, second].map(|number| self.machine(number).number);
        self.record(format_args!("partition between {a} and {b}"));
        self.network
            .change_links(|links| [links.cut(a, b), links.cut(b, a)]);
    }

    /// Drops this share of all packets, at random. Stream calls repeat theirs, as TCP does.
    ///
    /// # Panics
    ///
    /// Unless the share is between 0 and 1.
    pub fn loss(&self, share: f64) {
        assert!(
            (0.0..=1.0).contains(&share),
            "a loss of {share} is not between 0 and 1"
        );
        self.record(format_args!("loss {share}"));
        self.network.change_links(|links| links.loss = share);
    }

    /// Delays all packets by this time in each direction, in addition to their usual 1 to 3 ms.
    pub fn delay(&self, delay: Duration) {
        self.record(format_args!("delay {delay:?}"));
        self.network
            .change_links(|links| links.delay = DELAY.start + delay..DELAY.end + delay);
    }

    /// Ends all partitions, the loss and the delay. Nodes stay paused or killed.
    pub fn heal(&self) {
        self.record(format_args!("heal"));
        self.network
            .change_links(|links| *links = SimulatedNetwork::healthy_links());
    }

    /// Ends a node as a crash does: the others have to detect that. The future of its program is dropped.
    pub fn kill(&self, number: usize) {
        let machine = self.machine(number);
        self.record(format_args!("kill {number}"));
        machine.kill();
    }

    /// Starts a node and its program again. It has the same name and address, but a new id and no entries.
    ///
    /// Unless the node is killed, the future of its program is dropped, and the node first leaves the cluster in order.
    pub fn restart(&self, number: usize) {
        let machine = self.machine(number);
        self.record(format_args!("restart {number}"));
        machine.restart();
    }

    /// Freezes a node and its program, as SIGSTOP does. Its clocks keep running, and its packets wait.
    pub fn pause(&self, number: usize) {
        let machine = self.machine(number);
        self.record(format_args!("pause {number}"));
        machine.set_paused(true);
    }

    /// Ends the pause of a node.
    pub fn resume(&self, number: usize) {
        let machine = self.machine(number);
        self.record(format_args!("resume {number}"));
        machine.set_paused(false);
    }

    pub(super) fn len(&self) -> usize {
        self.machines.len()
    }

    pub(super) fn is_killed(&self, number: usize) -> bool {
        self.machine(number).is_killed()
    }

    pub(super) async fn until_formed(&self) {
        for number in 0..self.len() {
            // Its program may have stopped it, or have given it further seeds.
            let _ = self.node(number).await.settled().await;
        }
    }

    pub(super) async fn until_failed(&self) -> TestFailure {
        self.failure.wait().await.clone()
    }

    pub(super) fn describe(&self, failure: &TestFailure) -> String {
        format!(
            "at {:.3} s: {}{}",
            self.begun.elapsed().as_secs_f64(),
            failure.0,
            self.log.borrow()
        )
    }

    fn record(&self, fault: fmt::Arguments<'_>) {
        *self.log.borrow_mut() +=
            &format!("\n{:9.3} s  {fault}", self.begun.elapsed().as_secs_f64());
    }

    fn machine(&self, number: usize) -> &Rc<SimulatedMachine> {
        let count = self.len();
        let machine = self.machines.get(number);
        machine.unwrap_or_else(|| {
            panic!("there is no node {number}: the simulation has {count}, numbered from 0")
        })
    }
}

impl fmt::Debug for SimulatedCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimulatedCluster")
            .field("nodes", &self.len())
            .finish_non_exhaustive()
    }
}
