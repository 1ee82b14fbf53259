//! Installations without a service manager, whose data directory no unit names.
//!
//! The installer leaves a link beside the binary, which may be stale. So the link can stop an uninstallation, but never selects
//! what is deleted.

use std::path::{Path, PathBuf};

use anyhow::bail;
use coracle_common::instance::Instance;
use coracle_migrate::switch::files;
use coracle_node::lock::DataDirLock;

use super::{data, remove};
use crate::cli::install::start_file;
use crate::cli::terminal::shell_word;
use crate::configuration::Role;

/// A link of the installer, and the data directory to whose start file it leads.
struct Link {
    path: PathBuf,
    data_dir: PathBuf,
}

/// The links beside the installed binary and beside this one.
fn links(binary: &Path) -> Vec<Link> {
    let mut directories = Vec::from_iter(programs(binary).iter().filter_map(|it| it.parent().map(Path::to_owned)));
    directories.dedup();
    let link = |path: PathBuf| {
        let name = path.file_name()?.to_str()?;
        if !name.starts_with(".coracle") || !name.ends_with(".start") {
            return None;
        }
        Some(Link { data_dir: path.read_link().ok()?.parent()?.parent()?.to_owned(), path })
    };
    directories.iter().flat_map(|directory| files::entries(directory)).filter_map(link).collect()
}

/// Fails if the installer has used another data directory than `selected`, which the user has not named.
pub(super) fn refuse_other_directory(binary: &Path, selected: &Path, keeps_data: bool) -> anyhow::Result<()> {
    // A read-only directory has no link.
    let running = Instance::data_dirs().into_iter().filter(|dir| is_installed(dir) && is_run_by(binary, dir));
    let mut others = Vec::from_iter(links(binary).into_iter().map(|link| link.data_dir).chain(running));
    others.retain(|dir| Instance::of(dir) != Instance::of(selected));
    // With `--keep-data`, the only harm is an instance that runs on without its binary.
    let is_active = |dir: &Path| DataDirLock::holder(dir).is_some() || Instance::of(dir).run_dir().exists();
    let present = others.iter().find(|dir| is_installed(dir) && (!keeps_data || is_active(dir)));

    let is_sudo = std::env::var_os("SUDO_USER").is_some_and(|user| user != "root");
    let (sudo, flags) = (if is_sudo { "sudo " } else { "" }, if keeps_data { " --keep-data" } else { "" });
    let word = |path: &Path| shell_word(&path.to_string_lossy());
    let uninstall = format!("{} uninstall{flags}", word(&std::env::current_exe().unwrap_or_else(|_| binary.into())));
    let selected_word = word(selected);
    let regardless = format!(
        "To uninstall Coracle with the data directory {selected_word} instead, run:\n  \
         {sudo}env CORACLE_DATA_DIR={selected_word} {uninstall}"
    );
    if let Some(other) = present.map(|dir| word(dir)) {
        bail!(
            "Coracle was installed with the data directory {other}, not {selected_word}; nothing was removed.\n\
             To uninstall that instance, run this command, and then repeat yours:\n  \
             {sudo}{uninstall} --data-dir {other}\n{regardless}"
        );
    }
    if let Some(other) = others.first().filter(|_| !keeps_data && selected.exists()).map(|dir| word(dir)) {
        bail!(
            "Coracle was installed with the data directory {other}, not {selected_word}; nothing was removed.\n\
             That instance is missing: if its disk is not mounted, mount it and repeat the command.\n{regardless}"
        );
    }
    Ok(())
}

/// Removes the links that lead nowhere: those to `data_dir`, which is canonical, or all of them.
pub(super) fn remove_dangling(binary: &Path, data_dir: Option<&Path>, errors: &mut Vec<String>) {
    for link in
        links(binary).iter().filter(|link| !link.path.exists() && data_dir.is_none_or(|dir| dir == link.data_dir))
    {
        remove(&link.path, errors);
    }
}

/// Whether the installer has started an instance here, which `--data-dir` accepts.
fn is_installed(data_dir: &Path) -> bool {
    [Role::Server, Role::Agent].into_iter().any(|role| start_file(data_dir, role).is_file())
        && data::holds_instance(data_dir)
}

fn is_run_by(binary: &Path, data_dir: &Path) -> bool {
    let program = DataDirLock::holder(data_dir).and_then(|pid| std::fs::read_link(format!("/proc/{pid}/exe")).ok());
    program.is_some_and(|program| programs(binary).contains(&program))
}

/// `INSTALL_CORACLE_BIN_DIR` may have put this binary elsewhere than `binary`.
fn programs(binary: &Path) -> Vec<PathBuf> {
    [binary.to_owned()].into_iter().chain(std::env::current_exe()).collect()
}
