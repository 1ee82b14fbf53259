//! The configuration file: a YAML mapping whose keys are the flag names of `coracle server` or `coracle agent`. What the command line or the
//! environment sets wins; drop-ins (`config.yaml.d/*.yaml`, in order of their names) win over the file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches};
use serde_yaml::Value;

use super::k3s::{self, Meaning};

/// The arguments that are parsed in the end, and what is to be said about the settings once there is a log.
#[derive(Debug, Default)]
pub struct Merged {
    /// With the program's name.
    pub argv: Vec<OsString>,
    /// Settings that have no effect, each with the reason.
    pub ignored: BTreeMap<String, String>,
}

/// Puts the file's settings before the flags that were given, and our flags in the place of those of k3s. Commands other than
/// `server` and `agent` have no file.
///
/// # Errors
/// The file cannot be read or has keys that nobody knows.
pub fn merge(command: &clap::Command, argv: Vec<OsString>) -> anyhow::Result<Merged> {
    let name = argv.get(1).and_then(|name| name.to_str()).filter(|name| ["server", "agent"].contains(name));
    let Some(flags) = name.and_then(|name| command.find_subcommand(name)) else {
        return Ok(Merged { argv, ignored: BTreeMap::new() });
    };
    let mut merging = Merging { flags, ignored: BTreeMap::new(), faults: Vec::new() };
    let argv = merging.command_line(argv);
    let done = |argv, ignored| Ok(Merged { argv, ignored });
    // Whatever is wrong is reported by the real parse.
    let Ok(matches) = command.clone().try_get_matches_from(&argv) else { return done(argv, merging.ignored) };
    let Some((_, chosen)) = matches.subcommand() else { return done(argv, merging.ignored) };
    let path = chosen.get_one::<PathBuf>("config").cloned().unwrap_or_default();
    let mut from_file = Vec::new();
    for (key, (value, file)) in read(&path, is_given(chosen, "config"))? {
        match merging.setting(&key, &value, chosen) {
            Ok(more) => from_file.extend(more),
            Err(fault) => merging.faults.push(format!("{}: {fault}", file.display())),
        }
    }
    if !merging.faults.is_empty() {
        bail!("the configuration is not usable:\n  {}", merging.faults.join("\n  "));
    }
    // Behind the program and its command, so that flags on the command line win.
    let mut merged = argv;
    merged.splice(2..2, from_file);
    if let Ok(matches) = command.clone().try_get_matches_from(&merged)
        && let Some((_, chosen)) = matches.subcommand()
    {
        let more = merging.component_flags(chosen);
        drop(merged.splice(2..2, more));
    }
    done(merged, merging.ignored)
}

/// The data folder that the file or its drop-ins name.
///
/// # Errors
/// They cannot be read, or the value is no path.
pub fn data_dir(path: &Path, must_exist: bool) -> anyhow::Result<Option<PathBuf>> {
    match read(path, must_exist)?.remove("data-dir") {
        None => Ok(None),
        Some((Value::String(folder), _)) if !folder.is_empty() => Ok(Some(folder.into())),
        Some((_, file)) => bail!("{}: key \"data-dir\": expected the path of a folder", file.display()),
    }
}

/// Whether the command line or the environment sets a flag.
fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches!(matches.value_source(id), Some(ValueSource::CommandLine | ValueSource::EnvVariable))
}

struct Merging<'a> {
    /// The command whose flags may be set.
    flags: &'a clap::Command,
    ignored: BTreeMap<String, String>,
    faults: Vec<String>,
}

impl<'a> Merging<'a> {
    fn find(&self, key: &str) -> Option<&'a clap::Arg> {
        self.flags.get_arguments().find(|flag| is_called(flag, key) && key != "config")
    }

    /// Replaces flags of k3s.
    fn command_line(&mut self, argv: Vec<OsString>) -> Vec<OsString> {
        let (mut argv, mut kept) = (argv.into_iter(), Vec::new());
        kept.extend(argv.by_ref().take(2));
        while let Some(argument) = argv.next() {
            let text = argument.to_string_lossy().into_owned();
            let (name, value) = text.split_once('=').map_or((&*text, None), |(name, value)| (name, Some(value)));
            let name = name.strip_prefix("--").unwrap_or_default();
            let foreign = k3s::find(name).filter(|_| self.find(name).is_none());
            let Some((takes_value, meaning)) = foreign else {
                kept.push(argument);
                continue;
            };
            let value = match value {
                None if takes_value => argv.next().unwrap_or_default().to_string_lossy().into_owned(),
                None => "true".to_owned(),
                Some(value) => value.to_owned(),
            };
            kept.extend(self.translate(name, meaning, &Value::String(value)).unwrap_or_default());
        }
        kept
    }

    /// The flags that a key of the file stands for; none when something stronger has set it.
    fn setting(&mut self, key: &str, value: &Value, chosen: &ArgMatches) -> Result<Vec<OsString>, String> {
        // Keys of k3s may be empty.
        if let Some(flag) = self.find(key).filter(|_| !value.is_null() || k3s::find(key).is_none()) {
            let flags = as_flags(key, value, flag.get_action())?;
            return Ok(if is_given(chosen, flag.get_id().as_str()) { Vec::new() } else { flags });
        }
        if let Some((_, meaning)) = k3s::find(key) {
            return self.translate(key, meaning, value);
        }
        let known = self.flags.get_arguments().filter_map(clap::Arg::get_long).filter(|name| *name != "config");
        let likeness = |name: &&str| (strsim::jaro_winkler(key, name) * 1e6) as u32;
        let nearest = known.max_by_key(likeness).unwrap_or_default();
        Err(format!(
            "unknown key {key:?}; the nearest is {nearest:?}, and `coracle {} --help` lists all",
            self.flags.get_name()
        ))
    }

    /// What a flag of k3s with this value stands for.
    fn translate(&mut self, name: &str, meaning: Meaning, value: &Value) -> Result<Vec<OsString>, String> {
        let is_off = match value {
            Value::Null | Value::Bool(false) => true,
            Value::String(text) => text.is_empty() || text == "false",
            Value::Sequence(items) => items.is_empty(),
            _ => false,
        };
        match meaning {
            _ if is_off => Ok(Vec::new()),
            Meaning::Switch(flag) => Ok(vec![flag.into()]),
            Meaning::Flag(flag) => as_flags(flag, value, &ArgAction::Set),
            Meaning::Nothing(reason) => {
                self.ignored.insert(name.to_owned(), reason.to_owned());
                Ok(Vec::new())
            }
        }
    }

    /// Our flags for `--kubelet-arg` and its like, unless they are set themselves.
    fn component_flags(&mut self, chosen: &ArgMatches) -> Vec<OsString> {
        let mut found = Vec::new();
        for component in ["kubelet-arg", "kube-apiserver-arg", "kube-controller-manager-arg"] {
            let given = chosen.try_get_many::<String>(&component.replace('-', "_")).ok().flatten();
            for text in given.into_iter().flatten() {
                let (name, value) = text.trim_start_matches('-').split_once('=').unwrap_or((text, "true"));
                let flag = k3s::of_component(component, name, self.flags).and_then(|name| self.find(&name));
                match flag {
                    None => {
                        let reason = "Coracle has no flag of this name that means the same";
                        self.ignored.insert(format!("{component} {name}"), reason.to_owned());
                    }
                    Some(flag)
                        if is_given(chosen, flag.get_id().as_str()) && matches!(flag.get_action(), ArgAction::Set) => {}
                    Some(flag) => found.push(format!("--{}={value}", flag.get_long().unwrap_or_default()).into()),
                }
            }
        }
        found
    }
}

/// Whether a key names this flag, by its name or by the name that k3s has for it.
fn is_called(flag: &clap::Arg, key: &str) -> bool {
    flag.get_long() == Some(key) || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&key))
}

/// All settings with the file each comes from. A file that was named must exist; the default one need not.
fn read(path: &Path, must_exist: bool) -> anyhow::Result<BTreeMap<String, (Value, PathBuf)>> {
    let mut files = Vec::new();
    if must_exist || path.exists() {
        files.push(path.to_owned());
    }
    let mut dropins = path.as_os_str().to_owned();
    dropins.push(".d");
    if let Ok(dir) = std::fs::read_dir(&dropins) {
        let mut more: Vec<PathBuf> = dir.flatten().map(|entry| entry.path()).collect();
        more.retain(|p| p.extension().is_some_and(|e| e == "yaml" || e == "yml"));
        more.sort();
        files.extend(more);
    }
    let mut settings = BTreeMap::new();
    for file in files {
        let text = std::fs::read_to_string(&file).with_context(|| format!("read configuration {}", file.display()))?;
        let value: Value =
            serde_yaml::from_str(&text).with_context(|| format!("{} is not valid YAML", file.display()))?;
        let mapping = match value {
            Value::Null => continue,
            Value::Mapping(mapping) => mapping,
            _ => bail!("{}: expected a mapping of flag names to values", file.display()),
        };
        for (key, value) in mapping {
            let Value::String(key) = key else { bail!("{}: key {key:?} is not a string", file.display()) };
            settings.insert(key, (value, file.clone()));
        }
    }
    Ok(settings)
}

fn as_flags(key: &str, value: &Value, action: &ArgAction) -> Result<Vec<OsString>, String> {
    let scalar = |value: &Value| match value {
        Value::Bool(b) => Ok(b.to_string()),
        Value::Number(n) => Ok(n.to_string()),
        Value::String(s) => Ok(s.clone()),
        other => Err(format!("key {key:?}: expected a string, number, boolean or a list of them, got {other:?}")),
    };
    match (action, value) {
        (ArgAction::Count, value) => {
            let n = value.as_u64().filter(|n| *n <= 8);
            let n = n.ok_or_else(|| format!("key {key:?}: expected a number from 0 to 8, got {value:?}"))?;
            Ok((0..n).map(|_| format!("--{key}").into()).collect())
        }
        (ArgAction::Append, Value::Sequence(items)) => {
            items.iter().map(|item| Ok(format!("--{key}={}", scalar(item)?).into())).collect()
        }
        (_, Value::Sequence(_)) => Err(format!("key {key:?} takes one value, not a list")),
        (_, value) => Ok(vec![format!("--{key}={}", scalar(value)?).into()]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::{Cli, Command, ServerArgs};
    use clap::{CommandFactory, Parser};

    fn server(dir: &Path, args: &[&str]) -> anyhow::Result<ServerArgs> {
        let file = dir.join("config.yaml");
        let mut argv: Vec<OsString> = vec!["coracle".into(), "server".into(), "--config".into(), file.into()];
        argv.extend(args.iter().map(OsString::from));
        match Cli::try_parse_from(merge(&Cli::command(), argv)?.argv)?.command {
            Command::Server(args) => Ok(*args),
            other => bail!("{other:?}"),
        }
    }

    #[test]
    fn flags_win_over_drop_ins_and_these_over_the_file() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("config.yaml.d")).unwrap();
        let file =
            "node-name: file\nnode-label: [a=1, b=2]\nhttps-listen-port: 7443\ndisable-agent: true\nverbose: 2\n";
        std::fs::write(dir.path().join("config.yaml"), file).unwrap();
        std::fs::write(dir.path().join("config.yaml.d/10.yaml"), "node-name: dropin\ntls-san: one\n").unwrap();
        let args = server(dir.path(), &[]).unwrap();
        assert_eq!(args.node.node_name.as_deref(), Some("dropin"));
        assert_eq!(args.node.node_label, ["a=1", "b=2"]);
        assert_eq!((args.https_listen_port, args.disable_agent, args.node.verbose), (7443, true, 2));
        let args = server(dir.path(), &["--node-name", "flag", "--node-label", "c=3"]).unwrap();
        assert_eq!((args.node.node_name.as_deref(), args.node.node_label), (Some("flag"), vec!["c=3".to_owned()]));
    }

    #[test]
    fn every_bad_key_is_named_at_once() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("config.yaml"), "node-nmae: x\nnode-name: [a]\ndata-dir: {}\n").unwrap();
        let text = server(dir.path(), &[]).unwrap_err().to_string();
        for part in [
            "unknown key \"node-nmae\"; the nearest is \"node-name\"",
            "\"node-name\" takes one value",
            "key \"data-dir\": expected",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn a_configuration_of_k3s_works_and_what_has_no_effect_is_known() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config.yaml");
        let text = "cluster-init: true\nselinux: false\ndisable: [traefik, servicelb]\ndisable-kube-proxy: true\ndebug: true\n\
                    node-external-ip: 203.0.113.7\nkubelet-arg: [max-pods=250, sync-frequency=1m]\n\
                    kube-apiserver-arg: audit-log-path=/log\netcd-snapshot-retention: 7\n";
        std::fs::write(&file, text).unwrap();
        let argv =
            ["coracle", "server", "--config", file.to_str().unwrap(), "--datastore-endpoint", "mysql://", "--docker"];
        let merged = merge(&Cli::command(), argv.map(OsString::from).into()).unwrap();
        let ignored: Vec<_> = merged.ignored.keys().map(String::as_str).collect();
        assert_eq!(ignored, ["cluster-init", "datastore-endpoint", "docker", "kubelet-arg sync-frequency"]);
        let Command::Server(args) = Cli::try_parse_from(merged.argv).unwrap().command else { panic!() };
        assert_eq!(args.node.disable, ["traefik", "servicelb", "kube-proxy"]);
        assert_eq!((args.node.max_pods, args.node.verbose, args.snapshot_retention), (250, 1, 7));
        assert_eq!(args.node.node_external_ip.len(), 1);
        assert!(format!("{:?}", args.audit).contains("/log"));
    }

    #[test]
    fn a_named_file_must_exist() {
        let text = format!("{:#}", server(Path::new("/nonexistent"), &[]).unwrap_err());
        assert!(text.contains("read configuration /nonexistent/config.yaml"), "{text}");
    }
}
