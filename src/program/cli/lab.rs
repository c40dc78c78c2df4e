//! The commands of the laboratory: passes their arguments to `weft_lab`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::json;
use weft_api::{
    client::Client,
    http::bench::{BenchKind, BenchPlan},
};
use weft_lab::{
    bench::{self, BenchOptions},
    chaos::ChaosOptions,
    compose,
    conformance::CheckOptions,
    demo,
    experiment::{self, ResultOptions, Target},
    local::Isolation,
    sim::SimOptions,
};

use super::{
    args::{
        BenchCommand, BenchReportArgs, ChaosArgs, CheckArgs, ComposeCommand, ExperimentCommand,
        ResultArgs, SimArgs, TargetArg, WebArgs,
    },
    error::CliError,
    output::Output,
    web,
};

pub(super) async fn bench(
    client: &Client,
    output: Output,
    command: BenchCommand,
) -> Result<(), CliError> {
    let options = |args: BenchReportArgs, simulate| BenchOptions {
        report: args.report,
        compare: args.compare,
        simulate,
        require: args.require,
    };
    let millis = |timeout: Duration| u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    let done = match command {
        BenchCommand::Convergence {
            count,
            rate,
            size,
            run,
            simulate,
        } => {
            let plan = BenchPlan {
                kind: BenchKind::Convergence,
                count,
                rate,
                size,
                all_nodes: run.all_nodes,
                timeout_ms: millis(run.timeout),
            };
            bench::run(
                client,
                output,
                plan,
                &options(run.report, simulate.simulate),
            )
            .await
        }
        BenchCommand::Endpoints { count, rate, run } => {
            let plan = BenchPlan {
                kind: BenchKind::Endpoints,
                count,
                rate,
                size: 0,
                all_nodes: run.all_nodes,
                timeout_ms: millis(run.timeout),
            };
            bench::run(client, output, plan, &options(run.report, None)).await
        }
        BenchCommand::Show {
            file,
            report,
            simulate,
        } => bench::show(output, &file, &options(report, simulate.simulate)),
    };
    Ok(done?)
}

pub(super) async fn compose(
    output: Output,
    command: ComposeCommand,
    program: &Path,
) -> Result<(), CliError> {
    match command {
        ComposeCommand::Image(image) => {
            compose::image::build(program, &image.tag).await?;
            let built = json!({ "image": image.tag });
            Ok(output.answer(&built, |_| format!("built the image {}", image.tag))?)
        }
        ComposeCommand::Up {
            nodes,
            secret,
            image,
        } => {
            let first = compose::up_with(program, nodes, &image.tag, secret).await?;
            let started = json!({ "image": image.tag, "nodes": nodes, "container": first });
            Ok(output.answer(&started, |_| {
                format!("{nodes} nodes are up; next: docker exec {first} weft members")
            })?)
        }
        ComposeCommand::Down(image) => {
            let containers = compose::down(&image.tag).await?;
            Ok(output.answer(&json!({ "containers": containers }), |_| {
                format!("removed {containers} containers")
            })?)
        }
    }
}

pub(super) async fn experiment(
    output: Output,
    command: ExperimentCommand,
    program: PathBuf,
    isolated: Isolation,
) -> Result<(), CliError> {
    let done = match command {
        ExperimentCommand::Run {
            file,
            target,
            result,
        } => {
            let target = match target {
                TargetArg::Local => Target::Local,
                TargetArg::Compose => Target::Compose,
                TargetArg::Sim => Target::Sim,
            };
            experiment::run(output, &file, target, result.into(), program, isolated).await
        }
        ExperimentCommand::Show { file, result } => experiment::show(output, &file, &result.into()),
        ExperimentCommand::Example { name } => experiment::example(output, name.as_deref()),
    };
    Ok(done?)
}

/// Runs the demo. With `has_page`, it then serves the page of the cluster until a signal.
pub(super) async fn demo(
    output: Output,
    count: u8,
    keep: bool,
    has_page: bool,
    program: PathBuf,
    isolated: Isolation,
) -> Result<(), CliError> {
    let Some(mut nodes) = demo::run(output, count, keep, has_page, program, isolated).await? else {
        return Ok(());
    };
    let first = nodes.running().first().copied().unwrap_or_default();
    let page = web::run(nodes.get(first).client.clone(), output, WebArgs::default());
    let served = tokio::select! {
        biased;
        served = page => served,
        failed = demo::web::restart_killed(&mut nodes, first, output) => failed.map_err(CliError::from),
    };
    nodes.stop().await;
    served
}

impl From<ChaosArgs> for ChaosOptions {
    fn from(args: ChaosArgs) -> Self {
        Self {
            nodes: args.nodes,
            nat: args.nat,
            has_random_ports: args.random_ports,
            compose: args.compose,
            program: args.program,
            config: args.config,
            scenario: args.scenario,
            seed: args.seed,
            rounds: args.rounds,
            duration: args.duration,
            calls: args.calls,
            longest: args.longest,
            converge_within: args.converge_within,
            report: args.report,
            history: args.history,
            command: args.command,
        }
    }
}

impl From<ResultArgs> for ResultOptions {
    fn from(args: ResultArgs) -> Self {
        Self {
            report: args.report,
            csv: args.csv,
            compare: args.compare,
            require: args.require,
        }
    }
}

impl From<CheckArgs> for CheckOptions {
    fn from(args: CheckArgs) -> Self {
        Self {
            name: args.name,
            command: args.command,
            options: args.option.into_iter().collect(),
            update: args.update,
            ipam_driver: args.ipam_driver,
            skip: args.skip,
            timeout: args.timeout,
        }
    }
}

impl From<SimArgs> for SimOptions {
    fn from(args: SimArgs) -> Self {
        Self {
            nodes: args.nodes,
            loss: args.loss,
            events: args.events,
            rate: args.rate,
            entries: args.entries,
            delay: args.delay,
            profile: args.profile,
            seed: args.seed,
            plot: args.plot,
        }
    }
}
