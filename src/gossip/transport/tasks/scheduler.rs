//! Runs the tasks of simulated nodes in a repeatable order.
//!
//! Tokio runs tasks in the order of their wakers, and a `watch` channel wakes its receivers in a random one. So the waker of a scheduled
//! task only marks it as ready. The scheduler then passes all ready tasks to tokio, oldest first.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc, OnceLock, PoisonError, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use tracing_mutex::stdsync::{Mutex, MutexGuard};

thread_local! {
    /// The group of the task that is being polled.
    static CURRENT: RefCell<TaskGroup> = const { RefCell::new(TaskGroup(None)) };
}

/// The scheduler of one simulation, which has one thread.
#[derive(Default)]
pub struct Scheduler {
    next_task: AtomicU64,
    queue: Mutex<ReadyQueue>,
}

#[derive(Default)]
struct ReadyQueue {
    /// Tokio's wakers, by the number of the task.
    tasks: BTreeMap<u64, Waker>,
    /// `None` if the scheduler has been woken.
    scheduler: Option<Waker>,
}

impl Scheduler {
    /// Wakes the ready tasks, for ever.
    pub async fn run(self: Arc<Self>) -> Infallible {
        poll_fn(|context| {
            let mut queue = self.queue();
            queue.scheduler = Some(context.waker().clone());
            let tasks = std::mem::take(&mut queue.tasks);
            drop(queue);
            tasks.into_values().for_each(Waker::wake);
            Poll::Pending
        })
        .await
    }

    pub fn new_group(self: &Arc<Self>) -> TaskGroup {
        TaskGroup(Some(Arc::new(GroupState {
            scheduler: Arc::downgrade(self),
            is_paused: AtomicBool::new(false),
            held: Mutex::default(),
        })))
    }

    fn queue(&self) -> MutexGuard<'_, ReadyQueue> {
        // No change can leave it invalid.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The tasks of a node. Outside a simulation, it has no effect on them.
#[derive(Clone)]
pub struct TaskGroup(Option<Arc<GroupState>>);

struct GroupState {
    scheduler: Weak<Scheduler>,
    is_paused: AtomicBool,
    /// The tasks that have become ready during the pause.
    held: Mutex<Vec<Waker>>,
}

impl TaskGroup {
    pub fn current() -> Self {
        CURRENT.with_borrow(Self::clone)
    }

    pub fn adopt<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
        let scheduler = self.0.as_ref().map(|group| group.scheduler.clone());
        let signal = scheduler.map(|scheduler| {
            let next =
                |scheduler: Arc<Scheduler>| scheduler.next_task.fetch_add(1, Ordering::Relaxed);
            Arc::new(ReadySignal {
                number: scheduler.upgrade().map_or(0, next),
                scheduler,
                task: OnceLock::new(),
            })
        });
        ScheduledTask {
            task: Box::pin(task),
            group: self,
            signal,
        }
    }

    pub fn is_simulated(&self) -> bool {
        self.0.is_some()
    }

    /// While a group is paused, none of its tasks is polled.
    pub fn set_paused(&self, is_paused: bool) {
        if let Some(group) = &self.0 {
            group.is_paused.store(is_paused, Ordering::Relaxed);
            let held = std::mem::take(&mut *group.held());
            held.into_iter().for_each(Waker::wake);
        }
    }
}

impl GroupState {
    fn held(&self) -> MutexGuard<'_, Vec<Waker>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The waker of a scheduled task.
struct ReadySignal {
    number: u64,
    scheduler: Weak<Scheduler>,
    /// Tokio's waker. It stays the same, because the future is a whole task.
    task: OnceLock<Waker>,
}

impl Wake for ReadySignal {
    fn wake(self: Arc<Self>) {
        let Some((scheduler, task)) = self.scheduler.upgrade().zip(self.task.get()) else {
            return;
        };
        let mut queue = scheduler.queue();
        queue
            .tasks
            .entry(self.number)
            .or_insert_with(|| task.clone());
        let sleeping = queue.scheduler.take();
        drop(queue);
        if let Some(scheduler) = sleeping {
            scheduler.wake();
        }
    }
}

struct ScheduledTask<F> {
    task: Pin<Box<F>>,
    group: TaskGroup,
    signal: Option<Arc<ReadySignal>>,
}

impl<F: Future> Future for ScheduledTask<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        let (Some(group), Some(signal)) = (&this.group.0, &this.signal) else {
            return this.task.as_mut().poll(context);
        };
        signal.task.get_or_init(|| context.waker().clone());
        let waker = Waker::from(signal.clone());
        if group.is_paused.load(Ordering::Relaxed) {
            group.held().push(waker);
            return Poll::Pending;
        }
        let _entered = EnteredGroup(CURRENT.replace(this.group.clone()));
        this.task.as_mut().poll(&mut Context::from_waker(&waker))
    }
}

/// Restores the former group, also after a panic.
struct EnteredGroup(TaskGroup);

impl Drop for EnteredGroup {
    fn drop(&mut self) {
        CURRENT.set(TaskGroup(self.0.0.take()));
    }
}
