//! The commands, flags, configuration keys and variables that the manual shows, against clap's model and `install.sh`.

use std::collections::BTreeSet;
use std::path::Path;

use clap::{Arg, Command, CommandFactory};

use super::pages::{self, Page};
use super::{assert_none, shell};
use crate::cli::args::Cli;
use crate::configuration::CONFIG;
use crate::configuration::k3s::keys;
use crate::configuration::sources::{find_flag, variable, variable_of};

/// Words that run the command after them.
const PREFIXES: [&str; 10] = ["$", "!", "sudo", "env", "exec", "time", "until", "while", "if", "do"];
/// Programs that run a command after arguments of their own.
const LAUNCHERS: [&str; 4] = ["ssh", "docker", "limactl", "watch"];
/// Keys that are spelled like ours, but belong to objects, `registries.yaml` or Compose files.
const FOREIGN_KEYS: [&str; 9] =
    ["metadata", "spec", "containers", "resources", "volumes", "tolerations", "mirrors", "configs", "services"];

/// What exists.
struct Model {
    cli: Command,
    flags: BTreeSet<String>,
    variables: BTreeSet<String>,
}

impl Model {
    fn new() -> Self {
        let mut cli = Cli::command();
        cli.build();
        let installer = pages::read(Path::new("install.sh"));
        let mut flags: BTreeSet<String> = keys::all().map(|key| key.name.to_owned()).collect();
        let mut variables: BTreeSet<String> = flags.iter().map(|key| variable_of(key)).collect();
        let mut pending = vec![&cli];
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands());
            for flag in command.get_arguments() {
                let names = flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default());
                flags.extend(names.map(str::to_owned));
                if is_role(command.get_name()) || flag.get_env().is_some() {
                    variables.extend(variable(flag));
                }
            }
        }
        variables.extend(variables_in(&installer).map(str::to_owned));
        // A few are read without a flag.
        for (_, text) in pages::program(&["src", "agent"]) {
            variables
                .extend(variables_in(&text).filter(|name| text.contains(&format!("\"{name}\""))).map(str::to_owned));
        }
        Self { cli, flags, variables }
    }

    fn mistakes(&self, page: &Page) -> Vec<String> {
        let mut mistakes = Vec::new();
        for block in &page.blocks {
            match block.language.as_str() {
                "sh" | "bash" | "shell" | "console" => mistakes.extend(self.of_script(&block.text)),
                "yaml" => mistakes.extend(self.of_yaml(&block.text)),
                _ => {}
            }
        }
        for span in page.spans() {
            mistakes.extend(self.of_span(&span.replace('\n', " ")));
        }
        for text in page.blocks.iter().map(|block| &block.text).chain([&page.prose]) {
            let unknown = variables_in(text).filter(|name| !self.variables.contains(*name));
            mistakes.extend(unknown.map(|name| format!("there is no variable {name}")));
        }
        mistakes
    }

    /// Code in the prose may also be a flag or a key on its own.
    fn of_span(&self, span: &str) -> Vec<String> {
        let first = span.split([' ', '=']).next().unwrap_or_default();
        if let Some(name) = first.strip_prefix("--").filter(|name| is_name(name)) {
            let exists = self.flags.contains(name) || is_of_installer(first);
            return if exists { Vec::new() } else { vec![format!("no command has the flag {first}")] };
        }
        match first.strip_suffix(':') {
            // A key of one word is as often a field of an object.
            Some(key) if is_name(key) && key.contains('-') => self.of_key(key).into_iter().collect(),
            _ => self.of_script(span),
        }
    }

    fn of_yaml(&self, text: &str) -> Vec<String> {
        let is_top_level = |line: &&str| line.starts_with(|first: char| first.is_ascii_alphabetic());
        let keys: Vec<&str> =
            text.lines().filter(is_top_level).filter_map(|line| Some(line.split_once(':')?.0)).collect();
        let has_ours = keys.iter().any(|key| self.of_key(key).is_none());
        let has_foreign = keys.iter().any(|key| !is_name(key.trim_end_matches('+')) || FOREIGN_KEYS.contains(key));
        if has_foreign && !has_ours {
            return Vec::new();
        }
        keys.into_iter().filter_map(|key| self.of_key(key)).collect()
    }

    fn of_key(&self, key: &str) -> Option<String> {
        let name = key.trim_end_matches('+');
        let exists = find_flag(self.cli.find_subcommand("server")?, name).is_some() || keys::find(name).is_some();
        (!exists).then(|| format!("there is no configuration key {name}"))
    }

    fn of_script(&self, script: &str) -> Vec<String> {
        let mut mistakes = Vec::new();
        for (opener, body) in shell::split_here_documents(script).1 {
            if opener.contains(CONFIG) {
                mistakes.extend(self.of_yaml(&body));
            }
        }
        for line in script.lines().filter(|line| line.contains(CONFIG)) {
            let echoed = line.strip_prefix("echo '").and_then(|rest| rest.split('\'').next());
            mistakes.extend(self.of_yaml(echoed.unwrap_or_default()));
        }
        for words in shell::commands(script) {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            mistakes.extend(self.of_command(&words).err().map(|why| format!("{}: {why}", words.join(" "))));
            if LAUNCHERS.contains(&words[0]) {
                let quoted = words.iter().filter(|word| word.contains(' '));
                mistakes.extend(quoted.flat_map(|script| self.of_script(script)));
            }
        }
        mistakes
    }

    /// Accepts the commands of other programs.
    fn of_command(&self, words: &[&str]) -> Result<(), String> {
        let is_program = |word: &str| word == "coracle" || word.ends_with("/coracle");
        match words {
            [first, rest @ ..] if PREFIXES.contains(first) || first.contains('=') => self.of_command(rest),
            [first, rest @ ..] if is_program(first) => self.of_arguments(&self.cli, rest),
            [first, rest @ ..] if first.ends_with("install.sh") => self.of_installer(rest),
            ["sh", "-s", "-" | "--", rest @ ..] => self.of_installer(rest),
            [first, rest @ ..] if LAUNCHERS.contains(first) => {
                // A container may be named coracle too.
                let is_call = |pair: &[&str]| is_program(pair[0]) && self.cli.find_subcommand(pair[1]).is_some();
                rest.windows(2).position(is_call).map_or(Ok(()), |at| self.of_command(&rest[at..]))
            }
            _ => Ok(()),
        }
    }

    /// The installer passes its arguments on to a server, unless they begin with a role.
    fn of_installer(&self, words: &[&str]) -> Result<(), String> {
        match words {
            [first, rest @ ..] if is_of_installer(first) => self.of_installer(rest),
            [first, ..] if is_role(first) => self.of_arguments(&self.cli, words),
            _ => self.of_arguments(self.cli.find_subcommand("server").unwrap(), words),
        }
    }

    fn of_arguments(&self, command: &Command, words: &[&str]) -> Result<(), String> {
        let [word, rest @ ..] = words else { return Ok(()) };
        let passes_on = command.get_positionals().any(Arg::is_trailing_var_arg_set);
        if let Some(subcommand) = command.find_subcommand(word) {
            self.of_arguments(subcommand, rest)
        } else if command.get_name() == "kubectl" || *word == "--" {
            Ok(())
        } else if command.get_name() == "install" {
            self.of_installer(words)
        } else if passes_on && is_role(word) {
            self.of_arguments(&self.cli, words)
        } else if word.starts_with('-') && *word != "-" {
            self.of_flag(command, word, rest)
        } else if is_placeholder(word) || command.get_positionals().next().is_some() {
            self.of_arguments(command, rest)
        } else {
            Err(format!("{} has no subcommand or argument {word}", command.get_name()))
        }
    }

    /// Checks a flag with its value, and then the words after them.
    fn of_flag(&self, command: &Command, word: &str, rest: &[&str]) -> Result<(), String> {
        let (written, attached) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
        let name = written.trim_start_matches('-');
        let by_letter =
            || command.get_arguments().find(|flag| flag.get_short().is_some_and(|it| name == it.to_string()));
        let flag = find_flag(command, name).or_else(by_letter);
        let takes_value = match (flag, keys::find(name).filter(|_| is_role(command.get_name()))) {
            (Some(flag), _) => flag.get_action().takes_values() && !flag.is_require_equals_set(),
            (None, Some(key)) => key.takes_value,
            (None, None) => return Err(format!("{} has no flag {written}", command.get_name())),
        };
        let (value, rest) = match rest {
            [next, later @ ..] if takes_value && attached.is_none() && !next.starts_with("--") => (Some(*next), later),
            _ => (attached, rest),
        };
        let choices = flag.filter(|_| takes_value).map(Arg::get_possible_values).unwrap_or_default();
        let is_allowed = |value: &str| is_placeholder(value) || choices.iter().any(|it| it.matches(value, true));
        match value {
            Some(value) if !choices.is_empty() && !value.split(',').all(is_allowed) => {
                Err(format!("{written} does not take the value {value}"))
            }
            _ => self.of_arguments(command, rest),
        }
    }
}

/// Whether the installer takes this flag itself.
fn is_of_installer(word: &str) -> bool {
    crate::cli::install::OWN_FLAGS.contains(&word) || word == "--help"
}

fn is_role(name: &str) -> bool {
    matches!(name, "server" | "agent")
}

/// Whether a word is spelled as our flags are.
fn is_name(word: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    word.starts_with(char::is_lowercase) && word.chars().all(is_allowed)
}

/// As `NAME`, `...` or `$variable`.
fn is_placeholder(word: &str) -> bool {
    word.starts_with('$') || !word.contains(|c: char| c.is_lowercase() || c.is_ascii_digit())
}

/// Names that end with an underscore stand for a whole family, as in `CORACLE_*`.
fn variables_in(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.strip_prefix("INSTALL_").unwrap_or(word).starts_with("CORACLE_") && !word.ends_with('_'))
}

#[test]
fn what_the_guide_shows_exists() {
    let model = Model::new();
    let mut all = pages::below("docs/guide");
    all.extend(["README.md", "docs/findings.md", "docs/switches.md"].map(Page::read));
    let mut mistakes = Vec::new();
    for page in all {
        mistakes.extend(model.mistakes(&page).iter().map(|mistake| format!("{}: {mistake}", page.path.display())));
    }
    assert_none(&mistakes);
}

#[test]
fn each_kind_of_mistake_is_found() {
    let model = Model::new();
    for (template, right, wrong) in [
        ("```sh\nsudo coracle @ | less\n```", "status", "state"),
        ("```sh\ncoracle snapshot @\n```", "save", "make"),
        ("```sh\nA=b coracle token create \\\n  @ 1h\n```", "--ttl", "--life"),
        ("```sh\nssh host 'sudo coracle status -o @'\n```", "json", "xml"),
        ("```sh\ndocker run --name coracle alpine /coracle server @ a\n```", "--node-name", "--name"),
        ("```sh\n./install.sh agent @ a\n```", "--token", "--tls-san-typo"),
        ("```sh\n./install.sh @\n```", "--quickstart", "--quick"),
        ("```sh\ncurl -sfL URL | sh -s - @ a\n```", "--tls-san", "--san"),
        ("```sh\ncat > /etc/coracle/config.yaml <<EOF\n@: a\nEOF\n```", "token", "tokens"),
        ("```sh\necho '@: a' >> /etc/coracle/config.yaml\n```", "token", "tokens"),
        ("```yaml\n@: [a]\n```", "kubelet-arg", "kubelet-args"),
        ("```yaml\ntoken: a\n@: a\n```", "node-name", "nodeName"),
        ("Set `@: true`.", "disable-agent", "no-agent"),
        ("Set `@ FILE`.", "--token-file", "--tokens-file"),
        ("Run `coracle show-config server @ a`.", "--node-name", "--name"),
        ("Set @.", "CORACLE_MAX_PODS", "CORACLE_PODS"),
        ("Set @.", "INSTALL_CORACLE_VERSION", "INSTALL_CORACLE_CHANNELS"),
    ] {
        let mistakes = |word| model.mistakes(&Page::parse(Path::new("page.md"), &template.replace('@', word)));
        assert_none(&mistakes(right));
        assert_eq!(mistakes(wrong).len(), 1, "{template} with {wrong}");
    }
}
