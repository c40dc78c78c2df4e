//! Small cells of the tables. The results are the same on every machine, because time is virtual.

use simulation::measure::{Cell, Measure, Row};
use weft_core::model::Mutation;

/// Runs a cell and returns its summary row.
fn measure(cell: Cell) -> Row {
    let mut rows = cell.run();
    rows.swap_remove(0)
}

fn cell(measure: Measure, nodes: usize, seeds: u64) -> Cell {
    Cell {
        measure,
        nodes,
        entries: 0,
        loss_pct: 0.0,
        seeds,
        seed_base: 0,
        defect: None,
    }
}

fn assert_good(row: &Row) {
    assert!(row.is_good(), "{row:#?}");
}

#[test]
fn change_reaches_all_nodes_within_limits() {
    for nodes in [2, 5, 25] {
        let row = measure(Cell {
            entries: 30,
            ..cell(Measure::Change, nodes, 2)
        });

        assert_good(&row);
        assert!(row.max_ms.is_some() && row.bytes_per_node.is_some());
    }
}

#[test]
fn joining_node_syncs_in_time_although_most_responses_are_late() {
    // With this seed the first eleven streams each lose a segment.
    let row = measure(Cell {
        entries: 100,
        loss_pct: 30.0,
        seed_base: 1049,
        ..cell(Measure::Change, 25, 1)
    });

    assert_good(&row);
}

#[test]
fn idle_traffic_is_within_limits_with_packet_loss() {
    let row = measure(Cell {
        loss_pct: 30.0,
        ..cell(Measure::Idle, 25, 1)
    });

    assert_good(&row);
}

#[test]
fn change_is_not_delayed_by_crashed_nodes() {
    let rows = cell(Measure::Unnoticed, 25, 6).run();

    assert!(rows.iter().all(Row::is_good), "{rows:#?}");
    let slowest = rows.last().and_then(|row| row.max_ms);
    assert!(slowest < Some(6.0), "{slowest:?}");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn burst_reaches_all_nodes_within_limits() {
    for (nodes, entries, loss_pct) in [(5, 1000, 0.0), (25, 1000, 0.0), (25, 300, 30.0)] {
        let row = measure(Cell {
            entries,
            loss_pct,
            ..cell(Measure::Burst, nodes, 1)
        });

        assert_good(&row);
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn write_reaches_all_remaining_nodes_during_churn() {
    assert_good(&measure(cell(Measure::Churn, 10, 2)));
}

#[test]
fn crash_is_detected_in_time_without_false_positives() {
    for loss_pct in [0.0, 30.0] {
        let row = measure(Cell {
            loss_pct,
            ..cell(Measure::Crash, 25, 2)
        });

        assert_good(&row);
        assert!(row.first_ms <= row.max_ms && row.false_downs == Some(0));
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn healthy_nodes_are_not_marked_down_while_others_pause() {
    let row = measure(cell(Measure::FalseDown, 10, 1));

    assert_good(&row);
    assert_eq!(row.false_downs, Some(0));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn reports_of_faulty_nodes_mark_no_healthy_node_as_down() {
    let with = |defect| {
        measure(Cell {
            defect,
            ..cell(Measure::Hardship, 10, 1)
        })
    };

    let (whole, believing) = (with(None), with(Some(Mutation::AcceptIndirectClaims)));

    assert_good(&whole);
    assert_eq!(whole.false_downs, Some(0));
    assert!(believing.false_downs > Some(10), "{believing:?}");
}

#[test]
fn nodes_that_join_together_see_each_other_in_time() {
    assert_good(&measure(cell(Measure::Join, 25, 1)));
}

#[test]
fn idle_traffic_does_not_depend_on_number_of_entries() {
    let row = |entries| {
        measure(Cell {
            entries,
            ..cell(Measure::Idle, 3, 1)
        })
    };

    let (without, with) = (row(0), row(2_000));

    assert_good(&without);
    assert_good(&with);
    let bytes = |row: &Row| row.bytes_per_node.unwrap();
    assert!(bytes(&with) < bytes(&without) * 1.1);
}

#[test]
fn concurrent_writes_converge_to_one_value() {
    for (nodes, loss_pct) in [(2, 0.0), (3, 30.0), (7, 30.0)] {
        let row = measure(Cell {
            loss_pct,
            ..cell(Measure::Conflict, nodes, 12)
        });

        assert_eq!((row.diverged, row.violations), (Some(0), 0), "{row:#?}");
    }
}

#[test]
fn crashed_node_is_hidden_within_limits() {
    assert_good(&measure(cell(Measure::Return, 10, 2)));
}

#[test]
fn same_seeds_give_same_row() {
    let cell = Cell {
        entries: 10,
        loss_pct: 10.0,
        ..cell(Measure::Change, 5, 2)
    };

    assert_eq!(cell.run(), cell.run());
}
