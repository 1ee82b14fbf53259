//! The command and the environment of an OpenRC script: its assignments and those of the files that it sources, in order.

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::str::Chars;

use coracle_schema::text::Error;

use super::{Init, Service, Variables, below, entries, file_name, is_name, may_run_k3s, read_optional};

/// Stands for a value that only a shell can compute. No argument or variable can contain it.
const UNKNOWN: char = '\0';

#[derive(Default)]
struct Shell {
    variables: Variables,
    exported: BTreeSet<String>,
    exports_all: bool,
    sourced: Vec<PathBuf>,
}

pub(super) fn services(root: &Path) -> Vec<Service> {
    let levels = entries(&root.join("etc/runlevels"));
    let describe = |file: PathBuf| {
        let name = file_name(&file).to_owned();
        let is_enabled = levels.iter().any(|level| level.join(&name).is_symlink());
        Service { init: Init::OpenRc, name, file, drop_ins: Vec::new(), environment_files: Vec::new(), is_enabled }
    };
    entries(&root.join("etc/init.d")).into_iter().filter(|file| may_run_k3s(file)).map(describe).collect()
}

/// Also fills in the environment files of `service`. The command is empty if it depends on the output of another.
pub(super) fn command(root: &Path, service: &mut Service) -> Result<(Vec<String>, Variables), Error> {
    let mut shell = Shell::default();
    shell.variables.extend(["RC_SVCNAME", "SVCNAME"].map(|name| (name.to_owned(), service.name.clone())));
    shell.source(root, root.join("etc/conf.d").join(&service.name))?;
    shell.source(root, service.file.clone())?;
    // OpenRC evaluates the arguments a second time.
    let line = format!("{} {}", shell.value("command"), shell.value("command_args")).replace('\n', " ");
    let mut words = shell.statement(&mut line.chars().peekable());
    let redirection = words.iter().position(|word| word.trim_start_matches(['1', '2', '&']).starts_with('>'));
    words.truncate(redirection.unwrap_or(words.len()));
    shell.variables.retain(|name, _| shell.exported.contains(name));
    let settings = shell.variables.iter().filter(|(name, _)| name.starts_with("K3S_")).map(|(_, value)| value);
    if words.iter().chain(settings).any(|text| text.contains(UNKNOWN)) {
        words.clear();
    }
    shell.variables.retain(|_, value| !value.contains(UNKNOWN));
    service.environment_files = shell.sourced.into_iter().filter(|path| *path != service.file).collect();
    Ok((words, shell.variables))
}

impl Shell {
    fn value(&self, name: &str) -> &str {
        self.variables.get(name).map_or("", String::as_str)
    }

    fn source(&mut self, root: &Path, path: PathBuf) -> Result<(), Error> {
        let Some(content) = read_optional(&path)?.filter(|_| !self.sourced.contains(&path)) else { return Ok(()) };
        self.sourced.push(path);
        let mut letters = content.chars().peekable();
        while letters.peek().is_some() {
            let words = self.statement(&mut letters);
            match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                ["set", sign, "allexport"] | ["set", sign @ ("-a" | "+a")] => self.exports_all = sign.starts_with('-'),
                ["." | "source" | "sourcex", file] | [.., "then" | "&&", "." | "source" | "sourcex", file] => {
                    self.source(root, below(root, file))?;
                }
                ["export", ref names @ ..] => names.iter().for_each(|word| self.assign(word, true)),
                [word, ..] if word.contains('=') => self.assign(word, self.exports_all),
                _ => {}
            }
        }
        Ok(())
    }

    fn assign(&mut self, word: &str, is_exported: bool) {
        let name = word.split('=').next().unwrap_or_default();
        if is_name(name) {
            self.variables.extend(word.split_once('=').map(|(_, value)| (name.to_owned(), value.to_owned())));
            self.exported.extend(is_exported.then(|| name.to_owned()));
        }
    }

    /// The expanded words up to the end of a line or a semicolon.
    fn statement(&mut self, letters: &mut Peekable<Chars<'_>>) -> Vec<String> {
        let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
        while let Some(letter) = letters.next() {
            match (quote, letter) {
                (Some(open), _) if open == letter => quote = None,
                (Some('\''), _) => word.get_or_insert_default().push(letter),
                (None, '\n' | ';') => break,
                (None, ' ' | '\t') => words.extend(word.take()),
                (None, '#') if word.is_none() => while letters.next_if(|next| *next != '\n').is_some() {},
                (None, '\'' | '"') => (quote, word) = (Some(letter), Some(word.unwrap_or_default())),
                (_, '\\') => match letters.next_if(|next| quote.is_none() || "\"\\`$\n".contains(*next)) {
                    Some('\n') => {}
                    escaped => word.get_or_insert_default().push(escaped.unwrap_or(letter)),
                },
                (_, '$') => word.get_or_insert_default().push_str(&self.parameter(letters)),
                (_, '`') => word.get_or_insert_default().push(UNKNOWN),
                _ => word.get_or_insert_default().push(letter),
            }
        }
        words.extend(word);
        words
    }

    /// The value of what follows a dollar sign: `NAME`, `{NAME}`, `{NAME:-DEFAULT}` or `{NAME:=DEFAULT}`.
    fn parameter(&mut self, letters: &mut Peekable<Chars<'_>>) -> String {
        let reference: String = match letters.next_if_eq(&'{') {
            Some(_) => letters.by_ref().take_while(|letter| *letter != '}').collect(),
            None => std::iter::from_fn(|| letters.next_if(|it| it.is_ascii_alphanumeric() || *it == '_')).collect(),
        };
        let (name, default) = reference.split_once(":-").or(reference.split_once(":=")).unwrap_or((&reference, ""));
        let value = match self.value(name) {
            "" if !is_name(name) || default.contains(['$', '`']) => UNKNOWN.to_string(),
            "" => default.trim_matches('"').to_owned(),
            value => value.to_owned(),
        };
        if reference.contains(":=") {
            self.variables.insert(name.to_owned(), value.clone());
        }
        value
    }
}
