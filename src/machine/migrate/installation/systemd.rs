//! The command and the environment of a unit, as systemd.syntax(7), systemd.service(5) and systemd.exec(5) define them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_schema::text::{self, Error};

use super::{Init, Service, Variables, below, entries, file_name, is_name, may_run_k3s, read_optional};
use crate::report::Report;

/// The weakest first.
const FOLDERS: [&str; 5] = ["lib", "usr/lib", "usr/local/lib", "run", "etc"];
/// What the units of k3s's installers run or require, and Coracle does not need.
const STOCK: [&str; 5] = ["br_netfilter", "modprobe overlay", "nm-cloud-setup", "/tmp/k3s.", "coracle"];
/// What Coracle's unit waits for too.
const STOCK_TARGETS: [&str; 3] = ["network-online.target", "network.target", "remote-fs.target"];
/// Commands, dependencies and limits. No installer of k3s sets these limits by default.
const NOT_COPIED: &str = "ExecStartPre ExecStartPost ExecCondition Requires Requisite RequiresMountsFor BindsTo PartOf OnFailure \
    AllowedCPUs CPUAffinity CPUQuota CPUWeight IOWeight MemoryHigh MemoryLimit MemoryLow MemoryMax MemoryMin Nice Slice";

/// The values of each key. An empty assignment resets the list.
struct Unit(BTreeMap<String, Vec<String>>);

impl Unit {
    fn read(service: &Service) -> Result<Unit, Error> {
        let mut keys = BTreeMap::<String, Vec<String>>::new();
        for path in [&service.file].into_iter().chain(service.drop_ins.iter().filter(|path| path.is_file())) {
            let mut is_in_section = false;
            for line in lines(&text::read_lossy(path)?, " ") {
                if line.starts_with('[') {
                    is_in_section = line == "[Service]" || line == "[Unit]";
                } else if let Some((key, value)) = line.split_once('=').filter(|_| is_in_section) {
                    let values = keys.entry(key.trim().to_owned()).or_default();
                    if value.is_empty() { values.clear() } else { values.push(value.trim().to_owned()) }
                }
            }
        }
        Ok(Unit(keys))
    }

    fn values(&self, key: &str) -> &[String] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }
}

pub(super) fn services(root: &Path) -> Vec<Service> {
    let merged = |subfolder: &str| -> Vec<PathBuf> {
        let paths = FOLDERS.iter().flat_map(|top| entries(&root.join(top).join("systemd/system").join(subfolder)));
        paths.map(|path| (file_name(&path).to_owned(), path)).collect::<BTreeMap<_, _>>().into_values().collect()
    };
    let all = merged("");
    let describe = |file: &PathBuf| {
        let unit = file_name(file);
        let name = unit.strip_suffix(".service").filter(|_| may_run_k3s(file))?.to_owned();
        let mut drop_ins = merged(&format!("{unit}.d"));
        drop_ins.retain(|path| file_name(path).ends_with(".conf"));
        let is_enabled = all.iter().any(|it| file_name(it).ends_with(".wants") && it.join(unit).is_symlink());
        Some(Service {
            init: Init::Systemd,
            name,
            file: file.clone(),
            drop_ins,
            environment_files: Vec::new(),
            is_enabled,
        })
    };
    all.iter().filter_map(describe).collect()
}

/// Also fills in the environment files of `service`.
pub(super) fn command(root: &Path, host_name: &str, service: &mut Service) -> Result<(Vec<String>, Variables), Error> {
    let (unit, name) = (Unit::read(service)?, service.name.clone());
    let (full_name, short_host) = (format!("{name}.service"), host_name.split('.').next().unwrap_or_default());
    let specifiers =
        [("%N", &*name), ("%p", &*name), ("%n", &*full_name), ("%H", host_name), ("%l", short_host), ("%h", "/root")];
    let resolve = |value: &String| {
        let replace = |part: &str| specifiers.iter().fold(part.to_owned(), |part, (from, to)| part.replace(from, to));
        value.split("%%").map(replace).collect::<Vec<_>>().join("%")
    };
    let mut variables = Variables::new();
    for word in unit.values("Environment").iter().flat_map(|value| words(&resolve(value))) {
        variables.extend(word.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    for pattern in unit.values("EnvironmentFile").iter().map(resolve) {
        for path in matching(&below(root, pattern.trim_start_matches('-'))) {
            let Some(content) = read_optional(&path)? else { continue };
            variables.extend(lines(&content, "").iter().filter_map(|line| assignment(line)));
            service.environment_files.push(path);
        }
    }
    let line = unit.values("ExecStart").last().map(resolve).unwrap_or_default();
    let command =
        words(line.trim_start_matches(['-', '+', '!'])).iter().flat_map(|it| expand(it, &variables)).collect();
    Ok((command, variables))
}

/// `scripts` are disarmed before k3s stops. Commands are not quoted, since they may contain secrets.
pub(super) fn check(service: &Service, scripts: &[PathBuf], report: &mut Report) -> Result<(), Error> {
    let (unit, name) = (Unit::read(service)?, &service.name);
    for key in ["ExecStop", "ExecStopPost"] {
        let is_disarmed =
            |line: &String| scripts.iter().any(|script| script == Path::new(line.trim_start_matches('-')));
        if !unit.values(key).iter().all(is_disarmed) {
            let text = "it would run in the middle of the migration, while volumes are mounted";
            let remedy =
                format!("remove it from the file that `systemctl cat {name}` shows, and run `systemctl daemon-reload`");
            report.blocks("unit", format!("{key} of {name}.service"), text, remedy);
        }
    }
    let is_set = |key: &&str| unit.values(key).iter().any(|line| !STOCK.iter().any(|stock| line.contains(stock)));
    let names_other_unit = |key: &&str| {
        unit.values(key).iter().flat_map(|line| line.split_whitespace()).any(|other| !STOCK_TARGETS.contains(&other))
    };
    for key in NOT_COPIED.split(' ').filter(is_set).chain(["After", "Wants"].into_iter().filter(names_other_unit)) {
        let remedy = "if it is still needed, add it to Coracle's unit with `systemctl edit` before the next boot";
        report.differs("unit", format!("{key} of {name}.service"), "Coracle's unit does not have it", remedy);
    }
    Ok(())
}

/// Reports the services that stop together with k3s, such as one that drains the node.
pub(super) fn check_dependents(root: &Path, k3s: &Service, report: &mut Report) {
    let name = format!("{}.service", k3s.name);
    for service in services(root) {
        // Another program's unit that cannot be read must not prevent the check.
        let Ok(unit) = Unit::read(&service) else { continue };
        let lines = ["Requires", "Requisite", "BindsTo", "PartOf"].into_iter().flat_map(|key| unit.values(key));
        if lines.flat_map(|line| line.split_whitespace()).any(|word| word == name) {
            let subject = format!("{}.service", service.name);
            if service.is_enabled && ["ExecStop", "ExecStopPost"].iter().any(|key| !unit.values(key).is_empty()) {
                let text = "it stops with k3s, so its stop command would run in the middle of the migration";
                report.blocks(
                    "unit",
                    subject,
                    text,
                    format!("remove {name} from it, and run `systemctl daemon-reload`"),
                );
            } else {
                report.differs(
                    "unit",
                    subject,
                    "it stops with k3s",
                    "afterwards, make it depend on Coracle's unit, and start it",
                );
            }
        }
    }
}

/// The files of a path whose last part may have one `*`.
fn matching(pattern: &Path) -> Vec<PathBuf> {
    let Some((start, end)) = file_name(pattern).split_once('*') else { return vec![pattern.to_owned()] };
    let fits = |path: &PathBuf| file_name(path).starts_with(start) && file_name(path).ends_with(end);
    entries(&pattern.with_file_name("")).into_iter().filter(fits).collect()
}

/// Without comments, which may also interrupt a continued line. `joint` replaces the backslash of such a line.
fn lines(content: &str, joint: &str) -> Vec<String> {
    let (mut lines, mut current) = (Vec::new(), String::new());
    for line in content.lines().chain([""]).filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        match line.strip_suffix('\\') {
            Some(start) => current.extend([start, joint]),
            None => lines.push((std::mem::take(&mut current) + line).trim().to_owned()),
        }
    }
    lines
}

/// A line of an environment file. Quotes count only at the start of the value, and directly after other quotes.
fn assignment(line: &str) -> Option<(String, String)> {
    let (name, rest) = line.split_once('=').filter(|(name, _)| is_name(name.trim()))?;
    let (mut value, mut quote, mut is_plain) = (String::new(), None, false);
    let mut letters = rest.trim().chars().peekable();
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (None, '\'' | '"') if !is_plain => quote = Some(letter),
            (Some(open), _) if open == letter => quote = None,
            (Some('"'), '\\') => value.push(letters.next_if(|next| "\"\\`$".contains(*next)).unwrap_or(letter)),
            (None, '\\') => value.extend(letters.next()),
            _ => {
                is_plain |= quote.is_none();
                value.push(letter);
            }
        }
    }
    Some((name.trim().to_owned(), value))
}

/// Unlike in a shell, a backslash also escapes within single quotes, and stays before an ordinary character.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut letters = line.chars().peekable();
    while let Some(letter) = letters.next() {
        if quote.is_none() && letter.is_ascii_whitespace() {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match (quote, letter) {
            (_, '\\') => word.push(letters.next_if(|next| "\"'\\".contains(*next)).unwrap_or(letter)),
            (None, '\'' | '"') => quote = Some(letter),
            (Some(open), _) if open == letter => quote = None,
            _ => word.push(letter),
        }
    }
    words.extend(word);
    words
}

/// `$NAME` as a whole word is split into words, and `${NAME}` is replaced in place.
fn expand(word: &str, variables: &Variables) -> Vec<String> {
    let value = |name: &str| variables.get(name).map_or("", String::as_str);
    if let Some(name) = word.strip_prefix('$').filter(|name| is_name(name)) {
        return words(value(name));
    }
    let (mut expanded, mut rest) = (String::new(), word);
    while let Some((before, after)) = rest.split_once('$') {
        let reference = after.strip_prefix('{').and_then(|after| after.split_once('}'));
        expanded.extend([before, reference.map_or("$", |(name, _)| value(name))]);
        rest = reference.map_or(after.strip_prefix('$').unwrap_or(after), |(_, rest)| rest);
    }
    vec![expanded + rest]
}
