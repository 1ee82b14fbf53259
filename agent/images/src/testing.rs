//! Layers, archives and stores for tests.

use std::fs;
use std::path::{Path, PathBuf};

use coracle_image_format::archive::{architecture, digest_of};
use serde_json::json;
use tar::Header;

use super::ImageStore;

/// A tar stream, written without the checks of the library's builder.
#[derive(Clone, Default)]
pub struct Tar(pub Vec<u8>);

impl Tar {
    /// Appends an entry with mode 4755, owner 1000:1001 and time 1,000,000, as far as `change` leaves them.
    pub fn with(mut self, flag: u8, path: &str, data: &[u8], change: impl FnOnce(&mut Header)) -> Self {
        let mut header = Header::new_ustar();
        header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
        header.as_old_mut().linkflag = [flag];
        header.set_mode(0o4755);
        header.set_uid(1000);
        header.set_gid(1001);
        header.set_mtime(1_000_000);
        header.set_size(data.len() as u64);
        change(&mut header);
        header.set_cksum();
        self.0.extend(header.as_bytes().iter().chain(data));
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    pub fn entry(self, flag: u8, path: &str, data: &[u8]) -> Self {
        self.with(flag, path, data, |_| {})
    }

    pub fn file(self, path: &str, text: &str) -> Self {
        self.entry(b'0', path, text.as_bytes())
    }

    pub fn folder(self, path: &str, mode: u32) -> Self {
        self.with(b'5', path, b"", |header| header.set_mode(mode))
    }

    pub fn symlink(self, path: &str, target: &str) -> Self {
        self.with(b'2', path, b"", |header| header.set_link_name_literal(target).unwrap())
    }

    pub fn hard_link(self, path: &str, target: &str) -> Self {
        self.with(b'1', path, b"", |header| header.set_link_name_literal(target).unwrap())
    }

    /// Appends a PAX header for the next entry.
    pub fn pax(self, records: &[(&str, &[u8])]) -> Self {
        let record = |(key, value): &(&str, &[u8])| {
            [format!("{:04} {key}=", key.len() + value.len() + 7).as_bytes(), value, b"\n"].concat()
        };
        self.entry(b'x', "pax", &records.iter().flat_map(record).collect::<Vec<u8>>())
    }

    pub fn end(self) -> Vec<u8> {
        [self.0, vec![0; 1024]].concat()
    }
}

/// A tar with files.
pub fn tar_of(files: &[(&str, &[u8])]) -> Vec<u8> {
    files.iter().fold(Tar::default(), |tar, (path, data)| tar.entry(b'0', path, data)).end()
}

pub fn config_of(layers: &[&[u8]]) -> Vec<u8> {
    let ids: Vec<String> = layers.iter().map(|layer| digest_of(layer)).collect();
    json!({"architecture": architecture(), "os": "linux", "config": {"Cmd": ["/x"], "Env": null},
           "rootfs": {"type": "layers", "diff_ids": ids}})
    .to_string()
    .into_bytes()
}

/// What `docker save` writes.
pub fn docker_archive(names: &[&str], layers: &[&[u8]]) -> Vec<u8> {
    let config = config_of(layers);
    let paths: Vec<String> = (0..layers.len()).map(|number| format!("{number}/layer.tar")).collect();
    let manifest = json!([{"Config": "c.json", "RepoTags": names, "Layers": paths}]).to_string();
    let mut files: Vec<(&str, &[u8])> = vec![("manifest.json", manifest.as_bytes()), ("c.json", &config)];
    files.extend(paths.iter().map(String::as_str).zip(layers.iter().copied()));
    tar_of(&files)
}

/// The value of an extended attribute.
pub fn attribute(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0_u8; 256];
    rustix::fs::lgetxattr(path, name, &mut value[..]).ok().map(|length| value[..length].to_vec())
}

/// A store in a temporary folder.
pub struct Place {
    pub folder: tempfile::TempDir,
    pub store: ImageStore,
}

impl Place {
    pub fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store = ImageStore::open(&folder.path().join("store"), true).unwrap();
        Self { folder, store }
    }

    pub fn file(&self, name: &str, bytes: &[u8]) -> PathBuf {
        let path = self.folder.path().join(name);
        fs::write(&path, bytes).unwrap();
        path
    }

    pub fn count(&self, part: &str) -> usize {
        fs::read_dir(self.folder.path().join("store").join(part)).unwrap().count()
    }
}
