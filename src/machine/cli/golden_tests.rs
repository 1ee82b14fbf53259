//! `--help` of every command, as `golden/help.txt`.

use super::args::Cli;
use clap::{Command, CommandFactory};

fn help(command: &mut Command, path: &str, text: &mut String) {
    text.push_str(&format!("$ {path} --help\n{}\n", command.render_long_help()));
    for child in command.get_subcommands_mut().filter(|child| !child.is_hide_set() && child.get_name() != "help") {
        let path = format!("{path} {}", child.get_name());
        help(child, &path, text);
    }
}

#[test]
fn help_of_every_command() {
    let mut command = Cli::command().term_width(110);
    command.build();
    let mut text = String::new();
    help(&mut command, "coracle", &mut text);
    coracle_golden::check("src/machine/cli/golden/help.txt", &text);
}
