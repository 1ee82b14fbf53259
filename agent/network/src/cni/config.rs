//! The network configuration: which file counts, and what it says (CNI specification, section 1).

use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The versions of the specification that are implemented, oldest first.
const VERSIONS: [&str; 7] = ["0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// Those of configuration files.
pub const EXTENSIONS: [&str; 3] = ["conflist", "conf", "json"];
const MAX_FILE_BYTES: u64 = 1 << 20;
const MAX_PLUGINS: usize = 32;
/// The reference plug-ins that run the program in `ipam.type`. Others may implement that type themselves.
const DELEGATE_IPAM: [&str; 8] = ["bridge", "dummy", "host-device", "ipvlan", "macvlan", "ptp", "tap", "vlan"];
/// What k3s writes for the flannel inside its own process, which does not run here.
const K3S_FLANNEL: &str = "rancher/k3s/agent/etc/cni/net.d/10-flannel.conflist";

/// Why there is no usable configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file or folder cannot be read.
    #[error("cannot read {path}")]
    Read {
        /// The file or folder.
        path: PathBuf,
        /// What the kernel said.
        #[source]
        source: io::Error,
    },
    /// A file is no JSON object.
    #[error("{path} is not a JSON object")]
    Syntax {
        /// The file.
        path: PathBuf,
        /// Where it ends being one.
        #[source]
        source: serde_json::Error,
    },
    /// A field is missing or has a value that cannot be used.
    #[error("{path}: {field} is {value}; expected {expected}")]
    Field {
        /// The file.
        path: PathBuf,
        /// Name of the field.
        field: &'static str,
        /// Its value as JSON.
        value: String,
        /// What would do.
        expected: &'static str,
    },
    /// A plug-in is not installed.
    #[error("the CNI plug-in {plugin:?} is not an executable file in {folders}")]
    NotInstalled {
        /// Its `type`.
        plugin: String,
        /// Where it was looked for.
        folders: String,
    },
    /// The configuration has been removed.
    #[error("there is no CNI configuration in {0}")]
    Missing(String),
}

/// The configuration of one plug-in.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Plugin(pub Map<String, Value>);

impl Plugin {
    /// Its `type`, the name of its program.
    pub fn name(&self) -> &str {
        self.0.get("type").and_then(Value::as_str).unwrap_or_default()
    }

    /// The programs that it needs: its own, and the IPAM plug-in that it is known to run.
    pub fn programs(&self) -> impl Iterator<Item = &str> {
        let ipam = self.0.get("ipam").and_then(|ipam| ipam["type"].as_str());
        [self.name()].into_iter().chain(ipam.filter(|name| !name.is_empty() && DELEGATE_IPAM.contains(&self.name())))
    }

    /// Whether it requests a capability argument.
    pub fn has_capability(&self, name: &str) -> bool {
        self.0.get("capabilities").is_some_and(|all| all[name] == true)
    }
}

/// A network: plug-ins that are called in order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Chain {
    pub name: String,
    /// One of [`VERSIONS`].
    pub version: String,
    pub plugins: Vec<Plugin>,
    pub disable_check: bool,
    pub disable_gc: bool,
}

impl Chain {
    /// Whether its version is `version` or a later one.
    pub fn is_at_least(&self, version: &str) -> bool {
        self.version.as_str() >= version
    }

    pub(super) fn parse(path: &Path, top: &Map<String, Value>, mut plugins: Vec<Plugin>) -> Result<Self, ConfigError> {
        let get = |field: &str| top.get(field).unwrap_or(&Value::Null);
        let invalid = |field, value: &Value, expected| {
            let value = if value.is_null() { "missing".to_owned() } else { format!("{:.80}", value.to_string()) };
            ConfigError::Field { path: path.to_owned(), field, value, expected }
        };
        let name = get("name").as_str().filter(|name| is_name(name));
        let name = name.ok_or_else(|| invalid("name", get("name"), NAME))?;
        let offered = get("cniVersions").as_array().into_iter().flatten().chain([get("cniVersion")]);
        let version = offered.filter_map(Value::as_str).filter(|version| VERSIONS.contains(version)).max();
        let version = version.ok_or_else(|| {
            invalid("cniVersion", get("cniVersion"), "0.1.0, 0.2.0, 0.3.0, 0.3.1, 0.4.0, 1.0.0 or 1.1.0")
        })?;
        let switch = |field| match get(field) {
            Value::Null => Ok(false),
            Value::Bool(value) => Ok(*value),
            Value::String(text) if text.eq_ignore_ascii_case("true") => Ok(true),
            Value::String(text) if text.eq_ignore_ascii_case("false") => Ok(false),
            other => Err(invalid(field, other, "true or false")),
        };
        if switch("loadOnlyInlinedPlugins")? {
            plugins.clear();
        }
        let not_a_list = || invalid("plugins", get("plugins"), "a list of 1 to 32 objects");
        let inlined: Vec<Plugin> = match get("plugins") {
            Value::Null if top.contains_key("type") => vec![Plugin(top.clone())],
            Value::Null => Vec::new(),
            list => Vec::deserialize(list).map_err(|_| not_a_list())?,
        };
        plugins.splice(..0, inlined);
        if !(1..=MAX_PLUGINS).contains(&plugins.len()) {
            return Err(not_a_list());
        }
        if let Some(plugin) = plugins.iter().find(|plugin| !is_name(plugin.name())) {
            return Err(invalid("type", plugin.0.get("type").unwrap_or(&Value::Null), NAME));
        }
        Ok(Self {
            name: name.to_owned(),
            version: version.to_owned(),
            plugins,
            disable_check: switch("disableCheck")?,
            disable_gc: switch("disableGC")?,
        })
    }
}

const NAME: &str = "letters, digits, '_', '.' and '-', beginning with a letter or digit";

/// Names of networks and plug-ins become file names.
fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// Reads the first file, by name, of the first folder that has one. A broken file does not yield to the next: pods would silently
/// join another network.
pub fn find(folders: &[PathBuf]) -> Result<Option<Chain>, ConfigError> {
    for folder in folders {
        for path in files(folder, &EXTENSIONS)?.iter().filter(|path| !is_foreign(path)) {
            let chain = read_chain(folder, path)?;
            // CRI-O and many guides install such a file, which gives a pod no address.
            if chain.plugins.iter().any(|plugin| plugin.name() != "loopback") {
                return Ok(Some(chain));
            }
        }
    }
    Ok(None)
}

fn read_chain(folder: &Path, path: &Path) -> Result<Chain, ConfigError> {
    let mut top = read(path)?;
    if top.get("type").is_some_and(|kind| kind == "loopback") {
        // CRI-O's has no name.
        top.entry("name").or_insert_with(|| "lo".into());
    }
    // Since 1.1 a list continues in the folder that has the network's name.
    let name = top.get("name").and_then(Value::as_str).filter(|name| is_name(name) && !top.contains_key("type"));
    let more = name.map_or(Ok(Vec::new()), |name| files(&folder.join(name), &["conf"]))?;
    let more = more.iter().take(MAX_PLUGINS + 1).map(|path| read(path).map(Plugin)).collect::<Result<_, _>>()?;
    Chain::parse(path, &top, more)
}

/// The networks of other container engines, whose packages use the same folder.
fn is_foreign(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.contains("podman")
        || name.starts_with("nerdctl-")
        || (path.ends_with(K3S_FLANNEL) && !super::delegate::is_ours(path))
}

/// The files of a folder that have one of the extensions, by name.
pub fn files(folder: &Path, extensions: &[&str]) -> Result<Vec<PathBuf>, ConfigError> {
    let entries = match std::fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        Err(source) => return Err(ConfigError::Read { path: folder.to_owned(), source }),
    };
    let fits = |path: &PathBuf| path.extension().is_some_and(|found| extensions.iter().any(|one| found == *one));
    let mut paths: Vec<_> =
        entries.flatten().map(|entry| entry.path()).filter(|path| fits(path) && path.is_file()).collect();
    paths.sort();
    Ok(paths)
}

fn read(path: &Path) -> Result<Map<String, Value>, ConfigError> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .and_then(|size| if size as u64 > MAX_FILE_BYTES { Err(io::Error::other("it exceeds 1 MiB")) } else { Ok(()) })
        .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    serde_json::from_slice(&bytes).map_err(|source| ConfigError::Syntax { path: path.to_owned(), source })
}

/// The program of a plug-in.
pub fn program(folders: &[PathBuf], plugin: &str) -> Result<PathBuf, ConfigError> {
    let is_program =
        |path: &PathBuf| path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    let found = folders.iter().map(|folder| folder.join(plugin)).find(is_program);
    found.ok_or_else(|| ConfigError::NotInstalled { plugin: plugin.to_owned(), folders: joined(folders, ", ") })
}

/// Folders as one text.
pub fn joined(folders: &[PathBuf], separator: &str) -> String {
    folders.iter().map(|folder| folder.to_string_lossy()).collect::<Vec<_>>().join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> Result<Option<Chain>, String> {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let folders = ["a", "rancher/k3s/agent/etc/cni/net.d"].map(|name| root.path().join(name));
        find(&folders).map_err(|error| error.to_string())
    }

    fn names(chain: &Chain) -> Vec<&str> {
        chain.plugins.iter().map(Plugin::name).collect()
    }

    const SINGLE: &str = r#"{"cniVersion": "0.3.1", "name": "one", "type": "ptp"}"#;
    const LIST: &str =
        r#"{"cniVersion": "1.0.0", "name": "two", "plugins": [{"type": "bridge"}, {"type": "portmap"}]}"#;

    #[test]
    fn the_first_file_counts_and_those_of_other_engines_do_not() {
        let chain = found(&[("a/20.conf", SINGLE), ("a/10.conflist", LIST), ("a/00.conf.bak", "")]).unwrap().unwrap();
        assert_eq!(names(&chain), ["bridge", "portmap"]);
        let chain = found(&[("rancher/k3s/agent/etc/cni/net.d/00-multus.conf", SINGLE)]).unwrap().unwrap();
        assert_eq!((names(&chain), chain.is_at_least("0.4.0")), (vec!["ptp"], false));
        let foreign = [("a/87-podman-bridge.conflist", LIST), ("a/nerdctl-bridge.conflist", LIST), (K3S_FLANNEL, LIST)];
        assert_eq!(found(&foreign), Ok(None));
        assert!(
            found(&[("a/10.conf", "{"), ("a/20.conf", SINGLE)]).unwrap_err().contains("10.conf is not a JSON object")
        );
    }

    #[test]
    fn a_network_of_loopback_alone_does_not_count() {
        let loopback = r#"{"cniVersion": "0.3.1", "type": "loopback"}"#;
        assert_eq!(found(&[("a/99-loopback.conf", loopback)]), Ok(None));
        assert_eq!(names(&found(&[("a/00-lo.conf", loopback), ("a/10.conf", SINGLE)]).unwrap().unwrap()), ["ptp"]);
    }

    #[test]
    fn a_reference_plugin_also_needs_its_ipam_plugin() {
        let programs = |name: &str| {
            let plugin: Plugin =
                serde_json::from_value(serde_json::json!({"type": name, "ipam": {"type": "own"}})).unwrap();
            plugin.programs().collect::<Vec<_>>().join(" ")
        };
        assert_eq!([programs("bridge"), programs("other")], ["bridge own", "other"]);
    }

    #[test]
    fn the_highest_common_version_is_used_and_a_list_continues_in_its_folder() {
        let list = |more: &str| {
            let text = format!(
                r#"{{"cniVersion": "0.4.0", "cniVersions": ["1.1.0", "2.0.0"], "name": "n", "plugins": [{{"type": "ptp"}}]{more}}}"#
            );
            found(&[("a/10.conflist", &text), ("a/n/1.conf", r#"{"type": "tuning"}"#)]).unwrap().unwrap()
        };
        assert_eq!((list("").version.as_str(), names(&list(""))), ("1.1.0", vec!["ptp", "tuning"]));
        assert_eq!(names(&list(r#", "loadOnlyInlinedPlugins": true"#)), ["ptp"]);
        assert!(list(r#", "disableCheck": "TRUE""#).disable_check);
    }

    #[test]
    fn an_error_names_the_field_and_its_value() {
        for (text, expected) in [
            (r#"{"cniVersion": "0.5.0", "name": "n", "type": "x"}"#, r#"cniVersion is "0.5.0"; expected 0.1.0"#),
            (r#"{"cniVersion": "1.0.0", "type": "x"}"#, "name is missing"),
            (r#"{"cniVersion": "1.0.0", "name": "n", "type": "../sh"}"#, r#"type is "../sh""#),
            (r#"{"cniVersion": "1.0.0", "name": "n", "plugins": []}"#, "plugins is []"),
            (r#"{"cniVersion": "1.0.0", "name": "n", "plugins": [1]}"#, "plugins is [1]"),
            (r#"{"cniVersion": "1.0.0", "name": "n", "type": "x", "disableGC": 1}"#, "disableGC is 1"),
        ] {
            let error = found(&[("a/10.conf", text)]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
