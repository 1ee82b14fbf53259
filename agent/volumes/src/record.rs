//! A record on disk for each volume of a pod. It is written before anything is made, so that whoever finds it after a crash
//! or a restart of the agent can take the volume away, also half of one.
//!
//! `DATA/agent/pods/<uid>/volume-records/<name>.json`

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::csi::CsiVolume;
use super::empty_dir::EmptyDir;
use super::host_path::HostPath;
use super::image::ImageVolume;
use super::local::Local;
use super::nfs::Nfs;
use super::projection::Projection;
use super::{Volume, VolumeError};

const FOLDER: &str = "volume-records";

/// A volume of any kind. A new kind is a file of its own and a line here.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Record {
    Csi(Arc<CsiVolume>),
    EmptyDir(EmptyDir),
    HostPath(HostPath),
    Image(ImageVolume),
    Local(Local),
    Nfs(Nfs),
    Projection(Projection),
}

impl Record {
    /// Upstream's plug-in for this kind; ConfigMaps, Secrets and the downward API all count as projected.
    pub fn plugin(&self) -> &'static str {
        match self {
            Self::Csi(_) => "kubernetes.io/csi",
            Self::EmptyDir(_) => "kubernetes.io/empty-dir",
            Self::HostPath(_) => "kubernetes.io/host-path",
            Self::Image(_) => "kubernetes.io/image",
            Self::Local(_) => "kubernetes.io/local-volume",
            Self::Nfs(_) => "kubernetes.io/nfs",
            Self::Projection(_) => "kubernetes.io/projected",
        }
    }

    /// What can be done with it.
    pub fn volume(&self) -> &dyn Volume {
        match self {
            Self::Csi(volume) => &**volume,
            Self::EmptyDir(volume) => volume,
            Self::HostPath(volume) => volume,
            Self::Image(volume) => volume,
            Self::Local(volume) => volume,
            Self::Nfs(volume) => volume,
            Self::Projection(volume) => volume,
        }
    }
}

fn path(pod_dir: &Path, name: &str) -> PathBuf {
    pod_dir.join(FOLDER).join(format!("{name}.json"))
}

fn made_path(pod_dir: &Path, name: &str) -> PathBuf {
    pod_dir.join(FOLDER).join(format!("{name}.made"))
}

/// Writes the record of a pod's volume.
///
/// # Errors
/// When the file system refuses.
pub fn save(pod_dir: &Path, name: &str, record: &Record) -> Result<(), VolumeError> {
    let path = path(pod_dir, name);
    let bytes = serde_json::to_vec(record).map_err(|error| VolumeError::io("write", &path)(error.into()))?;
    if fs::read(&path).is_ok_and(|known| known == bytes) {
        return Ok(());
    }
    // What a driver has made outlives a power cut.
    let write = if matches!(record, Record::Csi(_)) {
        coracle_common::files::write_durably
    } else {
        coracle_common::files::write
    };
    write(&path, &bytes, 0o600).map_err(VolumeError::io("write", &path))
}

/// Whether the set-up of a volume has begun, and its tear-down has not ended.
pub fn exists(pod_dir: &Path, name: &str) -> bool {
    path(pod_dir, name).exists()
}

/// Notes that a volume has been made as its record says.
///
/// # Errors
/// When the file system refuses.
pub fn save_made(pod_dir: &Path, name: &str, record: &Record) -> Result<(), VolumeError> {
    let path = made_path(pod_dir, name);
    let bytes = serde_json::to_vec(record).map_err(|error| VolumeError::io("write", &path)(error.into()))?;
    coracle_common::files::write(&path, &bytes, 0o600).map_err(VolumeError::io("write", &path))
}

/// Whether [`save_made`] has noted this very record.
pub fn is_made(pod_dir: &Path, name: &str, record: &Record) -> bool {
    let noted = fs::read(made_path(pod_dir, name)).ok();
    noted.is_some() && noted == serde_json::to_vec(record).ok()
}

/// The records of a pod, by volume name. One that a power cut has damaged is left out: the mounts went with the power, and
/// folders are removed without records, too.
pub fn load(pod_dir: &Path) -> Vec<(String, Record)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(pod_dir.join(FOLDER)).into_iter().flatten().flatten() {
        let file = entry.path();
        let Some(name) = file.file_name().and_then(|name| name.to_str()?.strip_suffix(".json")) else { continue };
        let read = fs::read(&file).and_then(|bytes| coracle_apimachinery::json::from_slice(&bytes).map_err(Into::into));
        match read {
            Ok(record) => found.push((name.to_owned(), record)),
            Err(error) => tracing::warn!(%error, file = %file.display(), "failed to read a volume record"),
        }
    }
    found
}

/// The records of all pods, with the pod's uid and the volume's name.
pub fn load_all(pods_dir: &Path) -> impl Iterator<Item = (String, String, Record)> {
    fs::read_dir(pods_dir).into_iter().flatten().flatten().flat_map(|pod| {
        let uid = pod.file_name().to_string_lossy().into_owned();
        load(&pod.path()).into_iter().map(move |(name, record)| (uid.clone(), name, record))
    })
}

/// Forgets a volume that is gone.
///
/// # Errors
/// When the file system refuses.
pub fn remove(pod_dir: &Path, name: &str) -> Result<(), VolumeError> {
    for path in [made_path(pod_dir, name), path(pod_dir, name)] {
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(VolumeError::io("remove", path)(error)),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::atomic_writer::File;

    #[test]
    fn a_record_is_enough_to_take_a_volume_away_and_holds_no_secret() {
        let dir = tempfile::tempdir().unwrap();
        let pod = dir.path();
        let secret = File { data: b"hush".to_vec(), mode: 0o600, owner: None };
        let made = Record::Projection(Projection::new(pod.join("v"), None, [("key".to_owned(), secret)].into()));
        save(pod, "v", &made).unwrap();
        made.volume().set_up().unwrap();
        assert!(pod.join("v/key").exists());
        assert!(!fs::read_to_string(path(pod, "v")).unwrap().contains("key"));
        fs::write(path(pod, "torn"), "{").unwrap();

        let found = load(pod);
        assert_eq!(found.len(), 1);
        found[0].1.volume().tear_down().unwrap();
        assert!(!pod.join("v").exists());
        remove(pod, "v").unwrap();
        remove(pod, "v").unwrap();
        assert!(load(pod).is_empty());
    }
}
