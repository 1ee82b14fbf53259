//! What released commits wrote still opens, and their clusters can be upgraded. `tests/generators/release-data` writes the archives.
//!
//! # Layout
//! - here: the archives, and an upgrade by hand
//! - `command`: `coracle upgrade` from the previous release
//! - `migration`: clusters that are older than this binary serves
//! - `sandboxes`: the networks of pods of both releases, side by side
//! - `served`, `stored`, `workloads`: checks of the API's version, of what it has stored, and that nothing rolls out

mod command;
mod migration;
mod sandboxes;
mod served;
mod stored;
mod workloads;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use coracle_apimachinery::defaults;
use coracle_apimachinery::release::CLUSTER_VERSIONS;
use http::Method;
use serde_json::{Value, json};

use super::agents::node_is;
use super::hosts::{Cluster, Role};
use super::load::Load;
use crate::assert_eventually;
use crate::harness::{container_of, run};
use crate::restart::{Probes, call};
use crate::web::WEB;

const SHOP: &str = "/api/v1/namespaces/shop";
const WIDGETS: &str = "/apis/example.test/v1/namespaces/shop/widgets";
/// Controllers may write the status of these again.
const WITH_STATUS: [&str; 5] = ["pods", "deployments", "replicasets", "statefulsets", "customresourcedefinitions"];
/// These releases could not seal snapshots.
const WITHOUT_SEALED_COPY: [&str; 2] = ["34bb4f3.tar.xz", "a0c8229.tar.xz"];
/// These have no pushed image.
const WITHOUT_PUSHED_IMAGE: [&str; 4] = ["20c042b.tar.xz", "34bb4f3.tar.xz", "a0c8229.tar.xz", "bfa8b85.tar.xz"];

fn archive_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases")
}

fn previous_binary() -> PathBuf {
    std::env::var_os("PREVIOUS_BIN").expect("PREVIOUS_BIN is not set").into()
}

fn unpack(archive: &Path) -> tempfile::TempDir {
    let unpacked = tempfile::tempdir().unwrap();
    run(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(unpacked.path()));
    unpacked
}

/// What the release recorded of one of the states in its unpacked archive.
fn recorded(unpacked: &Path, state: &str) -> Value {
    serde_json::from_slice(&std::fs::read(unpacked.join(format!("{state}.json"))).unwrap()).unwrap()
}

/// Opens one state of a release on a machine with another name and address, and returns what that release recorded of it.
/// `prepare` gets the state's unpacked directory.
fn open(archive: &Path, state: &str, prepare: &dyn Fn(&Cluster, &Path)) -> (Cluster, Value) {
    println!("{state} of {}", archive.display());
    let unpacked = unpack(archive);
    let mut cluster = Cluster::empty();
    let server = cluster.add(Role::Server, &["--disable-agent"]);
    prepare(&cluster, &unpacked.path().join(state));
    cluster.start(server);
    cluster.wait_ready(server);
    (cluster, recorded(unpacked.path(), state))
}

fn for_each_release(state: &str, prepare: impl Fn(&Cluster, &Path)) {
    let directory = archive_directory();
    let mut archives: Vec<PathBuf> =
        std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    archives.retain(|archive| state != "sealed" || !WITHOUT_SEALED_COPY.iter().any(|name| archive.ends_with(name)));
    assert!(!archives.is_empty(), "no archive in {directory:?} has the state {state}");
    for archive in archives {
        let (mut cluster, expected) = open(&archive, state, &prepare);
        let has_image = !WITHOUT_PUSHED_IMAGE.iter().any(|name| archive.ends_with(name));
        assert_eq!(expected["pushedImage"].is_object(), has_image, "whether {archive:?} records a pushed image");
        compare(&cluster, &expected);
        assert_switches_are_migrated(&cluster);
        use_state(&cluster, &expected);
        // After the controllers have had their turn, and in whatever format this binary has written.
        cluster.hosts[0].stop();
        cluster.start(0);
        cluster.wait_ready(0);
        compare(&cluster, &expected);
    }
}

fn assert_switches_are_migrated(cluster: &Cluster) {
    let (_, system) = cluster.get(0, defaults::NAMESPACE_PATH).unwrap();
    assert_eq!(defaults::migration(&system), None);
    for switch in defaults::WiderDefault::ALL {
        assert!(system["metadata"]["annotations"][switch.annotation()].is_string(), "{switch:?} in {system}");
    }
}

fn by_name(path: &str, items: &Value) -> BTreeMap<String, Value> {
    let mut items = items.as_array().unwrap().clone();
    if WITH_STATUS.iter().any(|kind| path.ends_with(kind)) {
        for item in &mut items {
            item["status"].take();
            item["metadata"]["resourceVersion"].take();
            item["metadata"]["managedFields"].take();
        }
    }
    for item in &mut items {
        forget_what_the_newer_api_adds(path, item);
    }
    items.into_iter().map(|item| (item["metadata"]["name"].as_str().unwrap().to_owned(), item)).collect()
}

/// Objects from Kubernetes 1.35 get a default with their next write, and bound claims get the condition `Unused`.
fn forget_what_the_newer_api_adds(path: &str, item: &mut Value) {
    if let Some(Value::Object(update)) = item.pointer_mut("/spec/updateStrategy/rollingUpdate") {
        update.entry("maxUnavailable").or_insert(1.into());
    }
    if path.ends_with("persistentvolumeclaims") {
        item["status"]["conditions"].take();
        item["metadata"]["resourceVersion"].take();
        item["metadata"]["managedFields"].take();
    }
}

fn compare(cluster: &Cluster, expected: &Value) {
    for (path, items) in expected["lists"].as_object().unwrap() {
        let (status, list) = cluster.get(0, path).unwrap();
        assert_eq!(status, 200, "{path}: {list}");
        let (found, expected) = (by_name(path, &list["items"]), by_name(path, items));
        assert_eq!(found.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>(), "{path}");
        for (name, object) in &expected {
            assert!(found[name] == *object, "{path} {name}:\nexpected {object}\nfound    {}", found[name]);
        }
    }
    for (path, content) in expected["pushedImage"].as_object().into_iter().flatten() {
        let served = cluster.kubectl(0, &["get", "--raw", path]).unwrap();
        assert!(content.as_str().unwrap().trim_end() == served, "{path}:\nexpected {content}\nfound    {served:?}");
    }
    assert_eq!(cluster.token("token"), expected["joinToken"]);
    let version = expected["clusterVersion"].as_u64().unwrap_or_default().max(CLUSTER_VERSIONS.min.into());
    assert_eq!(cluster_version(cluster), version);
}

fn cluster_version(cluster: &Cluster) -> u64 {
    let status = ["upgrade", "--status", "--output=json"];
    let view = assert_eventually!(60, "the cluster version is reported", cluster.hosts[0].coracle(&status));
    serde_json::from_str::<Value>(&view).unwrap()["clusterVersion"].as_u64().unwrap()
}

/// Checks what no list shows, and leaves the lists as they were.
fn use_state(cluster: &Cluster, expected: &Value) {
    let post = |path: &str, object: Value| cluster.call(0, Method::POST, path, Some(&object)).unwrap();
    let services = format!("{SHOP}/services");
    let service = |address: u32, port: u32| {
        let ports = json!([{"port": 80, "nodePort": 30000 + port}]);
        let spec = json!({"type": "NodePort", "clusterIP": format!("10.43.0.{address}"), "ports": ports});
        post(&services, json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "new"}, "spec": spec}))
    };
    // 80 is reserved in the Raft snapshot and 91 in the log; 81 was released in the log.
    for (address, port) in [(80, 81), (81, 80), (91, 81), (81, 91)] {
        let (status, response) = service(address, port);
        assert!(status == 422 && response.to_string().contains("already allocated"), "{address} {port}: {response}");
    }
    let (status, created) = service(81, 81);
    assert_eq!(status, 201, "{created}");
    let revision = |object: &Value| object["metadata"]["resourceVersion"].as_str().unwrap().parse::<u64>().unwrap();
    let all = expected["lists"].as_object().unwrap().values().flat_map(|items| items.as_array().unwrap());
    assert!(revision(&created) > all.map(revision).max().unwrap());
    assert_eq!(cluster.call(0, Method::DELETE, &format!("{services}/new"), None).unwrap().0, 200);

    if expected["lists"].get(WIDGETS).is_some() {
        let widget = json!({"apiVersion": "example.test/v1", "kind": "Widget", "metadata": {"name": "huge"}, "spec": {"size": 11}});
        assert_eq!(post(WIDGETS, widget).0, 422);
    }
    assert_eq!(user_of(cluster, expected["bootstrapToken"].as_str().unwrap()), "system:bootstrap:fixtur");
}

fn user_of(cluster: &Cluster, token: &str) -> String {
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
    let (_, reviewed) =
        cluster.call(0, Method::POST, "/apis/authentication.k8s.io/v1/tokenreviews", Some(&review)).unwrap();
    reviewed["status"]["user"]["username"].as_str().unwrap_or_else(|| panic!("{reviewed}")).to_owned()
}

fn copy_data_directory(cluster: &Cluster, state: &Path) {
    run(Command::new("cp").arg("-a").arg(state).arg(cluster.hosts[0].data_dir()));
}

/// A snapshot has only the tags of pushed images, so the manual has the administrator copy their files back.
fn copy_pushed_files(cluster: &Cluster, state: &Path) {
    let files = state.with_file_name("stopped/server/images");
    if files.exists() {
        run(Command::new("cp").arg("-a").arg(files).arg(cluster.hosts[0].data_dir().join("server")));
    }
}

#[test]
fn the_data_directory_of_each_release_opens_after_a_stop() {
    for_each_release("stopped", copy_data_directory);
}

#[test]
fn the_data_directory_of_each_release_opens_after_a_kill() {
    for_each_release("killed", copy_data_directory);
}

#[test]
fn the_snapshot_of_each_release_is_restored() {
    for_each_release("saved", |cluster, state| {
        let [snapshot, key] = ["cluster.snapshot", "cluster.key"].map(|name| state.join(name).display().to_string());
        cluster.hosts[0].coracle(&["snapshot", "restore", &snapshot, "--cluster-key", &key]).unwrap();
        copy_pushed_files(cluster, state);
    });
}

#[test]
fn the_sealed_copy_of_each_release_is_restored_with_only_its_passphrase() {
    for_each_release("sealed", |cluster, state| {
        let [copy, passphrase] = ["cluster.sealed", "passphrase"].map(|name| state.join(name).display().to_string());
        cluster.hosts[0].coracle(&["snapshot", "restore", &copy, "--passphrase-file", &passphrase]).unwrap();
        copy_pushed_files(cluster, state);
    });
}

#[test]
fn a_new_machine_is_recovered_from_a_sealed_copy_without_an_index() {
    let (cluster, expected) = open(&archive_directory().join("08d1eb7.tar.xz"), "sealed", &|cluster, state| {
        let mut recover = crate::recover::command(&cluster.hosts[0]);
        recover.arg("recover").arg(state.join("cluster.sealed")).arg("--passphrase-file").arg(state.join("passphrase"));
        run(recover.env("INSTALL_CORACLE_SKIP_START", "true"));
        copy_pushed_files(cluster, state);
    });
    compare(&cluster, &expected);
}

fn finalize(cluster: &Cluster) {
    assert_eventually!(60, "the upgrade is finalized", cluster.hosts[0].coracle(&["upgrade", "--finalize"]));
    assert_eq!(cluster_version(cluster), u64::from(CLUSTER_VERSIONS.max));
}

fn runs_a_new_pod(cluster: &Cluster, node: &str) {
    cluster.apply(0, &served::pod("new", json!({"nodeName": node})).to_string());
    cluster.kubectl(0, &["wait", "--for=condition=Ready", "pod/new", "--timeout=300s"]).unwrap();
    cluster.kubectl(0, &["delete", "pod/new", "--timeout=300s"]).unwrap();
}

/// Each pod's UID with its node, container, restart count and first process.
fn containers(cluster: &Cluster) -> BTreeMap<String, (String, u32)> {
    let status = ".status.containerStatuses[0]";
    let row = format!("{{.metadata.uid}} {{.spec.nodeName}} {{{status}.containerID}} {{{status}.restartCount}}");
    let rows =
        cluster.kubectl(0, &["get", "pods", "-o", &format!("jsonpath={{range .items[*]}}{row}{{\"\\n\"}}{{end}}")]);
    let entry = |(uid, rest): (&str, &str)| (uid.to_owned(), (rest.to_owned(), container_of(uid).unwrap()));
    rows.unwrap().lines().map(|line| entry(line.split_once(' ').unwrap())).collect()
}

#[test]
#[ignore = "needs the binary of the last release in PREVIOUS_BIN: tests/run previous-release"]
fn a_cluster_of_the_previous_release_is_upgraded_machine_by_machine() {
    let previous = previous_binary();
    let mut cluster = Cluster::empty();
    let machines =
        [Role::Server, Role::Server, Role::Server, Role::Agent, Role::Agent].map(|role| cluster.add(role, &[]));
    let client = cluster.add(Role::Client, &[]);
    for machine in machines {
        cluster.hosts[machine].program = Some(previous.clone());
        cluster.start(machine);
        if cluster.hosts[machine].role == Role::Server {
            cluster.wait_ready(machine);
        }
        node_is(&mut cluster, 0, machine, "True");
    }
    let scale = |cluster: &Cluster, replicas: u32| {
        cluster.kubectl(0, &["scale", "deployment/web", &format!("--replicas={replicas}")]).unwrap();
        cluster.kubectl(0, &["rollout", "status", "deployment/web", "--timeout=300s"]).unwrap();
    };
    // A probe that times out on a busy machine would take its pod out of the Service.
    cluster.apply(0, &WEB.replace("periodSeconds: 5", "periodSeconds: 1\n            timeoutSeconds: 20"));
    scale(&cluster, 10);
    let before = containers(&cluster);
    let on_each_node: BTreeMap<&str, u32> = before.values().map(|(row, pid)| (&row[..2], *pid)).collect();
    assert_eq!(on_each_node.len(), machines.len(), "{before:?}");
    let address = cluster.kubectl(0, &["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}:80"]).unwrap();
    let (service, mut probes) = (address.parse().unwrap(), Probes::default());
    for (node, pod) in &on_each_node {
        let calls = move || (0..50).try_for_each(|_| call(service));
        assert_eventually!(60, "the Service responds", crate::restart::beside(*pod, calls).join().unwrap());
        probes.add(*pod, format!("call from {node}"), move |_| call(service));
    }
    let version = cluster_version(&cluster);
    let kubeconfig = cluster.hosts[0].coracle(&["kubeconfig", "--user=colleague"]).unwrap();
    let token = kubeconfig.lines().find_map(|line| line.trim().strip_prefix("token: ")).unwrap();
    let load = Load::start(&cluster, 2, &[client]);

    // One agent goes first, as with unattended upgrades of packages, and so meets only servers of the previous release.
    for machine in [3, 0, 1, 2, 4] {
        let name = cluster.hosts[machine].name.clone();
        load.wait_for_writes(30, 120);
        cluster.hosts[machine].stop();
        cluster.hosts[machine].program = None;
        cluster.start(machine);
        assert_eventually!(300, format!("{name} is ready"), cluster.hosts[machine].coracle(&["ready"]));
        if cluster.hosts[machine].role == Role::Server {
            // A server that cannot hash its state must not count as different.
            assert_eventually!(60, "the states are compared", {
                let text = super::state_files::output(&cluster.hosts[0], &["member", "hash"]);
                assert!(!text.contains("differs"), "{text}");
                text.contains("sha256").then_some(()).ok_or(text)
            });
        } else {
            runs_a_new_pod(&cluster, &name);
        }
        // The old shims obey the new agent, by way of servers of both releases.
        let pods = [
            "get",
            "pods",
            "--field-selector",
            &format!("spec.nodeName={name}"),
            "-o",
            "jsonpath={.items[0].metadata.name}",
        ];
        let pod = assert_eventually!(60, "pods are listed", cluster.kubectl(0, &pods));
        for server in cluster.servers() {
            assert_eventually!(60, "a command runs", cluster.kubectl(server, &["exec", &pod, "--", "/bin/true"]));
        }
        probes.assert_unharmed(&format!("after the upgrade of {name}"));
    }
    load.wait_for_writes(30, 120);
    println!("{} calls to the Service, none failed", probes.assert_unharmed("at the end"));
    drop(probes);
    load.finish(&cluster);
    assert_eq!(containers(&cluster), before);
    assert_eq!(cluster_version(&cluster), version, "the version must not rise within the rollback window");
    assert_eq!(user_of(&cluster, token), "colleague");

    served::assert_current(&cluster);
    finalize(&cluster);
    assert_eq!(containers(&cluster), before);
    scale(&cluster, 12);
    assert_eq!(cluster.kubectl(0, &["get", "replicasets", "-o", "name"]).unwrap().lines().count(), 1);
    assert_eventually!(120, "no problem is reported", cluster.hosts[0].coracle(&["status"]));
}
