//! Specification files, and the edits that qualified names such as `nvidia.com/gpu=0` stand for.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_apimachinery::ordering::Gather;
use coracle_schema::{text, yaml};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::CdiError;

/// Files that are read in one folder.
const MAX_FILES: usize = 4096;
/// Unusable files that an error names.
const MAX_NAMED_FILES: usize = 3;
const VERSIONS: [&str; 8] = ["0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "1.0.0", "1.1.0"];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Spec {
    cdi_version: String,
    kind: String,
    #[serde(rename = "annotations")]
    _annotations: Value,
    devices: Vec<Device>,
    /// For every container that has one of the devices.
    container_edits: Edits,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Device {
    name: String,
    #[serde(rename = "annotations")]
    _annotations: Value,
    container_edits: Edits,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Edits {
    pub env: Vec<String>,
    pub device_nodes: Vec<DeviceNode>,
    pub mounts: Vec<Mount>,
    pub hooks: Vec<Hook>,
    #[serde(alias = "additionalGIDs")]
    pub additional_gids: Vec<u32>,
    pub intel_rdt: Option<Value>,
    pub net_devices: Option<Value>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct DeviceNode {
    pub path: String,
    pub host_path: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub major: u32,
    pub minor: u32,
    pub file_mode: Option<u32>,
    pub permissions: String,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Mount {
    pub host_path: PathBuf,
    pub container_path: String,
    pub options: Vec<String>,
    #[serde(rename = "type")]
    pub kind: String,
}

/// A hook of the OCI runtime specification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Hook {
    pub hook_name: Stage,
    pub path: PathBuf,
    /// With the program's own name.
    #[serde(default)]
    pub args: Vec<String>,
    #[serde(default)]
    pub env: Vec<String>,
    /// Seconds.
    pub timeout: Option<u32>,
}

/// When a hook runs, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    Prestart,
    CreateRuntime,
    CreateContainer,
    StartContainer,
    Poststart,
    Poststop,
}

/// Whether a name has the form `VENDOR/CLASS=DEVICE`.
#[must_use]
pub fn is_qualified_name(name: &str) -> bool {
    let is_word = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_alphanumeric())
            && word.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.:".contains(letter))
    };
    let parts = name.split_once('=').and_then(|(kind, device)| Some((kind.split_once('/')?, device)));
    parts.is_some_and(|((vendor, class), device)| [vendor, class, device].into_iter().all(is_word))
}

/// The edits for these devices in the order in which they apply, each with its file.
pub(super) fn resolve(names: &[&str], folders: &[PathBuf]) -> Result<Vec<(PathBuf, Edits)>, CdiError> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let (mut specs, mut unusable) = (Vec::new(), Vec::new());
    for (priority, file) in
        folders.iter().enumerate().flat_map(|(at, folder)| files(folder).map(move |file| (at, file)))
    {
        match read(&file) {
            Ok(mut spec) => {
                spec.devices.iter_mut().for_each(|device| device.name = format!("{}={}", spec.kind, device.name));
                spec.devices.retain(|device| names.contains(&device.name.as_str()));
                specs.extend((!spec.devices.is_empty()).then_some((priority, file, spec)));
            }
            Err(why) if unusable.len() < MAX_NAMED_FILES => unusable.push(format!("; {file:?} is unusable: {why}")),
            Err(_) => {}
        }
    }
    let (mut edits, mut used_files, mut seen) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for name in names.iter().filter(|name| seen.insert(**name)) {
        let unresolvable = |why: String| CdiError::Unresolvable { name: (*name).to_owned(), why };
        let mut found = specs.iter().rev().flat_map(|(priority, file, spec)| {
            let devices = spec.devices.iter().filter(|device| device.name == *name);
            devices.map(move |device| (priority, file, spec, device))
        });
        let Some((priority, file, spec, device)) = found.next() else {
            return Err(unresolvable(format!("no specification in {folders:?} has it{}", unusable.concat())));
        };
        if let Some((_, other, ..)) = found.next().filter(|other| other.0 == priority) {
            return Err(unresolvable(format!("both {other:?} and {file:?} define it")));
        }
        if used_files.insert(file) {
            edits.push((file.clone(), spec.container_edits.clone()));
        }
        edits.push((file.clone(), device.container_edits.clone()));
    }
    Ok(edits)
}

fn files(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let paths = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let specs = paths.filter(|path| text::has_extension(path, &["json", "yaml"]) && path.is_file());
    specs.take(MAX_FILES).gather::<BTreeSet<_>>().into_iter()
}

fn read(file: &Path) -> Result<Spec, String> {
    let document = text::read(file).and_then(|text| yaml::parse(&text));
    let mut value = document.map_err(|error| error.without_file().to_string())?.to_value();
    normalize(&mut value);
    let spec: Spec = serde_json::from_value(value).map_err(|error| error.to_string())?;
    if !VERSIONS.contains(&spec.cdi_version.trim_start_matches('v')) {
        return Err(format!("cdiVersion {:?}: expected one of {}", spec.cdi_version, VERSIONS.join(", ")));
    }
    Ok(spec)
}

/// Go writes an empty list as null, and reads null as an absent field. It also reads an unquoted number as a string where it
/// expects one, as in `name: 0`.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            for (key, field) in fields {
                match (key.as_str(), field) {
                    ("name", name) => quote(name),
                    ("args", Value::Array(arguments)) => arguments.iter_mut().for_each(quote),
                    (_, other) => normalize(other),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        _ => {}
    }
}

fn quote(value: &mut Value) {
    if value.is_number() || value.is_boolean() {
        *value = value.to_string().into();
    }
}
