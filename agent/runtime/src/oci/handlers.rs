//! Which program a RuntimeClass handler names.
//!
//! Only listed names are searched for. Otherwise whoever may create a RuntimeClass could run any program of the node as root.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_shim::program::DEFAULT_PATH;

use super::OciRuntime;
use crate::{NamespaceMode, NamespaceOptions, RuntimeError, RuntimeResult};

/// Handlers and their programs: those of k3s, and those that the manuals of gVisor and youki use.
const KNOWN: [(&str, &str); 8] = [
    ("crun", "crun"),
    ("gvisor", "runsc"),
    ("nvidia", "nvidia-container-runtime"),
    ("nvidia-cdi", "nvidia-container-runtime.cdi"),
    ("nvidia-experimental", "nvidia-container-runtime-experimental"),
    ("runc", "runc"),
    ("runsc", "runsc"),
    ("youki", "youki"),
];
/// Handlers that ask for ordinary containers: the built-in runtime serves them where their program cannot.
const ORDINARY: [&str; 2] = ["crun", "runc"];
/// Where NVIDIA's GPU operator installs its runtime.
const NVIDIA_TOOLKIT: &str = "/usr/local/nvidia/toolkit";

/// What the command line says about OCI runtimes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Handlers {
    /// `--runtime-handler`: programs by handler, which take precedence over those in `PATH`.
    pub programs: BTreeMap<String, PathBuf>,
    /// `--default-runtime`: the handler of pods without a RuntimeClass; empty for the built-in runtime.
    pub default: String,
}

impl Handlers {
    /// Whether the program of `handler` is searched for without a setting.
    #[must_use]
    pub fn is_known(handler: &str) -> bool {
        known_program(handler).is_some()
    }

    /// The handlers whose program exists now.
    pub(crate) fn available(&self) -> Vec<String> {
        self.available_in(&search_path())
    }

    /// The runtime of a new sandbox in `folder`; `None` is the built-in one.
    pub(crate) fn choose(
        &self,
        handler: &str,
        namespaces: NamespaceOptions,
        folder: &Path,
    ) -> RuntimeResult<Option<OciRuntime>> {
        match if handler.is_empty() { self.default.as_str() } else { handler } {
            "" => Ok(None),
            handler => self.choose_in(&search_path(), handler, namespaces, folder),
        }
    }

    fn choose_in(
        &self,
        search_path: &str,
        handler: &str,
        namespaces: NamespaceOptions,
        folder: &Path,
    ) -> RuntimeResult<Option<OciRuntime>> {
        let is_ordinary = ORDINARY.contains(&handler) && !self.programs.contains_key(handler);
        let Some(program) = self.find(search_path, handler) else {
            return if is_ordinary { Ok(None) } else { Err(self.missing(search_path, handler)) };
        };
        let runtime = OciRuntime { program, root: folder.join("oci"), search_path: search_path.to_owned() };
        let unsupported =
            |field: &str| RuntimeError::Invalid(format!("{field} is not supported with the runtime {handler:?}"));
        if namespaces.user != NamespaceMode::Node {
            return if is_ordinary { Ok(None) } else { Err(unsupported("`hostUsers: false`")) };
        }
        let shared = [("hostNetwork", namespaces.network), ("hostPID", namespaces.pid), ("hostIPC", namespaces.ipc)];
        match shared.into_iter().find(|(_, mode)| *mode == NamespaceMode::Node) {
            Some((field, _)) if runtime.is_gvisor() => Err(unsupported(field)),
            _ => Ok(Some(runtime)),
        }
    }

    fn find(&self, search_path: &str, handler: &str) -> Option<PathBuf> {
        // An absolute path replaces the folder that it is joined to.
        let name = self.programs.get(handler).map(PathBuf::as_path).or(known_program(handler).map(Path::new))?;
        let folders = search_path.split(':').map(Path::new).filter(|folder| folder.is_absolute());
        folders.map(|folder| folder.join(name)).find(|program| is_executable(program))
    }

    fn available_in(&self, search_path: &str) -> Vec<String> {
        let known = KNOWN.iter().map(|(handler, _)| *handler).filter(|handler| !self.programs.contains_key(*handler));
        let all = known.chain(self.programs.keys().map(String::as_str));
        all.filter(|handler| self.find(search_path, handler).is_some()).map(str::to_owned).collect()
    }

    fn missing(&self, search_path: &str, handler: &str) -> RuntimeError {
        let why = match (self.programs.get(handler), known_program(handler)) {
            (Some(program), _) => format!("{} is not an executable file", program.display()),
            (None, Some(name)) => format!("{name} is not in the PATH of the node's service"),
            (None, None) => format!("name its program with --runtime-handler {handler}=PATH"),
        };
        let found = self.available_in(search_path);
        let others = if found.is_empty() { String::new() } else { format!("; this node has {}", found.join(", ")) };
        RuntimeError::Invalid(format!("no runtime for {handler:?} is configured: {why}{others}"))
    }
}

fn known_program(handler: &str) -> Option<&'static str> {
    KNOWN.iter().find(|(known, _)| *known == handler).map(|(_, program)| *program)
}

fn search_path() -> String {
    format!("{}:{NVIDIA_TOOLKIT}", std::env::var("PATH").unwrap_or_else(|_| DEFAULT_PATH.to_owned()))
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name of the chosen program, or the error, on a machine with these programs.
    fn choose(installed: &[&str], handler: &str, namespaces: NamespaceOptions) -> String {
        let bin = tempfile::tempdir().unwrap();
        for name in installed {
            coracle_common::files::write(&bin.path().join(name), b"", 0o755).unwrap();
        }
        let programs = [("own".to_owned(), bin.path().join("wrapper"))].into();
        let handlers = Handlers { programs, ..Handlers::default() };
        match handlers.choose_in(bin.path().to_str().unwrap(), handler, namespaces, Path::new("/pod")) {
            Ok(Some(runtime)) => runtime.program.file_name().unwrap().to_string_lossy().into_owned(),
            Ok(None) => "built-in".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn only_known_and_configured_handlers_name_a_program() {
        let installed = ["nvidia-container-runtime", "reboot", "runc", "wrapper"];
        let choose = |handler| choose(&installed, handler, NamespaceOptions::default());
        assert_eq!(choose("nvidia"), "nvidia-container-runtime");
        assert_eq!([choose("runc"), choose("crun"), choose("own")], ["runc", "built-in", "wrapper"]);
        assert!(choose("reboot").ends_with("--runtime-handler reboot=PATH; this node has nvidia, runc, own"));
        assert!(choose("gvisor").contains("runsc is not in the PATH"));
    }

    #[test]
    fn namespaces_that_a_runtime_cannot_provide_are_refused() {
        let own_users = NamespaceOptions { user: NamespaceMode::Pod, ..NamespaceOptions::default() };
        assert_eq!(choose(&["runc"], "runc", own_users), "built-in");
        assert!(choose(&["youki"], "youki", own_users).starts_with("`hostUsers: false` is not supported"));
        let host_network = NamespaceOptions { network: NamespaceMode::Node, ..NamespaceOptions::default() };
        assert_eq!(choose(&["runc"], "runc", host_network), "runc");
        assert!(choose(&["runsc"], "runsc", host_network).starts_with("hostNetwork is not supported"));
    }
}
