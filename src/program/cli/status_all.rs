//! `weft status --all`.

use std::collections::BTreeMap;

use weft_api::{client::Client, http::Exit};
use weft_core::{
    diagnosis::{
        Check, DEPENDENT, Severity, SkippedCheck,
        cluster::{ClusterStatus, SilentMember},
        label, list,
    },
    model::printable,
};

use super::{
    doctor::{brief_status, show_finding},
    error::CliError,
    output::{Listing, Output, Tone},
};

/// Maximum number of tunnels in the table. With more, only their number is shown.
const TUNNELS_MAX: usize = 20;

pub(super) async fn run(client: &Client, output: Output, check: bool) -> Result<(), CliError> {
    brief_status(client).await?;
    let status = client.cluster_status().await?;
    output.answer(&status, |status| {
        super::service_unit::with_hint(show(status))
    })?;
    let mut findings = status.findings.iter();
    let has_problem = findings.any(|it| it.finding.severity == Severity::Problem);
    match check && (has_problem || !status.silent.is_empty()) {
        true => Err(CliError::Reported(Exit::Unavailable)),
        false => Ok(()),
    }
}

fn show(status: &ClusterStatus) -> String {
    let (answered, all) = (status.nodes.len(), status.nodes.len() + status.silent.len());
    let findings = status.findings.iter();
    let problems = findings
        .filter(|found| found.finding.severity == Severity::Problem)
        .count();
    let mut verdict = match problems + status.silent.len() {
        0 => Tone::Good.paint("no faults found"),
        count => Tone::Bad.paint(&format!("faults: {count}")),
    };
    if status.findings.len() > problems {
        verdict += &format!("; warnings: {}", status.findings.len() - problems);
    }
    let mut text = format!("{answered} of {all} members have answered; {verdict}\n");
    text += &show_silent(&status.silent);
    text += &show_skipped(status);
    for found in &status.findings {
        text += "\n";
        text += &show_finding(&found.finding, &format!(" on {}", list(&found.nodes)));
    }
    text + &show_tunnels(status)
}

/// Shows the members without an answer, one line for each reason.
pub(super) fn show_silent(silent: &[SilentMember]) -> String {
    let mut reasons = BTreeMap::<_, Vec<&str>>::new();
    for member in silent {
        reasons
            .entry(&member.reason)
            .or_default()
            .push(member.name.as_str());
    }
    let lines = reasons.into_iter().map(|(reason, names)| {
        let line = format!("no answer from {}: {}", names.join(", "), printable(reason));
        Tone::Bad.paint(&line) + "\n"
    });
    lines.collect()
}

/// Shows the checks that could not run, except those that do not apply to a node.
fn show_skipped(status: &ClusterStatus) -> String {
    let mut reasons = BTreeMap::<_, Vec<_>>::new();
    for report in &status.nodes {
        for SkippedCheck { check, reason } in &report.diagnosis.skipped {
            if ![Check::Engine, Check::Swarm].contains(check) && reason != DEPENDENT {
                reasons
                    .entry((check, reason))
                    .or_default()
                    .push(&report.name);
            }
        }
    }
    let lines = reasons.into_iter().map(|((check, reason), nodes)| {
        let line = format!(
            "not checked: {} on {}: {}",
            label(check),
            list(nodes),
            printable(reason)
        );
        Tone::Warning.paint(&line) + "\n"
    });
    lines.collect()
}

fn show_tunnels(status: &ClusterStatus) -> String {
    let names: BTreeMap<_, _> = status.nodes.iter().map(|it| (it.node, &it.name)).collect();
    let all = status
        .nodes
        .iter()
        .flat_map(|from| from.tunnels.iter().map(move |it| (&from.name, it)));
    let mut all: Vec<_> = all
        .filter_map(|(from, it)| Some((from, *names.get(&it.node)?, it)))
        .collect();
    let (count, healthy) = (all.len(), all.iter().filter(|it| it.2.is_healthy()).count());
    match count {
        0 => return String::new(),
        1..=TUNNELS_MAX => all.sort_by_key(|(from, to, _)| (*from, *to)),
        _ => {
            return format!(
                "\n{healthy} of {count} measured tunnels are healthy; --json lists them\n"
            );
        }
    }
    let mut listing = Listing::new(&["FROM", "TO", "RTT", "LOSS", "MTU", "ENCRYPTED"]);
    for (from, to, it) in all {
        let cells = vec![
            from.to_string(),
            to.to_string(),
            (it.rtt_us).map_or("-".to_owned(), |us| format!("{:.2} ms", us as f64 / 1e3)),
            format!("{} %", it.loss_percent),
            it.path_mtu.unwrap_or(it.mtu).to_string(),
            if it.wireguard_port.is_some() {
                "yes"
            } else {
                "no"
            }
            .to_owned(),
        ];
        listing.row(
            if it.is_healthy() {
                Tone::Plain
            } else {
                Tone::Bad
            },
            cells,
        );
    }
    format!("\n{}", listing.render())
}
