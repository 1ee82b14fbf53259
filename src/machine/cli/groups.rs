//! The list of commands in `coracle --help`, grouped by task. clap itself can list them only under one heading.

use std::fmt::Write;

use clap::Command;

/// Each heading with its commands, the most common first.
pub(super) const GROUPS: [(&str, &[&str]); 7] = [
    ("Run a machine", &["server", "agent", "install", "uninstall", "dev"]),
    ("Use the cluster", &["kubectl", "kubeconfig", "dashboard", "images"]),
    ("Find problems", &["status", "deleted-pods", "ready", "check-config", "show-config", "report", "alert"]),
    ("Add and remove machines", &["token", "member", "node", "stop-pods", "reset-identity"]),
    ("Back up and restore", &["backup", "recover", "snapshot", "volume"]),
    ("Maintain the cluster", &["upgrade", "migrate", "certificate", "secrets-encrypt", "clock"]),
    ("Other", &["version", "completion", "help"]),
];
/// clap adds the command `help` only after the template is set.
const HELP_SUMMARY: &str = "Print the help of a command";
/// The column at which summaries begin.
const INDENT: usize = 19;
const WIDTH: usize = 80;

/// A method, because the attributes of clap's derive macro can only call methods.
pub trait GroupByTask {
    /// Replaces the list of commands in the help.
    fn group_by_task(self) -> Self;
}

impl GroupByTask for Command {
    fn group_by_task(self) -> Self {
        let header = *self.get_styles().get_header();
        let literal = *self.get_styles().get_literal();
        let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
        for (heading, names) in GROUPS {
            let _ = writeln!(template, "\n{header}{heading}:{header:#}");
            for name in names {
                let about = self.find_subcommand(name).and_then(Command::get_about);
                let summary = about.map_or_else(|| HELP_SUMMARY.to_owned(), ToString::to_string);
                let padding = " ".repeat(INDENT.saturating_sub(name.len() + 2));
                let _ = writeln!(template, "  {literal}{name}{literal:#}{padding}{}", wrap(&summary));
            }
        }
        let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}");
        self.help_template(template)
    }
}

/// Breaks a text that begins at [`INDENT`].
fn wrap(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if INDENT + line.len() + 1 + word.len() <= WIDTH => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join(&format!("\n{}", " ".repeat(INDENT)))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::args::Cli;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut cli = Cli::command();
        cli.build();
        let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }

    #[test]
    fn the_help_shows_the_groups_and_fits_a_narrow_terminal() {
        let help = Cli::command().term_width(WIDTH).render_help().to_string();
        assert!(help.contains("\nFind problems:\n  status           Show the health"), "{help}");
        assert!(help.lines().all(|line| line.len() <= WIDTH), "{help}");
    }
}
