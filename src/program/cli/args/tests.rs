//! Tests of the argument definitions, and of their help texts.

use std::collections::BTreeMap;

use clap::CommandFactory;
use weft_daemon::config::MembershipOverrides;

use super::*;

fn up(args: &[&str]) -> Layer {
    let words = ["weft", "up"].iter().chain(args);
    let args = Args::try_parse_from(words).unwrap();
    let Command::Up(up) = args.command else {
        panic!("not up");
    };
    up.layer(&args.global)
}

#[test]
fn argument_definitions_are_consistent() {
    Args::command().debug_assert();
}

#[test]
fn every_command_and_argument_has_a_help_text() {
    fn silent(command: &clap::Command, path: &str) -> Vec<String> {
        let path = format!("{path} {}", command.get_name());
        let mut found: Vec<String> = command
            .get_subcommands()
            .flat_map(|inner| silent(inner, &path))
            .collect();
        if command.get_about().is_none() {
            found.push(path.clone());
        }
        let arguments = command.get_arguments();
        found.extend(
            arguments
                .filter(|argument| argument.get_help().is_none())
                .map(|argument| format!("{path} {}", argument.get_id())),
        );
        found
    }

    assert_eq!(silent(&Args::command(), ""), Vec::<String>::new());
}

#[test]
fn every_command_has_an_example_and_every_example_parses() {
    fn check(command: &clap::Command, path: &[&str]) {
        let parsed: Vec<Vec<String>> = examples(command)
            .iter()
            .map(|example| path_of(example))
            .collect();
        let is_own = |called: &Vec<String>| called.iter().take(path.len()).eq(path);
        assert!(parsed.iter().any(is_own), "{path:?} has no example");
        for inner in command.get_subcommands() {
            check(inner, &[path, &[inner.get_name()]].concat());
        }
    }

    check(&Args::command(), &[]);
}

#[test]
fn each_setting_of_up_has_its_environment_variable() {
    let command = Args::command();
    let up = command.find_subcommand("up").unwrap();

    let variables: BTreeMap<String, String> = up
        .get_arguments()
        .filter_map(|argument| {
            let variable = argument.get_env()?.to_str()?.to_owned();
            Some((argument.get_id().to_string(), variable))
        })
        .collect();

    for (setting, variable) in &variables {
        assert_eq!(*variable, format!("WEFT_{}", setting.to_uppercase()));
    }
    assert_eq!(variables.len(), 42, "{variables:?}");
}

#[test]
fn flags_are_converted_to_settings() {
    let layer = up(&[
        "--join",
        "a:1,b",
        "--join",
        "c",
        "--token",
        "t",
        "--listen",
        "127.0.0.1:0",
        "--advertise",
        "10.0.0.1",
        "--name",
        "n1",
        "--data-dir",
        "/d",
        "--socket",
        "/s",
        "--log",
        "debug",
        "--log-format",
        "json",
        "--profile",
        "local",
        "--membership",
        "probe-period=500ms,copies=2",
        "--membership",
        "copies=3",
        "--label",
        "zone=a,rack=7",
    ]);

    assert_eq!(layer.join.unwrap().len(), 3);
    assert_eq!(layer.label.unwrap().len(), 2);
    assert_eq!(layer.token, Some(SecretSetting("t".to_owned())));
    assert_eq!(layer.socket, Some("/s".into()));
    assert_eq!(layer.log_format, Some(LogFormat::Json));
    assert_eq!(layer.profile, Some(Profile::Local));
    let overrides = ["probe-period=500ms", "copies=3"].map(|set| set.parse::<TunableOverride>());
    let overrides: Result<MembershipOverrides, _> = overrides.into_iter().collect();
    assert_eq!(layer.membership, overrides.ok());
}

#[test]
fn init_and_join_are_mutually_exclusive() {
    assert!(Args::try_parse_from(["weft", "up", "--init", "--join", "a:1"]).is_err());
}

/// Returns the calls of `weft` in the examples of a command, without comments and redirections.
fn examples(command: &clap::Command) -> Vec<String> {
    let help = command.get_after_help().map(ToString::to_string);
    let help = help.unwrap_or_default();
    let lines = help.lines().skip_while(|line| *line != "Examples:");
    lines
        .take_while(|line| !line.is_empty())
        .filter_map(|line| line.trim_start().split("  ").next())
        .flat_map(|line| line.split(" && "))
        .filter_map(|call| call.trim_start_matches("sudo ").split(['<', '>']).next())
        .filter(|call| call.starts_with("weft "))
        .map(str::to_owned)
        .collect()
}

/// Parses a call, and returns the names of its command and subcommand.
fn path_of(call: &str) -> Vec<String> {
    let matches = Args::command().try_get_matches_from(call.split_whitespace());
    let matches = matches.unwrap_or_else(|error| panic!("{call}: {error}"));
    std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand())
        .map(|(name, _)| name.to_owned())
        .collect()
}
