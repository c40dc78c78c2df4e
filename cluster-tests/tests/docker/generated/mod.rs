//! A container notices no difference between a bridge and Weft, except those in `docs/guides/docker.md`.
//!
//! Each generated project runs twice: with bridges on one host, and with Weft on two. All containers get the same questions.

mod differences;
pub(super) mod life;
mod project;
mod questions;
mod runtime;

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Engines, Observation, PublicDns, until};

use self::{
    differences::{DOCUMENTED, Difference},
    life::{LifeHistory, LifeRun, ProjectLife},
    project::{Project, Variant},
    questions::{Answers, Question, Questioner},
    runtime::Runtime,
};
use super::WEFT;

/// The seeds of the gate. Together they show every documented difference.
const GATE_SEEDS: [u64; 3] = [0, 1, 10];
/// The same for Podman.
const PODMAN_SEEDS: [u64; 3] = [0, 1, 1_347_602_503];
/// The seeds of the gate for projects with a life: one for each kind of boot.
const LIFE_SEEDS: [u64; 2] = [0, 701];
/// Maximum number of differences in an error.
const SHOWN_MAX: usize = 30;

/// The runtime that a test uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RuntimeKind {
    Docker,
    /// Docker, and each project has a [life](ProjectLife) before the questions.
    DockerWithLife,
    Podman,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker, nft and musl-gcc"]
async fn projects_behave_as_with_bridges() -> anyhow::Result<()> {
    compare(RuntimeKind::Docker).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker, nft and musl-gcc"]
async fn projects_live_as_with_bridges() -> anyhow::Result<()> {
    compare(RuntimeKind::DockerWithLife).await
}

/// Compares the projects of the gate, or of the seeds in `WEFT_SEEDS`, such as `100..130`.
#[expect(
    clippy::print_stderr,
    reason = "shown if the test fails or with --nocapture"
)]
pub(super) async fn compare(kind: RuntimeKind) -> anyhow::Result<()> {
    let has_life = kind == RuntimeKind::DockerWithLife;
    let chosen = cluster_tests::seeds::chosen()?;
    let seeds = match chosen.clone() {
        Some(range) => range.collect(),
        None if has_life => LIFE_SEEDS.to_vec(),
        None if kind == RuntimeKind::Podman => PODMAN_SEEDS.to_vec(),
        None => GATE_SEEDS.to_vec(),
    };
    let mut engines = Engines::start(WEFT, 2 + u8::from(has_life)).await?;
    let _dns = PublicDns::start(&engines)?;
    PublicDns::add_ipv6_gateway(&engines).await?;
    let runtime = match kind {
        RuntimeKind::Docker | RuntimeKind::DockerWithLife => Runtime::docker(&mut engines).await?,
        RuntimeKind::Podman => Runtime::podman(&mut engines).await?,
    };
    // All projects share one cluster. The last seed chooses its kind of trust.
    if seeds.last().is_some_and(|seed| seed % 2 == 1) {
        engines.start_weft_with_secret().await?;
    } else {
        engines.start_weft().await?;
    }

    let mut seen = BTreeSet::new();
    let mut failures = Vec::new();
    for seed in seeds {
        let mut project = Project::generate(seed);
        if matches!(runtime, Runtime::Docker(..25)) {
            project.avoid_internal_routes();
        }
        let life = if has_life {
            ProjectLife::generate(seed, &mut project)
        } else {
            ProjectLife::default()
        };
        match compare_project(&mut engines, runtime, &project, &life).await {
            Ok(rows) => {
                eprintln!("seed {seed}: {rows:?}");
                seen.extend(rows);
            }
            Err(error) => failures.push(format!("seed {seed}: {error:#}\n{project:?}")),
        }
        remove_project(&engines, runtime)
            .await
            .with_context(|| failures.join("\n\n"))?;
    }

    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    let rows = DOCUMENTED.iter().filter(|row| (row.applies_to)(runtime));
    let unseen: Vec<_> = rows
        .map(|row| row.subject)
        .filter(|row| !seen.contains(row))
        .collect();
    ensure!(
        chosen.is_some() || has_life || unseen.is_empty(),
        "documented, but not found: {unseen:?}"
    );
    engines.end()
}

/// Returns the documented differences that a project shows, or the others as an error.
async fn compare_project(
    engines: &mut Engines,
    runtime: Runtime,
    project: &Project,
    life: &ProjectLife,
) -> anyhow::Result<BTreeSet<&'static str>> {
    let variant = Variant::Bridges;
    let mut run = LifeRun {
        engines,
        runtime,
        project,
        variant,
    };
    let history = run.run(life, &LifeHistory::new()).await?;
    let containers = &runtime.containers(engines, project, variant).await?;
    let expected = Questioner {
        runtime,
        project,
        containers,
    }
    .ask_all()
    .await
    .context("with bridges")?;
    ensure_bound_sockets_work(&expected)?;
    runtime.remove_all(engines).await?;

    let variant = Variant::Weft;
    let mut run = LifeRun {
        engines,
        runtime,
        project,
        variant,
    };
    run.run(life, &history).await?;
    let containers = &runtime.containers(engines, project, variant).await?;
    until_names_are_known(engines, project).await?;
    let actual = Questioner {
        runtime,
        project,
        containers,
    }
    .ask_all()
    .await
    .context("with Weft")?;

    explain(runtime, project, &expected, &actual)
}

/// The control with bridges: equal failures in both variants would otherwise pass.
fn ensure_bound_sockets_work(answers: &Answers) -> anyhow::Result<()> {
    let is_asked = answers
        .keys()
        .any(|(_, question)| *question == Question::BoundClient);
    for wanted in [
        Question::BoundClient,
        Question::BoundServer("tcp"),
        Question::BoundServer("udp"),
    ] {
        let works = answers
            .iter()
            .any(|((_, question), answer)| *question == wanted && answer == "true");
        ensure!(works || !is_asked, "{wanted:?} fails with bridges");
    }
    Ok(())
}

/// Waits until both hosts list the containers of their networks under their final names.
async fn until_names_are_known(engines: &Engines, project: &Project) -> anyhow::Result<()> {
    for (at, host) in engines.hosts().iter().enumerate() {
        for network in project
            .networks_on(Variant::Weft, at)
            .into_iter()
            .filter(|network| network.is_weft)
        {
            let members = project.containers().filter(|(_, service)| {
                let networks = project.networks_of(service);
                networks.iter().any(|other| other.name == network.name)
            });
            let expected: BTreeSet<String> = members.map(|(name, _)| name).collect();
            until("the host lists all containers", async || {
                let listed = host.client().endpoints(Some(&network.name)).await?;
                let names: BTreeSet<String> = listed
                    .iter()
                    .map(|endpoint| endpoint.name.to_string())
                    .collect();
                Ok(Observation::when(names == expected, || {
                    format!("{names:?}")
                }))
            })
            .await?;
        }
    }
    Ok(())
}

fn explain(
    runtime: Runtime,
    project: &Project,
    expected: &Answers,
    actual: &Answers,
) -> anyhow::Result<BTreeSet<&'static str>> {
    let mut seen = BTreeSet::new();
    let mut unexplained = Vec::new();
    for key @ (container, question) in BTreeSet::from_iter(expected.keys().chain(actual.keys())) {
        let [bridge, weft] =
            [expected, actual].map(|answers| answers.get(key).map_or("not asked", String::as_str));
        if bridge == weft {
            continue;
        }
        let (_, service) = project
            .containers()
            .find(|(name, _)| name == container)
            .context("unknown container")?;
        // A sidecar has the settings of its main container.
        let main = project
            .containers()
            .find(|(name, _)| service.sidecar_of.as_ref() == Some(name));
        let service = main.map_or(service, |(_, main)| main);
        let difference = Difference {
            service,
            networks: project.networks_of(service),
            question,
            bridge,
            weft,
        };
        let mut rows = DOCUMENTED.iter().filter(|row| (row.applies_to)(runtime));
        match rows.find(|row| (row.explains)(&difference)) {
            Some(row) => seen.extend([row.subject]),
            None => unexplained.push(format!(
                "{container} {question:?}: bridge {bridge}, Weft {weft}"
            )),
        }
    }
    let count = unexplained.len();
    let shown: Vec<String> = unexplained
        .into_iter()
        .step_by(count / SHOWN_MAX + 1)
        .collect();
    ensure!(
        count == 0,
        "{count} of {} answers differ:\n{}",
        expected.len(),
        shown.join("\n")
    );
    Ok(seen)
}

async fn remove_project(engines: &Engines, runtime: Runtime) -> anyhow::Result<()> {
    runtime.remove_all(engines).await?;
    let first = &engines.hosts()[0];
    until("the networks are removed", async || {
        first.weft(&["network", "prune"]).await?.done()?;
        let mut left = Vec::new();
        for host in engines.hosts() {
            left.extend(host.client().networks().await?);
        }
        Ok(Observation::when(left.is_empty(), || format!("{left:?}")))
    })
    .await
}
