//! A value with the place where it was given, and its way into the form that a flag takes.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::error::Error;
use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Arg, ArgAction};
use coracle_schema::text::parse_bool;

use crate::configuration::secrecy;

/// Flags for which an empty value is not the same as none.
const MAY_BE_EMPTY: [&str; 7] = [
    "disable",
    "eviction-hard",
    "kube-reserved",
    "loadbalancer-pool",
    "snapshot-schedule-cron",
    "system-reserved",
    "volume-backup-schedule-cron",
];
/// The highest count of a flag such as `--verbose`.
const MAX_COUNT: u8 = 8;

/// The settings of one source, by the name of their flag. An empty list hides what weaker sources have.
pub type Layer = BTreeMap<String, Vec<Value>>;

/// Where a value was given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    CommandLine,
    Variable(String),
    File { path: PathBuf, line: usize },
}

/// One value of a setting.
#[derive(Debug, Clone)]
pub struct Value {
    /// The setting as the user named it: `max-pods`, `kubelet-arg max-pods`.
    pub key: String,
    /// As it is spelled: a token `0123` or a mode `0644` is no number.
    pub text: String,
    /// The whole number that YAML reads in it.
    pub number: Option<i64>,
    pub origin: Origin,
    /// A member of a cluster starts without it if it is bad, whatever flag it is for.
    pub is_dispensable: bool,
}

impl Value {
    pub fn new(key: &str, text: &str, origin: Origin) -> Value {
        Value { key: key.to_owned(), text: text.to_owned(), number: None, origin, is_dispensable: false }
    }

    /// Another text from the same place.
    pub fn with_text(&self, text: &str) -> Value {
        Value { text: text.to_owned(), number: None, ..self.clone() }
    }

    /// How a message names it.
    pub fn place(&self) -> String {
        match &self.origin {
            Origin::CommandLine => format!("--{}", self.key),
            Origin::Variable(name) => {
                self.key.split_once(' ').map_or(name.clone(), |(_, inner)| format!("{name} {inner}"))
            }
            Origin::File { path, line } => format!("{}: line {line}: {}", path.display(), self.key),
        }
    }

    /// A message about it, with its text.
    pub fn fault(&self, problem: &str) -> String {
        format!("{} {:?}: {problem}", self.place(), self.text)
    }

    /// The value of a switch.
    pub fn boolean(&self) -> Result<bool, String> {
        parse_bool(&self.text).ok_or_else(|| self.fault("expected true or false (or yes, no, on, off, 1, 0)"))
    }

    /// The values that `flag` gets for it: none for an empty one, several for `a, b`.
    pub fn for_flag(&self, flag: &Arg) -> Result<Vec<Value>, String> {
        let name = flag.get_long().unwrap_or_default();
        let texts: Vec<String> = match self.text.trim() {
            // A script with an unset variable must not reach the default instance.
            "" if name == "data-dir" && self.origin == Origin::CommandLine => vec![String::new()],
            "" => Vec::from_iter(may_be_empty(name).then(String::new)),
            _ if is_count(flag) => vec![self.count()?.to_string()],
            _ if is_switch(flag) => vec![self.boolean()?.to_string()],
            text if flag.get_value_delimiter().is_some() => {
                text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
            }
            text => match self.number {
                // 1_000, 0x10.
                Some(number) if expected_number(flag).is_some() && text.parse::<i64>().is_err() => {
                    vec![number.to_string()]
                }
                // Blanks may be part of a secret, a path or a prefix.
                _ if is_a::<String>(flag) && (name.ends_with("token") || name.ends_with("prefix")) => {
                    vec![self.text.clone()]
                }
                _ if is_path(flag) => vec![self.text.clone()],
                _ => vec![text.to_owned()],
            },
        };
        let values: Vec<Value> = texts.iter().map(|text| self.with_text(text)).collect();
        // The parser of the command line has its own message for a flag.
        let is_typed_flag = self.origin == Origin::CommandLine && self.key == name;
        if !is_typed_flag && !is_count(flag) && !is_switch(flag) {
            values.iter().try_for_each(|value| value.check(flag))?;
        }
        Ok(values)
    }

    fn count(&self) -> Result<u8, String> {
        let count = self.text.trim().parse().ok().or_else(|| parse_bool(&self.text).map(u8::from));
        count.filter(|count| *count <= MAX_COUNT).ok_or_else(|| self.fault("expected a number from 0 to 8"))
    }

    /// Whether the parser of `flag` takes it.
    fn check(&self, flag: &Arg) -> Result<(), String> {
        let parser = flag.get_value_parser();
        let probe = clap::Command::new("probe").arg(Arg::new("value").long("value").value_parser(parser.clone()));
        let Err(error) = probe.try_get_matches_from(["probe", &format!("--value={}", self.text)]) else {
            return Ok(());
        };
        let problem = match (parser.possible_values(), expected_number(flag)) {
            (Some(all), _) => {
                format!("expected one of {}", all.map(|one| one.get_name().to_owned()).collect::<Vec<_>>().join(", "))
            }
            (_, Some(expected)) => expected.to_owned(),
            _ if is_a::<IpAddr>(flag) => "expected an IP address such as 192.0.2.1 or 2001:db8::1".to_owned(),
            _ => error.source().map_or_else(|| "not a valid value; see --help".to_owned(), ToString::to_string),
        };
        Err(self.with_text(&secrecy::shown(flag.get_long().unwrap_or_default(), &self.text)).fault(&problem))
    }
}

/// Whether an empty value of this flag has a meaning.
pub fn may_be_empty(name: &str) -> bool {
    MAY_BE_EMPTY.contains(&name)
}

/// Whether the flag is on or off.
pub fn is_switch(flag: &Arg) -> bool {
    is_a::<bool>(flag)
}

/// Whether the flag counts how often it is given.
pub fn is_count(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::Count)
}

/// Whether the flag collects its values.
pub fn is_list(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::Append)
}

/// Whether the flag names a file or a directory.
pub fn is_path(flag: &Arg) -> bool {
    is_a::<PathBuf>(flag)
}

fn is_a<T: 'static>(flag: &Arg) -> bool {
    flag.get_value_parser().type_id() == TypeId::of::<T>()
}

fn expected_number(flag: &Arg) -> Option<&'static str> {
    [
        (is_a::<u8>(flag), "expected a whole number from 0 to 255"),
        (is_a::<u16>(flag), "expected a whole number from 0 to 65535"),
        (is_a::<u32>(flag), "expected a whole number from 0 to 4294967295"),
        (is_a::<u64>(flag) || is_a::<usize>(flag), "expected a whole number, 0 or more"),
        (is_a::<i32>(flag) || is_a::<i64>(flag), "expected a whole number"),
    ]
    .into_iter()
    .find_map(|(fits, expected)| fits.then_some(expected))
}

/// The arguments that give `flag` this value.
pub fn arguments(flag: &Arg, value: &Value) -> Vec<String> {
    let name = flag.get_long().unwrap_or_default();
    match flag.get_action() {
        ArgAction::Count => vec![format!("--{name}"); value.text.parse().unwrap_or(0)],
        ArgAction::SetTrue => Vec::from_iter((value.text == "true").then(|| format!("--{name}"))),
        _ => vec![format!("--{name}={}", value.text)],
    }
}
