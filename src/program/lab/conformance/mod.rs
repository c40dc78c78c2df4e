//! `weft driver check`: tests a driver plugin against the contract, in a local cluster of its own.
//!
//! Each node gets a process of the plugin (`plugin`). Its daemon calls it through a socket of this process, which records the calls. For
//! each of the `rules`, `checks` changes a network of its own (`network`), and judges the responses, the traffic, and the routes and links (`kernel`).

mod checks;
mod kernel;
mod network;
mod plugin;
mod rules;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::anyhow;
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use weft_core::model::Name;
use weft_output::{Output, Tone};

use crate::local::Isolation;

pub use self::rules::DriverRule;
use self::{
    checks::PluginCheck,
    plugin::{PluginCommand, SOCKET_WORD},
    rules::RuleOutcome,
};
use crate::{LabError, cluster::LabCluster, files, nat::NatLayout, signals::cancel_on_signals};

const NODES: usize = 3;

/// Options of a check.
#[derive(Debug)]
pub struct CheckOptions {
    /// The name of the driver; without a command, the path of its program.
    pub name: String,
    /// Starts the plugin.
    pub command: Vec<OsString>,
    /// Options of each network.
    pub options: BTreeMap<String, String>,
    /// The name and the value of an option that the plugin can change.
    pub update: Option<(String, String)>,
    /// The IPAM driver of each network, instead of a subnet that Weft manages.
    pub ipam_driver: Option<Name>,
    /// Rules that are not checked.
    pub skip: Vec<DriverRule>,
    /// Time that the plugin has for each step.
    pub timeout: Duration,
}

#[derive(Serialize)]
struct CheckReport {
    driver: Name,
    rules: Vec<RuleReport>,
    /// Directory with the calls and the output of the plugins, and the logs of the nodes, if a rule is broken or not judged.
    logs: Option<PathBuf>,
}

#[derive(Serialize)]
struct RuleReport {
    rule: &'static str,
    statement: &'static str,
    #[serde(flatten)]
    outcome: RuleOutcome,
}

/// Runs the check with `program` as nodes. `isolated` is the result of [`crate::local::isolate`].
pub async fn run(
    output: Output,
    options: CheckOptions,
    program: PathBuf,
    isolated: Isolation,
) -> Result<(), LabError> {
    let command = plugin_command(&options)?;
    let checked = async {
        isolated.map_err(|reason| anyhow!("the nodes need namespaces: {reason}"))?;
        let stop = CancellationToken::new();
        let _signals = cancel_on_signals(&stop, "ending the check")?;
        let mut cluster = LabCluster::local(
            &program,
            program.clone(),
            NODES,
            None,
            &NatLayout::default(),
        )
        .await?;
        let report = stop
            .run_until_cancelled(Box::pin(check_rules(
                output,
                &mut cluster,
                &command,
                &options,
            )))
            .await;
        cluster.end().await;
        let report = report.ok_or_else(|| anyhow!("interrupted"))??;
        output.answer(&report, CheckReport::summary)?;
        match (&report.broken()[..], &report.not_judged()[..]) {
            ([], []) => Ok(()),
            ([], rules) => Err(anyhow!("not judged: {}", rules.join(", ")).into()),
            _ => Err(LabError::Reported),
        }
    };
    checked.await.map_err(LabError::into_incomplete)
}

fn plugin_command(options: &CheckOptions) -> Result<PluginCommand, LabError> {
    let mut name = options.name.as_str();
    let mut words = options.command.clone();
    if words.is_empty() {
        let path = Path::new(name);
        let program = files::find_program(path).map_err(|error| {
            LabError::Usage(format!(
                "{error}; each node needs its own process of the plugin, so name its program, or add `-- COMMAND {SOCKET_WORD}`"
            ))
        })?;
        words = vec![program.into(), SOCKET_WORD.into()];
        name = path
            .file_stem()
            .and_then(|stem| stem.to_str())
            .unwrap_or(name);
    }
    if ["overlay", "null", "default"].contains(&name) {
        return Err(LabError::Usage(format!(
            "{name} is the name of a built-in driver"
        )));
    }
    let name = Name::new(name)
        .map_err(|error| LabError::Usage(format!("invalid name of a driver {name:?}: {error}")))?;
    Ok(PluginCommand { name, words })
}

async fn check_rules(
    output: Output,
    cluster: &mut LabCluster,
    command: &PluginCommand,
    options: &CheckOptions,
) -> Result<CheckReport, LabError> {
    let mut check = PluginCheck::start(cluster, command, options).await?;
    let mut report = CheckReport {
        driver: command.name.clone(),
        rules: Vec::new(),
        logs: None,
    };
    let mut reason_to_stop = None;
    for rule in DriverRule::ALL {
        let outcome = if let Some(reason) = reason_to_stop {
            RuleOutcome::Skipped(format!("an earlier rule is {reason}"))
        } else if options.skip.contains(&rule) && !rule.is_essential() {
            RuleOutcome::Skipped("--skip".to_owned())
        } else {
            check.check(rule).await?
        };
        match outcome {
            RuleOutcome::Broken(_) if rule.is_essential() => reason_to_stop = Some("broken"),
            RuleOutcome::NotJudged(_) if rule.is_essential() => reason_to_stop = Some("not judged"),
            RuleOutcome::Ok
            | RuleOutcome::Broken(_)
            | RuleOutcome::Skipped(_)
            | RuleOutcome::NotJudged(_) => {}
        }
        let checked = RuleReport {
            rule: rule.name(),
            statement: rule.statement(),
            outcome,
        };
        output.print_line(&checked.line())?;
        report.rules.push(checked);
    }
    if report.rules.iter().any(|rule| rule.outcome.is_failure()) {
        report.logs = Some(check.keep_logs().await?);
    }
    Ok(report)
}

impl CheckReport {
    fn broken(&self) -> Vec<&str> {
        self.rules_with(|outcome| matches!(outcome, RuleOutcome::Broken(_)))
    }

    fn not_judged(&self) -> Vec<&str> {
        self.rules_with(|outcome| matches!(outcome, RuleOutcome::NotJudged(_)))
    }

    fn rules_with(&self, is_such: fn(&RuleOutcome) -> bool) -> Vec<&str> {
        let such = self.rules.iter().filter(|rule| is_such(&rule.outcome));
        such.map(|rule| rule.rule).collect()
    }

    fn summary(&self) -> String {
        let kept = self
            .rules_with(|outcome| matches!(outcome, RuleOutcome::Ok))
            .len();
        match &self.logs {
            None => format!("\n{} keeps the {kept} rules that were checked", self.driver),
            Some(logs) if self.broken().is_empty() => {
                format!("\ncalls and logs: {}", logs.display())
            }
            Some(logs) => format!(
                "\n{} breaks: {}\ncalls and logs: {}",
                self.driver,
                self.broken().join(", "),
                logs.display()
            ),
        }
    }
}

impl RuleReport {
    fn line(&self) -> String {
        let Self {
            rule, statement, ..
        } = self;
        match &self.outcome {
            RuleOutcome::Ok => format!("{}       {rule:<15} {statement}", Tone::Good.paint("ok")),
            RuleOutcome::Skipped(reason) => Tone::Faint.paint(&format!(
                "skipped  {rule:<15} {}",
                reason.replace(char::is_control, " ")
            )),
            RuleOutcome::NotJudged(reason) => format!(
                "{}  {rule:<15} not judged: {}",
                Tone::Warning.paint("unknown"),
                reason.replace(char::is_control, " ")
            ),
            RuleOutcome::Broken(reason) => {
                format!(
                    "{}   {rule:<15} {statement}\n{:25}{}",
                    Tone::Bad.paint("BROKEN"),
                    "",
                    reason.replace(char::is_control, " ")
                )
            }
        }
    }
}
