//! The conditions of a run, and how they differ from those of an earlier one.

use std::{env, fs, os::unix::fs::MetadataExt};

use serde::{Deserialize, Serialize};
use weft_api::client::Client;

use super::SavedResult;
use crate::{
    chaos::FAULTS_VARIABLE,
    conditions::{MachineLoad, ProgramBuild},
};

/// What the command knows about a run, besides the result of the daemon. A result of release 0.3.0 has none of it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BenchConditions {
    /// The program of the daemon, if it is also that of the command.
    program: Option<ProgramBuild>,
    /// The faults of `weft chaos`, if it has started the command.
    pub(super) faults: Option<String>,
    /// Of the machine of the command.
    load: Option<MachineLoad>,
}

impl BenchConditions {
    pub(super) async fn find(client: &Client, load: Option<MachineLoad>) -> Self {
        Self {
            program: program_of_daemon(client).await,
            faults: env::var(FAULTS_VARIABLE).ok(),
            load,
        }
    }

    pub(super) fn overload_warning(&self) -> Option<String> {
        self.load?.warning()
    }

    pub(super) fn facts(&self) -> impl Iterator<Item = (&'static str, String)> {
        let facts = [
            ("program", self.program.as_ref().map(ToString::to_string)),
            ("faults", self.faults.clone()),
            ("machine", self.load.map(|load| load.to_string())),
        ];
        facts
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
    }
}

/// Returns each parameter in which an earlier run differs. The version is what a comparison is about, so it may differ.
pub(super) fn differences(now: &SavedResult, earlier: &SavedResult) -> Vec<String> {
    let both = parameters(now).into_iter().zip(parameters(earlier));
    let different = both.filter_map(|((name, now), (_, earlier))| {
        let (now, earlier) = now.zip(earlier).filter(|(now, earlier)| now != earlier)?;
        Some(format!("{name} was {earlier}, and is {now}"))
    });
    different.collect()
}

fn parameters(result: &SavedResult) -> [(&'static str, Option<String>); 8] {
    let plan = result.run.run.plan;
    let conditions = &result.conditions;
    [
        (
            "the number of nodes",
            Some(result.run.run.nodes.len().to_string()),
        ),
        ("--count", Some(plan.count.to_string())),
        ("--rate", Some(plan.rate.to_string())),
        ("--size", Some(plan.size.to_string())),
        ("--all-nodes", Some(plan.all_nodes.to_string())),
        ("the gossip", result.run.details.gossip.clone()),
        (
            "the fault",
            Some(
                conditions
                    .faults
                    .clone()
                    .unwrap_or_else(|| "none".to_owned()),
            ),
        ),
        (
            "the build",
            conditions
                .program
                .as_ref()
                .and_then(|program| program.build.clone()),
        ),
    ]
}

async fn program_of_daemon(client: &Client) -> Option<ProgramBuild> {
    let identity = |path: &str| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let own = "/proc/self/exe";
    let daemon = identity(&format!("/proc/{}/exe", client.daemon_pid().await?))?;
    if Some(daemon) != identity(own) {
        return None;
    }
    ProgramBuild::of(own.as_ref()).await.ok()
}
