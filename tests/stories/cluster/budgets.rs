//! The budget protects a server whose limits are missing. Only a build with debug assertions can lift them.

use std::fs;

use coracle_tasks::{Task, injection};
use serde_json::{Map, Value, json};

use super::hosts::{Cluster, Role};
use super::tasks::{add, create_pod, new_cluster, publish, shows, status};
use crate::assert_eventually;
use crate::peak_memory::PeakMemory;

const SERVER: usize = 0;
const MEMORY_MAX_MIB: usize = 300;
/// Inputs of each kind that are sent at once. Three that each took a whole budget would exceed [`MEMORY_MAX_MIB`].
const COPIES: usize = 6;
const REFUSAL: &str = "processing it needs more than";

/// Tasks without units. Any other task must run its work on objects in `Work::attempt`.
const WITHOUT_UNITS: [&str; 4] = [
    // They process no object that a tenant writes.
    "findings clock watchdog quarantine disk-reserve metrics-port store-upkeep flow-control access-configuration token-uses kms
     certificates cluster-keys key-rotation server-address api-address peering peer-time recovery upgrade node-labels own-node
     node-certificate server-pool server-list tunnels node-link node-address node-settings swap image-import volume-plugins devices
     kernel-notifications host-network overlay cni lost-servers",
    // They copy or index objects one by one.
    "event-recorder audit-log audit-webhook state-hash snapshots informer informer-handler pod-watch object-watch network-watch
     network-recall policy-watch autonomy ingress-watch ingress-feed ingress-relay alerts pushed-images",
    // They act on what a unit of another task has accepted.
    "blocking-work pod-manager pod-worker probe node-status node-shutdown usage eviction runtime-upkeep full-volumes
     health-check-ports dns-listener announcer pod-certificate",
    // It compiles routes under a budget in its own process.
    "ingress-proxy",
];

fn start(lifted: &[&str]) -> Option<Cluster> {
    let mut cluster = new_cluster()?;
    add(&mut cluster, Role::Server, &[]);
    let folder = cluster.hosts[SERVER].data_dir().join(injection::LIFTED_FOLDER);
    fs::create_dir(&folder).unwrap();
    lifted.iter().for_each(|limit| fs::write(folder.join(limit), "").unwrap());
    cluster.start(SERVER);
    cluster.wait_ready(SERVER);
    Some(cluster)
}

fn tenant(cluster: &Cluster, args: &[&str]) -> Result<String, String> {
    cluster.kubectl(SERVER, &[&["--namespace=tenant"], args].concat())
}

fn send(cluster: &Cluster, verb: &str, object: &Value) -> Result<String, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, object.to_string()).unwrap();
    tenant(cluster, &[verb, "--validate=false", "-f", &file.path().to_string_lossy()])
}

fn assert_small(memory: &PeakMemory) {
    let peak = memory.mebibytes();
    println!("peak: {peak} MiB");
    assert!(peak < MEMORY_MAX_MIB, "the server took {peak} MiB");
}

/// The objects of both components get the memory one at a time and in any order, so each wait is for one more of them.
fn assert_all_set_aside(cluster: &Cluster, components: [&str; 2]) {
    let messages =
        |component| (0..COPIES).map(move |n| format!("{component} has set tenant/large{n} aside: {REFUSAL}"));
    let mut missing: Vec<String> = components.into_iter().flat_map(messages).collect();
    while !missing.is_empty() {
        // The backoff of a pod alone reaches two minutes.
        let events = assert_eventually!(300, "another object is set aside", {
            let events = tenant(cluster, &["get", "events", "--field-selector=reason=SetAside"])?;
            if missing.iter().any(|message| events.contains(message)) { Ok(events) } else { Err(missing.join("\n")) }
        });
        missing.retain(|message| !events.contains(message));
    }
    for component in components {
        shows(&format!("{component} has set tenant/large0 aside"), || status(cluster));
    }
}

/// Each item of a Page gets a default of so many bytes, if any.
fn define_pages(cluster: &Cluster, default: Option<usize>) {
    let text = json!({"type": "string", "default": default.map(|bytes| "x".repeat(bytes))});
    let item = json!({"type": "object", "properties": {"text": text}});
    let schema = json!({"type": "object", "properties": {"spec": {"type": "array", "items": item}}});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "pages.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": "pages", "kind": "Page"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]},
    });
    send(cluster, "apply", &definition).unwrap();
}

fn page(name: &str, items: usize) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Page", "metadata": {"name": name}, "spec": vec![json!({}); items]})
}

fn service(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"clusterIP": "None"}})
}

fn copies(object: fn(&str) -> Value) -> Value {
    let items: Vec<_> = (0..COPIES).map(|n| object(&format!("large{n}"))).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": items})
}

/// Each subset becomes an EndpointSlice with all labels.
fn endpoints(name: &str, subsets: u16) -> Value {
    let labels: Map<_, _> = (0..2000).map(|n| (format!("{n:063}"), json!("v".repeat(63)))).collect();
    let subset = |port| json!({"addresses": [{"ip": "10.42.0.200"}], "ports": [{"port": port}]});
    let subsets: Vec<_> = (1..=subsets).map(subset).collect();
    json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": name, "labels": labels}, "subsets": subsets})
}

/// 1,000 variables of 1 MB each.
fn pod(name: &str) -> Value {
    let copies = (0..1000).map(|n| json!({"name": format!("V{n}"), "value": "$(TEXT)".repeat(8)}));
    let env: Vec<_> = [json!({"name": "TEXT", "value": "x".repeat(125_000)})].into_iter().chain(copies).collect();
    let spec = json!({"containers": [{"name": "c", "image": "coracle.local/hello", "env": env}]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

#[test]
fn without_three_limits_the_budget_keeps_the_server_small_and_others_served() {
    let Some(mut cluster) = start(&["defaults", "endpoint-slices", "environment"]) else { return };
    let memory = PeakMemory::watch(&cluster.hosts[SERVER].data_dir());
    tenant(&cluster, &["create", "namespace", "tenant"]).unwrap();
    define_pages(&cluster, Some(100_000));
    shows("created", || send(&cluster, "create", &page("small", 1)));
    tenant(&cluster, &["wait", "--for=create", "serviceaccount/default"]).unwrap();
    send(&cluster, "create", &copies(|name| endpoints(name, 2000))).unwrap();

    std::thread::scope(|scope| {
        // The Services start the mirroring.
        scope.spawn(|| send(&cluster, "create", &copies(service)).unwrap());
        scope.spawn(|| send(&cluster, "create", &copies(pod)).unwrap());
        for _ in 0..COPIES {
            scope.spawn(|| shows(REFUSAL, || send(&cluster, "create", &page("large", 10_000))));
        }
        publish(&cluster, "neighbour");
    });
    assert_small(&memory);
    assert_eq!(tenant(&cluster, &["get", "pages", "-o=name"]).unwrap().trim(), "page.example.com/small");
    assert_all_set_aside(&cluster, ["endpointslice-mirroring", "kubelet"]);

    send(&cluster, "replace", &copies(|name| endpoints(name, 1))).unwrap();
    shows("large0-", || tenant(&cluster, &["get", "endpointslices"]));
    tenant(&cluster, &["delete", "pods", "--all", "--timeout=180s"]).unwrap();
    assert_eventually!(60, "the findings end", {
        status(&cluster).and_then(|text| if text.contains("has set tenant/") { Err(text) } else { Ok(()) })
    });
    assert_small(&memory);
    cluster.hosts[SERVER].assert_alive();
    let log = cluster.hosts[SERVER].log();
    assert_eq!(log.lines().find(|line| line.contains("a task failed") || line.contains("worker is blocked")), None);
}

#[test]
fn lists_and_watches_end_at_a_part_that_exceeds_the_budget() {
    let Some(cluster) = start(&["defaults"]) else { return };
    let memory = PeakMemory::watch(&cluster.hosts[SERVER].data_dir());
    tenant(&cluster, &["create", "namespace", "tenant"]).unwrap();
    define_pages(&cluster, None);
    // Longer than the first piece of a list.
    let mut first = page("first", 1);
    first["spec"][0]["text"] = json!("x".repeat(100_000));
    shows("created", || send(&cluster, "create", &first));
    send(&cluster, "create", &page("large", 10_000)).unwrap();
    let revision = tenant(&cluster, &["get", "page/first", "-o=jsonpath={.metadata.resourceVersion}"]).unwrap();
    define_pages(&cluster, Some(100_000));

    let read = |query: &str| {
        tenant(&cluster, &["get", "--raw", &format!("/apis/example.com/v1/namespaces/tenant/pages?{query}")])
    };
    shows(REFUSAL, || read("fieldSelector=metadata.name=large"));
    shows(REFUSAL, || read("watch=1&timeoutSeconds=5"));
    shows(REFUSAL, || read(&format!("watch=1&timeoutSeconds=5&resourceVersion={revision}")));
    assert!(read("").is_err(), "a list that has begun is broken off");
    read("fieldSelector=metadata.name!=large").unwrap();
    assert_small(&memory);
}

#[test]
fn policies_past_their_limit_get_an_event_and_a_finding() {
    let Some(cluster) = start(&[]) else { return };
    create_pod(&cluster, "web");
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "large"},
        "spec": {"podSelector": {}, "ingress": vec![json!({}); 21_000]}});
    cluster.apply(SERVER, &policy.to_string());
    shows("networkpolicy/large", || {
        cluster.kubectl(SERVER, &["get", "events", "--field-selector=reason=RulesLeftOut"])
    });
    shows("the NetworkPolicies of namespace default exceed", || status(&cluster));
}

#[test]
fn each_task_that_processes_objects_does_so_in_units() {
    let Some(cluster) = start(&[]) else { return };
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "open"},
        "spec": {"podSelector": {}, "ingress": [{}]}});
    cluster.apply(SERVER, &policy.to_string());
    publish(&cluster, "web");
    let metrics = cluster.kubectl(SERVER, &["get", "--raw", "/metrics"]).unwrap();
    let is_exempt = |name| WITHOUT_UNITS.iter().flat_map(|names| names.split_whitespace()).any(|exempt| exempt == name);
    let has_units = |name| metrics.contains(&format!("coracle_work_units_total{{task=\"{name}\"}}"));
    let names = Task::ALL.iter().map(|task| task.name());
    let outside: Vec<_> = names.filter(|name| !is_exempt(*name) && !has_units(*name)).collect();
    assert!(outside.is_empty(), "use Work::attempt in these tasks, or add them to WITHOUT_UNITS: {outside:?}");
}
