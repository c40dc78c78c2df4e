//! Prints tables: the time until a change is visible on all nodes in virtual time, and its network traffic.

#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{
    io::{self, IsTerminal, Write},
    iter,
    process::ExitCode,
    sync::atomic::{AtomicUsize, Ordering},
};

use clap::{CommandFactory, Parser, error::ErrorKind};
use simulation::measure::{Cell, Measure, Part, Profile, Row};
use weft_core::netdb::{PUSHES_MAX, PushScheme, RANDOM_MAX};

const ABOUT_COLUMNS: &str = "\
Measures:
  change    one change in an idle cluster until all attached nodes show it: create, update, delete, join-network,
            join-populated-network, write-after-join, leave-network, one each per seed; --entries is the size of the joined table
  unnoticed ten writes within two seconds after a crash of a fifth of the nodes: one write until all live nodes show it
  burst     one node creates --entries entries at once (keys of 64 digits, 60 random bytes): until all nodes have all of them
  churn     every 20 ms one node creates 8 entries, every 100 ms another leaves or joins: one write until all remaining nodes show it
  idle      bytes per second that a node sends without any changes, with --entries entries in the database
  conflict  two nodes write the same key at the same instant: until all show the later write, and whether any node does not
  return    a node crashes, is partitioned or pauses while others write --entries entries: until its entry is hidden on all nodes,
            and shown again after its return; the row without a case is the crash
  crash     a node crashes while one node in fifty (at least one) repeatedly pauses for 0.1-10 s: until its entry is hidden on all
            other nodes, and until the first node hides it
  falsedown 600 s in which one node in fifty (at least one) repeatedly pauses for 0.1-10 s: how often another, healthy node is
            considered down
  hardship  120 s for each fault, which occurs repeatedly for 0.1-10 s: up to a third of the nodes pause; one node receives no
            datagrams; one node's datagrams are all lost; as many links as there are nodes fail in one direction; up to an eighth of
            the nodes are partitioned; any of these: how often a reachable node considers a healthy node down
  join      all nodes join through one node within 100 ms: until every node sees all others

Columns:
  p50, p90, max  milliseconds of virtual time; delays are 0.2-1 ms, links have 1 Gbit/s, receive buffers hold 1 MiB
  bytes/node     average bytes sent by a node, datagrams and streams, without UDP, TCP and IP headers; for a change or a burst:
                 traffic above the idle rate until 75 ms after it (250 ms with packet loss); for idle: in one second
  B/s            average bytes that a node sends per second without any changes
  first ms       median time until the first node shows the change
  scheme         push targets of a new log entry: R steps along the ring on either side + N random nodes
  without        the disabled part of the membership protocol
  copies         how often a node receives each log entry that it lacks
  x content      all bytes of a burst or a return, divided by the size of the missing keys and values
  false downs    how often a healthy node was considered down
  violations     changes that did not arrive in time, and healthy nodes considered down
  missed         required results that did not occur

Exits 1 on any violation, divergence or missed result.

Examples:
  tables
  tables change --nodes 25,1000 --loss 0,30
  tables change --nodes 25,1000 --loss 0,30 --scheme 1+2,0+4,2+0 --brief
  tables crash --nodes 25 --loss 0,30 --without neighbours,stream-ping,copies --brief
  tables hardship --nodes 25 --without refuted,hearsay,doubt
  tables burst --nodes 25 --entries 1000,5000 --seeds 10 --json";

/// Measures in virtual time how fast changes reach all nodes, and their network traffic
#[derive(Parser)]
#[command(after_help = ABOUT_COLUMNS)]
struct Args {
    /// Measure to run [default: all]
    measure: Option<Measure>,
    /// Number of nodes; several values give one table cell each
    #[arg(long, value_delimiter = ',', value_name = "N,…", value_parser = nodes)]
    nodes: Vec<usize>,
    /// Percentage of lost datagrams
    #[arg(long, value_delimiter = ',', value_name = "P,…", value_parser = percent)]
    loss: Vec<f64>,
    /// Number of entries in the database, or to create
    #[arg(long, value_delimiter = ',', value_name = "K,…")]
    entries: Vec<usize>,
    /// Seeds per cell [default: 40, fewer with many nodes, more for conflict]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// The first seed
    #[arg(long, value_name = "S", default_value_t = 0)]
    seed_base: u64,
    /// Failure detector profile [default: lan; for idle both]
    #[arg(long)]
    profile: Option<Profile>,
    /// Push targets of a new log entry: R steps along the ring on either side plus N random nodes; several values give
    /// one table cell each
    #[arg(long, value_delimiter = ',', value_name = "R+N,…", value_parser = scheme, default_value = "1+2")]
    scheme: Vec<PushScheme>,
    /// Disable a part of the membership protocol to measure its effect; several values give one table cell each, after
    /// the complete protocol
    #[arg(long, value_delimiter = ',', value_name = "PART,…")]
    without: Vec<Part>,
    /// Print only the summary row of each cell
    #[arg(long)]
    brief: bool,
    /// Print one JSON object per row
    #[arg(long)]
    json: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let mut is_good = true;
    if !args.json {
        println!("{}", heading());
    }
    for cell in cells(&args) {
        let mut rows = run(&cell);
        if args.brief {
            rows.truncate(1);
        }
        for row in rows {
            is_good &= row.is_good();
            if let Err(error) = print(&row, args.json) {
                Args::command().error(ErrorKind::Io, error).exit();
            }
        }
    }
    if is_good {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns the cells selected by the arguments, with the defaults of each measure.
fn cells(args: &Args) -> Vec<Cell> {
    let measures = args.measure.map_or(Measure::ALL.to_vec(), |one| vec![one]);
    let mut cells = Vec::new();
    for measure in measures {
        let profiles = match (args.profile, measure) {
            (Some(profile), _) => vec![profile],
            (None, Measure::Idle) => vec![Profile::Lan, Profile::Wan],
            (None, _) => vec![Profile::Lan],
        };
        for (nodes, entries, loss_pct) in sizes(args, measure) {
            let schemes = || args.scheme.iter().copied();
            let kinds = profiles
                .iter()
                .flat_map(|profile| schemes().map(move |scheme| (*profile, scheme)))
                .flat_map(|kind| parts(args).map(move |without| (kind, without)));
            cells.extend(kinds.map(|((profile, scheme), without)| Cell {
                measure,
                nodes,
                entries,
                loss_pct,
                seeds: args.seeds.unwrap_or(seeds(measure, nodes)),
                seed_base: args.seed_base,
                profile,
                scheme,
                without,
            }));
        }
    }
    cells
}

/// Returns the disabled parts of the membership protocol: first `None`, then each part given with `--without`.
fn parts(args: &Args) -> impl Iterator<Item = Option<Part>> {
    iter::once(None).chain(args.without.iter().copied().map(Some))
}

/// Returns the default sizes of a measure: nodes, entries and loss.
fn usual_sizes(measure: Measure) -> &'static [(usize, usize, f64)] {
    match measure {
        Measure::Change => &[
            (2, 100, 0.0),
            (3, 100, 0.0),
            (5, 100, 0.0),
            (10, 100, 0.0),
            (25, 100, 0.0),
            (25, 100, 30.0),
            (100, 100, 0.0),
            (100, 100, 30.0),
            (1000, 100, 0.0),
            (1000, 100, 30.0),
            (5000, 100, 0.0),
            (5000, 100, 30.0),
        ],
        Measure::Unnoticed => &[(25, 0, 0.0), (25, 0, 30.0), (100, 0, 0.0), (100, 0, 30.0)],
        Measure::Burst => &[
            (2, 1000, 0.0),
            (3, 1000, 0.0),
            (5, 1000, 0.0),
            (10, 1000, 0.0),
            (25, 1000, 0.0),
            (25, 1000, 30.0),
            (25, 5000, 0.0),
            (100, 1000, 0.0),
            (1000, 1000, 0.0),
        ],
        Measure::Churn => &[
            (5, 0, 0.0),
            (10, 0, 0.0),
            (25, 0, 0.0),
            (25, 0, 30.0),
            (100, 0, 0.0),
        ],
        Measure::Idle => &[
            (5, 0, 0.0),
            (5, 5_000, 0.0),
            (5, 100_000, 0.0),
            (25, 0, 0.0),
            (25, 5_000, 0.0),
            (100, 0, 0.0),
            (1000, 0, 0.0),
        ],
        Measure::Conflict => &[
            (2, 0, 0.0),
            (3, 0, 0.0),
            (5, 0, 0.0),
            (5, 0, 30.0),
            (25, 0, 0.0),
            (25, 0, 30.0),
        ],
        Measure::Return => &[
            (2, 0, 0.0),
            (3, 0, 0.0),
            (5, 0, 0.0),
            (10, 0, 0.0),
            (25, 0, 0.0),
            (25, 0, 30.0),
            (100, 0, 0.0),
            (1000, 0, 0.0),
        ],
        Measure::Crash | Measure::FalseDown | Measure::Hardship | Measure::Join => {
            usual_sizes_of_membership(measure)
        }
    }
}

/// Returns the default sizes of the membership measures.
fn usual_sizes_of_membership(measure: Measure) -> &'static [(usize, usize, f64)] {
    match measure {
        Measure::Crash => &[
            (25, 0, 0.0),
            (25, 0, 10.0),
            (25, 0, 20.0),
            (25, 0, 30.0),
            (100, 0, 0.0),
            (100, 0, 10.0),
            (100, 0, 20.0),
            (100, 0, 30.0),
            (1000, 0, 0.0),
            (1000, 0, 10.0),
            (1000, 0, 20.0),
            (1000, 0, 30.0),
        ],
        Measure::FalseDown => &[
            (25, 0, 0.0),
            (25, 0, 10.0),
            (25, 0, 20.0),
            (25, 0, 30.0),
            (128, 0, 0.0),
            (128, 0, 10.0),
            (128, 0, 20.0),
            (128, 0, 30.0),
            (1000, 0, 0.0),
            (1000, 0, 30.0),
        ],
        Measure::Hardship => &[(25, 0, 0.0), (25, 0, 30.0), (50, 0, 0.0)],
        Measure::Join => &[
            (25, 0, 0.0),
            (100, 0, 0.0),
            (100, 0, 30.0),
            (200, 0, 0.0),
            (1000, 0, 0.0),
        ],
        Measure::Change
        | Measure::Unnoticed
        | Measure::Burst
        | Measure::Churn
        | Measure::Idle
        | Measure::Conflict
        | Measure::Return => &[],
    }
}

/// Returns nodes, entries and loss of the cells of a measure.
fn sizes(args: &Args, measure: Measure) -> Vec<(usize, usize, f64)> {
    let usual = usual_sizes(measure);
    if args.nodes.is_empty() && args.loss.is_empty() && args.entries.is_empty() {
        return usual.to_vec();
    }
    let default_entries = usual[0].1;
    let or = |asked: &[usize], usual: usize| {
        if asked.is_empty() {
            vec![usual]
        } else {
            asked.to_vec()
        }
    };
    let losses = if args.loss.is_empty() {
        vec![0.0]
    } else {
        args.loss.clone()
    };
    let mut sizes = Vec::new();
    for nodes in or(&args.nodes, 25) {
        for &loss in &losses {
            for entries in or(&args.entries, default_entries) {
                sizes.push((nodes, entries, loss));
            }
        }
    }
    sizes
}

fn seeds(measure: Measure, nodes: usize) -> u64 {
    match (measure, nodes) {
        (Measure::Idle, _) => 2,
        (Measure::Conflict, 0..=25) => 1000,
        (Measure::Burst, 101..) => 2,
        (Measure::Change | Measure::Return | Measure::Crash, 101..) => 10,
        (Measure::FalseDown | Measure::Join, 1000..) => 1,
        (Measure::FalseDown | Measure::Hardship, _) | (Measure::Join, 101..) => 2,
        (Measure::Join, _) => 10,
        (_, _) => 40,
    }
}

fn run(cell: &Cell) -> Vec<Row> {
    let worlds = cell.worlds();
    let done = AtomicUsize::new(0);
    let shows_progress = io::stderr().is_terminal();
    let show_progress = || {
        let done = done.fetch_add(1, Ordering::Relaxed) + 1;
        if shows_progress {
            let name = cell.measure.name();
            let text = format!(
                "\r{name}, {} nodes: {done} of {worlds} runs\x1b[K",
                cell.nodes
            );
            // Progress is optional: ignore a closed stderr.
            let _ = io::stderr().write_all(text.as_bytes());
        }
    };
    let rows = cell.run(&show_progress);
    if shows_progress {
        let _ = io::stderr().write_all(b"\r\x1b[K");
    }
    rows
}

fn print(row: &Row, json: bool) -> io::Result<()> {
    if json {
        println!("{}", serde_json::to_string(row)?);
    } else {
        println!("{}", line(row));
    }
    Ok(())
}

fn heading() -> String {
    format!(
        "{:<10}{:<23}{:>5}{:>8}{:>6}{:>7}  {:<12}{:>5}{:>10}{:>10}{:>10}{:>10}{:>12}{:>8}{:>8}{:>11}{:>10}{:>13}{:>12}  {}",
        "measure",
        "case",
        "nodes",
        "entries",
        "loss",
        "scheme",
        "without",
        "seeds",
        "p50 ms",
        "p90 ms",
        "max ms",
        "first ms",
        "bytes/node",
        "B/s",
        "copies",
        "x content",
        "diverged",
        "false downs",
        "violations",
        "missed"
    )
}

fn line(row: &Row) -> String {
    let number = |number: Option<f64>, digits: usize| match number {
        Some(number) => format!("{number:.digits$}"),
        None => "-".to_owned(),
    };
    let count = |count: Option<u64>| count.map_or("-".to_owned(), |count| count.to_string());
    let line = format!(
        "{:<10}{:<23}{:>5}{:>8}{:>6}{:>7}  {:<12}{:>5}{:>10}{:>10}{:>10}{:>10}{:>12}{:>8}{:>8}{:>11}{:>10}{:>13}{:>12}  {}",
        row.measure,
        row.case.unwrap_or("-"),
        row.nodes,
        row.entries,
        row.loss_pct,
        row.scheme,
        row.without.unwrap_or("-"),
        row.seeds,
        number(row.p50_ms, 2),
        number(row.p90_ms, 2),
        number(row.max_ms, 2),
        number(row.first_ms, 2),
        number(row.bytes_per_node, 0),
        number(row.bytes_per_node_s, 0),
        number(row.copies_per_node, 2),
        number(row.times_content, 2),
        count(row.diverged),
        count(row.false_downs),
        row.violations,
        row.missed.join(", ")
    );
    line.trim_end().to_owned()
}

/// Parses a number of nodes. A cluster needs at least two.
fn nodes(text: &str) -> Result<usize, String> {
    let parsed = text
        .parse()
        .ok()
        .filter(|nodes| (2..=10_000).contains(nodes));
    parsed.ok_or_else(|| "expected a number from 2 to 10000".to_owned())
}

/// Parses a percentage of lost datagrams.
fn percent(text: &str) -> Result<f64, String> {
    let parsed = text
        .parse()
        .ok()
        .filter(|percent| (0.0..=90.0).contains(percent));
    parsed.ok_or_else(|| "expected a number from 0 to 90".to_owned())
}

/// Parses the push targets of a new log entry: steps along the ring, a plus, random nodes.
fn scheme(text: &str) -> Result<PushScheme, String> {
    let parsed = text.split_once('+').and_then(|(near, random)| {
        let (near, random) = (near.parse().ok()?, random.parse().ok()?);
        Some(PushScheme { near, random })
    });
    let is_possible = |scheme: &PushScheme| {
        (1..=PUSHES_MAX).contains(&(2 * scheme.near + scheme.random)) && scheme.random <= RANDOM_MAX
    };
    parsed.filter(is_possible).ok_or_else(|| {
        format!(
            "expected R+N, for example 1+2; 2R+N must be 1 to {PUSHES_MAX}, N at most {RANDOM_MAX}"
        )
    })
}
