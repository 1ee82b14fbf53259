//! A key management service guards the cluster key. The plug-in is `tests/kms`, on upstream's gRPC service.

use std::path::Path;
use std::process::Command;

use crate::harness::{Background, Server, build_go_program};

const PROGRAM: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/kms");

pub fn start_plugin(socket: &Path, keys: &[&str]) -> Background {
    build_go_program("tests/kms", PROGRAM);
    Background(Command::new(PROGRAM).arg(socket).args(keys).spawn().unwrap())
}

#[test]
fn secrets_open_only_with_the_kms_and_survive_a_rotation_of_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("kms.sock");
    let flags = ["--disable-agent", &format!("--kms-endpoint=unix://{}", socket.display())];
    let secret = |server: &Server| server.kubectl(&["get", "secret/s", "-o", "jsonpath={.data.a}"]);

    let plugin = start_plugin(&socket, &["first"]);
    let mut server = Server::start(&flags);
    drop(plugin);
    // A running server needs no plug-in, even to replace the cluster key.
    server.kubectl(&["create", "secret", "generic", "s", "--from-literal=a=abc"]);
    let file = server.data_dir().join("server/cluster.key");
    let before = std::fs::read_to_string(&file).unwrap();
    server.coracle(&["certificate", "rotate-ca", "--now"]);
    let encrypted = std::fs::read_to_string(&file).unwrap();
    assert_ne!(before, encrypted);
    let refused = coracle_auth::pki::ClusterKey::load(&file).err().unwrap().to_string();
    assert!(refused.contains("kms.sock: Decrypt"), "{refused}");

    for keys in [&["second", "first"][..], &["second"], &["unhealthy", "second"]] {
        let _plugin = start_plugin(&socket, keys);
        server.restart_with(&flags);
        assert_eq!(secret(&server), "YWJj");
        assert!(server.coracle(&["secrets-encrypt", "status"]).contains("KMS key \"second\""));
    }

    let plugin = start_plugin(&socket, &["second"]);
    server.restart_with(&["--disable-agent", "--kms-endpoint=none"]);
    drop(plugin);
    server.restart_with(&["--disable-agent"]);
    assert_eq!(secret(&server), "YWJj");
    assert!(!encrypted.contains(std::fs::read_to_string(&file).unwrap().trim()));
}
