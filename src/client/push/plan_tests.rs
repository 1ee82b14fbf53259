use std::fs;

use coracle_apimachinery::error_chain::explain;
use coracle_image_format::archive::digest_of;
use coracle_image_format::catalog::blob;
use serde_json::{Value, json};

use super::*;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// A directory that becomes an OCI layout or the content of a Docker archive.
struct Layout(tempfile::TempDir);

impl Layout {
    fn new() -> Layout {
        let layout = Layout(tempfile::tempdir().unwrap());
        fs::create_dir_all(layout.0.path().join("blobs/sha256")).unwrap();
        layout
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.0.path().join(name), content).unwrap();
    }

    fn blob(&self, media_type: &str, content: &str) -> Value {
        let digest = digest_of(content.as_bytes());
        self.write(&blob(&digest), content);
        json!({ "mediaType": media_type, "digest": digest, "size": content.len() })
    }

    /// It is indented, so a manifest that is encoded again gets another digest.
    fn document(&self, media_type: &str, content: Value) -> Value {
        self.blob(media_type, &serde_json::to_string_pretty(&content).unwrap())
    }

    fn image(&self, architecture: &str, layer: &str) -> Value {
        let platform = json!({ "os": "linux", "architecture": architecture });
        let config = self.document("application/vnd.oci.image.config.v1+json", platform.clone());
        let layer = self.blob("application/vnd.oci.image.layer.v1.tar", layer);
        let mut entry = self.document(MANIFEST, json!({ "schemaVersion": 2, "config": config, "layers": [layer] }));
        entry["platform"] = platform;
        entry
    }

    fn attestation(&self, image: &Value) -> Value {
        let mut entry = self.image("unknown", &format!("about {}", image["digest"]));
        entry["annotations"] = json!({ "vnd.docker.reference.digest": image["digest"] });
        entry
    }

    fn index(&self, entries: &[&Value]) -> Value {
        self.document(OCI_INDEX, json!({ "schemaVersion": 2, "manifests": entries }))
    }

    fn remove(&self, digest: &str) {
        fs::remove_file(self.0.path().join(blob(digest))).unwrap();
    }

    fn list(&self, entries: &[Value]) -> &Layout {
        self.write("oci-layout", "{}");
        self.write(INDEX, serde_json::to_string_pretty(&json!({ "schemaVersion": 2, "manifests": entries })).unwrap());
        self
    }

    fn plan(&self, chosen: Option<&str>) -> Result<Plan, String> {
        let source = Source { files: Files::of_directory(self.0.path()), origin: String::new(), name: None };
        Plan::new(&source, &Namespace::choose(None, "shop").unwrap(), chosen).map_err(|error| explain(&error))
    }
}

fn named(entry: &Value, name: &str) -> Value {
    let mut entry = entry.clone();
    entry["annotations"] = json!({ REF_NAME: name });
    entry
}

fn digest(entry: &Value) -> &str {
    entry["digest"].as_str().unwrap()
}

fn names(plan: &Plan) -> Vec<String> {
    plan.images.iter().map(|image| image.name.to_string().replace("cluster.coracle.local/shop/", "")).collect()
}

fn digests(image: &Image) -> Vec<&str> {
    image.manifests().map(|manifest| manifest.digest.as_str()).collect()
}

#[test]
fn an_index_keeps_its_digest_and_follows_its_parts() {
    let layout = Layout::new();
    let [amd, arm] = ["amd64", "arm64"].map(|architecture| layout.image(architecture, architecture));
    let attestation = layout.attestation(&amd);
    let index = layout.index(&[&amd, &arm, &attestation]);
    let plan = layout.list(&[named(&index, "ghcr.io/team/app:1")]).plan(None).unwrap();
    assert_eq!(names(&plan), ["team/app:1"]);
    assert_eq!(digests(&plan.images[0]), [&amd, &arm, &attestation, &index].map(digest));
    let platforms: Vec<String> = plan.images[0].platforms().iter().map(ToString::to_string).collect();
    assert_eq!(platforms, ["linux/amd64", "linux/arm64"]);
    assert_eq!(plan.warnings, [""; 0]);
}

#[test]
fn absent_platforms_and_their_attestations_are_left_out_with_a_warning() {
    let layout = Layout::new();
    let [amd, arm, riscv] = ["amd64", "arm64", "riscv64"].map(|architecture| layout.image(architecture, architecture));
    let [of_amd, of_arm] = [&amd, &arm].map(|image| layout.attestation(image));
    let index = layout.index(&[&amd, &arm, &riscv, &of_amd, &of_arm]);
    layout.list(&[named(&index, "app:1")]);
    layout.remove(digest(&arm));
    layout.remove(&digest_of(b"riscv64"));
    let plan = layout.plan(None).unwrap();
    let pushed: Value = serde_json::from_slice(&plan.images[0].manifest.bytes).unwrap();
    assert_eq!(pushed["manifests"], json!([amd, of_amd]));
    assert!(plan.warnings[0].ends_with(&format!("instead of {}", digest(&index))), "{:?}", plan.warnings);

    layout.remove(digest(&of_amd));
    assert_eq!(digests(&layout.plan(None).unwrap().images[0]), [digest(&amd)]);
    layout.remove(&digest_of(b"amd64"));
    assert!(layout.plan(None).unwrap_err().contains("is missing"));
}

#[test]
fn platforms_that_are_listed_directly_become_one_index() {
    let layout = Layout::new();
    let [amd, arm] = ["amd64", "arm64"].map(|architecture| layout.image(architecture, architecture));
    let plan = layout.list(&[amd.clone(), arm.clone()]).plan(Some("app")).unwrap();
    assert_eq!(plan.images[0].manifest.bytes, fs::read(layout.0.path().join(INDEX)).unwrap());

    let plan = layout.list(&[named(&amd, "app:1"), named(&amd, "db:1"), named(&arm, "app:1")]).plan(None).unwrap();
    assert_eq!(names(&plan), ["app:1", "db:1"]);
    assert_eq!(digests(&plan.images[0])[..2], [&amd, &arm].map(digest));
    assert_eq!(digests(&plan.images[1]), [digest(&amd)]);
}

#[test]
fn every_image_needs_a_name_of_its_own() {
    let layout = Layout::new();
    let [one, two] = ["1", "2"].map(|layer| layout.image("amd64", layer));
    layout.list(&[named(&one, "v1")]);
    assert!(layout.plan(None).unwrap_err().contains("--name"));
    assert_eq!(names(&layout.plan(Some("app")).unwrap()), ["app:latest"]);
    assert!(layout.plan(Some(&format!("app@{}", digest(&one)))).unwrap_err().contains("without a digest"));

    layout.list(&[named(&one, "v1"), named(&two, "v2")]);
    assert_eq!(names(&layout.plan(Some("app")).unwrap()), ["app:v1", "app:v2"]);
    assert!(layout.plan(Some("app:1")).unwrap_err().contains("several different images"));

    layout.list(&[named(&one, "a.example/app:1"), named(&two, "b.example/app:1")]);
    assert!(layout.plan(None).unwrap_err().contains("several different images"));
    let plan = layout.list(&[named(&one, "app:1"), two.clone()]).plan(None).unwrap();
    assert_eq!(plan.warnings, [format!("{} is skipped: it has no name", digest(&two))]);
}

#[test]
fn an_archive_does_not_choose_its_namespace() {
    let layout = Layout::new();
    layout.list(&[named(&layout.image("amd64", "1"), "cluster.coracle.local/prod/web:1")]);
    assert!(layout.plan(None).unwrap_err().contains("confirm that with -n prod"));
    assert_eq!(
        names(&layout.plan(Some("cluster.coracle.local/prod/web")).unwrap()),
        ["cluster.coracle.local/prod/web:latest"]
    );
}

#[test]
fn an_unpacked_docker_archive_cannot_send_other_files() {
    let layout = Layout::new();
    let outside = Layout::new();
    outside.write("secret", "{}");
    std::os::unix::fs::symlink(outside.0.path().join("secret"), layout.0.path().join("config")).unwrap();
    layout.write(DOCKER_LIST, r#"[{"Config": "config", "RepoTags": ["app:1"]}]"#);
    assert!(layout.plan(None).unwrap_err().contains("config is a link that leads out"));
}

#[test]
fn a_referrer_goes_with_its_subject() {
    let layout = Layout::new();
    let [signed, other] = ["1", "2"].map(|layer| layout.image("amd64", layer));
    let config = layout.blob("application/vnd.oci.empty.v1+json", "{}");
    let signature = layout.document(MANIFEST, json!({ "config": config, "layers": [], "subject": signed }));
    let plan = layout.list(&[named(&signed, "a:1"), named(&other, "b:1"), signature.clone()]).plan(None).unwrap();
    assert_eq!(digests(&plan.images[0]), [&signature, &signed].map(digest));
    assert_eq!(digests(&plan.images[1]), [digest(&other)]);
}

#[test]
fn a_docker_archive_gets_a_manifest_that_depends_only_on_the_image() {
    let gzip = b"\x1f\x8b\x08 compressed";
    let plan = |folder: &str, tags: &[&str]| {
        let layout = Layout::new();
        let diff_ids = [digest_of(b"plain"), digest_of(b"uncompressed")];
        let files = ["config", "plain", "gzip"].map(|name| format!("{folder}{name}"));
        layout.write(&files[0], json!({ "rootfs": { "diff_ids": diff_ids } }).to_string());
        layout.write(&files[1], "plain");
        layout.write(&files[2], gzip);
        layout.write(DOCKER_LIST, json!([{ "Config": files[0], "RepoTags": tags, "Layers": files[1..] }]).to_string());
        layout.plan(None).unwrap()
    };
    let first = plan("", &["app:1", "localhost/app:2"]);
    assert_eq!(names(&first), ["app:1", "app:2"]);
    assert_eq!(first.images[0].manifest.digest, plan("blobs/", &["other:1"]).images[0].manifest.digest);
    let manifest: Value = serde_json::from_slice(&first.images[0].manifest.bytes).unwrap();
    let expected = json!([
        { "mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest_of(b"plain"), "size": 5 },
        { "mediaType": "application/vnd.oci.image.layer.v1.tar+gzip", "digest": digest_of(gzip), "size": gzip.len() },
    ]);
    assert_eq!(manifest["layers"], expected);
}

#[test]
fn a_damaged_layout_is_refused() {
    let layout = Layout::new();
    assert!(layout.plan(None).unwrap_err().contains("neither index.json"));
    assert!(layout.list(&[]).plan(None).unwrap_err().contains("no image"));
    assert!(layout.list(&[json!({ "digest": "sha256:../../index.json" })]).plan(None).unwrap_err().contains("64 hex"));

    let image = layout.image("amd64", "layer");
    let nested = (0..10).fold(image.clone(), |inner, _| layout.index(&[&inner]));
    assert!(layout.list(&[nested]).plan(Some("app")).unwrap_err().contains("nested"));
    let upwards: Vec<Value> =
        std::iter::successors(Some(image.clone()), |it| Some(layout.index(&[it]))).take(11).collect();
    assert!(layout.list(&upwards).plan(Some("app")).unwrap_err().contains("nested"));
    layout.list(&[named(&image, "app:1")]);
    layout.write(&blob(&digest_of(b"layer")), "cut");
    assert!(layout.plan(None).unwrap_err().contains("it has 3 bytes"));
    layout.write(&blob(digest(&image)), "{}");
    assert!(layout.plan(None).unwrap_err().contains("is damaged: its digest"));
}
