//! The metrics of gossip. A light node writes them in the text format of Prometheus itself, because an exporter needs a dozen crates.

pub mod counters;
mod help;
mod propagation;
mod traffic;

use std::fmt::Display;

use weft_protocol::{
    fault::{NodeFault, Severity},
    membership::MemberStatus,
};
use weft_transport::{Handle, Stopped};

use self::counters::CounterSample;
pub use self::help::HELP;
use crate::{Agent, VERSION};

/// A gauge of a package above: its name without the prefix `weft_`, its HELP text, and its value.
pub type FurtherGauge = (&'static str, &'static str, u64);

/// Returns the response to a scrape.
pub async fn render(
    agent: &Agent,
    faults: &[NodeFault],
    further: &[FurtherGauge],
) -> Result<String, Stopped> {
    let status = agent.handle.status().await?;
    let members = agent.handle.member_states().await?;
    let mut text = ScrapeText::default();
    let identity = format!(
        "version=\"{VERSION}\",node=\"{}\",name=\"{}\"",
        agent.node, agent.name
    );
    text.add(
        "node_info",
        &format!("{identity},cluster=\"{}\"", agent.dialer.tls().cluster()),
        1,
    );
    text.add("uptime_seconds", "", status.uptime.as_secs_f64());
    for (name, severity) in [
        ("problems", Severity::Problem),
        ("warnings", Severity::Warning),
    ] {
        text.add(
            name,
            "",
            faults
                .iter()
                .filter(|fault| fault.severity == severity)
                .count(),
        );
    }
    for (word, state) in [
        ("alive", MemberStatus::Alive),
        ("suspect", MemberStatus::Suspect),
        ("down", MemberStatus::Down),
    ] {
        let count = members
            .iter()
            .filter(|member| member.state == state)
            .count();
        text.add("members", &format!("state=\"{word}\""), count);
    }
    let counts = counters::of(&status, &agent.dialer.tls().stats()).into_iter();
    let counts = counts.map(|count| (count.key(), count.value)).collect();
    for (key, value) in counters::for_export(counts, agent.node) {
        let (name, reason) = CounterSample::split(&key);
        let label = reason.map(|reason| format!("{}=\"{reason}\"", CounterSample::label(name)));
        text.add(name, &label.unwrap_or_default(), value);
    }
    for (name, help, value) in further {
        text.lines += &format!("# HELP weft_{name} {help}\n");
        text.add(name, "", value);
    }
    Ok(text.lines + &render_beyond_status(&agent.handle).await?)
}

/// Returns the metrics that the status of a node lacks.
pub async fn render_beyond_status(handle: &Handle) -> Result<String, Stopped> {
    let delays = propagation::render(&handle.propagation_delays().await?);
    Ok(traffic::render(&handle.sent_by_kind().await?) + &delays)
}

/// The samples of one metric must follow each other. No value of a label needs an escape: all are names, ids or fixed words.
#[derive(Default)]
struct ScrapeText {
    lines: String,
    last_name: String,
}

impl ScrapeText {
    fn add(&mut self, name: &str, labels: &str, value: impl Display) {
        if self.last_name != name {
            if let Some((_, help)) = HELP.iter().find(|(known, _)| *known == name) {
                self.lines += &format!("# HELP weft_{name} {help}\n");
            }
            let kind = if name.ends_with("_total") {
                "counter"
            } else {
                "gauge"
            };
            self.lines += &format!("# TYPE weft_{name} {kind}\n");
            name.clone_into(&mut self.last_name);
        }
        self.lines += &match labels {
            "" => format!("weft_{name} {value}\n"),
            _ => format!("weft_{name}{{{labels}}} {value}\n"),
        };
    }
}
