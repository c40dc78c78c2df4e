//! A short run of the random everyday operations of `docker_soak`.

use std::{collections::BTreeSet, time::Duration};

use cluster_tests::soak::{Plan, run};

use super::WEFT;

/// Begins with a fixed address that moves between hosts, and a power failure of all hosts.
const SEED: u64 = 42;
/// Time after which no further operation begins.
const DURATION: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn containers_work_after_everyday_operations() -> anyhow::Result<()> {
    let logs = tempfile::tempdir()?;
    let plan = Plan {
        program: WEFT.into(),
        previous: None,
        hosts: 3,
        has_podman: false,
        seed: SEED,
        duration: DURATION,
        skipped: BTreeSet::new(),
        logs: logs.path().to_owned(),
    };

    let report = run(&plan).await?;

    assert!(report.violations.is_empty(), "{report:#?}");
    Ok(())
}
