//! The limit of open files.

use std::fs;

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Profile};

use crate::WEFT;

#[tokio::test]
async fn soft_limit_is_raised_to_the_hard_one() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let script = r#"ulimit -Sn 128; ulimit -Hn 1000; exec "$@" --init"#;
    let up = cluster[at].up_under("sh", &["-ec", script, "sh"]);

    cluster[at].start_as(up)?;
    cluster[at].until_ready().await?;

    let pid = cluster[at].pid().context("no process id")?;
    let limits = fs::read_to_string(format!("/proc/{pid}/limits"))?;
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"));
    let line: Vec<_> = line.context("no limit")?.split_whitespace().collect();
    assert_eq!(line, ["1000", "1000", "files"]);
    cluster.end().await
}
