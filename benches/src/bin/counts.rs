//! Counts the instructions and allocations of each operation and compares them with the report in `counts.md`.
//!
//! Both are equal in every run of a build, independent of other load. This program counts the allocations; Callgrind,
//! under which the program starts itself, counts the instructions. Another compiler or C library changes the counts. A
//! processor with other cryptographic instructions changes the rows with encryption.
#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{alloc::System, collections::BTreeMap, fmt::Write, fs, path::PathBuf, process::Command};

use anyhow::{Context, ensure};
use benches::work::{Left, Ready, Work};
use clap::Parser;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// A larger relative increase is a regression.
const TOLERANCE: f64 = 0.05;
/// The value in the report if there is no count.
const NOTHING: &str = "-";

/// Counts instructions and allocations, and compares them with the report
#[derive(Debug, Parser)]
struct Args {
    /// Update the report instead of comparing with it
    #[arg(long)]
    write: bool,
    /// Count only allocations, without Valgrind
    #[arg(long, conflicts_with = "write")]
    allocations: bool,
    /// Run this operation once; used internally under Callgrind
    #[arg(long, hide = true)]
    work: Option<String>,
}

/// The beginning of the report.
const HEAD: &str = "\
# Instructions and allocations per operation

`cargo run --release -p benches --bin counts` compares with this table and exits 1 if a count is more than 5 % higher; `-- --write`
updates the table. Callgrind counts the instructions (`apt-get install valgrind`); `-- --allocations` counts only allocations.
Callgrind does not support the SHA-256 instructions of most processors, so hashes cost several times more here than in production.

| operation | per | instructions | allocations |
|---|---|---:|---:|
";

/// The counts of an operation per unit.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Counts {
    instructions: Option<f64>,
    allocations: f64,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if let Some(id) = args.work {
        let work = Work::ALL.into_iter().find(|work| work.id() == id);
        drop(measured(work.context("unknown operation")?.prepare()));
        return Ok(());
    }
    let mut counted = Vec::new();
    for work in Work::ALL {
        counted.push(Counts {
            instructions: (!args.allocations)
                .then(|| instructions(work))
                .transpose()?,
            allocations: allocations(work),
        });
    }
    if args.write {
        let report = render(&counted);
        fs::write(report_path(), &report)?;
        print!("{report}");
        return Ok(());
    }
    let worse = compare(&counted, &read_report()?);
    ensure!(
        worse == 0,
        "{worse} counts exceed the report by more than 5 %"
    );
    Ok(())
}

/// Counts the allocations and reallocations of an operation per unit.
fn allocations(work: Work) -> f64 {
    let (_, _, units) = work.describe();
    let ready = work.prepare();
    let region = Region::new(ALLOCATOR);
    let left = ready();
    let change = region.change();
    drop(left);
    (change.allocations + change.reallocations) as f64 / units as f64
}

/// Counts the instructions of an operation per unit: runs this program under Callgrind with only this operation.
fn instructions(work: Work) -> anyhow::Result<f64> {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg("--toggle-collect=*counts::measured*")
        .arg(std::env::current_exe()?)
        .args(["--work", work.id()])
        .output()
        .context("cannot run valgrind (install it with apt-get install valgrind)")?;
    let printed = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{printed}");
    let collected = printed
        .lines()
        .find_map(|line| line.split_once("Collected :"));
    let (_, count) =
        collected.with_context(|| format!("the output of Callgrind has no count: {printed}"))?;
    let count: f64 = count.trim().parse()?;
    let (_, _, units) = work.describe();
    Ok(count / units as f64)
}

/// The function that Callgrind measures. It excludes the preparation and the destruction of the result.
#[inline(never)]
fn measured(ready: Ready) -> Left {
    ready()
}

fn report_path() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("counts.md")
}

fn render(counted: &[Counts]) -> String {
    let mut report = String::from(HEAD);
    for (work, counts) in Work::ALL.iter().zip(counted) {
        let (what, unit, _) = work.describe();
        let instructions = counts
            .instructions
            .map_or(NOTHING.to_owned(), |count| format!("{count:.0}"));
        writeln!(
            report,
            "| {what} | {unit} | {instructions} | {:.2} |",
            counts.allocations
        )
        .expect("writing to memory cannot fail");
    }
    report
}

/// Reads the rows of the report, by operation.
fn read_report() -> anyhow::Result<BTreeMap<String, Counts>> {
    let path = report_path();
    let report = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let mut rows = BTreeMap::new();
    for line in report.lines().filter(|line| line.starts_with("| ")) {
        let columns: Vec<&str> = line.split('|').map(str::trim).collect();
        let [_, what, _, instructions, allocations, _] = columns[..] else {
            continue;
        };
        // The header of the table has no numbers.
        if let Ok(allocations) = allocations.parse() {
            let instructions = instructions.parse().ok();
            rows.insert(
                what.to_owned(),
                Counts {
                    instructions,
                    allocations,
                },
            );
        }
    }
    Ok(rows)
}

/// Prints the counts and their difference to the report. Returns the number of regressions.
fn compare(counted: &[Counts], report: &BTreeMap<String, Counts>) -> usize {
    let mut worse = 0;
    let mut column = |now: Option<f64>, then: Option<f64>| match (now, then) {
        (None, _) => NOTHING.to_owned(),
        (Some(now), None) => format!("{now:.2} (new)"),
        (Some(now), Some(then)) => {
            let is_worse = is_regression(now, then);
            worse += usize::from(is_worse);
            let mark = if is_worse { " !" } else { "" };
            format!(
                "{now:.2} ({:+.1} %){mark}",
                (now - then) / then.max(1.0) * 100.0
            )
        }
    };
    println!("{:42} {:>28} {:>24}", "", "instructions", "allocations");
    for (work, counts) in Work::ALL.iter().zip(counted) {
        let (what, unit, _) = work.describe();
        let then = report.get(what);
        let instructions = column(counts.instructions, then.and_then(|row| row.instructions));
        let allocations = column(Some(counts.allocations), then.map(|row| row.allocations));
        println!("{what:42} {instructions:>28} {allocations:>24}  per {unit}");
    }
    worse
}

/// Returns whether a count exceeds the report by more than the tolerance and the rounding error.
fn is_regression(now: f64, then: f64) -> bool {
    now > then * (1.0 + TOLERANCE) + 0.02
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A single test, because the allocator counts all threads of the process.
    #[test]
    #[ignore = "slow; .ci/run runs it"]
    fn allocations_do_not_exceed_the_report() {
        let report = read_report().unwrap();

        for work in Work::ALL {
            let (what, unit, _) = work.describe();
            let (now, then) = (allocations(work), report[what].allocations);
            assert!(
                !is_regression(now, then),
                "{what}: {now:.2} allocations per {unit}, but {then:.2} in the report"
            );
        }
    }
}
