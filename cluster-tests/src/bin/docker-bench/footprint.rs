//! Descriptors and memory of the DNS process and of the daemon for each running container. The targets are for DNS. The reference is
//! the engine, for containers in a bridge network.

use std::fs;

use anyhow::Context;
use cluster_tests::cluster::EngineHost;

use crate::{
    batch,
    memory::kilobytes,
    net::{LOCAL, WEFT},
    report::{Distribution, Goal, Line, Report, Statistic},
};

const DESCRIPTORS_MAX: f64 = 4.0;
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
    let weft = [EngineHost::dns_pid, EngineHost::weft_pid];
    let weft = Footprint::measure(host, &weft, WEFT, count).await?;
    let engine = Footprint::measure(host, &[EngineHost::engine_pid], LOCAL, count).await?;
    for (process, weft, has_goal) in [("DNS process", &weft[0], true), ("daemon", &weft[1], false)]
    {
        let mut add = |what: &str, unit, weft, engine, limit| {
            report.add(Line {
                what: format!("{process}: {what} for each of {count} containers"),
                unit,
                weft: Distribution::single(weft),
                swarm: None,
                beside: Distribution::single(engine),
                goal: Goal::at_most(Statistic::Median, limit).filter(|_| has_goal),
            });
        };
        add(
            "descriptors",
            "",
            weft.descriptors,
            engine[0].descriptors,
            DESCRIPTORS_MAX,
        );
        add(
            "resident heap and stacks",
            "kB",
            weft.kilobytes,
            engine[0].kilobytes,
            KILOBYTES_MAX,
        );
    }
    Ok(())
}

impl Footprint {
    /// Measures several processes with the same containers.
    async fn measure(
        host: &EngineHost,
        processes: &[fn(&EngineHost) -> Option<u32>],
        network: &'static str,
        count: usize,
    ) -> anyhow::Result<Vec<Self>> {
        let used = || -> anyhow::Result<Vec<(f64, f64)>> {
            let of = |pid: Option<u32>| {
                let pid = pid.context("the process does not run")?;
                Ok((descriptors(pid)?, kilobytes(pid, "RssAnon")?))
            };
            processes.iter().map(|pid| of(pid(host))).collect()
        };
        let mut ids = batch::start_idle(host, network, FIRST).await?;
        let before = used()?;
        ids.extend(batch::start_idle(host, network, count).await?);
        let each = used()?.into_iter().zip(before).map(|(after, before)| Self {
            // Rounded, because connections come and go.
            descriptors: ((after.0 - before.0) / count as f64 * 10.0).round() / 10.0,
            kilobytes: (after.1 - before.1) / count as f64,
        });
        batch::remove(host, ids).await?;
        Ok(each.collect())
    }
}

/// Returns the number of open descriptors of a process.
pub(crate) fn descriptors(pid: u32) -> anyhow::Result<f64> {
    Ok(fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64)
}
