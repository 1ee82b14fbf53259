//! Signed releases, made of stamped copies of the binary under test and of scripts that stand for broken builds.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rcgen::{KeyPair, SigningKey};
use serde_json::json;

use crate::harness::{binary, run};

const MARKER: &str = "coracle-stamp-1";

/// Owns a signing key, and a directory for releases and installed binaries.
pub struct Publisher {
    key: KeyPair,
    /// The binary of version 0.1.0.
    first: PathBuf,
    pub dir: tempfile::TempDir,
}

fn first_word(command: &mut Command) -> String {
    String::from_utf8_lossy(&run(command).stdout).split([' ', ':']).next().unwrap().to_owned()
}

pub fn sha256(file: &Path) -> String {
    first_word(Command::new("sha256sum").arg(file))
}

impl Publisher {
    pub fn new() -> Publisher {
        Publisher::after(binary())
    }

    /// Machines begin with this binary, and releases have the one under test.
    pub fn after(first: PathBuf) -> Publisher {
        let dir = tempfile::Builder::new().prefix("coracle-releases-").tempdir().unwrap();
        Publisher { key: KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), first, dir }
    }

    /// A file with the public key.
    pub fn key_file(&self) -> String {
        let path = self.dir.path().join("key.pem");
        fs::write(&path, self.key.public_key_pem()).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// A machine's own copy of version 0.1.0, which trusts this publisher.
    pub fn install(&self, machine: &str) -> PathBuf {
        self.install_in(&self.dir.path().join(machine))
    }

    /// As [`Publisher::install`], in a directory that it creates.
    pub fn install_in(&self, directory: &Path) -> PathBuf {
        let path = directory.join("coracle");
        fs::create_dir(directory).unwrap();
        self.stamp(&self.first, &path, "0.1.0");
        path
    }

    /// The directory of a release that works.
    pub fn release(&self, version: &str) -> String {
        self.publish(version, |path| self.stamp(&binary(), path, version))
    }

    /// The directory of a release whose binary knows its version, accepts all settings, and otherwise runs this shell command.
    pub fn broken(&self, version: &str, command: &str) -> String {
        self.strict(version, &format!("[ \"$1\" != show-config ] || exit 0\n{command}"))
    }

    /// As [`Publisher::broken`]; the command also checks the settings.
    pub fn strict(&self, version: &str, command: &str) -> String {
        let script =
            format!("#!/bin/sh\n[ \"$1\" != version ] || exec echo '{{\"version\": \"{version}\"}}'\n{command}\n");
        self.publish(version, |path| fs::write(path, script).unwrap())
    }

    /// As [`Publisher::broken`]; the command finds a working binary of that version in `$real`.
    pub fn flawed(&self, version: &str, command: &str) -> String {
        let real = self.dir.path().join(format!("real-{version}"));
        fs::create_dir(&real).unwrap();
        self.stamp(&binary(), &real.join("coracle"), version);
        self.broken(version, &format!("real='{}/coracle'\n{command}", real.display()))
    }

    pub fn binary_of(release: &str) -> PathBuf {
        let architecture = coracle_common::upgrade::release::architecture(coracle_kubelet::node::architecture());
        Path::new(release).join(format!("coracle-linux-{architecture}"))
    }

    fn publish(&self, version: &str, write: impl FnOnce(&Path)) -> String {
        let release = self.dir.path().join(version);
        fs::create_dir(&release).unwrap();
        let file = Publisher::binary_of(release.to_str().unwrap());
        write(&file);
        let architecture = file.to_str().unwrap().rsplit('-').next().unwrap();
        let manifest = json!({
            "version": version,
            "clusterVersions": coracle_apimachinery::release::CLUSTER_VERSIONS,
            "binaries": {architecture: {"sha256": sha256(&file), "size": fs::metadata(&file).unwrap().len()}},
        });
        fs::write(release.join("release.json"), manifest.to_string()).unwrap();
        fs::write(release.join("release.json.sig"), self.key.sign(manifest.to_string().as_bytes()).unwrap()).unwrap();
        release.to_str().unwrap().to_owned()
    }

    /// Other processes do the writing: a descriptor of this one could leak into a child of another story and keep the file busy.
    fn stamp(&self, source: &Path, path: &Path, version: &str) {
        let found = run(Command::new("grep").env("LC_ALL", "C").args(["-obUaF", MARKER]).arg(source)).stdout;
        let found = String::from_utf8(found).unwrap();
        assert_eq!(found.lines().count(), 1, "the binary has one stamp: {found}");
        let offset: u64 = found.split(':').next().unwrap().parse().unwrap();
        let stamp = json!({"version": version, "publicKey": self.key.public_key_pem()});
        let draft = tempfile::NamedTempFile::new_in(self.dir.path()).unwrap();
        fs::copy(source, draft.path()).unwrap();
        draft.as_file().write_all_at(stamp.to_string().as_bytes(), offset + MARKER.len() as u64 + 1).unwrap();
        run(Command::new("install").arg(draft.path()).arg(path));
    }
}
