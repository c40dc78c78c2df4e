//! The allocations of real daemons are linearizable under faults.

use std::{path::PathBuf, time::Duration};

use cluster_tests::chaos::{self, Limit, Plan};

use crate::WEFT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(clippy::print_stdout, reason = "the figures are the report")]
#[ignore = "needs root and ip"]
async fn allocations_are_linearizable_under_faults() -> anyhow::Result<()> {
    let plan = Plan {
        program: PathBuf::from(WEFT),
        nodes: 5,
        seed: 7,
        limit: Limit::Count {
            calls: 1_200,
            episodes: 5,
        },
        longest: Duration::from_secs(3),
        history: None,
    };

    let report = chaos::run(&plan).await?;

    println!("{report:#?}");
    assert_eq!(report.violations, [""; 0]);
    assert_eq!(report.episodes, 5);
    assert!(report.faults.values().sum::<u64>() >= 3);
    assert!(report.calls["create network"]["ok"] > 5);
    assert!(report.calls["create endpoint"]["ok"] > 50);
    Ok(())
}
