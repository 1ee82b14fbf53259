//! The settings of k3s and of upstream's components that are no flags of `coracle`: what stands for each, or why it has no effect.
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`keys`] | flags and configuration keys of k3s |
//! | [`components`] | values of `kubelet-arg` and its like |
//! | [`kubelet_config`] | the fields of a `KubeletConfiguration`, as flags of the kubelet |
//! | [`containerd`] | containerd's configuration, as flags of the built-in runtime |
//! | `template` | the syntax of that file |
//! | [`commands`] | `k3s ctr images` and its like |

pub mod commands;
pub mod components;
pub mod containerd;
pub mod keys;
pub mod kubelet_config;
mod template;

use coracle_schema::text::parse_bool;

const NO_EQUIVALENT: &str = "Coracle has no equivalent setting";
const TUNING: &str = "it tunes a mechanism that Coracle does not have";

/// How much it matters that a setting has no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Nothing is missing. It is logged once.
    Moot,
    /// The user does not get what it stands for. It is a finding of `coracle status`.
    Unsupported,
    /// Unsupported, and the cluster would not be the one that the user means: none is founded or joined with it.
    Misleading,
}

/// What a setting comes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Meaning {
    /// This flag of ours, with the same value.
    Flag(&'static str),
    /// When it is on, this flag of ours with this value.
    Switch(&'static str, &'static str),
    /// Its values are flags of a component of upstream.
    Component,
    /// It has no effect, for this reason.
    NoEffect(Class, &'static str),
}

/// Settings with one meaning.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// Separated by blanks.
    names: &'static str,
    meaning: Meaning,
    /// Values that describe what Coracle does anyway, separated by blanks. One that ends in `:` is the scheme of a URL.
    /// One that begins with `+` or `-` is a gate that is on or off.
    harmless: &'static str,
}

impl Row {
    const fn new(names: &'static str, meaning: Meaning) -> Row {
        Row { names, meaning, harmless: "" }
    }

    const fn unless(self, harmless: &'static str) -> Row {
        Row { harmless, ..self }
    }

    /// What the setting comes to with this value. A list is harmless if each item is.
    pub fn meaning(&self, value: &str) -> Meaning {
        let is_harmless = |item: &str| {
            let same = |known: &str| match known {
                "true" | "false" => parse_bool(item) == parse_bool(known),
                _ if known.ends_with(':') => item.trim().starts_with(known),
                _ if known.starts_with(['+', '-']) => {
                    let (name, state) = item.split_once('=').unwrap_or((item, "true"));
                    name.trim() == &known[1..] && parse_bool(state.trim()) == Some(known.starts_with('+'))
                }
                _ => known.eq_ignore_ascii_case(item.trim()),
            };
            self.harmless.split_whitespace().any(same)
        };
        if value.split(',').all(is_harmless) {
            return Meaning::NoEffect(Class::Moot, "this is already Coracle's behaviour");
        }
        self.meaning
    }

    /// Whether turning this switch off requests something.
    pub fn is_on_by_default(&self) -> bool {
        self.harmless == "true"
    }
}

const fn flag(names: &'static str, ours: &'static str) -> Row {
    Row::new(names, Meaning::Flag(ours))
}

const fn moot(names: &'static str, reason: &'static str) -> Row {
    Row::new(names, Meaning::NoEffect(Class::Moot, reason))
}

const fn unsupported(names: &'static str, reason: &'static str) -> Row {
    Row::new(names, Meaning::NoEffect(Class::Unsupported, reason))
}

const fn misleading(names: &'static str, reason: &'static str) -> Row {
    Row::new(names, Meaning::NoEffect(Class::Misleading, reason))
}

/// Whether the installer has linked Coracle's directories to those of k3s.
pub fn replaces_k3s() -> bool {
    let is_linked = |link: &str| std::fs::read_link(link).is_ok_and(|target| target.as_os_str() == "rancher/k3s");
    is_linked("/etc/coracle") && is_linked(coracle_node::DATA_DIR)
}

#[cfg(test)]
mod tests;
