//! Values that the oldest system calls of a 32-bit machine truncate or refuse. `tests/cross/boot` runs these on armv7.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;

use coracle_runtime::*;

use crate::harness::Node;

pub async fn ids_have_32_bits() {
    let node = Node::new().await;
    // Cut to 16 bits, each of them would be root.
    let security = LinuxContainerSecurityContext {
        run_as_user: Some(0x1_0000),
        run_as_group: Some(0x2_0000),
        supplemental_groups: vec![0x3_0000],
        ..Default::default()
    };
    let (show, expected) = ("id -u; id -G", "65536\n131072 196608\n");
    let mut config = node.script(&format!("{show}; sleep 1000"));
    config.linux.security_context = security;
    let (sandbox, id) = node.run(&node.pod(), &config).await;
    assert_eq!(node.said(&id, 2).await, expected, "first process");
    assert_eq!(node.sh(&id, show).await.1, expected, "exec");
    node.runtime.remove_pod_sandbox(&sandbox).await.unwrap();
}

pub async fn files_may_be_large_and_dated_after_2038() {
    const YEAR_2100: u32 = 4_102_444_800;
    let mut layer = tar::Builder::new(Vec::new());
    for (kind, path) in [(tar::EntryType::Directory, "late"), (tar::EntryType::Regular, "late/file")] {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_size(0);
        header.set_mtime(YEAR_2100.into());
        layer.append_data(&mut header, path, &[][..]).unwrap();
    }
    let [unpacked, copied] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    coracle_images::unpack::unpack(&mut &layer.into_inner().unwrap()[..], unpacked.path()).unwrap();
    coracle_host::tree::copy(unpacked.path(), copied.path()).unwrap();
    for path in ["late", "late/file"] {
        assert_eq!(fs::metadata(copied.path().join(path)).unwrap().mtime(), i64::from(YEAR_2100), "{path}");
    }

    File::create(copied.path().join("large")).unwrap().set_len(5 << 30).unwrap();
    let mut usage = FilesystemUsage::default();
    stats::measure(copied.path(), &mut usage);
    assert_eq!(usage.inodes_used, 4);
    coracle_host::tree::remove(copied.path()).unwrap();
    assert!(!copied.path().exists());
}
