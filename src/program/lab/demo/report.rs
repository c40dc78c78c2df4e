//! Output of the demo: a line for each step, or a JSON object with `--json`, and a spinner during a step.

use std::{io, time::Duration};

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;
use weft_core::model::printable;
use weft_output::{Output, Tone, print_error};

/// A finished step as JSON.
#[derive(Debug, Serialize)]
struct StepResult<'a> {
    step: &'a str,
    ok: bool,
    ms: f64,
}

/// Prints the steps.
pub(super) struct DemoReport {
    output: Output,
    spinner: Option<ProgressBar>,
    current: Option<(&'static str, Instant)>,
    started: Instant,
    steps: usize,
}

impl DemoReport {
    /// Starts the clock of the whole demo.
    pub(super) fn new(output: Output) -> Self {
        Self {
            output,
            spinner: None,
            current: None,
            started: Instant::now(),
            steps: 0,
        }
    }

    /// Prints the title.
    pub(super) fn title(&self, nodes: u8) -> io::Result<()> {
        let title = "nodes on this machine, each a process with its own address";
        self.output.print_line(&format!("{nodes} {title}\n"))
    }

    /// Starts a step and its clock; [`Self::restart_clock`] excludes the preparation.
    pub(super) fn begin(&mut self, step: &'static str, activity: &str) {
        self.clear();
        self.current = Some((step, Instant::now()));
        // indicatif draws only if standard error is a terminal.
        let spinner = ProgressBar::new_spinner().with_message(activity.to_owned());
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} {elapsed}") {
            spinner.set_style(style);
        }
        spinner.enable_steady_tick(Duration::from_millis(100));
        self.spinner = Some(spinner);
    }

    /// Restarts the clock of the current step, and returns the time.
    pub(super) fn restart_clock(&mut self) -> Instant {
        let now = Instant::now();
        if let Some((_, since)) = &mut self.current {
            *since = now;
        }
        now
    }

    /// Prints the current step as successful.
    pub(super) fn succeeded(&mut self, result: &str) -> io::Result<()> {
        self.end(true, result)
    }

    /// Prints the summary.
    pub(super) fn done(&mut self) -> io::Result<()> {
        self.clear();
        let seconds = self.started.elapsed().as_secs_f64();
        let done = format!("\nall {} steps succeeded in {seconds:.1} s", self.steps);
        self.output.print_line(&Tone::Good.paint(&done))
    }

    /// Prints the current step as failed, with the last lines of each node's log.
    pub(super) fn failed(&mut self, reason: &str, logs: &[(String, String)]) -> io::Result<()> {
        let step = self.current.map_or("start", |(step, _)| step);
        self.end(false, reason)?;
        if self.output.is_json() {
            let message = printable(&format!("{step}: {reason}"));
            let error = json!({ "code": "demo_failed", "message": message });
            print_error(&json!({ "error": error }).to_string());
        }
        for (node, tail) in logs {
            print_error(&format!(
                "\n{}\n{tail}",
                Tone::Heading.paint(&format!("last lines of the log of {node}:"))
            ));
        }
        Ok(())
    }

    /// Removes the spinner.
    pub(super) fn clear(&mut self) {
        if let Some(spinner) = self.spinner.take() {
            spinner.finish_and_clear();
        }
    }

    fn end(&mut self, ok: bool, result: &str) -> io::Result<()> {
        self.clear();
        let Some((step, since)) = self.current.take() else {
            return Ok(());
        };
        self.steps += 1;
        let ms = since.elapsed().as_secs_f64() * 1_000.0;
        let finished = StepResult {
            step,
            ok,
            ms: (ms * 100.0).round() / 100.0,
        };
        self.output.each(&finished, |finished| {
            let (mark, tone) = if ok {
                ("ok", Tone::Good)
            } else {
                ("FAILED", Tone::Bad)
            };
            format!(
                "{}  {:<22}{:>10.1} ms  {result}",
                tone.paint(&format!("{mark:<6}")),
                finished.step,
                finished.ms
            )
        })
    }
}
