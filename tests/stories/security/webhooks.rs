//! Webhooks and policies decide about writes, and hold nobody up who is not their business.

use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Barrier, OnceLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Host, Server};
use crate::https::{Request, serve};

/// What a webhook answers to the `request` of a review; none never answers.
type Decide = fn(&Value) -> Option<Value>;

/// Starts a webhook on the machine beyond a host; gives its `clientConfig`.
fn webhook(host: &Host, decide: Decide) -> Value {
    let server = serve(host, None, None, move |request: Request| {
        assert!(!request.headers.contains_key("authorization"), "webhooks get no credentials");
        let mut review = request.body;
        let mut response = decide(&review["request"])?;
        response["uid"] = review["request"]["uid"].take();
        Some(json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response }))
    });
    json!({ "url": format!("https://{}/", server.address), "caBundle": server.ca_bundle })
}

/// The manifest of a configuration with one webhook for ConfigMaps.
fn configuration(kind: &str, name: &str, client: &Value, more: Value) -> String {
    let rule =
        json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"] });
    let mut hook = json!({ "name": format!("{name}.example.com"), "clientConfig": client, "rules": [rule],
        "sideEffects": "None", "admissionReviewVersions": ["v1"] });
    for (key, value) in more.as_object().unwrap() {
        hook[key] = value.clone();
    }
    let api = "admissionregistration.k8s.io/v1";
    json!({ "apiVersion": api, "kind": kind, "metadata": { "name": name }, "webhooks": [hook] }).to_string()
}

#[test]
fn webhooks_change_refuse_and_cannot_hold_up_others() {
    let server = Server::start(&["--disable-agent"]);
    let create = &|name: &str| server.kubectl_try(&["create", "configmap", name, "--from-literal=a=b"]);
    let label = webhook(&server.host, |_| {
        let patch = json!([{ "op": "add", "path": "/metadata/labels", "value": { "by": "webhook" } }]);
        Some(json!({ "allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string()),
            "warnings": ["a label was added"] }))
    });
    server.apply(&configuration("MutatingWebhookConfiguration", "label", &label, json!({})));
    create("one").unwrap();
    assert_eq!(server.kubectl(&["get", "configmap", "one", "-o", "jsonpath={.metadata.labels.by}"]), "webhook");

    let deny = webhook(&server.host, |request| {
        let refused = request["object"]["metadata"]["labels"]["by"] == "webhook";
        Some(json!({ "allowed": !refused, "status": { "message": "it has that label" } }))
    });
    let condition = json!({ "matchConditions": [{ "name": "m", "expression": "object.metadata.name != 'free'" }] });
    server.apply(&configuration("ValidatingWebhookConfiguration", "deny", &deny, condition));
    let why = create("two").unwrap_err();
    assert!(why.contains(r#"admission webhook "deny.example.com" denied the request: it has that label"#), "{why}");
    create("free").unwrap();
    server.kubectl(&["delete", "validatingwebhookconfiguration", "deny"]);

    // One that never answers costs its time, and only those whom it concerns.
    let silent = webhook(&server.host, |_| None);
    let most = json!({ "timeoutSeconds": 1, "failurePolicy": "Fail" });
    server.apply(&configuration("ValidatingWebhookConfiguration", "silent", &silent, most));
    let why = create("three").unwrap_err();
    assert!(
        why.contains(r#"failed calling webhook "silent.example.com""#) && why.contains("deadline exceeded"),
        "{why}"
    );
    static PENDING: AtomicUsize = AtomicUsize::new(0);
    static RELEASED: OnceLock<()> = OnceLock::new();
    let ignored = json!({ "timeoutSeconds": 1, "failurePolicy": "Ignore" });
    server.apply(&configuration("ValidatingWebhookConfiguration", "silent", &silent, ignored));
    create("ignored").unwrap();
    let held = webhook(&server.host, |_| {
        PENDING.fetch_add(1, Ordering::Relaxed);
        RELEASED.wait();
        Some(json!({ "allowed": true }))
    });
    server.apply(&configuration("ValidatingWebhookConfiguration", "silent", &held, json!({ "timeoutSeconds": 30 })));
    std::thread::scope(|scope| {
        let slow: Vec<_> = (0..4).map(|n| scope.spawn(move || create(&format!("slow-{n}")).unwrap())).collect();
        assert_eventually!(
            60,
            "four writes wait",
            (PENDING.load(Ordering::Relaxed) >= 4).then_some(()).ok_or_else(String::new)
        );
        server.kubectl(&["create", "serviceaccount", "other"]);
        server.kubectl(&["delete", "validatingwebhookconfiguration", "silent"]);
        create("later").unwrap();
        assert!(slow.iter().all(|slow| !slow.is_finished()), "others waited for the webhook");
        RELEASED.set(()).unwrap();
    });
}

#[test]
fn policies_refuse_in_their_own_words_and_broken_ones_cannot_be_made() {
    let server = Server::start(&["--disable-agent"]);
    let policy = |expression: &str| {
        format!(
            "apiVersion: admissionregistration.k8s.io/v1\nkind: ValidatingAdmissionPolicy\nmetadata: {{name: few}}\nspec:\n  \
             matchConstraints:\n    resourceRules:\n    - {{apiGroups: [apps], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [deployments]}}\n  \
             validations:\n  - {{expression: \"{expression}\", messageExpression: \"'at most 5, not ' + string(object.spec.replicas)\"}}\n"
        )
    };
    let why = server.apply_try(&policy("object.spec.replicas <=")).unwrap_err();
    assert!(why.contains("spec.validations[0].expression") && why.contains("compilation failed"), "{why}");
    server.apply(&policy("object.spec.replicas <= '5'"));
    let types = ["get", "validatingadmissionpolicy", "few", "-o", "jsonpath={.status.typeChecking}"];
    assert!(server.kubectl(&types).contains("no matching overload"), "{}", server.kubectl(&types));
    server.apply(&policy("object.spec.replicas <= 5"));
    server.apply(
        "apiVersion: admissionregistration.k8s.io/v1\nkind: ValidatingAdmissionPolicyBinding\nmetadata: {name: few}\n\
         spec: {policyName: few, validationActions: [Deny]}\n",
    );
    server.kubectl(&["create", "deployment", "web", "--image=x", "--replicas=5"]);
    let why = server.kubectl_try(&["scale", "deployment", "web", "--replicas=6"]);
    assert!(why.is_ok(), "a scale is another resource");
    let why = server.kubectl_try(&["create", "deployment", "more", "--image=x", "--replicas=6"]).unwrap_err();
    let wanted = "ValidatingAdmissionPolicy 'few' with binding 'few' denied request: at most 5, not 6";
    assert!(why.contains(wanted), "{why}");
}

#[test]
fn refused_services_hold_no_ports_and_racing_ones_share_none() {
    const PORTS: usize = 8;
    static ARRIVED: AtomicUsize = AtomicUsize::new(0);
    static ALL_HAVE_CHOSEN: Barrier = Barrier::new(PORTS);
    let server = Server::start(&["--disable-agent", "--service-node-port-range=30000-30007"]);
    // Validating webhooks run after a Service has chosen its ports, and before it is stored.
    let gate = webhook(&server.host, |request| {
        let allowed = request["name"] != "refused";
        if allowed && ARRIVED.fetch_add(1, Ordering::Relaxed) < PORTS {
            ALL_HAVE_CHOSEN.wait();
        }
        Some(json!({ "allowed": allowed }))
    });
    let rule = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["services"] });
    let more = json!({ "rules": [rule], "timeoutSeconds": 30 });
    server.apply(&configuration("ValidatingWebhookConfiguration", "gate", &gate, more));
    let create = &|name: &str, port: u16| {
        server.kubectl_try(&["create", "service", "nodeport", name, "--tcp=80", &format!("--node-port={port}")])
    };
    let addresses = || server.kubectl(&["get", "ipaddresses", "-o=jsonpath={.items[*].spec.parentRef.name}"]);

    assert!(create("refused", 30000).unwrap_err().contains("denied the request"));
    assert!(!addresses().contains("refused"), "{}", addresses());
    std::thread::scope(|scope| {
        for n in 0..PORTS {
            scope.spawn(move || create(&format!("web-{n}"), 0).unwrap());
        }
    });
    let ports = server.kubectl(&["get", "services", "-o=jsonpath={.items[*].spec.ports[*].nodePort}"]);
    assert_eq!(ports.split_whitespace().collect::<HashSet<_>>().len(), PORTS, "{ports}");
    assert!(create("more", 0).unwrap_err().contains("range is full"));
    assert!(create("more", 30000).unwrap_err().contains("provided port is already allocated"));

    // Another type and a deletion each free a port.
    server.kubectl(&["patch", "service", "web-0", "-p", r#"{"spec": {"type": "ClusterIP"}}"#]);
    server.kubectl(&["delete", "service", "web-1"]);
    assert!(create("web-2", 0).unwrap_err().contains("already exists"));
    create("more", 0).unwrap();
    create("last", 0).unwrap();
    assert_eq!(addresses().matches("web-").count(), PORTS - 1, "{}", addresses());
}

/// Objects that make each controller write.
fn work_for_controllers(namespace: &str, name: &str) -> String {
    let metadata = json!({ "namespace": namespace, "name": name });
    let size = json!({ "storage": "1Gi" });
    let items = json!([
        { "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": name },
            "spec": { "accessModes": ["ReadWriteOnce"], "capacity": size, "hostPath": { "path": "/nonexistent" } } },
        { "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata,
            "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": size }, "storageClassName": "" } },
        { "apiVersion": "v1", "kind": "Service", "metadata": metadata,
            "spec": { "type": "LoadBalancer", "ports": [{ "port": 8080 }] } },
        { "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": metadata,
            "spec": { "rules": [{ "host": format!("{name}.test") }] } },
    ]);
    json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string()
}

#[test]
fn a_slow_webhook_of_one_namespace_stalls_no_controller_for_others() {
    static HELD_ADDRESS: OnceLock<String> = OnceLock::new();
    static RELEASED: OnceLock<()> = OnceLock::new();
    let server = Server::start(&["--disable-agent", "--loadbalancer-pool=192.0.2.64/27"]);
    let get = |namespace: &str, objects: &str, path: &str| {
        server.kubectl(&["get", "-n", namespace, objects, &format!("-o=jsonpath={{{path}}}")])
    };
    let expect = |namespace: &str, objects: &str, path: &str, text: &str, count: usize| {
        assert_eventually!(60, "the controllers write", {
            let found = get(namespace, objects, &format!(".items[*]{path}"));
            (found.matches(text).count() >= count).then_some(()).ok_or(format!("{namespace} {objects}: {found}"))
        });
    };
    let expect_all = |namespace: &str, count: usize| {
        expect(namespace, "pvc", ".status.phase", "Bound", count);
        expect(namespace, "services", ".status", "192.0.2.", count);
        expect(
            namespace,
            "ingresses",
            ".metadata.annotations",
            coracle_ingress_controller::ADDRESSES_ANNOTATION,
            count,
        );
        expect(namespace, "events", ".reason", "EnsuredLoadBalancer", count);
    };
    server.kubectl(&["create", "namespace", "busy"]);
    server.kubectl(&["create", "service", "clusterip", "older", "--tcp=8080"]);
    let held = webhook(&server.host, |request| {
        if let Some(ip) = request["object"]["status"]["loadBalancer"]["ingress"][0]["ip"].as_str() {
            HELD_ADDRESS.get_or_init(|| ip.to_owned());
        }
        RELEASED.wait();
        Some(json!({ "allowed": true }))
    });
    let rules = [("UPDATE", "*/*"), ("CREATE", "events")].map(|(operation, resource)| {
        json!({ "apiGroups": ["*"], "apiVersions": ["*"], "operations": [operation], "resources": [resource], "scope": "Namespaced" })
    });
    let selector = json!({ "matchLabels": { "kubernetes.io/metadata.name": "busy" } });
    let more = json!({ "timeoutSeconds": 30, "rules": rules, "namespaceSelector": selector });
    server.apply(&configuration("ValidatingWebhookConfiguration", "held", &held, more));
    for number in 0..5 {
        server.apply(&work_for_controllers("busy", &format!("busy-{number}")));
    }
    assert_eventually!(60, "a status waits", HELD_ADDRESS.get().map(drop).ok_or_else(String::new));

    // An older Service chooses first, but must not get the address that is being written.
    server.kubectl(&["patch", "service", "older", "-p", r#"{"spec": {"type": "LoadBalancer"}}"#]);
    expect("default", "services", ".status", "192.0.2.", 1);
    assert_ne!(&get("default", "service/older", ".status.loadBalancer.ingress[0].ip"), HELD_ADDRESS.wait());
    for number in 0..4 {
        server.apply(&work_for_controllers("default", &format!("quiet-{number}")));
    }
    expect_all("default", 4);

    RELEASED.set(()).unwrap();
    expect_all("busy", 5);
    let volumes = ["busy", "default"].map(|namespace| get(namespace, "pvc", ".items[*].spec.volumeName")).join(" ");
    assert_eq!(volumes.split(' ').collect::<HashSet<_>>().len(), 9, "{volumes}");
}
