//! The groups in which `weft --help` lists the commands. Clap has only one heading for all commands.

use clap::Command;

use super::STYLES;

/// Commands with a common subject.
struct CommandGroup {
    heading: &'static str,
    commands: &'static [&'static str],
}

const GROUPS: [CommandGroup; 6] = [
    CommandGroup {
        heading: "Cluster",
        commands: &[
            "up", "secret", "init", "token", "leave", "members", "node", "cluster", "keys",
        ],
    },
    CommandGroup {
        heading: "Networks",
        commands: &[
            "network", "endpoint", "service", "policy", "host", "ipam", "table",
        ],
    },
    CommandGroup {
        heading: "Diagnosis",
        commands: &["status", "doctor", "trace", "web", "debug"],
    },
    CommandGroup {
        heading: "Container runtimes and drivers",
        commands: &["cni", "driver", "plugin", "docker"],
    },
    CommandGroup {
        heading: "Experiments",
        commands: &["demo", "compose", "chaos", "experiment", "bench", "sim"],
    },
    CommandGroup {
        heading: "This program",
        commands: &["version", "man", "completion"],
    },
];

/// Makes the help of the root command list its commands in groups.
pub(super) fn with_groups(root: Command) -> Command {
    let groups: Vec<String> = GROUPS.iter().map(|group| group.render(&root)).collect();
    let groups = groups.join("\n");
    let header = *root.get_styles().get_header();
    root.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{groups}\n{header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

impl CommandGroup {
    /// Returns the heading and the commands, wrapped to the width of the terminal.
    fn render(&self, root: &Command) -> String {
        let commands = self.commands.iter().map(|name| {
            let about = root.find_subcommand(name).and_then(Command::get_about);
            Command::new(*name).about(about.cloned().unwrap_or_default())
        });
        let mut list = Command::new("weft")
            .styles(STYLES)
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .subcommand_help_heading(self.heading)
            .subcommands(commands)
            .help_template("{all-args}");
        list.render_help().ansi().to_string()
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Args;

    #[test]
    fn each_command_is_in_one_group() {
        let root = Args::command();
        let mut defined: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|group| group.commands).concat();

        defined.sort_unstable();
        grouped.sort_unstable();

        assert_eq!(grouped, defined);
    }

    #[test]
    fn help_lists_each_command_under_its_heading() {
        let help = with_groups(Args::command()).render_help().to_string();

        for group in &GROUPS {
            let heading = format!("\n\n{}:", group.heading);
            let rest = help.split(&heading).nth(1).expect(&help);
            let list = rest.split("\n\n").next().unwrap();
            for command in group.commands {
                assert!(list.contains(&format!("\n  {command} ")), "{help}");
            }
        }
        assert!(help.contains("--socket <PATH>"), "{help}");
        assert!(help.contains("Exit codes:"), "{help}");
    }
}
