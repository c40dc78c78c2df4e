//! `weft trace`.

use weft_api::{
    client::Client,
    http::{
        Exit,
        diagnosis::{PolicyTrace, StepResult, TraceQuery},
    },
};
use weft_core::{diagnosis::label, model::printable};

use super::{
    args::TraceArgs,
    error::CliError,
    output::{Output, Tone},
};

pub(super) async fn run(client: &Client, output: Output, args: TraceArgs) -> Result<(), CliError> {
    let is_published = args.source.matches(':').count() == 1;
    if is_published == (args.destination.is_some() || (is_published && args.port.is_some())) {
        let usage =
            "name a source and a destination, or only a published port such as :8080 or n2:8080";
        return Err(CliError::Usage(usage.to_owned()));
    }
    let query = TraceQuery {
        source: args.source,
        destination: args.destination.unwrap_or_default(),
        port: args.port,
    };
    let traced = client.trace_with_policy(&query).await?;
    output.answer(&traced, show)?;
    traced
        .trace
        .failure()
        .map_or(Ok(()), |_| Err(CliError::Reported(Exit::Failed)))
}

fn show(traced: &PolicyTrace) -> String {
    let lines = traced.trace.steps.iter().enumerate().map(|(at, step)| {
        let name = if traced.policy_step == Some(at) {
            "policy".to_owned()
        } else {
            label(step.step)
        };
        let result = match step.result {
            StepResult::Passed => Tone::Good.paint("ok    "),
            StepResult::Failed => Tone::Bad.paint("FAILED"),
            StepResult::Skipped => Tone::Faint.paint("-     "),
        };
        let command = step
            .command
            .iter()
            .map(|it| format!("{:<20}fix: {}\n", "", printable(it)));
        let command: String = command.collect();
        format!("{result}  {name:<10}  {}\n{command}", printable(&step.text))
    });
    lines.collect()
}
