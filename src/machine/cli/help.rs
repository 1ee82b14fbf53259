//! The short help of `coracle server` and `coracle agent`.
//!
//! Headings are not only presentation: [`crate::configuration::k3s::components`] uses them to map the flags of upstream components.

use clap::{Arg, ArgAction};

use crate::configuration::value::is_switch;

/// The last line of `-h`.
pub const FOOTER: &str = "These are the common options. Use --help to list all options.";
/// The last line of `--help`.
pub const LONG_FOOTER: &str = "The keys of the configuration file are the long option names. docs/reference.md also describes the environment variables.";

/// The flags that `-h` shows.
const COMMON: [&str; 16] = [
    "cluster-cidr",
    "config",
    "data-dir",
    "disable",
    "disable-agent",
    "https-listen-port",
    "node-ip",
    "node-label",
    "node-name",
    "server",
    "service-cidr",
    "tls-san",
    "token",
    "token-file",
    "verbose",
    "write-kubeconfig",
];

/// Hides an uncommon flag from `-h`, and shortens the placeholder of a boolean value.
pub fn abridge(flag: Arg) -> Arg {
    let is_common = flag.get_long().is_some_and(|name| COMMON.contains(&name));
    let takes_boolean = is_switch(&flag) && matches!(flag.get_action(), ArgAction::Set);
    let flag = flag.hide_short_help(!is_common);
    if takes_boolean { flag.value_name("BOOL").hide_possible_values(true) } else { flag }
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory};

    use super::*;
    use crate::cli::args::Cli;

    const MAX_LINES: usize = 70;

    fn built() -> Command {
        let mut command = Cli::command().term_width(100);
        command.build();
        command
    }

    fn assert_fits(command: &mut Command) {
        let text = command.render_help().to_string();
        let lines = text.lines().count();
        assert!(lines <= MAX_LINES, "{lines} lines:\n{text}");
        for child in command.get_subcommands_mut() {
            assert_fits(child);
        }
    }

    #[test]
    fn the_short_help_of_every_command_fits_two_screens() {
        assert_fits(&mut built());
    }

    #[test]
    fn the_short_help_points_to_the_long_help_for_uncommon_flags() {
        let mut cli = built();
        for name in ["server", "agent"] {
            let command = cli.find_subcommand_mut(name).unwrap();
            let (short, long) = (command.render_help().to_string(), command.render_long_help().to_string());
            assert!(short.contains("--token-file") && !short.contains("--max-pods"), "{short}");
            assert_eq!(short.trim_end().lines().last(), Some(FOOTER));
            assert!(long.contains("--max-pods") && !long.contains(FOOTER), "{long}");
        }
    }

    #[test]
    fn every_common_flag_exists() {
        let cli = Cli::command();
        let server = cli.find_subcommand("server").unwrap();
        for name in COMMON {
            assert!(server.get_arguments().any(|flag| flag.get_long() == Some(name)), "{name}");
        }
    }
}
