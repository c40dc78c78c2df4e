//! Faults from a seed, and what `weft status --all --check` reports for them. A prober that uses no part of Weft decides what works.
//!
//! `WEFT_SEEDS=FIRST..END` selects other seeds.

mod faults;
mod lab;
mod prober;

use std::{
    ops::Range,
    panic::resume_unwind,
    sync::atomic::{AtomicU64, Ordering},
    thread::ScopedJoinHandle,
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Node, Observation, until_within};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep};
use weft::core::{
    diagnosis::{
        Diagnosis, Severity,
        cluster::{ClusterFinding, ClusterStatus, SilentMember},
    },
    model::Name,
};

use self::{
    faults::Fault,
    lab::{Lab, NODES},
    prober::Failures,
};
use super::diagnosis::shell;

/// Time in which the members notice a fault, and further time for a repair.
const NOTICED_AFTER: Duration = Duration::from_secs(4);
const REPAIRED_WITHIN: Duration = Duration::from_secs(8);
/// Time for the members to find each other after a remedy.
const CURED_WITHIN: Duration = Duration::from_secs(45);

/// What a correct diagnosis has shown.
struct Outcome {
    is_broken: bool,
    is_exact: bool,
    /// The same with `weft doctor` on a node that has not answered.
    is_named_on_host: bool,
    has_remedy: bool,
    took: Duration,
}

/// One run of the command, between two runs of the prober.
struct Comparison {
    before: Failures,
    after: Failures,
    code: Option<i32>,
    status: ClusterStatus,
    took: Duration,
}

#[test]
#[ignore = "needs root, ip, nft and iptables"]
fn status_agrees_with_a_prober() -> anyhow::Result<()> {
    run_seeds(0..6, 3).map(drop)
}

#[test]
#[ignore = "needs root, ip, nft and iptables"]
fn status_names_a_rule_on_a_host_that_only_a_third_node_reaches() -> anyhow::Result<()> {
    run_seeds(122..123, 1).map(drop)
}

#[test]
#[ignore = "needs root, ip, nft and iptables"]
fn status_repairs_a_time_to_live_that_its_probes_do_not_use() -> anyhow::Result<()> {
    run_seeds(180..181, 1).map(drop)
}

#[test]
#[ignore = "needs root, ip, nft and iptables"]
fn before_release_status_names_most_causes() -> anyhow::Result<()> {
    let outcomes = run_seeds(100..200, 8)?;

    let broken = outcomes.iter().filter(|outcome| outcome.is_broken);
    let exact = broken.clone().filter(|outcome| outcome.is_exact).count();
    ensure!(exact * 5 >= broken.count() * 4, "too few exact causes");
    Ok(())
}

#[expect(clippy::print_stdout, reason = "the counts are a result")]
fn run_seeds(default: Range<u64>, at_once: usize) -> anyhow::Result<Vec<Outcome>> {
    let seeds = cluster_tests::seeds::chosen()?.unwrap_or(default);
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let taken = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let results = taken.take_while(|seed| *seed < seeds.end).map(|seed| {
            let result = tokio::runtime::Runtime::new()?.block_on(run_seed(seed));
            let result = result.with_context(|| format!("seed {seed}"));
            result.inspect_err(|error| println!("WRONG {error:#}"))
        });
        results.collect::<Vec<_>>()
    };
    let results: Vec<_> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..at_once).map(|_| scope.spawn(work)).collect();
        let workers = workers.into_iter();
        let joined = workers.map(ScopedJoinHandle::join);
        joined
            .flat_map(|joined| joined.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    });
    let correct = || results.iter().flatten();
    println!(
        "{} seeds: {} wrong, {} broken, {} exact, {} with doctor, {} cured; the slowest status took {:?}",
        results.len(),
        results.len() - correct().count(),
        correct().filter(|outcome| outcome.is_broken).count(),
        correct().filter(|outcome| outcome.is_exact).count(),
        correct().filter(|outcome| outcome.is_named_on_host).count(),
        correct().filter(|outcome| outcome.has_remedy).count(),
        correct().map(|outcome| outcome.took).max(),
    );
    results.into_iter().collect()
}

async fn run_seed(seed: u64) -> anyhow::Result<Outcome> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut lab = Lab::start(&mut rng).await?;
    let fault = faults::inject(&mut lab, &mut rng).await?;
    let asked = (fault.node + rng.random_range(usize::from(fault.hides_daemon)..NODES)) % NODES;

    let judged = judge(seed, &lab, &fault, asked).await;

    let context = format!("{}; {}; asked n{}", lab.description, fault.text, asked + 1);
    drop(fault);
    lab.cluster.stop_quietly();
    judged.context(context)
}

#[expect(clippy::print_stdout, reason = "shows what each seed has tested")]
async fn judge(seed: u64, lab: &Lab, fault: &Fault, asked: usize) -> anyhow::Result<Outcome> {
    sleep(NOTICED_AFTER).await;
    let end = Instant::now() + REPAIRED_WITHIN;
    while !prober::traffic(lab).await?.is_empty() && Instant::now() < end {}
    let mut compared = compare(lab, fault, asked).await?;
    if compared.before.is_empty() != compared.after.is_empty() {
        // The fault has begun or ended meanwhile, so both verdicts are correct. The next one is judged.
        compared = compare(lab, fault, asked).await?;
    }

    let Comparison { code, took, .. } = compared;
    let shown = describe(&compared.status.findings, &compared.status.silent);
    let node = &lab.cluster[fault.node];
    let has_mark = |shown: &str| fault.marks.iter().any(|mark| shown.contains(mark));
    let is_broken = !compared.before.is_empty() && !compared.after.is_empty();
    let is_named = has_mark(&shown);
    let failures = &compared.after;
    if is_broken {
        ensure!(code == Some(6), "green while {failures:?} fail: {shown}");
        ensure!(shown.contains(node.name()), "no node is named: {shown}");
    } else if compared.before.is_empty() {
        ensure!(code == Some(0) || is_named, "false alarm: {shown}");
    }
    println!(
        "seed {seed}: {}: broken {is_broken}, named {is_named}, in {took:.1?}: {shown}",
        fault.text
    );

    let mut findings = compared.status.findings;
    let mut silent = compared.status.silent.iter();
    let is_cut_off =
        silent.any(|member| member.name.as_str() == node.name()) && !fault.hides_daemon;
    if is_cut_off {
        findings.extend(doctor(node).await?);
    }
    let shown = describe(&findings, &compared.status.silent);
    let is_named_on_host = is_broken && has_mark(&shown);
    if is_named_on_host != (is_broken && is_named) {
        println!("seed {seed}: named by doctor: {shown}");
    }

    let has_remedy = run_remedies(lab, &findings).context(shown.clone())?;
    if has_remedy {
        let cured = until_within(CURED_WITHIN, "the remedy cures the fault", async || {
            let failures = prober::all(lab, fault.node).await?;
            Ok(Observation::when(failures.is_empty(), || {
                format!("{failures:?}")
            }))
        });
        cured.await.context(shown)?;
    }
    Ok(Outcome {
        is_broken,
        is_exact: is_broken && is_named,
        is_named_on_host,
        has_remedy,
        took,
    })
}

async fn compare(lab: &Lab, fault: &Fault, asked: usize) -> anyhow::Result<Comparison> {
    let before = prober::all(lab, fault.node).await?;
    let start = Instant::now();
    let ran = lab.cluster[asked].run_line("--json status --all --check");
    let ran = ran.await?;
    Ok(Comparison {
        before,
        took: start.elapsed(),
        after: prober::all(lab, fault.node).await?,
        code: ran.code,
        status: serde_json::from_str(&ran.stdout).context(ran.stderr)?,
    })
}

async fn doctor(node: &Node) -> anyhow::Result<Vec<ClusterFinding>> {
    let ran = node.run_line("--json doctor").await?;
    let diagnosis: Diagnosis = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
    let name = Name::new(node.name())?;
    let findings = diagnosis.findings.into_iter();
    let findings = findings.map(|finding| ClusterFinding {
        finding,
        nodes: vec![name.clone()],
    });
    Ok(findings.collect())
}

/// Returns the problems and the members without an answer.
fn describe(findings: &[ClusterFinding], silent: &[SilentMember]) -> String {
    let problems = findings.iter();
    let problems = problems.filter(|found| found.finding.severity == Severity::Problem);
    let problems = problems.map(|found| {
        let nodes: Vec<&str> = found.nodes.iter().map(|name| name.as_str()).collect();
        format!("\n  {}: {}", nodes.join(" "), found.finding.in_one_line())
    });
    let silent = silent.iter();
    let silent = silent.map(|member| format!("\n  {} is silent: {}", member.name, member.reason));
    problems.chain(silent).collect()
}

/// Executes each printed command on its nodes. Returns whether a problem has one.
fn run_remedies(lab: &Lab, findings: &[ClusterFinding]) -> anyhow::Result<bool> {
    let mut has_remedy = false;
    for found in findings {
        let Some(command) = &found.finding.command else {
            continue;
        };
        for at in 0..NODES {
            let node = &lab.cluster[at];
            if found.nodes.iter().any(|name| name.as_str() == node.name()) {
                let socket = node.client().socket().display();
                let weft = format!("weft() {{ {} --socket {socket} \"$@\"; }}", super::WEFT);
                shell(&lab.host(at)?.path(), &format!("{weft}; {command}"))?;
                has_remedy |= found.finding.severity == Severity::Problem;
            }
        }
    }
    Ok(has_remedy)
}
