//! Variables from a file in one of the pod's `emptyDir` volumes: `fileKeyRef` (KEP-3721).
//!
//! A file has lines `NAME='value'`. A value is literal and may span lines; `#` starts a comment, also after a value.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::Path;

use coracle_common::pod::expansion;
use k8s_openapi::api::core::v1::{Container, FileKeySelector};

use crate::{Mounted, subpath};

/// Bytes of one file.
const FILE_MAX: usize = 1 << 20;

/// Values by volume, path and key.
pub type Values = HashMap<(String, String, String), String>;

/// The place of a reference in [`Values`].
pub fn place(selector: &FileKeySelector) -> (String, String, String) {
    (selector.volume_name.clone(), selector.path.clone(), selector.key.clone())
}

/// The references of a container.
pub fn selectors(container: &Container) -> Vec<FileKeySelector> {
    container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()?.file_key_ref.clone()).collect()
}

/// Reads the values that exist; an empty one counts as missing, as upstream. Blocks; each file is read once.
///
/// # Errors
/// The container's waiting message: a file is unreadable or malformed, or all are too large. Only an optional reference may
/// name a file that does not exist.
pub fn read(selectors: &[FileKeySelector], volumes: &BTreeMap<String, Mounted>) -> Result<Values, String> {
    let (mut files, mut values) = (HashMap::new(), Values::new());
    let keys = selectors.iter().map(|selector| selector.key.as_str()).collect();
    // Files and the variables made of them count alike, which bounds what any number of references can cost.
    let mut room = expansion::ROOM;
    let mut take = |bytes: usize| {
        room =
            room.checked_sub(bytes).ok_or(format!("env files and their variables exceed {} bytes", expansion::ROOM))?;
        Ok::<_, String>(())
    };
    for selector in selectors {
        let FileKeySelector { volume_name, path, key, optional } = selector;
        let fault = |why: &dyn std::fmt::Display| format!("couldn't parse env file {path:?}: {why}");
        if let Entry::Vacant(unread) = files.entry((volume_name, path)) {
            let missing = || format!("cannot find the volume {volume_name:?} referenced by FileKeyRef");
            let text = match text_of(&volumes.get(volume_name).ok_or_else(missing)?.path, path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && *optional == Some(true) => continue,
                text => text.map_err(|error| fault(&error))?,
            };
            take(text.len())?;
            unread.insert(parse(&text, &keys));
        }
        let Some((variables, malformed)) = files.get(&(volume_name, path)) else { continue };
        match (variables.get(key), malformed) {
            (Some(value), _) if !value.is_empty() => {
                take(value.len())?;
                values.insert(place(selector), value.clone());
            }
            (None, Some(why)) => return Err(fault(why)),
            _ => {}
        }
    }
    Ok(values)
}

fn text_of(volume: &Path, path: &str) -> io::Result<String> {
    let bytes = subpath::read(volume, path, FILE_MAX)?;
    String::from_utf8(bytes).map_err(|_| io::Error::other("it is not UTF-8"))
}

/// The first value of each of `keys`, up to the first fault. That is described without quoting the file, which may hold secrets.
fn parse(text: &str, keys: &HashSet<&str>) -> (HashMap<String, String>, Option<String>) {
    let mut variables = HashMap::new();
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start_matches(BLANKS);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        match assignment(line, lines.by_ref().map(|(line, _)| line)) {
            Ok((name, value)) if keys.contains(name) => drop(variables.entry(name.to_owned()).or_insert(value)),
            Ok(_) => {}
            Err(why) => {
                return (variables, Some(format!("invalid environment variable format at line {number}: {why}")));
            }
        }
    }
    (variables, None)
}

const BLANKS: [char; 2] = [' ', '\t'];

/// Name and value; a value that goes on takes its lines from `following`.
fn assignment<'a>(
    line: &'a str,
    mut following: impl Iterator<Item = &'a str>,
) -> Result<(&'a str, String), &'static str> {
    let (name, quoted) = line.split_once('=').ok_or("missing '='")?;
    if name.is_empty() {
        return Err("empty variable name");
    }
    if name.ends_with(BLANKS) {
        return Err("whitespace before '=' is not allowed");
    }
    // As in a shell, what follows a blank is not the value.
    if quoted.starts_with(BLANKS) {
        return Ok((name, String::new()));
    }
    let mut rest = quoted.strip_prefix('\'').ok_or("value must be enclosed in single quotes")?;
    let mut value = String::new();
    loop {
        if let Some((end, after)) = rest.split_once('\'') {
            let after = after.trim_start_matches(BLANKS);
            let is_complete = after.is_empty() || after.starts_with('#');
            return is_complete.then(|| (name, value + end)).ok_or("unexpected content after closing quote");
        }
        value.extend([rest, "\n"]);
        rest = following.next().ok_or("unclosed single quote")?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn values_are_literal_and_the_first_one_counts() {
        let keys = HashSet::from(["A", "B", "C", "E"]);
        let (found, fault) =
            parse("# note\n\n  A='$x \\n' # why\nB='one\n# two'\nC= 'x'\nA='again'\nD=plain\nE='late'\n", &keys);
        let found: BTreeMap<_, _> = found.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(found, BTreeMap::from([("A", "$x \\n"), ("B", "one\n# two"), ("C", "")]));
        assert!(fault.unwrap().ends_with("line 8: value must be enclosed in single quotes"));
        for line in ["A", "='x'", "A ='x'", "A='x' y", "A='x", "A="] {
            assert!(parse(line, &keys).1.is_some(), "{line}");
        }
    }

    #[test]
    fn a_hostile_volume_gives_neither_the_nodes_files_nor_a_wait_nor_much_memory() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir(&volume).unwrap();
        for file in [dir.path().join("secret"), volume.join("good")] {
            fs::write(file, format!("A='{}'", "x".repeat(FILE_MAX / 2))).unwrap();
        }
        std::os::unix::fs::symlink("../secret", volume.join("link")).unwrap();
        nix::unistd::mkfifo(&volume.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        fs::File::create(volume.join("huge")).unwrap().set_len(1 << 36).unwrap();
        let volumes = BTreeMap::from([("v".to_owned(), Mounted { path: volume, ..Mounted::default() })]);
        let read = |path: &str, optional: bool, times: usize| {
            let (volume_name, path, key) = ("v".to_owned(), path.to_owned(), "A".to_owned());
            let selector = FileKeySelector { volume_name, path, key, optional: Some(optional) };
            read(&vec![selector; times], &volumes).map(|values| values.len())
        };
        assert_eq!((read("good", false, 2), read("absent", true, 1)), (Ok(1), Ok(0)));
        for (path, optional, times) in
            [("absent", false, 1), ("link", true, 1), ("pipe", true, 1), ("huge", true, 1), ("good", true, 100)]
        {
            assert!(read(path, optional, times).is_err(), "{path}");
        }
    }
}
