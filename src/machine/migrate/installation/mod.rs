//! k3s on this machine. Its files are only read: neither its binary nor its scripts are run.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `systemd` | units, their drop-ins and environment files |
//! | `openrc` | init scripts and the files that they source |

mod openrc;
mod systemd;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_schema::text;
use serde::{Deserialize, Serialize};

use crate::report::Report;

/// A service of such a name is k3s, even if its command does not show it.
const USUAL_NAMES: [&str; 4] = ["k3s", "k3s-agent", "k3s-node", "k3s-server"];

type Variables = BTreeMap<String, String>;

/// Why k3s's service cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum InstallationError {
    #[error("{0}")]
    Read(text::Error),
    #[error(
        "{0}: the arguments of k3s depend on a script; start `k3s server` or `k3s agent` directly, with its settings in config.yaml"
    )]
    Opaque(PathBuf),
    #[error("several services run k3s: {0}; enable only the one to migrate")]
    Several(String),
}

/// k3s's subcommand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    Server,
    Agent,
}

/// A service manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Init {
    Systemd,
    OpenRc,
}

/// The service that runs k3s.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Service {
    pub init: Init,
    /// Without `.service`.
    pub name: String,
    pub file: PathBuf,
    pub drop_ins: Vec<PathBuf>,
    /// Those that exist.
    pub environment_files: Vec<PathBuf>,
    pub is_enabled: bool,
}

/// How a service starts k3s: the part of an [`Installation`] that does not depend on its settings.
#[derive(Debug, Clone)]
pub struct Launch {
    pub role: Role,
    pub service: Service,
    pub binary: PathBuf,
    pub arguments: Vec<String>,
    pub environment: BTreeMap<String, String>,
    pub scripts: Vec<PathBuf>,
}

/// k3s with the settings that locate its state. Arguments and environment may contain tokens.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Installation {
    pub role: Role,
    pub service: Service,
    pub binary: PathBuf,
    /// Without the subcommand.
    pub arguments: Vec<String>,
    pub environment: BTreeMap<String, String>,
    /// It need not exist.
    pub config: PathBuf,
    pub data_dir: PathBuf,
    pub node_name: String,
    pub kubelet_root: PathBuf,
    /// Where new local-path volumes are created.
    pub storage_dir: PathBuf,
    /// The administrator's, on a server.
    pub kubeconfig: PathBuf,
    /// Of the API, on a server.
    pub port: u16,
    /// The URL that it has joined.
    pub server: Option<String>,
    /// Of a runtime other than its own containerd.
    pub runtime_endpoint: Option<String>,
    pub has_node: bool,
    /// The killall and uninstall scripts that exist.
    pub scripts: Vec<PathBuf>,
}

/// Finds the service below `root`. A disabled one counts only if none is enabled.
///
/// # Errors
/// There are several, or the command of the only one cannot be determined.
pub fn find(root: &Path, host_name: &str) -> Result<Option<Launch>, InstallationError> {
    let mut found = Vec::new();
    for mut service in systemd::services(root).into_iter().chain(openrc::services(root)) {
        let command = match service.init {
            Init::Systemd => systemd::command(root, host_name, &mut service),
            Init::OpenRc => openrc::command(root, &mut service),
        };
        let is_usual = USUAL_NAMES.contains(&service.name.as_str());
        let launch = match command.map(|(words, environment)| launch(root, &service, words, environment)) {
            Ok(Some(launch)) => Ok(launch),
            Ok(None) if is_usual => Err(InstallationError::Opaque(service.file.clone())),
            Err(error) if is_usual => Err(InstallationError::Read(error)),
            _ => continue,
        };
        found.push((service, launch));
    }
    if found.iter().any(|(service, _)| service.is_enabled) {
        found.retain(|(service, _)| service.is_enabled);
    }
    if found.len() > 1 {
        let files: Vec<_> = found.iter().map(|(service, _)| service.file.display().to_string()).collect();
        return Err(InstallationError::Several(files.join(", ")));
    }
    found.pop().map(|(_, launch)| launch).transpose()
}

/// Reports what k3s's unit does besides running k3s, and the services below `root` that depend on it.
///
/// # Errors
/// The unit cannot be read.
pub fn check(root: &Path, k3s: &Installation, report: &mut Report) -> Result<(), InstallationError> {
    match k3s.service.init {
        Init::Systemd => {
            systemd::check_dependents(root, &k3s.service, report);
            systemd::check(&k3s.service, &k3s.scripts, report).map_err(InstallationError::Read)
        }
        Init::OpenRc => Ok(()),
    }
}

fn launch(root: &Path, service: &Service, mut words: Vec<String>, environment: Variables) -> Option<Launch> {
    let program = words.first().filter(|it| file_name(Path::new(it)).starts_with("k3s") && !it.ends_with(".sh"))?;
    // An absolute path replaces the folder.
    let candidates = ["/usr/local/bin", "/usr/bin"].map(|folder| below(root, Path::new(folder).join(program)));
    let binary = candidates.iter().find(|path| path.exists()).unwrap_or(&candidates[0]).clone();
    // Global flags precede the subcommand, and only one of them has a value.
    let is_subcommand = |at: &usize| !words[*at].starts_with('-') && !["-d", "--data-dir"].contains(&&*words[at - 1]);
    let position = (1..words.len()).find(is_subcommand)?;
    let role = match words.remove(position).as_str() {
        "server" => Role::Server,
        "agent" => Role::Agent,
        _ => return None,
    };
    let mut scripts = Vec::new();
    for folder in [binary.with_file_name(""), below(root, "usr/local/bin"), below(root, "opt/bin")] {
        for path in entries(&folder.canonicalize().unwrap_or(folder)) {
            let name = file_name(&path);
            let is_script = name == "k3s-killall.sh" || (name.starts_with("k3s") && name.ends_with("-uninstall.sh"));
            if is_script && !scripts.contains(&path) {
                scripts.push(path);
            }
        }
    }
    Some(Launch { role, service: service.clone(), binary, arguments: words.split_off(1), environment, scripts })
}

/// Whether the file of a service is worth parsing. An alias or a masked unit is a link to another name.
fn may_run_k3s(file: &Path) -> bool {
    file.canonicalize().is_ok_and(|target| target.file_name() == file.file_name())
        && (file_name(file).contains("k3s") || text::read_lossy(file).is_ok_and(|text| text.contains("k3s")))
}

fn below(root: &Path, path: impl AsRef<Path>) -> PathBuf {
    root.join(path.as_ref().strip_prefix("/").unwrap_or(path.as_ref()))
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// `None` if the file does not exist.
fn read_optional(path: &Path) -> Result<Option<String>, text::Error> {
    match text::read_lossy(path) {
        Err(error) if error.is_not_found() => Ok(None),
        text => text.map(Some),
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
}
