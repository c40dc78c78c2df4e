//! One node of a simulation with its program, across kills and restarts.

use std::{cell::RefCell, rc::Rc, sync::Arc};

use tokio::{runtime::Handle, sync::SetOnce, task::spawn_local};
use tokio_util::task::AbortOnDropHandle;
use weft_transport::tasks::{Scheduler, TaskGroup};

use super::{
    Configure, Program, TestFailure,
    network::{SimulatedNetwork, address_of},
};
use crate::{Error, Node, NodeBuilder};

/// No packet leaves the process.
const SECRET: &str = "5f0c3a9be4d17268c1a04f7d93b62e85a7d4c019f3e86b2d50c97a1e84f36db2";

pub(super) struct SimulatedMachine {
    pub(super) number: usize,
    program: Program,
    configure: Configure,
    network: Arc<SimulatedNetwork>,
    scheduler: Arc<Scheduler>,
    /// The first failure of the simulation.
    failure: Rc<SetOnce<TestFailure>>,
    /// `None` while the machine is killed.
    process: RefCell<Option<SimulatedProcess>>,
}

/// The time from a start to a kill. It may contain orderly restarts.
struct SimulatedProcess {
    tasks: TaskGroup,
    /// Set when the node of the last start or restart is up, or to `None` if it never will be.
    node: Rc<SetOnce<Option<Arc<Node>>>>,
    _main: AbortOnDropHandle<()>,
}

impl SimulatedMachine {
    pub(super) fn start(
        number: usize,
        program: Program,
        configure: Configure,
        network: &Arc<SimulatedNetwork>,
        scheduler: &Arc<Scheduler>,
        failure: &Rc<SetOnce<TestFailure>>,
    ) -> Rc<Self> {
        let machine = Rc::new(Self {
            number,
            program,
            configure,
            network: network.clone(),
            scheduler: scheduler.clone(),
            failure: failure.clone(),
            process: RefCell::default(),
        });
        machine.restart();
        machine
    }

    /// Waits until the node is up. Returns `None` if it is killed.
    pub(super) async fn node(&self) -> Option<Arc<Node>> {
        loop {
            let node = self.process.borrow().as_ref()?.node.clone();
            if let Some(node) = node.wait().await {
                return Some(node.clone());
            }
        }
    }

    pub(super) fn is_killed(&self) -> bool {
        self.process.borrow().is_none()
    }

    /// The tasks of the node are never polled again. They stay in memory until the simulation ends.
    pub(super) fn kill(&self) {
        if let Some(process) = self.process.take() {
            process.tasks.set_paused(true);
            self.network.close_port(self.number);
        }
    }

    pub(super) fn set_paused(&self, is_paused: bool) {
        if let Some(process) = &*self.process.borrow() {
            process.tasks.set_paused(is_paused);
        }
    }

    pub(super) fn restart(self: &Rc<Self>) {
        let started = self
            .process
            .borrow()
            .as_ref()
            .and_then(|process| Some((process.tasks.clone(), process.node.get()?.clone()?)));
        if started.is_none() {
            // A node that is not up yet cannot leave.
            self.kill();
        }
        let (tasks, former) = started.unzip();
        let tasks = tasks.unwrap_or_else(|| self.scheduler.new_group());
        tasks.set_paused(false);
        let node = Rc::<SetOnce<_>>::default();
        let main = self.clone().run(former, node.clone());
        self.process.replace(Some(SimulatedProcess {
            _main: AbortOnDropHandle::new(spawn_local(tasks.clone().adopt(main))),
            tasks,
            node,
        }));
    }

    async fn run(self: Rc<Self>, former: Option<Arc<Node>>, up: Rc<SetOnce<Option<Arc<Node>>>>) {
        if let Err(failure) = self.run_program(former, &up).await {
            // Only the first failure is reported.
            let _ = self.failure.set(failure);
        }
    }

    async fn run_program(
        &self,
        former: Option<Arc<Node>>,
        up: &SetOnce<Option<Arc<Node>>>,
    ) -> Result<(), TestFailure> {
        let number = self.number;
        let of_node = |error: Error| TestFailure(format!("node {number} has ended: {error}"));
        if let Some(former) = former {
            former.stop().await.map_err(of_node)?;
        }
        let builder = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.builder()));
        let builder = builder.map_err(|panic| TestFailure::of_panic(&*panic).of("`configure`"))?;
        let node = builder.start().await.map_err(of_node)?;
        let shared = Arc::new(Node {
            runtime: node.runtime.clone(),
            thread: node.thread.share(),
            seeds: node.seeds.clone(),
        });
        // Only the end of the process also sets it, and that aborts this task.
        let _ = up.set(Some(shared.clone()));
        let program = async {
            let ended = (self.program)(node).await;
            ended.map_err(|failure| failure.of(format_args!("the program of node {number}")))
        };
        let ended = async { shared.stopped().await.map_err(of_node) };
        futures_util::future::try_join(program, ended)
            .await
            .map(drop)
    }

    fn builder(&self) -> NodeBuilder {
        let builder = NodeBuilder::on(self.network.host_of(self.number))
            .secret(SECRET)
            .name(format_args!("n{}", self.number))
            .seed(SimulatedNetwork::SEED);
        (self.configure)(self.number, builder)
            .listen(address_of(self.number))
            .runtime(Handle::current())
    }
}

impl Drop for SimulatedProcess {
    fn drop(&mut self) {
        // Callers that wait for this node then look for the next one.
        let _ = self.node.set(None);
    }
}
