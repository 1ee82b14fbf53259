//! What belongs to one machine in a data directory. In `server` and `agent` that is everything not listed here, so that a new kind
//! of key cannot be overlooked.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use crate::cli::uninstall::mounts::{self, ForeignMounts};
use crate::cli::uninstall::report_left;

const KEPT: [&str; 13] = [
    "agent/etc",
    "agent/images",
    "agent/imported.json",
    "agent/kubelet",
    "agent/pod-manifests",
    "agent/seccomp",
    "agent/store",
    "server/coracle.pid",
    "server/manifests",
    // Without it, a restore that was left in the configuration would bring the keys back.
    "server/reset-applied.json",
    "server/static",
    super::UNFINISHED,
    super::node_identity::SHARED_NAMES,
];
/// Administrators put policies here, as k3s's manual suggests.
const CONFIGURATION: [&str; 4] = ["yaml", "yml", "toml", "conf"];
const DISPOSABLE: [&str; 8] = [
    "agent/containers",
    "agent/deleted-pods",
    "agent/history",
    "agent/logs",
    "agent/pods",
    "agent/shim",
    "reserve",
    coracle_agent::quarantine::FOLDER,
];
/// Files up to this size, which includes all keys, are overwritten: a raw image also contains free blocks.
const MAX_OVERWRITTEN: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// It goes into the backup.
    Identity,
    /// The next start creates it again.
    Disposable,
    /// A link to a folder, or another disk. It stays, because other machines may use it too, as with snapshots on a share.
    Elsewhere,
}

pub(super) struct Entry {
    /// Relative to the data directory.
    pub path: PathBuf,
    pub kind: Kind,
}

/// What a reset removes.
pub(super) fn list(data_dir: &Path) -> io::Result<Vec<Entry>> {
    Ok(scan(data_dir)?.into_iter().filter(|entry| entry.kind != Kind::Elsewhere).collect())
}

fn scan(data_dir: &Path) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    // The database may be a link or a mount point, which stays.
    for folder in ["", "agent", "server", "server/db"].into_iter().filter(|folder| data_dir.join(folder).is_dir()) {
        let device = data_dir.join(folder).metadata()?.dev();
        for child in fs::read_dir(data_dir.join(folder))? {
            let child = child?;
            let path = Path::new(folder).join(child.file_name());
            let is_among = |names: &[&str]| names.iter().any(|name| path == Path::new(name));
            let is_configuration =
                path.extension().is_some_and(|found| CONFIGURATION.iter().any(|kind| found == *kind));
            let is_elsewhere =
                child.path().is_dir() && (child.path().is_symlink() || child.metadata()?.dev() != device);
            if is_among(&DISPOSABLE) {
                entries.push(Entry { path, kind: Kind::Disposable });
            } else if !(folder.is_empty() || is_among(&KEPT) || is_among(&["server/db"]) || is_configuration) {
                entries.push(Entry { path, kind: if is_elsewhere { Kind::Elsewhere } else { Kind::Identity } });
            }
        }
    }
    Ok(entries)
}

/// Removes all of it, and the kubeconfig that the server wrote for its user. What the administrator has mounted there stays.
pub(super) fn erase(data_dir: &Path) -> anyhow::Result<()> {
    // The path then leads to the original's file.
    let is_copy = coracle_agent::join::holder::Holder::open(data_dir).is_beside_original();
    let kubeconfig = super::uninstall::own_kubeconfig(data_dir).filter(|_| !is_copy);
    let mut errors = Vec::new();
    mounts::unmount_pods(data_dir, &mut errors);
    ensure!(errors.is_empty(), "{}", errors.join("; "));
    for Entry { path, kind } in
        kubeconfig.map(|path| Entry { path, kind: Kind::Identity }).into_iter().chain(scan(data_dir)?)
    {
        let path = mounts::resolve_parent(&data_dir.join(path));
        if kind == Kind::Elsewhere {
            report_left(&path.canonicalize().unwrap_or(path));
            continue;
        }
        let foreign = ForeignMounts::below(&path);
        let overwritten = if kind == Kind::Identity { overwrite(&path, &foreign) } else { Ok(()) };
        match overwritten {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other.with_context(|| format!("overwrite {}", path.display()))?,
        }
        foreign.remove_around(&path, &mut errors);
        ensure!(errors.is_empty(), "{}", errors.join("; "));
        foreign.report();
    }
    Ok(())
}

fn overwrite(path: &Path, foreign: &ForeignMounts) -> io::Result<()> {
    if foreign.cover(path) {
        return Ok(());
    }
    let found = path.symlink_metadata()?;
    if found.is_dir() {
        return fs::read_dir(path)?.try_for_each(|child| overwrite(&child?.path(), foreign));
    }
    // Another hard link may be a backup, and a program may be running.
    if found.is_file() && found.nlink() == 1 && found.mode() & 0o100 == 0 && found.len() <= MAX_OVERWRITTEN {
        let mut file = File::options().write(true).open(path)?;
        io::copy(&mut io::repeat(0).take(found.len()), &mut file)?;
        file.sync_data()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_logs_and_figures_of_tenants_stay_out_of_the_backup() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["agent/deleted-pods/uid/app.log", "agent/history"] {
            coracle_common::files::write(&dir.path().join(name), b"text", 0o600).unwrap();
        }
        let kinds: Vec<Kind> = list(dir.path()).unwrap().iter().map(|entry| entry.kind).collect();
        assert_eq!(kinds, [Kind::Disposable; 2]);
    }

    #[test]
    fn unknown_state_is_overwritten_and_what_an_administrator_provided_stays() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let kept = [
            "agent/store/layer",
            "server/manifests/a.json",
            "server/audit.yaml",
            "storage/pvc/x",
            "join-token",
            "nas/a",
        ];
        let erased = ["agent/future.key", "agent/pods/uid/pod.json", "server/tls/ca.crt", "ssd/wal/1.wal"];
        for name in kept.iter().chain(&erased) {
            coracle_common::files::write(&at(name), b"key", 0o600).unwrap();
        }
        std::os::unix::fs::symlink(at("ssd"), at("server/db")).unwrap();
        std::os::unix::fs::symlink(at("nas"), at("server/snapshots")).unwrap();
        let blocks = File::open(at(erased[0])).unwrap();
        erase(dir.path()).unwrap();
        assert_eq!(kept.map(|name| fs::read_to_string(at(name)).unwrap()), ["key"; 6]);
        assert_eq!(erased.map(|name| at(name).exists()), [false; 4]);
        assert_eq!(io::read_to_string(blocks).unwrap(), "\0\0\0");
        assert!(at("server/db").is_symlink() && list(dir.path()).unwrap().is_empty());
    }
}
