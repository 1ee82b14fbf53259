//! Adds the earlier settings that a run neither replaces nor removes. Secret values are never printed.

use super::error::InstallError;
use super::options::Options;
use super::quoting::quote;
use super::settings::{Flag, Schema, Settings};
use crate::cli::client::print_line;

/// They apply to one start only.
const NEVER_KEPT: [&str; 2] = ["cluster-reset", "cluster-reset-restore-path"];
/// Without these, the service would lose its cluster.
const KEPT_BY_RESET: [&str; 5] = ["data-dir", "config", "server", "token", "agent-token"];
/// The report shows the earlier values of these flags, because a user may have meant to add to them.
const SHOWN: [&str; 5] = ["data-dir", "disable", "node-label", "node-taint", "tls-san"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Keep,
    Replace,
    Remove,
}

struct Merge<'a> {
    options: &'a Options,
    given_keys: Vec<String>,
    /// The names of the settings that stay.
    kept: Vec<String>,
}

/// Returns the settings of the service, and prints what changes.
pub fn run(schema: &Schema, options: &Options, given: &Settings, saved: Settings) -> Result<Settings, InstallError> {
    let mut merge = Merge { options, given_keys: given.keys(schema), kept: Vec::new() };
    if let Some(key) = options.unset.iter().find(|key| merge.given_keys.contains(key)) {
        return Err(InstallError::SetAndUnset(key.clone()));
    }
    let saved_keys = saved.keys(schema);
    for key in options.unset.iter().filter(|key| !saved_keys.iter().any(|saved| covers(key, saved))) {
        print_line(format_args!("warning: --unset {key}: the service has no such setting"));
    }
    let mut merged = Settings { flags: merge.flags(&given.flags, &saved.flags), ..given.clone() };
    for (name, value) in saved.variables {
        if given.variables.get(&name) != Some(&value) && merge.keeps(&schema.key(&name), &name) {
            merged.variables.insert(name, value);
        }
    }
    merged.foreign = saved.foreign;
    merged.foreign.retain(|(name, _)| merge.keeps(&schema.key(name), name));
    if !merge.kept.is_empty() {
        let kept = merge.kept.join(" ");
        print_line(format_args!("keeping the earlier settings {kept} (to remove one, add --unset NAME)"));
    }
    Ok(merged)
}

impl Merge<'_> {
    fn fate(&self, key: &str) -> Fate {
        if self.given_keys.iter().any(|given| covers(given, key)) {
            Fate::Replace
        } else if self.options.unset.iter().any(|unset| covers(unset, key))
            || NEVER_KEPT.contains(&key)
            || (self.options.resets && !KEPT_BY_RESET.contains(&key))
        {
            Fate::Remove
        } else {
            Fate::Keep
        }
    }

    /// Reports the fate of a setting under its `label`, and returns whether it stays.
    fn keeps(&mut self, key: &str, label: &str) -> bool {
        let fate = self.fate(key);
        match fate {
            Fate::Keep if self.kept.iter().any(|kept| kept == label) => {}
            Fate::Keep => self.kept.push(label.to_owned()),
            Fate::Replace => print_line(format_args!("replacing the earlier setting {label}")),
            Fate::Remove => print_line(format_args!("removing the earlier setting {label}")),
        }
        fate == Fate::Keep
    }

    /// A flag keeps its position, so that repeating it restarts nothing.
    fn flags(&mut self, given: &[Flag], saved: &[Flag]) -> Vec<Flag> {
        let (mut merged, mut placed, mut keeps_any) = (Vec::new(), Vec::new(), false);
        for flag in saved.iter().filter(|flag| !flag.names_lost_token()) {
            let (key, mut label) = (flag.key.as_str(), format!("--{}", flag.key));
            if self.fate(key) == Fate::Replace {
                if placed.contains(&key) {
                    continue;
                }
                placed.push(key);
                merged.extend(given.iter().filter(|flag| flag.key == key).cloned());
                // The file of a token is named again later.
                if words_of(key, given) == words_of(key, saved) || ["token", "agent-token"].contains(&key) {
                    continue;
                }
                if SHOWN.contains(&key) {
                    label = words_of(key, saved).trim_end().to_owned();
                }
            }
            if self.keeps(key, &label) {
                merged.push(flag.clone());
                keeps_any = true;
            }
        }
        if !keeps_any {
            return given.to_vec();
        }
        merged.extend(given.iter().filter(|flag| !placed.contains(&flag.key.as_str())).cloned());
        merged
    }
}

/// `kubelet-arg` covers `kubelet-arg:max-pods`.
fn covers(named: &str, key: &str) -> bool {
    key == named || key.split(':').next() == Some(named)
}

fn words_of(key: &str, flags: &[Flag]) -> String {
    flags.iter().filter(|flag| flag.key == key).map(|flag| quote(&flag.words)).collect()
}
