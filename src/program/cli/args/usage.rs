//! Parses the arguments, and prints help and usage errors.

use std::{ffi::OsString, process::ExitCode};

use clap::{
    CommandFactory, FromArgMatches,
    error::{ContextKind, ContextValue},
};
use weft_api::http::Exit;
use weft_core::model::printable;

use super::{Args, groups::with_groups};
use crate::{error::in_json, output::print_error};

/// Commands and options of other programs, and what to use instead.
const HINTS: [(&[&str], &str); 8] = [
    (
        &["join"],
        "to join a cluster: weft up --join HOST:PORT --token TOKEN",
    ),
    (
        &["start"],
        "to run the daemon: weft up, or systemctl start weft",
    ),
    (
        &["down", "stop"],
        "to stop the daemon: systemctl stop weft, or ctrl-C; to leave the cluster: weft leave",
    ),
    (
        &["logs", "log"],
        "the daemon logs to standard error; for the service: journalctl -u weft",
    ),
    (&["info"], "to show this node: weft status"),
    (
        &["setup"],
        "the Docker engine needs no setup; to undo an earlier one: weft docker setup --revert",
    ),
    (
        &["ps"],
        "to list the containers of all hosts: weft endpoint ls",
    ),
    (&["-o", "--output", "--format"], "to print JSON: --json"),
];

/// Parses the arguments of the process. Returns the exit code after printing the help or an error.
pub(crate) fn parse() -> Result<Args, ExitCode> {
    let command = with_groups(Args::command());
    let matches = without_empty_variables(command).try_get_matches();
    let args = matches.and_then(|mut matches| Args::from_arg_matches_mut(&mut matches));
    args.map_err(report)
}

/// Treats an empty environment variable as unset, as in `WEFT_JOIN=${SEED}` of a Compose file.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |name| std::env::var_os(name).is_some_and(|value: OsString| value.is_empty());
    command
        .mut_args(|argument| {
            match argument
                .get_env()
                .is_some_and(|name| is_empty(name.to_owned()))
            {
                true => argument.env(None),
                false => argument,
            }
        })
        .mut_subcommands(without_empty_variables)
}

/// Prints help and version to standard output, and errors to standard error, as JSON with `--json`.
fn report(mut error: clap::Error) -> ExitCode {
    if !error.use_stderr() {
        let _ = error.print();
        return ExitCode::SUCCESS;
    }
    let typed = [ContextKind::InvalidSubcommand, ContextKind::InvalidArg]
        .map(|kind| error.get(kind).map(ToString::to_string));
    let hint = HINTS.iter().find(|(words, _)| {
        typed
            .iter()
            .flatten()
            .any(|word| words.contains(&word.as_str()))
    });
    if let Some((_, hint)) = hint {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![(*hint).into()]),
        );
    }
    let rendered = error.render().to_string();
    let lines: Vec<String> = rendered.lines().map(printable).collect();
    let text = lines.join("\n");
    let is_plain =
        std::env::args_os().all(|argument| argument.to_str().is_some_and(|it| printable(it) == it));
    if std::env::args_os().any(|argument| argument == "--json") {
        // The text after the first blank line is usage and hints.
        let message = text.split("\n\n").next().unwrap_or_default();
        print_error(&in_json("usage", message.trim_start_matches("error: ")));
    } else if is_plain && text == rendered.trim_end() {
        // With colours.
        let _ = error.print();
    } else {
        print_error(&text);
    }
    ExitCode::from(Exit::Usage as u8)
}
