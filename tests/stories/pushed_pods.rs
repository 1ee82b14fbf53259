//! Pods run the images that were pushed to the cluster, and a node's copy of one grants nothing.

use std::path::Path;

use serde_json::{Value, json};

use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::harness::{Server, container_of, kill9};
use crate::image::ImageFiles;

const APP: &str = "cluster.coracle.local/default/app:1";
const TIMEOUT: u64 = 90;

/// An archive of `app:1`, whose program prints its version and stays.
pub fn archive(folder: &Path, version: &str) -> String {
    let files = ImageFiles::shell_in(folder.join(version), &["sh", "cat", "sleep"]);
    files.script("/version", version);
    files
        .archive("app:1", json!({"Cmd": ["/bin/sh", "-c", "echo $(cat /version); exec sleep 9999"]}))
        .display()
        .to_string()
}

pub fn push(server: &Server, version: &str) {
    let said = server.coracle(&["images", "push", &archive(server.dir.path(), version)]);
    assert!(said.contains(APP), "{said}");
}

pub fn pod(namespace: &str, name: &str, image: &str, policy: &str) -> Value {
    let containers = [json!({"name": "c", "image": image, "imagePullPolicy": policy})];
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": namespace, "name": name},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": containers}})
}

/// A pod that has been created.
pub struct Pod<'a> {
    server: &'a Server,
    namespace: String,
    name: String,
}

impl<'a> Pod<'a> {
    pub fn new(server: &'a Server, namespace: &str, name: &str, image: &str, policy: &str) -> Self {
        Self::of(server, &pod(namespace, name, image, policy))
    }

    fn of(server: &'a Server, pod: &Value) -> Self {
        assert_eventually!(TIMEOUT, "the pod is admitted", server.apply_try(&pod.to_string()));
        let text = |key: &str| pod["metadata"][key].as_str().unwrap().to_owned();
        Pod { server, namespace: text("namespace"), name: text("name") }
    }

    fn field(&self, path: &str) -> String {
        self.server.kubectl(&["get", "pod", "-n", &self.namespace, &self.name, &format!("-o=jsonpath={{{path}}}")])
    }

    pub fn image_id(&self) -> String {
        self.field(".status.containerStatuses[0].imageID")
    }

    #[track_caller]
    pub fn runs(self, version: &str) -> Self {
        assert_eventually!(TIMEOUT, format!("{} runs {version}", self.name), {
            let log = self.server.kubectl_try(&["logs", "-n", &self.namespace, &self.name, "-c", "c"]);
            let state = self.field(".status.containerStatuses[0].state");
            if log.as_deref() == Ok(version) && state.contains("running") {
                Ok(())
            } else {
                Err(format!("{log:?} {state}"))
            }
        });
        self
    }

    #[track_caller]
    pub fn waits(self, text: &str) {
        assert_eventually!(TIMEOUT, format!("{} waits with {text:?}", self.name), {
            let state = self.field(".status.containerStatuses[0].state");
            if state.contains(text) { Ok(()) } else { Err(state) }
        });
    }

    /// Kills the container and waits for its next run.
    pub fn restart(self) -> Self {
        let (uid, count) = (self.field(".metadata.uid"), ".status.containerStatuses[0].restartCount");
        let before = self.field(count);
        kill9(container_of(&uid).unwrap());
        assert_eventually!(TIMEOUT, format!("{} has restarted", self.name), {
            if self.field(count) == before { Err(self.field(".status")) } else { Ok(()) }
        });
        self
    }
}

#[test]
fn a_new_pod_runs_the_current_digest_and_an_old_one_keeps_its_own() {
    let server = Server::start(&[]);
    push(&server, "v1");
    let [kept, always, orphan] = [("kept", "IfNotPresent"), ("always", "Always"), ("orphan", "Always")]
        .map(|(name, policy)| Pod::new(&server, "default", name, APP, policy).runs("v1"));
    let first = kept.image_id();
    push(&server, "v2");
    let second = Pod::new(&server, "default", "new", APP, "IfNotPresent").runs("v2").image_id();
    let listed = server.coracle(&["images", "ls", "--cluster", "-o", "json"]);
    assert!(listed.contains(second.split_once('@').unwrap().1), "{second} is not in {listed}");
    assert_eq!(kept.restart().runs("v1").image_id(), first);
    assert_eq!(always.restart().runs("v2").image_id(), second);

    // The same image under another name shows that name.
    server.coracle(&["images", "push", &archive(&server.dir.path().join("again"), "v2"), "--name", "copy:1"]);
    let copy = Pod::new(&server, "default", "copy", &APP.replace("app", "copy"), "IfNotPresent").runs("v2");
    assert!(copy.image_id().starts_with("cluster.coracle.local/default/copy@"), "{}", copy.image_id());

    let loopback = first.replace("cluster.coracle.local/default/app", "localhost:5000/app:ignored");
    assert_eq!(Pod::new(&server, "default", "ko", &loopback, "Always").runs("v1").image_id(), first);
    Pod::new(&server, "default", "by-tag", "localhost:5000/app:1", "Always").waits("localhost:5000/v2/");

    let running = Pod::new(&server, "default", "running", &second, "IfNotPresent").runs("v2");
    server.coracle(&["images", "rm", "--cluster", "app:1"]);
    orphan.restart().runs("v1");
    running.restart().runs("v2");
    // The tag has only moved from the first digest, and was removed with the second.
    Pod::new(&server, "default", "moved", &first, "IfNotPresent").runs("v1");
    Pod::new(&server, "default", "removed", &second, "IfNotPresent").waits("not found in the cluster");
    Pod::new(&server, "default", "removed-never", &second, "Never").waits("ErrImageNeverPull");
    Pod::new(&server, "default", "late", APP, "IfNotPresent").waits("coracle images push -n default");
    Pod::new(&server, "default", "short", "cluster.coracle.local/app:1", "Always").waits("lacks a namespace");
    let refused = server.coracle(&["images", "pull", APP]);
    assert!(refused.contains("only for a pod"), "{refused}");
}

#[test]
fn a_copy_on_the_node_grants_nothing_to_another_namespace() {
    let server = Server::start(&[]);
    push(&server, "v1");
    let digested = Pod::new(&server, "default", "own", APP, "IfNotPresent").runs("v1").image_id();
    let config = std::fs::read(server.dir.path().join("v1/config.json")).unwrap();
    let id = coracle_image_format::archive::digest_of(&config);
    Pod::new(&server, "default", "never", APP, "Never").runs("v1");
    Pod::new(&server, "default", "id", &id, "IfNotPresent").runs("v1");

    server.kubectl(&["create", "namespace", "other"]);
    let loopback = digested.replace("cluster.coracle.local/default", "localhost:5000");
    for (name, image, policy, error) in [
        ("tag", APP, "IfNotPresent", "denied by the cluster"),
        ("digest", &digested, "IfNotPresent", "denied by the cluster"),
        ("never", APP, "Never", "ErrImageNeverPull"),
        ("id", &id, "IfNotPresent", "no image on this node has this id"),
        ("prefix", &id["sha256:".len()..][..12], "Never", "ErrImageNeverPull"),
        ("loopback", &loopback, "IfNotPresent", "as a pushed image: not found in the cluster"),
    ] {
        Pod::new(&server, "other", name, image, policy).waits(error);
    }

    // The remedy of the diagnosis is sufficient.
    let status = server.coracle(&["status", "-n", "other", "pod/tag", "-o", "json"]);
    let command = status.split('`').find_map(|part| part.strip_prefix("coracle kubectl -n default create "));
    let command = command.unwrap_or_else(|| panic!("{status}"));
    server.kubectl(&std::iter::once("create").chain(command.split(' ')).collect::<Vec<_>>());
    Pod::new(&server, "other", "allowed", APP, "IfNotPresent").runs("v1");
    Pod::new(&server, "other", "still-never", APP, "Never").waits("ErrImageNeverPull");
    server.kubectl(&["delete", "rolebinding", "pull-other-default"]);
    Pod::new(&server, "other", "revoked", APP, "IfNotPresent").waits("denied by the cluster");
}

#[test]
fn init_and_ephemeral_containers_and_volumes_use_pushed_images_whatever_the_mirrors() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("registries.yaml");
    std::fs::write(&file, "mirrors:\n  '*':\n    endpoint: ['http://127.0.0.1:1']\n").unwrap();
    let flag = format!("--private-registry={}", file.display());
    let server = Server::start(&[&flag, "--disable-default-registry-endpoint"]);
    push(&server, "v1");
    let mut all = pod("default", "all", APP, "IfNotPresent");
    all["spec"]["initContainers"] = json!([{"name": "i", "image": APP, "command": ["/bin/cat", "/version"]}]);
    all["spec"]["volumes"] = json!([{"name": "files", "image": {"reference": APP}}]);
    all["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "files", "mountPath": "/files"}]);
    Pod::of(&server, &all).runs("v1");
    assert_eq!(server.kubectl(&["exec", "all", "-c", "c", "--", "/bin/cat", "/files/version"]), "v1");

    push(&server, "v2");
    server.kubectl(&["debug", "all", "-c", "debug", "--profile=general", "--image", APP]);
    assert_eventually!(TIMEOUT, "the ephemeral container runs the current digest", {
        let log = server.kubectl_try(&["logs", "all", "-c", "debug"])?;
        if log == "v2" { Ok(()) } else { Err(log) }
    });
}

#[test]
fn an_agent_that_is_alone_starts_pods_from_its_copy() {
    let (mut cluster, folder) = (Cluster::empty(), tempfile::tempdir().unwrap());
    let (server, agent) = (cluster.add(Role::Server, &["--disable-agent"]), cluster.add(Role::Agent, &[]));
    cluster.start(server);
    cluster.wait_ready(server);
    cluster.start(agent);
    node_is(&mut cluster, server, agent, "True");
    cluster.hosts[server].coracle(&["images", "push", &archive(folder.path(), "v1")]).unwrap();
    cluster.apply(server, &pod("default", "web", APP, "Always").to_string());
    cluster.kubectl(server, &["wait", "pod/web", "--for=condition=Ready", "--timeout=90s"]).unwrap();
    let uid = cluster.kubectl(server, &["get", "pod/web", "-o=jsonpath={.metadata.uid}"]).unwrap();

    let before = container_of(&uid).unwrap();
    cluster.hosts[server].kill9();
    cluster.hosts[agent].kill9();
    kill9(before);
    let data = cluster.hosts[agent].data_dir();
    let add_static = |namespace: &str| {
        let file = data.join(format!("agent/pod-manifests/{namespace}.json"));
        std::fs::write(file, pod(namespace, "static", APP, "IfNotPresent").to_string()).unwrap();
    };
    add_static("another");
    cluster.start(agent);
    assert_eventually!(TIMEOUT, "the container runs again", {
        if container_of(&uid)? == before { Err("it is the old one".to_owned()) } else { Ok(()) }
    });
    // The node is alone by now, so the other pod has had its chance before this one.
    add_static("default");
    let has_run = |namespace: &str| {
        let copies = std::fs::read_dir(data.join("agent/pods")).unwrap().flatten();
        copies.filter(|folder| container_of(&folder.file_name().to_string_lossy()).is_ok()).any(|folder| {
            let resolver = std::fs::read_to_string(folder.path().join("resolv.conf")).unwrap_or_default();
            folder.file_name() != *uid && resolver.contains(&format!("{namespace}.svc"))
        })
    };
    assert_eventually!(TIMEOUT, "a new pod of the image's namespace runs", {
        if has_run("default") { Ok(()) } else { Err(cluster.hosts[agent].log()) }
    });
    assert!(!has_run("another"));
}
