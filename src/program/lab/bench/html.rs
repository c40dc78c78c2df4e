//! A result as an HTML report.

use crate::{
    delays::{Delays, range, show_delay},
    report::{Axis, Colour, Figure, Page, Stroke},
};
use weft_api::http::bench::{BenchEvent, BenchKind, BenchRun};

use super::{
    BenchOutput, command_name,
    statistics::delay,
    terminal::{self, DELAY_COLUMNS, NODE_COLUMNS},
};

/// Number of the slowest nodes that are listed.
const SLOWEST: usize = 10;
/// Maximum number of points of a distribution, and of columns in the time lines. A column shows the worst of its changes.
const POINTS_MAX: usize = 1_000;
const COLUMNS_MAX: usize = 100;
/// Colours of growing delays (viridis, reversed).
const SHADES: [u32; 6] = [0xfde725, 0x7ad151, 0x22a884, 0x2a788e, 0x414487, 0x440154];
const TIME_LABEL: &str = "time of the change (s)";
const DELAY_LABEL: &str = "delay (ms, logarithmic)";

/// Consecutive changes that share a column.
struct Column<'a> {
    from: f64,
    to: f64,
    events: &'a [BenchEvent],
}

pub(super) fn render(result: &BenchOutput<'_>) -> String {
    let now = result.now;
    let run = &result.run.run;
    let (title, subject) = match run.plan.kind {
        BenchKind::Convergence => ("Convergence of a Weft cluster", "an entry"),
        BenchKind::Endpoints => ("Endpoints in a Weft cluster", "the name of a new endpoint"),
    };
    let mut page = Page::new(title, &terminal::title(result));
    if let Some(warning) = result.conditions.overload_warning() {
        page.warning(&warning);
    }
    for (is_good, verdict) in terminal::verdicts(result) {
        page.verdict(is_good, &sentence(&verdict));
    }
    for note in terminal::notes(result) {
        page.paragraph(&sentence(&note));
    }
    page.table(&DELAY_COLUMNS, terminal::delay_rows(result));
    for comparison in terminal::comparisons(result) {
        page.paragraph(&sentence(&comparison));
    }

    page.heading("Distribution");
    let caption = match run.plan.kind {
        BenchKind::Convergence => {
            "Share of the entries that had reached the other nodes within a delay after their write."
        }
        BenchKind::Endpoints => {
            "Share of the joins and leaves that had taken effect on all other nodes within a delay."
        }
    };
    page.figure(&distribution(result), caption);

    let events = run.series.get(now.main).map_or(&[][..], |it| &it.events);
    let columns = columns(events, run.plan.rate);
    let merged = match events.len().div_ceil(COLUMNS_MAX) {
        ..=1 => String::new(),
        count => format!(" Each column shows the slowest of {count} consecutive changes."),
    };
    page.heading("Time line");
    let caption = format!("Delay until the other nodes had {subject}, during the run.{merged}");
    page.figure(&delays_over_time(&columns), &caption);
    let caption = format!(
        "Delay until each node had {subject}. White: the node made the change itself.{merged}"
    );
    page.figure(&nodes_over_time(run, &columns), &caption);

    page.heading("Nodes");
    let slowest = now.nodes.iter().take(SLOWEST);
    page.table(
        &NODE_COLUMNS,
        slowest.map(|it| terminal::node_row(result, it)),
    );

    page.heading("Parameters");
    let facts = [("command", command(run)), ("version", run.version.clone())];
    page.facts(facts.into_iter().chain(terminal::facts(result)));
    page.paragraph(
        "Each node recorded its arrival times with its monotonic clock. The offsets between the clocks were measured before and \
         after the run. Bytes and processor time are those of the whole daemon during the run.",
    );
    page.finish()
}

fn distribution(result: &BenchOutput<'_>) -> Figure {
    let now = result.now;
    let mut lines: Vec<(String, &Delays, Colour, Stroke)> = Vec::new();
    if let [only] = &now.series[..] {
        let line = |name: &str, delays, colour| (name.to_owned(), delays, colour, Stroke::Solid);
        lines.push(line("half of the nodes", &only.half_ms, Colour::SKY));
        // With up to 100 other nodes, 99 % are all.
        if only.most_ms.finite() != only.all_ms.finite() {
            lines.push(line("99 % of the nodes", &only.most_ms, Colour::GREEN));
        }
        lines.push(line("all nodes", &only.all_ms, Colour::BLUE));
    } else {
        let colours = [Colour::SKY, Colour::ORANGE, Colour::BLUE];
        let styles = [Stroke::Solid, Stroke::Dashed].map(|it| colours.map(|colour| (colour, it)));
        for (series, (colour, stroke)) in now.series.iter().zip(styles.concat()) {
            lines.push((series.name.clone(), &series.all_ms, colour, stroke));
        }
    }
    if let Some(earlier) = result.earlier.and_then(|it| it.series.get(it.main)) {
        let name = format!("{} on all nodes, earlier run", earlier.name);
        lines.push((name, &earlier.all_ms, Colour::GREY, Stroke::Dashed));
    }
    if let Some(simulated) = result.simulated {
        let name = "all nodes, simulated".to_owned();
        lines.push((name, &simulated.all_ms, Colour::ORANGE, Stroke::Dashed));
    }
    let (least, most) = range(lines.iter().flat_map(|line| line.1.finite()).copied());
    let x = Axis::logarithmic(DELAY_LABEL, least, most);
    let mut figure = Figure::new(x, Axis::linear("share of the changes (%)", 0.0, 100.0));
    for (name, delays, colour, stroke) in lines {
        let points = delays.cumulative(delays.len(), POINTS_MAX);
        figure.line(&points, colour, stroke, &name);
    }
    figure
}

fn delays_over_time(columns: &[Column<'_>]) -> Figure {
    let worst = |column: &Column<'_>| {
        let events: Vec<Delays> = column.events.iter().map(Delays::of_event).collect();
        [0.5, 1.0].map(|share| {
            let delays = events.iter().filter_map(|event| event.quantile(share));
            delays.fold(0.0, f64::max)
        })
    };
    let delays: Vec<[f64; 2]> = columns.iter().map(worst).collect();
    let (least, most) = range(delays.iter().flatten().copied());
    let y = Axis::logarithmic(DELAY_LABEL, least, most);
    let mut figure = Figure::new(time_axis(columns), y);
    figure.legend(Colour::SKY, "half of the nodes");
    figure.legend(Colour::BLUE, "all nodes");
    if delays.iter().flatten().any(|delay| delay.is_infinite()) {
        figure.legend(Colour::RED, "never");
    }
    for (column, delays) in columns.iter().zip(delays) {
        for (delay, colour) in delays.into_iter().zip([Colour::SKY, Colour::BLUE]) {
            let colour = if delay.is_finite() {
                colour
            } else {
                Colour::RED
            };
            figure.dot(column.from, delay, colour, &show_delay(Some(delay)));
        }
    }
    figure
}

fn nodes_over_time(run: &BenchRun, columns: &[Column<'_>]) -> Figure {
    let worst = |node: usize, column: &Column<'_>| {
        let delays = column.events.iter().filter_map(|event| delay(event, node));
        delays.reduce(f64::max)
    };
    let nodes = 0..run.nodes.len();
    let cells = nodes.flat_map(|node| columns.iter().map(move |column| (node, column)));
    let cells = cells.filter_map(|(node, column)| Some((node, column, worst(node, column)?)));
    let cells: Vec<_> = cells.collect();
    let bounds = shade_bounds(&Delays::new(cells.iter().map(|cell| cell.2)));
    let names = run.nodes.iter().map(|node| node.name.as_str());
    let mut figure = Figure::timeline(time_axis(columns), names);
    // Few ranges use the whole scale, too.
    let shade = |range: usize| Colour(SHADES[range * (SHADES.len() - 1) / bounds.len().max(1)]);
    for (range, bound) in bounds.iter().enumerate() {
        figure.legend(shade(range), &format!("≤ {bound} ms"));
    }
    if let Some(last) = bounds.last() {
        figure.legend(shade(bounds.len()), &format!("> {last} ms"));
    }
    if cells.iter().any(|cell| cell.2.is_infinite()) {
        figure.legend(Colour::RED, "never");
    }
    for (node, column, delay) in cells {
        let colour = match delay.is_finite() {
            true => shade(bounds.partition_point(|bound| *bound < delay)),
            false => Colour::RED,
        };
        figure.span(node, column.from, column.to, colour, "");
    }
    figure
}

/// Returns round delays that separate the shades, from about the lower quartile to the maximum.
fn shade_bounds(delays: &Delays) -> Vec<f64> {
    let (_, most) = range(delays.finite().iter().copied());
    let least = delays.quantile(0.25).unwrap_or(most).min(most);
    let tenths = (0..7).flat_map(|power| [1, 2, 5].map(|factor| factor * 10_i32.pow(power)));
    let round: Vec<f64> = tenths.map(|tenths| f64::from(tenths) / 10.0).collect();
    let first = round.partition_point(|it| *it <= least).max(1) - 1;
    let end = round.partition_point(|it| *it < most).max(first + 1);
    let step = (end - first).div_ceil(SHADES.len() - 1);
    round[first..end].iter().copied().step_by(step).collect()
}

fn columns(events: &[BenchEvent], rate: u32) -> Vec<Column<'_>> {
    let seconds = |event: &BenchEvent| f64::from(event.at_us) / 1e6;
    let size = events.len().div_ceil(COLUMNS_MAX).max(1);
    let column = |(at, chunk): (usize, _)| {
        let from = seconds(&events[at * size]);
        let next = events.get((at + 1) * size).map(seconds);
        Column {
            from,
            to: next.unwrap_or(from + size as f64 / f64::from(rate.max(1))),
            events: chunk,
        }
    };
    events.chunks(size).enumerate().map(column).collect()
}

fn time_axis(columns: &[Column<'_>]) -> Axis {
    // The last column may be cut, so that a run of 5.01 s does not get an axis of 6 s.
    let end = columns
        .last()
        .map_or(0.0, |last| f64::midpoint(last.from, last.to));
    Axis::linear(TIME_LABEL, 0.0, end)
}

/// Returns the command that repeats a run.
fn command(run: &BenchRun) -> String {
    let plan = run.plan;
    let (name, count, rate) = (command_name(plan.kind), plan.count, plan.rate);
    let size = match plan.kind {
        BenchKind::Convergence => format!(" --size {}", plan.size),
        BenchKind::Endpoints => String::new(),
    };
    let writers = if plan.all_nodes { " --all-nodes" } else { "" };
    format!(
        "{name} --count {count} --rate {rate}{size}{writers} --timeout {}ms",
        plan.timeout_ms
    )
}

fn sentence(text: &str) -> String {
    let mut characters = text.chars();
    let first = characters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(characters).chain(['.']).collect()
}
