//! Settings that are valid, but probably do not do what their author meant.
//!
//! Their meaning never changes, because a machine may already keep its data in a directory named `~`.

use std::path::{Path, PathBuf};

use coracle_common::join::JoinToken;
use coracle_schema::text::{self, resembles};
use coracle_schema::yaml::Slip;

use super::sources::{Environment, find_flag, variable, variable_of};
use super::value::{Layer, Origin, Value, is_path};
use crate::configuration::CONFIG;
use crate::configuration::k3s::keys;

const QUOTES: [char; 5] = ['"', '\'', '\u{201c}', '\u{201e}', '\u{2018}'];

/// One such setting. The text names its place and the correction, and never a secret.
#[derive(Debug, Clone)]
pub struct Doubt {
    pub text: String,
    /// A certain mistake stops a first start. Everything else is a finding.
    pub is_certain: bool,
}

impl Doubt {
    fn certain(text: String) -> Doubt {
        Doubt { text, is_certain: true }
    }

    fn possible(text: String) -> Doubt {
        Doubt { text, is_certain: false }
    }
}

/// All doubts about a start with these `flags`. `replaced` is [`super::file::Files::replaced`].
pub fn find(server: &clap::Command, flags: &Layer, replaced: &[Value], environment: Environment<'_>) -> Vec<Doubt> {
    let mut doubts = of_paths(server, flags);
    doubts.extend(["token", "agent-token"].into_iter().filter_map(|name| of_token_file(flags, name)));
    doubts.extend(of_placeholders(server, flags));
    doubts.extend(of_volume_backup(flags));
    for value in replaced {
        let problem = "the file sets this key again, and only the last value counts; merge them";
        doubts.push(Doubt::certain(format!("{}: {problem}", value.place())));
    }
    let config = super::last_path(flags, "config");
    doubts.extend(of_drop_ins(config.as_deref().unwrap_or(Path::new(CONFIG))));
    let registries = find_flag(server, "private-registry").and_then(|flag| flag.get_default_values().first());
    let registries = registries.and_then(|path| path.to_str()).unwrap_or_default();
    for (name, default) in [("config", CONFIG), ("private-registry", registries)] {
        match super::last_path(flags, name) {
            // The user has chosen it among its neighbours.
            Some(named) if named.exists() => {}
            named => doubts.extend(of_file_name(named.as_deref().unwrap_or(Path::new(default)))),
        }
    }
    // An `Environment` cannot be listed, and may be that of another process.
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let names = names.filter(|name| environment(name).is_some_and(|value| !value.is_empty()));
    doubts.extend(names.filter_map(|name| of_variable(server, &name)));
    doubts
}

/// Paths that only a shell would understand, or that depend on the working directory.
pub fn of_paths(command: &clap::Command, flags: &Layer) -> Vec<Doubt> {
    let paths = flags.iter().filter(|(name, _)| find_flag(command, name).is_some_and(is_path));
    paths.flat_map(|(_, values)| values).filter_map(of_path).collect()
}

fn of_path(value: &Value) -> Option<Doubt> {
    let path = value.text.as_str();
    if path.starts_with(['~', '$']) || path.contains("/$") || path.contains("${") {
        return Some(Doubt::certain(value.fault("~ and variables are not expanded; write the absolute path")));
    }
    if path.starts_with(QUOTES) {
        return Some(Doubt::certain(value.fault("the quotation marks are part of the path; remove them")));
    }
    if path.trim() != path {
        return Some(Doubt::possible(value.fault("the surrounding whitespace is part of the path; remove it")));
    }
    // A hyphen is the standard output.
    if matches!(value.origin, Origin::File { .. }) && !path.starts_with('/') && path != "-" {
        let problem = "this is a path below the working directory, which is / for a service; write an absolute path";
        return Some(Doubt::possible(value.fault(problem)));
    }
    None
}

/// Adds the slips on lines that have no certain mistake yet.
pub fn add_slips(doubts: &mut Vec<Doubt>, slips: Vec<(PathBuf, Slip)>) {
    for (path, slip) in slips {
        let place = format!("{}: line {}:", path.display(), slip.line);
        if !doubts.iter().any(|doubt| doubt.is_certain && doubt.text.starts_with(&place)) {
            doubts.push(Doubt::certain(text::Error::from(slip).in_file(&path).to_string()));
        }
    }
}

/// Values other than paths that a shell or a template engine should have replaced.
fn of_placeholders(server: &clap::Command, flags: &Layer) -> Vec<Doubt> {
    let others = flags.iter().filter(|(name, _)| !find_flag(server, name).is_some_and(is_path));
    let values = others.flat_map(|(_, values)| values).filter(|value| has_placeholder(&value.text));
    let problem = "variables are not expanded, so the text counts literally; write the value itself, \
                   but rotate a secret that is already in use";
    values.map(|value| Doubt::possible(format!("{}: {problem}", value.place()))).collect()
}

fn has_placeholder(text: &str) -> bool {
    let is_of_name = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    let is_variable = text.strip_prefix('$').is_some_and(|name| !name.is_empty() && name.chars().all(is_of_name));
    let encloses = |open: &str, close: &str| text.split_once(open).is_some_and(|(_, rest)| rest.contains(close));
    is_variable || encloses("${", "}") || encloses("$(", ")") || encloses("{{", "}}")
}

/// A schedule or a retention for backups that are never made. `volume-backup: false` is deliberate.
fn of_volume_backup(flags: &Layer) -> Option<Doubt> {
    if flags.get("volume-backup").is_some_and(|values| !values.is_empty()) {
        return None;
    }
    let is_plan = |name: &str| name == "volume-backup-schedule-cron" || name.starts_with("volume-backup-keep-");
    let mut values = flags.iter().filter(|(name, _)| is_plan(name.as_str())).filter_map(|(_, values)| values.last());
    let value = values.find(|value| !value.text.is_empty())?;
    Some(Doubt::possible(value.fault("no volume is backed up without volume-backup; set it to s3 or a directory")))
}

/// A token file that does not yield the token that it seems to hold. `name` is `token` or `agent-token`.
fn of_token_file(flags: &Layer, name: &str) -> Option<Doubt> {
    let file = flags.get(&format!("{name}-file"))?.last()?;
    let content = token_in(file)?;
    if let Some(token) = flags.get(name).and_then(|values| values.last()) {
        let problem = format!("it is not used, because {} is also set; remove one of them", token.place());
        return (token.text.trim() != content).then(|| Doubt::possible(file.fault(&problem)));
    }
    if content.is_empty() {
        return Some(Doubt::certain(file.fault("the file is empty; write the token into it, or remove the setting")));
    }
    let problem = "all lines and quotation marks in the file are part of the token; it should hold only the token";
    (content.contains('\n') || content.starts_with(QUOTES)).then(|| Doubt::possible(file.fault(problem)))
}

/// A token with which a server could not join. That of a first server is a secret of its own choice, which may come from k3s.
pub fn of_join_token(flags: &Layer) -> Option<Doubt> {
    let last = |name: &str| flags.get(name).and_then(|values| values.last()).filter(|value| !value.text.is_empty());
    let given = last("token").map(|value| (value, value.text.clone()));
    let (value, token) = given.or_else(|| last("token-file").and_then(|file| Some((file, token_in(file)?))))?;
    let is_for_joining = token.starts_with("K10") || (last("server").is_some() && !token.is_empty());
    let error = JoinToken::parse(&token).err().filter(|_| is_for_joining)?;
    Some(Doubt::certain(format!("{}: {error}", value.place())))
}

/// A pipe or a terminal is not read, because it yields the token only once.
fn token_in(file: &Value) -> Option<String> {
    let path = Some(Path::new(&file.text)).filter(|path| path.is_file())?;
    text::read_trimmed(path).ok()
}

/// Files that were probably meant to be the optional file `path`.
pub fn of_file_name(path: &Path) -> Vec<Doubt> {
    let mut doubts = Vec::from_iter(of_link(path));
    let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
    for other in entries(path.parent().unwrap_or(path)) {
        let name = lower_name(&other);
        let start = name.rsplit_once('.').map_or(name.as_str(), |(start, _)| start);
        let is_similar = start.strip_prefix(&stem).is_some_and(|rest| ["", ".yaml", ".yml"].contains(&rest));
        if is_similar && text::is_misnamed(&other) && other.canonicalize().ok() != path.canonicalize().ok() {
            // `config` may be a kubeconfig, and `config.json` may be Docker's.
            let is_yaml = name.split('.').any(|part| matches!(part, "yaml" | "yml"));
            doubts.push(Doubt { text: not_read(&other, path), is_certain: is_yaml && !path.exists() });
        }
    }
    doubts
}

/// Files and folders that were probably meant to be drop-ins of `config`.
fn of_drop_ins(config: &Path) -> Vec<Doubt> {
    let folder = config.with_added_extension("d");
    let mut doubts = Vec::new();
    for other in ["d", "yml.d"].map(|ending| config.with_extension(ending)) {
        if !entries(&other).is_empty() && other.canonicalize().ok() != folder.canonicalize().ok() {
            doubts.push(Doubt::possible(not_read(&other, &folder)));
        }
    }
    for path in entries(&folder) {
        let name = lower_name(&path);
        let stem = name.split('.').next().unwrap_or_default();
        if stem.is_empty() || stem == "readme" {
            continue;
        }
        if text::has_extension(&path, &["yaml", "yml"]) {
            doubts.extend(of_link(&path));
        } else if text::is_misnamed(&path) {
            doubts.push(Doubt::possible(not_read(&path, &folder.join(format!("{stem}.yaml")))));
        }
    }
    doubts
}

/// A variable that nothing reads, but whose name resembles a flag of `server` or that flag's variable.
pub fn of_variable(server: &clap::Command, name: &str) -> Option<Doubt> {
    let typed = name.strip_prefix("CORACLE_")?;
    let flags: Vec<(&str, String)> =
        server.get_arguments().filter_map(|flag| Some((flag.get_long()?, variable(flag)?))).collect();
    let is_of_k3s = |key: &str| variable_of(key) == name && flags.iter().all(|(flag, _)| *flag != key);
    if flags.iter().any(|(_, known)| known == name) || keys::all().any(|key| is_of_k3s(key.name)) {
        return None;
    }
    let (_, meant) = flags
        .iter()
        .find(|(flag, known)| resembles(typed, flag) || resembles(typed, known.trim_start_matches("CORACLE_")))?;
    Some(Doubt::possible(format!("the variable {name} is not read; the nearest is {meant}")))
}

fn of_link(path: &Path) -> Option<Doubt> {
    let target = path.read_link().ok()?;
    let text =
        format!("{} links to {}, which is missing; correct or remove the link", path.display(), target.display());
    (!path.exists()).then(|| Doubt::certain(text))
}

fn not_read(found: &Path, expected: &Path) -> String {
    format!("{} is not read; move its contents to {}", found.display(), expected.display())
}

fn lower_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().trim().to_lowercase()
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
