use std::fs;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};

use coracle_image_format::bounds::{MAX_FILL, drain};

use super::*;
use crate::testing::{Tar, attribute};

/// A folder to unpack into, beside a file that no layer may touch.
struct Root {
    folder: tempfile::TempDir,
    path: PathBuf,
}

impl Root {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("root");
        fs::create_dir(&path).unwrap();
        fs::write(folder.path().join("outside"), "safe").unwrap();
        Self { folder, path }
    }

    fn of(layer: Tar) -> Self {
        let root = Self::new();
        unpack(&layer.end()[..], &root.path).unwrap();
        root
    }

    fn text(&self, path: &str) -> String {
        fs::read_to_string(self.path.join(path)).unwrap()
    }

    fn stat(&self, path: &str) -> fs::Metadata {
        fs::symlink_metadata(self.path.join(path)).unwrap()
    }
}

fn tar() -> Tar {
    Tar::default()
}

fn error_of(layer: Tar) -> String {
    unpack(&layer.end()[..], &Root::new().path).unwrap_err().to_string()
}

#[test]
fn what_containerd_refuses_is_refused_with_a_reason() {
    for (layer, reason) in [
        (tar().entry(b'L', "long", &vec![b'a'; 2 << 20]).file("f", ""), "too long"),
        ((0..3000).fold(tar(), |tar, _| tar.entry(b'g', "global", b"")), "too long"),
        (tar().entry(b'S', "f", b""), "sparse files in GNU format"),
        (tar().entry(b'V', "label", b""), "label: the entry type 'V'"),
        (tar().entry(b'x', "pax", b"99 a=b\n").file("f", ""), "PAX header is malformed"),
        (tar().hard_link("g", "lower"), "g: the hard link's target \"lower\" is not in the same layer"),
        (tar().file("d/.wh...", ""), "a whiteout has no name"),
        (Tar([vec![0; 512], tar().file("f", "").0].concat()), "follows a block of zeros"),
        (tar().symlink("loop", "new/../loop").file("loop/f", ""), "symbolic links"),
    ] {
        let error = error_of(layer);
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn data_that_belongs_to_no_file_has_an_end() {
    let error = error_of(tar().entry(b'0', ".wh.f", &vec![0; usize::try_from(MAX_FILL).unwrap() + 1]));
    assert!(error.contains("outside its files"), "{error}");
    assert!(drain(&mut io::repeat(0)).is_err() && drain(&mut io::empty()).is_ok());
}

#[test]
fn a_file_that_would_fill_the_disk_is_refused_before_it_is_written() {
    let error = error_of(tar().pax(&[("size", b"1000000000000000000")]).file("f", ""));
    assert!(error.contains("No space left"), "{error}");
}

#[test]
fn owners_modes_times_and_links_are_kept() {
    let layer = tar()
        .folder("./d/", 0o2750)
        .file("d/f", "hello")
        .hard_link("d/g", "/d/f")
        .symlink("s", "/d")
        .file("s/through", "x")
        .entry(b'6', "fifo", b"")
        .with(b'3', "null", b"", |header| header.set_device_major(1).and(header.set_device_minor(3)).unwrap());
    let root = Root::new();
    assert_eq!(unpack(&layer.end()[..], &root.path).unwrap(), 6);
    for (path, mode) in [("d", 0o2750), ("d/f", 0o4755), ("s", 0o777), ("fifo", 0o4755), ("null", 0o4755)] {
        let stat = root.stat(path);
        assert_eq!(
            (stat.uid(), stat.gid(), stat.mode() & 0o7777, stat.mtime()),
            (1000, 1001, mode, 1_000_000),
            "{path}"
        );
    }
    assert_eq!((root.stat("d/f").nlink(), root.stat("null").rdev()), (2, makedev(1, 3)));
    assert_eq!(root.text("d/through"), "x", "absolute links are relative to the layer's root");
}

#[test]
fn the_last_entry_for_an_inode_sets_its_attributes_but_none_those_of_the_root() {
    let root = Root::of(
        tar()
            .folder("./", 0o700)
            .folder("d", 0o700)
            .with(b'5', "d", b"", |header| header.set_mtime(7))
            .with(b'0', "f", b"", |header| header.set_mode(0o600))
            .hard_link("g", "f"),
    );
    assert_eq!((root.stat("").uid(), root.stat("d").mtime(), root.stat("f").mode() & 0o7777), (0, 7, 0o4755));
}

#[test]
fn extended_attributes_may_hold_any_byte() {
    // cap_dac_override and cap_fowner are 0x0a, a newline.
    let capabilities = [1, 0, 0, 2, 0x0a, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let records: [(&str, &[u8]); 4] = [
        ("SCHILY.xattr.security.capability", &capabilities),
        ("SCHILY.xattr.user.note", b"a\nb=c"),
        ("SCHILY.xattr.trusted.overlay.opaque", b"y"),
        ("uid", b"3000000000"),
    ];
    let root = Root::of(tar().pax(&records).file("f", "").pax(&records[1..]).symlink("s", "f"));
    let file = root.path.join("f");
    assert_eq!(attribute(&file, "security.capability").unwrap(), capabilities);
    assert_eq!(attribute(&file, "user.note").unwrap(), b"a\nb=c");
    assert_eq!((attribute(&file, "trusted.overlay.opaque"), root.stat("f").uid()), (None, 3_000_000_000));
}

#[test]
fn headers_of_old_and_unusual_writers_are_read() {
    let root = Root::of(
        tar()
            .entry(b'g', "pax_global_header", b"12 uid=4242\n")
            .entry(0, "old/", b"")
            .with(b'5', "sized", b"", |header| header.set_size(4096))
            .with(b'0', "blank", b"1", |header| header.as_old_mut().uid = [0; 8])
            .with(b'1', "link", b"", |header| {
                header.set_link_name("blank").unwrap();
                header.set_size(1);
                header.as_old_mut().uid = [b' '; 8];
            })
            .with(b'0', "name", b"2", |header| header.as_ustar_mut().unwrap().prefix[..3].copy_from_slice(b"old"))
            .entry(b'L', "././@LongLink", b"long\0junk")
            .with(b'0', "short", b"3", |header| header.set_gid(3_000_000))
            .pax(&[("path", b"new\nline"), ("size", b"1"), ("mtime", b"5.25"), ("gid", b"")])
            .with(b'0', "short", b"4", |header| header.set_size(0))
            .with(b'0', "ancient", b"", |header| header.as_old_mut().mtime = [0xff; 12]),
    );
    assert!(root.stat("old").is_dir() && root.stat("sized").is_dir());
    assert_eq!(["link", "old/name", "long", "new\nline"].map(|path| root.text(path)), ["1", "2", "3", "4"]);
    assert_eq!((root.stat("old").uid(), root.stat("blank").uid(), root.stat("long").gid()), (1000, 0, 3_000_000));
    let precise = root.stat("new\nline");
    assert_eq!((precise.mtime(), precise.mtime_nsec(), precise.gid()), (5, 250_000_000, 1001));
    assert_eq!(root.stat("ancient").mtime(), 0);
}

#[test]
fn sparse_files_in_pax_format_get_their_names_and_holes() {
    let version = |major, minor| {
        tar().pax(&[
            ("GNU.sparse.major", major),
            ("GNU.sparse.minor", minor),
            ("GNU.sparse.name", b"f"),
            ("GNU.sparse.realsize", b"1000000"),
            ("GNU.sparse.map", b"0,1,500000,2"),
        ])
    };
    let mut map = b"2\n0\n1\n500000\n2\n".to_vec();
    map.resize(512, 0);
    let oldest = tar().pax(&[
        ("GNU.sparse.size", b"1000000"),
        ("GNU.sparse.offset", b"0"),
        ("GNU.sparse.numbytes", b"1"),
        ("GNU.sparse.offset", b"500000"),
        ("GNU.sparse.numbytes", b"2"),
    ]);
    for layer in [
        version(b"1", b"0").entry(b'0', "GNUSparseFile.0/f", &[&map[..], b"abc"].concat()),
        version(b"0", b"1").file("GNUSparseFile.0/f", "abc"),
        oldest.file("f", "abc"),
    ] {
        let root = Root::of(layer.file("next", "n"));
        let mut middle = [9; 4];
        File::open(root.path.join("f")).unwrap().read_exact_at(&mut middle, 499_999).unwrap();
        assert_eq!((&middle, root.stat("f").len(), root.text("next").as_str()), (b"\0bc\0", 1_000_000, "n"));
    }
    assert!(error_of(version(b"0", b"1").file("f", "abcd")).contains("does not match its data"));
}

#[test]
fn whiteouts_and_opaque_folders_become_overlayfs_ones() {
    let root = Root::of(tar().file("a/.wh.gone", "").file("a/.wh..wh..opq", ""));
    assert!(root.stat("a/gone").file_type().is_char_device() && root.stat("a/gone").rdev() == 0);
    assert_eq!(attribute(&root.path.join("a"), "trusted.overlay.opaque").unwrap(), b"y");
}

#[test]
fn nothing_leaves_the_layer() {
    let root = Root::new();
    let outside = root.folder.path().join("outside");
    let (absolute, before) = (outside.to_str().unwrap(), fs::metadata(&outside).unwrap());
    for layer in [
        tar().file("../outside", "bad"),
        tar().symlink("up", "..").file("up/outside", "bad"),
        tar().symlink("far", "new/../../..").file("far/outside", "bad"),
        tar().symlink("same", "../outside").file("same", "bad"),
        tar().symlink("s", absolute).hard_link("h", "s"),
        tar().hard_link("hard", "../outside"),
    ] {
        unpack(&layer.end()[..], &root.path).unwrap();
    }
    let through = tar().symlink("e", root.folder.path().to_str().unwrap()).hard_link("p", "e/outside");
    assert!(unpack(&through.end()[..], &root.path).is_err());
    assert_eq!(root.text("outside"), "bad");
    let after = fs::metadata(&outside).unwrap();
    assert_eq!(fs::read_to_string(&outside).unwrap(), "safe");
    assert_eq!((after.nlink(), after.mode(), after.uid(), after.mtime()), (1, before.mode(), 0, before.mtime()));
    assert_eq!(fs::read_dir(root.folder.path()).unwrap().count(), 2);
}

#[test]
fn an_entry_behind_a_dangling_link_creates_the_links_target() {
    let root = Root::of(
        tar().symlink("lib", "usr/lib").file("lib/x/f", "1").symlink("var/run", "/run").file("var/run/f", "2"),
    );
    assert_eq!([root.text("usr/lib/x/f"), root.text("run/f")], ["1", "2"]);
}

#[test]
fn later_entries_replace_earlier_ones() {
    let root = Root::of(
        tar().folder("d", 0o755).folder("d/inner", 0o755).file("d", "22").symlink("l", "d").folder("l", 0o755),
    );
    assert_eq!(root.text("d"), "22");
    assert!(root.stat("l").is_dir());
}

#[test]
fn an_archive_may_end_anywhere_after_its_last_data() {
    let whole = tar().entry(b'0', "f", &[7; 4000]).end();
    let unpacked = |length: usize| unpack(&whole[..length], &Root::new().path).ok();
    assert_eq!([0, 100, 2000, 4511].map(unpacked), [Some(0), None, None, None]);
    assert_eq!([4512, 4608, 5120].map(unpacked), [Some(4000); 3]);
}
