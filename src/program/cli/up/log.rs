//! The daemon's log, on standard error.

use std::fmt::Debug;

use tracing::field::Field;
use tracing_subscriber::{
    EnvFilter,
    field::MakeExt,
    fmt::{self, format::Writer},
};
use weft_core::model::printable;
use weft_daemon::{
    config::{Config, LogFormat},
    node_names,
};

use super::{
    journal,
    log_writer::{LogFlush, LogWriter},
};
use crate::error::CliError;

/// The level of all modules that `--log` does not name, and filters for dependencies: openraft logs an error for every unreachable
/// voter. `--log openraft=info` enables its messages again.
const DEFAULT: &str = "info,openraft=off,foca=warn";
/// The levels, as messages list them.
const LEVELS: &str = "off, error, warn, info, debug, trace";

/// Starts the log. Drop the result before the program ends.
pub(super) fn start(config: &Config) -> Result<LogFlush, CliError> {
    let (directives, unknown) = directives(&config.log);
    let filter = EnvFilter::try_new(directives).map_err(|error| {
        let log = &config.log;
        CliError::Usage(format!(
            "--log {log}: {error}; expected a level ({LEVELS}) or TARGET=LEVEL"
        ))
    })?;
    let is_journal = journal::is_standard_error();
    let writer = LogWriter::start(is_journal)?;
    let flush = LogFlush(writer.clone());
    let to_stderr = fmt::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        // Otherwise a failed write is reported on standard error, which panics if standard error cannot be written.
        .log_internal_errors(false);
    let started = match config.log_format {
        LogFormat::Json => to_stderr.json().flatten_event(true).try_init(),
        LogFormat::Text => {
            let text = to_stderr
                .with_ansi(
                    std::io::IsTerminal::is_terminal(&std::io::stderr())
                        && std::env::var_os("NO_COLOR").is_none(),
                )
                .with_target(false)
                .fmt_fields(fmt::format::debug_fn(write_field).delimited(" "));
            // The journal adds the time.
            if is_journal {
                text.without_time().try_init()
            } else {
                text.try_init()
            }
        }
    };
    started.map_err(|error| anyhow::anyhow!("cannot start the log: {error}"))?;
    if let Some(word) = unknown {
        tracing::warn!(
            "--log {word}: not a level ({LEVELS}), so it selects the module of that name"
        );
    }
    Ok(flush)
}

/// Starts the log of a process without settings.
pub(crate) fn start_plain() {
    let (directives, _) = directives(&std::env::var("WEFT_LOG").unwrap_or_default());
    let to_stderr = fmt::fmt()
        .with_env_filter(directives)
        .with_writer(std::io::stderr);
    to_stderr.with_ansi(false).init();
}

/// Writes a field of the text format as a part of one line, with names instead of the ids of nodes. The field `id` is the exception.
fn write_field(line: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> std::fmt::Result {
    let text = printable(&format!("{value:?}"));
    match field.name() {
        "message" => line.write_str(&node_names::replace_ids(&text)),
        "id" => write!(line, "id={text}"),
        name => write!(line, "{name}={}", node_names::replace_ids(&text)),
    }
}

/// Replacements from a path below `weft::`, or a target of an earlier release, to the target in the log. They apply in this order.
const RENAMED_TARGETS: [(&str, &str); 6] = [
    ("weft::", "weft_"),
    ("weft_runtimes", "weft_containers"),
    ("weft_runtime", "weft_transport"),
    ("weft_resolver", "weft_lookup"),
    ("weft_config", "weft_daemon::config"),
    ("weft_report", "weft_lab::report"),
];

/// Targets of an earlier release, each with the target that has a part of its messages now.
const DIVIDED_TARGETS: &[(&str, &str)] = &[
    ("weft_api::http::error_codes", "weft_cluster::error::codes"),
    ("weft_containers::docker", "weft_docker"),
    ("weft_core", "weft_protocol"),
    ("weft_driver", "weft_contract"),
    ("weft_controller", "weft_cluster"),
    ("weft_controller::cluster", "weft_cluster::calls"),
    ("weft_controller::endpoints", "weft_controller::engines"),
    ("weft_controller::endpoints", "weft_controller::sandboxes"),
    (
        "weft_controller::feature::reconciler",
        "weft_controller::reconciler",
    ),
    (
        "weft_controller::networks::routes",
        "weft_controller::routes",
    ),
    (
        "weft_controller::networks::unused",
        "weft_controller::engines::unused_networks",
    ),
    ("weft_controller::context::faults", "weft_agent::faults"),
    (
        "weft_controller::context::pending_removals",
        "weft_agent::tables::pending_removals",
    ),
    ("weft_controller::members", "weft_agent::members"),
    ("weft_controller::tables", "weft_agent::tables"),
    ("weft_daemon", "weft_lifecycle"),
    ("weft_daemon::address", "weft_agent::address"),
    (
        "weft_daemon::known_members",
        "weft_agent::search::known_members",
    ),
    ("weft_daemon::seed_search", "weft_agent::search"),
];

/// Returns the directives for a value of `--log`, and a word that was probably meant as a level.
///
/// A word that is not a level selects a module. Used alone, it would disable the log of all other modules.
fn directives(log: &str) -> (String, Option<&str>) {
    let mut directives = DEFAULT.to_owned();
    let mut unknown = None;
    for directive in log.split(',').map(str::trim) {
        let (target, level) = match directive.rsplit_once('=') {
            Some((target, level)) => (Some(target.trim()), level.trim()),
            None => (None, directive),
        };
        let level = match level.to_ascii_lowercase().as_str() {
            "warning" => "warn",
            "err" => "error",
            "none" => "off",
            _ => level,
        };
        let is_level = level
            .parse::<tracing_subscriber::filter::LevelFilter>()
            .is_ok();
        if target.is_none() && !is_level && !level.starts_with("weft") && !level.is_empty() {
            unknown = Some(directive);
        }
        directives.push(',');
        directives.extend(target.map(|target| format!("{target}=")));
        directives.push_str(level);
    }
    for (path, target) in RENAMED_TARGETS {
        directives = directives.replace(path, target);
    }
    let further = Vec::from_iter(directives.split(',').flat_map(of_divided_targets));
    directives.extend(further);
    (directives, unknown)
}

/// Returns the directives that select the messages which this one selected in an earlier release, each after a comma.
fn of_divided_targets(directive: &str) -> impl Iterator<Item = String> {
    let (target, level) = directive.split_at(directive.rfind('=').unwrap_or(directive.len()));
    DIVIDED_TARGETS.iter().filter_map(move |(former, current)| {
        let below = target.strip_prefix(former);
        let is_above = former.starts_with(target) && !current.starts_with(target);
        let rest = below.or(is_above.then_some(""))?;
        Some(format!(",{current}{rest}{level}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_names_of_levels_are_accepted() {
        for (log, expected) in [
            ("warning", "warn"),
            ("Warning", "warn"),
            ("err", "error"),
            ("debug, weft::dns = warning", "debug,weft_dns=warn"),
            ("weft=debug", "weft=debug"),
            ("weft::docker=debug", "weft_docker=debug"),
            (
                "weft_containers::docker::engine=debug",
                "weft_containers::docker::engine=debug,weft_docker::engine=debug",
            ),
            ("weft::runtimes::cni=debug", "weft_containers::cni=debug"),
            (
                "weft::core::netdb=debug",
                "weft_core::netdb=debug,weft_protocol::netdb=debug",
            ),
            (
                "weft_daemon=off",
                "weft_daemon=off,weft_lifecycle=off,weft_agent::address=off,weft_agent::search::known_members=off,weft_agent::search=off",
            ),
            (
                "weft_controller::context=debug",
                "weft_controller::context=debug,weft_cluster::context=debug,weft_agent::faults=debug,weft_agent::tables::pending_removals=debug",
            ),
            (
                "weft::driver=debug",
                "weft_driver=debug,weft_contract=debug",
            ),
            ("weft_runtime::join=trace", "weft_transport::join=trace"),
        ] {
            let expected = format!("{DEFAULT},{expected}");
            assert_eq!(directives(log), (expected, None), "{log}");
        }
    }

    #[test]
    fn unknown_level_does_not_disable_the_log() {
        let (directives, unknown) = directives("verbose");

        assert_eq!(unknown, Some("verbose"));
        let filter = EnvFilter::try_new(directives).unwrap();
        assert_eq!(
            filter.max_level_hint(),
            Some(tracing_subscriber::filter::LevelFilter::TRACE)
        );
        assert!(filter.to_string().contains("info"), "{filter}");
    }
}
