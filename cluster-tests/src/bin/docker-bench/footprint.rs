//! Descriptors and memory of the daemon for each running container. The reference is the engine, for containers in a bridge
//! network. Both figures include all that the process keeps for a container, not only its DNS server.

use std::fs;

use anyhow::Context;
use cluster_tests::cluster::EngineHost;

use crate::{
    batch,
    memory::kilobytes,
    net::{LOCAL, WEFT},
    report::{Distribution, Goal, Line, Report, Statistic},
};

const DESCRIPTORS_MAX: f64 = 3.0;
const KILOBYTES_MAX: f64 = 16.0;
/// Containers that start before the measurement: the first ones also create the network's interfaces, threads and buffers.
const FIRST: usize = 8;

/// The growth of a process for each container.
struct Footprint {
    descriptors: f64,
    kilobytes: f64,
}

pub(crate) async fn measure(
    host: &EngineHost,
    count: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let weft = Footprint::measure(host, host.weft_pid(), WEFT, count).await?;
    let engine = Footprint::measure(host, host.engine_pid(), LOCAL, count).await?;
    let mut add = |what: &str, unit, weft, engine, limit| {
        report.add(Line {
            what: format!("{what} for each of {count} containers"),
            unit,
            weft: Distribution::single(weft),
            swarm: None,
            beside: Distribution::single(engine),
            goal: Goal::at_most(Statistic::Median, limit),
        });
    };
    add(
        "descriptors",
        "",
        weft.descriptors,
        engine.descriptors,
        DESCRIPTORS_MAX,
    );
    add(
        "resident heap and stacks",
        "kB",
        weft.kilobytes,
        engine.kilobytes,
        KILOBYTES_MAX,
    );
    Ok(())
}

impl Footprint {
    async fn measure(
        host: &EngineHost,
        pid: Option<u32>,
        network: &'static str,
        count: usize,
    ) -> anyhow::Result<Self> {
        let pid = pid.context("the process does not run")?;
        let mut ids = batch::start_idle(host, network, FIRST).await?;
        let before = (descriptors(pid)?, kilobytes(pid, "RssAnon")?);
        ids.extend(batch::start_idle(host, network, count).await?);
        let each = Self {
            // Rounded, because connections to the engine come and go.
            descriptors: ((descriptors(pid)? - before.0) / count as f64 * 10.0).round() / 10.0,
            kilobytes: (kilobytes(pid, "RssAnon")? - before.1) / count as f64,
        };
        batch::remove(host, ids).await?;
        Ok(each)
    }
}

/// Returns the number of open descriptors of a process.
pub(crate) fn descriptors(pid: u32) -> anyhow::Result<f64> {
    Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64)
}
