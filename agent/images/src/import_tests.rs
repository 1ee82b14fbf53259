use coracle_image_format::ImageResult;
use coracle_image_format::archive::{architecture, digest_of};
use serde_json::{Value, json};

use crate::Imported;
use crate::testing::{Place, Tar, config_of, docker_archive, tar_of};

/// An OCI layout that is being written.
struct Layout(Tar);

impl Layout {
    fn new() -> Self {
        Self(Tar::default().file("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#))
    }

    fn blob(&mut self, bytes: &[u8]) -> Value {
        let digest = digest_of(bytes);
        self.0 = std::mem::take(&mut self.0).entry(b'0', &format!("./blobs/{}", digest.replace(':', "/")), bytes);
        json!({"digest": digest, "size": bytes.len()})
    }

    /// An image whose command is its architecture.
    fn image(&mut self, architecture: &str) -> Value {
        let layer = self.blob(&tar_of(&[("f", b"1")]));
        let config = json!({"architecture": architecture, "config": {"Cmd": [architecture]}, "rootfs": {"diff_ids": [layer["digest"]]}});
        let config = self.blob(config.to_string().as_bytes());
        self.blob(json!({"config": config, "layers": [layer]}).to_string().as_bytes())
    }

    fn attestation(&mut self) -> Value {
        let mut statement = self.blob(b"{}");
        statement["mediaType"] = "application/vnd.in-toto+json".into();
        let config = self.blob(json!({"rootfs": {"diff_ids": [statement["digest"]]}}).to_string().as_bytes());
        self.blob(json!({"config": config, "layers": [statement]}).to_string().as_bytes())
    }

    fn index(&mut self, entries: &[Value]) -> Value {
        self.blob(json!({"manifests": entries}).to_string().as_bytes())
    }

    fn import(self, place: &Place, entries: &[Value]) -> ImageResult<Imported> {
        let archive = self.0.file("index.json", &json!({"manifests": entries}).to_string()).end();
        place.store.import(&place.file("oci.tar", &archive))
    }
}

fn named(name: &str, mut entry: Value) -> Value {
    entry["annotations"] = json!({"io.containerd.image.name": name});
    entry
}

fn on(architecture: &str, mut entry: Value) -> Value {
    entry["platform"] = json!({"os": "linux", "architecture": architecture});
    entry
}

fn digest(entry: &Value) -> &str {
    entry["digest"].as_str().unwrap()
}

fn missing() -> Value {
    json!({"digest": digest_of(b"missing")})
}

fn command_of(place: &Place, name: &str) -> Option<String> {
    place.store.find(name).unwrap().map(|image| image.config.cmd.concat())
}

#[test]
fn an_image_is_found_by_the_digests_of_its_index_and_its_manifest() {
    let (place, mut layout) = (Place::new(), Layout::new());
    let manifest = layout.image(architecture());
    let inner = layout.index(&[on(architecture(), manifest.clone())]);
    let index = layout.index(&[inner]);
    let (pinned, both) = (format!("a.test/pinned@{}", digest(&index)), format!("a.test/both:1@{}", digest(&index)));
    let entries = ["a.test/tag:1", &pinned, &both].map(|name| named(name, index.clone()));
    assert_eq!(layout.import(&place, &entries).unwrap().names, ["a.test/tag:1", &pinned, "a.test/both:1"]);
    let image = place.store.find("a.test/tag:1").unwrap().unwrap();
    assert_eq!(image.repo_tags, ["a.test/tag:1", "a.test/both:1"]);
    assert_eq!(image.reference(), format!("a.test/tag@{}", digest(&index)));
    for name in [pinned, both, format!("a.test/tag:1@{}", digest(&index)), format!("a.test/tag@{}", digest(&manifest))]
    {
        assert!(command_of(&place, &name).is_some(), "{name}");
    }
}

#[test]
fn a_digest_name_in_a_docker_archive_belongs_to_the_newest_image() {
    let place = Place::new();
    let name = format!("a.test/x@{}", digest_of(b"index"));
    for text in [&b"1"[..], b"22", b"333", b"1"] {
        place.store.import(&place.file("x.tar", &docker_archive(&[&name], &[&tar_of(&[("f", text)])]))).unwrap();
        assert_eq!(place.store.find(&name).unwrap().unwrap().size, text.len() as u64);
    }
}

#[test]
fn attestations_other_platforms_and_missing_blobs_are_skipped() {
    let (place, mut layout) = (Place::new(), Layout::new());
    let (own, foreign, attestation) = (layout.image(architecture()), layout.image("s390x"), layout.attestation());
    let partial = layout.index(&[on(architecture(), missing()), attestation.clone(), foreign.clone(), own.clone()]);
    let elsewhere = layout.index(&[on("s390x", foreign.clone())]);
    let entries = [
        attestation,
        named("partial", partial),
        named("elsewhere", elsewhere),
        named("flat", on(architecture(), own.clone())),
        named("flat", on("s390x", foreign)),
        named("Invalid Name", own),
        missing(),
    ];
    let imported = layout.import(&place, &entries).unwrap();
    assert_eq!(imported.names, ["docker.io/library/partial:latest", "docker.io/library/flat:latest"]);
    assert_eq!((command_of(&place, "flat").unwrap().as_str(), place.store.list().unwrap().len()), (architecture(), 1));
    assert_eq!(imported.warnings.len(), 3, "{:?}", imported.warnings);
    for (warning, part) in imported.warnings.iter().zip(["elsewhere is skipped", "Invalid Name", "is missing"]) {
        assert!(warning.contains(part), "{warning}");
    }
}

#[test]
fn a_single_image_labelled_for_another_platform_is_imported_with_a_warning() {
    let (place, mut layout) = (Place::new(), Layout::new());
    let foreign = layout.image("s390x");
    let warnings = layout.import(&place, &[named("a.test/cross:1", foreign)]).unwrap().warnings;
    assert_eq!(warnings, [format!("a.test/cross:1 is for linux/s390x, this machine is linux/{}", architecture())]);
    assert_eq!(command_of(&place, "a.test/cross:1").unwrap(), "s390x");

    let mut layout = Layout::new();
    let foreign = on("s390x", layout.image("s390x"));
    let index = layout.index(&[foreign]);
    let error = layout.import(&place, &[index]).unwrap_err().to_string();
    assert!(error.contains(&format!("no image for linux/{}", architecture())), "{error}");
}

#[test]
fn layers_may_be_links_and_a_damaged_image_does_not_stop_the_others() {
    let place = Place::new();
    let (layer, other) = (tar_of(&[("f", b"1")]), tar_of(&[("g", b"1")]));
    let list = json!([
        {"config": "bad.json", "repoTags": ["bad"], "layers": ["absent.tar"]},
        {"config": "./good.json", "repoTags": ["good"], "layers": ["b/layer.tar", "empty.tar"]},
    ]);
    let archive = Tar::default()
        .symlink("b/layer.tar", "../a/layer.tar")
        .entry(b'0', "a/layer.tar", &layer)
        .file("empty.tar", "")
        .entry(b'0', "bad.json", &config_of(&[&other]))
        .entry(b'0', "good.json", &config_of(&[&layer, b""]))
        .file("index.json", "not part of an OCI layout")
        .file("manifest.json", &list.to_string());
    let error = place.store.import(&place.file("x.tar", &archive.0)).unwrap_err().to_string();
    assert!(error.contains("absent.tar is missing"), "{error}");
    assert!(command_of(&place, "good").is_some() && command_of(&place, "bad").is_none());
}

#[test]
fn only_a_format_without_a_decoder_gets_the_advice_to_unpack() {
    let place = Place::new();
    for (start, expected) in [(&b"\xfd7zXZ\0"[..], "`xz -dc"), (b"PK\x03\x04", "`unzip"), (b"text", "readable tar")] {
        let error = place.store.import(&place.file("x", &[start, &[1; 600]].concat())).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn too_many_layers_are_refused_before_any_is_unpacked() {
    let place = Place::new();
    let error = place.store.import(&place.file("x.tar", &docker_archive(&["x"], &[&b""[..]; 500]))).unwrap_err();
    assert!(error.to_string().contains("500 layers, more than 499"), "{error}");
    assert_eq!(place.count("layers"), 0);
}

#[test]
fn images_of_the_images_folder_get_names_in_the_extra_registries() {
    let mut place = Place::new();
    place.store.extra_registries = vec!["mirror.test:5000".to_owned()];
    let archive = place.file("a.tar", &docker_archive(&["team/app:1"], &[&tar_of(&[("a", b"1")])]));
    assert_eq!(place.store.import(&archive).unwrap().names, ["docker.io/team/app:1"]);
    place.store.preload(&archive).unwrap();
    assert!(place.store.find("mirror.test:5000/team/app:1").unwrap().is_some());
}
