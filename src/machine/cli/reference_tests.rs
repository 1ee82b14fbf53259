//! Generates `docs/reference.md` from the definitions of the commands and flags.

use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory};

use super::args::Cli;
use super::groups::GROUPS;
use crate::configuration::sources::{find_flag, variable, variable_of};
use crate::configuration::value::{is_count, is_switch};

const INTRODUCTION: &str = "\
# Command and settings reference

<!-- Generated from the definitions in src/machine by `CORACLE_GOLDEN=write cargo test -p coracle --lib`. -->

This page lists every [command](#commands), the [settings](#settings) of servers and agents, and the [options of the other commands](#options-of-the-other-commands).
It has the same texts as `coracle COMMAND --help`. `DATA` stands for the data directory, which `--data-dir` sets.

Other lists have pages of their own: [findings](findings.md), [switches of a cluster](switches.md), [limits](limits.md) and the [variables of the installer](install.md).
";

const SETTINGS: &str = "
## Settings

Each flag is also a [configuration key](configuration.md) and an environment variable; the tables name only variables that
depart from this pattern. [k3s's names](coming-from-k3s.md) are accepted too.

```sh
coracle server --node-name one
CORACLE_NODE_NAME=one coracle server
echo 'node-name: one' >> /etc/coracle/config.yaml
```
";

const COLUMNS: &str = "| Default | Description |\n| --- | --- | --- |\n";

/// Help text as the content of a table cell.
fn cell(text: Option<&StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|")
}

fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{}`", text.replace('|', "\\|")) }
}

fn placeholder(flag: &Arg) -> String {
    flag.get_value_names().and_then(|names| names.first()).map(ToString::to_string).unwrap_or_default()
}

/// All spellings of a flag, or the placeholder of a positional argument.
fn names(flag: &Arg) -> String {
    let Some(long) = flag.get_long() else { return code(&placeholder(flag)) };
    let value = if is_switch(flag) || is_count(flag) { String::new() } else { format!(" {}", placeholder(flag)) };
    let mut all = vec![code(&format!("--{long}{value}"))];
    all.extend(flag.get_short().map(|letter| format!("`-{letter}`")));
    all.extend(flag.get_all_aliases().unwrap_or_default().iter().map(|alias| format!("`--{alias}`")));
    all.join(", ")
}

/// The default and the description. A default that depends on other settings is part of the help: `(default: ...)`.
fn describe(flag: &Arg) -> (String, String) {
    let mut help = cell(flag.get_long_help().or(flag.get_help()));
    assert!(!help.is_empty(), "{} has no help text", flag.get_id());
    let values = flag.get_possible_values();
    if !is_switch(flag) && !flag.is_hide_possible_values_set() && !values.is_empty() {
        let values: Vec<String> = values.iter().map(|value| code(value.get_name())).collect();
        help = format!("{help}. Values: {}", values.join(", "));
    }
    if let Some((before, rest)) = help.split_once(" (default: ")
        && let Some((default, after)) = rest.split_once(')')
    {
        return (default.to_owned(), format!("{before}{after}"));
    }
    let defaults: Vec<String> =
        flag.get_default_values().iter().map(|value| value.to_string_lossy().into_owned()).collect();
    (code(&defaults.join(",")), help)
}

fn row(flag: &Arg, note: &str) -> String {
    let (default, description) = describe(flag);
    format!("| {}{note} | {default} | {description} |\n", names(flag))
}

fn setting_row(flag: &Arg) -> String {
    match variable(flag) {
        Some(name) if name == variable_of(flag.get_long().unwrap()) => row(flag, ""),
        Some(name) => row(flag, &format!(", `${name}`")),
        None => row(flag, " (no variable)"),
    }
}

/// The row of a flag of any command but `server` and `agent`, which alone derive variables from the names of flags.
fn option_row(flag: &Arg) -> String {
    row(flag, &flag.get_env().map(|name| format!(", `${}`", name.display())).unwrap_or_default())
}

fn is_role(command: &Command) -> bool {
    matches!(command.get_name(), "server" | "agent")
}

/// The commands of one group of `--help`. `help` is not among them until clap builds the command.
fn members<'a>(cli: &'a Command, names: &[&str]) -> Vec<&'a Command> {
    names.iter().filter_map(|name| cli.find_subcommand(name)).collect()
}

fn commands(cli: &Command) -> String {
    let mut text = String::from("\n## Commands\n");
    for (heading, names) in GROUPS {
        text.push_str(&format!("\n| {heading} | Description |\n| --- | --- |\n"));
        for command in members(cli, names) {
            let name = command.get_name();
            let anchor = if is_role(command) { "settings".to_owned() } else { format!("coracle-{name}") };
            text.push_str(&format!("| [`coracle {name}`](#{anchor}) | {} |\n", cell(command.get_about())));
        }
    }
    text
}

/// One table for each heading of `--help`.
fn settings(audience: &str, flags: &[&Arg]) -> String {
    let mut headings: Vec<Option<&str>> = Vec::new();
    for flag in flags {
        if !headings.contains(&flag.get_help_heading()) {
            headings.push(flag.get_help_heading());
        }
    }
    let mut text = String::new();
    for heading in headings {
        text.push_str(&format!("\n### {} ({audience})\n\n| Flag and key {COLUMNS}", heading.unwrap_or("General")));
        for flag in flags.iter().filter(|flag| flag.get_help_heading() == heading) {
            text.push_str(&setting_row(flag));
        }
    }
    text
}

/// The summary, the examples and the options of a command, and then those of its subcommands.
fn section(path: &str, command: &Command) -> String {
    let level = if path.contains(' ') { "####" } else { "###" };
    let summary = command.get_about().map(ToString::to_string).unwrap_or_default();
    let mut text = format!("\n{level} coracle {path}\n\n{}.\n", summary.trim_end_matches('.'));
    for alias in command.get_visible_aliases() {
        text.push_str(&format!("It also has the name `{alias}`.\n"));
    }
    if let Some(examples) = command.get_before_help().map(ToString::to_string) {
        let lines: Vec<&str> = examples.lines().skip(1).map(str::trim).collect();
        text.push_str(&format!("\n```sh\n{}\n```\n", lines.join("\n")));
    }
    let is_own = |flag: &&Arg| !flag.is_global_set() || (!path.contains(' ') && !has_instance(&command));
    let rows: String = command.get_arguments().filter(is_own).map(option_row).collect();
    if !rows.is_empty() {
        text.push_str(&format!("\n| Option {COLUMNS}{rows}"));
    }
    for subcommand in command.get_subcommands() {
        text.push_str(&section(&format!("{path} {}", subcommand.get_name()), subcommand));
    }
    text
}

fn has_instance(command: &&Command) -> bool {
    command.get_arguments().any(|flag| flag.is_global_set() && flag.get_long() == Some("data-dir"))
}

fn options(cli: &Command) -> String {
    let users: Vec<String> = cli.get_subcommands().filter(has_instance).map(|one| code(one.get_name())).collect();
    let mut text = format!(
        "\n## Options of the other commands\n\nThese options select the instance for {}.\n\n| Option {COLUMNS}",
        users.join(", ")
    );
    text.extend(
        cli.find_subcommand("status").unwrap().get_arguments().filter(|flag| flag.is_global_set()).map(option_row),
    );
    let all = GROUPS.into_iter().flat_map(|(_, names)| members(cli, names));
    text.extend(all.filter(|command| !is_role(command)).map(|command| section(command.get_name(), command)));
    text
}

#[test]
fn the_reference_page_is_current() {
    let cli = Cli::command();
    let (server, agent) = (cli.find_subcommand("server").unwrap(), cli.find_subcommand("agent").unwrap());
    let shared: Vec<&Arg> = agent.get_arguments().collect();
    let server_only: Vec<&Arg> =
        server.get_arguments().filter(|flag| find_flag(agent, flag.get_long().unwrap()).is_none()).collect();
    let parts = [
        INTRODUCTION.to_owned(),
        commands(&cli),
        SETTINGS.to_owned(),
        settings("server and agent", &shared),
        settings("server only", &server_only),
        options(&cli),
    ];
    coracle_golden::check("docs/reference.md", &parts.concat());
}
