//! The configuration file and its drop-ins: YAML mappings whose keys are the flag names. Drop-ins (`FILE.d/*.yaml`, in order of their
//! names) replace the value of a key, or add to it with `key+`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_apimachinery::redact::mark_key;
use coracle_schema::text::{self, Error};
use coracle_schema::yaml::{self, Content, Entry, Node, Slip, SlipKind};

use super::sources::find_flag;
use super::value::{Layer, Origin, Value};
use crate::configuration::k3s::keys;

/// What the files hold.
#[derive(Debug, Default)]
pub struct Files {
    pub settings: Layer,
    /// Values of a form that no key takes, by key.
    pub faults: Vec<(String, String)>,
    /// Values that a later line of the same file replaces.
    pub replaced: Vec<Value>,
    /// What the reader of YAML has noticed, by file.
    pub slips: Vec<(PathBuf, Slip)>,
}

/// What a file that is no valid YAML leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    /// An error.
    Strict,
    /// It is read line by line, and only the keys on invalid lines are faults. Recovery must not depend on unrelated settings.
    Lenient,
}

/// Reads a file and its drop-ins. `server` is the command with all flags. A file that was named must exist, unless it has drop-ins.
///
/// # Errors
/// One cannot be read, or is no mapping.
pub fn read(server: &clap::Command, path: &Path, is_named: bool, syntax: Syntax) -> Result<Files, Error> {
    let mut folder = path.as_os_str().to_owned();
    folder.push(".d");
    let mut paths = files_in(folder.as_ref(), &["yaml", "yml"]);
    if path.exists() || (is_named && paths.is_empty()) {
        paths.insert(0, path.to_owned());
    }
    let mut files = Files::default();
    for path in paths {
        let content = text::read(&path)?;
        let file = match yaml::scan(&content).map_err(|error| error.in_file(&path)) {
            Err(error) if syntax == Syntax::Lenient => {
                content.lines().for_each(|line| files.add_line(server, &path, line.trim(), &error));
                continue;
            }
            file => file?.single(),
        };
        let Some(first) = file.documents.first() else { continue };
        let Content::Mapping(entries) = &first.content else {
            let problem = format!("expected lines such as \"node-name: one\", found {}", first.describe());
            return Err(Error::new(problem).at_line(first.line).in_file(&path));
        };
        entries.iter().for_each(|entry| files.add(server, &path, entry));
        // A setting has several names, and `key+` may be repeated, so `add` decides what is set twice.
        let slips = file.slips.into_iter().filter(|slip| !matches!(slip.kind, SlipKind::Duplicate { .. }));
        files.slips.extend(slips.map(|slip| (path.clone(), slip)));
    }
    Ok(files)
}

/// The lines of a file that sets these flags.
///
/// # Errors
/// A value has no form in JSON.
pub fn text_of(flags: &BTreeMap<String, Vec<String>>) -> serde_json::Result<String> {
    let line = |(name, values): (&String, &Vec<String>)| {
        let value = match values.as_slice() {
            [only] => serde_json::to_string(only)?,
            all => serde_json::to_string(all)?,
        };
        Ok(format!("{name}: {value}\n"))
    };
    flags.iter().map(line).collect()
}

/// The files of a folder with one of these endings, in order of their names.
pub fn files_in(folder: &Path, endings: &[&str]) -> Vec<PathBuf> {
    let fits = |path: &PathBuf| path.is_file() && text::has_extension(path, endings);
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).filter(fits).collect();
    paths.sort();
    paths
}

impl Files {
    fn add_line(&mut self, server: &clap::Command, path: &Path, line: &str, error: &Error) {
        match yaml::scan(line).unwrap_or_default().documents.first().map(|node| &node.content) {
            // An empty value or a block scalar continues on the next line.
            Some(Content::Mapping(entries))
                if entries.iter().all(|it| !it.value.is_null()) && !line.contains(['|', '>']) =>
            {
                entries.iter().for_each(|entry| self.add(server, path, entry));
            }
            _ if line.starts_with('#') => {}
            _ => {
                let words = line.split(|c: char| c.is_whitespace() || ":=+,{\"'".contains(c));
                let names = words.filter_map(|word| find_flag(server, word.trim_start_matches('-'))?.get_long());
                self.faults.extend(names.map(|name| (name.to_owned(), format!("read configuration {error}"))));
            }
        }
    }

    fn add(&mut self, server: &clap::Command, path: &Path, entry: &Entry) {
        let key = entry.key.strip_suffix('+').unwrap_or(&entry.key);
        let name = find_flag(server, key).and_then(clap::Arg::get_long).unwrap_or(key);
        let shown =
            if find_flag(server, key).is_some() || keys::find(key).is_some() { key.into() } else { mark_key(key) };
        let at = |line: usize| Value::new(&shown, "", Origin::File { path: path.to_owned(), line });
        let items: Vec<(usize, &Node)> = match &entry.value.content {
            Content::Sequence(items) => items.iter().map(|item| (item.line, item)).collect(),
            _ => vec![(entry.line, &entry.value)],
        };
        let values = self.settings.entry(name.to_owned()).or_default();
        if !entry.key.ends_with('+') {
            let is_here = |value: &&Value| matches!(&value.origin, Origin::File { path: file, .. } if file == path);
            let is_repeated = |value: &Value| items.iter().any(|(_, item)| item.text() == Some(value.text.as_str()));
            self.replaced.extend(values.iter().filter(is_here).find(|value| !is_repeated(value)).cloned());
            values.clear();
        }
        for (line, item) in items.into_iter().filter(|(_, item)| !item.is_null()) {
            if let Content::Scalar { text, value } = &item.content {
                values.push(Value { text: text.clone(), number: value.as_i64(), ..at(line) });
            } else if find_flag(server, key).is_none() && keys::find(key).is_none() {
                // It is reported as unknown, whatever its form.
                values.push(at(line));
            } else {
                let expected = "expected a value or a list of values, such as [a=1, b=2]";
                self.faults
                    .push((name.to_owned(), format!("{}: {expected}, found {}", at(line).place(), item.describe())));
            }
        }
    }

    /// The last value of a key, unless it is empty.
    ///
    /// # Errors
    /// It has a form that no key takes.
    pub fn value(&self, name: &str) -> anyhow::Result<Option<&Value>> {
        if let Some((_, fault)) = self.faults.iter().find(|(key, _)| key == name) {
            anyhow::bail!("{fault}");
        }
        Ok(self.settings.get(name).and_then(|values| values.last()).filter(|value| !value.text.is_empty()))
    }
}
