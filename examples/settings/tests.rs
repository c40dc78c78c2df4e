//! The recipe and its limits: `cargo test --example settings`.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use tokio::time::sleep;
use weft_gossip::{Error, Node, SimulatedCluster, Simulation};

use super::Settings;

const NODES: usize = 4;
const CALM_AFTER: Duration = Duration::from_secs(15);

#[test]
fn setting_outlives_all_nodes_that_have_seen_its_write() {
    for seed in 0..10 {
        run(seed, async |cluster, programs| {
            programs.of(0).set("a", "old").await?;
            programs.of(1).set("a/b", "other").await?;
            sleep(Duration::from_secs(1)).await;
            programs.of(1).set("a", "new").await?;
            cluster.loss(0.1);

            for number in 0..NODES {
                sleep(Duration::from_secs(5)).await;
                cluster.kill(number);
                cluster.restart(number);
            }

            assert_eq!(programs.calm_value("a").await?.as_deref(), Some("new"));
            Ok(())
        });
    }
}

#[test]
fn nodes_agree_after_random_faults() {
    for seed in 0..10 {
        run(seed, async |cluster, programs| {
            for round in 0..NODES {
                programs.of(round).set("a", &round.to_string()).await?;
                cluster.random_faults(Duration::from_secs(4)).await;
                cluster.node((round + 1) % NODES).await.settled().await?;
            }

            assert!(programs.calm_value("a").await?.is_some());
            Ok(())
        });
    }
}

#[test]
fn side_of_a_partition_with_more_changes_wins() {
    run(0, async |cluster, programs| {
        cluster.partition(&[0]);
        programs.of(0).set("a", "first").await?;
        programs.of(0).set("a", "second").await?;
        sleep(CALM_AFTER).await;
        programs.of(1).set("a", "later").await?;

        cluster.heal();

        assert_eq!(programs.calm_value("a").await?.as_deref(), Some("second"));
        Ok(())
    });
}

#[test]
fn setting_is_lost_if_all_nodes_crash_at_once() {
    run(0, async |cluster, programs| {
        programs.of(0).set("a", "1").await?;
        assert!(programs.calm_value("a").await?.is_some());

        (0..NODES).for_each(|number| cluster.kill(number));
        (0..NODES).for_each(|number| cluster.restart(number));

        assert_eq!(programs.calm_value("a").await?, None);
        Ok(())
    });
}

/// The settings of the last start of each program, by the name of its node.
#[derive(Clone, Default)]
struct Programs(Rc<RefCell<BTreeMap<String, Rc<Settings>>>>);

impl Programs {
    async fn main(self, node: Node) -> Result<(), Error> {
        let settings = Rc::new(Settings::new(&node)?);
        self.0.borrow_mut().insert(node.name(), settings.clone());
        settings.keep_copies().await
    }

    fn of(&self, number: usize) -> Rc<Settings> {
        self.0.borrow()[&format!("n{number}")].clone()
    }

    /// Waits until the cluster is calm, and returns the value that all nodes must have.
    async fn calm_value(&self, name: &str) -> Result<Option<String>, Error> {
        sleep(CALM_AFTER).await;
        let value = self.of(0).get(name).await?;
        for number in 1..NODES {
            assert_eq!(self.of(number).get(name).await?, value, "node {number}");
        }
        Ok(value)
    }
}

fn run(seed: u64, test: impl AsyncFnOnce(&SimulatedCluster, &Programs) -> Result<(), Error>) {
    let programs = Programs::default();
    let shared = programs.clone();
    let simulation = Simulation::new(seed).nodes(NODES, move |node| shared.clone().main(node));
    simulation.run(async |cluster| test(cluster, &programs).await);
}
