//! What kubectl's arguments say about the cluster, and whether they change it.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::verbs::is_verb;
use crate::cli::choice::{Effect, Reach, Request};
use crate::cli::instance::Lookup;

/// Commands that need no note about their cluster. A shell may run them at each start or key.
const SILENT: [&str; 8] =
    ["", "__complete", "__completeNoDesc", "completion", "help", "kustomize", "options", "plugin"];
/// Every command that is in neither list may change something, as may a plug-in.
const READS: [&str; 22] = [
    "api-resources",
    "api-versions",
    "apply view-last-applied",
    "auth can-i",
    "auth whoami",
    "cluster-info",
    "config current-context",
    "config get-clusters",
    "config get-contexts",
    "config get-users",
    "config view",
    "describe",
    "diff",
    "events",
    "explain",
    "get",
    "logs",
    "rollout history",
    "rollout status",
    "top",
    "version",
    "wait",
];
/// The flags without a value that may precede the command. kubectl takes the word after any other for its value.
const SWITCHES: [&str; 6] = [
    "--disable-compression",
    "--help",
    "--insecure-skip-tls-verify",
    "--match-server-version",
    "--warnings-as-errors",
    "-h",
];

/// The arguments before `--`, behind which the command of a pod begins.
pub struct Arguments<'a>(Vec<&'a OsStr>);

impl<'a> Arguments<'a> {
    pub fn new(all: &'a [OsString]) -> Self {
        Arguments(all.iter().map(OsString::as_os_str).take_while(|word| *word != "--").collect())
    }

    pub fn request(&self, lookup: &'a Lookup) -> Request<'a> {
        let context = match self.command() {
            // The command belongs to the kubeconfig that has this context.
            ["config", "use-context" | "use", name] => Some(name),
            _ => self.value("--context").and_then(OsStr::to_str),
        };
        let context = context.filter(|name| !name.is_empty());
        let kubeconfig = self.value("--kubeconfig").filter(|file| !file.is_empty()).map(Path::new);
        // These flags choose the cluster themselves, and take only the credential from the kubeconfig.
        let names_server =
            self.is_built_in() && ["--server", "-s", "--cluster"].iter().any(|it| self.value(it).is_some());
        let is_quiet = names_server || SILENT.contains(&self.command()[0]);
        let effect = if is_quiet || self.only_reads() { Effect::Read } else { Effect::Change };
        Request { lookup, kubeconfig, context, effect, reach: Reach::Kubectl, is_quiet }
    }

    /// Whether the command is about the kubeconfig itself.
    pub fn is_config(&self) -> bool {
        self.command()[0] == "config"
    }

    /// The flags of a plug-in may have other meanings.
    fn is_built_in(&self) -> bool {
        let [verb, ..] = self.command();
        is_verb(verb) || verb == "certificate"
    }

    fn only_reads(&self) -> bool {
        let [verb, second, _] = self.command();
        let is_harmless =
            |word: &&OsStr| ["--help", "-h", "--dry-run=client", "--dry-run=server"].iter().any(|it| word == it);
        READS.contains(&verb)
            || READS.contains(&format!("{verb} {second}").as_str())
            || (self.is_built_in() && self.0.iter().any(is_harmless))
    }

    /// The first three words that are neither flags nor their values.
    fn command(&self) -> [&'a str; 3] {
        let mut words = self.0.iter().copied().map(|word| word.to_str().unwrap_or("?"));
        [(); 3].map(|()| {
            while let Some(word) = words.next() {
                if !word.starts_with('-') {
                    return word;
                }
                let has_own_value = word.contains('=') || (!word.starts_with("--") && word.len() > 2);
                if !has_own_value && !SWITCHES.contains(&word) {
                    words.next();
                }
            }
            ""
        })
    }

    /// The last value of a flag.
    fn value(&self, flag: &str) -> Option<&'a OsStr> {
        self.0.iter().copied().enumerate().rev().find_map(|(index, word)| {
            match word.as_bytes().strip_prefix(flag.as_bytes())? {
                [] => self.0.get(index + 1).copied(),
                [b'=', value @ ..] => Some(OsStr::from_bytes(value)),
                _ => None,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> (Effect, Option<String>, Option<String>) {
        let words = Vec::from_iter(line.split_whitespace().map(OsString::from));
        let lookup = Lookup::new(None, None);
        let Request { effect, kubeconfig, context, .. } = Arguments::new(&words).request(&lookup);
        (effect, kubeconfig.map(|file| file.display().to_string()), context.map(str::to_owned))
    }

    #[test]
    fn flags_count_only_before_the_command_of_a_pod() {
        assert_eq!(read("get pods --kubeconfig x").1.as_deref(), Some("x"));
        assert_eq!(read("--context=a get pods --context b").2.as_deref(), Some("b"));
        assert_eq!(read("config use-context work").2.as_deref(), Some("work"));
        assert_eq!(read("exec p -- app --kubeconfig x --help"), (Effect::Change, None, None));
        assert_eq!(read("delete pod p --kubeconfigs x --context= --kubeconfig="), (Effect::Change, None, None));
    }

    #[test]
    fn a_command_changes_something_unless_it_is_known_not_to() {
        for line in [
            "",
            "-n delete get pods",
            "-nshop logs web",
            "rollout -n a status b",
            "delete -h",
            "run a --dry-run=client",
        ] {
            assert_eq!(read(line).0, Effect::Read, "{line}");
        }
        for line in [
            "-n get delete pod p",
            "--insecure-skip-tls-verify delete get",
            "rollout restart status",
            "apply -f a --dry-run=none",
            "config delete-context a",
            "cnpg psql -h db -s a",
        ] {
            assert_eq!(read(line).0, Effect::Change, "{line}");
        }
    }
}
