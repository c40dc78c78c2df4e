//! The cost of many services.

use std::{fs, net::UdpSocket, time::Duration};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, open_in};
use futures_util::{StreamExt, TryStreamExt, stream};
use nix::{time::clock_getcpuclockid, unistd::Pid};
use tokio::time::{Instant, sleep};
use weft::api::http::{services::UpdateEndpoint, types::CreateEndpoint};

use super::{create, line};
use crate::{
    memory,
    net::{self, WEFT},
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// Number of changes of a backend, and the time between them.
const CHANGES: u32 = 40;
const CHANGE_EVERY: Duration = Duration::from_millis(50);
/// Number of services that share a backend, because a bridge has only 1,023 ports.
const SHARING: usize = 50;

/// Measures the second host, while a backend on the first one is drained and returns.
pub(crate) async fn measure(
    hosts: &[EngineHost],
    count: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (first, pid) = (&hosts[0], hosts[1].weft_pid().context("no daemon")?);
    net::until_run(&hosts[1], WEFT, "observer").await?;
    let changing = create(first, "changing").await?;
    add_backend(first, "changing", Vec::new()).await?;
    let names: Vec<String> = (0..count).map(|number| format!("s{number}")).collect();
    for (number, aliases) in names.chunks(SHARING).enumerate() {
        add_backend(first, &format!("b{number}"), aliases.to_vec()).await?;
    }
    let few = per_change(first, pid).await?;
    let (own, kernel) = (memory::kilobytes(pid, "RssAnon")?, kernel_kilobytes()?);

    let begun = Instant::now();
    let created = stream::iter(&names).map(async |name| create(first, name).await.map(drop));
    created.buffer_unordered(8).try_collect::<()>().await?;

    let took = Distribution::single(begun.elapsed().as_secs_f64());
    report.add(line(&format!("create {count} services"), "s", took, None));
    let own = (memory::kilobytes(pid, "RssAnon")? - own) / count as f64;
    // The first two hosts have the network.
    let kernel = (kernel_kilobytes()? - kernel) / count as f64 / 2.0;
    for (what, each) in [("daemon", own), ("kernel", kernel)] {
        let what = format!("memory of the {what} for a service with a backend");
        let goal = Goal::at_most(Statistic::Every, 8.0);
        report.add(line(&what, "kB", Distribution::single(each), goal));
    }
    let what = format!("processor time for a changed backend among {count} services");
    let goal = Goal::at_most(Statistic::Every, 1.0);
    report.add(Line {
        beside: few,
        ..line(&what, "ms", per_change(first, pid).await?, goal)
    });

    let observer = net::namespace(&hosts[1], "observer").await?;
    let send = move || UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", (changing, 9));
    open_in(observer, send)?;
    let what = "the same on a node that has balanced UDP";
    report.add(line(what, "ms", per_change(first, pid).await?, None));
    Ok(())
}

/// Returns the processor time of a daemon for one change, above that of the idle daemon.
async fn per_change(owner: &EngineHost, pid: u32) -> anyhow::Result<Option<Distribution>> {
    let clock = clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?;
    let used = || clock.now().map(Duration::from);
    let mut times = Vec::new();
    for _ in 0..5 {
        let (before, begun) = (used()?, Instant::now());
        for number in 0..CHANGES {
            let update = UpdateEndpoint {
                draining: Some(number % 2 == 0),
                ..UpdateEndpoint::default()
            };
            (owner.client().endpoint_update(WEFT, "changing", &update)).await?;
            sleep(CHANGE_EVERY).await;
        }
        let after = used()?;
        sleep(begun.elapsed()).await;
        times.push((after - before).saturating_sub(used()? - after) / CHANGES);
    }
    Ok(Distribution::of_times(&times))
}

async fn add_backend(host: &EngineHost, name: &str, aliases: Vec<String>) -> anyhow::Result<()> {
    let aliases = aliases.iter().map(|it| it.parse());
    let requested = CreateEndpoint {
        aliases: aliases.collect::<Result<_, _>>()?,
        ..CreateEndpoint::new(name.parse()?)
    };
    host.client().endpoint_create(WEFT, &requested).await?;
    Ok(host.client().endpoint_join(WEFT, name).await.map(drop)?)
}

/// Returns the memory of all kernel objects that cannot be reclaimed.
fn kernel_kilobytes() -> anyhow::Result<f64> {
    let all = fs::read_to_string("/proc/meminfo")?;
    let sizes = all.lines().filter_map(|line| {
        let size = line
            .strip_prefix("SUnreclaim:")
            .or(line.strip_prefix("VmallocUsed:"))?;
        size.split_whitespace().next()?.parse::<f64>().ok()
    });
    Ok(sizes.sum::<f64>() * 1.024)
}
