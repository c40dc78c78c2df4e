//! A processor that all machines share. Without it, a program handles each input at once and for free.
//!
//! Like the daemon, each machine has an event loop, and a worker that applies changes to the kernel. A free core runs a random one of
//! the waiting threads for one time slice.

use std::{collections::VecDeque, time::Duration};

use rand::RngExt;

use super::{
    observer::Observer,
    world::{SimEvent, Simulation, draw},
};

/// Limit of inputs that wait for an event loop. Further datagrams are lost.
const INPUTS_MAX: usize = 2_048;

/// A shared processor, and the processor time of each kind of work.
#[derive(Clone, Copy, Debug)]
pub struct ProcessorCosts {
    /// Number of cores.
    pub cores: usize,
    /// How long a thread runs before the next one.
    pub slice: Duration,
    /// A received datagram or a timer, including the datagrams that it causes.
    pub message: Duration,
    /// A request or a reply on a stream.
    pub stream: Duration,
    /// The work of the drivers for a change of a member, of entries or of a tunnel.
    pub change: Duration,
}

impl Default for ProcessorCosts {
    /// Two cores, on which an endpoint on each of 100 nodes costs about 40 s, as with real daemons of release 0.2.0.
    fn default() -> Self {
        Self {
            cores: 2,
            slice: Duration::from_millis(3),
            message: Duration::from_micros(100),
            stream: Duration::from_micros(500),
            change: Duration::from_millis(4),
        }
    }
}

/// A thread of a machine.
#[derive(Clone, Copy, Debug)]
pub(super) enum SimThread {
    EventLoop(usize),
    Worker(usize),
}

/// The work that waits on one machine.
#[derive(Debug, Default)]
struct PendingWork {
    inputs: VecDeque<SimEvent>,
    changes: Duration,
    /// Whether the thread runs, or waits for a core.
    is_loop_active: bool,
    is_worker_active: bool,
}

#[derive(Debug)]
pub(super) struct SharedProcessor {
    costs: ProcessorCosts,
    idle_cores: usize,
    waiting: Vec<SimThread>,
    work: Vec<PendingWork>,
    used: Duration,
}

impl SharedProcessor {
    /// Lets a thread wait for a core if it has work, unless it is active. Returns whether an idle core must start.
    fn wake(&mut self, thread: SimThread) -> bool {
        let (is_active, has_work) = self.state(thread);
        if *is_active || !has_work {
            return false;
        }
        *is_active = true;
        self.waiting.push(thread);
        let is_idle = self.idle_cores > 0;
        self.idle_cores -= usize::from(is_idle);
        is_idle
    }

    /// Returns whether a thread is active, and whether it has work.
    fn state(&mut self, thread: SimThread) -> (&mut bool, bool) {
        match thread {
            SimThread::EventLoop(at) => {
                let work = &mut self.work[at];
                (&mut work.is_loop_active, !work.inputs.is_empty())
            }
            SimThread::Worker(at) => {
                let work = &mut self.work[at];
                (&mut work.is_worker_active, !work.changes.is_zero())
            }
        }
    }
}

impl<O: Observer> Simulation<O> {
    /// From now on, all machines share one processor. Call it at most once.
    pub fn share_processor(&mut self, costs: ProcessorCosts) {
        self.processor = Some(SharedProcessor {
            costs,
            idle_cores: costs.cores,
            waiting: Vec::new(),
            work: self
                .machines
                .iter()
                .map(|_| PendingWork::default())
                .collect(),
            used: Duration::ZERO,
        });
    }

    /// Returns the time that all machines have used on the shared processor.
    pub fn processor_time(&self) -> Duration {
        self.processor
            .as_ref()
            .map_or(Duration::ZERO, |processor| processor.used)
    }

    /// Passes an input to the event loop of a machine, after a wait if the machine is slow.
    pub(super) fn submit(&mut self, at: usize, input: SimEvent) {
        let lag = self.machines[at].lag;
        if lag.is_zero() {
            return self.enqueue(at, input);
        }
        let wait = if matches!(input, SimEvent::Timer { .. }) {
            self.rng.random_range(Duration::ZERO..=lag)
        } else {
            lag
        };
        self.schedule(self.now() + wait, SimEvent::Late(at, Box::new(input)));
    }

    pub(super) fn enqueue(&mut self, at: usize, input: SimEvent) {
        let Some(processor) = &mut self.processor else {
            return self.execute(at, input);
        };
        let inputs = &mut processor.work[at].inputs;
        if inputs.len() >= INPUTS_MAX && matches!(input, SimEvent::Received { .. }) {
            self.counts.overrun += 1;
            return;
        }
        inputs.push_back(input);
        self.wake(SimThread::EventLoop(at));
    }

    /// Passes a change to the worker of a machine.
    pub(super) fn charge_change(&mut self, at: usize) {
        if let Some(processor) = &mut self.processor {
            processor.work[at].changes += processor.costs.change;
            self.wake(SimThread::Worker(at));
        }
    }

    fn wake(&mut self, thread: SimThread) {
        if self
            .processor
            .as_mut()
            .is_some_and(|processor| processor.wake(thread))
        {
            self.schedule(self.now(), SimEvent::CoreFree(None));
        }
    }

    /// Ends the time slice of a thread, and starts the next one on its core.
    pub(super) fn run_next_thread(&mut self, previous: Option<SimThread>) {
        let Some(processor) = &mut self.processor else {
            return;
        };
        if let Some(previous) = previous {
            let (is_active, has_work) = processor.state(previous);
            *is_active = has_work;
            processor.waiting.extend(has_work.then_some(previous));
        }
        if processor.waiting.is_empty() {
            processor.idle_cores += 1;
            return;
        }
        let next = draw(&mut self.rng, processor.waiting.len());
        let (thread, costs) = (processor.waiting.swap_remove(next), processor.costs);
        let used = match thread {
            SimThread::EventLoop(at) => self.run_event_loop(at, costs),
            SimThread::Worker(at) => {
                let changes = &mut processor.work[at].changes;
                let used = costs.slice.min(*changes);
                *changes -= used;
                used
            }
        };
        if let Some(processor) = &mut self.processor {
            processor.used += used;
        }
        self.schedule(self.now() + used, SimEvent::CoreFree(Some(thread)));
    }

    /// Handles the inputs of a machine for at most one time slice. Returns the time that they cost.
    fn run_event_loop(&mut self, at: usize, costs: ProcessorCosts) -> Duration {
        let mut used = Duration::ZERO;
        while used < costs.slice
            && let Some(processor) = &mut self.processor
            && let Some(input) = processor.work[at].inputs.pop_front()
        {
            let is_stream = matches!(input, SimEvent::Request { .. } | SimEvent::Reply { .. })
                || matches!(&input, SimEvent::Path { input, .. } if input.is_call());
            used += if is_stream {
                costs.stream
            } else {
                costs.message
            };
            self.execute(at, input);
        }
        used
    }
}
