//! The tree that a container sees, through real overlay mounts.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use nix::mount::{MntFlags, umount2};

use super::*;
use crate::Collector;
use crate::collect::Thresholds;
use crate::marks::Mark;
use crate::testing::{Place, Tar, attribute, docker_archive};
use crate::unpack::open_folder;

/// A mount that is removed when this is dropped.
struct View(PathBuf);

impl View {
    fn text(&self, path: &str) -> String {
        fs::read_to_string(self.0.join(path)).unwrap()
    }

    /// `mode:uid` of each path.
    fn modes(&self, paths: &[&str]) -> String {
        let stats = paths.iter().map(|path| fs::symlink_metadata(self.0.join(path)).unwrap());
        stats.map(|stat| format!("{:o}:{}", stat.mode() & 0o7777, stat.uid())).collect::<Vec<_>>().join(" ")
    }

    fn names(&self, path: &str) -> String {
        let entries = fs::read_dir(self.0.join(path)).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names.join(" ")
    }
}

impl Drop for View {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

impl Place {
    fn add(&self, name: &str, layers: &[Tar]) {
        let layers: Vec<Vec<u8>> = layers.iter().cloned().map(Tar::end).collect();
        let archive = docker_archive(&[name], &layers.iter().map(Vec::as_slice).collect::<Vec<_>>());
        self.store.import(&self.file("image.tar", &archive)).unwrap();
    }

    /// The image as a root filesystem and as a volume.
    fn views(&self, name: &str) -> [View; 2] {
        let path = |part: &str| self.folder.path().join(format!("{name}-{part}"));
        let views = [View(path("root")), View(path("volume"))];
        self.store.mount_rootfs(name, name, &path("writable"), &views[0].0, None, None).unwrap();
        let layers = self.store.hold(name, name).unwrap();
        fs::create_dir_all(&views[1].0).unwrap();
        crate::overlay::mount_view(&self.store.layers_folder(), &layers, &views[1].0).unwrap();
        views
    }
}

fn tar() -> Tar {
    Tar::default()
}

fn base() -> Tar {
    tar().folder("tmp", 0o1777).folder("home", 0o711).pax(&[("SCHILY.xattr.user.a", b"1")]).folder("home/app", 0o750)
}

#[test]
fn of_a_repeated_layer_the_topmost_wins() {
    let place = Place::new();
    let (one, two) = (tar().file("v", "one"), tar().file("v", "two").file("w", ""));
    place.add("again", &[one.clone(), tar(), two, tar(), one.clone()]);
    place.add("only", &[one.clone(), one]);
    for (name, names) in [("again", "v w"), ("only", "v")] {
        for view in place.views(name) {
            assert_eq!([view.text("v"), view.names("")], ["one", names]);
        }
    }
}

#[test]
fn the_largest_number_of_layers_mounts() {
    let place = Place::new();
    // Made directly: an import writes the index durably for each layer.
    let layers: Vec<String> =
        (0..=coracle_image_format::manifest::MAX_LAYERS).map(|number| format!("{number:032}")).collect();
    for layer in &layers {
        let folder = place.store.layers_folder().join(layer);
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join(layer), "").and_then(|()| fs::write(folder.join("top"), layer)).unwrap();
    }
    let (view, directory) = (View(place.folder.path().join("root")), std::env::current_dir().unwrap());
    place.store.mount_layers(&layers, &place.folder.path().join("writable"), &view.0, None, None).unwrap();
    assert_eq!((fs::read_dir(&view.0).unwrap().count(), &view.text("top")), (501, &layers[499]));
    assert_eq!(std::env::current_dir().unwrap(), directory);
}

#[test]
fn implied_folders_inherit_from_the_layers_of_their_own_image() {
    let place = Place::new();
    let shared = tar().file("tmp/note", "").file("home/app/new/conf", "");
    place.add("first", &[base(), tar().file("tmp/other", ""), shared.clone()]);
    place.add("second", &[tar().folder("tmp", 0o700), shared.clone()]);
    place.add("alone", &[shared]);
    let paths = ["", "tmp", "home", "home/app", "home/app/new"];
    for view in place.views("first") {
        assert_eq!(view.modes(&paths), "755:0 1777:1000 711:1000 750:1000 755:0");
        assert_eq!(attribute(&view.0.join("home/app"), "user.a").unwrap(), b"1");
        assert_eq!(view.names("tmp"), "note other");
    }
    assert_eq!(place.views("second")[0].modes(&paths), "755:0 700:1000 755:0 755:0 755:0");
    assert_eq!(place.views("alone")[0].modes(&paths), "755:0 755:0 755:0 755:0 755:0");
}

#[test]
fn entries_whiteouts_and_links_decide_what_is_inherited() {
    let place = Place::new();
    let folders = ["late", "deleted", "removed", "opaque", "opaque/hidden", "run", "parent", "parent/child"];
    let lowest = folders.iter().fold(tar(), |tar, name| tar.folder(name, 0o700)).symlink("link", "/run");
    let middle = tar().file(".wh.deleted", "").file("removed/f", "").file("opaque/hidden/f", "");
    let top = tar()
        .file("late/f", "")
        .folder("late", 0o701)
        .file("deleted/f", "")
        .file(".wh.removed", "")
        .file("opaque/.wh..wh..opq", "")
        .file("link/f", "")
        .folder("parent", 0o702)
        .file("parent/child/f", "");
    place.add("image", &[lowest, middle, top]);
    for view in place.views("image") {
        assert_eq!(
            view.modes(&["late", "deleted", "opaque", "link", "parent", "parent/child"]),
            "701:1000 755:0 700:1000 700:1000 702:1000 700:1000"
        );
        assert_eq!([view.names(""), view.names("opaque")], ["deleted late link opaque parent run", ""]);
        assert_eq!(fs::metadata(view.0.join("parent")).unwrap().mtime(), 1_000_000);
    }
}

#[test]
fn whiteouts_of_the_lowest_layer_are_invisible() {
    let place = Place::new();
    place.add("nested", &[tar().file("d/f", "").file("d/.wh.gone", "")]);
    place.add("top", &[tar().file("f", "").file(".wh.gone", "")]);
    for (name, folder) in [("nested", "d"), ("top", "")] {
        assert_eq!(place.views(name).map(|view| view.names(folder)), ["f", "f"]);
    }
}

#[test]
fn the_folder_layer_exists_only_where_needed_and_as_long_as_needed() {
    let place = Place::new();
    place.add("explicit", &[base(), tar().folder("tmp", 0o755).file("tmp/f", "").file("new/f", "")]);
    assert_eq!(place.count("layers"), 2);
    place.add("implied", &[base(), tar().file("tmp/f", "")]);
    let Place { folder, store } = place;
    drop(store);
    let store = std::sync::Arc::new(ImageStore::open(&folder.path().join("store"), true).unwrap());
    let count = || fs::read_dir(store.layers_folder()).unwrap().count();
    store.sweep().unwrap();
    assert_eq!(count(), 4);
    store.hold("implied", "container").unwrap();
    Collector::new(store.clone(), Thresholds::default()).remove_unused().unwrap();
    assert!(store.find("implied").unwrap().is_some(), "a container uses it");
    store.remove("implied").unwrap();
    assert_eq!(count(), 3);
    store.release("container");
    store.sweep().unwrap();
    assert_eq!(count(), 0);
}

#[test]
fn an_image_stored_without_marks_is_repaired_at_its_next_use() {
    let place = Place::new();
    place.add("old", &[base(), tar().file("tmp/f", "").folder("home", 0o755).file("home/app/f", "")]);
    let index = place.store.folder.join("index.json");
    let mut stored: serde_json::Value = serde_json::from_slice(&fs::read(&index).unwrap()).unwrap();
    for image in stored["images"].as_object_mut().unwrap().values_mut() {
        image.as_object_mut().unwrap().retain(|key, _| key == "image" || key == "layers");
    }
    fs::write(&index, stored.to_string()).unwrap();
    let Place { folder, store } = place;
    drop(store);
    let place = Place { store: ImageStore::open(&folder.path().join("store"), true).unwrap(), folder };
    place.store.sweep().unwrap();
    assert_eq!(place.count("layers"), 2);
    for layer in fs::read_dir(place.store.layers_folder()).unwrap() {
        let layer = layer.unwrap().path();
        for folder in ["", "tmp", "home/app"].map(|path| open_folder(&layer.join(path)).unwrap()) {
            for mark in [Mark::Complete, Mark::AnyImplied, Mark::Implied] {
                mark.clear(&folder).unwrap();
            }
        }
    }
    assert_eq!(place.views("old")[0].modes(&["tmp", "home", "home/app"]), "1777:1000 755:1000 750:1000");
}
