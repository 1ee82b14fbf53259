//! Images that are on another node or were pushed to the cluster, and replicas with different digests.

use coracle_common::findings::Finding;
use serde_json::{Value, json};

use super::{World, ago};
use crate::{Kind, Snapshot};

const REFUSED: &str = "connection refused";
const NONE: [&str; 0] = [];

fn digest(digit: char) -> String {
    format!("sha256:{}", digit.to_string().repeat(64))
}

impl World {
    fn lists(&mut self, node: &str, images: &[&[&str]]) -> &mut World {
        let images: Vec<Value> = images.iter().map(|names| json!({"names": names})).collect();
        self.set(Kind::Node, node, json!({"status": {"images": images}}))
    }

    /// The only finding when `web-0` on n1 lacks its image.
    fn lacking(&mut self, image: &str, policy: &str, message: &str) -> Finding {
        let reason = if policy == "Never" { "ErrImageNeverPull" } else { "ErrImagePull" };
        let spec = json!({"containers": [{"name": "c", "image": image, "imagePullPolicy": policy}]});
        self.set(Kind::Pod, "web-0", json!({"spec": spec}));
        self.container("web-0", "Pending", json!({"state": {"waiting": {"reason": reason, "message": message}}}));
        assert_eq!(self.found(), ["image-unavailable Deployment/web"]);
        self.report().findings.remove(0)
    }

    fn runs(&mut self, pod: &str, node: &str, image: &str, id: &str) -> &mut World {
        let status = json!({"name": "c", "ready": true, "imageID": id, "state": {"running": {"startedAt": ago(900)}}});
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": image, "ports": [{"containerPort": 8080}]}]});
        self.set(Kind::Pod, pod, json!({"spec": spec, "status": {"containerStatuses": [status]}}))
    }

    fn architecture(&mut self, node: &str, name: &str) -> &mut World {
        self.set(Kind::Node, node, json!({"metadata": {"labels": {"kubernetes.io/arch": name}}}))
    }

    /// Two replicas on nodes of one architecture.
    fn replicas(image: &str, first: &str, second: &str) -> World {
        let mut world = World::shop();
        world.application("web", 2).architecture("n1", "amd64").architecture("n2", "amd64");
        world.runs("web-0", "n1", image, first).runs("web-1", "n2", image, second);
        world
    }
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in {text:?}");
    }
}

#[test]
fn a_near_miss_of_a_pushed_name_gets_the_whole_correction() {
    for image in ["coracle.local/shop/app:1", "coracle.local/app:1"] {
        let finding = World::shop().lacking(image, "IfNotPresent", "no such built-in image; try coracle.local/hello");
        assert_has(&finding.remedy, &["written as cluster.coracle.local/shop/app:1"]);
    }
    let finding =
        World::shop().lists("n2", &[&["cluster.coracle.local/shop/app:1"]]).lacking("app:1", "Never", REFUSED);
    assert_has(&finding.remedy, &["as cluster.coracle.local/shop/app:1 without imagePullPolicy: Never"]);
}

#[test]
fn a_text_that_is_no_image_reference_is_marked() {
    let finding = World::shop().lacking("bob:a\"b» s3cret@host/app:1", "IfNotPresent", REFUSED);
    assert_has(&finding.what, &["s3cret"]);
    assert_has(&coracle_apimachinery::redact::hide(&finding.what), &["the image <hidden> of container c"]);
}

#[test]
fn an_image_on_another_node_is_pushed_or_imported() {
    for (image, listed, policy, extra) in [
        ("localhost/app:1", "localhost/app:1", "IfNotPresent", "cluster.coracle.local/shop/app:1"),
        ("localhost/app:1", "localhost/app:1", "Never", "without imagePullPolicy: Never"),
        ("app", "docker.io/library/app:latest", "Always", "with imagePullPolicy: IfNotPresent"),
        ("app:1", "localhost/app:1", "IfNotPresent", "name it localhost/app:1"),
        ("localhost/app:1", "docker.io/library/app:1", "IfNotPresent", "name it docker.io/library/app:1"),
        ("example.com/app:1", "example.com/app:1", "IfNotPresent", "if a registry has it, make the registry reachable"),
    ] {
        let finding = World::shop().lists("n2", &[&[listed]]).lacking(image, policy, REFUSED);
        assert_has(&finding.what, &["is on the node n2", "not available on n1"]);
        assert_has(&finding.remedy, &["coracle images push -n shop", "`coracle images import FILE` on n1", extra]);
        assert_has(&finding.remedy, &["edit deployment web"]);
    }
}

#[test]
fn an_image_on_its_own_node_needs_another_policy_or_name() {
    let mut world = World::shop();
    world.lists("n1", &[&["localhost/app:latest"]]);
    let always = world.lacking("localhost/app", "Always", REFUSED);
    assert_has(&always.what, &["is on its node n1"]);
    assert_has(&always.remedy, &["set imagePullPolicy: IfNotPresent"]);
    let short = world.lacking("app", "Always", REFUSED);
    assert_has(&short.remedy, &["write the image as localhost/app:latest with imagePullPolicy: IfNotPresent"]);
    let other_registry = world.lacking("example.com/app", "Always", REFUSED);
    assert!(other_registry.remedy.starts_with("make the registry reachable"), "{other_registry:?}");
}

#[test]
fn the_refusal_of_a_registry_comes_before_a_copy_on_a_node() {
    let image = "example.com/platform-api:1";
    for (node, message, remedy) in [
        ("n1", "/v2/platform-api/manifests/1: 401 Unauthorized", "correct the image's name, or add"),
        ("n2", "x509: unknown authority", "give the nodes the registry's CA"),
        ("n2", "no match for platform linux/arm64", "use an image that was built for"),
    ] {
        let finding = World::shop().lists(node, &[&[image]]).lacking(image, "Always", message);
        assert!(finding.remedy.starts_with(remedy), "{finding:?}");
    }
}

#[test]
fn a_list_that_is_cut_is_completed_by_running_pods() {
    let mut world = World::shop();
    world.lists("n2", &[&["example.com/other:1"][..]; 50]);
    assert_has(&world.lacking("app:1", "IfNotPresent", "denied").remedy, &["imagePullSecrets", "images import"]);
    world.application("api", 1).runs("api-0", "n2", "docker.io/app:1", &digest('1'));
    assert_has(&world.lacking("app:1", "IfNotPresent", "denied").what, &["is on the node n2"]);
}

#[test]
fn a_loopback_name_is_mapped_to_the_cluster() {
    for image in ["localhost/app:1", "localhost:5000/app:1", "127.0.0.1:5000/app:1", "[::1]:5000/app:1"] {
        let finding = World::shop().lacking(image, "IfNotPresent", REFUSED);
        assert_has(&finding.remedy, &["write the image as cluster.coracle.local/shop/app:1"]);
        assert!(!finding.remedy.contains("reachable"), "{finding:?}");
    }
    let with_port = World::shop().lacking("localhost:5000/app:1", "IfNotPresent", REFUSED);
    let steps = "write the image as cluster.coracle.local/shop/app:1, and push it through `coracle images serve -n shop` \
                 or with `coracle images push -n shop FILE|NAME --name app:1`";
    assert_has(&with_port.remedy, &[steps]);
    let by_digest = World::shop().lacking(&format!("localhost:5000/app@{}", digest('1')), "IfNotPresent", REFUSED);
    assert_has(&by_digest.remedy, &["coracle images serve -n shop"]);
    let mut world = World::shop();
    let pushed = world.lists("n2", &[&["cluster.coracle.local/shop/app:1"]]).lacking("app:1", "IfNotPresent", REFUSED);
    assert!(pushed.remedy.starts_with("write the image as cluster.coracle.local/shop/app:1"), "{pushed:?}");
}

#[test]
fn a_pushed_name_with_a_missing_or_mistyped_domain_is_corrected() {
    let remedy = "write the image as cluster.coracle.local/shop/app:1";
    for image in ["shop/app:1", "cluster.local/shop/app:1"] {
        assert_has(&World::shop().lacking(image, "IfNotPresent", REFUSED).remedy, &[remedy]);
        let mut world = World::shop();
        let in_use =
            world.lists("n2", &[&["cluster.coracle.local/shop/app:1"]]).lacking(image, "IfNotPresent", REFUSED);
        assert!(in_use.remedy.starts_with(remedy), "{in_use:?}");
    }
}

#[test]
fn a_pushed_name_has_its_own_remedies() {
    for (name, policy, message, remedy) in [
        ("shop/platform:1", "Always", "not found in the cluster", "push -n shop FILE|NAME --name platform:1"),
        ("app:1", "Always", "the name lacks a namespace", "cluster.coracle.local/shop/app:1"),
        ("base/app:1", "Always", "denied by the cluster", "image-puller --serviceaccount shop:default"),
        ("shop/app:1", "Always", "no match for platform linux/arm64", "the node's architecture, arm64"),
        (
            "shop/app:1",
            "Always",
            "failed to resolve reference \"127.0.0.1:4000/shop/app:1\"",
            "correct what the message",
        ),
        (
            "shop/app:1",
            "Always",
            "denied by the cluster: static pods and pulls without a pod have the rights of the node",
            "system:nodes",
        ),
        ("shop/app:1", "Never", "", "remove imagePullPolicy: Never"),
    ] {
        let image = format!("cluster.coracle.local/{name}");
        let finding = World::shop().architecture("n1", "arm64").lacking(&image, policy, message);
        assert_has(&finding.remedy, &[remedy]);
    }
}

#[test]
fn a_program_that_the_kernel_refuses_points_to_the_architecture() {
    let end = json!({"exitCode": 128, "reason": "StartError", "message": "exec /app: Exec format error"});
    let status = json!({"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": end}});
    let report = World::shop().architecture("n1", "arm64").container("web-0", "Running", status).report();
    assert_has(&report.findings[0].remedy, &["the node's architecture, arm64"]);
}

#[test]
fn replicas_with_different_digests_of_one_tag_are_reported() {
    let pushed = "cluster.coracle.local/shop/app";
    for (image, prefix, remedy) in [
        (format!("{pushed}:1"), format!("{pushed}@"), "restart it, so that"),
        ("nginx".to_owned(), "docker-pullable://nginx@".to_owned(), "use a new tag"),
        ("localhost/app:1".to_owned(), String::new(), "import or pull the current image on every node"),
    ] {
        let world = World::replicas(&image, &(prefix.clone() + &digest('1')), &(prefix + &digest('2')));
        assert_eq!(world.found(), ["image-digests-differ Deployment/web"], "{image}");
        let finding = world.report().findings.remove(0);
        assert_has(&finding.what, &["sha256:111111111111 in web-0 on n1", "sha256:222222222222 in web-1 on n2"]);
        assert_has(&finding.remedy, &[remedy]);
        assert_eq!(finding.remedy.ends_with("rollout restart deployment web"), image.starts_with(pushed), "{image}");
    }
}

#[test]
fn digests_that_may_differ_give_no_finding() {
    let (one, two) = (format!("a.io/app@{}", digest('1')), format!("a.io/app@{}", digest('2')));
    let differing = || World::replicas("a.io/app:1", &one, &two);
    assert_eq!(differing().architecture("n2", "arm64").found(), NONE);
    assert_eq!(differing().lists("n2", &[&[&two, &one]]).found(), NONE, "one image in two indexes");
    assert_eq!(differing().lists("n2", &[&[&two], &[&one]]).found().len(), 1);
    let rollout = json!({"status": {"replicas": 3, "updatedReplicas": 1}});
    assert_eq!(differing().set(Kind::Deployment, "web", rollout).found(), NONE);
    let terminating = json!({"metadata": {"deletionTimestamp": ago(1)}});
    assert_eq!(differing().set(Kind::Pod, "web-1", terminating).found(), NONE);
    assert_eq!(World::replicas("a.io/app:1", &one, &digest('2')).found(), NONE, "a manifest and a configuration");
    assert_eq!(World::replicas("a.io/app:1", &one, &one.replace("a.io", "b.io")).found(), NONE);
}

#[test]
fn the_images_of_a_node_take_a_few_bytes_each() {
    let bytes = |count: usize| {
        let image =
            |index| json!({"names": [format!("example.com/app@{}", digest('1')), format!("example.com/app:{index}")]});
        let node = json!({"metadata": {"name": "n"}, "status": {"images": (0..count).map(image).collect::<Vec<_>>()}});
        let mut snapshot = Snapshot::default();
        snapshot.add(Kind::Node, node.to_string().as_bytes());
        snapshot.allowance.bytes()
    };
    assert_eq!(bytes(50) - bytes(0), 800);
    assert_eq!(bytes(5000) - bytes(0), 4000);
}
