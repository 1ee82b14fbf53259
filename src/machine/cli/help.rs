//! The short help of `coracle server` and `coracle agent`.

/// The last line of `-h`.
pub const FOOTER: &str = "These are the common options. Use --help to list all options.";
/// The last line of `--help`.
pub const LONG_FOOTER: &str = "The keys of the configuration file are the long option names. docs/reference.md also describes the environment variables.";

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
}
