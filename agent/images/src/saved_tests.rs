use std::io::Cursor;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use coracle_image_format::archive::digest_of;
use futures::TryStreamExt;

use super::*;
use crate::marks::Mark;
use crate::testing::{Place, Tar, attribute, docker_archive};

const NAME: &str = "docker.io/library/app:1";
const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

type Layers = HashMap<String, Vec<u8>>;

fn layers() -> [Vec<u8>; 2] {
    let capability = [("SCHILY.xattr.security.capability", CAPABILITY.as_slice())];
    let long_name = "n".repeat(200);
    let lower = Tar::default().folder("tmp", 0o1777).file("gone", "x").file("hidden/old", "x");
    let upper = Tar::default()
        .file("tmp/new", "text")
        .file(".wh.gone", "")
        .file("hidden/.wh..wh..opq", "")
        .pax(&capability)
        .file("tool", "program")
        .pax(&capability)
        .hard_link("alias", "tool")
        .symlink("link", "/tool")
        .entry(b'6', "pipe", b"")
        .pax(&[("path", long_name.as_bytes()), ("mtime", b"5.25")])
        .file("long", "");
    [lower.end(), upper.end()]
}

fn node(place: &Place, name: &str) -> Arc<SavedImages> {
    Arc::new(SavedImages::new(Arc::new(ImageStore::open(&place.folder.path().join(name), true).unwrap())))
}

fn import(place: &Place, node: &SavedImages, names: &[&str], layers: &[&[u8]]) {
    node.store.import(&place.file("archive.tar", &docker_archive(names, layers))).unwrap();
}

async fn back_up(node: &Arc<SavedImages>) -> (SavedImage, Layers) {
    let image = node.clone().describe(NAME.to_owned()).await.unwrap();
    let mut layers = Layers::new();
    for layer in &image.layers {
        let chunks: Vec<Bytes> = node.layer(&layer.digest).unwrap().try_collect().await.unwrap();
        let content = chunks.concat();
        assert_eq!(*layer, SavedLayer { digest: digest_of(&content), size: content.len() as u64 });
        layers.insert(layer.digest.clone(), content);
    }
    (image, layers)
}

fn restore(node: &SavedImages, image: &SavedImage, layers: &Layers) -> ImageResult<Image> {
    node.store.restore(image, &|layer| Ok(Box::new(Cursor::new(layers[&layer.digest].clone()))))
}

#[tokio::test]
async fn an_image_comes_back_with_its_names_and_every_attribute() {
    let place = Place::new();
    let [old, new] = ["old", "new"].map(|name| node(&place, name));
    import(&place, &old, &["app:1", "app:latest"], &layers().each_ref().map(Vec::as_slice));
    let (image, packed) = back_up(&old).await;

    let restored = restore(&new, &image, &packed).unwrap();

    assert_eq!(Some(&restored), old.store.find(NAME).unwrap().as_ref());
    assert!(new.clone().inventory().await.unwrap().imported.contains(NAME));
    let mounted = new.store.hold(NAME, "container").unwrap();
    let [_, upper, folders] = [0, 1, 2].map(|position| new.store.layers_folder().join(&mounted[position]));
    let data = |name: &str| fs::symlink_metadata(upper.join(name)).unwrap();
    assert_eq!(fs::read_to_string(upper.join("tmp/new")).unwrap(), "text");
    assert_eq!(fs::metadata(folders.join("tmp")).unwrap().mode() & 0o7777, 0o1777);
    assert!(data("gone").file_type().is_char_device());
    assert!(Mark::Opaque.is_on(&unpack::open_folder(&upper.join("hidden")).unwrap()).unwrap());
    let tool = data("tool");
    assert_eq!((tool.mode() & 0o7777, tool.uid(), tool.gid(), tool.mtime()), (0o4755, 1000, 1001, 1_000_000));
    assert_eq!(tool.ino(), data("alias").ino());
    assert_eq!(attribute(&upper.join("tool"), "security.capability"), Some(CAPABILITY.to_vec()));
    assert_eq!(fs::read_link(upper.join("link")).unwrap().to_str(), Some("/tool"));
    assert!(data("pipe").file_type().is_fifo());
    assert_eq!(data(&"n".repeat(200)).mtime_nsec(), 250_000_000);
    // The next backup has nothing to send.
    assert_eq!(back_up(&new).await.0, image);
}

#[tokio::test]
async fn a_restored_image_takes_no_name_and_no_layer_from_another_one() {
    let place = Place::new();
    let [old, new] = ["old", "new"].map(|name| node(&place, name));
    let [lower, upper] = layers();
    import(&place, &old, &["app:1", "app:latest"], &[&lower]);
    import(&place, &new, &["app:latest"], &[&upper]);
    let (image, packed) = back_up(&old).await;

    assert_eq!(restore(&new, &image, &packed).unwrap().repo_tags, [NAME]);
    assert!(!new.store.has_layer(&digest_of(&lower)));
}

#[tokio::test]
async fn a_truncated_layer_leaves_no_image() {
    let place = Place::new();
    let [old, new] = ["old", "new"].map(|name| node(&place, name));
    import(&place, &old, &["app:1"], &[&layers()[0]]);
    let (image, mut packed) = back_up(&old).await;
    for content in packed.values_mut() {
        content.pop();
    }

    assert!(restore(&new, &image, &packed).is_err());
    assert_eq!(new.store.find(NAME).unwrap(), None);
}

#[tokio::test]
async fn an_image_that_needed_a_secret_is_not_handed_out() {
    let place = Place::new();
    let node = node(&place, "node");
    import(&place, &node, &["app:1"], &[&layers()[0]]);
    node.store.restrict(&node.store.find(NAME).unwrap().unwrap().id, &Default::default()).unwrap();

    assert!(node.clone().inventory().await.unwrap().pulled.contains(NAME));
    assert!(matches!(node.describe(NAME.to_owned()).await, Err(ImageError::NotFound(_))));
}
