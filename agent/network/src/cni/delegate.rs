//! The built-in network as a plug-in, to which Multus delegates and after which service meshes chain their own.
//!
//! Installers expect k3s's configuration of flannel in the last `--cni-conf-dir`. It is published when that folder exists and describes
//! no other network, so the remains of an earlier installation never get pods. Its plug-in is this program: during ADD it connects
//! to a socket of the sandbox, and the agent attaches the pod and responds with the addresses.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use coracle_common::files;
use coracle_common::findings::{Code, Finding};
use serde_json::json;

use super::config::{self, ConfigError};
use super::{Cni, FOLDER, failed, record};
use crate::NetworkError;

/// The name of the plug-in, and the first argument with which this program acts as one.
pub const PLUGIN: &str = "coracle-cni";
const CONFIGURATION: &str = "10-flannel.conflist";
/// Beside the records: the paths that were written, one in each line.
const PUBLISHED: &str = "published";

/// The plug-in's program. Not a link: an installer that copies a file over one would overwrite this program.
pub fn script() -> io::Result<String> {
    let program = std::env::current_exe()?;
    let program = program.as_os_str().as_bytes();
    let program = String::from_utf8_lossy(program.strip_suffix(b" (deleted)").unwrap_or(program));
    Ok(format!("#!/bin/sh\nexec '{}' {PLUGIN}\n", program.replace('\'', r"'\''")))
}

/// The folder for the plug-in's program: the first that is not on a read-only file system, such as Nix's store, or else the first.
#[must_use]
pub fn writable_folder(folders: &[PathBuf]) -> Option<&PathBuf> {
    let is_writable = |folder: &&PathBuf| {
        let existing = folder.ancestors().find(|path| path.exists());
        existing.is_some_and(|path| path.is_dir() && nix::unistd::access(path, nix::unistd::AccessFlags::W_OK).is_ok())
    };
    folders.iter().find(is_writable).or(folders.first())
}

/// The socket of a sandbox, which is removed with this value.
pub(crate) struct SocketFile(pub PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

pub(crate) fn socket(run_dir: &Path, sandbox: &str) -> PathBuf {
    run_dir.join(format!("cni-{sandbox:.32}.sock"))
}

/// The plug-in's part: returns the pod's addresses. Installers copy the configuration, so it names no instance.
pub fn request(sandbox: &str) -> io::Result<Vec<String>> {
    let connect = |entry: fs::DirEntry| std::os::unix::net::UnixStream::connect(socket(&entry.path(), sandbox)).ok();
    let stream = fs::read_dir("/run/coracle")?.flatten().find_map(connect);
    let stream = stream.ok_or_else(|| io::Error::other("the built-in network does not expect this sandbox"))?;
    let ips: Vec<String> = io::read_to_string(stream)?.lines().map(str::to_owned).collect();
    if ips.is_empty() { Err(io::Error::other("the built-in network did not attach the pod")) } else { Ok(ips) }
}

impl Cni {
    /// Whether new pods of the built-in network also need plug-ins.
    pub(crate) fn is_extended(&self) -> Result<bool, NetworkError> {
        // A folder that cannot be written is a finding, and no reason to refuse pods.
        if !self.publish().unwrap_or_else(|_| self.is_published()) {
            return Ok(false);
        }
        self.install_program()?;
        match self.configuration() {
            Err(ConfigError::Missing(_)) => Ok(false),
            chain => Ok(chain.map_err(failed)?.plugins.iter().any(|plugin| plugin.name() != PLUGIN)),
        }
    }

    /// The folder whose configurations may extend the built-in network.
    pub(super) fn extension_folder(&self) -> Option<&PathBuf> {
        self.options.conf_dirs.last().filter(|folder| self.is_delegate && folder.is_dir())
    }

    /// Whether they count. Installers may edit or rename the published file.
    pub(super) fn is_published(&self) -> bool {
        let path = self.extension_folder().map(|folder| folder.join(CONFIGURATION));
        path.is_some_and(|path| is_ours(&path) || (!path.exists() && is_listed(&published(&self.folder), &path)))
    }

    /// Publishes the configuration if that is due; returns [`Self::is_published`].
    pub(super) fn publish(&self) -> Result<bool, NetworkError> {
        let mut finding = None;
        if let Some(folder) = self.extension_folder() {
            let is_multus =
                |path: &Path| path.file_name().is_some_and(|name| name.to_string_lossy().contains("multus"));
            let all = config::files(folder, &config::EXTENSIONS).map_err(failed)?;
            match all.iter().find(|path| !is_multus(path)) {
                None => {
                    self.install_program()?;
                    let network = json!({"cniVersion": "1.0.0", "name": "cbr0", "plugins": [{"type": PLUGIN}]});
                    self.write(folder.join(CONFIGURATION), &network.to_string(), 0o644)?;
                }
                Some(_) if self.is_published() => {}
                // Every machine that has run k3s has this file.
                Some(other) if all.len() == 1 && other.ends_with(CONFIGURATION) => {}
                Some(other) => {
                    let what = format!("CNI plug-ins are ignored because of another network's {}", other.display());
                    let remedy = "empty its folder and restart the pods that install plug-ins, or set --disable cni";
                    finding = Some(Finding::new(what, remedy));
                }
            }
        }
        self.findings.set(Code::CniIgnored, finding);
        Ok(self.is_published())
    }

    /// Into every folder that belongs to no package, because the daemon of Multus searches only one.
    fn install_program(&self) -> Result<(), NetworkError> {
        let script = script().map_err(|source| NetworkError::Kernel { step: "find this program".into(), source })?;
        let all = &self.options.bin_dirs;
        let mut is_installed = false;
        for folder in all.iter().filter(|folder| folder.is_dir() && !folder.starts_with("/usr")) {
            is_installed |= self.write(folder.join(PLUGIN), &script, 0o755).is_ok();
        }
        let fallback = writable_folder(all).filter(|_| !is_installed);
        fallback.map_or(Ok(()), |folder| self.write(folder.join(PLUGIN), &script, 0o755))
    }

    fn write(&self, path: PathBuf, text: &str, mode: u32) -> Result<(), NetworkError> {
        let _alone = self.publishing.lock();
        if fs::read(&path).is_ok_and(|found| found == text.as_bytes()) {
            return Ok(());
        }
        let (list, mut written) = (published(&self.folder), Ok(()));
        if !is_listed(&list, &path) {
            let list = format!("{list}{}\n", path.display());
            written = files::write_durably(&self.folder.join(PUBLISHED), list.as_bytes(), 0o600);
        }
        let written = written.and_then(|()| files::write_durably(&path, text.as_bytes(), mode));
        written.map_err(|source| NetworkError::Storage { step: "write", path, source })
    }
}

/// Removes the published files that have not been replaced; the programs only if no DEL needs them.
pub(super) fn withdraw(agent_dir: &Path, keeps_programs: bool) -> Result<(), NetworkError> {
    let folder = agent_dir.join(FOLDER);
    for path in published(&folder).lines().map(PathBuf::from) {
        if is_ours(&path) && !(keeps_programs && path.ends_with(PLUGIN)) {
            record::remove_file(path)?;
        }
    }
    if keeps_programs { Ok(()) } else { record::remove_file(folder.join(PUBLISHED)) }
}

/// Whether a file that was written for the plug-in still names it.
pub fn is_ours(path: &Path) -> bool {
    let text = fs::File::open(path).and_then(|file| io::read_to_string(io::Read::take(file, 8192)));
    text.is_ok_and(|text| text.contains(PLUGIN))
}

fn published(folder: &Path) -> String {
    fs::read_to_string(folder.join(PUBLISHED)).unwrap_or_default()
}

fn is_listed(list: &str, path: &Path) -> bool {
    list.lines().any(|line| Path::new(line) == path)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_folder_that_cannot_be_written_is_passed_over() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("file"), "").unwrap();
        let folders = ["file/bin", "new/bin"].map(|name| root.path().join(name));
        assert_eq!(super::writable_folder(&folders), Some(&folders[1]));
    }
}
