//! A node that crashes at any time (as by SIGKILL) leaves no orphaned entry and loses no endpoint.
//!
//! The daemon under test has fault points: it aborts before or after the commit of its n-th write of an endpoint. All
//! other operations (calls of the driver, writes to the network database) are before or after one of these commits.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cluster_tests::cluster::{Cluster, Node, Observation, python};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft::{
    api::{
        client::ClientError,
        http::types::{CreateEndpoint, EndpointState, Setup},
    },
    core::model::Name,
};

use crate::{WEFT, plugins::Wire};

/// The index of the crashing node, and of the observing one.
const DIES: usize = 1;
const CHECKS: usize = 0;
/// Time limit for the setup of a network.
const SOON: Duration = Duration::from_secs(20);
/// Seed and number of the kills at random times.
const SEED: u64 = 7;
const KILLS: usize = 8;

/// An operation on an endpoint. The number in the tables is the number of its writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Create,
    Join,
    Leave,
    RemoveJoined,
}

impl Step {
    const ALL: [(Self, u32); 4] = [
        (Self::Create, 1),
        (Self::Join, 1),
        (Self::Leave, 1),
        (Self::RemoveJoined, 2),
    ];

    /// As [`Self::ALL`], for a driver that outlives the daemon: its create request is also stored before it is sent.
    const OF_PLUGINS: [(Self, u32); 4] = [
        (Self::Create, 2),
        (Self::Join, 1),
        (Self::Leave, 1),
        (Self::RemoveJoined, 2),
    ];

    /// The state of the endpoint before the operation.
    fn before(self) -> Option<EndpointState> {
        match self {
            Self::Create => None,
            Self::Join => Some(EndpointState::Created),
            Self::Leave | Self::RemoveJoined => Some(EndpointState::Joined),
        }
    }

    async fn take(self, node: &Node) -> Result<(), ClientError> {
        let client = node.client();
        match self {
            Self::Create => create(node).await,
            Self::Join => client.endpoint_join("app", "web").await.map(drop),
            Self::Leave => client.endpoint_leave("app", "web").await.map(drop),
            Self::RemoveJoined => client.endpoint_remove("app", "web").await,
        }
    }
}

#[tokio::test]
#[expect(
    clippy::print_stderr,
    reason = "the counts show that the daemon really crashed"
)]
#[cfg_attr(
    not(any(debug_assertions, feature = "mutations")),
    ignore = "needs the feature `mutations`"
)]
async fn crash_at_any_write_leaves_no_orphan_and_loses_no_endpoint() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    cluster.create_network(CHECKS, "app").await?;
    let (mut points, mut kept) = (0, 0);
    for (step, writes) in Step::ALL {
        for write in 1..=writes {
            for side in ["before", "after"] {
                advance_to(&cluster[DIES], step.before()).await?;
                until_consistent(&cluster).await?;
                die_at(&mut cluster, DIES, (step, side, write)).await?;
                cluster[DIES].start()?;
                cluster[DIES].until_ready().await?;
                until_consistent(&cluster).await?;
                let there = state(&cluster[DIES]).await?;
                let allowed = allowed(step, side, write);
                assert_eq!(there, allowed, "{step:?} {side}:{write}");
                points += 1;
                kept += usize::from(there.is_some());
            }
        }
    }
    eprintln!("{points} fault points passed: the endpoint existed after {kept} of them");
    assert_eq!(points, 10);
    cluster.end().await
}

/// A plugin outlives the daemon. At its next start the daemon removes requested endpoints from the plugin that it had not
/// stored.
#[tokio::test]
#[expect(
    clippy::print_stderr,
    reason = "the counts show that the daemon really crashed"
)]
#[ignore = "needs python3"]
async fn plugin_and_daemon_have_equal_endpoints_after_crash_at_any_write() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::start(WEFT, 1).await?;
    let wire = Wire::start(&python, &cluster[0], false).await?;
    let create = ["network", "create", "app", "-d", "wire"];
    cluster[0].run(&create).await?.done()?;
    let (mut points, mut made) = (0, 0);
    for (step, writes) in Step::OF_PLUGINS {
        for write in 1..=writes {
            for side in ["before", "after"] {
                advance_to(&cluster[0], step.before()).await?;
                die_at(&mut cluster, 0, (step, side, write)).await?;
                let left = wire.state()?;
                cluster[0].start()?;
                cluster[0].until_ready().await?;
                cluster[0]
                    .client()
                    .network_until_synced("app", SOON)
                    .await?;

                let there = own(&cluster[0]).await?;

                wire.until("the plugin has the endpoints of its node", |state| {
                    endpoints(state) == there
                })
                .await?;
                points += 1;
                made += usize::from(endpoints(&left) != there);
            }
        }
    }
    eprintln!("{points} fault points passed: after {made} the plugin and the disk differed");
    assert_eq!((points, made > 0), (12, true));
    cluster.end().await
}

#[tokio::test]
#[expect(
    clippy::print_stderr,
    reason = "the counts show that the daemon was killed during operations"
)]
async fn daemon_killed_at_any_time_leaves_no_orphan() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    cluster.create_network(CHECKS, "app").await?;
    let mut rng = StdRng::seed_from_u64(SEED);
    // The kills are spread over two cycles of operations, however long these take on this machine.
    const CYCLE: [Step; 4] = [Step::Create, Step::Join, Step::Leave, Step::RemoveJoined];
    let start = tokio::time::Instant::now();
    for step in CYCLE {
        step.take(&cluster[DIES]).await?;
    }
    let life_max = 2 * start.elapsed();
    let mut steps = 0;
    for _ in 0..KILLS {
        let life = rng.random_range(Duration::ZERO..life_max);
        let node = &cluster[DIES];
        let done = Cell::new(0);
        let work = async {
            loop {
                for step in CYCLE {
                    // The endpoint may still exist from the previous round, so errors are accepted.
                    done.set(done.get() + usize::from(step.take(node).await.is_ok()));
                }
            }
        };
        // The timeout ends the work at a random time, in the middle of an operation.
        let _: Result<(), _> = tokio::time::timeout(life, work).await;
        steps += done.get();
        cluster[DIES].kill().await?;
        cluster[DIES].start()?;
        cluster[DIES].until_ready().await?;
        until_consistent(&cluster).await?;
    }
    eprintln!("{KILLS} kills (seed {SEED}), after {steps} successful operations");
    assert!(steps > 0, "no operation succeeded before a kill");
    cluster.end().await
}

/// Makes a node crash before or after a write of an operation.
async fn die_at(
    cluster: &mut Cluster,
    at: usize,
    (step, side, write): (Step, &str, u32),
) -> anyhow::Result<()> {
    cluster[at].stop().await?;
    let mut up = cluster[at].up();
    up.env("WEFT_ABORT_AT", format!("{side}:{write}"));
    cluster[at].start_as(up)?;
    cluster[at].until_ready().await?;
    cluster
        .until_on(&[at], "the network is set up", async |node| {
            let setup = node.client().network("app").await?.setup;
            Ok(Observation::when(setup == Setup::Ready, || {
                format!("{setup:?}")
            }))
        })
        .await?;

    let answer = step.take(&cluster[at]).await;

    assert!(
        answer.is_err(),
        "{step:?} succeeded despite the crash at {side}:{write}"
    );
    let died = cluster[at].until_ended().await?;
    assert!(!died.success(), "{step:?} {side}:{write}: {died}");
    Ok(())
}

/// Returns the node's endpoints with the ids that plugins use, and whether each has joined.
async fn own(node: &Node) -> anyhow::Result<BTreeMap<String, bool>> {
    let endpoints = node.client().endpoints(Some("app")).await?.into_iter();
    let joined = endpoints.map(|endpoint| {
        let has_joined = endpoint.state == EndpointState::Joined;
        (endpoint.id.to_string().repeat(2), has_joined)
    });
    Ok(joined.collect())
}

/// Returns the same from the plugin's state.
fn endpoints(state: &serde_json::Value) -> BTreeMap<String, bool> {
    let networks = state["networks"].as_object().into_iter().flatten();
    let endpoints = networks.filter_map(|(_, network)| network["endpoints"].as_object());
    let joined = endpoints
        .flatten()
        .map(|(id, endpoint)| (id.clone(), endpoint["joined"] == true));
    joined.collect()
}

/// Returns the state of the endpoint that the disk must have after the crash.
fn allowed(step: Step, side: &str, write: u32) -> Option<EndpointState> {
    let was_written = side == "after";
    match step {
        Step::Create if was_written => Some(EndpointState::Created),
        Step::Create => None,
        Step::Join if was_written => Some(EndpointState::Joined),
        Step::Join => Some(EndpointState::Created),
        Step::Leave if was_written => Some(EndpointState::Created),
        Step::Leave => Some(EndpointState::Joined),
        Step::RemoveJoined => match (write, was_written) {
            (1, false) => Some(EndpointState::Joined),
            (2, true) => None,
            _ => Some(EndpointState::Created),
        },
    }
}

async fn create(node: &Node) -> Result<(), ClientError> {
    let requested = CreateEndpoint::new(Name::new("web").expect("letters are a name"));
    node.client()
        .endpoint_create("app", &requested)
        .await
        .map(drop)
}

/// Returns the state of the endpoint on its own node.
async fn state(node: &Node) -> anyhow::Result<Option<EndpointState>> {
    let id = node.id().await?;
    let endpoints = node.client().endpoints(Some("app")).await?;
    let own = endpoints.iter().find(|endpoint| endpoint.node == id);
    Ok(own.map(|endpoint| endpoint.state))
}

/// Brings the endpoint into the initial state of an operation.
async fn advance_to(node: &Node, wanted: Option<EndpointState>) -> anyhow::Result<()> {
    if state(node).await?.is_some() {
        node.client().endpoint_remove("app", "web").await?;
    }
    if wanted.is_some() {
        create(node).await?;
    }
    if wanted == Some(EndpointState::Joined) {
        node.client().endpoint_join("app", "web").await?;
    }
    Ok(())
}

async fn until_set_up(cluster: &Cluster) -> anyhow::Result<()> {
    cluster
        .until_on(&[DIES], "the network is set up", async |node| {
            let detail = node.client().network("app").await?;
            let is_ready = detail.setup == Setup::Ready;
            Ok(Observation::when(is_ready, || {
                format!("{:?}", detail.setup)
            }))
        })
        .await
}

/// Waits until both nodes have exactly the entries of the endpoints that have joined on the crashed node.
async fn until_consistent(cluster: &Cluster) -> anyhow::Result<()> {
    until_set_up(cluster).await?;
    cluster.until_members(2).await?;
    let id = cluster[DIES].id().await?;
    let own = cluster[DIES].client().endpoints(Some("app")).await?;
    let joined = own
        .iter()
        .filter(|endpoint| endpoint.node == id && endpoint.state == EndpointState::Joined);
    let wanted: BTreeSet<Vec<u8>> = joined
        .map(|endpoint| endpoint.id.0.to_be_bytes().to_vec())
        .collect();
    let what = "the entries equal the joined endpoints";
    cluster
        .until_on(&[CHECKS, DIES], what, async |node| {
            for table in ["endpoints", "overlay_peers"] {
                let entries = node.client().entries("app", table).await?;
                let theirs = entries.iter().filter(|entry| entry.owner == id);
                let seen: BTreeSet<Vec<u8>> = theirs.map(|entry| entry.key.0.to_vec()).collect();
                if seen != wanted {
                    return Ok(Observation::NotYet(format!(
                        "{table}: {seen:?}, expected {wanted:?}"
                    )));
                }
            }
            Ok(Observation::Satisfied(()))
        })
        .await
}
