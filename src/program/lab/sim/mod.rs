//! `weft sim`: simulates a cluster, to plan its size.

mod plot;
mod spark;

use std::{ops::Range, path::PathBuf, time::Duration};

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use weft_daemon::config::Profile;
use weft_output::{Listing, Output, Tone};
use weft_sim::{DelayHistogram, LoadReport, LoadSimulation, SimulationSettings};

use crate::{LabError, delays::values_needed, memory::ClusterSize};

/// Width of the histogram in the terminal, in characters.
const SPARK_WIDTH: usize = 48;

/// Options of a simulation.
#[derive(Debug)]
pub struct SimOptions {
    /// Number of nodes.
    pub nodes: u16,
    /// Packet loss in percent.
    pub loss: f64,
    /// Number of events.
    pub events: u64,
    /// Average number of events per second.
    pub rate: f64,
    /// Number of entries that exist at the start.
    pub entries: u32,
    /// One-way delay of datagrams: minimum and maximum.
    pub delay: Range<Duration>,
    /// Failure-detection preset.
    pub profile: Profile,
    /// Random seed.
    pub seed: u64,
    /// Write a plot of the propagation delay, as SVG.
    pub plot: Option<PathBuf>,
}

/// Result of `weft sim`.
#[derive(Debug, Serialize)]
struct SimReport {
    nodes: u16,
    entries: u32,
    events: u64,
    rate: f64,
    loss_pct: f64,
    seed: u64,
    /// Virtual time from the first event to the last arrival.
    seconds: f64,
    /// Time until an event is visible on another node.
    each_ms: Quantiles,
    /// Time until an event is visible on all nodes.
    all_ms: Quantiles,
    /// Traffic that the event causes, without headers of UDP, TCP and IP and without idle traffic.
    bytes_per_node_per_event: f64,
    bytes_per_node_per_second: f64,
    idle_bytes_per_node_per_second: f64,
    /// Average number of times that a node receives each log entry that it lacks.
    copies_per_node: Option<f64>,
    datagrams_lost: u64,
    datagrams_overrun: u64,
    missing: usize,
    diverged: usize,
}

/// Percentiles in milliseconds.
#[derive(Debug, Serialize)]
struct Quantiles {
    p50: Option<f64>,
    p90: Option<f64>,
    p99: Option<f64>,
    p999: Option<f64>,
    max: Option<f64>,
}

impl Quantiles {
    fn of(delays: &DelayHistogram) -> Self {
        let millis = |share| {
            let delay: Duration = delays.quantile(share)?;
            Some((delay.as_secs_f64() * 1e6).round() / 1e3)
        };
        Self {
            p50: millis(0.5),
            p90: millis(0.9),
            p99: millis(0.99),
            p999: millis(0.999),
            max: millis(1.0),
        }
    }

    /// Leaves out the percentiles for which `count` values are too few.
    fn cells(&self, count: u64) -> impl Iterator<Item = String> {
        let all = [
            (0.5, self.p50),
            (0.9, self.p90),
            (0.99, self.p99),
            (0.999, self.p999),
            (1.0, self.max),
        ];
        all.into_iter()
            .map(move |(share, millis)| millis.filter(|_| count >= values_needed(share) as u64))
            .map(|millis| millis.map_or("-".to_owned(), |millis| format!("{millis:.2} ms")))
    }
}

/// Runs the simulation, and prints its result.
pub async fn run(args: SimOptions, output: Output) -> Result<(), LabError> {
    let size = ClusterSize {
        nodes: args.nodes.into(),
        is_simulated: true,
        // Half of the events create an entry, and a deletion leaves a tombstone.
        entries: u64::from(args.entries) + args.events / 2,
        // An event makes each node copy the memory of about a dozen entries.
        shared_entries: u64::from(args.entries).saturating_sub(args.events.saturating_mul(12)),
        value_len: 0,
    };
    size.check_memory().map_err(|error| {
        LabError::Usage(format!("{error}: lower --nodes, --entries or --events"))
    })?;
    let load = load(&args);
    // The simulation uses one core until it ends.
    let simulated = tokio::task::spawn_blocking(move || simulate(&load)).await;
    let outcome = simulated.map_err(anyhow::Error::from)?;
    if let Some(path) = &args.plot {
        plot::draw(&title(&args), &outcome, path)?;
    }
    let answer = answer(&args, &outcome);
    output.answer(&answer, |answer| show(&args, answer, &outcome))?;
    if outcome.missing + outcome.diverged > 0 {
        return Err(LabError::Reported);
    }
    Ok(())
}

fn load(args: &SimOptions) -> LoadSimulation {
    LoadSimulation {
        nodes: usize::from(args.nodes),
        entries: usize::try_from(args.entries).unwrap_or(usize::MAX),
        events: args.events,
        rate: args.rate,
        loss: args.loss / 100.0,
        delay: args.delay.clone(),
        seed: args.seed,
        settings: match args.profile {
            Profile::Lan => SimulationSettings::lan(),
            Profile::Wan => SimulationSettings::wan(),
            Profile::Local => SimulationSettings::local(),
        },
    }
}

fn simulate(load: &LoadSimulation) -> LoadReport {
    // indicatif draws only if standard error is a terminal.
    let progress = ProgressBar::new(load.events);
    let template = "{bar:32} {pos} of {len} events, {elapsed} elapsed, {eta} left";
    if let Ok(style) = ProgressStyle::with_template(template) {
        progress.set_style(style);
    }
    let outcome = load.run(|events| progress.set_position(events));
    progress.finish_and_clear();
    outcome
}

fn answer(args: &SimOptions, outcome: &LoadReport) -> SimReport {
    let nodes = f64::from(args.nodes);
    let seconds = outcome.lasted.as_secs_f64();
    let bytes = outcome.tally.bytes as f64;
    let beyond_idle = (bytes - outcome.idle_bytes * seconds).max(0.0);
    let rounded = |number: f64| (number * 100.0).round() / 100.0;
    SimReport {
        nodes: args.nodes,
        entries: args.entries,
        events: args.events,
        rate: args.rate,
        loss_pct: args.loss,
        seed: args.seed,
        seconds: rounded(seconds),
        each_ms: Quantiles::of(&outcome.each),
        all_ms: Quantiles::of(&outcome.all),
        bytes_per_node_per_event: rounded(beyond_idle / nodes / args.events as f64),
        bytes_per_node_per_second: rounded(bytes / nodes / seconds),
        idle_bytes_per_node_per_second: rounded(outcome.idle_bytes / nodes),
        copies_per_node: outcome.tally.copies(args.events).map(rounded),
        datagrams_lost: outcome.counts.lost,
        datagrams_overrun: outcome.counts.overrun,
        missing: outcome.missing,
        diverged: outcome.diverged,
    }
}

fn title(args: &SimOptions) -> String {
    format!(
        "{} nodes, {} events at {} per second, {} % loss",
        args.nodes, args.events, args.rate, args.loss
    )
}

fn show(args: &SimOptions, answer: &SimReport, outcome: &LoadReport) -> String {
    let mut delays = Listing::new(&["UNTIL", "P50", "P90", "P99", "P99.9", "MAX"]);
    for (until, quantiles, count) in [
        ("visible on a node", &answer.each_ms, outcome.each.len()),
        ("visible on all nodes", &answer.all_ms, outcome.all.len()),
    ] {
        let cells = std::iter::once(until.to_owned()).chain(quantiles.cells(count));
        delays.row(Tone::Plain, cells.collect());
    }
    let copies = answer.copies_per_node.unwrap_or(0.0);
    let mut text = format!("{}, seed {}\n\n", title(args), args.seed);
    text += &delays.render();
    text += &format!("\n{}\n", spark::draw(&outcome.all, SPARK_WIDTH));
    text += &format!(
        "\nsent per node   {:.0} B per event, {:.0} B/s under this load, {:.0} B/s idle\n",
        answer.bytes_per_node_per_event,
        answer.bytes_per_node_per_second,
        answer.idle_bytes_per_node_per_second
    );
    text += &format!("received        each change {copies:.2} times per node\n");
    text += &format!(
        "datagrams       {} lost, {} dropped by a full receive buffer\n",
        answer.datagrams_lost, answer.datagrams_overrun
    );
    let verdict = if answer.missing + answer.diverged == 0 {
        Tone::Good.paint("all events reached all nodes; all nodes have the same entries")
    } else {
        let what = format!(
            "{} events did not reach all nodes; {} nodes differ from the first",
            answer.missing, answer.diverged
        );
        Tone::Bad.paint(&what)
    };
    text + &verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args() -> SimOptions {
        SimOptions {
            nodes: 5,
            loss: 0.0,
            events: 20,
            rate: 100.0,
            entries: 10,
            delay: Duration::from_micros(200)..Duration::from_millis(1),
            profile: Profile::Lan,
            seed: 7,
            plot: None,
        }
    }

    #[test]
    fn result_contains_the_arguments_and_the_measurements() {
        let outcome = simulate(&load(&args()));

        let answer = answer(&args(), &outcome);

        let json = serde_json::to_value(&answer).unwrap();
        assert_eq!(json["nodes"], 5);
        assert_eq!((answer.missing, answer.diverged), (0, 0));
        assert!(answer.all_ms.p50 >= answer.each_ms.p50);
        let text = show(&args(), &answer, &outcome);
        assert!(text.contains("all events reached all nodes"), "{text}");
    }
}
