//! The links that the installer leaves beside its binary. One that ends in `.start` leads to the start file of an installation
//! without a service manager, and one that ends in `.unit` to a unit outside the usual directory.
//!
//! A link may be stale. So it can stop an uninstallation, or confirm a data directory that the user names, but never selects one.

use std::path::{Path, PathBuf};

use anyhow::bail;
use coracle_common::instance::Instance;
use coracle_migrate::switch::files;
use coracle_node::lock::DataDirLock;

use super::remove;
use crate::cli::install::start_file;
use crate::cli::terminal::shell_word;
use crate::configuration::Role;

/// The data directories of the installations without a service manager.
pub(super) struct Record {
    /// Those of the binary that an uninstallation would remove.
    data_dirs: Vec<PathBuf>,
    /// Those that this program runs. It may be another binary, with no link beside it, so these confirm nothing.
    run_by_self: Vec<PathBuf>,
    keeps_data: bool,
}

impl Record {
    pub fn read(binary: &Path, keeps_data: bool) -> Record {
        let linked = directories(binary, "start").into_iter().filter_map(|dir| dir.parent().map(Path::to_owned));
        // A read-only directory has no link.
        let data_dirs = linked.chain(run_by(binary)).collect();
        let run_by_self = std::env::current_exe().map(|own| run_by(&own)).unwrap_or_default();
        Record { data_dirs, run_by_self, keeps_data }
    }

    /// Whether the installer has set up the instance that is in `data_dir` now.
    pub fn confirms(&self, data_dir: &Path) -> bool {
        is_installed(data_dir) && self.data_dirs.iter().any(|dir| Instance::of(dir) == Instance::of(data_dir))
    }

    /// An instance beside `selected` that needs the binary or `/etc/coracle`.
    pub fn other_instance(&self, selected: &Path) -> Option<&PathBuf> {
        // With `--keep-data`, the only harm is an instance that runs on without its binary.
        self.others(selected).find(|dir| is_installed(dir) && (!self.keeps_data || is_active(dir)))
    }

    /// Fails if the installer has used another data directory than `selected`, which the user has not named, or if only
    /// other instances are active.
    pub fn refuse_guess(&self, binary: &Path, selected: &Path) -> anyhow::Result<()> {
        let is_sudo = std::env::var_os("SUDO_USER").is_some_and(|user| user != "root");
        let (sudo, flags) = (if is_sudo { "sudo " } else { "" }, if self.keeps_data { " --keep-data" } else { "" });
        let word = |path: &Path| shell_word(&path.to_string_lossy());
        let program = word(&std::env::current_exe().unwrap_or_else(|_| binary.into()));
        let is_at_risk = !self.keeps_data && selected.exists() && !self.confirms(selected);
        let (other, advice) = match (self.other_instance(selected), self.others(selected).next()) {
            (Some(other), _) => {
                let command = format!("{sudo}env CORACLE_DATA_DIR={} {program} uninstall{flags}", word(other));
                (other, format!("To uninstall it, run:\n  {command}"))
            }
            (None, Some(other)) if is_at_risk => {
                let advice = "That instance is missing: if its disk is not mounted, mount it and repeat the command.";
                let command = format!("{sudo}{program} uninstall --keep-data");
                (other, format!("{advice}\nTo remove Coracle without deleting any data, run:\n  {command}"))
            }
            _ if is_active(selected) => return Ok(()),
            _ => {
                let Some(other) = Instance::data_dirs().into_iter().find(|dir| is_active(dir)) else { return Ok(()) };
                // Only the binary of that instance finds the record of its installation.
                let its_program = program_in(&other).filter(|path| path.exists()).map(|path| word(&path));
                let (other, selected) = (word(&other), word(selected));
                bail!(
                    "an instance runs in {other}, and none in {selected}; nothing was removed.\n\
                     If you mean {selected}, set CORACLE_DATA_DIR={selected}. To uninstall the one that runs, run:\n  \
                     {sudo}env CORACLE_DATA_DIR={other} {} uninstall{flags}",
                    its_program.unwrap_or(program)
                );
            }
        };
        let (other, selected) = (word(other), word(selected));
        bail!("Coracle was installed with the data directory {other}, not {selected}; nothing was removed.\n{advice}")
    }

    fn others(&self, selected: &Path) -> impl Iterator<Item = &PathBuf> {
        let selected = Instance::of(selected);
        self.data_dirs.iter().chain(&self.run_by_self).filter(move |dir| Instance::of(dir) != selected)
    }
}

/// The directories into which the links with this extension lead.
pub(super) fn directories(binary: &Path, extension: &str) -> Vec<PathBuf> {
    links(binary, extension).filter_map(|link| Some(link.read_link().ok()?.parent()?.to_owned())).collect()
}

/// Removes the links that lead nowhere. One to a start file stays with kept data, whose disk may not be mounted.
pub(super) fn remove_dangling(binary: &Path, keeps_data: bool, errors: &mut Vec<String>) {
    let extensions = if keeps_data { &["unit"][..] } else { &["unit", "start"] };
    for link in extensions.iter().flat_map(|extension| links(binary, extension)).filter(|link| !link.exists()) {
        remove(&link, errors);
    }
}

/// Whether the installer has set up an instance here, without a service manager.
pub(in crate::cli) fn is_installed(data_dir: &Path) -> bool {
    [Role::Server, Role::Agent].into_iter().any(|role| start_file(data_dir, role).is_file())
}

/// Whether the process of an instance runs, or its pods may.
pub(in crate::cli) fn is_active(data_dir: &Path) -> bool {
    DataDirLock::holder(data_dir).is_some() || Instance::of(data_dir).run_dir().exists()
}

/// The binary that the process of an instance runs.
pub(in crate::cli) fn program_in(data_dir: &Path) -> Option<PathBuf> {
    std::fs::read_link(format!("/proc/{}/exe", DataDirLock::holder(data_dir)?)).ok()
}

fn links(binary: &Path, extension: &str) -> impl Iterator<Item = PathBuf> {
    let is_link = move |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".coracle"))
            && path.extension().is_some_and(|found| found == extension)
            && path.is_symlink()
    };
    files::entries(&binary.with_file_name("")).into_iter().filter(is_link)
}

/// The data directories of the installed instances whose process runs `binary`.
fn run_by(binary: &Path) -> Vec<PathBuf> {
    let is_match = |dir: &PathBuf| is_installed(dir) && program_in(dir).is_some_and(|program| program == binary);
    Instance::data_dirs().into_iter().filter(is_match).collect()
}
