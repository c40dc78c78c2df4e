//! The tasks of a light node belong to a [`TaskGroup`], through which a simulation orders and pauses them.
//!
//! Without the feature `simulation`, a group is empty, and [`scheduled`] returns its argument.
//!
//! **Invariant:** a light node spawns only such futures, and each of its `select!` is `biased`. Otherwise tokio's randomness, which has
//! no seed, would change the events of a simulation.

#[cfg(feature = "simulation")]
mod scheduler;

#[cfg(feature = "simulation")]
pub use self::scheduler::{Scheduler, TaskGroup};

/// Adds a future to the group of the running task. Call it for each spawn.
pub fn scheduled<F: Future>(task: F) -> impl Future<Output = F::Output> {
    TaskGroup::current().adopt(task)
}

/// The tasks of a node.
#[cfg(not(feature = "simulation"))]
#[derive(Clone)]
pub struct TaskGroup;

#[cfg(not(feature = "simulation"))]
impl TaskGroup {
    pub fn current() -> Self {
        Self
    }

    pub fn adopt<F: Future>(self, task: F) -> F {
        task
    }

    pub fn is_simulated(&self) -> bool {
        false
    }
}
