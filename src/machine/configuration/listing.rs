//! The settings as `show-config`, `coracle report` and `/flagz` show them.

use std::collections::BTreeMap;
use std::path::Path;

use clap::CommandFactory;

use super::value::{Origin, Value};
use super::{Class, Configuration};
use crate::configuration::flags::Start;
use crate::configuration::secrecy;

/// Variables that are settings without a flag. Those of proxies also count in lower case.
const VARIABLES: &str = "ALL_PROXY AWS_ACCESS_KEY_ID AWS_PROFILE AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN \
    AWS_SHARED_CREDENTIALS_FILE CONTAINERD_HTTPS_PROXY CONTAINERD_HTTP_PROXY CONTAINERD_NO_PROXY \
    CORACLE_SNAPSHOT_PASSPHRASE HTTPS_PROXY HTTP_PROXY NO_PROXY";

impl Configuration {
    /// Whether a variable is a setting without a flag.
    pub fn reads_variable(name: &str) -> bool {
        let is_meant = |known: &str| known == name || (known.ends_with("_PROXY") && known.eq_ignore_ascii_case(name));
        VARIABLES.split(' ').any(is_meant)
    }

    /// `variable=` lines for those of this process that have an effect but no flag, without secrets.
    pub fn variables() -> Vec<String> {
        let describe = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            let name = name.into_string().ok()?;
            Self::reads_variable(&name)
                .then(|| format!("variable={name}: {}", secrecy::shown(&name, &value.to_string_lossy())))
        };
        std::env::vars_os().filter_map(describe).collect()
    }

    /// `NAME: VALUE (SOURCE)` for each value that is in effect, without secrets.
    pub fn values(&self) -> Vec<String> {
        let main_file = self.value("config").map(|value| Path::new(&value.text));
        let describe = |name: &str, value: &Value| {
            let shown = secrecy::shown(name, &value.text);
            let shown = if shown.is_empty() || shown.trim() != shown { format!("{shown:?}") } else { shown };
            format!("{name}: {shown} ({})", source(name, value, main_file))
        };
        self.flags.iter().flat_map(|(name, values)| values.iter().map(move |value| describe(name, value))).collect()
    }

    /// The flags that are set or have a default, without secrets. The values of a list are joined by commas.
    pub fn shown_flags(&self) -> BTreeMap<String, String> {
        let mut shown = BTreeMap::new();
        let cli = Start::command();
        for flag in cli.find_subcommand(self.role.name()).into_iter().flat_map(clap::Command::get_arguments) {
            let Some(name) = flag.get_long() else { continue };
            let values: Vec<String> = match self.flags.get(name) {
                Some(given) => given.iter().map(|value| secrecy::shown(name, &value.text)).collect(),
                None => flag.get_default_values().iter().map(|value| value.to_string_lossy().into_owned()).collect(),
            };
            if !values.is_empty() {
                shown.insert(name.to_owned(), values.join(","));
            }
        }
        shown
    }

    /// `set=` lines for [`Configuration::values`], then `moot=` and `unsupported=` lines for the settings without effect.
    pub fn listing(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.values().iter().map(|value| format!("set={value}")).collect();
        for (setting, note) in &self.notes {
            let class = if note.class == Class::Moot { "moot" } else { "unsupported" };
            lines.push(format!("{class}={setting}: {}", note.reason));
        }
        lines.extend(self.dropped.iter().map(|fault| format!("unsupported={fault}")));
        lines.extend(self.doubts.iter().map(|doubt| format!("doubtful={doubt}")));
        lines
    }
}

fn source(name: &str, value: &Value, main_file: Option<&Path>) -> String {
    let place = match &value.origin {
        Origin::CommandLine => "flag".to_owned(),
        Origin::Variable(variable) => format!("environment variable {variable}"),
        Origin::File { path, line } => {
            let is_drop_in = main_file != Some(path.as_path())
                && path.parent().and_then(Path::extension).is_some_and(|end| end == "d");
            format!("{} {}, line {line}", if is_drop_in { "drop-in" } else { "file" }, path.display())
        }
    };
    if value.key == name { place } else { format!("{place}, as {}", value.key) }
}
