//! The files that make a machine the same node as before, and the record of its upgrades. The token may have expired and the
//! servers may be unreachable, so each has a [second copy](mirror).

use std::path::Path;

use coracle_apimachinery::mirror::{self, IsIntact, is_json};

use crate::lock::DataDirLock;

/// Their writers call [`mirror::update`].
const MIRRORED: [(&str, IsIntact); 7] = [
    ("agent/node.secret", |bytes| is_hex(bytes, 64)),
    ("agent/client.pem", |bytes| is_pem(bytes, "END PRIVATE KEY-----")),
    ("agent/server-ca.crt", |bytes| is_pem(bytes, "END CERTIFICATE-----")),
    ("agent/cluster.json", is_json),
    ("agent/servers.json", is_json),
    ("server/node-id", |bytes| is_hex(bytes, 8)),
    ("server/upgrade/state.json", is_json),
];

/// Repairs them before anything reads them, unless the instance is running.
pub fn repair(data_dir: &Path) {
    if DataDirLock::holder(data_dir).is_some() {
        return;
    }
    let is_deleted = |file: &Path| !file.exists() && mirror::path(file).exists();
    // An administrator who deletes both wants the machine to join anew.
    let is_deliberate = ["agent/node.secret", "agent/client.pem"].iter().all(|name| is_deleted(&data_dir.join(name)));
    for (name, is_intact) in MIRRORED {
        let file = data_dir.join(name);
        if !(is_deliberate && is_deleted(&file)) {
            mirror::repair(&file, is_intact);
        } else if let Err(error) = mirror::remove(&file) {
            tracing::warn!(%error, file = %file.display(), "failed to remove the copy of a deleted file");
        }
    }
}

fn is_hex(bytes: &[u8], digits: usize) -> bool {
    bytes.trim_ascii().len() == digits && bytes.trim_ascii().iter().all(u8::is_ascii_hexdigit)
}

fn is_pem(bytes: &[u8], end: &str) -> bool {
    !bytes.contains(&0) && bytes.trim_ascii().ends_with(end.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn one_deleted_file_returns_as_it_was_last_but_a_deleted_identity_does_not() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("agent")).unwrap();
        let files = ["agent/node.secret", "agent/client.pem"].map(|name| dir.path().join(name));
        fs::write(&files[1], "-----END PRIVATE KEY-----\n").unwrap();
        for digit in *b"12" {
            fs::write(&files[0], [digit; 64]).unwrap();
            repair(dir.path());
        }
        fs::remove_file(&files[0]).unwrap();
        repair(dir.path());
        assert_eq!(fs::read(&files[0]).unwrap(), [b'2'; 64]);
        files.iter().for_each(|file| fs::remove_file(file).unwrap());
        repair(dir.path());
        assert_eq!(fs::read_dir(dir.path().join("agent")).unwrap().count(), 0);
    }
}
