//! Tests of the figures and of their presentation.

use weft_api::http::bench::{BenchEvent, BenchNode, BenchRun, BenchSeries, SkippedNode};
use weft_core::model::Name;

use super::*;

#[test]
fn times_until_half_most_and_all_nodes_are_taken_for_each_entry() {
    let run = run(201, |event, node| Some((event * 1_000 + node) * 1_000));

    let series = &Analysis::of(&run).series[0];

    assert_eq!(series.half_ms.finite(), [100.0, 1_100.0, 2_100.0]);
    assert_eq!(series.most_ms.finite(), [198.0, 1_198.0, 2_198.0]);
    assert_eq!(series.all_ms.finite(), [200.0, 1_200.0, 2_200.0]);
}

#[test]
fn text_names_slow_lacking_and_skipped_nodes_and_compares() {
    let mut now = run(3, |event, node| (event + node < 4).then_some(node * 2_000));
    now.skipped.push(SkippedNode {
        name: Name::new("old").unwrap(),
        reason: "it is\x1bdown".to_owned(),
    });
    let earlier = Analysis::of(&run(3, |_, _| Some(8_000)));

    let text = terminal::show(&BenchOutput {
        changes: Analysis::of(&now).changes_since(&earlier),
        differences: Vec::new(),
        thresholds: Vec::new(),
        conditions: &BenchConditions::default(),
        now: &Analysis::of(&now),
        earlier: Some(&earlier),
        simulated: None,
        run: &now.clone().into(),
    });

    let text = anstream::adapter::strip_str(&text).to_string();
    let words: Vec<&str> = text.split_whitespace().collect();
    for part in [
        "entry on all nodes 4.00 ms - - never",
        "earlier run 8.00 ms - - 8.00 ms",
        "entry on all nodes, compared with the earlier run: not judged, -50 %",
        "CLOCK n2 4.00 ms - never 1 2.0 kB 2.00 ms +2.000 s n1 2.00 ms",
        "differ by up to 2.000 s, which is corrected; uncertainty of each time: at most ±0.20 ms",
        "not measured, because it is down: old",
        "changes never arrived, 10 s after the last one: n2 (1)",
    ] {
        assert!(words.join(" ").contains(part), "{part}\n{text}");
    }
}

#[test]
fn report_is_drawn_for_any_delays() {
    let delays: [fn(u32, u32) -> Option<u32>; 4] = [
        |_, _| None,
        |_, _| Some(0),
        |_, _| Some(u32::MAX),
        |event, node| Some(event * node * 10_000),
    ];
    let mut runs: Vec<BenchRun> = delays.map(|delay| run(200, delay)).into();
    runs.push(run(2, |_, _| None));
    runs[4].series[0].events.clear();

    for run in &runs {
        let result = BenchOutput {
            now: &Analysis::of(run),
            earlier: None,
            simulated: None,
            changes: BTreeMap::new(),
            differences: Vec::new(),
            thresholds: Vec::new(),
            conditions: &BenchConditions::default(),
            run: &run.clone().into(),
        };
        let (page, text) = (html::render(&result), terminal::show(&result));

        assert_eq!(page.matches("<figure>").count(), 3);
        for invalid in ["NaN", "inf"] {
            assert!(!page.contains(invalid) && !text.contains(invalid), "{text}");
        }
    }
}

#[test]
fn saved_result_is_read_again_unless_it_is_inconsistent() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |run: &BenchRun| {
        let text = format!("\u{feff}{}", serde_json::json!({ "run": run }));
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(file.path(), utf16).unwrap();
        read_result(file.path()).map(|saved| saved.run.run)
    };
    let valid = run(3, |_, _| Some(1));
    let mut invalid = valid.clone();
    invalid.series[0].events[0].writer = 3;

    assert_eq!(read(&valid).unwrap(), valid);
    let error = read(&invalid).unwrap_err().to_string();
    assert!(error.contains("do not match"), "{error}");
}

#[test]
fn prediction_has_the_size_of_the_run() {
    let prediction = Prediction::of(&run(4, |_, _| None), 0.0);

    assert_eq!((prediction.all_ms.len(), prediction.each_ms.len()), (3, 9));
}

/// Returns a run in which the first node writes three entries.
fn run(nodes: u32, delay: fn(u32, u32) -> Option<u32>) -> BenchRun {
    let node = |at: u32| BenchNode {
        name: Name::new(&format!("n{at}")).unwrap(),
        has_dataplane: true,
        clock_ahead_ms: i64::from(at) * 1_000,
        uncertainty_us: at * 100,
        sent_bytes: u64::from(at) * 1_000,
        processor_us: u64::from(at) * 1_000,
    };
    let event = |at: u32| BenchEvent {
        writer: 0,
        at_us: at * 50_000,
        delays_us: (0..nodes).map(|node| delay(at, node)).collect(),
    };
    BenchRun {
        plan: BenchPlan {
            kind: BenchKind::Convergence,
            count: 3,
            rate: 20,
            size: 100,
            all_nodes: false,
            timeout_ms: 10_000,
        },
        version: "0.3.0".to_owned(),
        started_ms: 0,
        nodes: (0..nodes).map(node).collect(),
        skipped: Vec::new(),
        errors: Vec::new(),
        series: vec![BenchSeries {
            name: "entry".to_owned(),
            events: (0..3).map(event).collect(),
        }],
    }
}
