use std::collections::BTreeMap;
use std::fs;

use coracle_http::tls::testing::Identity;
use futures::FutureExt;
use parking_lot::Mutex;
use serde_json::json;

use super::*;
use crate::collect::{Collector, Thresholds};
use crate::folder::import_new;
use crate::registry::RegistryOptions;
use crate::registry::testing::{Answer, FakeRegistry};
use crate::{PullPolicy, SecretRef};

#[path = "pull_pushed_tests.rs"]
mod pushed;
#[path = "pull_proof_tests.rs"]
mod reuse;

/// What a registry holds: by the last part of the path.
type Content = Arc<Mutex<BTreeMap<String, Vec<u8>>>>;

fn put(content: &Content, bytes: Vec<u8>) -> serde_json::Value {
    let digest = digest_of(&bytes);
    let descriptor = json!({"mediaType": "x", "digest": digest, "size": bytes.len()});
    content.lock().insert(digest, bytes);
    descriptor
}

fn layer(name: &str) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(3);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    tar.append_data(&mut header, name, &b"abc"[..]).unwrap();
    tar.into_inner().unwrap()
}

/// Pushes an image with an index, its layers compressed by zstd, and names it.
fn push(content: &Content, tag: &str, layers: &[&str]) {
    push_with(content, tag, layers, json!({}));
}

fn push_with(content: &Content, tag: &str, layers: &[&str], config: serde_json::Value) {
    let layers: Vec<Vec<u8>> = layers.iter().map(|name| layer(name)).collect();
    let ids: Vec<String> = layers.iter().map(|layer| digest_of(layer)).collect();
    let config =
        json!({"architecture": architecture(), "config": config, "rootfs": {"type": "layers", "diff_ids": ids}});
    let config = put(content, config.to_string().into_bytes());
    let layers: Vec<_> = layers.iter().map(|layer| put(content, zstd::encode_all(&layer[..], 1).unwrap())).collect();
    let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
    let mut entry = put(content, manifest.to_string().into_bytes());
    entry["platform"] = json!({"os": "linux", "architecture": architecture()});
    let index = json!({"schemaVersion": 2, "manifests": [entry]}).to_string().into_bytes();
    put(content, index.clone());
    content.lock().insert(tag.to_owned(), index);
}

/// Wants `Basic` with the password `p` when `private`.
async fn registry(content: &Content, private: bool) -> FakeRegistry {
    let content = content.clone();
    FakeRegistry::start(move |request, _| {
        if private && request.headers.get("authorization").is_none_or(|value| value != "Basic dTpw") {
            return Answer::status(401).header("www-authenticate", "Basic realm=\"x\"");
        }
        let name = request.uri.path().rsplit('/').next().unwrap_or_default();
        match content.lock().get(name) {
            Some(bytes) => Answer::ok(bytes.clone()).header("docker-content-digest", digest_of(bytes)),
            None => Answer::status(404),
        }
    })
    .await
}

struct Node {
    folder: tempfile::TempDir,
    store: Arc<ImageStore>,
    puller: Puller,
}

impl Node {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let options =
            RegistryOptions { config_file: folder.path().join("registries.yaml"), ..RegistryOptions::default() };
        let store = Arc::new(ImageStore::open(&folder.path().join("store"), true).unwrap());
        let puller = Puller::new(store.clone(), Arc::new(Registries::new(options, "/none".into()).unwrap()));
        Self { folder, store, puller }
    }

    async fn pull(&self, image: &str, pod: &[PullCredentials]) -> ImageResult<Image> {
        self.puller.pull(image, Requester::Pod("a", pod), &Progress::default()).await
    }

    fn count(&self, part: &str) -> usize {
        fs::read_dir(self.folder.path().join("store").join(part)).unwrap().count()
    }
}

fn credentials(password: &str) -> PullCredentials {
    let secret = SecretRef { name: password.to_owned(), ..SecretRef::default() };
    PullCredentials { credentials: Credentials { username: "u".to_owned(), secret: password.to_owned() }, secret }
}

#[tokio::test]
async fn a_namespace_beyond_its_share_loses_its_unused_images_and_pulls_again() {
    use crate::share::Shortage;
    use crate::{Images, LocalImages};
    let content = Content::default();
    for tag in ["1", "2", "3"] {
        push_with(&content, tag, &[tag], json!({"Cmd": vec!["x".repeat(80); 1000]}));
    }
    let (registry, node) = (registry(&content, false).await, Node::new());
    let thresholds = Thresholds { minimum_age: std::time::Duration::ZERO, ..Thresholds::default() };
    let images = LocalImages::new(Arc::new(node.puller), Arc::new(Collector::new(node.store.clone(), thresholds)));
    let pull = async |namespace: &str, tag: u8| {
        images.pull(namespace, &format!("{}/app:{tag}", registry.host), &[], &Progress::default()).await
    };
    let first = pull("a", 1).await.unwrap();
    // Each configuration is charged 144 kB. This leaves room for only one of them, without megabytes of real ones.
    let filled = node.store.change(|index| {
        let charge = index.charges.get_mut(&first.id).unwrap();
        let mut fields = json!(charge);
        fields["index"] = json!(fields["index"].as_u64().unwrap() + (16 << 20) - 200_000);
        *charge = serde_json::from_value(fields).unwrap();
        Ok(())
    });
    filled.unwrap();
    let other = pull("b", 2).await.unwrap();
    assert!(pull("a", 3).await.is_err_and(|error| error.to_string().contains("more than 16 MiB of configurations")));
    assert!(node.store.list().unwrap() == [other]);
    pull("a", 3).await.unwrap();

    let left = |high, shortage| {
        Collector::new(node.store.clone(), Thresholds { high, ..thresholds }).relieve("a", shortage).unwrap();
        node.store.list().unwrap().len()
    };
    assert_eq!([left(85, Shortage::Excess), left(100, Shortage::Index), left(85, Shortage::Index)], [2, 2, 1]);
}

#[tokio::test]
async fn a_pulled_image_is_young_and_expires_at_the_maximum_age() {
    let content = Content::default();
    push(&content, "1", &["a"]);
    let registry = registry(&content, false).await;
    let node = Node::new();
    node.store.add_builtin(b"program").unwrap();
    let collector = |maximum_age| {
        Collector::new(node.store.clone(), Thresholds { high: 100, low: 100, maximum_age, ..Thresholds::default() })
    };
    let images = crate::LocalImages::new(Arc::new(node.puller), Arc::new(collector(None)));
    crate::Images::pull(&images, "a", &format!("{}/app:1", registry.host), &[], &Progress::default()).await.unwrap();
    let (_, unused) = crate::Images::unused(&images).await.unwrap();
    assert_eq!(unused.len(), 1, "the pinned image stays");
    assert_eq!([unused[0].is_young, unused[0].is_expired, unused[0].is_imported], [true, false, false]);
    assert_eq!(unused[0].bytes, unused[0].image.size);
    assert!(collector(Some(std::time::Duration::from_nanos(1))).unused().unwrap()[0].is_expired);
    crate::Images::remove_unused(&images, &unused[0].image.id).await.unwrap();
    assert_eq!(node.store.list().unwrap().len(), 1);
}

#[tokio::test]
async fn an_image_is_pulled_once_and_found_by_tag_and_digest() {
    let content = Content::default();
    push(&content, "1", &["a", "b", "a"]);
    let registry = registry(&content, false).await;
    let (node, name) = (Node::new(), format!("{}/team/app:1", registry.host));
    let progress = Progress::default();
    let image = node.puller.pull(&name, Requester::Pod("a", &[]), &progress).await.unwrap();
    assert_eq!((image.size, image.repo_tags.as_slice()), (6, &[name.clone()][..]));
    assert_eq!((node.count("layers"), node.count("downloads"), node.count("ingest")), (2, 0, 0));
    assert_eq!(progress.complete.load(Ordering::Relaxed), 3);
    assert_eq!(progress.received.load(Ordering::Relaxed), progress.total.load(Ordering::Relaxed));
    let before = registry.requests().len();
    assert_eq!(node.pull(&name, &[]).await.unwrap(), image);
    assert_eq!(registry.requests().len(), before + 1, "an unchanged tag costs one request");
    let digest = image.repo_digests[0].clone();
    assert_eq!(node.pull(&digest, &[]).await.unwrap().id, image.id);
    push(&content, "1", &["c"]);
    let newer = node.pull(&name, &[]).await.unwrap();
    assert_ne!(newer.id, image.id);
    assert_eq!(node.store.find(&name).unwrap().unwrap().id, newer.id);
}

fn manifest_gets(registry: &FakeRegistry) -> usize {
    registry.requests().iter().filter(|request| request.starts_with("GET") && request.contains("/manifests/")).count()
}

#[tokio::test]
async fn replicas_and_other_names_of_an_image_cost_one_pull() {
    let content = Content::default();
    push(&content, "1", &["a"]);
    let index = content.lock()["1"].clone();
    push(&content, "latest", &["b"]);
    let (registry, node) = (registry(&content, false).await, Node::new());
    let [first, latest, other] = ["app:1", "app:latest", "other:1"].map(|name| format!("{}/{name}", registry.host));
    let images = futures::future::try_join_all((0..10).map(|_| node.pull(&first, &[]))).await.unwrap();
    assert_eq!(manifest_gets(&registry), 2, "the index and the manifest: {:?}", registry.requests());
    assert_eq!(registry.requests().iter().filter(|request| request.starts_with("HEAD")).count(), 2);
    let old = node.pull(&latest, &[]).await.unwrap();
    content.lock().insert("latest".to_owned(), index);
    for name in [&latest, &other] {
        assert_eq!(node.pull(name, &[]).await.unwrap().id, images[9].id);
        assert_eq!(node.store.resolve(name, PullPolicy::Never, &[]).unwrap().unwrap().id, images[9].id);
    }
    assert_eq!(manifest_gets(&registry), 4);
    assert!(node.store.find(&old.id).unwrap().unwrap().repo_tags.is_empty());
}

#[tokio::test]
async fn claiming_the_digest_of_a_private_image_does_not_open_it() {
    let content = Content::default();
    push(&content, "1", &["a"]);
    let (private, node) = (registry(&content, true).await, Node::new());
    let (name, login) = (format!("{}/app:1", private.host), [credentials("p")]);
    let (with, without) = tokio::join!(node.pull(&name, &login), node.pull(&name, &[]));
    assert!(with.is_ok() && without.is_err());
    let digest = digest_of(&content.lock()["1"]);
    let liar = FakeRegistry::start(move |_, _| Answer::ok("{}").header("docker-content-digest", digest.clone())).await;
    assert!(node.pull(&format!("{}/app:1", liar.host), &[]).await.is_err());
}

#[tokio::test]
async fn the_errors_of_mirror_and_registry_and_a_stray_key_are_all_shown() {
    let own = Identity::new("127.0.0.1", None, |_| {});
    let content = Content::default();
    push(&content, "1", &["a"]);
    let mirror = FakeRegistry::start_with(Some(own.acceptor(own.der())), move |request, _| {
        let found = content.lock().get(request.uri.path().rsplit('/').next().unwrap()).cloned();
        found.filter(|_| request.method != Method::HEAD).map_or_else(|| Answer::status(405), Answer::ok)
    })
    .await;
    let (registry, node) = (FakeRegistry::start(|_, _| Answer::status(403)).await, Node::new());
    let (file, ca) = (node.folder.path().join("registries.yaml"), node.folder.path().join("ca.pem"));
    let text = format!("stray: 1\nmirrors: {{'{}': {{endpoint: ['https://{}']}}}}\n", registry.host, mirror.host);
    fs::write(&file, &text).unwrap();
    let name = format!("{}/app:1", registry.host);
    let error = node.pull(&name, &[]).await.unwrap_err().to_string();
    for part in [mirror.host.as_str(), "signed by unknown authority", "403 Forbidden", "unknown key stray"] {
        assert!(error.contains(part), "{error}");
    }
    fs::write(&ca, own.certificate.pem()).unwrap();
    fs::write(&file, format!("{text}configs: {{'{}': {{tls: {{ca_file: {ca:?}}}}}}}", mirror.host)).unwrap();
    node.pull(&name, &[]).await.unwrap();
}

#[tokio::test]
async fn an_image_that_needed_a_secret_is_for_those_who_have_it() {
    let content = Content::default();
    push(&content, "1", &["a"]);
    let registry = registry(&content, true).await;
    let (node, name) = (Node::new(), format!("{}/app:1", registry.host));
    let refused = node.pull(&name, &[]).await.unwrap_err();
    assert_eq!(refused.reason(), "ErrImagePull");
    assert!(refused.to_string().contains("no basic auth credentials"), "{refused}");
    node.pull(&name, &[credentials("wrong"), credentials("p")]).await.unwrap();
    let resolve = |policy, pod: &[PullCredentials]| node.store.resolve(&name, policy, pod);
    assert!(resolve(PullPolicy::IfNotPresent, &[credentials("p")]).unwrap().is_some());
    assert!(resolve(PullPolicy::IfNotPresent, &[]).unwrap().is_none());
    assert_eq!(resolve(PullPolicy::Never, &[credentials("wrong")]).unwrap_err().reason(), "ErrImageNeverPull");
    assert!(resolve(PullPolicy::Always, &[credentials("p")]).unwrap().is_none());
}

#[tokio::test]
async fn images_of_a_list_are_pulled_and_stay_as_long_as_it() {
    let content = Content::default();
    push(&content, "1", &["a"]);
    let registry = registry(&content, false).await;
    let (node, folder) = (Node::new(), tempfile::tempdir().unwrap());
    let list = folder.path().join("list.txt");
    let host = &registry.host;
    let mut known = BTreeMap::new();
    fs::write(&list, format!("# for later\n\n {host}/app:1 \n{host}/app:2\n")).unwrap();
    let again = import_new(&node.puller, folder.path(), &mut known, &mut BTreeMap::new(), true).await;
    assert!(again.is_some() && known.is_empty(), "one is missing and is tried again");
    fs::write(&list, format!("{host}/app:1\n")).unwrap();
    assert!(import_new(&node.puller, folder.path(), &mut known, &mut BTreeMap::new(), false).await.is_none());
    let before = registry.requests().len();
    assert!(import_new(&node.puller, folder.path(), &mut known, &mut BTreeMap::new(), false).await.is_none());
    assert_eq!(registry.requests().len(), before, "an unchanged list is left alone");
    let collector = Collector::new(node.store.clone(), Thresholds::default());
    assert_eq!((collector.remove_unused().unwrap(), node.count("layers")), (0, 1));
    fs::remove_file(list).unwrap();
    assert_eq!((collector.remove_unused().unwrap(), node.count("layers")), (3, 0));
}

#[tokio::test]
async fn what_is_not_what_it_claims_to_be_leaves_nothing_behind() {
    let content = Content::default();
    push(&content, "good", &["a"]);
    let registry = registry(&content, false).await;
    let node = Node::new();
    let missing = node.pull(&format!("{}/app:2", registry.host), &[]).await.unwrap_err().to_string();
    assert!(missing.ends_with("/app:2: not found"), "{missing}");
    let blobs: Vec<String> = content.lock().keys().filter(|name| name.starts_with("sha256:")).cloned().collect();
    for blob in blobs {
        let good = content.lock().insert(blob.clone(), b"other content".to_vec());
        let result = node.pull(&format!("{}/app:good", registry.host), &[]).await;
        // The index is also known by its tag, whose content is unchanged.
        let index = result.is_ok();
        assert_eq!(index, content.lock()["good"] == *good.as_ref().unwrap(), "{blob}");
        content.lock().insert(blob, good.unwrap());
        if index {
            node.store.remove(&format!("{}/app:good", registry.host)).unwrap();
        }
        assert_eq!((node.count("layers"), node.count("ingest")), (0, 0));
        assert!(node.store.list().unwrap().is_empty());
    }
}

#[tokio::test]
async fn nested_indexes_and_entries_without_a_platform_lead_to_this_machines_image() {
    let (content, node) = (Content::default(), Node::new());
    let registry = registry(&content, false).await;
    let document = |value: serde_json::Value| put(&content, value.to_string().into_bytes());
    let image = |architecture: &str| {
        let config = document(json!({"architecture": architecture, "config": {"Cmd": [architecture]}}));
        document(json!({"config": config}))
    };
    let inner = document(json!({"manifests": [image("s390x"), image(architecture())]}));
    let outer = document(json!({"manifests": [inner]}));
    for (entry, command) in [(outer, architecture()), (image("s390x"), "s390x")] {
        let name = format!("{}/app@{}", registry.host, entry["digest"].as_str().unwrap());
        let pulled = node.puller.pull(&name, Requester::Pod("a", &[]), &Progress::default()).await.unwrap();
        assert_eq!((pulled.reference(), pulled.config.cmd.concat().as_str()), (name.as_str(), command));
    }
}

#[tokio::test]
async fn archives_in_subfolders_are_imported_and_satisfy_a_list() {
    let (content, node) = (Content::default(), Node::new());
    let registry = registry(&content, false).await;
    let (folder, name) = (node.folder.path().join("images"), format!("{}/app:1", registry.host));
    fs::create_dir_all(folder.join("a/b")).unwrap();
    let archive = |name: &str| crate::testing::docker_archive(&[name], &[&layer(&name[..1])]);
    fs::write(folder.join("a/b/app.TAR"), archive(&name)).unwrap();
    fs::write(folder.join("a/other.bak"), archive("other")).unwrap();
    fs::write(folder.join("list.TXT"), &name).unwrap();
    let mut known = BTreeMap::new();
    assert_eq!(import_new(&node.puller, &folder, &mut known, &mut BTreeMap::new(), true).await, None);
    assert_eq!(known.keys().collect::<Vec<_>>(), ["a/b/app.TAR", "list.TXT"]);
    assert_eq!(node.store.list().unwrap()[0].repo_tags, [name]);
}

#[tokio::test]
async fn a_damaged_archive_is_reported_until_it_is_removed() {
    let (node, folder) = (Node::new(), tempfile::tempdir().unwrap());
    let archive = folder.path().join("broken.tar");
    fs::write(&archive, [7; 5000]).unwrap();
    fs::File::options().write(true).open(&archive).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let (mut known, mut damaged) = (BTreeMap::new(), BTreeMap::new());
    for _ in 0..2 {
        import_new(&node.puller, folder.path(), &mut known, &mut damaged, false).await;
        assert_eq!(damaged.keys().collect::<Vec<_>>(), ["broken.tar"]);
    }
    fs::remove_file(archive).unwrap();
    import_new(&node.puller, folder.path(), &mut known, &mut damaged, false).await;
    assert!(damaged.is_empty());
}

#[tokio::test]
async fn a_namespace_with_a_stalled_registry_delays_no_other_pull_of_the_same_layer() {
    let content = Content::default();
    push(&content, "1", &["a"]);
    let registry = registry(&content, false).await;
    let node = Node::new();
    let bytes = zstd::encode_all(&layer("a")[..], 1).unwrap();
    let blob = Blob { digest: digest_of(&bytes), size: bytes.len() as u64 };
    let path = node.store.folder.join("downloads").join(download_name("stalled.invalid/app", &blob));
    let _file = Partial::claim_file(path, &node.puller.locks, &blob, &Progress::default()).await.unwrap();
    let take_all = |lane: &Lane| Vec::from_iter(std::iter::from_fn(|| lane.try_enter(Owner::new("stalled", ""))));
    let held = [&node.puller.transfers, &node.puller.unpacks].map(take_all);
    assert_eq!(held.each_ref().map(Vec::len), [6, 2]);

    let name = format!("{}/app:1", registry.host);
    let pull = tokio::time::timeout(std::time::Duration::from_secs(60), node.pull(&name, &[]));
    pull.await.expect("the pull waits for the other namespace").unwrap();
}

#[tokio::test]
async fn system_images_do_not_wait_for_the_transfers_of_tenants() {
    let content = Content::default();
    push(&content, "1", &["a"]);
    let registry = registry(&content, false).await;
    let node = Node::new();
    let _all = stall_transfers(&node, 99);
    let name = format!("{}/app:1", registry.host);
    let progress = Progress::default();
    let pull = node.puller.pull(&name, Requester::Pod("kube-system", &[]), &progress);
    tokio::time::timeout(std::time::Duration::from_secs(60), pull).await.expect("the pull waits").unwrap();
}

/// All the turns that so many namespaces can get.
fn stall_transfers(node: &Node, namespaces: usize) -> Vec<Turn> {
    let mut turns = Vec::new();
    for namespace in 0..namespaces {
        turns.extend(std::iter::from_fn(|| node.puller.transfer_turn(&namespace.to_string()).now_or_never()));
    }
    turns
}

#[tokio::test]
async fn a_pull_does_not_wait_for_the_stalled_transfers_of_31_namespaces() {
    let content = Content::default();
    push(&content, "1", &["a", "b"]);
    let registry = registry(&content, false).await;
    let node = Node::new();
    let stalled = stall_transfers(&node, 31);
    assert_eq!(stalled.len(), 43);
    let name = format!("{}/app:1", registry.host);
    let pull = tokio::time::timeout(std::time::Duration::from_secs(60), node.pull(&name, &[]));
    pull.await.expect("the pull waits").unwrap();
}
