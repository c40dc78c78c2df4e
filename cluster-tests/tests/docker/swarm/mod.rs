//! Swarm as the reference: the same containers run in attachable overlay networks and in Weft's networks, and must see the
//! same. Each permitted difference is a row of `docs/comparison.md` that begins with the question and Weft's answer.

mod scenario;
mod view;

use std::{collections::BTreeMap, fs, time::Duration};

use cluster_tests::cluster::{Observation, until_within};
use tokio::try_join;

use self::{
    scenario::{CLIENTS, Overlay, Scenario},
    view::View,
};
use super::step;

const COMPARISON: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/comparison.md");
/// Time limit until both systems have distributed a change. Swarm repairs lost gossip every 30 s.
const SETTLED_WITHIN: Duration = Duration::from_mins(3);
/// The servers that the engine of the second host starts at the same time as the clients.
const STARTING: [&str; 2] = ["near", "printer"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn before_release_containers_see_the_same_as_in_swarm() -> anyhow::Result<()> {
    let both = Systems::start().await?;

    step(new_containers_see_the_same(&both)).await?;
    step(restarted_containers_see_the_same(&both)).await?;
    both.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn before_release_restarted_hosts_see_the_same_as_in_swarm() -> anyhow::Result<()> {
    let mut both = Systems::start().await?;

    step(new_containers_see_the_same(&both)).await?;
    try_join!(both.weft.restart_engine(), both.swarm.restart_engine())?;
    step(containers_that_the_engine_starts_see_the_same(&both)).await?;
    try_join!(both.weft.reboot(), both.swarm.reboot())?;
    step(containers_that_the_engine_starts_see_the_same(&both)).await?;
    both.end()
}

async fn new_containers_see_the_same(both: &Systems) -> anyhow::Result<()> {
    let clients = CLIENTS.map(|(_, client, _)| client);
    both.compare(&clients, &[]).await
}

async fn restarted_containers_see_the_same(both: &Systems) -> anyhow::Result<()> {
    for (at, name) in [(0, "web"), (1, "near"), (1, "plain")] {
        let restart = format!("restart {name}");
        try_join!(
            both.weft.docker(at, &restart),
            both.swarm.docker(at, &restart)
        )?;
    }
    both.compare(&["plain"], &[]).await
}

async fn containers_that_the_engine_starts_see_the_same(both: &Systems) -> anyhow::Result<()> {
    let clients = CLIENTS.iter().filter(|(at, ..)| *at == 1);
    let clients: Vec<&str> = clients.map(|(_, client, _)| *client).collect();
    both.compare(&clients, &STARTING).await
}

struct Systems {
    weft: Scenario,
    swarm: Scenario,
}

impl Systems {
    async fn start() -> anyhow::Result<Self> {
        let (weft, swarm) = try_join!(
            Scenario::start(Overlay::Weft),
            Scenario::start(Overlay::Swarm)
        )?;
        Ok(Self { weft, swarm })
    }

    /// Compares the later answers of all clients, and the first answers of those that have just started. A first answer may
    /// lack the `starting` servers.
    async fn compare(&self, started: &[&str], starting: &[&str]) -> anyhow::Result<()> {
        let listed = fs::read_to_string(COMPARISON)?;
        let mut first = view::at_start(&self.weft, started).await?;
        let first_of_swarm = view::at_start(&self.swarm, started).await?;

        let later = until_within(SETTLED_WITHIN, "the clients see the same", async || {
            let (weft, swarm) = try_join!(view::now(&self.weft), view::now(&self.swarm))?;
            let mut faults = differences(&weft, &swarm, &listed);
            if !is_connected(&swarm) {
                faults += "Swarm has not connected all containers";
            }
            Ok(match faults.is_empty() {
                true => Observation::Satisfied(weft),
                false => Observation::NotYet(faults),
            })
        });
        let later = later.await?;

        // Swarm's first answers depend on the timing of its gossip, so Weft's may also be the later ones already.
        first.retain(|question, answer| {
            let about = format!("{} {:?}", question.text, later.get(question));
            let is_starting = starting.iter().any(|name| about.contains(name));
            !is_starting && later.get(question) != Some(answer)
        });
        let faults = differences(&first, &first_of_swarm, &listed);
        anyhow::ensure!(faults.is_empty(), "at the first instruction:\n{faults}");
        Ok(())
    }

    fn end(self) -> anyhow::Result<()> {
        self.weft.engines.end()?;
        self.swarm.engines.end()
    }
}

/// Returns whether each client reaches the servers of its overlay network. Two systems without names would also be equal.
fn is_connected(view: &View) -> bool {
    let peers = ["web", "near", "vault"].map(|peer| format!("connection to `{peer}`"));
    let mut answers = view.iter().filter(|(it, _)| peers.contains(&it.text));
    answers.clone().count() >= CLIENTS.len() && answers.all(|(_, answer)| answer == "yes")
}

/// Returns a table row for each difference that is not listed, followed by the clients that see it.
fn differences(weft: &View, swarm: &View, listed: &str) -> String {
    let mut rows = BTreeMap::<String, String>::new();
    for (question, answer) in weft {
        // Only found addresses have a reverse name, so a missing question follows from another difference.
        let Some(reference) = swarm.get(question) else {
            continue;
        };
        let row = format!("\n| {} | {answer} |", question.text);
        if answer != reference && !listed.contains(&row) {
            let clients = rows.entry(format!("{row} {reference} |")).or_default();
            *clients += &format!(" {}/{}", question.client, question.protocol);
        }
    }
    let rows = rows.into_iter();
    rows.map(|(row, clients)| row + &clients).collect()
}
