//! Tests of a program on many nodes, in virtual time.
//!
//! | file | has |
//! |---|---|
//! | this one | the settings of a run, its runtime, and the report of a failure |
//! | `cluster` | what a test can do |
//! | `random_faults` | a random sequence of that |
//! | `machine` | the starts of one node with its program |
//! | `network` | datagrams and calls, as the host of the nodes |

mod cluster;
mod machine;
mod network;
mod random_faults;

use std::{
    any::Any,
    fmt,
    panic::AssertUnwindSafe,
    process::{ExitCode, Termination},
    rc::Rc,
    time::Duration,
};

use futures_util::{FutureExt, future::LocalBoxFuture};
use tokio::{runtime::Builder, task::LocalSet, time::sleep};

pub use self::cluster::SimulatedCluster;
use crate::{Node, NodeBuilder};

const TIME_LIMIT: Duration = Duration::from_hours(1);

/// Returns the cause if the program fails.
type Program = Rc<dyn Fn(Node) -> LocalBoxFuture<'static, Result<(), TestFailure>>>;
type Configure = Rc<dyn Fn(usize, NodeBuilder) -> NodeBuilder>;

/// Runs your program on many nodes in a test, in virtual time and under faults. It needs the feature `simulation`:
///
/// ```toml
/// [dev-dependencies]
/// weft-gossip = { git = "…", features = ["simulation"] }
/// ```
///
/// The nodes are real, with their protocols, writers and watches. Only datagrams, stream calls, clocks and randomness are replaced, and
/// no TLS runs. A test needs no root, port or thread. Time advances when all tasks wait, so a calm minute of five nodes takes under
/// a second in a debug build, and one with faults a few seconds. For many seeds, set `[profile.dev.package."*"] opt-level = 1`.
///
/// ```
/// use std::{future::pending, time::Duration};
///
/// use tokio::time::sleep;
/// use weft_gossip::{Error, Node, Simulation};
///
/// async fn worker(node: Node) -> Result<(), Error> {
///     node.table("workers")?.put(node.name(), "idle").await?;
///     pending().await
/// }
///
/// for seed in 0..3 {
///     Simulation::new(seed).nodes(5, worker).run(async |cluster| {
///         let workers = cluster.node(0).await.table("workers")?;
///
///         cluster.partition(&[0, 1]);
///         sleep(Duration::from_secs(10)).await;
///         assert_eq!(workers.list("").await?.len(), 2);
///
///         cluster.heal();
///         cluster.kill(3);
///         sleep(Duration::from_secs(10)).await;
///         assert_eq!(workers.list("").await?.len(), 4);
///         Ok::<_, Error>(())
///     });
/// }
/// ```
///
/// # The same seed gives the same events
///
/// That holds for one version of Weft and of your program, if the program and the test follow these rules:
///
/// - Take the time from `tokio::time`, not from `std::time`. The wall clock of the nodes begins at 2030-01-01.
/// - Begin each `tokio::select!` with `biased;`. Otherwise tokio chooses a ready branch at random, without a seed.
/// - Use no thread, `spawn_blocking`, real socket or unseeded random number, and do not depend on the order of a `HashMap`.
///
/// # Tasks of the program
///
/// A pause or a kill affects the future of the program and its node. So it is best to run concurrent work with `tokio::join!` or
/// `select!`. Tokio offers no way to freeze a spawned task, so that differs from a real process:
///
/// | fault | a task in the program's `JoinSet` | a task of `tokio::spawn` |
/// |---|---|---|
/// | pause | runs until it calls the node, and then waits | the same |
/// | kill | is dropped with the program | runs until it calls the node, and then waits for ever |
/// | restart of a running node | the same | keeps running; its calls fail with `Stopped`, and its watches end |
///
/// A panic in a spawned task fails the test only if the program passes it on.
#[must_use = "a simulation does nothing until `run` is called"]
#[non_exhaustive]
pub struct Simulation {
    seed: u64,
    programs: Vec<Program>,
    configure: Configure,
    time_limit: Duration,
}

/// Why a run has failed.
#[derive(Clone, Debug)]
struct TestFailure(String);

impl Simulation {
    /// Returns a simulation without nodes. The seed decides their ids, their timers, the delay of each packet and the random faults.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            programs: Vec::new(),
            configure: Rc::new(|_, builder| builder),
            time_limit: TIME_LIMIT,
        }
    }

    /// Adds nodes that run a program. Call it again for nodes with another one. The nodes are numbered from 0, and named `n0`, `n1`, ….
    ///
    /// The program is called at each start of its node. Like `main`, it returns `()` or a `Result`. Its error or its panic fails the test.
    /// If it drops the node, as by returning, the node leaves the cluster.
    pub fn nodes<F>(mut self, count: usize, program: impl Fn(Node) -> F + 'static) -> Self
    where
        F: Future<Output: Termination> + 'static,
    {
        let program = Rc::new(program);
        let checked: Program = Rc::new(move |node| {
            let program = program.clone();
            Box::pin(TestFailure::catch(async move { program(node).await }))
        });
        self.programs.extend(std::iter::repeat_n(checked, count));
        self
    }

    /// Changes the settings of each node, which is given by its number: its name, its labels or its timing. The secret is set, and all
    /// nodes are seeds. The address cannot be changed. Several calls add up, and each applies to all nodes.
    ///
    /// ```
    /// # let simulation = weft_gossip::Simulation::new(0);
    /// simulation.configure(|number, builder| builder.label("zone", ["a", "b"][number % 2]))
    /// # ;
    /// ```
    pub fn configure(
        mut self,
        configure: impl Fn(usize, NodeBuilder) -> NodeBuilder + 'static,
    ) -> Self {
        let earlier = self.configure;
        self.configure =
            Rc::new(move |number, builder| configure(number, earlier(number, builder)));
        self
    }

    /// Sets the virtual time after which a test fails, because it probably waits for ever. The default is one hour.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.time_limit = limit;
        self
    }

    /// Starts all nodes at once, waits until they have formed a cluster, and runs the test. It returns `()` or a `Result`.
    ///
    /// Call this in a plain `#[test]`, not in `#[tokio::test]`: it has a runtime of its own.
    ///
    /// # Panics
    ///
    /// If the test, a program or a node fails, and at the [time limit](Self::time_limit). The message has the seed, and the faults with
    /// their times.
    #[track_caller]
    pub fn run<T: Termination>(self, test: impl AsyncFnOnce(&SimulatedCluster) -> T) {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without IO needs nothing from the system");
        let seed = self.seed;
        let result = LocalSet::new().block_on(&runtime, async {
            let cluster = SimulatedCluster::start(seed, self.programs, &self.configure);
            let test = TestFailure::catch(async {
                cluster.until_formed().await;
                test(&cluster).await
            });
            let result = tokio::select! {
                biased;
                failure = cluster.until_failed() => Err(failure),
                result = test => result.map_err(|failure| failure.of("the test")),
                () = sleep(self.time_limit) => Err(TestFailure(format!(
                    "the test has not ended within its time limit of {:?}; it may wait for a node that is paused or killed",
                    self.time_limit
                ))),
            };
            result.map_err(|failure| cluster.describe(&failure))
        });
        drop(runtime);
        if let Err(failure) = result {
            panic!("the simulation with seed {seed} has failed {failure}");
        }
    }
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation")
            .field("seed", &self.seed)
            .field("nodes", &self.programs.len())
            .finish_non_exhaustive()
    }
}

impl TestFailure {
    /// Runs code of the user. The text of a failure lacks its subject.
    async fn catch(code: impl Future<Output: Termination>) -> Result<(), Self> {
        // The run ends after a panic, so no code sees its effects.
        let result = AssertUnwindSafe(code).catch_unwind().await;
        if result.map_err(|panic| Self::of_panic(&*panic))?.report() == ExitCode::SUCCESS {
            return Ok(());
        }
        Err(Self(
            "has returned the error that is printed above".to_owned(),
        ))
    }

    fn of_panic(panic: &dyn Any) -> Self {
        let owned = panic.downcast_ref::<String>().map(String::as_str);
        let text = owned.or_else(|| panic.downcast_ref().copied());
        Self(format!("has panicked: {}", text.unwrap_or("no message")))
    }

    fn of(self, subject: impl fmt::Display) -> Self {
        Self(format!("{subject} {}", self.0))
    }
}
