//! What the clients of a scenario see, with names of containers instead of addresses and ids.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::Context;
use cluster_tests::cluster::{Observation, PublicDns, until};
use serde_json::Value;

use super::scenario::{CLIENTS, SERVERS, Scenario};

/// A question of a client.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Question {
    /// The words of `docs/comparison.md`, for example "reverse name of web".
    pub(super) text: String,
    pub(super) client: &'static str,
    pub(super) protocol: String,
}

/// The answer to each question.
pub(super) type View = BTreeMap<Question, String>;

/// Returns what these clients saw with their first instruction.
pub(super) async fn at_start(scenario: &Scenario, clients: &[&str]) -> anyhow::Result<View> {
    let labels = until("all containers run", async || {
        labels(scenario).await.map(Observation::Satisfied)
    });
    let labels = labels.await?;
    let mut view = View::new();
    for (at, client, _) in CLIENTS.into_iter().filter(|it| clients.contains(&it.1)) {
        let pid = &inspect(scenario, at, client).await?["State"]["Pid"];
        let path = format!("/proc/{pid}/root/dev/shm/seen");
        let what = format!("{client} has all answers");
        let seen = until(&what, async || {
            Ok(Observation::Satisfied(fs::read_to_string(&path)?))
        });
        for line in seen.await?.lines() {
            add_line(&mut view, client, line, &labels)?;
        }
        fs::remove_file(path)?;
    }
    Ok(view)
}

/// Returns what all clients see now.
pub(super) async fn now(scenario: &Scenario) -> anyhow::Result<View> {
    for (at, client, _) in CLIENTS {
        let look = format!("exec --detach {client} look");
        scenario.docker(at, &look).await?;
    }
    at_start(scenario, &CLIENTS.map(|(_, client, _)| client)).await
}

/// Adds a line of `look.sh`.
fn add_line(
    view: &mut View,
    client: &'static str,
    line: &str,
    labels: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let label = |word: &str| labels.get(word).cloned();
    let words: Vec<&str> = line.split_whitespace().collect();
    let [protocol, name, found @ ..] = &words[..] else {
        anyhow::bail!("invalid line: {line}")
    };
    let mut add = |text: String, answer: String| {
        let protocol = (*protocol).to_owned();
        view.insert(
            Question {
                text,
                client,
                protocol,
            },
            answer,
        );
    };
    let name = label(name).unwrap_or_else(|| format!("`{name}`"));
    if *protocol == "connection" {
        add(format!("connection to {name}"), found.concat());
        return Ok(());
    }
    let mut owners = BTreeSet::new();
    for entry in found {
        let (address, reverse) = entry.split_once('=').context("invalid entry")?;
        let owner = label(address).unwrap_or_else(|| address.to_owned());
        let reverse = match reverse {
            "" => "not found".to_owned(),
            reverse => label(reverse).unwrap_or_else(|| format!("`{reverse}`")),
        };
        add(format!("reverse name of {owner}"), reverse);
        owners.insert(owner);
    }
    match owners.is_empty() {
        true => add(name, "not found".to_owned()),
        false => add(name, Vec::from_iter(owners).join(", ")),
    }
    Ok(())
}

/// Returns the words for each address and short id. Fails if a container does not run.
async fn labels(scenario: &Scenario) -> anyhow::Result<BTreeMap<String, String>> {
    let mut labels = BTreeMap::from([
        (PublicDns::ANSWER.to_string(), "public".to_owned()),
        (
            PublicDns::OTHER_ANSWER.to_string(),
            "public, from `--dns`".to_owned(),
        ),
    ]);
    for (at, name, _) in SERVERS.into_iter().chain(CLIENTS) {
        let container = inspect(scenario, at, name).await?;
        let state = &container["State"];
        anyhow::ensure!(state["Status"] == "running", "{name}: {state}");
        let id = container["Id"].as_str().context("no id")?;
        labels.insert(id[..12].to_owned(), format!("short id of {name}"));
        let networks = container["NetworkSettings"]["Networks"].as_object();
        for (network, attachment) in networks.context("no networks")? {
            let address = attachment["IPAddress"].as_str().context("no address")?;
            let label = match network.as_str() {
                "lan" => format!("{name} in lan"),
                _ => name.to_owned(),
            };
            labels.insert(address.to_owned(), label);
        }
    }
    Ok(labels)
}

async fn inspect(scenario: &Scenario, at: usize, name: &str) -> anyhow::Result<Value> {
    let engine = scenario.host(at).engine_api();
    Ok(engine.get(&format!("/containers/{name}/json")).await?)
}
