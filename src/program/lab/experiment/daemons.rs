//! Runs a cell on real daemons: starts a cluster for it, begins its faults, repeats its workload, and removes the cluster.

use std::{path::Path, time::Duration};

use anyhow::{Context, anyhow, ensure};
use nix::unistd::geteuid;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Target, plan::Cell, result::Sample, workloads::DaemonWorkload};
use crate::{
    cluster::{LabCluster, recovery::until_recovered},
    compose::{self, ComposeProject, image},
    conditions::LoadMeter,
    faults::injector::FaultInjector,
    local::{Isolation, check_neighbour_limit},
};

/// Time between the start of the faults and the first repetition, in which the nodes notice loss and delay.
pub(super) const WARM_UP: Duration = Duration::from_secs(3);

/// Returns an error if no cell can run on a target.
pub(super) fn check_target(target: Target, isolated: Isolation) -> anyhow::Result<()> {
    ensure!(
        target != Target::Compose || geteuid().is_root(),
        "the Compose cluster needs root, to enter the namespaces of its containers"
    );
    isolated.map_err(|reason| anyhow!("the nodes need namespaces: {reason}"))
}

/// Passes the sample of each repetition to `keep`. `this` is the program of this process.
pub(super) async fn run(
    cell: &Cell,
    repetitions: usize,
    target: Target,
    this: &Path,
    keep: &mut impl FnMut(Sample),
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    let program = cell.program.as_deref().unwrap_or(this);
    if target == Target::Local {
        let nat = cell.nat_layout();
        let settings = Some(&cell.settings);
        let cluster =
            LabCluster::local(this, program.to_owned(), cell.nodes, settings, &nat).await?;
        return run_in(cluster, cell, repetitions, keep, stop).await;
    }
    check_neighbour_limit(cell.nodes)?;
    let name = format!(
        "weft-experiment-{:08x}",
        weft_transport::clock::seed() as u32
    );
    let project = ComposeProject::with_settings(&name, &cell.settings).await?;
    image::build(program, &name).await?;
    let measured = async {
        project.up_quietly(cell.nodes).await?;
        let Some(ready) = stop
            .run_until_cancelled(compose::until_ready(&project, cell.nodes))
            .await
        else {
            return Ok(());
        };
        ready?;
        run_in(
            LabCluster::compose(Some(&name)).await?,
            cell,
            repetitions,
            keep,
            stop,
        )
        .await
    };
    let measured = Box::pin(measured).await;
    let removed = project.down().await.and(image::remove(&name).await);
    measured.and(removed)
}

async fn run_in(
    mut cluster: LabCluster,
    cell: &Cell,
    repetitions: usize,
    keep: &mut impl FnMut(Sample),
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    let mut injector = FaultInjector::with_seed(cell.seed_of(0));
    let measured = measure(&mut cluster, &mut injector, cell, repetitions, keep);
    let measured = stop
        .run_until_cancelled(Box::pin(measured))
        .await
        .unwrap_or(Ok(()));
    let measured = match measured {
        Err(error) => Err(with_log(&cluster, error).await),
        Ok(()) => Ok(()),
    };
    let ended = injector.abandon(&mut cluster).await;
    cluster.end().await;
    measured.and(ended)
}

async fn measure(
    cluster: &mut LabCluster,
    injector: &mut FaultInjector,
    cell: &Cell,
    repetitions: usize,
    keep: &mut impl FnMut(Sample),
) -> anyhow::Result<()> {
    ensure!(
        cluster.has_allocator() != cell.settings.has_secret,
        "the cluster was not formed as `cluster.secret` demands"
    );
    cluster.start_all().await?;
    let state = until_recovered(cluster)
        .await
        .context("the cluster does not start")?;
    DaemonWorkload::prepare(cluster, cell.workload).await?;
    for (slot, (kind, nodes)) in cell
        .faults_with_leader(state.leader.unwrap_or_default())
        .into_iter()
        .enumerate()
    {
        injector.begin(cluster, slot, kind, &nodes).await?;
    }
    let mut workload = DaemonWorkload::new(cluster, injector, cell)?;
    sleep(WARM_UP).await;
    for _ in 0..repetitions {
        let meter = LoadMeter::start();
        let sample = workload.repeat().await?;
        keep(Sample {
            load: meter.finish(),
            ..sample
        });
    }
    Ok(())
}

/// Adds the message with which a daemon has ended, if there is one: the logs are removed with the cluster.
async fn with_log(cluster: &LabCluster, error: anyhow::Error) -> anyhow::Error {
    for slot in &cluster.slots {
        let log = cluster.log(slot.node).await.unwrap_or_default();
        if let Some(line) = log.lines().find(|line| {
            line.starts_with("weft: ")
                || line.starts_with("error: ")
                || line.contains("panicked at")
        }) {
            return anyhow!("{error:#}; {} has printed: {line}", slot.name);
        }
    }
    error
}
