//! Dynamic resource allocation from a pod's claim to the variables that a driver's CDI devices set in its containers.

mod fake;
mod slow;

use std::path::PathBuf;

use coracle_common::grpc;
use coracle_kubelet::devices::pod_resources::ListResponse;
use serde_json::{Value, json};

use self::fake::{Behaviour, Driver, EXTENDED_REQUEST};
use crate::assert_eventually;
use crate::harness::Server;
use crate::image::ImageFiles;

/// `dir` holds the kubelet's root folder and the CDI specifications.
struct Node {
    server: Server,
    dir: tempfile::TempDir,
}

impl Node {
    fn start() -> Node {
        let dir = tempfile::tempdir().unwrap();
        let flags = ["--kubelet-root-dir=DIR/kubelet", "--cdi-spec-dir=DIR/cdi"];
        let flags = flags.map(|flag| flag.replace("DIR", dir.path().to_str().unwrap()));
        let server = Server::start(&flags.each_ref().map(String::as_str));
        ImageFiles::shell(&server, "shell", &["sh", "sleep", "touch"]).import(
            &server,
            "shell:1",
            json!({"Env": ["PATH=/bin"]}),
        );
        let node = Node { server, dir };
        assert_eventually!(60, "the service account", node.server.kubectl_try(&["get", "sa/default"]));
        assert_eventually!(
            60,
            "the registry",
            node.path("kubelet/plugins_registry").metadata().map_err(|error| error.to_string())
        );
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn kubectl(&self, line: &str) -> String {
        self.server.kubectl(&line.split(' ').collect::<Vec<_>>())
    }

    fn create(&self, kind: &str, name: &str, spec: Value) {
        let version = if kind == "Pod" { "v1" } else { "resource.k8s.io/v1" };
        self.server
            .apply(&json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string());
    }

    /// A class for a driver's devices and a template for two of them, both called `name`.
    fn offer(&self, name: &str, driver: &str) {
        let selector = json!({"cel": {"expression": format!("device.driver == '{driver}'")}});
        self.create("DeviceClass", name, json!({"selectors": [selector]}));
        self.create("ResourceClaimTemplate", name, json!({"spec": two_devices(name)}));
    }

    /// A pod with one container that uses a claim from a template.
    fn pod(&self, name: &str, template: &str) {
        let claims = json!([{"name": "gpu", "resourceClaimTemplateName": template}]);
        self.create(
            "Pod",
            name,
            json!({"resourceClaims": claims, "containers": [container("c", json!([{"name": "gpu"}]))]}),
        );
    }

    /// The first line of a pod's log.
    fn output(&self, pod: &str) -> String {
        assert_eventually!(120, format!("the output of {pod}"), {
            let arguments: Vec<_> = ["logs"].into_iter().chain(pod.split(' ')).collect();
            let log = self.server.kubectl_try(&arguments).unwrap_or_default();
            log.lines().next().map(str::to_owned).ok_or_else(|| self.kubectl("get events"))
        })
    }

    fn shows(&self, object: &str, template: &str, expected: &str) {
        self.server.wait_for_field(object, template, expected);
    }

    /// `CONTAINER CLAIM DRIVER SHARE` for each device that the pod resources API lists for a pod.
    fn listed_devices(&self, pod: &str) -> Vec<String> {
        let (socket, timeout) = (self.path("kubelet/pod-resources/kubelet.sock"), std::time::Duration::from_secs(60));
        let call = grpc::call_unix(&socket, "v1.PodResourcesLister", "List", &(), timeout, grpc::LARGE);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let listed: ListResponse = runtime.block_on(call).unwrap();
        let mut lines = Vec::new();
        for container in listed.pods.iter().filter(|one| one.name == pod).flat_map(|one| &one.containers) {
            for claim in &container.dynamic_resources {
                let prefix = format!("{} {}", container.name, claim.claim_name);
                lines.extend(
                    claim.devices.iter().map(|device| format!("{prefix} {} {}", device.driver_name, device.share_id())),
                );
            }
        }
        lines
    }

    fn has_event(&self, text: &str) {
        assert_eventually!(120, text, {
            let events = self.kubectl("get events");
            if events.contains(text) { Ok(()) } else { Err(events) }
        });
    }
}

fn two_devices(class: &str) -> Value {
    let requests = ["a", "b"].map(|name| json!({"name": name, "exactly": {"deviceClassName": class}}));
    json!({"devices": {"requests": requests}})
}

/// Prints its variables, and waits until it is stopped or `/exit` exists.
fn container(name: &str, claims: Value) -> Value {
    let script = "trap exit TERM; echo \"a=$A b=$B\"; until [ -e /exit ]; do sleep 0.2; done";
    json!({"name": name, "image": "shell:1", "command": ["sh", "-c", script], "resources": {"claims": claims}})
}

#[test]
fn a_shared_claim_is_prepared_once_reaches_the_right_containers_and_outlasts_the_agent() {
    let mut node = Node::start();
    let driver = Driver::start(&node, "gpu", "v1", Behaviour::Proper);
    node.create("ResourceClaim", "shared", two_devices("gpu"));
    let claims = json!([{"name": "gpu", "resourceClaimName": "shared"}]);
    let whole = container("whole", json!([{"name": "gpu"}]));
    let (part, none) = (container("part", json!([{"name": "gpu", "request": "b"}])), container("none", json!([])));
    node.create("Pod", "first", json!({"resourceClaims": claims, "containers": [whole, part, none]}));
    node.create("Pod", "second", json!({"resourceClaims": claims, "containers": [whole]}));
    let outputs = ["first whole", "first part", "first none", "second"].map(|name| node.output(name));
    assert_eq!(outputs, ["a=shared b=shared", "a= b=shared", "a= b=", "a=shared b=shared"]);

    node.server.kill9();
    node.server.start_again();
    assert_eventually!(120, "exec", node.server.kubectl_try(&["exec", "second", "--", "sh", "-c", ":"]));
    node.server.kubectl_try(&["exec", "second", "--", "touch", "/exit"]).ok();
    node.shows("pod/second", "{.status.containerStatuses[0].restartCount}", "1");
    assert_eq!(node.output("second"), "a=shared b=shared");

    let listed = [("whole", "a"), ("whole", "b"), ("part", "b")]
        .map(|(name, share)| format!("{name} shared gpu.example.org share-{share}"));
    assert_eq!(node.listed_devices("first"), listed);

    node.kubectl("delete pod first");
    assert_eq!(driver.calls(), ["NodePrepareResources shared"]);
    node.kubectl("delete pod second");
    assert_eq!(driver.calls()[1..], ["NodeUnprepareResources shared"]);
    node.shows("resourceclaim/shared", "{.status.allocation}{.metadata.finalizers}", "");
}

#[test]
fn an_extended_resource_gets_a_device_whose_health_the_pod_shows() {
    let node = Node::start();
    let driver = Driver::start(&node, "gpu", "v1", Behaviour::Proper);
    node.kubectl(r#"patch deviceclass gpu --type=merge -p {"spec":{"extendedResourceName":"example.org/gpu"}}"#);
    let mut user = container("user", json!([]));
    user["resources"] = json!({"limits": {"example.org/gpu": "1"}});
    node.create("Pod", "plain", json!({"containers": [user, container("other", json!([]))]}));
    let claim = "{.status.extendedResourceClaimStatus.resourceClaimName}";
    let (output, claim) = (node.output("plain user"), node.kubectl(&format!("get pod/plain -ojsonpath={claim}")));
    assert_eq!([output, node.output("plain other")], [format!("a={claim} b="), "a= b=".to_owned()]);

    let resources = "{.status.containerStatuses[*].allocatedResourcesStatus[*]";
    let shown = format!("{resources}.name}} {resources}.resources[0].health}} {resources}.resources[0].message}};");
    node.shows("pod/plain", &shown, &format!("claim:{claim}/{EXTENDED_REQUEST} Unknown ;"));
    assert_eventually!(60, "the health stream", driver.report_fault("a", "hot"));
    node.shows("pod/plain", &shown, &format!("claim:{claim}/{EXTENDED_REQUEST} Unhealthy hot;"));

    node.kubectl("delete pod plain");
    assert!(driver.prepared().is_empty());
    node.shows("resourceclaims", "{.items}", "[]");
}

#[test]
fn a_driver_that_misbehaves_fails_only_its_own_pods() {
    let node = Node::start();
    let drivers = [
        ("hangs", Behaviour::Hangs),
        ("unknown", Behaviour::UnknownClaim),
        ("invalid", Behaviour::InvalidDevice),
        ("old", Behaviour::Proper),
    ];
    let drivers = drivers.map(|(name, behaviour)| {
        let driver = Driver::start(&node, name, "v1beta1", behaviour);
        node.pod(name, name);
        driver
    });
    assert!(node.output("old").starts_with("a=old-gpu-"));
    node.has_event(
        "DRA driver unknown.example.org: NodePrepareResources returned result for unknown claim UID \"other\"",
    );
    node.has_event("DRA driver invalid.example.org: NodePrepareResources returned the CDI device \"/dev/gpu\"");
    assert_eventually!(120, "the call that hangs", drivers[0].prepared().pop().ok_or(String::new()));
    node.shows("pods", "{.items[*].status.phase}", "Pending Pending Running Pending");

    // What may have been prepared is undone all the same.
    node.kubectl("delete pods --all");
    assert!(drivers.iter().all(|driver| driver.prepared().is_empty()));
    node.shows("resourceclaims", "{.items}", "[]");
}
